//! Judges the broken rules for messages, and decides which of them a fault excuses.

use super::judge::{Failure, Judge};
use crate::call::Call;
use crate::event::Fault;
use crate::exemption::Exemption;
use crate::leg::Leg;
use crate::report::{Check, Violation};
use crate::wire::{self, Finding};

pub(super) fn check(judge: &mut Judge<'_>, call: &Call<'_>) {
    for leg in &call.legs {
        for finding in findings(judge, leg) {
            let failure = Failure {
                check: finding.check,
                at: finding.at,
                text: finding.text.clone(),
                exemption: exemption(judge, call, finding),
            };
            judge.fail(call, failure);
        }
    }
}

/// Judges a Call-ID without a dialog of a call, such as that of a registration.
pub(crate) fn check_leg_without_call(judge: &mut Judge<'_>, leg: &Leg) {
    let began = leg.trace.entries.first().map(|entry| entry.at);

    for finding in findings(judge, leg) {
        let began = began.unwrap_or(finding.at);
        let was_split = judge
            .faults
            .affecting(began, finding.at)
            .any(|period| matches!(period.fault, Fault::Split(_)));
        let exemption = if !compares_messages(finding.check) {
            None
        } else if was_split {
            Some(Exemption::BothSidesServed)
        } else {
            judge.state_lost(began, finding.at)
        };

        match exemption.filter(|exemption| judge.grants(*exemption, finding.check)) {
            Some(exemption) => *judge.report.exemptions.entry(exemption).or_default() += 1,
            None => {
                let violation = violation(finding, &leg.call_id);
                judge.report.violations.push(violation);
            }
        }
    }
}

/// Reports the datagrams that belong to no Call-ID. Nothing excuses them.
pub(crate) fn check_datagrams(judge: &mut Judge<'_>, findings: &[Finding]) {
    let violations = findings.iter().map(|finding| violation(finding, ""));
    judge.report.violations.extend(violations);
}

fn findings<'a>(judge: &Judge<'_>, leg: &'a Leg) -> &'a [Finding] {
    leg.findings
        .get_or_init(|| wire::check(&leg.trace, judge.listeners, judge.settings.has_callees))
}

fn violation(finding: &Finding, call_id: &str) -> Violation {
    Violation {
        check: finding.check,
        at: finding.at,
        call: call_id.to_owned(),
        text: finding.text.clone(),
        history: String::new(),
    }
}

/// Whether the rule compares a message with an earlier one. Only such a rule can be broken by two
/// owners that each behave correctly.
const fn compares_messages(check: Check) -> bool {
    matches!(
        check,
        Check::TagChanged
            | Check::RetransmissionDiffers
            | Check::FinalResponseDiffers
            | Check::CSeqReused
            | Check::RSeqWrong
            | Check::SdpVersionWrong
            | Check::SecondBye
            | Check::RequestAfterEnd
    )
}

fn exemption(judge: &Judge<'_>, call: &Call<'_>, finding: &Finding) -> Option<Exemption> {
    if !compares_messages(finding.check) {
        return None;
    }

    judge.both_sides_served(call, call.began, finding.at)
}
