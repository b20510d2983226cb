//! A snapshot of the environment, taken at startup. No other module reads the environment: each
//! receives an [`Env`], so tests can supply their own.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use callring_runtime::config_reader::nearest;
use callring_webhooks::http_client_config::is_proxy_variable;

/// The variables that configure a node, besides those of the declared keys.
const NODE_VARIABLES: [&str; 3] = ["CALLRING_CONFIG", "CALLRING_SIP", "CALLRING_TOKEN"];
/// The variables of client commands, the log and the state directory.
const OTHER_VARIABLES: [&str; 7] = [
    "CALLRING_ADMIN",
    "CALLRING_ADMIN_CA",
    "CALLRING_ADMIN_TOKEN",
    "CALLRING_LOG",
    "CALLRING_LOG_FORMAT",
    "CALLRING_SIP_PASSWORD",
    "CALLRING_STATE",
];

/// systemd sets this variable for a unit with `LogsDirectory=`, as a list separated by colons.
const LOGS_DIRECTORY: &str = "LOGS_DIRECTORY";

/// Returns the names of the variables that configure a node.
fn node_variables() -> impl Iterator<Item = &'static str> {
    let declared = super::keys::all().filter_map(|key| key.variable);
    declared.chain(NODE_VARIABLES)
}

/// Returns the names of all variables that callring defines.
pub(super) fn variables() -> Vec<&'static str> {
    node_variables().chain(OTHER_VARIABLES).collect()
}

/// The variables that begin with `CALLRING_`, those that configure HTTP proxies, and
/// `LOGS_DIRECTORY`.
#[derive(Clone, Default)]
pub struct Env(BTreeMap<String, String>);

impl fmt::Debug for Env {
    /// Prints only the names, because a value may be a token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Env {
    /// Reads the process's environment.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "the only reader")]
    pub fn of_process() -> Self {
        let mut variables = BTreeMap::new();
        for (name, value) in std::env::vars_os() {
            if let Ok(name) = name.into_string()
                && (name.starts_with("CALLRING_")
                    || is_proxy_variable(&name)
                    || name == LOGS_DIRECTORY)
            {
                variables.insert(name, value.to_string_lossy().into_owned());
            }
        }
        Self(variables)
    }

    /// Builds an environment from names and values.
    pub fn from_pairs<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        Self(
            pairs
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
        )
    }

    /// The value of a variable; an empty one counts as absent.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        debug_assert!(
            variables().contains(&name),
            "{name} is not in the list of variables"
        );

        self.0
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns the directory for the files that the node keeps over a restart.
    pub(crate) fn state_directory(&self) -> Option<&Path> {
        self.get("CALLRING_STATE").map(Path::new)
    }

    /// Returns the directory in which the node with this name spools recordings.
    pub(super) fn recording_spool(&self, node: &str) -> PathBuf {
        let user = rustix::process::geteuid().as_raw();
        match self.state_directory() {
            Some(state) => state.join("recordings"),
            None => std::env::temp_dir().join(format!("callring-recordings-{user}-{node}")),
        }
    }

    /// Returns the directory for the CDR file.
    pub(super) fn log_directory(&self) -> Option<&Path> {
        let mut directories = self.0.get(LOGS_DIRECTORY)?.split(':');
        directories.find(|path| !path.is_empty()).map(Path::new)
    }

    /// Returns the proxy variables that are not empty, with their values.
    pub(super) fn proxy_variables(&self) -> Vec<(String, String)> {
        self.0
            .clone()
            .into_iter()
            .filter(|(name, value)| is_proxy_variable(name) && !value.is_empty())
            .collect()
    }

    /// Whether any variable configures a node, as opposed to a client command, the log or the state
    /// directory.
    #[must_use]
    pub fn has_settings(&self) -> bool {
        node_variables().any(|name| self.get(name).is_some())
    }

    /// Returns a warning for each unknown `CALLRING_` variable.
    ///
    /// `CALLRING_SERVICE_*` and `CALLRING_PORT*` are ignored, because Kubernetes sets them for a
    /// service named callring.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let known = variables();
        let unknown = self.0.keys().filter(|name| {
            name.starts_with("CALLRING_")
                && !known.contains(&name.as_str())
                && !name.starts_with("CALLRING_SERVICE_")
                && !name.starts_with("CALLRING_PORT")
        });

        unknown
            .map(|name| match nearest(name, &known) {
                Some(near) => {
                    format!("{name} is set, but is not a callring variable; did you mean {near}?")
                }
                None => format!("{name} is set, but is not a callring variable"),
            })
            .collect()
    }
}
