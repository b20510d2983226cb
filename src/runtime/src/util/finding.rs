//! The result of a preflight check.

use serde::{Deserialize, Serialize};

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// No problem.
    Ok,
    /// The node would run, but the operator should review this.
    Warn,
    /// The node would not start, or could not serve calls.
    Fail,
}

impl Level {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Fail => "fail",
        }
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The severity.
    pub level: Level,
    /// The subject of the check, in a word or two.
    pub what: String,
    /// The result, and the remedy if one is needed.
    pub text: String,
}

impl Finding {
    #[doc(hidden)]
    pub fn new(level: Level, what: &str, text: impl Into<String>) -> Self {
        Self {
            level,
            what: what.into(),
            text: text.into(),
        }
    }

    #[doc(hidden)]
    pub fn ok(what: &str, text: impl Into<String>) -> Self {
        Self::new(Level::Ok, what, text)
    }

    #[doc(hidden)]
    pub fn warn(what: &str, text: impl Into<String>) -> Self {
        Self::new(Level::Warn, what, text)
    }

    #[doc(hidden)]
    pub fn fail(what: &str, text: impl Into<String>) -> Self {
        Self::new(Level::Fail, what, text)
    }
}
