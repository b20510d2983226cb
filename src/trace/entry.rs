//! Trace entries. Their JSON is what `callring trace --json` prints, and what members exchange.
//!
//! An entry is a SIP message, a processing step, an event of the timeline, or the end of a call.
//! The entries of a traced call are also copied to a second member. The name of the recording
//! member, its `boot` and the `serial` identify an entry, so that the copies can be recognised.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use callring_proto::app::{EndCause, EndedBy, Reason};
use callring_proto::base::ids::CallId;
use callring_proto::io::{CallEnd, CallEvent, RejectedRequest, Step};
use callring_proto::sip::message::Message;
use callring_runtime::quality::LegQuality;
use callring_runtime::trace_events::{TraceEvent, TraceEventKind};
use data_encoding::BASE64;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// One event that a member observed for a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Microseconds since 1970, by that member's clock.
    pub at_us: u64,
    /// The member that observed the event.
    pub member: Arc<str>,
    /// Identifies that run of the member's process.
    pub boot: u32,
    /// The entry's sequence number within that run.
    pub serial: u64,
    /// The call key. It ends in sixteen zeros if the message did not carry one of our tags or
    /// branches yet.
    #[serde(serialize_with = "write_key", deserialize_with = "read_key")]
    pub key: CallId,
    /// The event.
    #[serde(flatten)]
    pub what: EntryKind,
}

/// The event of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EntryKind {
    /// A SIP message.
    Message(Box<Packet>),
    /// A processing step on the call's owner.
    Step(Box<Step>),
    /// An event of the call's timeline. Release 0.1.2 cannot read it.
    Event(Box<CallEvent>),
    /// The end of the call.
    End(Box<End>),
}

/// A SIP message at a member's socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packet {
    /// True if the message was sent, false if it was received.
    pub sent: bool,
    /// `udp`, `tcp`, `tls`, `ws` or `wss`.
    pub transport: String,
    /// The member's listener.
    pub local: SocketAddr,
    /// The remote address.
    pub remote: SocketAddr,
    /// Its Call-ID.
    pub call_id: String,
    /// `INVITE`, or `200 OK (INVITE)`.
    pub title: String,
    /// The URIs of From and To, if it is a request outside a dialog.
    pub begins: Option<[String; 2]>,
    /// The whole message: `{"text": ..}`, or `{"base64": ..}` if it is not UTF-8.
    #[serde(serialize_with = "write_bytes", deserialize_with = "read_bytes")]
    pub sip: Bytes,
}

/// The summary of an ended call, or of a request that was rejected without starting one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The first leg's Call-ID.
    pub call_id: String,
    /// Its From and To URIs.
    pub parties: [String; 2],
    /// The application.
    pub app: String,
    /// The duration in milliseconds.
    pub duration_ms: u64,
    /// The number of ownership changes.
    pub takeovers: u32,
    /// The first leg, and then the outgoing leg that was answered or tried last, if there is one.
    pub legs: Vec<LegEnd>,
    /// The reason code.
    #[serde(default)]
    pub reason: Option<Reason>,
    /// The party that ended the call.
    #[serde(default)]
    pub ended_by: Option<EndedBy>,
    /// The method of a rejected request; `None` for a call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Why the request was rejected, in more detail than the reason code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The To URI of the outgoing leg in `legs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The peer of the first leg.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_peer: Option<String>,
    /// The peer of the outgoing leg in `legs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_peer: Option<String>,
    /// The audio quality of each leg that has passed a media engine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quality: Vec<LegQuality>,
}

/// The outcome of one leg.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegEnd {
    /// The address of the leg's remote UA.
    pub remote: SocketAddr,
    /// The final status of its INVITE; 0 if it had none.
    pub status: u16,
    /// How the leg ended, in a few words.
    pub why: String,
}

/// Returns the wall-clock time in microseconds since 1970.
#[must_use]
pub fn now_us() -> u64 {
    micros(SystemTime::now())
}

