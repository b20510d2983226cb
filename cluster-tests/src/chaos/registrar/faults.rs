//! Kills or restarts nodes that hold registrations. Afterwards each user agent queries its binding
//! without registering again.

use std::time::Duration;

use super::{NODES, Report, Scenario, Size};
use crate::chaos::BUSY_MACHINE;
use crate::load::{CallLoad, Pace};
use crate::register_load::{RegisterAction, RegisterBatch};
use crate::util::{TIMEOUT, wait_until};

/// The time within which the last user agent must have registered again.
const REREGISTER_MAX: Duration = Duration::from_secs(60);
/// The time after which a user agent fails over to the next node.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of calls held during the registration storm, and of in-dialog requests per second.
const CALLS: u32 = 200;

fn registered(size: &Size) -> Scenario<'_> {
    let mut scenario = Scenario::start(size, 2);
    scenario.run_all("registered", RegisterAction::Change);
    scenario.wait_recovered();
    scenario
}

/// Repeatedly kills a node while all user agents change their bindings.
pub fn kills(size: &Size) -> Report {
    let mut scenario = registered(size);
    let mut lost = 0;
    for kill in 0..size.kills {
        let batch = RegisterBatch {
            timeout: FAILOVER_TIMEOUT,
            ..scenario.batch(RegisterAction::Change)
        };
        scenario.run(&format!("kill {}", kill + 1), &batch, |cluster| {
            std::thread::sleep(batch.period * 3 / 4);
            cluster.kill(kill % NODES);
        });
        let queried = scenario.run_all("asked", RegisterAction::Query);
        lost += queried.unknown.len();
        scenario.cluster.rejoin(kill % NODES);
        scenario.wait_recovered();
    }
    let (kills, total) = (size.kills, size.kills * size.phones);
    scenario.report.note(format!(
        "=> {lost} of {total} bindings lost in {kills} kills"
    ));
    scenario.finish()
}

/// Rolling restart: each node leaves as soon as the previous one is back. A tenth of the user
/// agents query their bindings meanwhile, and the rest stay idle.
pub fn roll(size: &Size) -> Report {
    let mut scenario = registered(size);
    for at in 0..NODES {
        let some = (0..size.phones / 10).map(|phone| (phone, phone));
        let mut batch = scenario.batch_of(RegisterAction::Query, some.collect());
        batch.targets.remove(at);
        let mut took = Duration::ZERO;
        scenario.run("asked meanwhile", &batch, |cluster| {
            (_, took) = cluster.drain_and_leave(at);
            cluster.rejoin(at);
        });
        let name = scenario.cluster.name(at);
        scenario.report.note(format!("{name} left in {took:.1?}"));
    }
    scenario.run_all("=> asked after the roll", RegisterAction::Query);
    scenario.wait_recovered();
    scenario.finish()
}

/// Registration storm: a node is killed, and all user agents, not only its own, register again with
/// the other nodes at once.
pub fn storm(size: &Size) -> Report {
    let mut scenario = registered(size);
    let load = CallLoad::new(2);
    let pace = |calls_per_s, infos_per_s| Pace {
        calls_per_s,
        infos_per_s,
        bye_after: None,
    };
    load.set(pace(CALLS, 0), &scenario.cluster.sip_addrs(&[0, 1, 2]));
    let established = load.wait_held(CALLS as usize, TIMEOUT);
    let report = &mut scenario.report;
    report.expect(established, || load.stats().to_string());
    load.pause();
    wait_until(TIMEOUT, || (load.stats().pending == 0).then_some(()));
    load.set(pace(0, CALLS), &scenario.cluster.sip_addrs(&[1, 2]));
    scenario.cluster.kill(0);
    let batch = RegisterBatch {
        fresh: true,
        period: Duration::ZERO,
        ..scenario.batch(RegisterAction::Change)
    };
    let back = scenario.run("=> returned", &batch, |_| {});
    load.pause();
    let last = back.took.iter().max().copied().unwrap_or_default();
    let report = &mut scenario.report;
    report.expect(last <= REREGISTER_MAX, || {
        format!("the last is back after {last:.1?}")
    });
    report.expect(back.failed == 0, || {
        format!("{} requests failed at a node that lives", back.failed)
    });
    scenario.wait_recovered();
    scenario.run_all("asked", RegisterAction::Query);
    let report = &mut scenario.report;
    // The nodes share their cores with the load generator.
    let stats = report.check_run(&mut scenario.cluster, &load, &BUSY_MACHINE);
    report.expect(stats.held == stats.placed, || "calls have ended".into());
    report.expect(!size.strict || stats.infos.retransmitted == 0, || {
        format!("requests in calls were disturbed: {}", stats.infos)
    });
    scenario.report
}
