//! The JSON events that are sent to an application, and the call detail record (CDR).
//! `docs/api/exchange.schema.json` describes the same format, and tests keep the two consistent.
//!
//! An event is serialised when it is queued, and stored as a [`StoredEvent`]. The fields that all
//! events share, such as the current legs and the application's state, are added at each delivery.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Number, Value};

use crate::common::Ms;
use crate::media::detection::AnsweredBy;

/// Identifies a party for the whole call. Its `PartyId` can change.
pub(super) type PartyNumber = u32;

/// An event, without the fields that all events share.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub(super) enum AppEvent<'a> {
    Incoming {
        from: &'a str,
        from_name: Option<&'a str>,
        to: &'a str,
        uri: &'a str,
        call_id: &'a str,
        peer: Option<&'a str>,
        user: Option<&'a str>,
        headers: BTreeMap<String, String>,
    },
    Ringing {
        status: u16,
    },
    Answered {
        status: u16,
        to: &'a str,
        /// The call and the wait of the caller that a `dial` of a queue has got.
        #[serde(skip_serializing_if = "Option::is_none")]
        queued_call: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        queued_ms: Option<Ms>,
        /// That caller's leg, which only the TwiML interpreter gets.
        #[serde(skip_serializing_if = "Option::is_none")]
        queued_leg: Option<&'a str>,
    },
    Detected {
        answered_by: AnsweredBy,
        ms: Ms,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'a str>,
    },
    Redialled {
        to: &'a str,
        number: u8,
    },
    Failed {
        status: u16,
    },
    Digits {
        digits: &'a str,
        #[serde(rename = "why")]
        reason: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'a str>,
    },
    Speech {
        text: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        confidence: Option<&'a Number>,
    },
    Transcribed {
        name: &'a str,
        text: &'a str,
        last: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'a str>,
    },
    Played {
        name: &'a str,
        ms: Ms,
        #[serde(rename = "why")]
        reason: &'a str,
    },
    Recorded {
        name: &'a str,
        ms: Ms,
        #[serde(rename = "why")]
        reason: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        digit: Option<char>,
    },
    Streamed {
        #[serde(skip_serializing_if = "Option::is_none")]
        name: Option<&'a str>,
        ms: Ms,
        #[serde(rename = "why")]
        reason: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        handoff: Option<&'a str>,
    },
    #[serde(rename = "conference_joined")]
    ConferenceJoined {
        room: &'a str,
        conference_id: &'a str,
        participants: usize,
    },
    #[serde(rename = "conference_started")]
    ConferenceStarted {
        room: &'a str,
        conference_id: &'a str,
    },
    #[serde(rename = "conference_left")]
    ConferenceLeft {
        room: &'a str,
        ms: Ms,
        #[serde(rename = "why")]
        reason: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'a str>,
    },
    #[serde(rename = "conference_ended")]
    ConferenceEnded {
        room: &'a str,
        conference_id: &'a str,
    },
    Queued(QueueStanding<'a>),
    #[serde(rename = "queue_position")]
    QueuePosition(QueueStanding<'a>),
    Dequeued {
        queue: &'a str,
        #[serde(rename = "why")]
        reason: &'a str,
        ms: Ms,
        #[serde(skip_serializing_if = "Option::is_none")]
        agent: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        taker_call: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<&'a str>,
    },
    Request {
        method: &'a str,
        #[serde(rename = "type")]
        kind: Option<&'a str>,
        body: &'a str,
    },
    Done {
        command: &'a str,
        status: Value,
    },
    Timer {
        name: &'a str,
    },
    Signal {
        signal_id: Option<&'a str>,
        body: &'a Value,
    },
    Shared {
        name: &'a str,
        value: Value,
        version: Option<String>,
        written: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<String>,
    },
    Left {
        cause: &'a str,
        #[serde(skip_serializing_if = "str::is_empty")]
        digits: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        ago_ms: Option<Ms>,
    },
    Over {
        cdr: &'a RawValue,
    },
}

/// Where a leg stands in its queue.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct QueueStanding<'a> {
    pub(super) queue: &'a str,
    pub(super) position: u32,
    pub(super) size: u32,
    pub(super) max: u32,
    pub(super) wait_s: u64,
    pub(super) average_wait_s: u64,
    pub(super) expected_wait_s: Option<u64>,
}

/// An event in the form in which the record stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredEvent {
    /// Its JSON, without the braces.
    pub(super) fields: String,
    /// The party addressed by commands that name no leg. `None` means the oldest party.
    pub(super) party: Option<PartyNumber>,
}

impl AppEvent<'_> {
    /// Serialises this as an event of the whole call.
    pub(super) fn to_stored(&self) -> StoredEvent {
        let json = serde_json::to_string(self).expect("all keys are strings");
        let without_braces = json.get(1..json.len().saturating_sub(1));

        StoredEvent {
            fields: without_braces.unwrap_or_default().to_owned(),
            party: None,
        }
    }

    /// Serialises this as an event of the party with this number and name.
    pub(super) fn to_stored_for(&self, number: PartyNumber, name: &str) -> StoredEvent {
        let mut event = self.to_stored();
        event.fields += &format!(r#","leg":{}"#, Value::from(name));

        // In the response to an event, commands that name no leg apply to the event's party. They
        // cannot be meant for a party that has not answered or has ended, so those events have no
        // party.
        let is_absent = matches!(
            self,
            Self::Ringing { .. } | Self::Failed { .. } | Self::Left { .. }
        );
        if !is_absent {
            event.party = Some(number);
        }
        event
    }
}

