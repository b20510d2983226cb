//! One run of a fault schedule: the cluster, the faults and the final verdict.

use std::fmt;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use callring::admin::api::Verdict;
use callring_observer::{Event, Fault, RECOVERY_TIME, Report};
use callring_proto::io::CallState;
use callring_proto::sip::Method;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::call::{Call, CallPlan};
use super::cdr_files::CdrFile;
use super::phones::{CallRate, Phones, SERVICE, Side, USERS};
use super::tap::ProcessState;
use super::virtual_ip::VipServices;
use crate::domain::registrar_table;
use crate::test_cluster::{B2BUA, Network, NodeSpec, Switch, TestCluster, Traffic};
use crate::util::{TIMEOUT, eventually, print_note};

/// How often the status is requested.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);

/// How the packets of endpoints reach a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// `callring vip` moves the virtual IP. This needs root.
    VirtualIp,
    /// All nodes advertise one address, and [`Run::route`] selects the nodes that it leads to.
    Anycast,
}

/// The result of a run.
#[derive(Debug)]
#[must_use]
pub struct Outcome {
    /// The observer's report.
    pub report: Report,
    /// Errors in the nodes' logs, unexpected exits, and failed expectations of the schedule.
    pub problems: Vec<String>,
    /// The longest time for which the endpoints did not run. It limits the accuracy of the times.
    pub longest_delay: Duration,
}

impl Outcome {
    /// Whether the run found nothing wrong.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.report.is_clean() && self.problems.is_empty()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.report.fmt(f)?;
        for problem in &self.problems {
            write!(f, "\nproblem: {problem}")?;
        }
        write!(
            f,
            "\nthe endpoints were late by at most {:.3?}",
            self.longest_delay
        )
    }
}

/// A cluster whose endpoints run on a thread of their own, while a schedule injects faults.
#[derive(Debug)]
pub struct Run {
    vip_services: VipServices,
    cluster: TestCluster,
    nodes: usize,
    phones: Arc<Mutex<Phones>>,
    /// The number of status requests in [`Run::hold`], which rotates them over the nodes.
    statuses: usize,
    problems: Vec<String>,
}

impl Run {
    /// Starts a B2BUA with a registrar and CDR files on these nodes, and waits until it serves SIP.
    #[must_use]
    pub fn start(specs: Vec<NodeSpec>, routing: Routing, seed: u64) -> Self {
        Self::launch(specs, routing, seed, false)
    }

    /// Like [`Run::start`] with a virtual IP, but the observer grants no exemption for partitions.
    pub(super) fn start_one_fault(specs: Vec<NodeSpec>, seed: u64) -> Self {
        Self::launch(specs, Routing::VirtualIp, seed, true)
    }

    fn launch(specs: Vec<NodeSpec>, routing: Routing, seed: u64, is_one_fault: bool) -> Self {
        let nodes = specs.len();
        let mut cluster = TestCluster::start_on(Network::switched(Switch::new(nodes)), []);
        let registrar = registrar_table(cluster.dir(), &USERS);
        let cdr_path = |at| cluster.dir().join(format!("{}.cdr", cluster.name(at)));
        let cdr_paths: Vec<PathBuf> = (0..nodes).map(cdr_path).collect();
        for (spec, cdr_path) in specs.into_iter().zip(&cdr_paths) {
            let mut spec = spec.cluster_scope().app(format!(
                "{B2BUA}{registrar}[cdr]\nfile = {cdr_path:?}\n\
                 [[peer]]\nname = \"phones\"\nsources = [\"{}\"]\n\
                 [[route]]\nmatch = {{ to = \"^sip:callee@\" }}\nto = [\"sip:callee@{}\"]\n\
                 [[route]]\nto = [\"registered\"]\n",
                Switch::ENDPOINTS,
                Side::Callee.address(),
            ));
            match routing {
                Routing::VirtualIp => {
                    spec = spec.at(SERVICE);
                    spec.app += &format!("[virtual_ip]\naddress = \"{}\"\n", SERVICE.ip());
                }
                Routing::Anycast => {
                    spec.advertise = Some(SERVICE);
                    // The schedules choose the routes, and also test a node that serves alone.
                    spec.minority = Some("serve");
                }
            }
            cluster.spawn(spec);
        }

        cluster.wait_converged();
        let switch = cluster.network().switch();
        let is_ready = |at| cluster.admin(at).is_ready();
        assert!(
            eventually(TIMEOUT, || (0..nodes).all(is_ready)),
            "a node is not ready"
        );

        let vip_services = match routing {
            Routing::VirtualIp => VipServices::start(&cluster),
            Routing::Anycast => VipServices::default(),
        };

        let cdr_files = cdr_paths.into_iter().map(CdrFile::new).collect();
        let phones = Phones::new(switch, cdr_files, seed, is_one_fault);
        let phones = Arc::new(Mutex::new(phones));
        let weak = Arc::downgrade(&phones);
        std::thread::spawn(move || drive(&weak));
        let weak = Arc::downgrade(&phones);
        cluster.subscribe_to_faults(Box::new(move |event| record_fault(&weak, event)));

        let mut run = Self {
            vip_services,
            cluster,
            nodes,
            phones,
            statuses: 0,
            problems: Vec::new(),
        };
        if routing == Routing::Anycast {
            run.route(&run.others(&[]));
        }
        run.wait_recovered();

        let time = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let time = time.unwrap_or_default().saturating_sub(run.phones().now());
        let millis = time.subsec_millis();
        let seconds = time.as_secs();
        let hour = seconds / 3600 % 24;
        let minute = seconds / 60 % 60;
        let second = seconds % 60;
        run.note(&format!(
            "times count from {hour:02}:{minute:02}:{second:02}.{millis:03} UTC"
        ));
        run
    }

