//! The replicated state of a webhook application's call, and the validation of commands against it.
//!
//! Records hold the state in postcard, so the order of the fields in its parts is fixed. New fields
//! go into the extension, which `stored::remote` encodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::arguments::Name;
use super::callbacks::CallbackQueue;
use super::commands::{AppState, Command, Verb, check_keep};
use super::delivery::{EventQueue, InFlightEvent};
use super::events::Cdr;
use super::final_update::FinalUpdate;
use super::open_streams::OpenStreams;
use super::outbox::Outbox;
use super::party::{Counter, Parties, Party, PartyStage};
use super::passwords::hide_passwords;
use super::setup::CallOrigin;
use super::shared::SharedQueue;
use super::spooled_recordings::SpooledRecordings;
use super::uploads::OpenRecordings;
use crate::common::{Ms, is_default};
use crate::media::ivr::Recording;
use crate::media::line_session::LineSession;

/// The maximum number of legs and timers that a call may have at once.
const LEGS_MAX: usize = 33;
const TIMERS_MAX: usize = 32;

/// Returns `callee`, or the first of `callee2`, `callee3` and so on that is not taken.
fn free_name(taken: &BTreeSet<String>) -> Name {
    let mut names = (1..).map(|count| match count {
        1 => "callee".to_owned(),
        _ => format!("callee{count}"),
    });
    let free = names.find(|name| !taken.contains(name));
    Name(free.expect("the names do not run out"))
}

/// Why a call has a new owner.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnerChange {
    /// A successor has taken the call over.
    Takeover,
    /// Both sides of a partition have run the call, and it has been reconciled.
    Heal,
}

/// How far a call has ended.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Lifecycle {
    /// The next deadline of a call without legs. At the first deadline the call is closed, and at
    /// the second it is discarded.
    pub(super) until: Option<Ms>,
    /// Whether the call accepts no more legs or timers. Queued events are still delivered.
    pub(super) is_closed: bool,
    /// Whether the `over` event is being delivered or has been.
    pub(super) is_over: bool,
}

/// The per-call state of a webhook application.
#[derive(Clone, Default)]
pub struct State {
    /// The application's own state, and its version.
    pub(crate) app: AppState,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) events: EventQueue,
    pub(crate) parties: Parties,
    /// What outgoing INVITEs inherit from the incoming one. `None` in an originated call.
    pub(crate) origin: Option<CallOrigin>,
    /// The deadlines of the application's timers, by name.
    pub(crate) timers: BTreeMap<String, Ms>,
    pub(crate) engine: LineSession,
    pub(crate) recordings: Vec<Recording>,
    /// Signals to other calls.
    pub(crate) signals: Outbox,
    /// Finished recordings.
    pub(crate) uploads: Outbox,
    pub(crate) cdr: Cdr,
    /// Issues the numbers of parties, playbacks, streams and requests.
    pub(crate) numbers: Counter,
    pub(crate) open_recordings: OpenRecordings,
    /// The recordings that members spool, until their uploads are queued.
    pub(crate) spooled_recordings: SpooledRecordings,
    pub(crate) streams: OpenStreams,
    /// The numbers of the playbacks for which a task is loading prompts.
    pub(crate) loads: Vec<u32>,
    pub(crate) shared: SharedQueue,
    /// Exits from conference rooms.
    pub(crate) exits: Outbox,
    /// The changes of rooms that must be sent before those exits.
    pub(crate) final_updates: Vec<FinalUpdate>,
    /// The callbacks of a TwiML application, and the resources for its storage.
    pub(crate) callbacks: CallbackQueue,
    /// The uploads that are still to be transcribed.
    pub(crate) transcriptions: Outbox<String>,
    /// Whether the state of a TwiML application has a URL with a password, which is never shown.
    pub(crate) has_password: bool,
    /// When to end the parties that an unhandled event has left with nothing to do.
    pub(crate) idle_check_at: Option<Ms>,
    /// The age of the call at its latest event. It is not stored, because a takeover is an event.
    pub(crate) last_event_at: Ms,
}

