//! The probes of a call's endpoints that send no media (SIP.md S11.1). They are not replicated: the
//! next owner starts its own.

use callring_base::time::{Duration, Instant};
use callring_sip::call::SipCall;
use callring_sip::effect::LegId;
use callring_sip::message::Message;

/// A probe of this age has been abandoned, because its endpoint has sent media again.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// A probe to which the endpoint has not responded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LivenessProbe {
    pub(crate) leg: LegId,
    pub(crate) started_at: Instant,
    /// The CSeq of the endpoint's latest request at the start.
    pub(crate) remote_seq: Option<u32>,
    /// Whether the OPTIONS request has been sent.
    pub(crate) has_options: bool,
    /// Whether that request has got 481.
    pub(crate) is_rejected: bool,
    /// When the refresh was scheduled that follows a failed OPTIONS request.
    pub(crate) refreshed_at: Option<Instant>,
}

/// At most one probe for each leg.
#[derive(Debug, Default)]
pub(crate) struct LivenessProbes(Vec<LivenessProbe>);

impl LivenessProbes {
    /// Removes and returns the probe of a leg.
    pub(crate) fn take(&mut self, leg: LegId) -> Option<LivenessProbe> {
        self.0.extract_if(.., |probe| probe.leg == leg).next()
    }

    /// Adds the probe of a leg that has none, and drops those of legs that no longer exist.
    pub(crate) fn insert(&mut self, sip: &SipCall, probe: LivenessProbe) {
        self.0.retain(|other| sip.leg(other.leg).is_some());
        self.0.push(probe);
    }

    /// Returns whether a probe of a live leg may still be continued.
    pub(crate) fn is_open(&self, sip: &SipCall, now: Instant) -> bool {
        self.0.iter().any(|probe| {
            let is_live = sip.leg(probe.leg).is_some_and(|leg| !leg.is_ending());
            is_live && now.since(probe.started_at) < ABANDONED_AFTER
        })
    }

    /// Ends a leg's probe if `response`, to any of the leg's requests, shows that the endpoint is
    /// alive.
    pub(crate) fn on_response(&mut self, sip: &SipCall, response: &Message) {
        self.0.retain_mut(|probe| {
            let leg = sip.leg(probe.leg);
            if !leg.is_some_and(|leg| leg.clients().matches(response)) {
                return true;
            }

            let status = response.status().unwrap_or_default();
            probe.is_rejected |= status == 481;
            // A proxy sends the others on behalf of an endpoint that it cannot reach.
            matches!(status, 481 | 100 | 408 | 430 | 477)
        });
    }
}
