//! The state of a TwiML call, which is the application state in the call's replicated record.
//!
//! The state is read from JSON for each event and written back afterwards, so that after a failover
//! the call's next owner continues in the same verb. Nodes of other releases read the state too, so
//! the JSON names must not change. Most fields are omitted at their default value, because the
//! state's size is limited.
//!
//! A [`Session`] has a [`Leg`] for each party. A leg has a [`Program`], the verbs of its document
//! that have not started, and an [`Activity`], which is the verb or step that it is in. While it is
//! in a conference, it also has a [`Room`], and during an `Enqueue` it is [`Enqueued`].

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::conference_callbacks::Sequencer;
use crate::conference_end::EndedRoom;
use crate::cookies::Cookies;
use crate::detection::Detection;
use crate::dial_queue::DialledQueue;
use crate::document::Element;
use crate::enqueue::Enqueued;
use crate::prompts::PromptCursor;
use crate::recording::RunningRecording;
use crate::sid::{call_sid, leg_number};
use crate::transcription::Transcription;
use crate::webhook::{API_VERSION, Params, Target, params};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The TwiML state of one call, with all of its legs.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Session {
    /// The legs by name. Those that have ended most recently are kept for the REST API.
    pub(crate) legs: BTreeMap<String, Leg>,
    pub(crate) cookies: Cookies,
    /// The number of the last leg that was dialled.
    #[serde(rename = "dialled")]
    pub(crate) last_leg_number: u16,
    /// The callback of each running recording that has one, by the recording's name.
    #[serde(rename = "recordings", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) recording_callbacks: BTreeMap<String, Callback>,
    /// The recordings that are running or paused, oldest first.
    #[serde(rename = "running", skip_serializing_if = "Vec::is_empty")]
    pub(crate) running_recordings: Vec<RunningRecording>,
    /// The unfinished transcriptions, by the name of their recording.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) transcriptions: BTreeMap<String, Transcription>,
    /// The conference callbacks that wait for their `SequenceNumber`.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) sequencer: Sequencer,
    /// Whether the conference receives the early media of a participant that the REST API has
    /// created. It is `None` for other calls, and after the participant's first event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) early_media: Option<bool>,
    /// Whether the call that the REST API has created has waited for its trunk, and has not been
    /// dialled since.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) awaits_trunk: bool,
    /// The conference that a leg has most recently left. The call may still have to send callbacks
    /// for that conference, such as `conference-end`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_room: Option<Room>,
    /// The conferences whose end is reported once its reason has been read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) ended_rooms: Vec<EndedRoom>,
    /// Warnings about the ignored parts of the request that has created the call.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

impl Session {
    /// Returns the legs that belong to this leg's `Dial`.
    pub(crate) fn callees(&self, name: &str) -> Vec<String> {
        self.legs
            .iter()
            .filter(|(_, leg)| leg.is_callee && leg.parent.as_deref() == Some(name))
            .map(|(name, _)| name.clone())
            .collect()
    }
}

/// The URL of status callbacks, and the events that it gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Callback {
    pub(crate) target: Target,
    /// Separated by spaces or commas.
    pub(crate) events: String,
}

impl Callback {
    /// Returns whether it subscribes to this event.
    pub(crate) fn subscribes_to(&self, event: &str) -> bool {
        self.events
            .split([' ', ','])
            .any(|subscribed| subscribed == event)
    }
}

/// The verbs of a document that have not started yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Program {
    /// The document's URL, against which relative URLs are resolved. Empty for inline TwiML.
    pub(crate) url: String,
    pub(crate) verbs: VecDeque<Element>,
}

/// A request for a document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Fetch {
    pub(crate) target: Target,
    /// The parameters in addition to the leg's own. If there are any, the request reports the end
    /// of a verb.
    pub(crate) params: Params,
    /// Whether it requests the fallback URL, after another request has failed.
    pub(crate) is_fallback: bool,
    /// The number of HTTP redirects that it has followed.
    pub(crate) redirects: u8,
}