/// A call's state as `callring call` and `GET /v1/calls/KEY` show it. Its JSON is the `Debug`
/// output of [`State`]. It omits queued digits.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CallSnapshot {
    legs: BTreeMap<String, PartyStage>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    bridged: BTreeMap<String, String>,
    timers: Vec<String>,
    /// The number of events so far.
    events: u32,
    /// The event that the application has not responded to.
    pending: Option<PendingEvent>,
    /// The number of entries behind it.
    queued: usize,
    /// Whether a recording has ended and is not uploaded yet.
    #[serde(default, skip_serializing_if = "is_default")]
    uploading: bool,
    state_version: Option<String>,
    /// The application's own state. `None` once the call has collected secret digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<Box<RawValue>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct PendingEvent {
    event: String,
    tries: u32,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.events.has_secret {
            None
        } else if self.has_password {
            Some(hide_passwords(self.app.json()).into_owned())
        } else {
            Some(self.app.json().to_owned())
        };

        let snapshot = CallSnapshot {
            legs: self
                .parties
                .stages()
                .into_iter()
                .map(|(name, stage)| (name.to_owned(), stage))
                .collect(),
            bridged: self
                .parties
                .bridged()
                .into_iter()
                .map(|(name, partner)| (name.into(), partner.into()))
                .collect(),
            timers: self.timers.keys().cloned().collect(),
            events: self.cdr.events,
            pending: self
                .events
                .in_flight
                .as_ref()
                .map(|in_flight| PendingEvent {
                    event: in_flight.event.kind().to_owned(),
                    tries: in_flight.tries,
                }),
            queued: self.events.inbox.len(),
            uploading: self.is_uploading(),
            state_version: self.app.version.clone(),
            state: state.and_then(|json| RawValue::from_string(json).ok()),
        };

        f.write_str(&serde_json::to_string(&snapshot).map_err(|_| fmt::Error)?)
    }
}

impl State {
    /// Checks that all commands can be executed, and assigns names to unnamed new legs.
    pub(super) fn check_commands(&self, commands: &mut [Command]) -> Result<(), String> {
        // Track the legs and timers that the call would have after each command of the list.
        let mut present: BTreeSet<String> = self
            .parties
            .iter()
            .filter(|party| party.is_live() && !party.is_hangup_pending)
            .filter(|party| !(party.is_superseded && party.queue_attempt.is_some()))
            .map(|party| party.name().to_owned())
            .collect();
        let mut timers: BTreeSet<String> = self.timers.keys().cloned().collect();
        let mut shared_count = 0;
        let mut shared_bytes = 0;

        for (index, Command { verb, leg }) in commands.iter_mut().enumerate() {
            let invalid = |reason: &str| Err(format!("do[{index}]: {reason}"));
            let mut named = verb.legs_to_join().iter().chain(leg.as_ref());
            let has_existed = |name: &str| present.contains(name) || self.parties.has_had(name);
            if let Some(Name(name)) = named.find(|name| !has_existed(&name.0)) {
                return invalid(&format!("the call has never had a leg {name:?}"));
            }

            match verb {
                Verb::Hangup {} => match leg {
                    Some(Name(name)) => _ = present.remove(name),
                    None => present.clear(),
                },
                _ if self.events.inbox.is_flooded() => {
                    return invalid("too many events are queued for this call");
                }
                Verb::Dial(dial) => {
                    let Name(name) = dial.name.get_or_insert_with(|| free_name(&present));
                    if !present.insert(name.clone()) {
                        return invalid(&format!("dial: the call has a leg {name:?} already"));
                    }
                    if let Some(Name(partner)) = &dial.join
                        && let Err(reason) = check_keep(&dial.keep, [partner, name])
                    {
                        return invalid(&format!("dial: {reason}"));
                    }
                }
                Verb::Timer(changes) => {
                    timers.extend(changes.keys().map(|name| name.0.clone()));
                    for (name, _) in changes.iter().filter(|(_, after)| after.is_none()) {
                        timers.remove(&name.0);
                    }
                }
                Verb::Tell { .. } if self.signals.is_full() => {
                    return invalid("tell: too many earlier messages are still undelivered");
                }
                Verb::Conference(_) if self.exits.is_full() => {
                    return invalid("conference: too many earlier exits are still unconfirmed");
                }
                Verb::Shared(command) => {
                    shared_count += 1;
                    shared_bytes += command.bytes();
                    if !self.shared.has_room(shared_count, shared_bytes) {
                        return invalid("shared: more than 16 commands or 16 KiB are waiting");
                    }
                }
                _ => {}
            }

            if present.len() > LEGS_MAX || timers.len() > TIMERS_MAX {
                return invalid(&format!("more than {LEGS_MAX} legs or {TIMERS_MAX} timers"));
            }
        }

        Ok(())
    }

