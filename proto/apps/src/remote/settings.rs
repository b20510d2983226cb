//! The per-call settings of a webhook application.

use std::time::Duration;

use regex_lite::Regex;

use crate::dialler::rights::{ChosenBy, Target};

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
    /// Returns a target that the application has chosen.
    pub(super) fn target<'a>(&'a self, uri: &'a str) -> Target<'a> {
        let dial_to = &self.dial_to;
        Target::new(uri, ChosenBy::Application { dial_to })
    }
}
