//! The cluster of node processes that tests and load tools run, with one [`NodeSpec`] per node.
//!
//! A temporary directory holds the certificates and each incarnation's configuration and log. It is
//! kept if a test fails or `CALLRING_KEEP_LOGS` is set. `CALLRING_TEST_LOG` sets the log level.

mod admin;
mod faults;
mod host;
mod network;
mod observation;
mod relay;
mod spec;
mod switch;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

pub use admin::Admin;
use callring::admin::Client;
use callring::admin::api::{Call, State};
use callring::tools::cluster::TempDir;
use callring::tools::phone::{AckRule, CallNo, FinalResponse, Phone};
use callring::tools::process::{NodeProcess, ProcessSet, callring_node};
use callring::tools::rtpengine::Engine;
use callring_proto::io::CallState;
use callring_proto::sip::Method;
use callring_runtime::pki;
use faults::FaultLog;
pub use faults::{StopMode, links_between};
pub use host::Host;
pub use network::Network;
pub(crate) use network::SIP_PORT;
pub use relay::Impairment;
use spec::NodeAddresses;
pub use spec::{B2BUA, NodeSpec};
pub use switch::{Switch, Traffic};

use crate::binary;
use crate::manual_ua::responds_to_options;
use crate::util::{TIMEOUT, eventually, final_status, lock_machine, print_note, wait_until};

/// A cluster of node processes, which are named `n1`, `n2` and so on and are addressed by index.
///
/// Start it with one of the `start` functions, and end a test with [`TestCluster::finish`]. It
/// holds the machine lock until it is dropped, so a test binary runs only one cluster at a time.
#[derive(Debug)]
pub struct TestCluster {
    nodes: Vec<Node>,
    /// All processes in the order of their start, including dead ones.
    incarnations: Vec<Incarnation>,
    /// `None` if the nodes listen on ports of 127.0.0.1 that the system chooses.
    network: Option<Network>,
    fault_log: FaultLog,
    children: ProcessSet,
    dir: TempDir,
    keep: bool,
    _lock: MutexGuard<'static, ()>,
}

#[derive(Debug)]
struct Node {
    spec: NodeSpec,
    restarts: u16,
    /// The index of its latest incarnation.
    current: usize,
    /// False if the test has killed it or it has left.
    running: bool,
    is_paused: bool,
}

#[derive(Debug)]
struct Incarnation {
    process: NodeProcess,
    /// The stem of its configuration and log file, such as `n1-2`.
    file: String,
    /// The fabric address at which other nodes reach it.
    seed: SocketAddr,
    /// When it was paused or killed, or when it left.
    down: Option<Instant>,
}

impl TestCluster {
    /// Starts the nodes one at a time. Each has joined and serves SIP before the next one starts.
    #[must_use]
    pub fn start(specs: impl IntoIterator<Item = NodeSpec>) -> Self {
        let mut cluster = Self::start_together([]);
        for spec in specs {
            cluster.add_serving(spec);
        }
        cluster
    }

    /// Starts all nodes, and only then waits until they have formed a cluster.
    #[must_use]
    pub fn start_together(specs: impl IntoIterator<Item = NodeSpec>) -> Self {
        Self::new(None, specs)
    }

    /// Like [`TestCluster::start_together`], with the fixed addresses of `network`.
    #[must_use]
    pub fn start_on(network: Network, specs: impl IntoIterator<Item = NodeSpec>) -> Self {
        Self::new(Some(network), specs)
    }

    fn new(network: Option<Network>, specs: impl IntoIterator<Item = NodeSpec>) -> Self {
        let mut cluster = Self {
            _lock: lock_machine(),
            nodes: Vec::new(),
            incarnations: Vec::new(),
            network,
            fault_log: FaultLog::default(),
            children: ProcessSet::default(),
            dir: TempDir::new().expect("a directory"),
            keep: std::env::var_os("CALLRING_KEEP_LOGS").is_some(),
        };
        pki::init(&cluster.pki(), "demo", SystemTime::now()).expect("a CA");
        for spec in specs {
            cluster.spawn(spec);
        }
        cluster.wait_converged();
        cluster
    }

    /// Starts one more node and returns its index, without waiting for it to join.
    pub fn spawn(&mut self, spec: NodeSpec) -> usize {
        let at = self.nodes.len();
        issue_certificate(&self.pki(), &self.name(at));
        if let Some(network) = &self.network {
            network.attach(at, spec.site.unwrap_or_default());
        }
        let node = self.start_incarnation(at, spec, 0);
        self.nodes.push(node);
        at
    }

