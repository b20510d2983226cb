//! Partitions five nodes into two and three, with load on both sides. Soon after the partition
//! heals, each call must have one owner and the call counts must agree.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use callring::admin::api::Call;
use callring_observer::Check;
use callring_proto::io::CallState;
use callring_proto::sip::Method;

use super::{Options, Report};
use crate::load::{CallLoad, Pace, PlacedCall, SentRequest};
use crate::test_cluster::{Impairment, NodeSpec, TestCluster, Traffic};
use crate::util::{TIMEOUT, eventually, wait_until};

/// The time after healing within which each call must have a single owner.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the partition experiment with five nodes. The replication factor is 3, so that many calls
/// have replicas on both sides.
pub fn partition(options: &Options) -> Report {
    let mut report = Report::default();
    let talk = u64::from(options.calls / options.rate).max(1);
    let mut spec = NodeSpec::default().answer("hangup_after_s", talk);
    spec.copies = 3;
    spec.minority = Some("serve");
    let network = options.network(Some(Impairment::new(0, 0)));
    let mut cluster = TestCluster::start_on(network, spec.times(5));
    let load = CallLoad::new(4);
    load.set(Pace::calls(options.rate), &cluster.running_addrs());
    let wanted = options.calls as usize * 9 / 10;
    let _ = wait_until(TIMEOUT * 2, || {
        std::thread::sleep(Duration::from_millis(50));
        (load.held_count() >= wanted).then_some(())
    });
    let held = load.held_count();
    cluster.partition(&[0, 1], Traffic::Fabric);
    let started = Instant::now();
    let requests = send_infos(&load, options.fault);
    let during = load.request_stats(&requests);
    cluster.heal();
    let healed = Instant::now();
    report.note(format!(
        "{held} calls held, cut for {:.0?}, INFOs: {during}; {} calls held at the end",
        started.elapsed(),
        load.held_count()
    ));
    std::thread::sleep(Duration::from_secs(1));
    load.pause();
    let balance = wait_until(CONVERGE_TIMEOUT * 3, || {
        check_counts(&cluster).ok().map(|()| healed.elapsed())
    });
    report.note(format!(
        "the call counts agree {balance:.1?} after the heal"
    ));
    report.expect(balance.is_some_and(|took| took <= CONVERGE_TIMEOUT), || {
        format!("the call counts differ: {:?}", check_counts(&cluster))
    });
    let over = wait_until(Duration::from_secs(talk) + TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(100));
        (load.held_count() == 0).then_some(())
    });
    report.expect(over.is_some(), || never_hung_up(&cluster, &load, started));
    let owned = || cluster.admin(0).calls_owned();
    let idle = eventually(TIMEOUT, || owned().values().all(|count| *count == 0));
    report.expect(idle, || format!("calls are left: {:?}", owned()));
    // Neither side knows what the other has sent. It may send a second BYE, or a target refresh
    // (SIP.md S1.2) for a call that has ended.
    let expected = [
        options.tolerated(),
        &[Check::SecondBye, Check::RequestAfterEnd],
    ]
    .concat();
    let stats = report.check_run(&mut cluster, &load, &expected);
    report.note(format!(
        "double effects: {} calls hung up twice",
        stats.double_byes.len()
    ));
    report
}

/// Sends in-dialog INFOs for the duration of the fault. Each goes to the node that received the
/// call's INVITE, so user agents stay on their side of the partition.
fn send_infos(load: &CallLoad, fault: Duration) -> Vec<SentRequest> {
    let (started, pause) = (Instant::now(), fault / 10);
    let mut requests = Vec::new();
    while started.elapsed() < fault {
        // The newest calls will not be hung up in the meantime.
        for call in load.held().iter().rev().take(50) {
            requests.push(load.request(call, Method::Info, call.target));
            std::thread::sleep(pause / 200);
        }
        std::thread::sleep(pause / 4);
    }
    requests
}

/// Describes the calls that were never ended, with the cluster's entry for each.
fn never_hung_up(cluster: &TestCluster, load: &CallLoad, cut: Instant) -> String {
    let listed = cluster.admin(0).calls();
    let describe = |call: &PlacedCall| {
        let call_id = load.phones()[call.phone].call(call.call).call_id;
        let line = listed.iter().find(|line| line.call_id == call_id);
        let before = cut.saturating_duration_since(call.at);
        let after = call.at.saturating_duration_since(cut);
        let target = call.target;
        format!("{call_id} by {target}, {before:.1?} before the cut, {after:.1?} after: {line:?}")
    };
    let held: Vec<String> = load.held().iter().map(describe).collect();
    let (count, lines) = (held.len(), held.join("\n"));
    format!("{count} calls were never hung up:\n{lines}")
}

/// Checks that each member's call count matches the call list and that each call has one owner.
/// Calls keep ending, so the counts are read before and after the list.
fn check_counts(cluster: &TestCluster) -> Result<(), String> {
    let before = counted(cluster)?;
    let listed = listed(cluster)?;
    let after = counted(cluster)?;
    for (name, before) in &before {
        let after = after.get(name).copied().unwrap_or_default();
        let listed = listed.get(name).copied().unwrap_or_default();
        if listed > after.max(*before) || listed < after.min(*before) {
            return Err(format!(
                "{name} counts {before}, then {after}; listed are {listed}"
            ));
        }
    }
    Ok(())
}

/// Counts the live calls in the cluster's call list, by owner.
fn listed(cluster: &TestCluster) -> Result<BTreeMap<String, u64>, String> {
    let answer = cluster.any_admin().call_list().ok_or("no list of calls")?;
    if answer.more || !answer.unreachable.is_empty() {
        return Err(format!("incomplete: {:?}", answer.unreachable));
    }
    let mut listed: BTreeMap<String, u64> = BTreeMap::new();
    let mut keys = BTreeSet::new();
    // Ended calls stay in the list for a while but are in no counter.
    let is_live = |call: &&Call| call.state != CallState::Ending;
    for call in answer.calls.iter().filter(is_live) {
        *listed.entry(call.owner.clone()).or_default() += 1;
        if !keys.insert(call.key.clone()) {
            return Err(format!("{} is listed twice", call.key));
        }
    }
    Ok(listed)
}

/// Returns each member's own count of the calls it owns.
fn counted(cluster: &TestCluster) -> Result<BTreeMap<String, u64>, String> {
    let mut counted = BTreeMap::new();
    for at in cluster.running() {
        let name = cluster.name(at);
        let owned = cluster.admin(at).calls_owned();
        let own = owned.get(&name).ok_or(format!("{name} does not count"))?;
        if owned.len() != cluster.running().len() {
            return Err(format!("{name} sees {owned:?}"));
        }
        counted.insert(name, *own);
    }
    Ok(counted)
}
