//! What a node says that has read its files anew.

use serde::{Deserialize, Serialize};

use super::Certificate;

/// Answer to `POST /v1/reload`: the asked node alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloaded {
    /// Its name.
    pub name: String,
    /// What it shows from now on.
    pub certificates: Vec<Certificate>,
    /// How many users have a password there; none: nobody is asked for one.
    #[serde(default)]
    pub users: Option<usize>,
    /// Secrets of applications, tokens and certificate of the API.
    #[serde(default)]
    pub files: Vec<String>,
    /// Settings that differ from those before, and hold from now on: `[[route]]`, `[limits] calls`.
    #[serde(default)]
    pub changed: Vec<String>,
    /// Those that differ from what the node runs with, and hold only after a restart.
    #[serde(default)]
    pub restart: Vec<String>,
}
