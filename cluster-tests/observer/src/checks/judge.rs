//! Decides whether a failed check is a violation or is excused, and builds the report.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::call::Call;
use crate::event::Fault;
use crate::exemption::Exemption;
use crate::faults::Faults;
use crate::leg::TRANSACTION_TIMEOUT;
use crate::observer::Settings;
use crate::report::{Check, Report, Violation};
use crate::wire::Listeners;

/// A failed check.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) check: Check,
    pub(super) at: Duration,
    pub(super) text: String,
    /// The exemption that the check found for this failure.
    pub(super) exemption: Option<Exemption>,
}

/// The context of the checks and their results so far.
#[derive(Debug)]
pub(crate) struct Judge<'a> {
    pub(super) settings: &'a Settings,
    pub(super) faults: &'a Faults,
    pub(super) listeners: &'a Listeners,
    pub(super) taps_nodes: bool,
    pub(super) now: Duration,
    pub(super) report: Report,
    /// The time and exemption of an excused failure that ended a dialog of the current call.
    excused_end: Option<(Duration, Exemption)>,
    /// The results that the current call already has.
    counted: Vec<(Check, Option<Exemption>)>,
    histories: BTreeMap<Check, usize>,
}

impl<'a> Judge<'a> {
    pub(crate) fn new(
        settings: &'a Settings,
        faults: &'a Faults,
        listeners: &'a Listeners,
        taps_nodes: bool,
        now: Duration,
    ) -> Self {
        Self {
            settings,
            faults,
            listeners,
            taps_nodes,
            now,
            report: Report::default(),
            excused_end: None,
            counted: Vec::new(),
            histories: BTreeMap::new(),
        }
    }

    pub(super) fn begin_call(&mut self, call: &Call<'_>) {
        self.report.calls += 1;
        self.report.answered += usize::from(call.answered().is_some());
        self.excused_end = None;
        self.counted.clear();
    }

    /// Records a failure as a violation, or counts its exemption.
    pub(super) fn fail(&mut self, call: &Call<'_>, failure: Failure) {
        let Failure { check, at, .. } = failure;
        let inherited = self.excused_end.filter(|(since, _)| *since <= at);
        let last = call.ended().map_or(at, |end| end + TRANSACTION_TIMEOUT);
        let exemption = (failure.exemption)
            .or(inherited.map(|(_, exemption)| exemption))
            .or_else(|| self.state_lost(call.began, at.min(last)))
            .or_else(|| {
                let setup_end = call.answered().map_or(at, |answered| answered.min(at));
                let exemption = self.power_cut(call.began, setup_end);
                exemption.filter(|_| check != Check::RegistrationLost)
            })
            .filter(|exemption| self.grants(*exemption, check));

        if self.counted.contains(&(check, exemption)) {
            return;
        }
        self.counted.push((check, exemption));
        if let Some(exemption) = exemption {
            *self.report.exemptions.entry(exemption).or_default() += 1;
            if check == Check::CallDropped {
                let call_id = call.legs[0].call_id.clone();
                self.report.excused_drops.insert(call_id, exemption);
            }
            return;
        }
        let histories = self.histories.entry(check).or_default();
        *histories += 1;
        let history = (*histories <= Report::HISTORIES).then(|| call.history(self.faults));
        self.report.violations.push(Violation {
            check,
            at,
            call: call.legs[0].call_id.clone(),
            text: failure.text,
            history: history.unwrap_or_default(),
        });
    }

    /// Whether the current call has failed `check`, with or without an exemption.
    pub(super) fn has_failed(&self, check: Check) -> bool {
        self.counted.iter().any(|(failed, _)| *failed == check)
    }

    /// Whether the settings let this exemption excuse a failure of `check`.
    pub(super) fn grants(&self, exemption: Exemption, check: Check) -> bool {
        // A callee can get a CANCEL whose INVITE the failed owner has never sent.
        let concerns_setup =
            check == Check::SetupFailed || (check == Check::Stray && self.settings.has_callees);
        if self.settings.is_strict && !concerns_setup {
            return false;
        }
        !self.settings.is_one_fault || exemption.applies_to_one_fault()
    }

    /// Records a failure after which an endpoint gives up its dialog. The cluster may not learn of
    /// that, so an exemption for the failure also covers the rest of the call.
    pub(super) fn fail_and_end(&mut self, call: &Call<'_>, failure: Failure) {
        let excused = failure.exemption.map(|exemption| (failure.at, exemption));
        self.excused_end = self.excused_end.into_iter().chain(excused).min();
        self.fail(call, failure);
    }

    /// Records that a condition which arose at `since` still held at `until`, or still holds. That
    /// is a failure if the cluster had time to recover in between.
    pub(super) fn fail_if_recovered(
        &mut self,
        call: &Call<'_>,
        check: Check,
        since: Duration,
        until: Option<Duration>,
        text: &str,
    ) {
        let at = until.unwrap_or(self.now);
        if self.faults.recovered_between(since, at) {
            let failure = Failure {
                check,
                at,
                text: format!("{text} since {since:.3?}"),
                exemption: None,
            };
            self.fail(call, failure);
        } else if until.is_none() {
            self.report.undecided += 1;
        }
    }

    /// The exemption for state that existed from `from` to `to`, if a fault may have destroyed it.
    pub(super) fn state_lost(&self, from: Duration, to: Duration) -> Option<Exemption> {
        let mut periods = self.faults.during(from, to);
        periods.find_map(|period| match period.fault {
            Fault::Excessive => Some(Exemption::TooManyFaults),
            Fault::Outage => Some(Exemption::AllNodesDown),
            _ => None,
        })
    }

    /// The exemption for a transaction that was open from `from` to `to`, if the power was cut.
    pub(super) fn power_cut(&self, from: Duration, to: Duration) -> Option<Exemption> {
        let mut periods = self.faults.during(from, to);
        let is_cut = periods.any(|period| period.fault == Fault::PowerCut);
        is_cut.then_some(Exemption::OpenDuringPowerCut)
    }

    /// The exemption for a call that two sides of a partition served between `from` and `to`.
    pub(super) fn both_sides_served(
        &self,
        call: &Call<'_>,
        from: Duration,
        to: Duration,
    ) -> Option<Exemption> {
        let mut periods = self.faults.affecting(from, to);
        let served = periods.any(|period| call.was_served_by_both_sides(period));
        (served && !self.settings.is_one_fault).then_some(Exemption::BothSidesServed)
    }

    /// The exemption for a call whose endpoint replied to the wrong side of a partition that
    /// lasted at some time between `from` and `to`.
    pub(super) fn misrouted(
        &self,
        call: &Call<'_>,
        from: Duration,
        to: Duration,
    ) -> Option<Exemption> {
        let mut periods = self.faults.affecting(from, to);
        let is_misrouted = periods.any(|period| call.has_reply_at_other_side(period));
        (is_misrouted && !self.settings.is_one_fault).then_some(Exemption::ReplyReachedOtherSide)
    }

    /// Whether any fault affected the cluster between `from` and `to`.
    pub(super) fn is_disturbed(&self, from: Duration, to: Duration) -> bool {
        self.faults.affecting(from, to).next().is_some()
    }

    pub(crate) fn into_report(mut self) -> Report {
        self.report.violations.sort_by_key(|violation| violation.at);
        self.report
    }
}
