//! Collects a list of calls or users from all members, also while its records change owners.
//!
//! Normally each member lists only the records that it owns. That misses a record whose owner does
//! not reply. It also misses a record that moves during the query, if its new owner has already
//! replied and its old owner has not.
//!
//! A query therefore names its `listing_owners`: the members that are relied on to list their own
//! records. Each member also lists the replicas that it holds for any other owner. The first round
//! names all live members. If one of them then fails to reply, restarts or loses a record to
//! another owner, a second round leaves it out, so that the replicas of its records are listed.

use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::sort::DynSort as _;
use callring_runtime::node::replies::Replies;
use tokio::time::Instant;

use super::fan_out::{FanOut, MemberQuery, MemberReply};

/// Returns each member's entries. A record may appear several times, so the caller must keep its
/// newest version. `query` builds the query for the given `listing_owners`.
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

    let stable = stable_owners(fan_out, &live, &list.unreachable, began).await;
    if stable == live && list.unreachable.is_empty() {
        return list;
    }

    let has_replied = |node: NodeId| list.by_node.contains_key(&node);
    let owners = stable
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

/// Returns the `members` that have kept all of their records since `began`: they still reply, have
/// not restarted, and have lost no record to another owner.
async fn stable_owners(
    fan_out: &FanOut,
    members: &[MemberId],
    unreachable: &[String],
    began: Instant,
) -> Vec<MemberId> {
    let replies = fan_out
        .query_except(MemberQuery::LastOwnerChange, unreachable)
        .await;
    let elapsed_ms = began.elapsed().as_millis();

    let is_stable = |member: &MemberId| match replies.by_node.get(&member.node) {
        Some(MemberReply::LastOwnerChange(id, ago_ms)) => {
            id == member && ago_ms.is_none_or(|ago| u128::from(ago) > elapsed_ms)
        }
        _ => false,
    };
    members.iter().copied().filter(is_stable).collect()
}
