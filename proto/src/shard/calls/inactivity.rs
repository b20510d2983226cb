//! Probes an endpoint that sends no media, and ends its leg if it does not respond (SIP.md S11.1).
//!
//! The node that watches the media engine drives a probe with a signal each second. If media
//! returns, the signals stop, and the probe has no effect.

use callring_app::inactivity::{Inactivity, InactivityStep};
use callring_app::internal_dialog::is_internal;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_sip::dialog::{Dialog, DialogState};
use callring_sip::effect::LegId;

use super::CallsHandler;
use super::server_loss::may_lack_address;
use crate::shard::call_state::LivenessProbe;
use crate::shard::context::ShardContext;

/// Some endpoints ignore OPTIONS within a dialog, so a refresh follows after this time. It comes
/// late, because our re-INVITE would block that of an endpoint which has changed its network.
const OPTIONS_TIMEOUT: Duration = Duration::from_secs(25);
/// The leg is lost if the refresh has no response for this long.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether a live endpoint may have missed the requests since `since`, through a fault of
/// the cluster.
fn is_silence_inconclusive(
    cx: &mut ShardContext,
    key: CallId,
    dialog: &Dialog,
    since: Instant,
    now: Instant,
) -> bool {
    let flow = &dialog.flow;
    let flows = cx.flows(key);
    let has_lost_path = if flow.is_stream() {
        flows.is_connection_unusable(flow)
    } else {
        // A NAT admits only the address that the endpoint knows.
        let path = flows.dialog_flow(dialog);
        dialog.is_behind_nat() && path.is_none_or(|path| path.advertise != flow.advertise)
    };

    has_lost_path
        || may_lack_address(cx, flow, now)
        || cx.cluster.connectivity().was_cut_off_since(since)
        || !cx.cluster.connectivity_mut().may_act(key, now)
}

impl CallsHandler<'_> {
    /// Handles a report that an endpoint sends no media. Returns whether a probe of it is open. The
    /// call must then be driven.
    pub(super) fn on_inactivity(&mut self, key: CallId, report: Inactivity, now: Instant) -> bool {
        let probe = self.probe_for(key, report, now);
        let Some(probe) = probe.and_then(|probe| self.advance_probe(key, probe, now)) else {
            return false;
        };

        if let Some(call) = self.calls.get_mut(key) {
            call.liveness_probes.insert(&call.sip, probe);
        }
        true
    }

    /// Returns the probe that the report starts or continues, which it removes from the call.
    fn probe_for(
        &mut self,
        key: CallId,
        report: Inactivity,
        now: Instant,
    ) -> Option<LivenessProbe> {
        let call = self.calls.get_mut(key)?;
        let id = call.app.leg_of_media(&*call.state, report.endpoint)?;
        let open_probe = call.liveness_probes.take(id);

        let leg = call.sip.leg(id)?;
        let dialog = leg.dialog();
        // The endpoint behind an internal dialog is probed by its own call.
        if dialog.stage != DialogState::Confirmed || leg.is_ending() || is_internal(&dialog.flow) {
            return None;
        }

        match report.step {
            // A request from the endpoint shows that it is alive, also from another address.
            InactivityStep::Continue => {
                open_probe.filter(|probe| probe.remote_seq == dialog.remote_seq)
            }
            InactivityStep::ProbeIfCapable if dialog.peer_allow.is_none() => None,
            InactivityStep::Probe | InactivityStep::ProbeIfCapable => Some(LivenessProbe {
                leg: id,
                started_at: now,
                remote_seq: dialog.remote_seq,
                has_options: false,
                is_rejected: false,
                refreshed_at: None,
            }),
        }
    }

    /// Takes the step of a probe that is due. Returns the probe unless it is over.
    fn advance_probe(
        &mut self,
        key: CallId,
        mut probe: LivenessProbe,
        now: Instant,
    ) -> Option<LivenessProbe> {
        let is_refresh_due = probe.is_rejected || now.since(probe.started_at) >= OPTIONS_TIMEOUT;
        match probe.refreshed_at {
            Some(at) if now.since(at) >= REFRESH_TIMEOUT => {
                self.give_up_endpoint(key, probe.leg, probe.started_at, now);
                return None;
            }
            // A 481 to the refresh ends the leg. One to OPTIONS does not, because some endpoints
            // respond to every OPTIONS request as if it were outside a dialog.
            None if is_refresh_due => {
                let leg = self.calls.get_mut(key)?.sip.leg_mut(probe.leg)?;
                leg.plan_refresh(now);
                probe.refreshed_at = Some(now);
            }
            None if !probe.has_options => {
                probe.has_options = self.runner(key)?.probe_liveness(probe.leg, now);
            }
            Some(_) | None => {}
        }
        Some(probe)
    }

    /// Ends the leg of an endpoint that has been silent `since` its probe began.
    fn give_up_endpoint(&mut self, key: CallId, id: LegId, since: Instant, now: Instant) {
        let call = self.calls.get_mut(key);
        let Some(leg) = call.and_then(|call| call.sip.leg_mut(id)) else {
            return;
        };
        if is_silence_inconclusive(self.cx, key, leg.dialog(), since, now) {
            return;
        }

        let remote = leg.dialog().flow.remote;
        leg.give_up();
        tracing::info!(?key, %remote, "ending a leg whose endpoint sends no media or responses");
        let text = format!("the endpoint at {remote} sends no media and does not respond");
        self.cx.trace_warning(key, text);
    }
}
