//! Tracks whether this node is *cut off*: it has lost the majority of a cluster of three or more,
//! and does not continue without it (`minority`).
//!
//! Each shard decides that for itself, and the node is cut off while any shard is. It then reports
//! that it is not ready and serves no SIP, so that endpoints move to the other members (PROTOCOL.md
//! rule 39). This module also counts how long that has lasted, so that the listeners and
//! connections are closed only after a delay.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::watch;

/// A node that is cut off closes its connections after this many seconds. The delay lets a load
/// balancer notice that the node is not ready. Otherwise it would send the reconnecting endpoints
/// here again.
pub(crate) const DISCONNECT_AFTER_S: u32 = 4;
/// The longer delay for a listener that is bound to a virtual IP and advertises it. Its endpoints
/// have no other address to try until that IP moves. With the default settings, the node is ready
/// again before this delay has passed.
pub(crate) const DISCONNECT_VIRTUAL_IP_AFTER_S: u32 = 12;

/// Whether this node serves SIP.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    /// The number of shards that are cut off.
    cut_off_shards: AtomicUsize,
    /// For how many seconds the node has been cut off. The periodic check of the connections
    /// advances it with [`Self::count_second`].
    pub(crate) cut_off_s: watch::Sender<u32>,
}

impl Readiness {
    pub(crate) fn is_cut_off(&self) -> bool {
        self.cut_off_shards.load(Ordering::Relaxed) > 0
    }

    /// Adds a second if the node is cut off, and returns the seconds for which it has been. It must
    /// be called once per second.
    pub(crate) fn count_second(&self) -> u32 {
        self.cut_off_s.send_if_modified(|seconds| {
            let is_cut_off = self.is_cut_off();
            *seconds = seconds.saturating_add(is_cut_off.into());
            is_cut_off
        });
        *self.cut_off_s.borrow()
    }

    /// Notes that one shard has become cut off, or serves again. A shard must report only changes.
    pub(crate) fn on_shard_cut_off_change(&self, is_cut_off: bool) {
        if is_cut_off {
            if self.cut_off_shards.fetch_add(1, Ordering::Relaxed) == 0 {
                tracing::warn!(
                    "most members do not respond; this node is not ready and serves no SIP, so \
                     that endpoints move to the others. If it stays so although their machines \
                     are off, run `callring members forget NAME` for each of them"
                );
            }
        } else if self.cut_off_shards.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.cut_off_s.send_replace(0);
            tracing::info!("this node is ready and serves SIP again");
        }
    }
}
