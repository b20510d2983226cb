//! Measures takeover latency. A node is killed, and the next request of each of its calls is sent
//! to another node at a fixed rate, long before membership declares the node dead.

use std::time::{Duration, Instant};

use callring::tools::percentiles::Latencies;
use callring_proto::sip::Method;

use super::{Options, Report, check_latency, wait_recovered};
use crate::load::{CallLoad, Pace, PlacedCall, SentRequest};
use crate::test_cluster::{Network, NodeSpec, TestCluster};
use crate::util::{TIMEOUT, eventually};

/// The time after the kill by which the other nodes have marked the victim as silent.
const DETECTION_TIME: Duration = Duration::from_millis(150);
/// The targets for p50, p99 and the maximum, in milliseconds.
const TARGETS_MS: [u64; 3] = [5, 100, 500];

/// Runs the takeover experiment with five nodes and a replication factor of 2.
pub fn takeover(options: &Options) -> Report {
    run(options, NodeSpec::default().times(5))
}

/// Kills all nodes of one zone at once. The calls must survive on their replicas in the other zone.
pub fn zones(options: &Options) -> Report {
    let mut report = Report::default();
    let zone = |zone| NodeSpec {
        zone: Some(zone),
        ..NodeSpec::default()
    };
    let mut cluster = TestCluster::start_on(Network::direct(), ["a", "a", "b", "b", "b"].map(zone));
    let load = CallLoad::new(2);
    let calls = fill(&cluster, &load, 0, options, &mut report);
    let elsewhere = |name: &String| ["n3", "n4", "n5"].contains(&name.as_str());
    for line in cluster.admin(0).calls() {
        report.expect(line.replicas.iter().all(elsewhere), || format!("{line:?}"));
    }
    for at in 0..2 {
        cluster.kill(at);
        load.remove_target(cluster.sip(at));
    }
    let targets = cluster.sip_addrs(&[2, 3, 4]);
    for method in [Method::Info, Method::Bye] {
        let requests = load.request_all(&calls, &method, &targets, options.rate);
        let stats = load.request_stats(&requests);
        report.note(format!("a zone killed, {method}: {stats}"));
    }
    report.check_run(&mut cluster, &load, options.tolerated());
    report
}

fn run(options: &Options, specs: Vec<NodeSpec>) -> Report {
    let mut report = Report::default();
    let mut cluster = TestCluster::start_on(options.network(None), specs);
    let load = CallLoad::new(4);
    let (mut first, mut known) = (Vec::new(), Vec::new());
    for repeat in 0..options.repeats {
        let victim = repeat as usize % 5;
        let calls = fill(&cluster, &load, victim, options, &mut report);
        let dead = cluster.sip(victim);
        let others: Vec<usize> = (0..5).filter(|at| *at != victim).collect();
        let targets = cluster.sip_addrs(&others);
        let killed = cluster.kill(victim);
        load.remove_target(dead);
        let requests = load.request_all(&calls, &Method::Info, &targets, options.rate);
        let (early, late) = split(&load, &requests, killed + DETECTION_TIME);
        let times = load.request_stats(&requests);
        report.note(format!(
            "{}. {} killed: {times}; slowest {:.1?}",
            repeat + 1,
            cluster.name(victim),
            load.slowest(&requests, 3)
        ));
        report.expect(times.failed == 0, || {
            format!("repeat {}: {} requests failed", repeat + 1, times.failed)
        });
        first.extend(early);
        known.extend(late);
        load.request_all(&calls, &Method::Bye, &targets, options.rate * 2);
        cluster.rejoin(victim);
    }
    let (first, known): (Latencies, Latencies) =
        (first.into_iter().collect(), known.into_iter().collect());
    report.note(format!(
        "requests before the silence was known: {first} of {}",
        first.count()
    ));
    report.note(format!("requests after that: {known} of {}", known.count()));
    if let Some(status) = cluster.admin(0).status() {
        let takeovers = status.takeover_us;
        report.note(format!("as the nodes saw it: {takeovers:?}"));
    }
    if options.strict {
        check_latency(&mut report, "takeover", &known, TARGETS_MS);
        let max = first.max();
        report.expect(max < Duration::from_millis(TARGETS_MS[2]), || {
            format!("a request before the silence was known took {max:.1?}")
        });
    }
    report.check_run(&mut cluster, &load, options.tolerated());
    report
}

/// Sets up calls owned by node `at`, waits until they are replicated, and returns them.
fn fill(
    cluster: &TestCluster,
    load: &CallLoad,
    at: usize,
    options: &Options,
    report: &mut Report,
) -> Vec<PlacedCall> {
    let before = load.placed().len();
    load.set(Pace::calls(options.rate), &[cluster.sip(at)]);
    let wanted = before + options.calls as usize;
    let _ = eventually(TIMEOUT * 2, || load.placed().len() >= wanted);
    load.pause();
    let recovered = wait_recovered(cluster, at, load, TIMEOUT);
    report.expect(recovered.is_some(), || {
        "copies are missing before the kill".into()
    });
    let mut held = load.held();
    held.retain(|call| call.target == cluster.sip(at));
    held
}

/// Returns the latencies of the requests sent before `at`, and those of the rest.
fn split(load: &CallLoad, requests: &[SentRequest], at: Instant) -> (Vec<Duration>, Vec<Duration>) {
    let (mut before, mut after) = (Vec::new(), Vec::new());
    for one in requests {
        let phone = &load.phones()[one.phone];
        let exchange = phone.exchange(one.exchange);
        let took = exchange.took().unwrap_or(Duration::MAX);
        if phone.epoch() + exchange.sent_at < at {
            before.push(took);
        } else {
            after.push(took);
        }
    }
    (before, after)
}
