//! Sends readiness, watchdog and stop notifications to systemd (`sd_notify(3)`), if it listens.
//!
//! A failed notification is only logged, and the node keeps running.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use callring_proto::io::ControlRequest;
use callring_runtime::node::Node;
use callring_runtime::store::Health;
use callring_runtime::util::spawn;
use sd_notify::NotifyState;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::debug;

use crate::service_manager::notify;

/// Extends systemd's start timeout every second while the store (disk or Redis) reports a problem,
/// and shows that problem as the status. Never completes. The node's own wait for the store is
/// bounded by `store_wait_s`.
pub(super) async fn extend_start(store: Option<&Health>) -> ! {
    loop {
        sleep(Duration::from_secs(1)).await;
        if let Some(problem) = store.and_then(Health::problem) {
            HAS_STATUS.store(true, Ordering::Relaxed);
            let status = format!("Starting: {problem}");
            notify(&[
                NotifyState::ExtendTimeoutUsec(30_000_000),
                NotifyState::Status(&status),
            ]);
        }
    }
}

/// Whether a status text was sent during the start.
static HAS_STATUS: AtomicBool = AtomicBool::new(false);

/// Reports that the node is ready. If the watchdog is enabled, feeds it for as long as every shard
/// responds.
pub(super) fn ready(node: &Node) {
    notify(&[NotifyState::Ready]);
    if HAS_STATUS.load(Ordering::Relaxed) {
        notify(&[NotifyState::Status("")]);
    }

    if let Some(timeout) = sd_notify::watchdog_enabled() {
        spawn(feed_watchdog(node.clone(), timeout));
    }
}

/// Reports that the node is handing over its calls before it exits.
pub(super) fn stopping() {
    notify(&[NotifyState::Stopping]);
}

/// Shows `status`, and keeps systemd from killing the stopping node for the next 20 s.
pub(super) fn extend_stop(status: &str) {
    notify(&[
        NotifyState::ExtendTimeoutUsec(20_000_000),
        NotifyState::Status(status),
    ]);
}

/// Notifies the watchdog at half of its timeout, as `sd_watchdog_enabled(3)` recommends.
async fn feed_watchdog(node: Node, timeout: Duration) {
    let mut ticks = interval(timeout / 2);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    // The number of shards is taken to be the most that have ever responded.
    let mut shards = 0;

    loop {
        ticks.tick().await;
        let answers = node.query_shards(ControlRequest::Ping).await.len();
        shards = shards.max(answers);
        if answers == shards {
            notify(&[NotifyState::Watchdog]);
        } else {
            debug!(
                answers,
                shards, "a shard is not responding; skipping the watchdog notification"
            );
        }
    }
}
