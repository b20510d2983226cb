//! Messages on their way to a call's owner, and the queue in which they wait for it.
//!
//! A message is either SIP or a *signal*. A signal is any other input for a call, for example from
//! an operator. Signals are opaque here except for the prefix of their body, and the request ID
//! `ask`, which is 0 if no reply is expected. A *report* is a signal in which a member sends the
//! owner a record that it has discarded (PROTOCOL.md rules 22 and 29).

use bytes::Bytes;
use callring_base::ids::MemberId;
use callring_base::limits::QUEUED_INPUTS_PER_CALL_MAX;
use callring_base::time::{Duration, Instant};

use crate::wire::RelayPayload;

/// How long a message waits for its call's owner. It is then dropped without a response.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(8);

/// A message on its way to a call's owner.
#[derive(Clone, Debug)]
pub(super) struct RoutedMessage {
    pub(super) message: RelayPayload,
    /// The number of members that have relayed it.
    pub(super) hops: u8,
    /// When it arrived at this member.
    pub(super) since: Instant,
    /// The milliseconds for which it had waited at other members by then.
    pub(super) waited_ms: u32,
    /// The sender will abandon the call if it is reported as not found. This is false during call
    /// setup, when the message can start the call again.
    pub(super) not_found_is_final: bool,
}

impl RoutedMessage {
    /// Wraps a message that entered the cluster at this member, for a call that should exist.
    pub(super) const fn local(message: RelayPayload, since: Instant) -> Self {
        Self {
            message,
            hops: 0,
            since,
            waited_ms: 0,
            not_found_is_final: true,
        }
    }

    /// Like [`RoutedMessage::local`], for a call that may have no record yet. If it is not found,
    /// the message can start it again.
    pub(super) const fn for_call_setup(message: RelayPayload, since: Instant) -> Self {
        Self {
            message,
            hops: 0,
            since,
            waited_ms: 0,
            not_found_is_final: false,
        }
    }

    /// Returns whether it is a SIP message that came over UDP.
    pub(super) fn is_datagram(&self) -> bool {
        matches!(&self.message, RelayPayload::Sip { flow, .. } if !flow.is_stream())
    }

    /// Returns whether this message and `other` are copies of one report. Copies are not equal,
    /// because the age of the record in them differs.
    pub(super) fn is_same_report(&self, other: &RelayPayload) -> bool {
        report_id(other).is_some_and(|id| report_id(&self.message) == Some(id))
    }

    /// Returns whether it is a signal that expects no reply, and so is sent only once.
    pub(super) const fn is_sent_once(&self) -> bool {
        matches!(self.message, RelayPayload::Signal { request_id: 0, .. })
    }
}

pub(super) const fn is_sip(message: &RelayPayload) -> bool {
    matches!(message, RelayPayload::Sip { .. })
}

/// Returns whether a message is a member's report of a superseded record (rules 22 and 29).
fn is_report(message: &RelayPayload) -> bool {
    matches!(message, RelayPayload::Signal { body, .. } if body.starts_with(RelayPayload::SUPERSEDED))
}

/// Identifies a report across its copies.
#[derive(PartialEq, Eq)]
struct ReportId {
    sender: MemberId,
    shard: u16,
    request_id: u64,
}

/// Returns the identity of a report that is repeated until it is confirmed.
fn report_id(message: &RelayPayload) -> Option<ReportId> {
    match *message {
        RelayPayload::Signal {
            requester,
            shard,
            request_id,
            ..
        } if request_id != 0 && is_report(message) => Some(ReportId {
            sender: requester,
            shard,
            request_id,
        }),
        _ => None,
    }
}

/// Returns whether a message is the response to a call's query of a named record (NAMES.md): a
/// user's bindings, or the result of an operation on a record that applications share. If the
/// response is lost, the call's next owner repeats the query.
pub(super) fn is_record_response(message: &RelayPayload) -> bool {
    // The start of the JSON object in which a user's record returns its bindings.
    const BINDINGS: &[u8] = br#"{"phones":""#;
    matches!(message, RelayPayload::Signal { body, request_id: 0, .. }
        if body.starts_with(BINDINGS) || body.starts_with(RelayPayload::SHARED))
}

/// A bounded queue of messages that wait for a call's owner. It drops the newest when full.
#[derive(Debug, Default)]
pub(super) struct MessageQueue(Vec<RoutedMessage>);

impl MessageQueue {
    /// Queues a message unless it is a duplicate. Returns `false` if the queue is full.
    pub(super) fn push(&mut self, routed: RoutedMessage) -> bool {
        if self
            .0
            .iter()
            .any(|existing| existing.message == routed.message)
        {
            return true;
        }

        // The copies of a repeated report would fill the queue.
        if let Some(existing) = self
            .0
            .iter_mut()
            .find(|existing| existing.is_same_report(&routed.message))
        {
            *existing = routed;
            return true;
        }

        if self.0.len() >= QUEUED_INPUTS_PER_CALL_MAX {
            return false;
        }

        // The owner must reconcile a reported state before it serves the call from its own.
        let at = if is_report(&routed.message) {
            self.0
                .iter()
                .take_while(|queued| is_report(&queued.message))
                .count()
        } else {
            self.0.len()
        };
        self.0.insert(at, routed);
        true
    }

    /// Like `push`, when all queued messages have already been sent to the owner. If the queue is
    /// full it drops the oldest, which has most likely been answered.
    pub(super) fn push_sent(&mut self, routed: RoutedMessage) -> bool {
        if self.0.len() >= QUEUED_INPUTS_PER_CALL_MAX {
            self.0.remove(0);
        }
        self.push(routed)
    }

    pub(super) fn take(&mut self) -> Vec<RoutedMessage> {
        std::mem::take(&mut self.0)
    }

    /// Removes the matching messages, and returns their number.
    pub(super) fn remove(&mut self, matches: impl Fn(&RelayPayload) -> bool) -> u64 {
        let before = self.0.len();
        self.0.retain(|routed| !matches(&routed.message));
        (before - self.0.len()) as u64
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &RoutedMessage> {
        self.0.iter()
    }

    /// Returns whether any message comes from outside the cluster, and so permits a takeover even
    /// without the majority (rule 36). Reports and responses of named records arise inside the
    /// cluster. So does an empty SIP message, which only serves to trigger a lookup.
    pub(super) fn has_external(&self) -> bool {
        self.0.iter().any(|routed| match &routed.message {
            RelayPayload::Sip { bytes, .. } => !bytes.is_empty(),
            signal @ RelayPayload::Signal { .. } => {
                !is_report(signal) && !is_record_response(signal)
            }
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the payload of the first request of an external client to originate this call (rule
    /// 30).
    pub(super) fn originate_payload(&self) -> Option<&Bytes> {
        self.0.iter().find_map(|routed| routed.message.order())
    }

    pub(super) fn oldest(&self) -> Option<Instant> {
        self.0.iter().map(|routed| routed.since).min()
    }
}
