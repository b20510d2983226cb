//! Combines the shards' findings that this node is cut off from most members (PROTOCOL.md rule 39).

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::log;

/// The number of shards that have stepped aside.
#[derive(Debug, Default)]
pub(crate) struct Readiness(AtomicUsize);

impl Readiness {
    pub(crate) fn is_cut_off(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }

    /// Notes that one shard has stepped aside, or serves again.
    pub(super) fn report(&self, is_cut_off: bool) {
        if is_cut_off {
            if self.0.fetch_add(1, Ordering::Relaxed) == 0 {
                log::warn!(
                    "most members do not respond; this node is not ready and serves no SIP, so \
                     that endpoints move to the others"
                );
            }
        } else if self.0.fetch_sub(1, Ordering::Relaxed) == 1 {
            log::info!("this node is ready and serves SIP again");
        }
    }
}