impl Fetch {
    pub(crate) fn of(target: Target) -> Self {
        Self {
            target,
            ..Self::default()
        }
    }
}

/// A `Dial` of other legs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dialling {
    /// The verb, with the nouns that are still to be dialled.
    pub(crate) verb: Element,
    /// Whether a noun has `url` or `sendDigits`, so that a callee runs those verbs before it is
    /// bridged.
    pub(crate) is_screened: bool,
    /// The leg that is bridged.
    pub(crate) bridged: Option<String>,
    /// The name of the recording that the attribute `record` has started.
    pub(crate) recording: Option<String>,
}

/// What a leg is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Activity {
    /// It is being dialled, is bridged as a callee, or is in a room or a queue.
    #[default]
    Passive,
    /// The leg's timer will start the next verb.
    Next,
    /// The leg's timer will send this request.
    Fetch(Fetch),
    /// A `Say`, `Play` or `Gather`, and its next prompt.
    Prompts(Element, PromptCursor),
    /// A `Record`, and the recording's name.
    Record(Element, String),
    Dial(Dialling),
    /// The leg waits for the end of this `Connect` or `Refer`, or for its machine detection.
    Await(Element),
    /// The leg's timer will start the application's `fallback` commands, for this reason.
    Failed(String),
    /// It has been hung up, or has ended.
    Ending,
}

/// A leg's `Stream`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stream {
    pub(crate) sid: String,
    pub(crate) name: String,
    pub(crate) callback: Option<Target>,
}

/// The callback URLs of a conference. The first participant that has any stores them in a shared
/// record. All later participants use the stored URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoomCallbacks {
    pub(crate) status: Option<Callback>,
    pub(crate) recording: Option<Callback>,
}

/// The state of one leg as a participant of a conference.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Room {
    /// The `Dial`, whose noun has the participant's current options.
    pub(crate) verb: Element,
    /// The `conference_id`. It is empty until the leg has entered.
    pub(crate) id: String,
    pub(crate) callbacks: RoomCallbacks,
    /// Whether the shared [`RoomCallbacks`] have been read, and the leg's entry has been reported
    /// to them.
    #[serde(rename = "is_reported")]
    pub(crate) is_entry_reported: bool,
    pub(crate) has_started: bool,
    pub(crate) is_held: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) wait_url: Option<Target>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) hold_url: Option<Target>,
    /// The leg's own document, while a side document runs.
    pub(crate) suspended: Option<Program>,
    /// Whether the running side document came from `AnnounceUrl`. When it ends, the document from
    /// `waitUrl` or `HoldUrl` starts again.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_announcing: bool,
    /// The parameters for `conference-end`, in case the leg's exit has ended the conference: the
    /// reason and the leg's `CallSid`.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) ending: Params,
    /// The SID of the coached participant, and the call key and leg name from its shared record.
    /// `None` if there is no record, as for a call's first leg.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) coached: Option<(String, serde_json::Value)>,
    /// The name of the recording that the attribute `record` of the `Dial` has started. A state
    /// that release 0.1.1 has written lacks this field.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) recording: Option<String>,
}

