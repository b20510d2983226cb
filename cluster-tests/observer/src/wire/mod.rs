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

pub use address::Listener;
pub(crate) use address::Listeners;
pub use trace::Path;
pub(crate) use trace::{Entry, Sender, Trace};

use crate::report::Check;

/// A broken rule, before any exemption is considered.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub(crate) check: Check,
    pub(crate) at: Duration,
    pub(crate) text: String,
}

/// Applies all rules to a trace.
pub(crate) fn check(trace: &Trace, listeners: &Listeners, has_callees: bool) -> Vec<Finding> {
    let mut findings = Vec::new();

    dialog::check(trace, &mut findings);
    if !has_callees || trace.initial_request().is_none() {
        dialog::check_unsolicited(trace, &mut findings);
    }
    sequence::check(trace, &mut findings);
    response::check(trace, listeners, &mut findings);
    address::check(trace, listeners, &mut findings);
    session::check(trace, &mut findings);

    findings.sort_by_key(|finding| finding.at);
    findings
}
