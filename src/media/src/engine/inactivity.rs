//! Detects that the callee of a call has stopped sending RTP through the engine. The call is then
//! notified by a signal, and probes the callee's server to find out whether it has failed.
//!
//! This task queries the engine for the time of each side's last packet. It compares the two sides
//! with each other, so the engine's clock need not agree with this node's.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use callring_proto::app::Signal;
use callring_proto::base::ids::CallId;
use callring_runtime::node::Node;
use callring_runtime::util::locked;
use serde_json::{Value, json};

use super::Engine;

/// The interval between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// The most calls that one round queries.
const CALLS_PER_ROUND: usize = 100;
/// The seconds by which the callee's last packet must precede the caller's. The engine reports
/// whole seconds.
const SILENCE_S: u64 = 2;

/// Returns the time of the callee's last packet if the caller has continued without it.
fn callee_stopped_at(response: &Value) -> Option<u64> {
    let last_packet_at = |side: &str| {
        response["tags"]
            .as_object()?
            .iter()
            .filter(|(tag, _)| tag.starts_with(side))
            .filter_map(|(_, state)| state["medias"][0]["streams"][0]["last packet"].as_u64())
            .max()
    };

    let callee = last_packet_at("callee-")?;
    let caller = last_packet_at("caller-")?;
    (caller.saturating_sub(callee) >= SILENCE_S).then_some(callee)
}

/// Queries the engine's monitored calls in turn. Each silence is signalled once, so a call on hold
/// causes one probe.
pub(crate) async fn monitor(engine: Arc<Engine>, node: Node) {
    let mut cursor = Unbounded;
    // For each call, the time of the last packet before the silence that has been signalled.
    let mut signalled = BTreeMap::new();

    loop {
        tokio::time::sleep(INTERVAL).await;

        let calls: Vec<CallId> = {
            let mut monitored = locked(&engine.inactivity_checked_calls);
            let tracked = locked(&engine.tracked_calls);
            monitored.retain(|key| tracked.contains(key));
            signalled.retain(|key, _| monitored.contains(key));
            monitored
                .range((cursor, Unbounded))
                .take(CALLS_PER_ROUND)
                .copied()
                .collect()
        };
        // A round that is not full has reached the last call, so the next starts at the first.
        cursor = calls
            .get(CALLS_PER_ROUND - 1)
            .map_or(Unbounded, |key| Excluded(*key));

        for key in calls {
            let response = engine
                .request_uncached(key, json!({"command": "query"}))
                .await;
            let Some(at) = response.ok().as_ref().and_then(callee_stopped_at) else {
                continue;
            };
            if signalled.get(&key) == Some(&at) {
                continue;
            }

            // The node sends a signal with the first prefix only if it reaches a majority.
            let signal = [Signal::WITH_MAJORITY, Signal::MEDIA_STOPPED].concat();
            if node.signal(key, signal).await.is_ok() {
                signalled.insert(key, at);
            }
        }
    }
}
