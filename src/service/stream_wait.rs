//! The wait of a stopping node for its audio streams and conference rooms to end.
//!
//! They cannot be handed over like calls: a stream that moves to another member needs a new
//! connection, with which its bot loses the conversation. A seat in a room counts as a stream.
//! Recordings are handed over afterwards, because a room's recording grows until its end.

use std::pin::pin;
use std::time::Duration;

use callring_media::stream::Streams;
use callring_runtime::node::Node;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{info, warn};

use super::systemd;
use crate::config::Config;

/// How often the streams are counted.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The handover of recordings gets at least this time, even if the streams have used up theirs.
const HANDOVER_TIME_MIN: Duration = Duration::from_secs(10);

/// The time limits of the wait.
pub(super) struct StreamWait {
    limit: Duration,
    /// Applies if the node is draining already. The operator has then waited for the streams as
    /// long as intended.
    limit_after_drain: Duration,
}

impl StreamWait {
    pub(super) const fn new(config: &Config) -> Self {
        Self {
            limit: config.stream_timeout,
            limit_after_drain: config.stop_timeout,
        }
    }

    /// Returns the end of the wait for a stop that begins now.
    pub(super) fn deadline(&self, node: &Node) -> Instant {
        let view = node.view();
        let is_draining = view.node(view.me.node).is_some_and(|me| me.meta.draining);
        let limit = if is_draining {
            self.limit_after_drain
        } else {
            self.limit
        };
        Instant::now() + limit
    }
}

/// Waits for the streams, and then hands the recordings over.
pub(super) async fn run(node: &Node, streams: &Streams, deadline: Instant) {
    await_streams(node, streams, deadline).await;
    if !node.has_successor() {
        return;
    }

    let deadline = deadline.max(Instant::now() + HANDOVER_TIME_MIN);
    let mut handover = pin!(streams.hand_over_recordings());
    while timeout(POLL_INTERVAL, &mut handover).await.is_err() {
        if Instant::now() >= deadline {
            return warn!("stopping with parts of recordings that only this node's spool has");
        }
        systemd::extend_stop("Stopping: passing recordings to other members");
    }
}

/// Waits until the node hosts no stream, or until no other member could resume one. At `deadline`,
/// it moves the remaining rooms.
async fn await_streams(node: &Node, streams: &Streams, deadline: Instant) {
    let mut has_logged = false;
    while let count @ 1.. = streams.host.count()
        && node.has_successor()
    {
        let now = Instant::now();
        if now >= deadline {
            warn!(
                streams = count,
                "stopping with open audio streams or rooms; other members resume them"
            );
            return streams.evacuate_rooms().await;
        }

        let limit_s = (deadline - now).as_secs();
        if !std::mem::replace(&mut has_logged, true) {
            info!(
                streams = count,
                limit_s, "waiting for the audio streams and rooms to end"
            );
        }
        systemd::extend_stop(&format!(
            "Stopping: waiting up to {limit_s} s for audio streams and room participants: {count}"
        ));
        sleep_until(deadline.min(now + POLL_INTERVAL)).await;
    }
}