    /// Starts one more node, waits until all running nodes see each other, and returns its index.
    pub fn add(&mut self, spec: NodeSpec) -> usize {
        let at = self.spawn(spec);
        self.wait_converged();
        at
    }

    /// Like [`TestCluster::add`], but also waits until all running nodes serve SIP.
    pub fn add_serving(&mut self, spec: NodeSpec) -> usize {
        let at = self.add(spec);
        self.wait_serving();
        at
    }

    /// Restarts a stopped node at the same fabric address, without waiting for it to join.
    pub fn restart(&mut self, at: usize) {
        let node = &self.nodes[at];
        assert!(!node.running, "{} is running", self.name(at));
        self.nodes[at] = self.start_incarnation(at, node.spec.clone(), node.restarts + 1);
        self.fault_log.end(at as u64);
    }

    /// Restarts a stopped node and waits until all running nodes see each other.
    pub fn rejoin(&mut self, at: usize) {
        self.restart(at);
        self.wait_converged();
    }

    fn start_incarnation(&mut self, at: usize, spec: NodeSpec, restarts: u16) -> Node {
        let addresses = match &self.network {
            Some(network) => network.addresses(at, restarts),
            None => NodeAddresses::loopback((restarts > 0).then(|| self.current(at).seed)),
        };
        let name = self.name(at);
        let file = format!("{name}-{}", restarts + 1);
        let config = spec.config(&name, addresses, &self.seeds(), &self.pki());
        let process = self.run(&spec, self.host(at), &file, &config);
        let seed = addresses.advertise.or(process.ready().cluster);
        self.incarnations.push(Incarnation {
            process,
            file,
            seed: seed.expect("a fabric address"),
            down: None,
        });
        Node {
            spec,
            restarts,
            current: self.incarnations.len() - 1,
            running: true,
            is_paused: false,
        }
    }

    /// Starts a node that has the members as seeds, but a certificate from the CA in `pki`.
    #[must_use]
    pub fn start_foreign(&self, name: &str, pki: &Path) -> NodeProcess {
        issue_certificate(pki, name);
        let spec = NodeSpec::default();
        let config = spec.config(name, NodeAddresses::loopback(None), &self.seeds(), pki);
        self.run(&spec, None, "foreign", &config)
    }

    /// Starts an rtpengine that logs into the cluster's directory.
    #[must_use]
    pub fn start_engine(&self) -> Engine {
        self.start_engine_with(&[])
    }

    /// Like [`TestCluster::start_engine`], with further options of rtpengine.
    #[must_use]
    pub fn start_engine_with(&self, options: &[&str]) -> Engine {
        Engine::start_with(&self.children, self.dir(), options).expect("rtpengine starts")
    }

    fn seeds(&self) -> Vec<SocketAddr> {
        let running = self.running().into_iter();
        running.map(|at| self.current(at).seed).collect()
    }

    fn host(&self, at: usize) -> Option<&Arc<Host>> {
        self.network.as_ref()?.host(at)
    }

    fn run(
        &self,
        spec: &NodeSpec,
        host: Option<&Arc<Host>>,
        file: &str,
        config: &str,
    ) -> NodeProcess {
        let [path, log] = ["toml", "log"].map(|kind| self.dir().join(format!("{file}.{kind}")));
        std::fs::write(&path, config).expect("a configuration");
        let level = std::env::var("CALLRING_TEST_LOG").unwrap_or_else(|_| "info".into());
        let mut command = callring_node(&spec.binary.clone().unwrap_or_else(binary::callring));
        if let Some(host) = host {
            command = host.wrap(&command);
        }
        let node = NodeProcess::start(&self.children, command, &path, &level, &log, TIMEOUT);
        node.expect("a node starts")
    }

    /// Waits until every running node sees every other. On a [`Network`], also waits until no dead
    /// node counts as alive and all members are reachable.
    pub fn wait_converged(&self) {
        let running = self.running();
        for &at in &running {
            let converged = wait_until(TIMEOUT, || {
                let list = self.admin(at).members()?;
                let seen = list.members.iter();
                // Metadata, which includes the version, arrives after membership.
                let seen = seen
                    .filter(|member| member.state == State::Alive && !member.version.is_empty());
                let surplus = seen.count().checked_sub(running.len())?;
                let exact = surplus == 0 && list.unreachable.is_empty();
                (exact || self.network.is_none()).then_some(())
            });
            converged.unwrap_or_else(|| panic!("{} does not see all members", self.name(at)));
        }
    }

