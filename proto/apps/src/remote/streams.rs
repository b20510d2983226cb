//! The audio streams between legs and bots or rooms (SIP.md S12). A party has the stream that the
//! application has requested, and [`OpenStreams`] yields the steps that make the hosts agree.

use std::collections::{BTreeMap, BTreeSet};

use callring_app::{Command, Task, TaskOutcome};
use callring_sip::uri::{Uri, unescape};
use serde::{Deserialize, Serialize};

use super::commands::{self, Activity, DIGITS_MAX};
use super::conference::{self, Membership};
use super::events::{AppEvent, truncate};
use super::extension::is_default;
use super::inbox::InboxEntry;
use super::legs::Legs;
use super::party::{Parties, Party};
use super::task_payloads::CONNECT_TASK;
use crate::common::Ms;
use crate::media::commands::{
    CONNECT_BOT, LineId, MediaStep, StepResult, StreamPhase, StreamReport, StreamRequest,
    StreamSignal, StreamSpec, StreamStatus,
};
use crate::media::conference::ROOM_FULL;
use crate::media::line_session::{NextStep, upkeep};

/// The stream that the application has requested for a party.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stream {
    number: u32,
    spec: StreamSpec,
    began: Option<Ms>,
    /// Whether it has been without a bot for long enough to play the `hold` prompt.
    pub(super) is_waiting: bool,
    /// The digits from INFO requests that have not been passed on.
    digits: String,
    /// Whether the call is answered when [`CONNECT_BOT`] succeeds.
    #[serde(default, skip_serializing_if = "is_default")]
    is_connecting: bool,
    /// Whether the bot has ended it, and only its last audio is left to play.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) has_ended: bool,
    /// Set if it goes to a conference room.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) room: Option<Box<Membership>>,
}

impl Stream {
    pub(super) const fn is_two_way(&self) -> bool {
        self.spec.listen.is_none()
    }

    pub(super) fn push_digit(&mut self, digit: char) {
        if self.is_two_way() && self.room.is_none() && self.digits.len() < DIGITS_MAX.into() {
            self.digits.push(digit);
        }
    }
}

/// Returns the user part of a SIP URI or the number of a tel URI, without parameters.
fn number_of(uri: &str) -> String {
    let user = Uri::parse(uri).ok().and_then(|uri| match uri.is_sip() {
        true => uri.user_text(),
        false => Some(unescape(uri.opaque())),
    });
    user.unwrap_or_default().split(';').take(1).collect()
}

/// Executes a `stream` command, which replaces the party's current stream.
pub(super) fn start(
    legs: &mut Legs<'_>,
    at: usize,
    command: commands::Stream,
    room: Option<Membership>,
) {
    end(legs, at, "stopped", None);
    let mut spec = StreamSpec {
        urls: command.url.0,
        listen: command.listen,
        parameters: command.parameters,
    };
    let is_two_way = spec.listen.is_none() && legs.settings.media;
    let is_unanswered = legs.parties[at].is_ringing() && legs.parties[at].sdp.request.is_none();
    let is_connecting = is_two_way && is_unanswered && command.connect_first == Some(true);
    if is_connecting {
        let payload = postcard::to_stdvec(&(legs.settings.name, &spec.urls)).unwrap_or_default();
        let limit = legs.settings.patience + 2 * legs.settings.timeout;
        let task = Task::new(CONNECT_BOT, payload).timeout(limit);
        legs.call.run_task(CONNECT_TASK, task);
    } else if is_two_way {
        legs.answer_call(at);
    }
    if is_two_way {
        legs.parties.unjoin(at);
        legs.parties[at].is_held = false;
    }
    let party = &mut legs.parties[at];
    spec.parameters
        .insert("callring_leg".into(), party.name().to_owned());
    party.ext.stream = Some(Stream {
        number: legs.numbers.next(),
        spec,
        began: None,
        is_waiting: false,
        digits: String::new(),
        is_connecting,
        has_ended: false,
        room: room.map(Box::new),
    });
    if !legs.settings.media {
        end(
            legs,
            at,
            "failed",
            Some("no [[media]] engine is configured"),
        );
    }
}

/// Executes a `stop` command. In a room, `stream` means the party's bot.
pub(super) fn stop(legs: &mut Legs<'_>, at: usize, what: Option<Activity>) {
    let activity = legs.parties[at]
        .room()
        .map_or(Activity::Stream, |_| Activity::Conference);
    if what.is_none_or(|what| what == activity) {
        end(legs, at, "stopped", None);
    } else if what == Some(Activity::Stream) {
        conference::end_bot(legs, at, "stopped", None);
    }
}

