//! Decides whether a replica's old ack of a named record is still valid (NAMES.md N9).
//!
//! A replica that finds the owner silent may promise the record to another member. Its ack is valid
//! only while that cannot have happened. For a call, the owner infers that from an unbroken series
//! of replies, or *echoes* (PROTOCOL.md rule 6). A named record, such as a user's registrations, is
//! idle for a minute between two refreshes, so its series of echoes always has a gap.
//!
//! Replicas therefore report silence explicitly, with a `Missed` frame. A stream is ordered, so
//! that frame precedes every later echo. A fresh echo without a preceding `Missed` proves that the
//! replica made no promise on the grounds of silence.

use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

use super::shard_map::ShardMap;
use super::topology::MemberShard;

/// After a longer gap between echoes, records are resent regardless. The other side of a partition
/// may have given the record a new owner without the replica finding this member silent.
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
pub(crate) struct AckValidities(ShardMap<AckValidity>);

impl AckValidities {
    /// Handles a `Missed` frame, which invalidates all earlier acks of `shard`.
    pub(crate) fn on_missed(&mut self, shard: MemberShard, session: u64, now: Instant) {
        let validity = AckValidity {
            session,
            since: now,
            echoed: now,
        };
        *self.0.get_or_insert_with(shard, || validity) = validity;
    }

    /// Notes an echo. One that ends a gap of more than [`GAP_MAX`] invalidates the earlier acks.
    pub(super) fn on_echo(&mut self, shard: MemberShard, now: Instant) {
        if let Some(validity) = self.0.get_mut(shard) {
            if now.since(validity.echoed) > GAP_MAX {
                validity.since = now;
            }
            validity.echoed = now;
        }
    }

    /// Returns whether `shard` has reported no silence since it acknowledged `stamp`.
    pub(super) fn is_valid(&self, shard: MemberShard, session: u64, stamp: Instant) -> bool {
        self.0
            .get(shard)
            .is_some_and(|validity| validity.session == session && stamp > validity.since)
    }

    pub(super) fn forget(&mut self, member: MemberId) {
        self.0.retain(|shard| shard.member != member);
    }
}
