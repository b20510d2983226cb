//! Coordinates the cluster singletons ("duties"): OPTIONS pings, trunk registrations and periodic
//! tasks.
//!
//! A duty runs on exactly one shard of the cluster. Pings and registrations belong to the first
//! member at the hash ring position of the peer's name, so they move whenever the membership
//! changes. A periodic task belongs to the member that owns its replicated record.
//!
//! The probes of addresses that have timed out run here too, on each shard that has seen a timeout.

use super::common::earliest;
use super::context::ShardContext;
use super::peers::{OptionsPings, Trunks, send_timeout_probes};
use super::periodic::Schedules;
use super::startup_hold::StartupHold;
use crate::io::{DutyKind, DutyState, DutySummary};
use callring_base::time::Instant;
use callring_sip::message::Message;
use callring_sip::method::Method;

/// The duties of one shard.
pub(crate) struct Duties {
    pub(crate) pings: OptionsPings,
    pub(crate) trunks: Trunks,
    pub(crate) schedules: Schedules,
    /// Delays duties at start-up. Until a member has met the others, it is first at every ring
    /// position of its own view.
    startup: StartupHold,
}

impl Duties {
    pub(crate) fn new(cx: &ShardContext) -> Self {
        Self {
            pings: OptionsPings::default(),
            trunks: Trunks::new(cx),
            schedules: Schedules::new(cx),
            startup: StartupHold {
                until: cx.startup.until,
            },
        }
    }

    /// Reassigns the duties after a change of members or of peer addresses.
    pub(crate) fn reassign(&mut self, cx: &mut ShardContext, now: Instant) {
        if !self.startup.poll_active(&cx.node, now) {
            self.pings.update(cx, now);
            self.trunks.reassign(cx, now);
        }
    }

    pub(crate) fn next_deadline(&self, cx: &ShardContext) -> Option<Instant> {
        let next_request = if cx.transport.holders.is_holder_awaited() {
            cx.transport.holders.election_deadline()
        } else {
            earliest([
                self.pings.next_deadline(),
                cx.peers.next_probe(),
                self.trunks.next_deadline(),
            ])
        };
        earliest([
            self.startup.until,
            next_request,
            self.schedules.next_deadline(),
        ])
    }

    /// Runs the duties that are due.
    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        if self.startup.until.is_some() {
            self.reassign(cx, now);
        }

        // A trunk would bind to the node's own address (SIP.md S6.1).
        if !cx.transport.holders.is_holder_awaited() {
            self.pings.on_timeout(cx, now);
            send_timeout_probes(cx, now);
            self.trunks.on_timeout(cx, now);
        }
        self.schedules.on_timeout(cx, now);
    }

    /// Advances the wait for the holder of a virtual IP. That wait counts only while the reports of
    /// the other members can arrive.
    pub(crate) fn await_holder(&self, cx: &mut ShardContext, now: Instant) {
        let may_miss_reports = || {
            let connectivity = cx.cluster.connectivity();
            self.startup.until.is_some()
                || !cx.node.view.awaited().is_empty()
                || connectivity.is_aside()
                || connectivity.is_in_minority()
                || connectivity.may_be_split()
        };
        cx.transport.holders.await_election(may_miss_reports, now);
    }

    /// Handles a peer's response to the OPTIONS or REGISTER that `position` identifies.
    pub(crate) fn on_response(
        &mut self,
        cx: &mut ShardContext,
        position: u64,
        response: &Message,
        now: Instant,
    ) {
        if *response.method() == Method::Register {
            self.trunks.on_response(cx, position, response, now);
        } else if let Some(recovered) = self.pings.on_response(cx, position, response, now) {
            self.trunks.on_peer_recovered(recovered, now);
        } else {
            cx.peers.on_probe_response(position, now);
        }
    }

    /// Returns the status of each duty.
    pub(crate) fn describe(&self, cx: &ShardContext, now: Instant) -> Vec<DutySummary> {
        let mut summaries = self.schedules.describe(cx, now);
        for (index, peer) in cx.peers.all().enumerate() {
            let rules = peer.rules;
            let position = cx.ids.keyed_hash(&rules.name);
            if self.startup.until.is_some() || !cx.node.runs_singleton_at(position) {
                continue;
            }

            let new = |kind| DutySummary::new(kind, &rules.name);
            let pinged = rules
                .options_interval
                .map(|_| new(DutyKind::Options))
                .map(|summary| self.pings.describe(index, peer.down, summary, now));
            let registered = rules
                .register
                .as_ref()
                .map(|_| new(DutyKind::Register))
                .map(|summary| self.trunks.describe(index, summary, now));

            for mut summary in pinged.into_iter().chain(registered) {
                if peer.addresses.is_empty() {
                    summary = summary
                        .unscheduled(DutyState::Failed, "DNS returned no address for the peer");
                }
                summaries.push(summary);
            }
        }
        summaries
    }
}