    /// Waits until every running node responds to OPTIONS. A node that has just started does not
    /// respond to SIP yet and relies on retransmissions.
    pub fn wait_serving(&self) {
        for at in self.running() {
            let serves = responds_to_options(self.sip(at), TIMEOUT);
            assert!(serves, "{} does not respond to SIP", self.name(at));
        }
    }

    /// Returns the nodes that have not been killed and have not left.
    #[must_use]
    pub fn running(&self) -> Vec<usize> {
        let all = 0..self.nodes.len();
        all.filter(|at| self.nodes[*at].running).collect()
    }

    /// Returns the running nodes that are not paused.
    #[must_use]
    pub fn responsive(&self) -> Vec<usize> {
        let mut nodes = self.running();
        nodes.retain(|at| !self.nodes[*at].is_paused);
        nodes
    }

    fn current(&self, at: usize) -> &Incarnation {
        &self.incarnations[self.nodes[at].current]
    }

    /// Returns the latest process of a node.
    #[must_use]
    pub fn node(&self, at: usize) -> &NodeProcess {
        &self.current(at).process
    }

    /// Returns the configuration file of a node's latest process.
    #[must_use]
    pub fn config_file(&self, at: usize) -> PathBuf {
        self.dir().join(format!("{}.toml", self.current(at).file))
    }

    /// Returns the name of a node.
    #[must_use]
    pub fn name(&self, at: usize) -> String {
        format!("n{}", at + 1)
    }

    /// Returns the index of the node with this name.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<usize> {
        (0..self.nodes.len()).find(|at| self.name(*at) == name)
    }

    /// Returns the address of a node's first SIP listener.
    #[must_use]
    pub fn sip(&self, at: usize) -> SocketAddr {
        self.node(at).sip()
    }

    /// Returns the address of a node's second SIP listener.
    #[must_use]
    pub fn second_sip(&self, at: usize) -> SocketAddr {
        self.node(at).ready().sip[1]
    }

    /// Returns the SIP addresses of the given nodes.
    #[must_use]
    pub fn sip_addrs(&self, of: &[usize]) -> Vec<SocketAddr> {
        of.iter().map(|at| self.sip(*at)).collect()
    }

    /// Returns the SIP addresses of the running nodes.
    #[must_use]
    pub fn running_addrs(&self) -> Vec<SocketAddr> {
        self.sip_addrs(&self.running())
    }

    /// Returns the admin API of a node.
    #[must_use]
    pub fn admin(&self, at: usize) -> Admin {
        Admin {
            client: Client::new(&self.node(at).ready().admin).expect("a URL"),
            host: self.host(at).cloned(),
        }
    }

    /// Returns the admin API of the first running node.
    #[must_use]
    pub fn any_admin(&self) -> Admin {
        self.admin(self.running()[0])
    }

    /// Returns the network that the cluster was started on.
    #[must_use]
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("a cluster on a network")
    }

    /// Returns the temporary directory, in which a test may put its own files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the directory with the cluster's certificates and keys.
    #[must_use]
    pub fn pki(&self) -> PathBuf {
        self.dir().join("pki")
    }

    /// Returns the call list of the first running node.
    #[must_use]
    pub fn calls(&self) -> Vec<Call> {
        self.any_admin().calls()
    }

    /// Waits until there is exactly one call, and returns its owner.
    #[must_use]
    pub fn owner(&self) -> usize {
        let owner = wait_until(TIMEOUT, || {
            let mut calls = self.calls();
            if calls.len() > 1 {
                // Ignore earlier calls.
                calls.retain(|call| call.state != CallState::Ending);
            }
            calls.pop().filter(|_| calls.is_empty())
        });
        let call = owner.unwrap_or_else(|| panic!("not one call: {:?}", self.calls()));
        self.by_name(&call.owner).expect("a node of this cluster")
    }

    /// Waits until all calls have ended or are ending.
    pub fn wait_idle(&self, timeout: Duration) {
        let is_ending = |call: &Call| call.state == CallState::Ending;
        let idle = eventually(timeout, || self.calls().iter().all(is_ending));
        assert!(idle, "{:?}", self.calls());
    }

    /// Sends an INVITE to node `to` and waits for the 200.
    pub fn call(&self, phone: &Phone, to: usize, ack: AckRule) -> CallNo {
        let (call, invite) = phone.invite(self.sip(to), ack);
        let status = final_status(phone, invite);
        assert_eq!(status, Some(200), "an INVITE to {}", self.name(to));
        call
    }

    /// Sends an in-dialog request to node `to` and waits for the final response.
    #[must_use]
    pub fn request(&self, phone: &Phone, call: CallNo, method: Method, to: usize) -> FinalResponse {
        let request = phone.request(call, method.clone(), self.sip(to));
        let response = phone.wait_final(request, TIMEOUT);
        response.unwrap_or_else(|| panic!("no response to {method} from {}", self.name(to)))
    }

    /// Polls the call list of node `at` until the entry for this call satisfies `wanted`, and
    /// returns that entry.
    pub fn wait_for_call(
        &self,
        at: usize,
        phone: &Phone,
        call: CallNo,
        wanted: impl Fn(&Call) -> bool,
    ) -> Call {
        let (call_id, mut last) = (phone.call(call).call_id, None);
        let found = wait_until(TIMEOUT, || {
            let lines = self.admin(at).call_list()?.calls;
            last = lines.into_iter().find(|line| line.call_id == call_id);
            last.clone().filter(&wanted)
        });
        found.unwrap_or_else(|| panic!("{} lists {last:?}", self.name(at)))
    }

    /// Waits until node `at` lists a replica of this call, and returns the call's entry.
    pub fn wait_replicated(&self, at: usize, phone: &Phone, call: CallNo) -> Call {
        self.wait_for_call(at, phone, call, |line| !line.replicas.is_empty())
    }

    /// Returns the running nodes that neither own the call nor hold a replica of it.
    #[must_use]
    pub fn uninvolved_nodes(&self, line: &Call) -> Vec<usize> {
        let is_involved = |name| name == line.owner || line.replicas.contains(&name);
        let running = self.running().into_iter();
        running.filter(|at| !is_involved(self.name(*at))).collect()
    }

    /// Returns the unexpected node exits and the first ERROR or panic in each log.
    #[must_use]
    pub fn faults(&self) -> Vec<String> {
        let running = self.running().into_iter();
        let dead = running.filter(|at| !self.node(*at).is_running());
        let exits = dead.map(|at| format!("{} died by itself", self.name(at)));
        let errors = self.incarnations.iter().filter_map(|incarnation| {
            first_error(&incarnation.process.log())
                .map(|line| format!("{}.log: {line}", incarnation.file))
        });
        exits.chain(errors).collect()
    }

    /// Keeps the directory with logs and configuration after the test, and returns its path.
    pub fn keep(&mut self) -> &Path {
        self.keep = true;
        self.dir()
    }

    /// Ends the test. Asserts that there are no [faults](TestCluster::faults).
    pub fn finish(self) {
        assert_eq!(self.faults(), [""; 0]);
    }

    /// Like [`TestCluster::finish`], but first checks the user agent's capture.
    pub fn finish_with(self, phone: &Phone) {
        self.check_wire(&phone.capture());
        self.finish();
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if self.keep || std::thread::panicking() {
            print_note(&format!("logs are in {}", self.dir.keep().display()));
        }
    }
}

