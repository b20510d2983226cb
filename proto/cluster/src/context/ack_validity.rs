//! Decides whether an old ack of a named record is still valid (NAMES.md N9).
//!
//! Rule 6 infers validity from echoes without a gap, but there is always a gap in the minute
//! between two refreshes. Replicas therefore report silence explicitly: a stream is ordered, and
//! `Missed` precedes every echo after a silence. A fresh echo without a preceding `Missed` proves
//! that the replica made no promise on the grounds of silence.

use std::collections::BTreeMap;

use super::topology::MemberShard;
use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

/// After a longer gap between echoes, records are resent regardless. The other side of a partition
/// may have given the replica a higher ballot without the replica finding this member silent.
const GAP_MAX: Duration = Duration::from_secs(2);

/// Since when the acks of one member shard are valid.
#[derive(Clone, Copy, Debug)]
struct AckValidity {
    session: u64,
    /// Acks of records sent after this time are valid.
    since: Instant,
    /// When the latest echo arrived.
    echoed: Instant,
}

/// The ack validity of each member shard that sends `Missed`.
#[derive(Debug, Default)]
pub(crate) struct AckValidities(BTreeMap<MemberShard, AckValidity>);

impl AckValidities {
    /// Handles a `Missed` frame, which invalidates all earlier acks of `shard`.
    pub(crate) fn on_missed(&mut self, shard: MemberShard, session: u64, now: Instant) {
        let validity = AckValidity {
            session,
            since: now,
            echoed: now,
        };
        self.0.insert(shard, validity);
    }

    /// Notes an echo. One that ends a gap of more than [`GAP_MAX`] invalidates the earlier acks.
    pub(super) fn on_echo(&mut self, shard: MemberShard, now: Instant) {
        if let Some(validity) = self.0.get_mut(&shard) {
            if now.since(validity.echoed) > GAP_MAX {
                validity.since = now;
            }
            validity.echoed = now;
        }
    }

    /// Returns whether `shard` has reported no silence since it acknowledged `stamp`.
    pub(super) fn is_valid(&self, shard: MemberShard, session: u64, stamp: Instant) -> bool {
        self.0
            .get(&shard)
            .is_some_and(|validity| validity.session == session && stamp > validity.since)
    }

    pub(super) fn forget(&mut self, member: MemberId) {
        self.0.retain(|shard, _| shard.member != member);
    }
}
