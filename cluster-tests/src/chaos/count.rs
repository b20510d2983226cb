//! Checks call accounting. Calls run between two peers while nodes are killed and restarted in a
//! seeded random order. Afterwards all call counts must agree.

use std::time::{Duration, Instant};

use callring::tools::phone::{CallState, Phone};
use callring_proto::io::CallState as ListedState;
use callring_proto::sip::Method;

use super::{Options, Report, wait_recovered};
use crate::load::{CallLoad, Pace};
use crate::test_cluster::{Network, NodeSpec, TestCluster};

/// The time allowed for the counts to agree. Longer than a transaction timeout plus failure
/// detection.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(90);
/// The time allowed for restoring replicas and taking over the dead node's calls.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of established calls according to each source.
#[derive(Debug, Default, PartialEq, Eq)]
struct CallCounts {
    /// The counts of the callers and of the callee.
    phones: [usize; 2],
    /// The count from `callring calls`.
    listed: usize,
    /// The counts from `callring peers` for the callers' peer and the callee's peer.
    peers: [usize; 2],
}

impl CallCounts {
    fn agree(&self) -> bool {
        let mut counts = self.phones.iter().chain(&self.peers);
        counts.all(|count| *count == self.listed)
    }
}

/// Runs the call accounting experiment with five nodes and a replication factor of 2.
pub fn count(options: &Options) -> Report {
    let mut report = Report::default();
    let callee = Phone::bind(([127, 0, 0, 9], 0).into()).expect("a phone");
    callee.accept_calls();
    let app = format!(
        "kind = \"b2bua\"\n[[peer]]\nname = \"callers\"\nsources = [\"127.0.0.1\"]\n\
         [[peer]]\nname = \"callees\"\nsources = [\"127.0.0.9\"]\n\
         [[route]]\nto = [\"sip:bob@{}\"]\n",
        callee.local()
    );
    let spec = NodeSpec {
        membership: "local",
        app,
        ..NodeSpec::default()
    };
    let mut cluster = TestCluster::start_on(Network::direct(), spec.times(5));
    let load = CallLoad::new(4);
    let duration = Duration::from_secs((options.calls / options.rate).max(1).into());
    let pace = Pace::lasting(duration, options.rate, 0);
    load.set(pace, &cluster.running_addrs());
    std::thread::sleep(duration);
    let mut random = options.seed;
    for _ in 0..options.repeats {
        // The high bits of Knuth's MMIX generator.
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        kill_and_restart(random >> 33, &mut cluster, &load, &mut report);
    }
    load.set(Pace::calls(0), &cluster.running_addrs());
    let started = Instant::now();
    let mut counts = CallCounts::default();
    while started.elapsed() < CONVERGE_TIMEOUT {
        std::thread::sleep(Duration::from_millis(200));
        counts = call_counts(&cluster, &load, &callee);
        if counts.listed > 0 && counts.agree() {
            break;
        }
    }
    let took = started.elapsed();
    let unacked = callee_calls(&callee, false);
    report.note(format!(
        "after {took:.1?}: {counts:?}; 2xx without ACK: {unacked}"
    ));
    report.expect(counts.listed > 0 && counts.agree(), || {
        format!("the call counts differ: {counts:?}")
    });
    let faults = cluster.faults();
    report.expect(faults.is_empty(), || faults.join("\n"));
    report
}

/// Counts the callee's answered calls with or without an ACK. If a node dies while a 2xx is on its
/// way to it, no ACK may ever come. The UAS should then end the call (RFC 3261 13.3.1.4), but this
/// one does not.
fn callee_calls(callee: &Phone, acknowledged: bool) -> usize {
    callee.look(|agent| {
        let calls = agent.calls().iter();
        let established = calls.filter(|call| call.state == CallState::Answered);
        let acks = established.map(|call| call.incoming_with(&Method::Ack).next().is_some());
        acks.filter(|acked| *acked == acknowledged).count()
    })
}

fn call_counts(cluster: &TestCluster, load: &CallLoad, callee: &Phone) -> CallCounts {
    let answered = callee_calls(callee, true);
    let admin = cluster.any_admin();
    let mut listed = admin.calls();
    listed.retain(|call| call.state != ListedState::Ending);
    let of = |name| admin.peer(name).map_or(0, |peer| peer.calls as usize);
    CallCounts {
        phones: [load.held_count(), answered],
        listed: listed.len(),
        peers: [of("callers"), of("callees")],
    }
}

/// Kills a node, restarts it after a random delay, and waits until the cluster has recovered.
fn kill_and_restart(random: u64, cluster: &mut TestCluster, load: &CallLoad, report: &mut Report) {
    let victim = usize::try_from(random % 5).unwrap_or_default();
    cluster.kill(victim);
    load.remove_target(cluster.sip(victim));
    // Restart either before or after the failure is detected.
    std::thread::sleep(Duration::from_millis(random / 5 % 4_000));
    cluster.rejoin(victim);
    load.set_targets(&cluster.running_addrs());
    let recovered = wait_recovered(cluster, victim, load, RESTORE_TIMEOUT);
    let name = cluster.name(victim);
    report.expect(recovered.is_some(), || {
        format!("{name} came back, and the cluster is not whole")
    });
}
