//! The state of a TwiML call, which is the application state of its record.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::conference_callbacks::Sequencer;
use crate::conference_end::EndedRoom;
use crate::cookies::Cookies;
use crate::document::Element;
use crate::recording::RunningRecording;
use crate::sid::{call_sid, leg_number};
use crate::transcription::Transcription;
use crate::webhook::{API_VERSION, Params, Target, params};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Session {
    /// By name. The latest legs that have ended are kept for the REST API.
    pub(crate) legs: BTreeMap<String, Leg>,
    pub(crate) cookies: Cookies,
    /// The number of the last leg that was dialled.
    pub(crate) dialled: u16,
    /// The callback of each running recording that has one, by the recording's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) recordings: BTreeMap<String, Callback>,
    /// The recordings that are running or paused, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) running: Vec<RunningRecording>,
    /// By the name of their recording.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) transcriptions: BTreeMap<String, Transcription>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) sequencer: Sequencer,
    /// Set until the first event of a new participant: whether its room gets its early media.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) early_media: Option<bool>,
    /// The room that a leg has left last, for the callbacks at its end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_room: Option<Room>,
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
    pub(crate) fn wants(&self, event: &str) -> bool {
        self.events
            .split([' ', ','])
            .any(|subscribed| subscribed == event)
    }
}

/// A document, from its next verb on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Program {
    pub(crate) url: String,
    pub(crate) verbs: VecDeque<Element>,
}

/// A request for a document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Fetch {
    pub(crate) target: Target,
    /// The parameters besides those of the leg. If there are any, it reports the end of a verb.
    pub(crate) params: Params,
    pub(crate) is_fallback: bool,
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
    /// Whether a callee is bridged only after its own verbs.
    pub(crate) is_screened: bool,
    /// The leg that is bridged.
    pub(crate) bridged: Option<String>,
    pub(crate) recording: Option<String>,
}

/// What a leg is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Activity {
    /// It is being dialled, is bridged as a callee, or is in a room.
    #[default]
    Passive,
    /// Its timer starts the next verb.
    Next,
    /// Its timer sends this request.
    Fetch(Fetch),
    /// A `Say`, `Play` or `Gather`, and the number of its prompts that have been started.
    Prompts(Element, usize),
    /// A `Record`, and the recording's name.
    Record(Element, String),
    Dial(Dialling),
    /// A `Connect` or a `Refer`.
    Await(Element),
    /// Its timer starts the `fallback` commands, for this reason.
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

/// What all participants of a room use. The first that has any stores it in a shared record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoomCallbacks {
    pub(crate) status: Option<Callback>,
    pub(crate) recording: Option<Callback>,
}

/// A leg's `Conference`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Room {
    /// The `Dial`, whose noun has the participant's current options.
    pub(crate) verb: Element,
    /// The `conference_id`, once the leg has entered.
    pub(crate) id: String,
    pub(crate) callbacks: RoomCallbacks,
    /// Whether the callbacks of the room have been read, and the entry was reported.
    pub(crate) is_reported: bool,
    pub(crate) has_started: bool,
    pub(crate) is_held: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) wait_url: Option<Target>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) hold_url: Option<Target>,
    /// The leg's own document, while that of `waitUrl`, `HoldUrl` or `AnnounceUrl` runs.
    pub(crate) suspended: Option<Program>,
    /// Whether that is an announcement, after which the other starts again.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_announcing: bool,
    /// After the leg's exit: the reason and the `CallSid`, in case the conference has ended by it.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) ending: Params,
    /// The SID of a leg that it coaches and that is not its call's first, with its call and name.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) coached: Option<(String, serde_json::Value)>,
    /// The name of the `Dial`'s own recording. A state of 0.1.1 lacks it.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) recording: Option<String>,
}

/// One leg, which is a call in Twilio's terms. Times are in ms since the Unix epoch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Leg {
    pub(crate) from: String,
    pub(crate) to: String,
    /// The URI that the legs that it dials present by default.
    pub(crate) caller_id: String,
    pub(crate) direction: String,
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
    /// Whether it still belongs to that leg's `Dial`.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_callee: bool,
    /// Whether the REST API has replaced its verbs before its answer.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_redirected: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) program: Program,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) activity: Activity,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) fallback: Option<Target>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) callback: Option<Callback>,
    /// The number of its callbacks so far.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) sequence: u32,
    /// Counts its requests for documents, for their tokens. An update sets it from its own ID.
    pub(crate) fetches: u32,
    /// The number of its requests since it last waited for anything else.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) requests: u8,
    /// Until when its requests so far would last at the steady rate.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) paced_until: u64,
    /// A `Dial` whose `record` and `timeLimit` apply from the answer of an outbound call.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) on_answer: Option<Element>,
    /// The parameters of that recording for its last status callback, once the recording has ended.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) recording: Params,
    /// Its unnamed stream: that of a `Connect`, or of a `Start` that 0.1.1 has run.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) stream: Option<Stream>,
    /// The streams of its `Start` verbs, oldest first.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) listeners: Vec<Stream>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) room: Option<Room>,
}

impl Leg {
    /// Returns the whole seconds since its answer.
    pub(crate) fn duration(&self, now: u64) -> u64 {
        let end = self.ended_at.unwrap_or(now);
        self.answered_at.map_or(0, |answered_at| {
            end.saturating_sub(answered_at).div_ceil(1_000)
        })
    }

    pub(crate) fn parent_sid(&self, key: &str) -> Option<String> {
        self.parent
            .as_ref()
            .map(|parent| call_sid(key, leg_number(parent)))
    }

    /// Returns the parameters that all requests of this leg have.
    pub(crate) fn params(&self, account_sid: &str, key: &str, name: &str) -> Params {
        let mut all = params([
            ("AccountSid", account_sid),
            ("ApiVersion", API_VERSION),
            ("CallSid", &call_sid(key, leg_number(name))),
            ("CallStatus", &self.status),
            ("Direction", &self.direction),
            ("From", &self.from),
            ("To", &self.to),
            ("Caller", &self.from),
            ("Called", &self.to),
        ]);

        if let Some(sid) = self.parent_sid(key) {
            all.push(("ParentCallSid".to_owned(), sid));
        }
        all.extend(self.details.iter().cloned());
        all
    }
}