    /// Restarts the speech input of each `collect` for a new owner. The stream to the recogniser is
    /// replaced after a partition has healed. It is also replaced if the record has no token (the
    /// host's identifier) for the stream, because the previous owner may have opened it all the
    /// same. The stream of a machine detection is replaced likewise.
    pub(super) fn restart_speech(&mut self, change: OwnerChange) {
        for party in self.parties.iter_mut() {
            let detector = party.detector.as_ref();
            let has_token = detector.is_some_and(|stream| self.streams.has_token(stream.number));
            if change == OwnerChange::Heal || !has_token {
                party.renew_detector(&mut self.numbers);
            }

            let Some(listener) = &party.speech_listener else {
                continue;
            };

            if change == OwnerChange::Heal || !self.streams.has_token(listener.stream.number) {
                party.renew_listener(&mut self.numbers);
            }

            if party.active_speech_input().is_some()
                && let Some(collector) = &mut party.collecting
            {
                collector.stop_timer();
            }
        }
    }

    /// Returns whether the call's audio passes a media engine, or `None` if that is still open.
    pub(super) fn uses_engine(&self) -> Option<bool> {
        if self.engine.has_begun() {
            return Some(true);
        }

        let has_direct_media = self.parties.iter().any(|party| party.codecs.is_some());
        has_direct_media.then_some(false)
    }

    /// Returns whether a recording has ended and is not uploaded yet.
    pub(super) fn is_uploading(&self) -> bool {
        self.uploads.len() > 0
            || self.open_recordings.is_finishing(&self.recordings)
            || self.spooled_recordings.is_finishing(&self.recordings)
    }

    /// Returns the CDR as the `over` event reports it.
    pub(super) fn final_cdr(&self) -> Cdr {
        let mut cdr = self.cdr.clone();
        // The count includes `over` itself.
        cdr.events += u32::from(!self.lifecycle.is_over);
        cdr.ms = cdr.ended_ms();
        cdr
    }

    /// Returns the earliest deadline of any part of the state.
    pub(super) fn deadline(&self) -> Option<Ms> {
        let in_flight = self.events.in_flight.as_ref();
        let own = [
            self.lifecycle.until,
            // While an event is in flight, the check waits for its response.
            self.idle_check_at
                .filter(|_| in_flight.is_none() && !self.lifecycle.is_over),
            in_flight.and_then(InFlightEvent::deadline),
            self.engine.not_before,
            self.signals.not_before,
            self.uploads.not_before,
            self.exits.not_before,
            self.callbacks.deadline(),
            self.transcriptions.not_before,
        ];

        let parties = self.parties.iter().flat_map(Party::deadlines);
        let recordings = self.recordings.iter().flat_map(Recording::deadlines);
        let timers = self.timers.values().copied();
        own.into_iter()
            .flatten()
            .chain(parties)
            .chain(recordings)
            .chain(timers)
            .min()
    }
}
