//! Decides whether a started node is ready for new calls. The readiness probe and
//! [`Node::ready`](super::Node::ready) share this condition.

use std::time::Duration;

use callring_proto::cluster::view::View;
use callring_proto::io::ControlRequest;

use super::{Node, NodeFailed};

/// How often a node that is not ready is checked again. A shard that responds again sends no event.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Why a node should get no new calls. The readiness probe responds with the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// The node is handing its calls over.
    #[error("draining")]
    Draining,
    /// See [`Node::is_cut_off`].
    #[error("cut off from most members")]
    CutOff,
    /// This many shards have not responded to a query in time.
    #[error("unresponsive shards: {0}")]
    UnresponsiveShards(usize),
}

/// Checks a node that has started, and has therefore contacted its seeds and read its store.
pub fn check(view: &View, is_cut_off: bool, unresponsive_shards: usize) -> Result<(), NotReady> {
    if view.node(view.me.node).is_some_and(|me| me.meta.draining) {
        Err(NotReady::Draining)
    } else if is_cut_off {
        Err(NotReady::CutOff)
    } else if unresponsive_shards > 0 {
        Err(NotReady::UnresponsiveShards(unresponsive_shards))
    } else {
        Ok(())
    }
}

/// See [`Node::ready`].
pub(super) async fn wait(node: &Node) -> Result<(), NodeFailed> {
    let checks = async {
        loop {
            // A shard has published whether it is cut off by the time that it responds.
            let responses = node.query_shards(ControlRequest::Ping).await;
            let unresponsive_shards = node.runtime.inboxes.len() - responses.len();

            // The lock is held during a shutdown, and has `true` after it.
            if *node.runtime.stopping.lock().await {
                return Err(NodeFailed("the node has stopped".to_owned()));
            }
            if check(&node.view(), node.is_cut_off(), unresponsive_shards).is_ok() {
                return Ok(());
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };

    tokio::select! {
        biased;
        failure = node.failed() => Err(failure),
        outcome = checks => outcome,
    }
}
