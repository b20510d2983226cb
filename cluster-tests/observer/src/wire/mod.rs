//! The rules for the messages of one Call-ID: those of the RFCs that peers rely on, and those of
//! `SIP.md` S1. They need no knowledge of what a test intended.

mod address;
mod dialog;
mod response;
mod sequence;
mod session;
#[cfg(test)]
mod tests;
mod trace;

use std::time::Duration;

use callring_sip::Method;

pub use address::Listener;
pub(crate) use address::Listeners;
pub use trace::Path;
pub(crate) use trace::{Entry, Sender, Trace};

use crate::faults::Faults;
use crate::observer::Settings;
use crate::report::Check;

/// A broken rule, before any exemption is considered.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub(crate) check: Check,
    pub(crate) at: Duration,
    pub(crate) text: String,
    /// The method of the offending message, if it is a request.
    pub(crate) request: Option<Method>,
    /// Whether the offending message is a response to an initial INVITE or a CANCEL.
    pub(crate) is_setup_response: bool,
    /// Whether another node has rejected a request whose sender has completed the transaction.
    pub(crate) is_stale_rejection: bool,
}

impl Finding {
    /// A finding for a datagram that is not attributed to any Call-ID.
    pub(crate) const fn of_datagram(check: Check, at: Duration, text: String) -> Self {
        Self {
            check,
            at,
            text,
            request: None,
            is_setup_response: false,
            is_stale_rejection: false,
        }
    }
}

/// Applies all rules to a trace.
pub(crate) fn check(
    trace: &Trace,
    listeners: &Listeners,
    faults: &Faults,
    settings: &Settings,
) -> Vec<Finding> {
    let mut findings = Vec::new();

    dialog::check(trace, &mut findings);
    if !settings.has_callees || trace.initial_request().is_none() {
        dialog::check_unsolicited(trace, &mut findings);
    }
    // An edge node may reorder the requests that it sends for the owner, and so may the network.
    let is_in_order = trace.has_send_order && settings.is_strict;
    sequence::check(trace, is_in_order, &mut findings);
    response::check(trace, listeners, faults, &mut findings);
    address::check(trace, listeners, &mut findings);
    session::check(trace, &mut findings);

    findings.sort_by_key(|finding| finding.at);
    findings
}
