//! Tests of which shards compare their records (PROTOCOL.md rule 21).

use std::collections::BTreeSet;
use std::sync::Arc;

use callring_base::ids::shard_of;
use callring_base::rng;
use callring_base::time::{Duration, Instant};

use super::named_record::TestMerge;
use crate::Cluster;
use crate::effect::Effect;
use crate::policy::Replication;
use crate::test_fixtures::{alive, member_id};
use crate::view::{Metadata, View};
use crate::wire::Frame;

/// Returns the shards of the other member to which `shard` sends a summary once they are linked.
fn summary_receivers(shard: u16, own_shards: u16, other_shards: u16) -> BTreeSet<u16> {
    let info = |node, shards| {
        let meta = Metadata {
            shards,
            ..Metadata::default()
        };
        alive(member_id(node), meta)
    };
    let members = vec![info(1, own_shards), info(2, other_shards)];
    let view = Arc::new(View::new(1, member_id(1), members));
    let rng = rng::from_seed([1; 32]);
    let mut cluster = Cluster::<()>::new((view, shard), Replication::default(), &TestMerge, rng);
    cluster.on_link_up(member_id(2), 1, other_shards, Instant::START);

    let mut receivers = BTreeSet::new();
    for step in 0..60 {
        let now = Instant::START + Duration::from_millis(10) * step;
        cluster.on_timeout(now);
        while let Some(effect) = cluster.poll_effect(now) {
            if let Effect::Frame { address, frame, .. } = effect
                && matches!(frame, Frame::AntiEntropySummary(_))
            {
                receivers.insert(address.to_shard);
            }
        }
    }
    receivers
}

#[test]
fn summaries_go_to_exactly_the_shards_that_can_have_a_call_in_common() {
    for (ours, theirs) in [(1, 1), (8, 8), (1, 8), (8, 1), (4, 6), (3, 8)] {
        for shard in 0..ours {
            let expected: BTreeSet<u16> = (0..u64::from(ours * theirs))
                .filter(|position| shard_of(*position, ours) == shard)
                .map(|position| shard_of(position, theirs))
                .collect();
            let receivers = summary_receivers(shard, ours, theirs);
            assert_eq!(receivers, expected, "shard {shard} of {ours}, to {theirs}");
        }
    }
}
