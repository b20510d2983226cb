//! A REGISTER load generator with one user agent per user. The user agents run in worker processes,
//! because one process may not be allowed to open a connection for each of them.

mod sockets;
mod user_agent;
mod worker;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use callring::tools::percentiles::Latencies;
use serde::{Deserialize, Serialize};
pub use user_agent::user;
pub use worker::run_worker;

/// The argument with which a [`RegisterLoad`] re-executes the current program. The program must
/// then call [`run_worker`].
pub const WORKER: &str = "worker";
/// The host name in the nodes' certificate.
pub const HOST: &str = "sip.example.com";
/// The maximum number of connections per worker.
const CONNECTIONS_MAX: usize = 15_000;

/// The kind of REGISTER that a user agent sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegisterAction {
    /// Registers a new Contact that replaces the previous one.
    Change,
    /// Registers the same Contact again.
    Refresh,
    /// Queries the bindings, which must match the last successful registration.
    Query,
}

/// A batch of registrations, one for each listed user agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RegisterBatch {
    /// The kind of REGISTER to send.
    pub action: RegisterAction,
    /// If true, the user agents start without a cached nonce or an open connection.
    pub fresh: bool,
    /// The nodes' SIP addresses. A user agent fails over to the next one.
    pub targets: Vec<SocketAddr>,
    /// The user agents by number, each with the index of the node that it tries first.
    pub phones: Vec<(usize, usize)>,
    /// The period over which their start times are evenly spread.
    pub period: Duration,
    /// The transaction timeout (Timer F).
    pub timeout: Duration,
}

/// The results of a batch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RegisterOutcome {
    /// For each user agent that received a 200, the time since its scheduled start.
    pub took: Vec<Duration>,
    /// The user agents whose 200 did not list exactly their own Contact.
    pub unknown: Vec<usize>,
    /// Final responses other than 200 and 401, by status code.
    pub refused: BTreeMap<u16, usize>,
    /// The number of 401 challenges.
    pub challenged: usize,
    /// The number of retransmissions.
    pub repeated: usize,
    /// Requests that timed out, or whose connection failed.
    pub failed: usize,
}

impl RegisterOutcome {
    fn add(&mut self, other: Self) {
        self.took.extend(other.took);
        self.unknown.extend(other.unknown);
        for (status, count) in other.refused {
            *self.refused.entry(status).or_default() += count;
        }
        self.challenged += other.challenged;
        self.repeated += other.repeated;
        self.failed += other.failed;
    }
}

impl fmt::Display for RegisterOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let took: Latencies = self.took.iter().copied().collect();
        write!(
            f,
            "{} told 200 ({took}), {} unknown, refused {:?}; {} challenged, {} retransmissions, {} \
             turned to another node",
            took.count(),
            self.unknown.len(),
            self.refused,
            self.challenged,
            self.repeated,
            self.failed,
        )
    }
}

/// A worker's settings, sent as its first input line.
#[derive(Debug, Serialize, Deserialize)]
struct WorkerConfig {
    phones: Range<usize>,
    /// The nodes' TLS certificate. `None` selects UDP.
    certificate: Option<PathBuf>,
}

#[derive(Debug)]
struct Process {
    child: Child,
    reports: BufReader<ChildStdout>,
}

impl Process {
    fn send(&mut self, message: &impl Serialize) {
        let line = serde_json::to_string(message).expect("plain data");
        let stdin = self.child.stdin.as_mut().expect("a pipe");
        writeln!(stdin, "{line}").expect("a write to a worker");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The worker processes of a REGISTER load. Dropping it kills them.
#[derive(Debug)]
pub struct RegisterLoad(Vec<Process>);

impl RegisterLoad {
    /// Starts workers for `phones` user agents. With a certificate they use TLS and trust it,
    /// otherwise UDP.
    #[must_use]
    pub fn start(phones: usize, certificate: Option<&Path>) -> Self {
        let per_worker = certificate.map_or(phones.max(1), |_| CONNECTIONS_MAX);
        let start = |first: usize| {
            let mut command = Command::new(std::env::current_exe().expect("this program"));
            command.arg(WORKER).stdin(Stdio::piped());
            let mut child = command.stdout(Stdio::piped()).spawn().expect("a worker");

            let reports = BufReader::new(child.stdout.take().expect("a pipe"));
            let mut process = Process { child, reports };
            process.send(&WorkerConfig {
                phones: first..phones.min(first + per_worker),
                certificate: certificate.map(Path::to_owned),
            });
            process
        };
        Self((0..phones).step_by(per_worker).map(start).collect())
    }

    /// Moves the workers to the idle scheduling class, because real phones would not compete with
    /// the nodes for CPU. The lowest nice priority is not enough: a running process would still
    /// finish its time slice.
    pub fn set_idle_priority(&self) {
        for process in &self.0 {
            let pid = process.child.id().to_string();
            let set = Command::new("chrt")
                .args(["--idle", "--pid", "0", &pid])
                .status();
            assert!(set.expect("chrt runs").success(), "a worker runs");
        }
    }

    /// Runs a batch, calls `meanwhile` while it is in progress, and returns the combined results.
    pub fn run(&mut self, batch: &RegisterBatch, meanwhile: impl FnOnce()) -> RegisterOutcome {
        for process in &mut self.0 {
            process.send(batch);
        }
        meanwhile();

        let mut outcome = RegisterOutcome::default();
        for process in &mut self.0 {
            let mut line = String::new();
            process.reports.read_line(&mut line).expect("a pipe");
            outcome.add(serde_json::from_str(&line).expect("a worker reports"));
        }
        outcome
    }
}
