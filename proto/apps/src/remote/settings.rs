//! What the calls of one remote application go by. Must not know where that application is.

use std::time::Duration;

use regex_lite::Regex;

/// Of `[app.NAME]`, what concerns a call. The same at every member.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Its name in routes and records.
    pub name: &'static str,
    /// How long one try may take.
    pub timeout: Duration,
    /// How long an event waits for its answer before `fallback` is done.
    pub patience: Duration,
    /// A `do` list, as JSON.
    pub fallback: Option<String>,
    /// What plays to who waits.
    pub hold: Option<String>,
    /// How long a call lives without a leg.
    pub legless: Duration,
    /// Patterns of which a target has to match one; none: any target.
    pub dial_to: Vec<Regex>,
    /// Whether there are media engines.
    pub media: bool,
    /// Whether somebody takes recordings.
    pub recordings: bool,
}

impl Settings {
    pub(super) fn may_dial(&self, target: &str) -> bool {
        self.dial_to.is_empty() || self.dial_to.iter().any(|one| one.is_match(target))
    }
}
