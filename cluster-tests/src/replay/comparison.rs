//! Compares the messages that the members sent in one call of a capture with those they send in the
//! replay. Only the method, status and leg are compared. Retransmissions and 100 Trying are
//! ignored.

use std::collections::HashSet;

use callring_proto::base::flow::Flow;
use callring_proto::base::time::Instant;
use callring_proto::sip::Message;
use callring_proto::sip::digest::nonce_of;

use super::id_map::IdMap;
use super::time;

/// A SIP message with its time and flow.
#[derive(Clone, Debug)]
pub(super) struct TimedMessage {
    pub(super) at: Instant,
    pub(super) flow: Flow,
    pub(super) message: Message,
}

/// The result of replaying one call.
#[derive(Clone, Debug)]
pub struct CallComparison {
    /// The start time and first request of the call. The Call-ID is the masked one.
    pub title: String,
    /// The first difference, or `None` if the replay matches the capture.
    pub differs: Option<String>,
    /// Everything received and sent in the replay, one line each.
    pub ladder: Vec<String>,
}

/// The run in which a message was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Origin {
    Capture,
    Replay,
}

/// The captured and replayed messages of one call.
#[derive(Debug, Default)]
pub(super) struct ReplayTrace {
    /// `None` if the call began before the capture.
    pub(super) title: Option<String>,
    /// Each captured message, with its match in the replay once that has been sent.
    expected: Vec<(TimedMessage, Option<TimedMessage>)>,
    /// Messages sent in the replay that have no match in the capture.
    extra: Vec<TimedMessage>,
    /// The fingerprints of all messages so far, to recognise retransmissions.
    seen: HashSet<(Origin, String)>,
    ladder: Vec<String>,
}

/// Formats the time since the start of the capture, such as `1.250 s`.
pub(super) fn seconds(at: Instant) -> String {
    format!("{:.3} s", at.since(time(0)).as_secs_f64())
}

/// Summarises a response as `200 (INVITE)`, or a request as its method.
fn kind(message: &Message) -> String {
    let method = message.cseq().method;
    let status = message.status();
    status.map_or_else(
        || method.to_string(),
        |status| format!("{status} ({method})"),
    )
}

/// Returns a key that a message shares with its retransmissions.
fn fingerprint(message: &Message) -> String {
    let id = message.call_id();
    let number = message.cseq_number();
    let detail = if message.is_request() {
        message.to_tag()
    } else {
        message.header_named("RSeq")
    };
    format!("{} {id} {number} {detail:?}", kind(message))
}

fn nonce(message: &Message) -> Option<&str> {
    nonce_of(message.header_named("WWW-Authenticate")?)
}

impl ReplayTrace {
    fn is_new(&mut self, origin: Origin, message: &Message) -> bool {
        message.status() != Some(100) && self.seen.insert((origin, fingerprint(message)))
    }

    /// Adds a captured message that the replay is expected to send.
    pub(super) fn expect(&mut self, sip: TimedMessage) {
        if self.is_new(Origin::Capture, &sip.message) {
            self.expected.push((sip, None));
        }
    }

    /// Returns each captured message with its match in the replay, if any.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&TimedMessage, Option<&TimedMessage>)> {
        self.expected
            .iter()
            .map(|(captured, replayed)| (captured, replayed.as_ref()))
    }

    /// Adds a replay event to the ladder.
    pub(super) fn note(&mut self, at: Instant, member: &str, text: &str) {
        self.ladder
            .push(format!("{:>10}  {member} {text}", seconds(at)));
    }

    /// Adds a message to the ladder.
    pub(super) fn note_message(&mut self, member: &str, arrow: &str, sip: &TimedMessage) {
        let text = format!("{arrow} {}  {}", sip.flow.remote, kind(&sip.message));
        self.note(sip.at, member, &text);
    }

    /// Matches a message sent in the replay to a captured one, and learns the identifiers that
    /// differ.
    pub(super) fn on_sent(&mut self, ids: &mut IdMap, sent: TimedMessage) {
        let message = &sent.message;
        if !self.is_new(Origin::Replay, message) {
            return;
        }

        let fits = |(captured, matched): &&mut (TimedMessage, Option<TimedMessage>)| {
            let captured = &captured.message;
            matched.is_none()
                && kind(captured) == kind(message)
                && ids.may_match(captured.call_id(), message.call_id())
                && (captured.is_request() || captured.cseq_number() == message.cseq_number())
        };
        let fitting = self.expected.iter_mut().filter(fits);
        let Some((captured, matched)) =
            fitting.min_by_key(|(captured, _)| captured.flow.remote != sent.flow.remote)
        else {
            self.extra.push(sent);
            return;
        };

        let captured = &captured.message;
        ids.learn_call_id(captured.call_id(), message.call_id());
        if captured.is_request() {
            ids.learn(captured.from_tag(), message.from_tag());
            ids.learn(captured.branch(), message.branch());
        } else {
            ids.learn(captured.to_tag(), message.to_tag());
            ids.learn(nonce(captured), nonce(message));
        }
        *matched = Some(sent);
    }

    /// Returns the result, or `None` if the call began before the capture. Extra messages after
    /// `end` are ignored, because the capture does not cover that time.
    pub(super) fn compare(self, end: Instant) -> Option<CallComparison> {
        let describe = |sip: &TimedMessage| {
            format!(
                "{} to {} at {}",
                kind(&sip.message),
                sip.flow.remote,
                seconds(sip.at)
            )
        };
        let missing = self
            .expected
            .iter()
            .find(|(_, replayed)| replayed.is_none());
        let missing = missing.map(|(captured, _)| describe(captured));
        let extra = self.extra.iter().find(|sip| sip.at < end).map(describe);

        let differs = match (missing, extra) {
            (None, None) => None,
            (Some(captured), None) => Some(format!("{captured} was captured, but not replayed")),
            (None, Some(replayed)) => Some(format!("{replayed} was replayed, but not captured")),
            (Some(captured), Some(replayed)) => {
                Some(format!("captured {captured}, but replayed {replayed}"))
            }
        };

        Some(CallComparison {
            title: self.title?,
            differs,
            ladder: self.ladder,
        })
    }
}
