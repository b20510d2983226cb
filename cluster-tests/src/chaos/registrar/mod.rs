//! Registrar experiments with three nodes and many registering user agents.

mod cost;
mod faults;
mod handshakes;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use callring::tools::cluster::TempDir;
use callring_proto::base::limits::T1_X64;
pub use cost::{cpu, memory};
pub use faults::{kills, roll, storm};
pub use handshakes::handshakes;

use super::Report;
use crate::register_load::{
    HOST, RegisterAction, RegisterBatch, RegisterLoad, RegisterOutcome, user,
};
use crate::test_cluster::{Network, NodeSpec, TestCluster};
use crate::util::wait_until;
use crate::{certificate, domain};

const NODES: usize = 3;
/// The time within which every user must again have one owner and a replica.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(90);

/// The size and conditions of a registrar experiment.
#[derive(Clone, Debug)]
pub struct Size {
    /// The number of user agents, one per user.
    pub phones: usize,
    /// If true, they use TLS instead of UDP.
    pub tls: bool,
    /// The size of the nodes' RSA key in bits. `None` uses P-256.
    pub rsa: Option<u16>,
    /// User agents started per second, unless an experiment starts them all at once.
    pub rate: u32,
    /// How many nodes [`kills`] kills.
    pub kills: usize,
    /// If true, missed latency targets are violations too.
    pub strict: bool,
    /// The node binary. `None` uses the one built from these sources.
    pub binary: Option<PathBuf>,
}

/// A cluster and user agents that have not registered yet.
struct Scenario<'a> {
    size: &'a Size,
    agents: RegisterLoad,
    cluster: TestCluster,
    /// The settings of each node.
    spec: NodeSpec,
    report: Report,
    _files: TempDir,
}

impl<'a> Scenario<'a> {
    fn start(size: &'a Size, copies: u8) -> Self {
        Self::with_nodes(NODES, size, copies)
    }

    fn with_nodes(nodes: usize, size: &'a Size, copies: u8) -> Self {
        let files = TempDir::new().expect("a directory");
        let users: Vec<String> = (0..size.phones).map(user).collect();
        let users: Vec<&str> = users.iter().map(String::as_str).collect();
        let registrar = domain::registrar_table(files.path(), &users);
        let mut app = format!("kind = \"answer\"\n{registrar}");
        app += "[[peer]]\nname = \"callers\"\nsources = [\"127.0.0.1\"]\n";
        let make = || certificate::make_with(files.path(), HOST, size.rsa);
        let certificate = size.tls.then(make);
        if let Some(path) = &certificate {
            app += "[[sip.listener]]\nlisten = \"tls://127.0.0.1:0\"\n";
            app += &format!("[sip]\ncertificates = [{path:?}]\n");
        }
        let spec = NodeSpec {
            copies,
            membership: if size.strict { "lan" } else { "local" },
            app,
            binary: size.binary.clone(),
            ..NodeSpec::default()
        };
        let certificate = certificate.map(|path| path.with_extension("pem"));
        Self {
            size,
            agents: RegisterLoad::start(size.phones, certificate.as_deref()),
            cluster: TestCluster::start_on(Network::direct(), spec.times(nodes)),
            spec,
            report: Report::default(),
            _files: files,
        }
    }

    /// Returns a batch in which all user agents perform `action` at the configured rate, spread
    /// over the running nodes.
    fn batch(&self, action: RegisterAction) -> RegisterBatch {
        self.batch_of(
            action,
            (0..self.size.phones).map(|phone| (phone, phone)).collect(),
        )
    }

    fn batch_of(&self, action: RegisterAction, phones: Vec<(usize, usize)>) -> RegisterBatch {
        let target = |at| self.cluster.node(at).ready().sip[usize::from(self.size.tls)];
        RegisterBatch {
            action,
            fresh: false,
            targets: self.cluster.running().into_iter().map(target).collect(),
            period: Duration::from_secs(phones.len() as u64) / self.size.rate,
            phones,
            timeout: T1_X64,
        }
    }

    /// Runs a batch concurrently with `meanwhile`, and checks that every user agent in it receives
    /// a 200 with its Contact.
    fn run(
        &mut self,
        what: &str,
        batch: &RegisterBatch,
        meanwhile: impl FnOnce(&mut TestCluster),
    ) -> RegisterOutcome {
        let outcome = self.agents.run(batch, || meanwhile(&mut self.cluster));
        self.report.note(format!("{what}: {outcome}"));
        let without = batch.phones.len() - outcome.took.len();
        let report = &mut self.report;
        report.expect(without == 0, || format!("{what}: {without} had no 200"));
        report.expect(outcome.unknown.is_empty(), || {
            let some: Vec<_> = outcome.unknown.iter().take(5).collect();
            format!("{what}: bindings are lost, of phones {some:?} for example")
        });
        outcome
    }

    /// Runs `action` on all user agents without a concurrent fault.
    fn run_all(&mut self, what: &str, action: RegisterAction) -> RegisterOutcome {
        self.run(what, &self.batch(action), |_| {})
    }

    /// Sums each named metric over the running nodes.
    fn metrics<const N: usize>(&self, names: [&str; N]) -> Option<[usize; N]> {
        let mut sums = [0; N];
        for at in self.cluster.running() {
            let text = self.cluster.admin(at).metrics()?;
            for (sum, name) in sums.iter_mut().zip(names) {
                *sum += number_after(&text, &format!("callring_{name} "))?;
            }
        }
        Some(sums)
    }

    /// Waits until every user has one owner and a replica.
    fn wait_recovered(&mut self) {
        let (started, mut last) = (Instant::now(), None);
        let recovered = wait_until(RECOVER_TIMEOUT, || {
            // Each scrape iterates over all users.
            std::thread::sleep(Duration::from_millis(200));
            last = self.metrics(["registrations_owned", "registrations_uncovered"]);
            (last == Some([self.size.phones, 0])).then(|| started.elapsed())
        });
        match recovered {
            Some(took) => self
                .report
                .note(format!("all have copies after {took:.1?}")),
            None => self.report.expect(false, || {
                format!("users owned, and without a copy: {last:?}")
            }),
        }
    }

    fn finish(mut self) -> Report {
        self.report.check_nodes(&mut self.cluster);
        self.report
    }
}

/// Parses the number that follows `head` at the start of a line.
fn number_after(text: &str, head: &str) -> Option<usize> {
    let rest = text.lines().find_map(|line| line.strip_prefix(head))?;
    rest.split_whitespace().next()?.parse().ok()
}
