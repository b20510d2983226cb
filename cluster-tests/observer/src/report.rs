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
}

/// One failure of a check that no exemption covers. A call has at most one for each check.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The check that failed.
    pub check: Check,
    /// When it failed.
    pub at: Duration,
    /// The Call-ID of the call's first leg. It is empty for [`Check::StatusWrong`].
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
            let violations = self.violations.iter();
            let mut violations: Vec<_> = violations.filter(|one| one.check == check).collect();
            violations.sort_by_key(|one| one.history.is_empty());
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