/// One leg, which is a call in Twilio's terms. Times are in ms since the Unix epoch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Leg {
    pub(crate) from: String,
    pub(crate) to: String,
    /// The default From URI of the legs that this leg dials.
    pub(crate) caller_id: String,
    /// Twilio's `Direction`: `inbound`, `outbound-api` or `outbound-dial`.
    pub(crate) direction: String,
    /// Twilio's `CallStatus`.
    pub(crate) status: String,
    /// Further parameters of its requests, such as `CallerName`.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) details: Params,
    pub(crate) created_at: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) answered_at: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) ended_at: Option<u64>,
    /// The leg that has dialled it.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) parent: Option<String>,
    /// Whether it still belongs to the `Dial` of its `parent`.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_callee: bool,
    /// Whether the REST API has replaced its verbs before its answer.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_redirected: bool,
    /// Whether a client on another machine has given it a document or a fallback URL. Any later
    /// document may come from that client too, so this is never reset.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) has_client_document: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) program: Program,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) activity: Activity,
    /// The URL that is requested when a document fails.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) fallback: Option<Target>,
    /// The status callback.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) callback: Option<Callback>,
    /// The number of status callbacks so far, which is the next one's `SequenceNumber`.
    #[serde(rename = "sequence", skip_serializing_if = "is_default")]
    pub(crate) callbacks_sent: u32,
    /// The number in the idempotency token of the next request for a document. It increases with
    /// each reply. A REST update that replaces the verbs derives a new value from the update's ID.
    #[serde(rename = "fetches")]
    pub(crate) token_number: u32,
    /// The number of documents that the leg has loaded since it last ran a verb that takes time.
    /// Each such verb resets it.
    #[serde(rename = "requests", skip_serializing_if = "is_default")]
    pub(crate) instant_documents: u8,
    /// The state of the rate limit: the time at which the leg's paced requests so far would have
    /// been complete at the steady rate.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) paced_until: u64,
    /// The recording options and the time limit of a call that the REST API has created, as the
    /// attributes of a `Dial`. They are applied when the leg answers.
    #[serde(rename = "on_answer", skip_serializing_if = "is_default")]
    pub(crate) options_at_answer: Option<Element>,
    /// The parameters of the recording that `options_at_answer` has started, once that recording
    /// has ended. The leg's last status callback includes them.
    #[serde(rename = "recording", skip_serializing_if = "is_default")]
    pub(crate) recording_params: Params,
    /// The stream whose commands and events have no name. A `Connect` starts it, and so does a
    /// `Start` in release 0.1.1.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) stream: Option<Stream>,
    /// The listen-only streams that its `Start` verbs have opened, oldest first.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) listeners: Vec<Stream>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) room: Option<Room>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) queue: Option<Enqueued>,
    /// Set if it is the callee of a `Queue` noun.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) dialled_queue: Option<DialledQueue>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) detection: Option<Detection>,
}

impl Leg {
    /// Returns the value of one of its further parameters.
    pub(crate) fn detail(&self, wanted: &str) -> Option<&str> {
        let found = self.details.iter().find(|(name, _)| name == wanted);
        found.map(|(_, value)| value.as_str())
    }

    /// Returns the seconds from its answer to its end or to `now`, rounded up.
    pub(crate) fn duration(&self, now: u64) -> u64 {
        let end = self.ended_at.unwrap_or(now);
        self.answered_at.map_or(0, |answered_at| {
            end.saturating_sub(answered_at).div_ceil(1_000)
        })
    }

    /// Restarts the count of [`Self::instant_documents`], by which a loop of redirects is detected.
    /// Call it when the leg does something that takes time, or abandons its document.
    pub(crate) fn reset_loop_detection(&mut self) {
        self.instant_documents = 0;
    }

    pub(crate) fn parent_sid(&self, call_key: &str) -> Option<String> {
        self.parent
            .as_ref()
            .map(|parent| call_sid(call_key, leg_number(parent)))
    }

    /// Returns the parameters that all requests of this leg have.
    pub(crate) fn params(&self, account_sid: &str, call_key: &str, leg_name: &str) -> Params {
        let mut all = params([
            ("AccountSid", account_sid),
            ("ApiVersion", API_VERSION),
            ("CallSid", &call_sid(call_key, leg_number(leg_name))),
            ("CallStatus", &self.status),
            ("Direction", &self.direction),
            ("From", &self.from),
            ("To", &self.to),
            ("Caller", &self.from),
            ("Called", &self.to),
        ]);

        if let Some(sid) = self.parent_sid(call_key) {
            all.push(("ParentCallSid".to_owned(), sid));
        }
        all.extend(self.details.iter().cloned());
        all
    }
}
