//! Injects faults into a [`TestCluster`], and records each for the observer. All tests with real
//! processes use these functions, whether they script their faults or draw them at random.

use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use callring::admin::api::Draining;
use callring_observer::{Event, Fault};
use rustix::process::Signal;

use super::{TestCluster, Traffic};
use crate::program;
use crate::util::{TIMEOUT, wait_until};

// The IDs of network faults. The fault of a node has the node's index as its ID.
const IMPAIRED: u64 = 100;
const UNPLUGGING: u64 = 101;
const UNPLUGGED: u64 = 102;

/// How a test stops a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// The node is killed with SIGKILL.
    Killed,
    /// The node hands its calls over and leaves.
    Leaves,
}

/// Receives the beginning or end of a fault at the time when it happens.
type Subscriber = Box<dyn Fn(Event) + Send + Sync>;

/// The beginnings and ends of all faults so far.
#[derive(Default)]
pub(super) struct FaultLog {
    events: Mutex<Vec<(Instant, Event)>>,
    subscriber: Option<Subscriber>,
}

impl FaultLog {
    fn begin(&self, id: u64, fault: Fault) {
        self.record(Event::FaultBegan { id, fault });
    }

    pub(super) fn end(&self, id: u64) {
        self.record(Event::FaultEnded { id });
    }

    fn record(&self, event: Event) {
        let mut events = self.events.lock().expect("no test thread has panicked");
        events.push((Instant::now(), event.clone()));

        if let Some(subscriber) = &self.subscriber {
            subscriber(event);
        }
    }

    pub(super) fn events(&self) -> Vec<(Instant, Event)> {
        let events = self.events.lock().expect("no test thread has panicked");
        events.clone()
    }
}

impl fmt::Debug for FaultLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.events.fmt(f)
    }
}

impl TestCluster {
    /// Passes the beginning and end of each later fault to `subscriber`.
    pub(crate) fn subscribe_to_faults(&mut self, subscriber: Subscriber) {
        self.fault_log.subscriber = Some(subscriber);
    }

    /// Kills a node with SIGKILL and returns the time of the signal.
    pub fn kill(&mut self, at: usize) -> Instant {
        self.fault_log.begin(at as u64, Fault::Kill);

        let process = &mut self.incarnations[self.nodes[at].current].process;
        let when = process.kill().expect("a child is killed");
        self.mark_stopped(at, when);
        when
    }

    /// Pauses a node with SIGSTOP.
    pub fn freeze(&mut self, at: usize) {
        self.fault_log.begin(at as u64, Fault::Pause);
        self.incarnations[self.nodes[at].current].down = Some(Instant::now());
        self.nodes[at].is_paused = true;
        program::signal(self.node(at).pid(), Signal::STOP).expect("the node is paused");

        // Its threads keep running until one of them has handled the signal.
        let is_stopped = |thread: std::fs::DirEntry| {
            let stat = std::fs::read_to_string(thread.path().join("stat"));
            stat.is_ok_and(|text| text.contains(") T "))
        };
        let all_stopped = || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", self.node(at).pid()));
            threads.ok()?.flatten().all(is_stopped).then_some(())
        };
        wait_until(TIMEOUT, all_stopped).expect("the node has stopped");
    }

    /// Resumes a paused node with SIGCONT.
    pub fn thaw(&mut self, at: usize) {
        self.fault_log.end(at as u64);
        self.nodes[at].is_paused = false;
        program::signal(self.node(at).pid(), Signal::CONT).expect("the node is resumed");
    }

    /// Makes a node hand over its calls and leave, and waits for it to exit.
    pub fn leave(&mut self, at: usize) {
        self.fault_log.begin(at as u64, Fault::Other);

        let _: Draining = self.admin(at).post("/v1/leave", "{}");
        let status = self.node(at).wait(TIMEOUT).expect("a child is waited for");
        assert!(status.is_some(), "{} does not exit", self.name(at));
        self.mark_stopped(at, Instant::now());
    }

    /// Drains a node and then makes it leave. Returns the time until it was drained and the time
    /// until it exited.
    pub fn drain_and_leave(&mut self, at: usize) -> (Duration, Duration) {
        let started = Instant::now();
        let admin = self.admin(at);
        let _: Draining = admin.post("/v1/drain", "{}");
        let drained = wait_until(TIMEOUT, || {
            let state: Draining = admin.get("/v1/drain")?;
            (state.calls_owned == 0 && state.shards_unresponsive == 0).then(|| started.elapsed())
        });
        self.leave(at);
        (drained.unwrap_or(TIMEOUT), started.elapsed())
    }

    fn mark_stopped(&mut self, at: usize, when: Instant) {
        self.nodes[at].running = false;
        self.incarnations[self.nodes[at].current].down = Some(when);
    }

    /// Kills a node or makes it leave.
    pub fn stop(&mut self, at: usize, how: StopMode) {
        match how {
            StopMode::Killed => _ = self.kill(at),
            StopMode::Leaves => self.leave(at),
        }
    }

    /// Stops the owner of the only call and returns its index.
    pub fn stop_owner(&mut self, how: StopMode) -> usize {
        let owner = self.owner();
        self.stop(owner, how);
        owner
    }

    /// Returns all nodes but these.
    #[must_use]
    pub fn others(&self, nodes: &[usize]) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|at| !nodes.contains(at))
            .collect()
    }

    /// Returns the fault that separates these nodes from the others.
    #[must_use]
    pub fn split(&self, nodes: &[usize]) -> Fault {
        Fault::Split(vec![nodes.to_vec(), self.others(nodes)])
    }

    /// Separates these nodes from the other nodes. The endpoints reach all nodes.
    pub fn partition(&self, nodes: &[usize], traffic: Traffic) {
        let links = links_between(nodes, &self.others(nodes));
        self.impair(self.split(nodes), &links, traffic, 100);
    }

    /// Drops `percent` of the traffic on each link (from, to), and records that as `fault`. The
    /// network must have a relay or a switch.
    pub fn impair(&self, fault: Fault, links: &[(usize, usize)], traffic: Traffic, percent: u8) {
        self.fault_log.begin(IMPAIRED, fault);
        self.network().impair(links, traffic, percent);
    }

    /// Separates these nodes from the other nodes and from the endpoints. The network must have a
    /// switch.
    pub fn unplug(&self, nodes: &[usize]) {
        // The split is recorded only while the rules are in effect. Otherwise a packet that passes
        // just before or after would count as service by the unplugged side, and excuse failures.
        self.fault_log.begin(UNPLUGGING, Fault::Other);
        self.network().switch().unplug(nodes);
        self.fault_log.begin(UNPLUGGED, self.split(nodes));
    }

    /// Ends the network fault.
    pub fn heal(&self) {
        self.fault_log.end(UNPLUGGED);
        self.network().heal();
        self.fault_log.end(UNPLUGGING);
        self.fault_log.end(IMPAIRED);
    }
}

/// Returns the links between two groups of nodes, in both directions.
#[must_use]
pub fn links_between(group: &[usize], others: &[usize]) -> Vec<(usize, usize)> {
    let mut links = Vec::new();
    for &node in group {
        for &other in others {
            links.extend([(node, other), (other, node)]);
        }
    }
    links
}
