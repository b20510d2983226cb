//! Selects the merge rules for each kind of named record, on behalf of the cluster layer (NAMES.md
//! N3).
//!
//! Two members may change a named record during a partition, so its states are merged.

use bytes::Bytes;
use callring_base::ids::{SHARED, SUBSCRIPTION, TASK};
use callring_cluster::named_record::{AgedState, NamedRecordMerge};

use crate::shard::periodic::ProgressMerge;
use crate::shard::registrar::BindingsMerge;
use crate::shard::shared_record::SharedValueMerge;
use crate::shard::subscriptions::SubscriptionMerge;

/// The merge rules of all kinds of named record.
#[derive(Debug)]
pub(crate) struct AllKinds;

fn rules_for(kind: u8) -> &'static dyn NamedRecordMerge {
    match kind {
        TASK => &ProgressMerge,
        SHARED => &SharedValueMerge,
        SUBSCRIPTION => &SubscriptionMerge,
        _ => &BindingsMerge,
    }
}

impl NamedRecordMerge for AllKinds {
    fn join(&self, kind: u8, left: AgedState<'_>, right: AgedState<'_>) -> Bytes {
        rules_for(kind).join(kind, left, right)
    }

    fn has_all(&self, kind: u8, container: AgedState<'_>, contained: AgedState<'_>) -> bool {
        rules_for(kind).has_all(kind, container, contained)
    }

    fn inherit(&self, kind: u8, state: AgedState<'_>) -> Bytes {
        rules_for(kind).inherit(kind, state)
    }

    fn lasts_ms(&self, kind: u8, state: &[u8]) -> u32 {
        rules_for(kind).lasts_ms(kind, state)
    }
}