fn micros(at: SystemTime) -> u64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// The fields of an [`Entry`] that identify it in the cluster.
pub(super) struct EntryId {
    pub(super) member: Arc<str>,
    pub(super) boot: u32,
    pub(super) serial: u64,
}

impl Entry {
    pub(super) fn from_event(event: TraceEvent, id: EntryId) -> Self {
        let mut at = event.at;
        let kind = match event.seen {
            TraceEventKind::Step(step) => match *step {
                // A rejected request is stored as an `End`, so that it is listed and explained
                // like a failed call.
                Step::Rejected(request) => EntryKind::End(Box::new(End::from_rejection(*request))),
                Step::Event(event) => EntryKind::Event(Box::new(event)),
                _ => EntryKind::Step(step),
            },
            TraceEventKind::End(end) => {
                at -= end.delay;
                EntryKind::End(Box::new(End::from_call_end(*end)))
            }
            TraceEventKind::Message {
                sent,
                transport,
                local,
                remote,
                bytes,
            } => {
                let MessageSummary {
                    call_id,
                    title,
                    begins,
                } = summarize(&bytes).unwrap_or_default();
                EntryKind::Message(Box::new(Packet {
                    sent,
                    transport: transport.uri_name().to_owned(),
                    local,
                    remote,
                    call_id,
                    title,
                    begins,
                    sip: bytes,
                }))
            }
            _ => unreachable!("the runtime of this version has no other kind of trace event"),
        };

        Self {
            at_us: micros(at),
            member: id.member,
            boot: id.boot,
            serial: id.serial,
            key: event.key,
            what: kind,
        }
    }

    /// Returns an id that all copies of this entry share, and that no other entry has.
    #[must_use]
    pub fn identity(&self) -> (Arc<str>, u32, u64) {
        (self.member.clone(), self.boot, self.serial)
    }

    /// Returns whether only traced calls have such entries. The history leaves them out.
    pub(super) fn is_only_for_tracing(&self) -> bool {
        match &self.what {
            EntryKind::Message(_) => true,
            EntryKind::Step(step) => matches!(
                **step,
                Step::Started { .. } | Step::Reserved { .. } | Step::Released { .. }
            ),
            EntryKind::Event(_) | EntryKind::End(_) => false,
        }
    }

    /// Returns the call's Call-ID, From and To, if this entry has them.
    #[must_use]
    pub fn parties(&self) -> Option<(&str, &[String; 2])> {
        match &self.what {
            EntryKind::Message(packet) => Some((&packet.call_id, packet.begins.as_ref()?)),
            EntryKind::End(end) => Some((&end.call_id, &end.parties)),
            EntryKind::Step(_) | EntryKind::Event(_) => None,
        }
    }

    /// Returns the call's start time, provided that this entry is its first message or its end.
    pub(super) fn began_us(&self) -> u64 {
        match &self.what {
            EntryKind::End(end) => end.started_us(self.at_us),
            _ => self.at_us,
        }
    }

    /// Returns the approximate memory use in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        let parties = self.parties();
        let texts = parties.map_or(0, |(id, [from, to])| id.len() + from.len() + to.len());
        let own = match &self.what {
            EntryKind::Message(packet) => {
                size_of::<Packet>() + packet.title.len() + packet.sip.len() + 96
            }
            EntryKind::End(end) => {
                let text = end.text.as_ref().map_or(0, String::len);
                let quality = end.quality.len() * 2 * size_of::<LegQuality>();
                size_of::<End>() + 2 * size_of::<LegEnd>() + text + quality + 48
            }
            EntryKind::Event(event) if let CallEvent::Error { text, .. } = &**event => {
                size_of::<CallEvent>() + text.len() + 256
            }
            EntryKind::Step(_) | EntryKind::Event(_) => size_of::<Step>() + 64,
        };

        size_of::<Self>() + own + texts
    }
}

/// The fields of a [`Packet`] that are parsed from its message.
#[derive(Default)]
struct MessageSummary {
    call_id: String,
    title: String,
    begins: Option<[String; 2]>,
}

