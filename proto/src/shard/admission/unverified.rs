//! Limits the sources that callring cannot authenticate, and whose requests it forwards to a PBX's
//! server for that (SIP.md S14). The server gets all their requests from callring's address, so it
//! can neither limit nor ban them itself.
//!
//! Such a source is *unverified*. Its requests are limited to `unverified_per_s`, and the server's
//! responses show which of its logins fail. Logins that keep failing are then blocked here.

use callring_base::flow::Flow;
use callring_base::quota::Net;
use callring_base::time::Instant;
use callring_sip::digest::relay::{DigestRelay, LoginOutcome};
use callring_sip::message::Message;

use super::heavy_hitters::SourceEntry;
use super::{AdmissionControl, classify};

/// A source may use the requests of this many seconds at once, as when an office starts.
const BURST_S: u64 = 30;

impl AdmissionControl<'_> {
    pub(super) fn entry(&mut self, flow: &Flow, tick: u64) -> &mut SourceEntry {
        let net = Net::source(flow.remote.ip());
        self.admission_state
            .table
            .find_or_insert(net, tick, || classify(self.apps, self.peers, flow))
    }

    /// Counts a request for a server. The error is the counter label of its rejection.
    pub(crate) fn admit_unverified(
        &mut self,
        request: &Message,
        flow: &Flow,
        now: Instant,
    ) -> Result<(), &'static str> {
        let relay = DigestRelay {
            sealer: self.sealer,
            recent: &self.peers.challenges,
            request,
            source: flow.remote.ip(),
        };

        if self.admission_state.has_failed_logins(flow)
            && relay
                .logins()
                .any(|login| self.blocks_at_server(request, flow, login, now))
        {
            return Err("login_blocked");
        }

        if !self.try_charge_rate(flow, now) {
            return Err("unverified_per_s");
        }
        Ok(())
    }

    /// Charges a request to its source. Returns false if the source has exceeded its rate.
    ///
    /// This is a token bucket, kept as one time: each request moves `unverified_until_us` forward
    /// by its cost, and that time may be at most `BURST_S` ahead of the clock. Each shard allows
    /// its part of the rate.
    fn try_charge_rate(&mut self, flow: &Flow, now: Instant) -> bool {
        let Some(quotas) = self.apps.configured_quotas() else {
            return true;
        };

        let cost_us =
            1_000_000 * u64::from(self.node.shards) / u64::from(quotas.unverified_per_s.max(1));
        let now_us = now.as_nanos() / 1_000;
        let tick = self.admission_state.tick(now);

        let used_until = &mut self.entry(flow, tick).unverified_until_us;
        let has_room = *used_until < now_us + BURST_S * 1_000_000;
        if has_room {
            *used_until = now_us.max(*used_until) + cost_us;
        }
        has_room
    }

    /// Counts a server's response to the credentials in `request`.
    pub(crate) fn on_server_login(
        &mut self,
        request: &Message,
        flow: &Flow,
        login: u64,
        outcome: LoginOutcome,
        now: Instant,
    ) {
        let is_wrong = outcome == LoginOutcome::Wrong;
        self.stats
            .auth
            .count(if is_wrong { "wrong" } else { "right" });
        self.count_login(request, flow, login, outcome, now);
    }
}
