//! Executes the server monitor's actions, and repeats the BYEs that a server has missed while it
//! was unreachable (SIP.md S11).
//!
//! [`super::server_monitor`] decides which legs to probe and which to give up.
//!
//! A leg is given up only if the silence is the server's fault. This member may be the one that is
//! cut off, or its virtual IP may not have moved yet, so `give_up_leg` rules those cases out first.
//! A server that was only stalled still has the dialog when it returns, and gets another BYE then.

use std::collections::VecDeque;
use std::net::SocketAddr;

use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::{T1, T1_X64};
use callring_base::time::{Duration, Instant};
use callring_sip::dialog::{Dialog, DialogState};
use callring_sip::effect::{EndCause, LegId};

use super::CallsHandler;
use super::server_monitor::{LossCause, MonitorAction, PROBE_TIMEOUT};
use crate::shard::call_state::ProbeResult;
use crate::shard::common::Trigger;
use crate::shard::config::Scope;
use crate::shard::context::ShardContext;
use crate::shard::orphan_dialogs::OrphanDialogs;
use crate::shard::peers::check_port;

/// The dialogs that one shard keeps for unreachable servers, and for how long.
const DIALOGS_MAX: usize = 10_000;
const RETENTION: Duration = Duration::from_hours(1);
/// A server that has returned by this time still receives a retransmission of the first BYE.
const FIRST_BYE_DURATION: Duration = Duration::from_secs(30);
/// The interval between checks, and the BYEs that each may send.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const BYES_PER_CHECK: usize = 100;

/// A dialog that we have ended, and that its server may still have.
#[derive(Debug)]
struct GivenUpDialog {
    key: CallId,
    server: SocketAddr,
    dialog: Dialog,
    /// When the first BYE was sent.
    since: Instant,
    /// Whether the server is known to have been down for that BYE, so that it needs another.
    has_missed_bye: bool,
}

/// The dialogs that were given up without a response from their server, oldest first.
#[derive(Debug, Default)]
pub(crate) struct GivenUpDialogs {
    dialogs: VecDeque<GivenUpDialog>,
    next_check: Option<Instant>,
}

impl GivenUpDialogs {
    pub(super) const fn next_deadline(&self) -> Option<Instant> {
        self.next_check
    }

    /// Adds a dialog whose first BYE is being sent.
    pub(crate) fn push(&mut self, key: CallId, server: SocketAddr, dialog: Dialog, now: Instant) {
        if self.dialogs.len() >= DIALOGS_MAX {
            tracing::warn!(%server, "too many calls were lost; some BYEs will not be repeated");
            self.dialogs.pop_front();
        }

        self.next_check.get_or_insert(now + FIRST_BYE_DURATION);
        self.dialogs.push_back(GivenUpDialog {
            key,
            server,
            dialog,
            since: now,
            has_missed_bye: false,
        });
    }

    /// Ends the dialogs whose servers have returned.
    pub(crate) fn on_timeout(
        &mut self,
        cx: &mut ShardContext,
        orphans: &mut OrphanDialogs,
        now: Instant,
    ) {
        if self.next_check.is_none_or(|at| at > now) {
            return;
        }

        let mut budget = BYES_PER_CHECK;
        self.dialogs.retain_mut(|given_up| {
            let age = now.since(given_up.since);
            if age < FIRST_BYE_DURATION || budget == 0 {
                return true;
            }
            if cx.peers.fails_pings(given_up.server) {
                given_up.has_missed_bye = true;
                return age < RETENTION;
            }
            if given_up.has_missed_bye {
                budget -= 1;
                orphans.end_dialog_with_higher_cseq(cx, given_up.key, given_up.dialog.clone(), now);
            }
            false
        });

        self.next_check = (!self.dialogs.is_empty()).then(|| now + CHECK_INTERVAL);
    }
}

/// Returns whether the servers on this flow may be silent only because its virtual IP has not moved
/// from a failed member yet.
pub(super) fn may_lack_address(cx: &ShardContext, flow: &Flow, now: Instant) -> bool {
    let is_shared = cx
        .transport
        .listener(flow.listener)
        .is_some_and(|listener| listener.scope == Scope::Cluster);
    let has_recent_failure = cx
        .node
        .member_failed_at
        .is_some_and(|at| now.since(at) < T1_X64);
    is_shared
        && has_recent_failure
        && cx
            .peer_of(flow)
            .is_some_and(|peer| cx.peers.is_silent(peer))
}

