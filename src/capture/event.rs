//! The events of a capture, as members send them to the collector and as they are written, masked,
//! to the file.
//!
//! A call is identified by its ring position. The variant names are part of the file format.

use bytes::Bytes;
use callring_proto::app::{Message, TaskError};
use callring_proto::base::dns::{Question, Reply};
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::{CallId, MemberId, NodeId};
use callring_proto::cluster::view::Metadata;
use callring_proto::io::{ControlRequest, FlowEnd, Input};
use callring_proto::sip::locator::Sealer;
use callring_runtime::config_reader::Setting;
use callring_runtime::shard::RecordedEvent;
use serde::{Deserialize, Serialize};

/// Arbitrary bytes as a JSON string, with one character per byte (Latin-1).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Text(pub String);

impl Text {
    /// Encodes `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(bytes.iter().copied().map(char::from).collect())
    }

    /// Decodes the bytes.
    #[must_use]
    pub fn bytes(&self) -> Bytes {
        let byte = |character: char| u8::try_from(character).unwrap_or(b'?');
        self.0.chars().map(byte).collect()
    }
}

/// One line of a capture file: an event, with its time and member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CaptureEvent {
    /// The time in microseconds: since 1970 on a member, since the start of the capture in the
    /// file.
    pub at_us: u64,
    /// The member's name.
    pub member: String,
    /// The event.
    pub what: CaptureEventKind,
}

/// The identity and settings of a recording member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Member {
    /// Its node id and incarnation.
    pub id: MemberId,
    /// The uptime of its process in microseconds.
    pub up_us: u64,
    /// The metadata that it advertises to the other members.
    pub meta: Metadata,
    /// Its settings; empty in the file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<Setting>,
    /// In the file, the masked settings as TOML.
    pub config: String,
}

/// The kind and data of a [`CaptureEvent`]. A `call` field is a call key, as `callring calls`
/// prints it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the variants say what their fields are")]
pub enum CaptureEventKind {
    /// The member starts recording.
    Member(Box<Member>),
    /// The member advertises changed metadata, for example that it is draining.
    Says(Box<Metadata>),
    /// The member's process has stalled, from the event's time on and for this many microseconds.
    Stood(u64),
    /// The member is about to leave, on request or because it cannot continue.
    Ends,
    /// The member has stopped responding to the collector. The event has the time of its last
    /// response.
    Silent,
    /// The member responds again.
    Back,
    /// This many events were dropped, because they arrived faster than they were fetched.
    Lost(u64),
    /// Another member's host reports that the member's process is gone.
    Refused(NodeId),
    /// A SIP message was received or `sent`. `position` is its call's ring position, if the message
    /// can be parsed.
    Sip {
        sent: bool,
        position: Option<u64>,
        flow: Flow,
        text: Text,
    },
    /// A connection closed.
    Closed { flow: Flow, why: FlowEnd },
    /// A task completed with the response of a webhook, an application or a media server.
    Task {
        call: String,
        number: u32,
        function: String,
        outcome: Result<Text, TaskError>,
    },
    /// A DNS response arrived, during or before the capture.
    Dns { question: Question, reply: Reply },
    /// A signal was sent to a call.
    Signal { call: String, body: Text },
    /// A call was originated through the API.
    Order {
        call: String,
        app: String,
        body: Text,
    },
}

/// Returns the ring position of the call that a message belongs to, on any leg.
///
/// callring encodes the call key in its own tags and branches, from which `sealer` recovers it. For
/// a message without such a tag or branch, the position is the keyed hash of its Call-ID.
#[must_use]
pub fn position_of(sealer: &Sealer, message: &Message) -> u64 {
    let id = message.call_id().as_bytes();
    let tags = [message.to_tag(), message.from_tag()];
    let by_tag = |tag: Option<&str>| sealer.open_tag(id, tag?);
    let locator = tags
        .into_iter()
        .find_map(by_tag)
        .or_else(|| sealer.open_branch(id, message.branch()?));

    locator.map_or_else(|| sealer.position(id), |locator| locator.call.position)
}

impl CaptureEventKind {
    /// Converts an event that a shard has recorded. Returns `None` if the event is not needed to
    /// replay the capture in the simulator.
    pub(super) fn from_recorded(recorded: RecordedEvent, sealer: &Sealer) -> Option<Self> {
        let sip = |sent, flow, bytes: Bytes| Self::Sip {
            sent,
            flow,
            text: Text::of(&bytes),
            position: Message::parse(bytes)
                .ok()
                .map(|message| position_of(sealer, &message)),
        };

        // `function` is the name of a completed task's function, and empty for any other input.
        let (input, function) = match recorded {
            RecordedEvent::Sent(flow, bytes) => return Some(sip(true, flow, bytes)),
            RecordedEvent::Stopping => return Some(Self::Ends),
            RecordedEvent::Input(input) => (input, String::new()),
            RecordedEvent::TaskDone(function, input) => (input, function),
        };

        Some(match input {
            Input::Sip { flow, bytes } => sip(false, flow, bytes),
            Input::ConnectionClosed {
                flow,
                cause: reason,
            } => Self::Closed { flow, why: reason },
            Input::View(view) => Self::Says(view.node(view.me.node)?.meta.clone().into()),
            Input::PortClosed(member) => Self::Refused(member.node),
            Input::Resolved { question, reply } => Self::Dns { question, reply },
            Input::TaskDone {
                key,
                number,
                outcome,
                ..
            } => Self::Task {
                call: key.to_string(),
                number,
                function,
                outcome: outcome.map(|bytes| Text::of(&bytes)),
            },
            Input::Control { request, .. } => match request {
                // Signals to records other than calls, such as registrations, are left out.
                ControlRequest::Signal { key, body } if !key.is_name() => Self::Signal {
                    call: key.to_string(),
                    body: Text::of(&body),
                },
                ControlRequest::OriginateOnce { key, app, order } => Self::Order {
                    call: key.to_string(),
                    app,
                    body: Text::of(&order),
                },
                _ => return None,
            },
            _ => return None,
        })
    }

    /// Returns the ring position of the event's call, if it has one.
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        match self {
            Self::Sip { position, .. } => *position,
            Self::Task { call, .. } | Self::Signal { call, .. } | Self::Order { call, .. } => {
                call.parse().ok().map(|key: CallId| key.position)
            }
            _ => None,
        }
    }

    /// Returns the event's SIP message or other external payload.
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Sip { text, .. }
            | Self::Signal { body: text, .. }
            | Self::Order { body: text, .. }
            | Self::Task {
                outcome: Ok(text), ..
            } => &text.0,
            _ => "",
        }
    }

    /// Returns the approximate size in the file, in bytes.
    pub(super) fn approx_size(&self) -> usize {
        const JSON_OVERHEAD_BYTES: usize = 320;
        self.text().len() + JSON_OVERHEAD_BYTES
    }
}
