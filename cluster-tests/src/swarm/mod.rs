//! A load generator of phones that register, each as a user of its own. They live in worker
//! processes, because one process may not have as many connections as there are phones.
//!
//! | file | what lives there |
//! |---|---|
//! | this one | orders, their outcome, the workers' processes |
//! | `worker` | one process: which phone sends when, retransmissions, time-outs |
//! | `phone` | what one phone writes, and what it makes of an answer |
//! | `sockets` | UDP sockets and TLS connections |
//!
//! Must not know: nodes' processes, the admin interface.

mod phone;
mod sockets;
mod worker;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use callring::demo::figures::Figures;
use serde::{Deserialize, Serialize};

pub use phone::user;
pub use worker::work;

/// The argument with which a program that starts a [`Swarm`] is started again, to call [`work`].
pub const WORKER: &str = "worker";
/// The name in the nodes' certificate.
pub const HOST: &str = "sip.example.com";
/// Connections of one worker.
const CONNECTIONS_MAX: usize = 15_000;

/// What a phone does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Act {
    /// Registers a new Contact in the place of its last one.
    Change,
    /// Registers the same Contact again.
    Refresh,
    /// Asks what is registered, which must be what it was last told 200 for.
    Ask,
}

/// What phones are to do, each once.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    /// What.
    pub act: Act,
    /// They begin without a nonce and without a connection.
    pub anew: bool,
    /// The nodes. A phone whose node fails turns to the next.
    pub doors: Vec<SocketAddr>,
    /// Which phones, each with the place in `doors` at which it begins.
    pub phones: Vec<(usize, usize)>,
    /// Their beginnings are spread evenly over this time.
    pub over: Duration,
    /// How long a request may go unanswered (Timer F).
    pub timeout: Duration,
}

/// What came of an order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// For each phone that was told 200: how long after its beginning.
    pub took: Vec<Duration>,
    /// Phones whose 200 did not list exactly their Contact.
    pub unknown: Vec<usize>,
    /// Final answers other than 200 and 401, by status.
    pub refused: BTreeMap<u16, usize>,
    /// 401s.
    pub challenged: usize,
    /// Retransmissions.
    pub repeated: usize,
    /// Requests that timed out, or whose connection failed.
    pub failed: usize,
}

impl Outcome {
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

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let took: Figures = self.took.iter().copied().collect();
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

/// The first line that a worker reads.
#[derive(Debug, Serialize, Deserialize)]
struct Share {
    phones: Range<usize>,
    /// The nodes' certificate. None: UDP.
    certificate: Option<PathBuf>,
}

#[derive(Debug)]
struct Process {
    child: Child,
    reports: BufReader<ChildStdout>,
}

impl Process {
    fn tell(&mut self, what: &impl Serialize) {
        let line = serde_json::to_string(what).expect("plain data");
        let orders = self.child.stdin.as_mut().expect("it is piped");
        writeln!(orders, "{line}").expect("a worker reads");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The phones. Dropping it ends their processes.
#[derive(Debug)]
pub struct Swarm(Vec<Process>);

impl Swarm {
    /// So many phones: over TLS to nodes with this certificate, else over UDP.
    ///
    /// # Panics
    /// If this program can't be started again.
    #[must_use]
    pub fn start(phones: usize, certificate: Option<&Path>) -> Self {
        let each = certificate.map_or(phones.max(1), |_| CONNECTIONS_MAX);
        let start = |first: usize| {
            let mut command = Command::new(std::env::current_exe().expect("this program"));
            command.arg(WORKER).stdin(Stdio::piped());
            let mut child = command.stdout(Stdio::piped()).spawn().expect("a worker");
            let reports = BufReader::new(child.stdout.take().expect("it is piped"));
            let mut process = Process { child, reports };
            process.tell(&Share {
                phones: first..phones.min(first + each),
                certificate: certificate.map(Path::to_owned),
            });
            process
        };
        Self((0..phones).step_by(each).map(start).collect())
    }

    /// Its processes get a processor only when nobody else wants it: real phones have their own.
    /// The lowest nice value would not do: who has a processor keeps it for his slice.
    ///
    /// # Panics
    /// If a worker has ended, or util-linux is not installed.
    pub fn stand_back(&self) {
        for process in &self.0 {
            let pid = process.child.id().to_string();
            let set = Command::new("chrt")
                .args(["--idle", "--pid", "0", &pid])
                .status();
            assert!(set.expect("chrt runs").success(), "a worker runs");
        }
    }

    /// Has an order carried out, and does something else `meanwhile`.
    ///
    /// # Panics
    /// If a worker has ended.
    pub fn run(&mut self, order: &Order, meanwhile: impl FnOnce()) -> Outcome {
        self.0.iter_mut().for_each(|process| process.tell(order));
        meanwhile();
        let mut outcome = Outcome::default();
        for process in &mut self.0 {
            let mut line = String::new();
            process.reports.read_line(&mut line).expect("a pipe");
            outcome.add(serde_json::from_str(&line).expect("a worker reports"));
        }
        outcome
    }
}
