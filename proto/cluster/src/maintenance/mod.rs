//! Background maintenance: the repair of replica sets, the takeover of calls whose owner is gone
//! (*adoption*), rebalancing, handover, expiry and anti-entropy. Each job runs in bounded rounds,
//! so that no event-loop iteration grows with the number of calls.
//!
//! A job keeps its progress in [`Maintenance`], usually as a cursor over the ring. Its timer calls
//! a method named `…_some`, which does one round and sets the timer again if work remains.

mod anti_entropy;
mod early_takeover;
mod expire;
mod handover;
mod majority_silence;
mod orphans;
mod pace;
mod rebalance_owners;
mod rebalance_replicas;
mod repair;
mod ring_cursor;

use std::collections::BTreeMap;

use crate::context::{ClusterContext, MemberShard};
use crate::ownership::OwnerHandler;
use crate::records::RecordTable;
use callring_base::ids::MemberId;

/// The progress of all maintenance jobs.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    repair: repair::RepairProgress,
    /// The progress of the resend to each member.
    resends: BTreeMap<MemberId, ring_cursor::RingCursor>,
    adoption: orphans::Adoption,
    /// The live members that appear to have failed.
    failures: early_takeover::MemberFailures,
    /// The unresponsive shards about which the other members are being asked.
    suspicions: BTreeMap<MemberShard, majority_silence::Suspicion>,
    replica_rebalance: rebalance_replicas::ReplicaRebalance,
    owner_rebalance: rebalance_owners::OwnerRebalance,
    draining: handover::DrainProgress,
    expiry: expire::ExpiryScan,
    anti_entropy: anti_entropy::AntiEntropySchedule,
}

/// Runs maintenance, with access to the context, the record table and the jobs' progress.
#[derive(Debug)]
pub(super) struct MaintenanceHandler<'a, HeldOutput> {
    pub(super) cx: &'a mut ClusterContext<HeldOutput>,
    pub(super) records: &'a mut RecordTable<HeldOutput>,
    pub(super) jobs: &'a mut Maintenance,
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Returns the owner's handler, which removes expired named records.
    fn owner(&mut self) -> OwnerHandler<'_, HeldOutput> {
        OwnerHandler {
            cx: self.cx,
            records: self.records,
        }
    }
}
