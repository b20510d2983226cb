//! Rolling restart under load through two edges: each member in turn drains, leaves and rejoins.
//! Then an edge is killed and a new process takes over its address.

use callring_observer::Check;
use std::time::{Duration, Instant};

use super::{Options, Report};
use crate::load::{CallLoad, Pace};
use crate::test_cluster::{Network, NodeSpec, TestCluster};
use crate::util::TIMEOUT;

/// The time within which a drain must finish.
const DRAIN_MAX: Duration = Duration::from_secs(10);
const CALL_DURATION: Duration = Duration::from_secs(10);

/// Runs the rolling restart with five members, two edges and a replication factor of 2.
pub fn rolling(options: &Options) -> Report {
    let mut report = Report::default();
    let edge = |n| NodeSpec::default().edge().at(Network::shared_sip(n));
    let specs = [NodeSpec::default().times(5), vec![edge(0), edge(1)]].concat();
    let mut cluster = TestCluster::start_on(Network::direct(), specs);
    let edges = cluster.sip_addrs(&[5, 6]);
    let load = CallLoad::new(4);
    let pace = Pace::lasting(CALL_DURATION, options.rate, options.rate / 4);
    load.set(pace, &edges);
    let filled = load.wait_held(options.rate as usize * 8, TIMEOUT);
    report.expect(filled, || format!("{} calls held", load.held_count()));
    let started = Instant::now();
    for at in 0..5 {
        let from = started.elapsed();
        let (drained, ended) = cluster.drain_and_leave(at);
        report.note(format!(
            "{from:.2?}: {} drained in {drained:.2?}, gone after {ended:.2?}; {} calls held",
            cluster.name(at),
            load.held_count()
        ));
        report.expect(drained <= DRAIN_MAX, || {
            format!("{} took {drained:.1?} to drain", cluster.name(at))
        });
        cluster.rejoin(at);
    }
    cluster.kill(5);
    // A new process listens on the same address, as when a virtual IP moves.
    cluster.restart(5);
    std::thread::sleep(CALL_DURATION / 4);
    load.pause();
    let ended = load.wait_ended();
    report.expect(ended, || format!("{} calls are left", load.held_count()));
    // If the edge died during an INVITE, a member responds with the shared address in its Contact.
    let expected = [options.tolerated(), &[Check::ContactWrong]].concat();
    let stats = report.check_run(&mut cluster, &load, &expected);
    let failed = stats.placed - stats.answered;
    report.expect(failed == 0, || {
        let when = stats.rejections.iter();
        let when = when.map(|(at, took)| (at.saturating_duration_since(started), *took));
        let when: Vec<_> = when.collect();
        let (refused, unreachable) = (&stats.rejected, stats.unreachable);
        format!("{failed} calls failed: {refused:?}, {unreachable}; when: {when:.3?}")
    });
    report
}