impl CallsHandler<'_> {
    /// Probes and gives up legs, as far as that is due.
    pub(crate) fn monitor_servers(&mut self, now: Instant) {
        for action in self.calls.server_monitor.poll(&self.cx.peers, now) {
            match action {
                MonitorAction::Probe((key, id)) => self.probe_leg(key, id, now),
                MonitorAction::CheckPort(address) => check_port(self.cx, address),
                MonitorAction::GiveUp((key, id), server, cause) => {
                    self.give_up_leg(key, id, server, cause, now);
                }
            }
        }
    }

    /// Probes a leg, by a request that it is already retransmitting or else by an OPTIONS request.
    fn probe_leg(&mut self, key: CallId, id: LegId, now: Instant) {
        self.resume(key, now);

        let has_open_request = self
            .runner(key)
            .is_some_and(|mut runner| runner.probe_by_open_request(id, now));
        if has_open_request {
            self.calls.server_monitor.use_request_as_probe((key, id));
        } else {
            let is_sent = self
                .runner(key)
                .is_some_and(|mut runner| runner.probe(id, now));
            if !is_sent {
                // Close the monitor's probe, so that it does not time out.
                self.calls
                    .server_monitor
                    .on_probe_result((key, id), ProbeResult::NotLost, now);
            }
        }
        self.drive(key, Trigger::Timer, now);
    }

    /// Remembers the legs that have ended with `cause`, and whose BYEs have had no response from a
    /// server that is down or was lost.
    pub(super) fn keep_unconfirmed_byes(&mut self, key: CallId, cause: EndCause, now: Instant) {
        let Some(call) = self.calls.get(key) else {
            return;
        };

        let mut missed = Vec::new();
        for (_, leg) in call.sip.legs() {
            let is_unconfirmed =
                leg.ended() == Some(cause) && !leg.is_end_confirmed() && leg.has_received_2xx();
            let is_server_gone =
                || cause == EndCause::Lost || self.cx.peers.fails_pings(leg.dialog().flow.remote);
            if is_unconfirmed && is_server_gone() {
                missed.push(leg.dialog().clone());
            }
        }

        for dialog in missed {
            let given_up = &mut self.calls.given_up_dialogs;
            given_up.push(key, dialog.flow.remote, dialog, now);
            if let Some(added) = given_up.dialogs.back_mut() {
                added.has_missed_bye = true;
            }
        }
    }

    /// Gives up a leg that the monitor has reported as lost, unless the evidence is too weak.
    fn give_up_leg(
        &mut self,
        key: CallId,
        id: LegId,
        server: SocketAddr,
        cause: LossCause,
        now: Instant,
    ) {
        self.resume(key, now);
        let Some(call) = self.calls.get_mut(key) else {
            return;
        };
        let Some(leg) = call.sip.leg(id) else {
            return;
        };

        let peers = &self.cx.peers;
        let is_confirmed = leg.dialog().stage == DialogState::Confirmed;
        let can_redial = is_confirmed
            && call
                .app
                .redial_targets(&*call.state, id)
                .into_iter()
                .flatten()
                .any(|target| peers.can_replace(target, server));

        // A server is *replaced* while calls to it are being redialled to another. The other server
        // may call the same phones again, so the calls that the silent server has placed must end
        // too.
        let makes_way_for_redial = can_redial || (!leg.is_outgoing() && peers.is_replaced(server));
        // A short silence ends a leg only if that makes way for another server (SIP.md S11).
        if cause == LossCause::NoResponse && !makes_way_for_redial {
            return self.drive(key, Trigger::Timer, now);
        }

        let is_silent = matches!(cause, LossCause::NoResponse | LossCause::LongSilence);
        let lacks_address = may_lack_address(self.cx, &leg.dialog().flow, now);
        let cluster = &mut self.cx.cluster;
        let probe = call.probes_sent_at.iter().find(|(probed, _)| *probed == id);
        let is_probe_inconclusive = match probe {
            // The probe has waited for replication and was sent too recently to have timed out, or
            // this member has been cut off since it was sent.
            Some(&(_, sent_at)) => {
                now.since(sent_at) + T1 < PROBE_TIMEOUT
                    || cluster.connectivity().has_returned_since(sent_at)
            }
            // No probe has been sent. The silence then counts only for an early leg.
            None => is_confirmed,
        };
        // During a partition, the responses of all servers may be reaching the other side.
        let may_miss_responses =
            !can_redial && (lacks_address || cluster.connectivity().may_be_split());
        let is_in_doubt = is_probe_inconclusive || may_miss_responses;
        // `may_act` is false while this member may be cut off from the majority.
        if !cluster.connectivity_mut().may_act(key, now) || (is_silent && is_in_doubt) {
            return self
                .calls
                .server_monitor
                .on_probe_result((key, id), ProbeResult::NotLost, now);
        }

        // A drained server keeps the legs that no other server can take.
        let must_end = can_redial || cause != LossCause::Drained;
        if must_end
            && let Some(leg) = call.sip.leg_mut(id)
            && !leg.is_ending()
        {
            let reason = match cause {
                LossCause::PortClosed => "its port is closed",
                LossCause::NoResponse | LossCause::LongSilence => "it does not respond",
                LossCause::Drained => "it is drained",
            };
            tracing::info!(?key, %server, why = reason, "giving up a call's leg to a server");
            let text = format!("the server {server} cannot keep the call, because {reason}");
            self.cx.trace_warning(key, text);

            if cause == LossCause::Drained {
                leg.declare_lost();
            } else {
                leg.give_up();
                // Each shard normally probes only one leg per server. This makes the other shards
                // check the server sooner.
                self.cx.peers.set_missed(server, now);
            }
            if is_silent && can_redial {
                self.cx.peers.set_replaced(server, now);
            }
            if is_silent && is_confirmed {
                let dialog = leg.dialog().clone();
                self.calls.given_up_dialogs.push(key, server, dialog, now);
            }
        }
        self.drive(key, Trigger::Input, now);
    }
}
