//! Sends the in-dialog probes of the server monitor, and reports the redials that follow.
//!
//! A probe (SIP.md S11) is sent like a request of the application, but under a reserved *mark*,
//! which is the number that identifies a request's response. The response is intercepted by that
//! mark. The result is left in the call for the monitor to collect.

use callring_app::{Event, InDialogRequest, Leg, LegId, Message, Method, RedialStage};
use callring_base::time::{Duration, Instant};
use callring_sip::leg::LIVENESS_MARK;

use super::CallRunner;
use super::requests::DEFER_TIMEOUT;
use crate::io::Step;
use crate::shard::call_state::ProbeResult;

/// The mark of a probe, whose response the application does not receive.
const PROBE_MARK: u32 = u32::MAX - 1;
/// The time in which a request is sent three times.
const RETRANSMISSION_TIME: Duration = Duration::from_millis(1_600);

impl CallRunner<'_> {
    /// Uses a request that is being retransmitted as the leg's probe, and returns whether it does.
    /// A new OPTIONS has a higher CSeq. If it reached a stalled server first, the server would
    /// reject the earlier request when it continues.
    pub(crate) fn probe_by_open_request(&mut self, leg: LegId, now: Instant) -> bool {
        let is_open = self
            .call
            .sip
            .leg(leg)
            .is_some_and(|leg| leg.clients().is_retransmitting())
            && self
                .call
                .app
                .redial_targets(&*self.call.state, leg)
                .is_none();
        if is_open {
            self.set_probe_time(leg, Some(now));
        }
        is_open
    }

    /// Sends an OPTIONS on a leg. Returns false if it cannot.
    pub(crate) fn probe(&mut self, leg: LegId, now: Instant) -> bool {
        self.send_options(leg, PROBE_MARK, now)
    }

    /// Like [`Self::probe`], but a failure of the request does not end the leg.
    pub(crate) fn probe_liveness(&mut self, leg: LegId, now: Instant) -> bool {
        self.send_options(leg, LIVENESS_MARK, now)
    }

    fn send_options(&mut self, leg: LegId, mark: u32, now: Instant) -> bool {
        let request = InDialogRequest {
            method: Method::Options,
            headers: Vec::new(),
            body: None,
        };

        // A probe that overtakes a request, or its retransmission, makes the server reject that
        // request for its CSeq.
        let is_recent = |at: Instant| now.since(at) < RETRANSMISSION_TIME;
        let is_open = self.call.sip.leg(leg).is_some_and(Leg::has_open_request);
        let may_overtake = self.cx.cluster.owned(self.key).is_holding()
            || !self.call.deferred.is_empty()
            || (is_open && self.call.request_sent_at.is_some_and(is_recent));

        self.set_probe_time(leg, None);
        if may_overtake || !self.cx.cluster.connectivity_mut().may_act(self.key, now) {
            return false;
        }

        self.requests()
            .send_app_request(leg, mark, request, now + DEFER_TIMEOUT, now)
            .is_ok()
    }

    /// Records when the leg's probe was sent. `None` means that it has not been sent yet, as while
    /// it waits for replication.
    fn set_probe_time(&mut self, leg: LegId, sent_at: Option<Instant>) {
        let times = &mut self.call.probes_sent_at;
        let sip = &self.call.sip;
        times.retain(|(other, _)| *other != leg && sip.leg(*other).is_some());
        times.extend(sent_at.map(|at| (leg, at)));
    }

    /// Notes when a request leaves. Until then it cannot time out.
    pub(super) fn on_request_sent(&mut self, leg: LegId, request: &[u8], now: Instant) {
        if request.starts_with(b"OPTIONS ") {
            self.set_probe_time(leg, Some(now));
        } else {
            self.call.request_sent_at = Some(now);
        }
    }

    /// Records the result if `event` is that of a probe, and returns whether it is.
    pub(super) fn on_probe_response(&mut self, leg: LegId, event: &Event) -> bool {
        let Event::Response {
            mark: mark @ (PROBE_MARK | LIVENESS_MARK),
            method: Method::Options,
            message,
        } = event
        else {
            return false;
        };

        if *mark == LIVENESS_MARK {
            return true;
        }

        let status = message.as_ref().and_then(Message::status);
        let result = match status {
            None | Some(408 | 481) => ProbeResult::Lost,
            Some(_) => ProbeResult::NotLost,
        };
        self.call.probe_results.push((leg, result));
        true
    }

    /// Reports a redial's progress to the log, the trace, the metrics and the CDR.
    pub(super) fn on_redial(&mut self, leg: LegId, number: u8, stage: RedialStage) {
        let (label, has_server) = match stage {
            RedialStage::Started => ("started", true),
            RedialStage::Connected => ("connected", true),
            RedialStage::Failed => ("failed", false),
            RedialStage::Cancelled => ("cancelled", false),
        };
        let server = if has_server {
            self.call.sip.leg(leg).and_then(Leg::remote_address)
        } else {
            None
        };

        if stage == RedialStage::Started {
            self.call.accounting.on_redial(leg);
        }

        self.cx.stats.redials.count(label);
        tracing::info!(
            target: "callring::calls",
            key = %self.key,
            number,
            server = server.map(tracing::field::display),
            "redial {label}"
        );
        self.cx.trace_step(
            self.key,
            Step::Redial {
                number,
                stage,
                server,
            },
        );
    }
}