/// Returns `None` if not even a part of the message can be parsed.
fn summarize(bytes: &Bytes) -> Option<MessageSummary> {
    let (message, fault) = match Message::parse(bytes.clone()) {
        Ok(message) => (message, ""),
        Err(error) => (*error.partial?, ", malformed"),
    };

    let title = match message.status() {
        Some(status) => format!("{status} {} ({})", message.reason(), message.cseq().method),
        None => format!("{}{fault}", message.method()),
    };
    let is_outside_dialog = message.is_request() && message.to_tag().is_none();
    let begins = is_outside_dialog.then(|| {
        [message.from(), message.to()]
            .map(|party| party.map_or("", |party| party.uri.as_str()).to_owned())
    });

    Some(MessageSummary {
        call_id: message.call_id().to_owned(),
        title,
        begins,
    })
}

impl End {
    /// Returns the start of a call that has ended at this time.
    pub(super) const fn started_us(&self, ended_us: u64) -> u64 {
        ended_us.saturating_sub(self.duration_ms.saturating_mul(1_000))
    }

    fn from_call_end(end: CallEnd) -> Self {
        let first = LegEnd {
            remote: end.source,
            status: end.status,
            why: end.why.to_owned(),
        };
        let callee = end
            .destination
            .zip(end.callee)
            .map(|(remote, (status, cause))| LegEnd {
                remote,
                status,
                why: cause.to_owned(),
            });

        Self {
            call_id: end.call_id,
            parties: [end.from, end.to],
            app: end.app,
            duration_ms: u64::try_from(end.duration.as_millis()).unwrap_or(u64::MAX),
            takeovers: end.takeovers,
            legs: std::iter::once(first).chain(callee).collect(),
            reason: Some(end.outcome.reason),
            ended_by: Some(end.outcome.ended_by),
            target: end.target,
            source_peer: end.source_peer,
            destination_peer: end.destination_peer,
            ..Self::default()
        }
    }

    fn from_rejection(request: RejectedRequest) -> Self {
        let leg = LegEnd {
            remote: request.source,
            status: request.status,
            why: EndCause::Refused.as_str().to_owned(),
        };

        Self {
            call_id: request.call_id,
            parties: request.parties,
            legs: vec![leg],
            reason: Some(request.reason),
            ended_by: Some(RejectedRequest::ended_by(&request.text)),
            method: Some(request.method),
            text: Some(request.text),
            ..Self::default()
        }
    }
}

impl Packet {
    /// Returns the source and destination addresses, in the same address family.
    #[must_use]
    pub fn ends(&self) -> [SocketAddr; 2] {
        let canonical =
            |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        let mut local = canonical(self.local);
        let remote = canonical(self.remote);

        // A dual-stack wildcard listener can differ in family from the remote address.
        match (local.is_ipv4(), remote.is_ipv4()) {
            (true, false) => local.set_ip([0_u16; 8].into()),
            (false, true) => local.set_ip([0_u8; 4].into()),
            _ => {}
        }

        if self.sent {
            [local, remote]
        } else {
            [remote, local]
        }
    }
}

fn write_key<S: Serializer>(key: &CallId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(key)
}

fn read_key<'de, D: Deserializer<'de>>(deserializer: D) -> Result<CallId, D::Error> {
    String::deserialize(deserializer)?
        .parse()
        .map_err(D::Error::custom)
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EncodedBytes {
    Text(String),
    Base64(String),
}

fn write_bytes<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    match str::from_utf8(bytes) {
        Ok(text) => EncodedBytes::Text(text.to_owned()).serialize(serializer),
        Err(_) => EncodedBytes::Base64(BASE64.encode(bytes)).serialize(serializer),
    }
}

fn read_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    match EncodedBytes::deserialize(deserializer)? {
        EncodedBytes::Text(text) => Ok(text.into()),
        EncodedBytes::Base64(text) => {
            let bytes = BASE64.decode(text.as_bytes());
            bytes.map(Bytes::from).map_err(D::Error::custom)
        }
    }
}
