//! Judges the broken rules for messages, and decides which of them a fault excuses.

use std::time::Duration;

use callring_sip::Method;

use super::judge::{Failure, Judge};
use super::setup::early_failure;
use crate::call::Call;
use crate::event::Fault;
use crate::exemption::Exemption;
use crate::leg::Leg;
use crate::report::{Check, Violation};
use crate::wire::{self, Finding};

pub(super) fn check(judge: &mut Judge<'_>, call: &Call<'_>) {
    for leg in &call.legs {
        for finding in findings(judge, leg) {
            let is_irrelevant = match finding.check {
                // The 503 may report that no callee is available.
                Check::RetryAfterMissing => judge.settings.has_callees,
                // The check of the guarantee has judged the same response.
                Check::FinalResponseDiffers => judge.has_failed(Check::SecondFinalResponse),
                _ => false,
            };
            if is_irrelevant && finding.is_setup_response {
                continue;
            }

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
            needless_end(judge, finding, Duration::ZERO)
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
        .get_or_init(|| wire::check(&leg.trace, judge.listeners, judge.faults, judge.settings))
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
    if let Some(exemption) = needless_end(judge, finding, call.began) {
        return Some(exemption);
    }
    if !compares_messages(finding.check) {
        return None;
    }

    if let Some(exemption) = judge.both_sides_served(call, call.began, finding.at) {
        return Some(exemption);
    }
    if finding.is_stale_rejection && judge.is_disturbed(call.began, finding.at) {
        return Some(Exemption::StaleCopyRejected);
    }
    // A call that starts again from its INVITE has a new tag and new responses.
    if finding.is_setup_response {
        return early_failure(judge, call);
    }
    None
}

/// The exemption for a probe, CANCEL or BYE of a leg that does not exist, if a fault has occurred
/// since the call began.
fn needless_end(judge: &Judge<'_>, finding: &Finding, began: Duration) -> Option<Exemption> {
    let is_needless = matches!(
        (finding.check, &finding.request),
        (Check::SecondBye, _)
            | (Check::Stray, Some(Method::Bye | Method::Cancel))
            | (Check::RequestAfterEnd, Some(Method::Options))
    );
    let is_excused = is_needless && judge.is_disturbed(began, finding.at);
    is_excused.then_some(Exemption::LegEndedAgain)
}
