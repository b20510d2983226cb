//! The record of a proxied subscription, with its merge rules (NAMES.md N26).

use bytes::Bytes;
use callring_cluster::named_record::{AgedState, NamedRecordMerge};
use serde::{Deserialize, Serialize};

use crate::shard::common::codec;
use crate::shard::transport::DialogRoute;

/// The servers that could serve a subscription, as SIP URIs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Alternatives {
    /// The servers that the route prefers to the subscription's, and that were not in service when
    /// it began.
    pub(crate) preferred: Vec<String>,
    /// The subscription's own server, followed by the less preferred ones.
    pub(crate) others: Vec<String>,
}

/// What is needed to send the subscriber a NOTIFY.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SubscriptionDialog {
    pub(crate) call_id: String,
    /// From and To, each with its tag.
    pub(crate) subscriber: String,
    pub(crate) resource: String,
    pub(crate) event: String,
    pub(crate) contact: String,
    /// The proxies between callring and the subscriber.
    pub(crate) proxies: Vec<String>,
    pub(crate) route: DialogRoute,
    pub(crate) alternatives: Alternatives,
}

/// The replicated state. Later layouts may only append fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Subscription {
    /// Milliseconds for which the record must be kept, even after the subscription has ended. An
    /// outdated replica could otherwise bring it back (NAMES.md N6).
    pub(super) kept_ms: u32,
    pub(super) has_ended: bool,
    /// The CSeq of the latest SUBSCRIBE that the server has accepted.
    pub(super) cseq: u32,
    /// Milliseconds until the subscription expires.
    pub(super) lasts_ms: u32,
    pub(super) dialog: Option<SubscriptionDialog>,
}

/// Orders the states of one subscription: the greater is the later. The fields are compared in
/// order, so an end is final.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Precedence {
    has_ended: bool,
    cseq: u32,
    has_dialog: bool,
}

impl Subscription {
    /// Decodes a state, and subtracts its age from the remaining times.
    pub(super) fn read(aged: AgedState<'_>) -> Self {
        let mut subscription: Self = codec::decode_state("subscription", aged.state);
        subscription.lasts_ms = subscription.lasts_ms.saturating_sub(aged.age_ms);
        subscription.kept_ms = subscription.kept_ms.saturating_sub(aged.age_ms);
        subscription
    }

    pub(super) fn write(&self) -> Bytes {
        let bytes = codec::encode(self);
        bytes.into_boxed_slice().into()
    }

    pub(super) fn live_dialog(&self) -> Option<&SubscriptionDialog> {
        if self.lasts_ms > 0 {
            self.dialog.as_ref()
        } else {
            None
        }
    }

    pub(super) const fn precedence(&self) -> Precedence {
        Precedence {
            has_ended: self.has_ended,
            cseq: self.cseq,
            has_dialog: self.dialog.is_some(),
        }
    }

    /// Returns the later of two states, with the longer of their retention times.
    pub(super) fn join(self, other: Self) -> Self {
        let kept_ms = self.kept_ms.max(other.kept_ms);
        let later = std::cmp::max_by_key(self, other, |state| (state.precedence(), state.lasts_ms));
        Self { kept_ms, ..later }
    }
}

/// The merge rules for subscriptions.
#[derive(Debug)]
pub(crate) struct SubscriptionMerge;

impl NamedRecordMerge for SubscriptionMerge {
    fn join(&self, _kind: u8, left: AgedState<'_>, right: AgedState<'_>) -> Bytes {
        Subscription::read(left)
            .join(Subscription::read(right))
            .write()
    }

    /// Returns whether merging `contained` into `container` would add nothing.
    fn has_all(&self, _kind: u8, container: AgedState<'_>, contained: AgedState<'_>) -> bool {
        Subscription::read(container).precedence() >= Subscription::read(contained).precedence()
    }

    /// Returns the state with which a new owner continues. Only its age is applied.
    fn inherit(&self, _kind: u8, state: AgedState<'_>) -> Bytes {
        Subscription::read(state).write()
    }

    fn lasts_ms(&self, _kind: u8, state: &[u8]) -> u32 {
        // `kept_ms` is the first field of the state, so only that is decoded.
        codec::decode_state("subscription", state)
    }
}
