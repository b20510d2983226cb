//! Runs a node as a process, with the built-in applications or those of an embedding program: its
//! configuration, credentials, logging, admin interface, signal handling and systemd integration.

mod admin_access;
mod credentials;
mod flags;
mod lifecycle;
pub(crate) mod log;
mod reload;
mod startup_check;
mod stream_wait;
mod systemd;

use std::io::{ErrorKind, Write as _};

pub(crate) use self::flags::{Settings, read};
pub(crate) use self::lifecycle::{NodeArgs, run as node};
pub(crate) use self::startup_check::check_startup;
use crate::config::Embedded;

/// The program that this process runs: `callring`, or one that embeds its own application.
pub(crate) struct Executable {
    pub(crate) name: &'static str,
    /// The version of an embedding program, if it states one.
    pub(crate) version: Option<&'static str>,
    pub(crate) embedded: Option<Embedded>,
}

impl Executable {
    pub(crate) const CALLRING: Self = Self {
        name: "callring",
        version: None,
        embedded: None,
    };

    /// Returns what follows the name of an embedding program in its `--version`.
    pub(crate) fn full_version(&self) -> String {
        let release = concat!("(callring ", env!("BUILD_VERSION"), ")");
        match self.version {
            Some(version) => format!("{version} {release}"),
            None => release.to_owned(),
        }
    }

    /// Returns the version that the node advertises to the other members.
    fn advertised_version(&self) -> String {
        match self.version {
            Some(_) => format!("{} {}", self.name, self.full_version()),
            None => env!("BUILD_VERSION").to_owned(),
        }
    }
}

/// Prints a line to stdout. A closed pipe is not an error.
fn print_line(line: &str) -> Result<(), String> {
    let mut out = std::io::stdout().lock();
    match writeln!(out, "{line}").and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(format!("cannot write to stdout: {error}"))
        }
        _ => Ok(()),
    }
}
