//! An active call's entry in the shard's indexes and counters. Only the `calls` module may change
//! it, so that a running call cannot make them inconsistent.
//!
//! The entry records what has been counted, so that exactly that is undone when the call changes,
//! hibernates or ends.

use callring_base::time::Instant;
use callring_cluster::wire::InviteOutcome;
use callring_sip::transaction::key::TransactionKey;

/// A keyed hash of a source network. It is the same on all shards and never 0.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SourceHash(pub(crate) u32);

/// Records which indexes and counters include a call.
#[derive(Debug, Default)]
pub(crate) struct IndexEntry {
    /// The INVITE's transaction key, while the transaction exists.
    pub(crate) invite: Option<TransactionKey>,
    /// The transaction's outcome, as last reported to the arbiters. Those are the members that
    /// remember the transaction, so that a retransmitted INVITE starts no second call.
    pub(crate) reported_outcome: Option<InviteOutcome>,
    /// The source whose count of calls in setup includes the call. `None` once the call is
    /// established.
    pub(crate) setup_source: Option<SourceHash>,
    /// Whether the call counts of its hash ring position and of its peers include the call.
    pub(crate) is_counted: bool,
    /// Whether the call is counted among those that continue without a leg.
    pub(crate) is_legless: bool,
    /// Whether the cluster layer was notified of a pending request or task.
    pub(crate) is_busy: bool,
    /// The hash of the source that started the call, or 0 for an originated call.
    pub(crate) source_hash: u32,
    /// The call's entry in the deadline index.
    pub(crate) deadline: Option<Instant>,
    /// Since when the call has been idle.
    pub(crate) idle_since: Option<Instant>,
}

impl IndexEntry {
    /// Creates the entry of a new call. `invite` is the transaction key of an incoming INVITE.
    pub(crate) fn new(invite: Option<TransactionKey>, source: SourceHash) -> Self {
        Self {
            invite,
            setup_source: Some(source),
            ..Self::default()
        }
    }
}
