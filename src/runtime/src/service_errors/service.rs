//! Identifies what has failed: the kind of service, and its URL, file or task function.

use std::fmt::Display;
use std::sync::Arc;

/// The length to which a target is truncated.
const TARGET_CHARS_MAX: usize = 200;

/// The purpose for which the node uses a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceKind {
    Application,
    Routing,
    Users,
    RegistrationEvents,
    Push,
    Prompt,
    Recording,
    Stream,
    Cdr,
    PeriodicTask,
    Task,
    Hep,
    Otlp,
    Speech,
    Storage,
}

impl ServiceKind {
    #[cfg(feature = "server")]
    pub(super) const ALL: [Self; 15] = [
        Self::Application,
        Self::Routing,
        Self::Users,
        Self::RegistrationEvents,
        Self::Push,
        Self::Prompt,
        Self::Recording,
        Self::Stream,
        Self::Cdr,
        Self::PeriodicTask,
        Self::Task,
        Self::Hep,
        Self::Otlp,
        Self::Speech,
        Self::Storage,
    ];

    /// Returns the name in metrics, logs and JSON.
    pub const fn name(self) -> &'static str {
        self.name_and_description().0
    }

    const fn name_and_description(self) -> (&'static str, &'static str) {
        match self {
            Self::Application => ("application", "event delivery"),
            Self::Routing => ("routing", "the routing webhook"),
            Self::Users => ("users", "the user lookup"),
            Self::RegistrationEvents => ("registration_events", "the registration webhook"),
            Self::Push => ("push", "the push request"),
            Self::Prompt => ("prompt", "the prompt"),
            Self::Recording => ("recording", "the recording upload"),
            Self::Stream => ("stream", "the audio stream"),
            Self::Cdr => ("cdr", "CDR delivery"),
            Self::PeriodicTask => ("periodic_task", "the periodic task"),
            Self::Task => ("task", "the task"),
            Self::Hep => ("hep", "the HEP export"),
            Self::Otlp => ("otlp", "the OTLP export"),
            Self::Speech => ("speech", "speech recognition"),
            Self::Storage => ("storage", "a request to the storage"),
        }
    }
}

/// One URL, file or task function, used for one purpose.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Service {
    pub(crate) kind: ServiceKind,
    pub(super) target: Arc<str>,
    /// The subject of the sentence that describes a failure.
    description: &'static str,
    /// Invalid responses are tracked apart from failed requests, because the request that brings an
    /// invalid response has succeeded.
    is_invalid_response: bool,
}

impl Service {
    /// Creates a service. If `target` is a URL, its user, password and query are left out.
    pub fn new(kind: ServiceKind, target: &dyn Display) -> Self {
        let mut target = target.to_string();
        if let Some((scheme, rest)) = target.split_once("://") {
            let rest = rest.split(['?', '#']).next().unwrap_or_default();
            let authority = rest.split('/').next().unwrap_or_default();
            let host_at = authority.rfind('@').map_or(0, |at| at + 1);
            target = format!("{scheme}://{}", &rest[host_at..]);
        }

        Self {
            kind,
            target: printable(&target, TARGET_CHARS_MAX).into(),
            description: kind.name_and_description().1,
            is_invalid_response: false,
        }
    }

    /// Returns a service of the same kind and target, whose failures are described differently.
    pub fn described_as(self, description: &'static str) -> Self {
        Self {
            description,
            ..self
        }
    }

    /// Returns the service under which the invalid responses of this one are reported.
    pub fn invalid_responses(mut self) -> Self {
        self.is_invalid_response = true;
        self
    }

    /// Returns a sentence, without its full stop, that names the target once.
    pub(super) fn describe(&self, error: &str) -> String {
        let description = self.description;
        let target = &*self.target;

        if self.is_invalid_response && self.kind == ServiceKind::Stream {
            format!("a message from {target} was ignored: {error}")
        } else if self.is_invalid_response {
            format!("{description} failed: {target} returned an invalid response: {error}")
        } else if error.contains(target) {
            format!("{description} failed: {error}")
        } else {
            format!("{description} failed: {target}: {error}")
        }
    }
}

/// Truncates `text` and escapes the characters that are not printable. Quotes and backslashes stay,
/// so that text that is already escaped does not change.
pub(super) fn printable(text: &str, chars_max: usize) -> String {
    let mut shown = String::new();
    let mut rest = text.chars();
    for character in rest.by_ref().take(chars_max) {
        match character {
            '"' | '\'' | '\\' => shown.push(character),
            _ => shown.extend(character.escape_debug()),
        }
    }

    if rest.next().is_some() {
        shown.push_str("..");
    }
    shown
}