    fn phones(&self) -> MutexGuard<'_, Phones> {
        self.phones.lock().expect("the endpoints have not panicked")
    }

    fn switch(&self) -> &Switch {
        self.cluster.network().switch()
    }

    /// Returns the cluster.
    #[must_use]
    pub const fn cluster(&self) -> &TestCluster {
        &self.cluster
    }

    /// Returns all nodes but these.
    #[must_use]
    pub fn others(&self, nodes: &[usize]) -> Vec<usize> {
        self.cluster.others(nodes)
    }

    /// Returns the first node whose host has the virtual IP.
    pub(super) fn address_holder(&self) -> Option<usize> {
        let can_bind = || UdpSocket::bind((Switch::VIRTUAL_IP, 0)).is_ok();
        (0..self.nodes).find(|at| self.switch().host(*at).enter(can_bind))
    }

    /// Returns how often a host has taken the virtual IP.
    pub(super) fn address_acquisitions(&self) -> usize {
        self.vip_services.acquisitions()
    }

    /// Prints a line with the time of the run.
    pub fn note(&self, text: &str) {
        let now = self.phones().now().as_secs_f64();
        print_note(&format!("{now:9.3} {text}"));
    }

    /// Records a problem unless `holds` is true. The run continues.
    pub fn expect(&mut self, holds: bool, problem: impl Into<String>) {
        if !holds {
            self.problems.push(problem.into());
        }
    }

    /// Makes each packet of an endpoint go to one of these nodes.
    pub fn route(&self, nodes: &[usize]) {
        self.route_sides(nodes, nodes);
    }

    /// Like [`Run::route`], with separate nodes for callers and callees.
    pub fn route_sides(&self, callers: &[usize], callees: &[usize]) {
        self.phones().routes = [callers.to_vec(), callees.to_vec()];
    }

    /// Starts registrations and a stream of random calls, which last until [`Run::finish`].
    pub fn start_traffic(&self, per_second: f64, longest_hold: Duration) {
        self.phones().rate = Some(CallRate {
            per_second,
            longest_hold,
        });
    }

    /// Sends the INVITEs of `count` calls, and returns the numbers of the calls.
    pub fn dial(&self, count: usize, plan: &CallPlan) -> Vec<usize> {
        (0..count)
            .map(|_| self.phones().place(plan.clone()))
            .collect()
    }

    /// Places `count` idle calls and waits until they are answered.
    pub fn connect(&mut self, count: usize) -> Vec<usize> {
        let calls = self.dial(count, &CallPlan::default());
        self.wait_connected(&calls);
        calls
    }

    /// Places `count` calls that ring for `ring`, and waits until they have begun to ring.
    pub fn ring(&mut self, count: usize, ring: Duration) -> Vec<usize> {
        let calls = self.dial(
            count,
            &CallPlan {
                ring,
                ..CallPlan::default()
            },
        );
        self.wait_calls(&calls, "ring", |call, _| call.has_rung());
        calls
    }

    /// Waits until the calls are answered.
    pub fn wait_connected(&mut self, calls: &[usize]) {
        self.wait_calls(calls, "connect", |call, _| call.is_connected());
    }

    fn wait_calls(&mut self, calls: &[usize], action: &str, wanted: fn(&Call, Duration) -> bool) {
        let holds = eventually(TIMEOUT, || {
            let phones = self.phones();
            calls
                .iter()
                .filter_map(|number| phones.calls.get(number))
                .all(|call| wanted(call, phones.now()))
        });
        self.expect(
            holds,
            format!("some calls did not {action} within {TIMEOUT:?}"),
        );
    }

    /// Makes the parties send INFOs and re-INVITEs at this mean interval, or stop sending them.
    pub fn set_gap(&self, calls: &[usize], gap: Option<Duration>) {
        let mut phones = self.phones();
        for (number, call) in &mut phones.calls {
            if calls.contains(number) {
                call.plan.gap = gap;
            }
        }
    }

    /// Makes the callers send a request, and waits for the responses.
    pub fn callers_send(&mut self, calls: &[usize], method: &Method) {
        self.order(calls, |_| vec![(Side::Caller, method.clone())]);
    }

    /// Makes the callees send a request, and waits for the responses.
    pub fn callees_send(&mut self, calls: &[usize], method: &Method) {
        self.order(calls, |_| vec![(Side::Callee, method.clone())]);
    }

    /// Makes the caller or the callee of each call hang up, and waits for the responses.
    pub fn hang_up(&mut self, calls: &[usize]) {
        self.order(calls, |number| vec![(Side::BOTH[number % 2], Method::Bye)]);
    }

    fn order(&mut self, calls: &[usize], requests: impl Fn(usize) -> Vec<(Side, Method)>) {
        for number in calls {
            if let Some(call) = self.phones().calls.get_mut(number) {
                call.orders.extend(requests(*number));
            }
        }
        self.wait_calls(calls, "complete their requests", Call::has_followed_orders);
    }

    /// Kills a node.
    pub fn kill(&mut self, at: usize) {
        self.note(&format!("kill node {at}"));
        self.cluster.kill(at);
        self.phones().set_process_state(at, ProcessState::Dead);
    }

    /// Makes a node hand over its calls and exit.
    pub fn stop(&mut self, at: usize) {
        self.note(&format!("stop node {at}"));
        self.cluster.leave(at);
        self.phones().set_process_state(at, ProcessState::Dead);
    }

    /// Restarts a node that was killed or stopped.
    pub fn restart(&mut self, at: usize) {
        self.note(&format!("restart node {at}"));
        self.cluster.restart(at);
        self.phones().set_process_state(at, ProcessState::Running);
    }

    /// Pauses a node.
    pub fn pause(&mut self, at: usize) {
        self.note(&format!("pause node {at}"));
        self.cluster.freeze(at);
        self.phones().set_process_state(at, ProcessState::Paused);
    }

    /// Resumes a paused node.
    pub fn resume(&mut self, at: usize) {
        self.note(&format!("resume node {at}"));
        self.phones().set_process_state(at, ProcessState::Running);
        self.cluster.thaw(at);
    }

    /// Separates these nodes from the other nodes and from the endpoints.
    pub fn unplug(&self, nodes: &[usize]) {
        self.note(&format!("unplug {nodes:?}"));
        self.cluster.unplug(nodes);
    }

    /// Separates these nodes from the other nodes. The endpoints reach all nodes.
    pub fn partition(&self, nodes: &[usize], traffic: Traffic) {
        self.note(&format!(
            "drop {traffic:?} between {nodes:?} and the others"
        ));
        self.cluster.partition(nodes, traffic);
    }

    /// Drops `percent` of the traffic on each link (from, to), and records that as `fault`.
    pub fn impair(&self, fault: Fault, links: &[(usize, usize)], traffic: Traffic, percent: u8) {
        self.note(&format!("drop {percent} % of {traffic:?} on {links:?}"));
        self.cluster.impair(fault, links, traffic, percent);
    }

    /// Ends the network fault.
    pub fn heal(&self) {
        self.note("heal");
        self.cluster.heal();
    }

    /// Leaves everything as it is for this time, and records the status meanwhile.
    pub fn hold(&mut self, time: Duration) {
        let until = Instant::now() + time;
        // The status takes a second if a member does not respond.
        while Instant::now() + 2 * STATUS_INTERVAL < until {
            std::thread::sleep(STATUS_INTERVAL);
            let nodes = self.cluster.responsive();
            self.statuses += 1;
            self.record_status(nodes[self.statuses % nodes.len()]);
        }
        std::thread::sleep(until.saturating_duration_since(Instant::now()));
    }

    /// Records the verdict of a node. Returns its advice unless it is ok and counts all nodes.
    fn record_status(&self, at: usize) -> Option<String> {
        let Some(status) = self.cluster.admin(at).status() else {
            return Some(format!("node {at} returns no status"));
        };

        let ok = status.verdict == Verdict::Ok;
        let alive = status.members_alive;
        self.phones().record(Event::Status { ok });
        if ok && alive == self.nodes {
            return None;
        }
        Some(format!(
            "node {at} counts {alive} members: {:?}",
            status.advice
        ))
    }

    /// Waits until the status of every node is ok. It is a problem if that takes longer than
    /// [`RECOVERY_TIME`].
    pub fn wait_recovered(&mut self) {
        let until = Instant::now() + RECOVERY_TIME;
        while let Some(advice) = (0..self.nodes).find_map(|at| self.record_status(at)) {
            if Instant::now() > until {
                let now = self.phones().now();
                return self.expect(false, format!("no recovery by {now:.3?}: {advice}"));
            }
            std::thread::sleep(STATUS_INTERVAL / 4);
        }
    }

    /// Waits for the cluster to recover. Then uses each remaining call from both sides, hangs it
    /// up, and waits until all checks are decided. The logs are kept if the run is not clean.
    pub fn finish(mut self) -> Outcome {
        self.wait_recovered();
        self.phones().rate = None;

        let calls = Vec::from_iter(self.phones().calls.keys().copied());
        self.note("use and end the remaining calls");
        self.order(&calls, |number| {
            let methods = [Method::Info, Method::Invite].into_iter();
            let requests = methods.flat_map(|method| Side::BOTH.map(|side| (side, method.clone())));
            requests
                .chain([(Side::BOTH[number % 2], Method::Bye)])
                .collect()
        });

        let until = Instant::now() + 3 * RECOVERY_TIME;
        let report = loop {
            self.record_status(0);
            let listed = self.listed_calls();
            let phones = self.phones();
            let report = phones.observer.finish(phones.now(), &listed);
            drop(phones);
            if report.undecided == 0 || Instant::now() > until {
                break report;
            }
            std::thread::sleep(STATUS_INTERVAL);
        };

        self.expect(report.undecided == 0, "some checks stayed undecided");
        self.expect(report.answered > 0, "no call was answered");
        self.problems.extend(self.cluster.faults());
        self.problems.extend(self.vip_services.exits());

        let longest_delay = self.phones().longest_delay;
        let outcome = Outcome {
            report,
            problems: self.problems,
            longest_delay,
        };
        if !outcome.is_clean() {
            self.cluster.keep();
        }
        outcome
    }

    /// The Call-IDs of the calls that any node lists as live.
    fn listed_calls(&self) -> Vec<String> {
        let calls = (0..self.nodes).flat_map(|at| self.cluster.admin(at).calls());
        let live = calls.filter(|call| call.state != CallState::Ending);
        live.map(|call| call.call_id).collect()
    }
}

/// Passes the beginning or end of a fault to the observer.
fn record_fault(phones: &Weak<Mutex<Phones>>, event: Event) {
    let Some(phones) = phones.upgrade() else {
        return;
    };
    let mut phones = phones.lock().expect("the endpoints have not panicked");

    // The datagrams that have already arrived precede the event.
    phones.poll();
    phones.record(event);
}

/// Runs the endpoints until their run is dropped.
fn drive(phones: &Weak<Mutex<Phones>>) {
    let sockets = phones
        .upgrade()
        .and_then(|phones| Some(phones.lock().ok()?.sockets()));
    let Some(sockets) = sockets else { return };
    let timeout = Timespec {
        tv_sec: 0,
        tv_nsec: 10_000_000,
    };

    while let Some(phones) = phones.upgrade() {
        let mut descriptors = sockets
            .each_ref()
            .map(|socket| PollFd::new(socket, PollFlags::IN));
        // An interrupted wait only polls the endpoints early.
        let _ = poll(&mut descriptors, Some(&timeout));
        let Ok(mut phones) = phones.lock() else {
            return;
        };
        phones.poll();
    }
}
