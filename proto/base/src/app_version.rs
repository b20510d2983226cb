//! The name of an application together with the version of its state.

use std::fmt;
use std::sync::Arc;

/// An application and a version of the layout of its state. A member advertises those that it
/// writes, and a call's record has the one that wrote it. The text form is `name/version`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AppVersion {
    /// The application's name.
    pub name: Arc<str>,
    /// The version of its state.
    pub version: u16,
}

impl AppVersion {
    /// Pairs a name with a version.
    #[must_use]
    pub fn new(name: &str, version: u16) -> Self {
        Self {
            name: name.into(),
            version,
        }
    }

    /// Returns whether this is the application of `written`, in the same or a later version. A
    /// later one is expected to upgrade the state.
    #[must_use]
    pub fn supports(&self, written: &Self) -> bool {
        self.version >= written.version && self.name == written.name
    }
}

impl fmt::Display for AppVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.name, self.version)
    }
}