/// Handles the outcome of connecting to a bot before the call is answered.
pub(super) fn on_connected(legs: &mut Legs<'_>, outcome: TaskOutcome) {
    let takes = |one: &mut Stream| std::mem::take(&mut one.is_connecting);
    let mut parties = legs.parties.iter_mut();
    let Some(at) = parties.position(|one| one.ext.stream.iter_mut().any(takes)) else {
        return;
    };
    let result = outcome
        .map_err(|error| error.to_string())
        .and_then(|bytes| {
            postcard::from_bytes::<Result<(), String>>(&bytes).map_err(|error| error.to_string())?
        });
    match result {
        // Another command may have answered the call, and the stream then keeps trying.
        Err(reason) if legs.parties[at].is_ringing() => end(legs, at, "failed", Some(&reason)),
        _ => legs.answer_call(at),
    }
}

/// Ends the party's stream, if it has one, and queues `streamed` or `conference_left`.
pub(super) fn end(legs: &mut Legs<'_>, at: usize, why: &str, error: Option<&str>) {
    conference::end_bot(legs, at, "stopped", None);
    let party = &mut legs.parties[at];
    let Some(stream) = party.ext.stream.take() else {
        return;
    };
    if stream.is_connecting {
        legs.call.cancel_task(CONNECT_TASK);
    }
    let ms = stream
        .began
        .map_or(0, |began| legs.now.saturating_sub(began));
    let error = error.map(truncate);
    let room = stream.room.as_ref().map(|one| &*one.participant.room);
    let event = party.event(&match room {
        Some(room) => AppEvent::ConferenceLeft {
            room,
            ms,
            why,
            error,
        },
        None => AppEvent::Streamed { ms, why, error },
    });
    legs.events.inbox.push(InboxEntry::Event(event));
    let cause = match why {
        "ended" => "the room has ended",
        "full" => ROOM_FULL,
        "removed" => "the leg was removed from the room",
        "closed" => "the bot has closed it",
        "joined" => "the leg was bridged",
        "left" => "the leg has ended",
        _ => error.unwrap_or("the application has stopped it"),
    };
    let text = format!("ended the stream of {}: {cause}", party.name());
    if let Some(member) = stream.room {
        party.is_held = false;
        if stream.began.is_some() && why != "full" {
            conference::leave(legs, *member);
        }
    }
    legs.call.push_command(Command::StreamChanged(text));
}

/// A stream that a host has, or will have after the step in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct OpenStream {
    number: u32,
    token: u64,
    /// The token and the number of the connection that was last reported.
    connection: Option<(u64, u32)>,
    is_paused: bool,
    /// Whether a step has fetched its status since the last change.
    is_current: bool,
    /// Whether another owner may have attached another stream since the last step.
    reclaims: bool,
    /// The last [`StreamReport::rtp_timeouts`].
    #[serde(default, skip_serializing_if = "is_default")]
    rtp_timeouts: u32,
}

/// The call's streams at their hosts, by line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenStreams {
    open: BTreeMap<LineId, OpenStream>,
    /// The line of the step in progress, and whether that step closes its stream.
    running: Option<(LineId, bool)>,
}

/// Returns the party that still wants the stream with this number on this line.
fn party_of(parties: &Parties, line: LineId, number: u32) -> Option<usize> {
    let wants = |party: &Party| party.ext.stream.iter().any(|one| one.number == number);
    parties
        .iter()
        .position(|one| one.line == line && one.is_up() && wants(one))
}

impl OpenStreams {
    /// Schedules a step for each stream, after a takeover or a move to another engine.
    pub(super) fn invalidate(&mut self) {
        for (line, open) in &mut self.open {
            open.is_current = false;
            open.reclaims |= self.running.is_some_and(|(other, _)| other == *line);
        }
    }

    /// Handles a signal. Returns false if the call does not use that stream.
    pub(super) fn on_signal(&mut self, signal: StreamSignal) -> bool {
        let (line, token) = signal.media_stream;
        let is_running = self.running.is_some_and(|(other, _)| other == line);
        let Some(open) = self.open.get_mut(&line) else {
            return false;
        };
        // A step that has not completed may have assigned a new token.
        let may_use = open.token == token || is_running || !open.is_current;
        open.is_current &= !signal.has_changed;
        if !may_use {
            (open.is_current, open.reclaims) = (false, true);
        }
        may_use
    }

    pub(super) fn next_removal(&mut self, parties: &Parties) -> NextStep {
        let mut open = self.open.iter();
        let (&line, _) =
            open.find(|(line, one)| party_of(parties, **line, one.number).is_none())?;
        self.running = Some((line, true));
        upkeep(MediaStep::CloseStream(line))
    }

