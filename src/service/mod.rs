//! Runs a node as a process, with a built-in application or your own. It provides the same
//! configuration, credentials, logging, admin interface, signal handling and systemd integration as
//! `callring node`.
//!
//! ```no_run
#![doc = include_str!("../../examples/digits.rs")]
//! ```

mod admin_access;
mod credentials;
mod flags;
mod lifecycle;
pub(crate) mod log;
mod reload;
mod startup_check;
mod systemd;

use std::hash::Hasher as _;
use std::io::{ErrorKind, Write as _};
use std::process::ExitCode;

use callring_proto::app::{App, Apps};
use callring_runtime::tasks::Tasks;
use clap::Parser as _;
use siphasher::sip::SipHasher24;

pub use self::flags::{Settings, read};
pub use self::lifecycle::NodeArgs;
pub use self::startup_check::{StartupReport, check_startup};
use crate::config::Env;

/// The applications and tasks of a program that embeds a node.
struct EmbeddedApps {
    apps: Apps,
    tasks: Tasks,
}

impl EmbeddedApps {
    /// Hashes the application names, so that members can detect that they run different
    /// applications.
    fn fingerprint(&self) -> u64 {
        let mut hash = SipHasher24::new_with_keys(0, 0);
        for name in self.apps.names() {
            hash.write(name.as_bytes());
            hash.write_u8(0);
        }
        hash.finish()
    }
}

/// Runs a node with `app`, as the whole of a program's `main`. Returns when the node has stopped.
///
/// The flags, variables and configuration file are those of `callring node`, except for the
/// application settings. `callring status` and all other commands work with it.
pub fn run(app: impl App) -> ExitCode {
    run_with(app, Tasks::builtin())
}

/// Like [`run`], with several applications or with your own tasks. [`Apps::quotas`] overrides the
/// call, memory and source limits in `[limits]`.
pub fn run_with(apps: impl Into<Apps>, tasks: Tasks) -> ExitCode {
    /// Run a callring node with this program's application
    #[derive(clap::Parser)]
    struct Program {
        #[command(flatten)]
        node: NodeArgs,
    }

    let program = Program::parse();
    let embedded = EmbeddedApps {
        apps: apps.into(),
        tasks,
    };

    match lifecycle::run(&program.node, Some(embedded), &Env::of_process()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            // If stderr fails, there is nowhere else to report it.
            let _ = writeln!(std::io::stderr(), "callring: {reason}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a node with the application that its configuration names, as `callring node` does.
///
/// # Errors
/// One line that explains why the node could not start or had to stop.
pub fn node(args: &NodeArgs, env: &Env) -> Result<(), String> {
    lifecycle::run(args, None, env)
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
