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
        let mut active = judge.faults.during(at, at);
        let overdue = active.find(|it| it.fault != Fault::Other && it.began + DETECTION_TIME <= at);
        let text = match overdue {
            Some(period) if ok => {
                let (fault, began) = (&period.fault, period.began);
                Some(format!(
                    "the status is ok during {fault:?} since {began:.3?}"
                ))
            }
            None if !ok && at >= RECOVERY_TIME && judge.faults.is_calm(at) => {
                Some("the status is not ok, although there is no fault".to_owned())
            }
            _ => None,
        };
        let is_new = !std::mem::replace(&mut was_wrong, text.is_some());
        if let Some(text) = text.filter(|_| is_new) {
            judge.report.violations.push(Violation {
                check: Check::StatusWrong,
                at,
                call: String::new(),
                text,
                history: String::new(),
            });
        }
    }
    judge.report.undecided += usize::from(!was_wrong && matches!(statuses, [.., (_, false)]));
}