    /// Returns the next step that opens, pauses, continues or checks a stream on one of `lines`.
    pub(super) fn next_update(
        &mut self,
        legs: &mut Legs<'_>,
        lines: &BTreeSet<LineId>,
    ) -> NextStep {
        let mut parties = legs
            .parties
            .iter_mut()
            .filter(|one| one.is_up() && lines.contains(&one.line));
        parties.find_map(|party| {
            let is_two_way = party.two_way_stream().is_some();
            let is_paused = is_two_way && (party.playing.is_some() || party.is_held);
            // A participant enters its room also if it is on hold.
            let waits = party.room().map_or(is_paused, |_| party.is_prompted());
            let may_begin = party.is_media_ready() && !waits;
            let stream = party
                .ext
                .stream
                .as_mut()
                .filter(|one| one.began.is_some() || may_begin)?;
            stream.began.get_or_insert(legs.now);
            let open = self.open.entry(party.line).or_default();
            if let Some(member) = &mut stream.room {
                let was_held = std::mem::replace(&mut member.participant.is_held, party.is_held);
                open.is_current &=
                    !std::mem::take(&mut member.has_changed) && was_held == party.is_held;
            }
            if open.is_current && open.is_paused == is_paused && stream.digits.is_empty() {
                return None;
            }
            (open.number, open.is_current, open.is_paused) = (stream.number, true, is_paused);
            self.running = Some((party.line, false));
            let (mut spec, digits) = (stream.spec.clone(), std::mem::take(&mut stream.digits));
            for (name, uri) in [
                ("from_number", &party.cdr.from),
                ("to_number", &party.cdr.to),
            ] {
                spec.parameters
                    .entry(name.into())
                    .or_insert_with(|| number_of(uri));
            }
            upkeep(MediaStep::Stream(
                party.line,
                StreamRequest {
                    spec,
                    is_paused,
                    reclaims: std::mem::take(&mut open.reclaims),
                    digits,
                },
            ))
        })
    }

    /// Applies the result of a step, if it concerned a stream. `has_lines` is whether the call
    /// still needs an engine.
    pub(super) fn on_result(
        &mut self,
        legs: &mut Legs<'_>,
        (result, report): (&StepResult, StreamReport),
        has_lines: bool,
    ) -> Option<()> {
        let (line, is_closing) = self.running.take()?;
        let open = self.open.get_mut(&line)?;
        let party = party_of(legs.parties, line, open.number);
        match result {
            StepResult::Lost if has_lines || !is_closing => open.is_current = false,
            _ if is_closing => drop(self.open.remove(&line)),
            StepResult::Stream(status) => {
                open.on_report(legs, party?, report);
                open.on_status(legs, party?, status);
            }
            StepResult::Refused(reason) => end(legs, party?, "failed", Some(reason)),
            _ => {}
        }
        None
    }
}

impl OpenStream {
    fn on_report(&mut self, legs: &mut Legs<'_>, at: usize, report: StreamReport) {
        if let Some(stream) = &mut legs.parties[at].ext.stream {
            stream.has_ended |= report.has_ended;
        }
        let before = std::mem::replace(&mut self.rtp_timeouts, report.rtp_timeouts);
        if report.rtp_timeouts > before {
            legs.probe(at);
        }
        if let Some(report) = report.room {
            conference::on_report(legs, at, report);
        }
    }

    fn on_status(&mut self, legs: &mut Legs<'_>, at: usize, status: &StreamStatus) {
        let (party, connection) = (&mut legs.parties[at], (status.token, status.connections));
        self.token = status.token;
        if status.connections > 0 && self.connection != Some(connection) {
            let (verb, cause) = match self.connection.replace(connection) {
                None => ("connected", ""),
                Some((token, _)) if token == status.token => {
                    ("resumed", ", after the loss of its bot")
                }
                Some(_) if party.room().is_some() => ("moved", ""),
                Some(_) => ("resumed", ", after the loss of its node"),
            };
            let (leg, member, url) = (party.name(), &status.member, &status.url);
            let text = match party.room() {
                Some(room) => format!("{verb} {leg} to the room {room:?} at {member}"),
                None => format!("{verb} the stream of {leg} from {member} to {url}{cause}"),
            };
            legs.call.push_command(Command::StreamChanged(text));
        }
        let is_in_room = party.room().is_some();
        match (&status.phase, &mut party.ext.stream) {
            (StreamPhase::Closed, _) if is_in_room => end(legs, at, "ended", None),
            (StreamPhase::Failed(reason), _) if reason == ROOM_FULL => end(legs, at, "full", None),
            (StreamPhase::Closed, _) => end(legs, at, "closed", None),
            (StreamPhase::Failed(reason), _) => end(legs, at, "failed", Some(reason)),
            (StreamPhase::Connecting, _) | (_, None) => {}
            (phase, Some(stream)) => stream.is_waiting = *phase == StreamPhase::Waiting,
        }
    }
}
