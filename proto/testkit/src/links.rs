//! The time that frames take between nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use callring_proto::base::time::Instant;

use crate::MS;

/// The speed of all links. Each delivers its frames in order.
#[derive(Default)]
pub struct Links {
    /// The one-way delay, in addition to one millisecond.
    pub delay: Duration,
    /// The least time between two frames, as at a receiver that lacks CPU time.
    pub per_frame: Duration,
    /// When the latest frame of each link arrives.
    latest: BTreeMap<(usize, usize), Instant>,
}

impl Links {
    /// Returns when a frame that is sent now arrives.
    pub(crate) fn arrival(&mut self, link: (usize, usize), now: Instant) -> Instant {
        let latest = self.latest.entry(link).or_insert(now);
        *latest = (*latest + self.per_frame).max(now + MS + self.delay);
        *latest
    }
}
