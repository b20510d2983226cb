//! The steps that make the hosts of streams agree with what the parties have requested (SIP.md
//! S12).

use std::collections::{BTreeMap, BTreeSet};

use callring_app::Command;
use serde::{Deserialize, Serialize};

use super::conference;
use super::legs::Legs;
use super::party::{Parties, Party};
use super::streams::number_of;
use crate::common::is_default;
use crate::media::commands::{
    LineId, MediaStep, StepResult, StreamPhase, StreamReport, StreamRequest, StreamSignal,
    StreamStatus,
};
use crate::media::conference::ROOM_FULL;
use crate::media::line_session::{NextStep, upkeep};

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
            StepResult::Refused(reason) => legs.end_stream(party?, "failed", Some(reason)),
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
            (StreamPhase::Closed, _) if is_in_room => legs.end_stream(at, "ended", None),
            (StreamPhase::Failed(reason), _) if reason == ROOM_FULL => {
                legs.end_stream(at, "full", None);
            }
            (StreamPhase::Closed, _) => legs.end_stream(at, "closed", None),
            (StreamPhase::Failed(reason), _) => legs.end_stream(at, "failed", Some(reason)),
            (StreamPhase::Connecting, _) | (_, None) => {}
            (phase, Some(stream)) => stream.is_waiting = *phase == StreamPhase::Waiting,
        }
    }
}