/// A prompt that could not be played, as the field `prompt_failed` reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PromptFailure {
    pub(super) name: String,
    pub(super) error: String,
}

impl StoredEvent {
    pub(super) fn with_prompt_failure(mut self, failure: Option<PromptFailure>) -> Self {
        if let Some(failure) = failure {
            let json = serde_json::to_string(&failure).expect("all keys are strings");
            self.fields.extend([r#","prompt_failed":"#, &json]);
        }
        self
    }

    /// Adds the address from which the INVITE of an `incoming` event came.
    pub(super) fn add_source(&mut self, source: SocketAddr) {
        self.fields += &format!(r#","source":"{source}""#);
    }

    /// Returns its fields as a JSON object.
    pub(super) fn to_json(&self) -> Value {
        serde_json::from_str(&format!("{{{}}}", self.fields)).unwrap_or_default()
    }

    /// Returns the value of `event`, which serde writes first.
    pub(super) fn kind(&self) -> &str {
        // The text begins with `"event":"KIND"`, so the kind follows the third quote.
        self.fields.split('"').nth(3).unwrap_or_default()
    }
}

/// The call detail record (CDR). Its times are relative to `started_ms`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Cdr {
    /// Milliseconds since the Unix epoch.
    pub(super) started_ms: Option<u64>,
    /// When the last leg ended.
    pub(super) ms: Ms,
    /// The number of events so far, which is also the `n` of the latest.
    pub(super) events: u32,
    /// The digits that were lost because the inbox was full.
    pub(super) digits_dropped: u32,
    /// How often the fallback has run.
    pub(super) fallbacks: u32,
    legs: Vec<LegCdr>,
    /// The number of legs that did not fit into `legs`.
    legs_omitted: u32,
    recordings: Vec<String>,
    /// The waits of its legs in queues and for trunks. They are stored in the state's extension.
    #[serde(skip)]
    pub(crate) waits: Vec<LegWait>,
}

/// The sum of one leg's waits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LegWait {
    /// These two fields identify the leg.
    leg: String,
    began_ms: Ms,
    ms: Ms,
}

/// The maximum number of legs and recordings that a CDR lists. A callback may dial thousands of
/// times.
const LISTED_MAX: usize = 32;

impl Cdr {
    /// Adds a leg. If the list is full, unanswered legs are dropped first, as they are not billed.
    pub(super) fn add_leg(&mut self, leg: LegCdr) {
        self.ms = self.ms.max(leg.ended_ms);

        let is_earlier = |listed: &LegCdr| listed.began_ms <= leg.began_ms;
        let index = self.legs.partition_point(is_earlier);
        self.legs.insert(index, leg);

        if self.legs.len() > LISTED_MAX {
            let unanswered = self
                .legs
                .iter()
                .position(|listed| listed.answered_ms.is_none());
            // If all are answered, the first leg is kept and the second dropped.
            self.legs.remove(unanswered.unwrap_or(1));
            self.legs_omitted += 1;
        }
    }

    /// Returns when the last leg ended. In a stored state, `ms` can be earlier than that.
    pub(super) fn ended_ms(&self) -> Ms {
        let ends = self.legs.iter().map(|leg| leg.ended_ms);
        ends.fold(self.ms, Ms::max)
    }

    pub(super) fn add_wait(&mut self, leg: &LegCdr, ms: Ms) {
        let is_own = |wait: &LegWait| wait.leg == leg.leg && wait.began_ms == leg.began_ms;
        if let Some(index) = self.waits.iter().position(is_own) {
            self.waits[index].ms += ms;
        } else if self.waits.len() < LISTED_MAX {
            self.waits.push(LegWait {
                leg: leg.leg.clone(),
                began_ms: leg.began_ms,
                ms,
            });
        }
    }

    /// Returns the JSON of the `over` event, in which each leg that has waited has `queued_ms`.
    pub(super) fn to_json(&self) -> Box<RawValue> {
        if self.waits.is_empty() {
            return to_raw_value(self).expect("all keys are strings");
        }

        let mut json = serde_json::to_value(self).expect("all keys are strings");
        for wait in &self.waits {
            let is_own = |leg: &LegCdr| leg.leg == wait.leg && leg.began_ms == wait.began_ms;
            if let Some(index) = self.legs.iter().position(is_own) {
                json["legs"][index]["queued_ms"] = wait.ms.into();
            }
        }
        to_raw_value(&json).expect("all keys are strings")
    }

    pub(super) fn add_recording(&mut self, name: &str) {
        if self.recordings.len() < LISTED_MAX && self.recordings.iter().all(|listed| listed != name)
        {
            self.recordings.push(name.to_owned());
        }
    }
}

/// One leg's entry in the CDR.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LegCdr {
    pub(super) leg: String,
    pub(super) incoming: bool,
    pub(super) from: String,
    pub(super) to: String,
    pub(super) call_id: Option<String>,
    pub(super) peer: Option<String>,
    pub(super) began_ms: Ms,
    pub(super) answered_ms: Option<Ms>,
    pub(super) ended_ms: Ms,
    pub(super) status: u16,
    pub(super) cause: String,
}

/// Truncates untrusted text to 256 bytes.
pub(super) fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(256)]
}
