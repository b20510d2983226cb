//! The output of the observer.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::exemption::Exemption;

/// A check. Each variant is named after the violation and documents the requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// An answered call serves requests on every leg until it is ended.
    RequestFailed,
    /// An answered call never gets a 481.
    DialogUnknown,
    /// The cluster ends an answered call only on request.
    CallDropped,
    /// The CSeq numbers that an endpoint receives in a dialog rise (RFC 3261 12.2.1.1).
    CSeqNotRising,
    /// Every 2xx to an INVITE gets its ACK (RFC 3261 13.2.2.4).
    AckMissing,
    /// A relayed INFO that was confirmed is delivered, and only once.
    InfoMiscounted,
    /// An INVITE fails with a server error or a timeout only if its callee causes that.
    SetupFailed,
    /// An INVITE that was answered gets no other final response.
    SecondFinalResponse,
    /// A callee is not called again after the call was answered.
    CalleeRingsAgain,
    /// Once the cluster has recovered, all legs of a call have ended or none has.
    LegLeftBehind,
    /// Once the cluster has recovered, it lists exactly the calls that have not ended.
    ListDisagrees,
    /// A call that has ended has a CDR.
    CdrMissing,
    /// A call has one CDR `id` with identical copies. Only a call that both sides of a partition
    /// served may have a correction, which has a higher `revision`.
    CdrsConflict,
    /// The billed time is within 1 s of the time from the answer until a node received the BYE.
    BilledTimeWrong,
    /// Once the cluster has recovered, a call has one bot connection, and none after its end.
    BotConnectionsWrong,
    /// A registered phone can be called.
    RegistrationLost,
    /// The status is not ok during a fault, and is ok once the cluster has recovered.
    StatusWrong,

    // The rules for messages. They come last, because `is_message_rule` compares variants.
    /// Every datagram from the cluster is a SIP message or a keep-alive.
    NotSip,
    /// Datagrams come from listeners of the cluster.
    UnknownSource,
    /// Every response but 100 has a To tag (RFC 3261 8.2.6.2).
    ToTagMissing,
    /// The tags of a dialog never change (RFC 3261 8.2.6.2, 12.2).
    TagChanged,
    /// The cluster gives each new request of a dialog a higher CSeq number (RFC 3261 12.2.1.1).
    CSeqReused,
    /// The RSeq numbers of an INVITE are consecutive, and each has one status (RFC 3262 3, 4).
    RSeqWrong,
    /// The `o=` version rises by one if the SDP changes, and otherwise stays (RFC 3264 8).
    SdpVersionWrong,
    /// A retransmitted request is byte-identical (RFC 3261 17).
    RetransmissionDiffers,
    /// An ACK has the CSeq number of an INVITE of its side (RFC 3261 13.2.2.4).
    AckCSeqWrong,
    /// A transaction has one final response, and its retransmissions are byte-identical. Only
    /// Contact may differ, if another node sends it or its node has failed (`SIP.md` S1.1, S1.2).
    FinalResponseDiffers,
    /// No new BYE follows a BYE that has received a response.
    SecondBye,
    /// No other new request is sent in a terminated dialog.
    RequestAfterEnd,
    /// Contact is present where it is required, and names the listener that sent the message
    /// (`SIP.md` S1.1).
    ContactWrong,
    /// Via sent-by names the listener that sent the request (`SIP.md` S1.1).
    SentByWrong,
    /// A response goes to the request's source address, and comes from the request's destination
    /// unless that node is dead (RFC 3581 4, `SIP.md` S1.3).
    ResponsePathWrong,
    /// A response copies Via, From, To, Call-ID and CSeq from the request (RFC 3261 8.2.6.2).
    FieldNotCopied,
    /// `rport` and `received` give the request's source address (RFC 3581 4).
    RportMissing,
    /// Every message from the cluster belongs to a transaction or dialog of the endpoint, or is an
    /// initial request that the endpoint expects.
    Stray,
    /// The endpoint's offer is answered with as many media lines (RFC 3264 6), at the latest in the
    /// 2xx, or in the ACK if the offer was in the 2xx (RFC 3261 13.2.1).
    AnswerMissing,
    /// Only methods and extensions that the endpoint supports are used (RFC 3261 8.2.1, 8.2.2.3).
    NotAllowed,
    /// A redirection or rejection has the header field that its status code requires (RFC 3261 20,
    /// 21).
    FieldMissing,
    /// A 503 has Retry-After, unless it may report the failure of a callee. That failure does not
    /// mean that the cluster is unavailable (RFC 3261 21.5.4).
    RetryAfterMissing,
}

impl Check {
    /// Whether this is a rule for the messages of one Call-ID. Such a rule holds whatever the
    /// endpoints do. The other checks expect endpoints that respond and complete their calls.
    #[must_use]
    pub fn is_message_rule(self) -> bool {
        self >= Self::NotSip
    }
}

/// One failure of a check that no exemption covers. A call has at most one for each check.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The check that failed.
    pub check: Check,
    /// When it failed.
    pub at: Duration,
    /// The Call-ID of the call's first leg. It is empty if the violation belongs to no call.
    pub call: String,
    /// What was observed.
    pub text: String,
    /// The messages, CDRs and faults of the call, one per line. Only the first
    /// [`Report::HISTORIES`] violations of each check have a history.
    pub history: String,
}

/// The result of all checks.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Report {
    /// The number of calls.
    pub calls: usize,
    /// The number of calls that were answered.
    pub answered: usize,
    /// The number of requests that endpoints sent in answered calls.
    pub requests: usize,
    /// The number of checks that have not passed yet, but whose time limit has not expired either.
    /// A test can stop waiting when this is 0.
    pub undecided: usize,
    /// The violations, in chronological order.
    pub violations: Vec<Violation>,
    /// How often each exemption was used, counted once per call and check.
    pub exemptions: BTreeMap<Exemption, usize>,
    /// The exemption of each call that has failed [`Check::CallDropped`], by its first Call-ID.
    pub excused_drops: BTreeMap<String, Exemption>,
}

impl Report {
    /// How many violations of each check have a history.
    pub const HISTORIES: usize = 3;

    /// Whether there is no violation.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.violations.is_empty()
    }

    /// Asserts that there is no violation.
    ///
    /// # Panics
    /// If there is one.
    #[track_caller]
    pub fn assert_clean(&self) {
        assert!(self.is_clean(), "{self}");
    }

    /// The number of violations of each check that failed.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<Check, usize> {
        let mut counts = BTreeMap::new();
        for violation in &self.violations {
            *counts.entry(violation.check).or_default() += 1;
        }
        counts
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, check) = (self.at.as_secs_f64(), self.check);
        write!(f, "{check:?} at {at:.3} s {}: {}", self.call, self.text)
    }
}

/// Shows the counts and the first history of each check. `{:#}` shows all histories.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = if f.alternate() { Self::HISTORIES } else { 1 };
        for check in self.counts().into_keys() {
            let mut violations: Vec<_> = self
                .violations
                .iter()
                .filter(|violation| violation.check == check)
                .collect();
            violations.sort_by_key(|violation| violation.history.is_empty());
            for violation in violations.into_iter().take(shown) {
                writeln!(f, "{violation}\n{}", violation.history)?;
            }
        }
        writeln!(
            f,
            "{} calls, {} answered, {} requests in dialogs, {} checks undecided",
            self.calls, self.answered, self.requests, self.undecided
        )?;
        writeln!(f, "exemptions: {:?}", self.exemptions)?;
        write!(f, "violations: {:?}", self.counts())
    }
}
