//! The wire checker: verifies the cluster's SIP traffic against the RFC rules that peers rely on
//! and against `SIP.md` S1.1. It uses only the captures of the test's user agents, and does not
//! know what the test intended.

mod address;
mod dialog;
mod observed;
mod parsed_capture;
mod response;
mod session;

use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use callring::demo::capture::Capture;

use parsed_capture::ParsedCapture;

/// A node's SIP listener, as seen on the wire.
#[derive(Clone, Debug)]
pub struct Listener {
    /// The node's name, for reports.
    pub node: String,
    /// The address its datagrams come from.
    pub address: SocketAddr,
    /// The `host:port` in its Contact and Via.
    pub advertised: String,
    /// When it was killed. From then on, another node may send on its behalf.
    pub down: Option<Instant>,
}

/// A rule of the wire checker. Each variant is named after the violation and documents the
/// requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rule {
    /// Every datagram is a SIP message or a keep-alive.
    NotSip,
    /// Datagrams come from listeners of the cluster.
    UnknownSource,
    /// Every response but 100 has a To tag (RFC 3261 8.2.6.2).
    ToTagMissing,
    /// A side's tag never changes (RFC 3261 8.2.6.2, 12.2).
    TagChanged,
    /// The cluster's new requests in a dialog have rising CSeq numbers (RFC 3261 12.2.1.1).
    CSeqNotRising,
    /// A retransmitted request is byte-identical (RFC 3261 17).
    RetransmitDiffers,
    /// An ACK has the CSeq number of an INVITE of its side (RFC 3261 13.2.2.4).
    AckCSeq,
    /// A transaction has one final response, and its retransmissions are byte-identical. Only
    /// Contact may differ, if another node sends it or its node has failed (`SIP.md` S1.1, S1.2).
    TwoFinals,
    /// No new BYE follows a BYE that has received a response.
    SecondBye,
    /// No other new request is sent in a terminated dialog.
    AfterEnd,
    /// Contact names the listener that sent the message (`SIP.md` S1.1).
    Contact,
    /// Via sent-by names the listener that sent the request (`SIP.md` S1.1).
    SentBy,
    /// A response goes to the request's source address, and comes from the request's destination
    /// unless that node is dead (RFC 3581 4, `SIP.md` S1.3).
    ResponsePath,
    /// A response copies Via, From, To, Call-ID and CSeq from the request (RFC 3261 8.2.6.2).
    NotCopied,
    /// `rport` and `received` give the request's source address (RFC 3581 4).
    RportMissing,
    /// Every received message belongs to one of our transactions or dialogs, or is an
    /// out-of-dialog OPTIONS request.
    Stray,
    /// An established call never receives a 481.
    Lost,
    /// The user agent's offer is answered with as many media lines (RFC 3264 6), at the latest in
    /// the 2xx, or in the ACK if the offer was in the 2xx (RFC 3261 13.2.1).
    NoAnswer,
    /// Only methods and extensions that the user agent supports are used (RFC 3261 8.2.1, 8.2.2.3).
    NotAllowed,
    /// A redirection or rejection has the header field that its status code requires (RFC 3261 20,
    /// 21).
    FieldMissing,
}

/// One violation of a rule.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The rule that was broken.
    pub rule: Rule,
    /// The time since the start of the capture.
    pub at: Duration,
    /// The Call-ID of the offending message.
    pub call_id: String,
    /// A description of the violation.
    pub text: String,
}

/// The result of checking one capture.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Verdict {
    /// The number of datagrams checked.
    pub datagrams: usize,
    /// The number of Call-IDs checked.
    pub dialogs: usize,
    /// The violations, in chronological order.
    pub violations: Vec<Violation>,
    /// The messages of the first call with a violation, one per line.
    pub ladder: String,
}

impl Verdict {
    /// Asserts that the capture follows all rules.
    ///
    /// # Panics
    /// If a rule was broken.
    pub fn expect_clean(&self) {
        assert!(self.violations.is_empty(), "{self}");
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            datagrams,
            dialogs,
            violations,
            ladder,
        } = self;
        let count = violations.len();
        write!(
            f,
            "referee: {datagrams} datagrams in {dialogs} dialogs, {count} violations"
        )?;
        for violation in violations.iter().take(20) {
            let Violation {
                rule,
                at,
                call_id,
                text,
            } = violation;
            write!(f, "\n  {at:.3?} {rule:?} in {call_id}: {text}")?;
        }
        if count > 20 {
            write!(f, "\n  ...")?;
        }
        if count > 0 {
            write!(f, "\nthe first of them in full:{ladder}")?;
        }
        Ok(())
    }
}

/// Checks one user agent's capture. `nodes` lists every listener that may have sent to it.
pub fn check_capture(capture: &Capture, nodes: &[Listener]) -> Verdict {
    let (parsed, mut violations) = ParsedCapture::new(capture, nodes);
    for trace in parsed.calls.values() {
        dialog::check(trace, &mut violations);
        observed::check(trace, &mut violations);
        response::check(&parsed, trace, &mut violations);
        address::check(&parsed, trace, &mut violations);
        session::check(trace, &mut violations);
    }
    violations.sort_by_key(|violation| violation.at);
    let first = violations.first().map(|violation| &violation.call_id);
    let trace = first.and_then(|call_id| parsed.calls.get(call_id));
    Verdict {
        datagrams: capture.packets.len(),
        dialogs: parsed.calls.len(),
        ladder: trace.map_or_else(String::new, |trace| parsed.ladder(trace)),
        violations,
    }
}

#[cfg(test)]
mod tests;
