//! Limits the sources that only a server authenticates (SIP.md S14). The server gets all their
//! requests from callring's address, so it can neither limit nor ban them itself.

use super::heavy_hitters::{SourceEntry, TICKS_PER_SECOND};
use super::{AdmissionControl, classify};
use callring_base::flow::Flow;
use callring_base::quota::Net;
use callring_base::time::Instant;

/// A source may use the requests of this many seconds at once, as when an office starts.
const BURST_S: u64 = 30;
/// A source is banned at this many failed logins within `FAILURE_WINDOW_S`.
const FAILURES_MAX: usize = 20;
const FAILURE_WINDOW_S: u64 = 60;

impl AdmissionControl<'_> {
    fn entry(&mut self, flow: &Flow, tick: u64) -> &mut SourceEntry {
        let (net, class) = (Net::source(flow.remote.ip()), || {
            classify(self.apps, self.peers, flow)
        });
        self.sources.table.enter(net, tick, class)
    }

    /// Counts a request for a server. Returns false if its source has exceeded its rate.
    pub(crate) fn admit_unverified(&mut self, flow: &Flow, now: Instant) -> bool {
        let Some(quotas) = self.apps.granted() else {
            return true;
        };
        let cost_us =
            1_000_000 * u64::from(self.node.shards) / u64::from(quotas.unverified_per_s.max(1));
        let (now_us, tick) = (now.as_nanos() / 1_000, self.sources.tick(now));
        let used_until = &mut self.entry(flow, tick).unverified.used_until_us;
        let has_room = *used_until < now_us + BURST_S * 1_000_000;
        if has_room {
            *used_until = now_us.max(*used_until) + cost_us;
        }
        has_room
    }

    /// Counts a login that a server has rejected. One that it accepts cancels its own failures,
    /// because a server may reject a nonce from before its restart without calling it stale.
    pub(crate) fn on_server_login(
        &mut self,
        flow: &Flow,
        (login, is_rejected): (u64, bool),
        now: Instant,
    ) {
        let tick = self.sources.tick(now);
        let failures = &mut self.entry(flow, tick).unverified.failures;
        let is_recent = |at: u64| at + FAILURE_WINDOW_S * TICKS_PER_SECOND > tick;
        failures.retain(|(own, at)| is_recent(*at) && (is_rejected || *own != login));
        failures.extend(is_rejected.then_some((login, tick)));
        if failures.len() >= FAILURES_MAX {
            failures.clear();
            self.ban_source(flow, "a server has rejected too many of its logins", now);
        }
        self.stats
            .auth
            .count(if is_rejected { "wrong" } else { "right" });
    }
}
