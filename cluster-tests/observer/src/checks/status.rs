//! Checks the verdicts of `callring status` against the injected faults.

use std::time::Duration;

use super::judge::Judge;
use crate::event::Fault;
use crate::faults::{DETECTION_TIME, RECOVERY_TIME};
use crate::report::{Check, Violation};

/// Reports the first verdict of each series of wrong verdicts.
pub(crate) fn check_statuses(judge: &mut Judge<'_>, statuses: &[(Duration, bool)]) {
    let mut was_wrong = false;
    for &(at, ok) in statuses {
        let overdue = judge
            .faults
            .during(at, at)
            .find(|period| period.fault != Fault::Other && period.began + DETECTION_TIME <= at);
        let text = match overdue {
            Some(period) if ok => {
                let fault = &period.fault;
                let began = period.began;
                Some(format!(
                    "the status is ok during {fault:?} since {began:.3?}"
                ))
            }
            None if !ok && at >= RECOVERY_TIME && judge.faults.is_calm(at) => {
                Some("the status is not ok, although there is no fault".to_owned())
            }
            _ => None,
        };

        let is_new = !was_wrong;
        was_wrong = text.is_some();
        if is_new && let Some(text) = text {
            judge.report.violations.push(Violation {
                check: Check::StatusWrong,
                at,
                call: String::new(),
                text,
                history: String::new(),
            });
        }
    }

    // The cluster may still recover from a last verdict that is not ok.
    if !was_wrong && matches!(statuses, [.., (_, false)]) {
        judge.report.undecided += 1;
    }
}
