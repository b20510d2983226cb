//! The per-call settings of a webhook application.

use std::time::Duration;

use regex_lite::Regex;
use serde::{Deserialize, Serialize};

use crate::routing::dialler::rights::{ChosenBy, Target};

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
    /// A target must match one of these patterns. If empty, the application itself may dial any
    /// target, and no other party may.
    pub dial_to: Vec<Regex>,
    /// Whether media engines are configured.
    pub media: bool,
    /// Whether a destination for recordings is configured.
    pub recordings: bool,
}

/// Where the target of a `dial` or a `transfer` command comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TargetAuthor {
    #[default]
    Application,
    /// A TwiML document that a client has supplied through a listener other than loopback.
    ApiClient,
}

impl Settings {
    /// Returns the From URI of an INVITE that has no caller to present.
    pub(super) fn default_from(&self) -> String {
        format!("sip:{}@callring.invalid", self.name)
    }

    /// Returns the target of a command, with the rights of its author.
    pub(super) fn target<'a>(&'a self, uri: &'a str, author: TargetAuthor) -> Target<'a> {
        let dial_to = &self.dial_to;
        let chosen_by = match author {
            TargetAuthor::Application => ChosenBy::Application { dial_to },
            TargetAuthor::ApiClient => ChosenBy::ApiClient { dial_to },
        };
        Target::new(uri, chosen_by)
    }
}
