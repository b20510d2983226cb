//! Collects a list of calls or users from all members, also while its records change owners.
//!
//! Each member lists the records that it owns. If one fails to reply, or yields a record meanwhile,
//! a second round adds the replicas of its records, and those that have arrived at a new owner.

use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::sort::DynSort as _;
use tokio::time::Instant;

use super::fan_out::{FanOut, MemberQuery, MemberReply};
use crate::node::replies::Replies;

/// Returns each member's entries, with duplicates. `query` builds the query, given the value of
/// the filter's `listing_owners`.
pub(super) async fn collect<T>(
    fan_out: &FanOut,
    query: impl Fn(Option<Vec<MemberId>>) -> MemberQuery,
    pick: fn(MemberReply) -> Option<Vec<T>>,
) -> Replies<Vec<T>> {
    let began = Instant::now();
    let live = Vec::from_iter(fan_out.node_api.view().live().map(|member| member.id));
    let mut list = fan_out
        .query_all(query(Some(live.clone())))
        .await
        .select(pick);

    // A member is steady if it has neither restarted nor yielded a record since the first round.
    let yields = fan_out
        .query_except(MemberQuery::Yielded, &list.unreachable)
        .await;
    let elapsed_ms = began.elapsed().as_millis();
    let is_steady = |member: &MemberId| match yields.by_node.get(&member.node) {
        Some(MemberReply::Yielded(id, ago_ms)) => {
            id == member && ago_ms.is_none_or(|ago| u128::from(ago) > elapsed_ms)
        }
        _ => false,
    };
    let steady = Vec::from_iter(live.iter().copied().filter(is_steady));
    if steady == live && list.unreachable.is_empty() {
        return list;
    }

    let has_replied = |node: NodeId| list.by_node.contains_key(&node);
    let owners = steady
        .into_iter()
        .filter(|member| has_replied(member.node))
        .collect();
    let second = fan_out
        .query_except(query(Some(owners)), &list.unreachable)
        .await
        .select(pick);

    for (node, entries) in second.by_node {
        list.by_node.entry(node).or_default().extend(entries);
    }
    list.unreachable.extend(second.unreachable);
    list.unreachable.dyn_sort();
    list.unreachable.dedup();
    list
}
