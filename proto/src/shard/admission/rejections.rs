//! Counts and logs rejected requests, and reports them as trace events for `callring why`.
//!
//! A rejection is normally *charged* to its source, which is banned if it keeps causing rejections.
//! A 503 for a limit of this node is not the source's fault, and is not charged.
//!
//! [`super::reasons`] maps its label to a reason code and an explanation. No method here sends a
//! response.

use std::net::SocketAddr;

use callring_base::escape::Escaped;
use callring_base::flow::Flow;
use callring_base::quota::Net;
use callring_base::reason::Reason;
use callring_sip::message::Message;
use callring_sip::method::Method;

use super::AdmissionControl;
use super::reasons::{explanation_of, is_overload, reason_of};
use crate::io::{Output, RejectedRequest, Step};
use crate::shard::common::{position_key, truncate_text};

/// The maximum number of rejections reported as trace events per second, in total and per source. A
/// flood therefore neither fills the trace queue nor hides other sources' rejections.
const REPORTS_MAX: u32 = 200;
const REPORTS_PER_SOURCE_MAX: u32 = 10;

/// The number of rejections reported in the current second.
#[derive(Debug, Default)]
pub(super) struct ReportBudget {
    second: u64,
    used: u32,
}

impl ReportBudget {
    pub(super) fn advance(&mut self, second: u64) {
        if second != self.second {
            *self = Self { second, used: 0 };
        }
    }
}

/// Returns the URIs in From and To.
fn parties(request: &Message) -> [&str; 2] {
    [request.from(), request.to()].map(|end| end.map_or("", |end| end.uri.as_str()))
}

impl AdmissionControl<'_> {
    /// Counts a rejected or dropped message under `label`, without charging its source.
    pub(crate) fn count_rejected(&mut self, label: &'static str) {
        self.stats.rejected.count(label);
        if is_overload(label) {
            self.admission_state.last_shed_at = Some(self.admission_state.now);
        }
    }

    /// Counts and logs a dropped message, and charges it to its source. It emits no trace event.
    /// Unauthenticated sources can cause any number of these lines, so the log output is
    /// rate-limited downstream.
    pub(crate) fn charge_and_log_drop(&mut self, label: &'static str, flow: &Flow) {
        self.count_rejected(label);
        self.admission_state.count_rejection(flow, label);
        let source = flow.remote;
        // The status 0 stands for no response.
        let text = explanation_of(label, 0).unwrap_or(label);
        tracing::info!(target: "callring::refused", %source, why = text, "SIP message refused");
    }

    /// Counts a rejected request under `label`, charges it to its source if that is at fault, logs
    /// it and emits its trace event.
    pub(crate) fn charge_and_log_rejection(
        &mut self,
        request: &Message,
        flow: &Flow,
        status: u16,
        label: &'static str,
    ) {
        let reason = reason_of(label, status);
        self.charge_and_log_rejection_as(request, flow, status, label, reason);
    }

    /// Like [`AdmissionControl::charge_and_log_rejection`], with an explicit `reason` for a label
    /// that covers several.
    pub(crate) fn charge_and_log_rejection_as(
        &mut self,
        request: &Message,
        flow: &Flow,
        status: u16,
        label: &'static str,
        reason: Reason,
    ) {
        self.count_rejected(label);

        // These 503s are for limits of the source itself. `over_share` means that the source is
        // among the busiest during an overload.
        let is_source_limit = matches!(
            label,
            "over_share"
                | "calls_per_source"
                | "setups_per_source"
                | "unverified_per_s"
                | "login_blocked"
        );
        if status != 503 || is_source_limit {
            self.admission_state.count_rejection(flow, label);
        } else if matches!(label, "gate" | "calls" | "setups" | "alone") {
            // `gate` means that too many outputs wait for replication, and `alone` that no other
            // member can hold a replica.
            self.stats.calls_failed += 1; // this member's fault, not the source's
        }

        // The label's explanation fits only its usual reason.
        let detail = if reason == reason_of(label, status) {
            explanation_of(label, status)
        } else {
            None
        };
        self.log_and_trace(
            request,
            flow,
            status,
            reason,
            detail.unwrap_or(reason.text()),
        );
    }

    /// Logs a rejection and emits its trace event, without charging its source or counting a label.
    pub(crate) fn log_uncharged_rejection(
        &mut self,
        request: &Message,
        flow: &Flow,
        status: u16,
        reason: Reason,
    ) {
        // An ACK gets no response.
        if *request.method() != Method::Ack {
            self.log_and_trace(request, flow, status, reason, reason.text());
        }
    }

    /// Logs a proxied request that its `server` has rejected, and emits its trace event. The source
    /// is not charged.
    pub(crate) fn log_server_rejection(
        &mut self,
        request: &Message,
        flow: &Flow,
        server: SocketAddr,
        status: u16,
        reason: Reason,
    ) {
        let object = if reason == Reason::WrongPassword {
            "its credentials"
        } else {
            "it"
        };
        let text = format!(
            "{}{server} has rejected {object}",
            RejectedRequest::BY_SERVER
        );
        self.log_and_trace(request, flow, status, reason, &text);
    }

    fn log_and_trace(
        &mut self,
        request: &Message,
        flow: &Flow,
        status: u16,
        reason: Reason,
        text: &str,
    ) {
        // The fail2ban filter relies on the order of the first four fields.
        tracing::info!(
            target: "callring::refused",
            method = %request.method(),
            source = %flow.remote,
            status,
            why = text,
            reason = %reason.code(),
            ended_by = %RejectedRequest::ended_by(text).code(),
            from = %Escaped(parties(request)[0]),
            to = %Escaped(parties(request)[1]),
            "request refused"
        );
        self.count_and_trace_rejection(request, flow, status, reason, text);
    }

    /// Counts a rejection by its reason code, and emits its trace event within the rate limits. It
    /// neither logs the rejection nor charges the source.
    pub(crate) fn count_and_trace_rejection(
        &mut self,
        request: &Message,
        flow: &Flow,
        status: u16,
        reason: Reason,
        text: &str,
    ) {
        self.stats.rejected_requests.count(reason.code());
        if !self.is_tracing || self.admission_state.reports.used >= REPORTS_MAX {
            return;
        }

        if let Some(sender) = self
            .admission_state
            .table
            .find(Net::source(flow.remote.ip()))
        {
            if sender.current.reported >= REPORTS_PER_SOURCE_MAX {
                return;
            }
            sender.current.reported += 1;
        }
        self.admission_state.reports.used += 1;

        // The request has no call, so the event's key has only the hash ring position of its
        // Call-ID.
        let position = self.sealer.position(request.call_id().as_bytes());
        let step = Step::Rejected(Box::new(RejectedRequest {
            method: truncate_text(request.method().as_str()),
            call_id: truncate_text(request.call_id()),
            parties: parties(request).map(truncate_text),
            source: flow.remote,
            status,
            reason,
            text: text.to_owned(),
        }));
        let key = position_key(position);
        self.outbox.push(Output::Step(key, Box::new(step)));
    }
}
