//! What is counted of one application at this member. Plain numbers; must not know how they are
//! shown.

use std::collections::BTreeMap;
use std::time::Duration;

use super::health::{Fault, Tried};
use crate::apps::remote::errands::Verdict;

#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    /// By outcome.
    pub(crate) tries: BTreeMap<&'static str, u64>,
    pub(crate) events: BTreeMap<&'static str, u64>,
    /// What the answered tries have taken together.
    pub(crate) answering: Duration,
}

/// The same with what is so just now.
#[derive(Clone, Debug, Default)]
pub(crate) struct Figures {
    pub(crate) app: &'static str,
    pub(crate) tally: Tally,
    pub(crate) asked: usize,
    pub(crate) waiting: usize,
    pub(crate) urls_down: usize,
    pub(crate) workers: usize,
}

impl Tally {
    pub(super) fn note_try(&mut self, tried: &Tried, took: Duration) {
        let outcome = match tried {
            Tried::Answered(_) => {
                self.answering += took;
                "answered"
            }
            Tried::Bug(_) => "bug",
            Tried::Failed(Fault::Gone | Fault::Away, _) => "away",
            Tried::Failed(Fault::Broke | Fault::Erred, _) => "failed",
            Tried::Failed(Fault::Misdirected, _) => "misdirected",
            Tried::Failed(Fault::Late, _) => "late",
        };
        *self.tries.entry(outcome).or_default() += 1;
    }

    pub(super) fn note_verdict(&mut self, verdict: &Verdict) {
        let outcome = match verdict {
            Verdict::Answered(_) => "answered",
            Verdict::Bug(_) => "bug",
            Verdict::Later(_) => "postponed",
            Verdict::Overloaded => "overloaded",
        };
        *self.events.entry(outcome).or_default() += 1;
    }
}
