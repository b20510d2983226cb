//! Decides whether a cluster-wide list is complete although some members have not contributed to
//! it.
//!
//! A list of calls or users is merged from the responses of all members. If one member has failed,
//! the replicas on the others make up for it. If it only did not respond, or if several are
//! missing, entries may be absent. This node's shards monitor the other members, so they are
//! queried for which is the case.

use std::time::Duration;

use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::{MemberState, View};
use callring_proto::io::{ControlRequest, ControlResponse, Coverage};
use tokio::time::{Instant, sleep};

use super::Node;

/// How long the shards get to confirm that a member has failed, and how often they are queried.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);

/// A list may lack the entries of the members with these names.
#[derive(Debug, thiserror::Error)]
#[error("no response from: {}", .0.join(", "))]
pub struct Incomplete(pub Vec<String>);

/// Returns the number of responses that a query to all of the node's shards should get.
#[must_use]
pub fn shard_count(node: &Node) -> usize {
    node.runtime.shard_count()
}

/// Returns the members from which packets have arrived within `span`, which is at most a minute.
#[must_use]
pub fn recently_active(node: &Node, span: Duration) -> Vec<MemberId> {
    node.runtime.recently_active(span)
}

/// Returns each shard's findings on the other members. The shards ping the members in `pinged`, and
/// report those that do not respond as `failed`. They report as `separated` the members that are
/// down but may be running on the other side of a partition.
async fn query(node: &Node, pinged: Vec<NodeId>) -> impl Iterator<Item = Coverage> {
    let responses = node.query_shards(ControlRequest::Coverage(pinged)).await;
    responses.into_iter().filter_map(|response| match response {
        ControlResponse::Coverage(coverage) => Some(coverage),
        _ => None,
    })
}

/// Extends `unreachable`, the names of the live members that did not respond. It adds the members
/// that are marked down but may be running on the other side of a partition.
pub async fn add_separated(node: &Node, view: &View, unreachable: &mut Vec<String>) {
    let down = view
        .members()
        .iter()
        .filter(|member| member.state == MemberState::Down)
        .count();
    let responding = view.live().count().saturating_sub(unreachable.len());

    // Without a majority of responding members, those that are down may be running on the other
    // side of a partition.
    if down > 0 && responding <= down + unreachable.len() {
        let separated = query(node, Vec::new())
            .await
            .flat_map(|shard| shard.separated);
        unreachable.extend(separated.map(|member| view.name(member).to_string()));
    }

    unreachable.dyn_sort();
    unreachable.dedup();
}

/// Checks that the replicas make up for the `unreachable` members. They do if there is only one,
/// and it has failed.
///
/// # Errors
/// If several members are unreachable, because they may hold all copies of a call or registration.
/// Also if the one member is still running, because its calls in setup have no replica.
pub async fn check(node: &Node, unreachable: &[String]) -> Result<(), Incomplete> {
    match unreachable {
        [] => Ok(()),
        [name] if name != node.name() && has_failed(node, NodeId::of(name)).await => Ok(()),
        _ => Err(Incomplete(unreachable.to_vec())),
    }
}

/// Waits briefly for a shard to find that `member` has failed. Returns false if none does, or if
/// any finds it only separated from this node.
async fn has_failed(node: &Node, member: NodeId) -> bool {
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    while Instant::now() < deadline {
        let shards: Vec<_> = query(node, vec![member]).await.collect();
        if shards.iter().any(|shard| shard.failed.contains(&member)) {
            return shards
                .iter()
                .all(|shard| !shard.separated.contains(&member));
        }
        sleep(CONFIRM_INTERVAL).await;
    }
    false
}