/// Starts a standalone node `n1` with `extra` appended to its configuration. It does not take the
/// machine lock, so it must be mostly idle.
#[must_use]
pub fn start_standalone(dir: &Path, extra: &str) -> NodeProcess {
    let text = format!(
        "[node]\nname = \"n1\"\nshards = 1\n[[sip.listener]]\nlisten = \"udp://127.0.0.1:0\"\n\
         [admin]\nlisten = \"127.0.0.1:0\"\n{extra}"
    );
    let (config, log) = (dir.join("alone.toml"), dir.join("alone.log"));
    std::fs::write(&config, text).expect("a configuration");
    let (children, command) = (ProcessSet::default(), callring_node(&binary::callring()));
    let node = NodeProcess::start(&children, command, &config, "info", &log, TIMEOUT);
    node.expect("a node starts")
}

fn issue_certificate(pki: &Path, name: &str) {
    pki::issue(pki, name, &["127.0.0.1".into()], SystemTime::now()).expect("a certificate");
}

/// Returns the first log line that reports an ERROR or a panic.
fn first_error(log: &str) -> Option<&str> {
    log.lines()
        .find(|line| line.contains(" ERROR ") || line.contains("panicked at"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_panics_in_logs_are_found() {
        let good = "2026-01-01T00:00:00Z  WARN callring: no ERROR here? ERRORS\n";
        assert_eq!(first_error(&good.replace(" ERROR ", " ")), None);
        assert!(first_error("2026-01-01T00:00:00Z ERROR callring: x\n").is_some());
        assert!(first_error("thread 'shard 0' panicked at src/x.rs:1:1:\n").is_some());
    }
}
