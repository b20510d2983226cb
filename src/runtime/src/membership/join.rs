//! Queries the seeds at startup to determine this node's incarnation number.
//!
//! The number is one above the highest that other members know for this name, so that this run
//! supersedes all earlier ones. It never comes from the wall clock (PROTOCOL.md rule 1).
//!
//! All seeds are queried at once and repeatedly, through the node's QUIC endpoint (the [`Fabric`]),
//! because nodes may start in any order.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_proto::base::ids::Incarnation;
use callring_proto::base::sort::DynSort as _;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::dns::lookup_host_and_port;
use crate::quic::{Fabric, SeedResponse};

/// How long to wait for the first response from a seed.
const SEEDS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long to wait for further responses after the first. Another seed may know a higher number.
const FURTHER_RESPONSES_TIMEOUT: Duration = Duration::from_millis(200);
/// The delay between attempts to reach one seed.
const RETRY: Duration = Duration::from_millis(150);
/// The timeout for resolving a seed's name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of resolved seed addresses.
const SEEDS_MAX: usize = 64;

/// The combined responses of the seeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SeedResponses {
    /// The highest number known for this node's name.
    pub(crate) highest_incarnation_number: u32,
    /// How many seeds responded.
    pub(crate) count: usize,
    /// How many of those are already members.
    pub(crate) members: usize,
}

/// Queries all seeds concurrently. Returns shortly after the first response, or after a timeout.
pub(crate) async fn query_seeds(fabric: &Arc<Fabric>, seeds: &[String]) -> SeedResponses {
    let mut responses = SeedResponses::default();
    let mut queries = JoinSet::new();
    for seed in seeds {
        queries.spawn(query_seed(fabric.clone(), seed.clone()));
    }

    let first = timeout(SEEDS_TIMEOUT, collect_next(&mut queries, &mut responses)).await;
    if first == Ok(true) {
        let _ = timeout(FURTHER_RESPONSES_TIMEOUT, async {
            while collect_next(&mut queries, &mut responses).await {}
        })
        .await;
    }
    responses
}

/// Waits for the next response and adds it to `responses`. Returns false if no query is left.
async fn collect_next(
    queries: &mut JoinSet<Option<SeedResponse>>,
    responses: &mut SeedResponses,
) -> bool {
    while let Some(response) = queries.join_next().await {
        if let Ok(Some(response)) = response {
            responses.highest_incarnation_number = responses
                .highest_incarnation_number
                .max(response.highest_incarnation_number);
            responses.count += 1;
            responses.members += usize::from(response.is_member);
            return true;
        }
    }
    false
}

/// Queries one seed until it responds. Returns `None` if the seed is this node.
async fn query_seed(fabric: Arc<Fabric>, seed: String) -> Option<SeedResponse> {
    let mut logged = false;
    loop {
        let addresses = resolve(&seed).await;
        if !addresses.is_empty() && addresses.iter().all(|address| *address == fabric.address()) {
            return None;
        }

        for address in addresses {
            if address == fabric.address() {
                continue;
            }
            match fabric.query_incarnation(address).await {
                Ok(response) => return Some(response),
                // Often the seed has just not started yet. Log the reason once, in case that
                // persists.
                Err(error) if !logged => {
                    logged = true;
                    tracing::info!(seed, %address, error, "cannot reach a seed yet");
                }
                Err(_) => {}
            }
        }
        sleep(RETRY).await;
    }
}

/// Resolves the current addresses of all seeds.
pub(crate) async fn resolve_all(seeds: Vec<String>) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for seed in seeds {
        addresses.extend(resolve(&seed).await);
    }
    addresses.dyn_sort();
    addresses.dedup();
    addresses.truncate(SEEDS_MAX);
    addresses
}

async fn resolve(seed: &str) -> Vec<SocketAddr> {
    match timeout(RESOLVE_TIMEOUT, lookup_host_and_port(seed)).await {
        Ok(Ok(addresses)) => addresses.into_iter().take(SEEDS_MAX).collect(),
        Ok(Err(error)) => {
            tracing::debug!(seed, %error, "cannot resolve a seed");
            Vec::new()
        }
        Err(_) => Vec::new(),
    }
}

/// Creates an incarnation with this number and a random boot ID.
pub(crate) fn new_incarnation(number: u32) -> std::io::Result<Incarnation> {
    let boot = getrandom::u32().map_err(std::io::Error::other)?;
    Ok(Incarnation { number, boot })
}
