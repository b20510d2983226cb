//! Nodes are killed or rolled under registered phones. Afterwards each phone asks what is
//! registered, without registering.

use std::time::Duration;

use super::{NODES, Report, Scene, Size};
use crate::arena::{PATIENCE, wait_until};
use crate::load::{Load, Pace};
use crate::referee::Rule;
use crate::swarm::{Act, Order};

/// The last phone is back within this.
const BACK: Duration = Duration::from_secs(60);
/// Phones whose node goes while they register turn to the next after this.
const TURN_AWAY: Duration = Duration::from_secs(2);
/// Calls that stand while phones return, and requests in them in a second.
const CALLS: u32 = 200;

fn registered(size: &Size) -> Scene<'_> {
    let mut scene = Scene::start(size, 2);
    scene.all("registered", Act::Change);
    scene.wait_whole();
    scene
}

/// Again and again a node is killed while all phones change their bindings.
pub fn kills(size: &Size) -> Report {
    let mut scene = registered(size);
    let mut lost = 0;
    for kill in 0..size.kills {
        let order = Order {
            timeout: TURN_AWAY,
            ..scene.order(Act::Change)
        };
        scene.run(&format!("kill {}", kill + 1), &order, |fleet| {
            std::thread::sleep(order.over * 3 / 4);
            fleet.kill(kill % NODES);
        });
        lost += scene.all("asked", Act::Ask).unknown.len();
        scene.fleet.restart(kill % NODES);
        scene.fleet.meet();
        scene.wait_whole();
    }
    let (kills, told) = (size.kills, size.kills * size.phones);
    scene.report.tell(format!(
        "=> {lost} of {told} bindings lost in {kills} kills"
    ));
    scene.finish()
}

/// Each node in turn leaves, and the next one as soon as it is back. A tenth of the phones ask
/// meanwhile; nobody looks after the others.
pub fn roll(size: &Size) -> Report {
    let mut scene = registered(size);
    for at in 0..NODES {
        let some = (0..size.phones / 10).map(|one| (one, one));
        let mut order = scene.order_of(Act::Ask, some.collect());
        order.doors.remove(at);
        let mut took = Duration::ZERO;
        scene.run("asked meanwhile", &order, |fleet| {
            (_, took) = fleet.leave(at);
            fleet.restart(at);
            fleet.meet();
        });
        let name = scene.fleet.name(at);
        scene.report.tell(format!("{name} left in {took:.1?}"));
    }
    scene.all("=> asked after the roll", Act::Ask);
    scene.wait_whole();
    scene.finish()
}

/// A node is killed, and all phones, not only its own, register anew with the others at once.
pub fn storm(size: &Size) -> Report {
    let mut scene = registered(size);
    let load = Load::new(2);
    let pace = |calls_per_s, infos_per_s| Pace {
        calls_per_s,
        infos_per_s,
        bye_after: None,
    };
    load.set(pace(CALLS, 0), &scene.fleet.sips(&[0, 1, 2]));
    let stand = wait_until(PATIENCE, || {
        (load.held_count() >= CALLS as usize).then_some(())
    });
    scene
        .report
        .expect(stand.is_some(), || load.tally().to_string());
    load.quiet();
    wait_until(PATIENCE, || (load.tally().pending == 0).then_some(()));
    load.set(pace(0, CALLS), &scene.fleet.sips(&[1, 2]));
    scene.fleet.kill(0);
    let order = Order {
        anew: true,
        over: Duration::ZERO,
        ..scene.order(Act::Change)
    };
    let back = scene.run("=> returned", &order, |_| {});
    load.quiet();
    let last = back.took.iter().max().copied().unwrap_or_default();
    let report = &mut scene.report;
    report.expect(last <= BACK, || {
        format!("the last is back after {last:.1?}")
    });
    report.expect(back.failed == 0, || {
        format!("{} requests failed at a node that lives", back.failed)
    });
    scene.wait_whole();
    scene.all("asked", Act::Ask);
    // Nodes that share their cores with the phones are silent at times, and are spoken for.
    let tolerated = [Rule::WrongWay, Rule::Contact];
    let tally = scene.report.judge(&mut scene.fleet, &load, &tolerated);
    let report = &mut scene.report;
    report.expect(tally.held == tally.placed, || "calls have ended".into());
    report.expect(!size.strict || tally.infos.repeated == 0, || {
        format!("requests in calls were disturbed: {}", tally.infos)
    });
    scene.report
}
