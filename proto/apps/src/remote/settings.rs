//! The per-call settings of a webhook application.

use std::time::Duration;

use callring_app::Callee;
use regex_lite::Regex;

/// The part of `[app.NAME]` that affects calls. It must be the same on every member.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The application's name in routes and records.
    pub name: &'static str,
    /// The timeout of one delivery attempt.
    pub timeout: Duration,
    /// How long an event waits for a response before `fallback` runs.
    pub patience: Duration,
    /// The `do` list, as JSON, that runs when the application does not respond.
    pub fallback: Option<String>,
    /// The prompt that plays to a waiting party.
    pub hold: Option<String>,
    /// How long a call may continue without a leg.
    pub legless: Duration,
    /// A target must match one of these patterns. If empty, any target is allowed.
    pub dial_to: Vec<Regex>,
    /// Whether media engines are configured.
    pub media: bool,
    /// Whether a destination for recordings is configured.
    pub recordings: bool,
}

impl Settings {
    pub(super) fn may_dial(&self, target: &str) -> bool {
        // The host follows the first `@`, but a pattern for the host also matches after another.
        let is_ambiguous = Callee::of(target).is_none() && target.matches('@').count() > 1;
        let is_listed = self.dial_to.iter().any(|pattern| pattern.is_match(target));
        self.dial_to.is_empty() || is_listed && !is_ambiguous
    }
}
