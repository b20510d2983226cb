//! Decides whether a cluster-wide list is complete although some members have not contributed to
//! it.
//!
//! A list of calls or users is merged from the responses of all members. If one member has failed,
//! the replicas on the others make up for it. If it only did not respond, or if several are
//! missing, entries may be absent. The shards know which is the case, so they are queried.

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

/// Returns each shard's findings on the other members. The shards also ping those in `pinged`.
async fn query(node: &Node, pinged: Vec<NodeId>) -> impl Iterator<Item = Coverage> {
    let responses = node.query_shards(ControlRequest::Coverage(pinged)).await;
    responses.into_iter().filter_map(|response| match response {
        ControlResponse::Coverage(coverage) => Some(coverage),
        _ => None,
    })
}

/// Adds to the names of the `unreachable` live members those that this node is cut off from.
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

/// Checks that the replicas make up for the `unreachable` members. They do for one that has failed.
///
/// # Errors
/// If there are several, which may have all copies of a record, or if the member still works. It
/// then has calls in setup, which have no replica.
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
