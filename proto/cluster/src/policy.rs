//! The replication policy: which replicas must have a state before outputs that depend on it are
//! sent.

use callring_base::time::Duration;

/// The acks that an output waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckPolicy {
    /// None. Outputs are sent at once, with no guarantee.
    None,
    /// One live replica.
    One,
    /// One live replica in another site, or any if no other site has one.
    Site,
    /// Every live replica.
    All,
}

/// What to do with a new call when no other member is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlonePolicy {
    /// Serve it, and count it as degraded.
    Serve,
    /// Reject it with 503.
    Refuse,
}

/// The point from which a call is replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicateFrom {
    /// From its answer. Before that, other members know only which member serves its INVITE.
    Confirmed,
    /// From the initial INVITE.
    Early,
}

/// What to do with a merged request, one that arrives by two paths (RFC 3261 8.2.2.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergedPolicy {
    /// Reject the later one with 482.
    Reject,
    /// Start a call for each.
    Accept,
}

/// The `[replication]` settings, and others that shards need.
#[derive(Clone, Debug)]
pub struct Replication {
    /// The replication factor, counting the owner.
    pub copies: usize,
    /// The acks that an output waits for.
    pub ack: AckPolicy,
    /// The minimum time after which a member that owes a reply is taken to be unresponsive
    /// (*silent*).
    pub silence: Duration,
    /// What to do with a new call when no other member is alive.
    pub alone: AlonePolicy,
    /// The point from which a call is replicated.
    pub when: ReplicateFrom,
    /// What to do with a merged request.
    pub merged: MergedPolicy,
    /// The maximum number of calls with one Call-ID that a member serves at a time (SIP.md S2.1).
    /// Further ones get 503.
    pub calls_per_position: u32,
}

impl Default for Replication {
    fn default() -> Self {
        Self {
            copies: 3,
            ack: AckPolicy::One,
            silence: Duration::from_millis(50),
            alone: AlonePolicy::Serve,
            when: ReplicateFrom::Confirmed,
            merged: MergedPolicy::Reject,
            calls_per_position: 64,
        }
    }
}
