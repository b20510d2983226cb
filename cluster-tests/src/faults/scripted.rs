//! Fault schedules for situations that have broken the guarantees, or that a random schedule rarely
//! reaches. They use anycast routing, so that they control which node an endpoint reaches.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use callring_observer::Fault;
use callring_proto::io::CallState;
use callring_proto::sip::Method;
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;

use super::call::CallPlan;
use super::random::flap;
use super::run::{Outcome, Routing, Run};
use crate::test_cluster::{NodeSpec, Traffic, links_between};

/// A scripted schedule.
pub type Schedule = fn() -> Outcome;

/// All schedules, by the names that `tools faults` accepts.
pub const ALL: [(&str, Schedule); 10] = [
    ("unplugged-owner", unplugged_owner),
    ("idle-node-of-two", idle_node_of_two),
    ("healthy-members", healthy_members),
    ("restarts-before-heal", restarts_before_heal),
    ("minority-of-five", minority_of_five),
    ("link-between-sites", link_between_sites),
    ("held-invite", held_invite),
    ("flapping-link", flapping_link),
    ("invite-at-kill", invite_at_kill),
    ("paused-replica", paused_replica),
];

/// Long enough for a member to be declared down, and for an isolated member to continue alone.
const LONG_FAULT: Duration = Duration::from_secs(15);
/// The interval between the requests of a busy call.
const BUSY: Option<Duration> = Some(Duration::from_millis(200));

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Starts members with the default replication settings.
fn start(nodes: usize) -> Run {
    let copies = if nodes == 2 { 2 } else { 3 };
    let spec = NodeSpec {
        copies,
        ..NodeSpec::default()
    };
    Run::start(spec.times(nodes), Routing::Anycast, 1)
}

/// The owner and epoch of each live call that a node lists, by Call-ID.
fn ballots(run: &Run, at: usize) -> BTreeMap<String, (String, u32)> {
    run.cluster()
        .admin(at)
        .calls()
        .into_iter()
        .filter(|call| call.state != CallState::Ending)
        .map(|call| (call.call_id, (call.owner, call.epoch)))
        .collect()
}

/// The owner of ringing and answered calls, one node of three, is unplugged. The other two answer,
/// use and end those calls. Its return must change nothing.
pub fn unplugged_owner() -> Outcome {
    let mut run = start(3);
    // Among equal epochs, the node with the highest ID wins.
    run.route(&[2]);
    let busy = run.connect(6);
    let ending = run.connect(6);
    let ringing = run.ring(8, seconds(3));

    run.unplug(&[2]);
    run.route(&[0, 1]);
    run.hold(seconds(2));
    run.set_gap(&busy, BUSY);
    run.hang_up(&ending);
    run.wait_connected(&ringing);
    run.hold(seconds(10));

    run.set_gap(&busy, None);
    run.hold(seconds(2));
    run.heal();
    run.finish()
}

/// Of two nodes, the one that serves no call is unplugged. The calls of the other must continue.
pub fn idle_node_of_two() -> Outcome {
    let mut run = start(2);
    run.route(&[0]);
    let busy = run.connect(6);
    run.connect(6);
    run.ring(8, seconds(3));

    run.unplug(&[1]);
    run.set_gap(&busy, BUSY);
    run.hold(LONG_FAULT);
    run.heal();
    run.finish()
}

/// A node that owns no call is unplugged and returns. The other two keep their incarnations, and
/// their calls keep their ballots.
pub fn healthy_members() -> Outcome {
    let incarnations = |run: &Run| {
        let members = run
            .cluster()
            .admin(0)
            .members()
            .expect("the members")
            .members;
        let healthy = members.into_iter().filter(|member| member.name != "n3");
        BTreeMap::from_iter(healthy.map(|member| (member.name, member.incarnation)))
    };

    let mut run = start(3);
    run.route(&[0, 1]);
    let calls = run.connect(12);
    run.set_gap(&calls, Some(seconds(1)));

    run.unplug(&[2]);
    run.hold(LONG_FAULT);

    let before = (incarnations(&run), ballots(&run, 0));
    run.heal();
    run.wait_recovered();
    let after = (incarnations(&run), ballots(&run, 0));
    let problem = format!("the heal changed {before:?} to {after:?}");
    run.expect(before == after && before.1.len() == calls.len(), problem);
    run.finish()
}

/// Calls end while their owner is unplugged, and the other two nodes then restart one at a time.
/// The calls must stay ended.
pub fn restarts_before_heal() -> Outcome {
    let mut run = start(3);
    run.route(&[0]);
    let ending = run.connect(10);
    run.connect(4);

    run.unplug(&[0]);
    run.route(&[1, 2]);
    run.hold(seconds(3));
    run.hang_up(&ending);
    // The transactions of the ended calls time out.
    run.hold(seconds(38));

    for (at, other) in [(1, 2), (2, 1)] {
        run.route(&[other]);
        run.stop(at);
        run.restart(at);
        run.hold(seconds(4));
    }

    run.heal();
    run.finish()
}

/// Two of five nodes are unplugged together, one of which owns all calls. They receive no request,
/// so they must not move a call between them.
pub fn minority_of_five() -> Outcome {
    let spec = NodeSpec {
        copies: 3,
        ack: "all",
        ..NodeSpec::default()
    };
    let mut run = Run::start(spec.times(5), Routing::Anycast, 1);
    // A new cluster rebalances its calls once, and those handovers would overlap with the fault.
    run.hold(seconds(8));

    run.route(&[3]);
    let calls = run.connect(70);
    run.wait_recovered();

    run.unplug(&[3, 4]);
    run.route(&[0, 1, 2]);
    let before = ballots(&run, 3);
    run.hold(LONG_FAULT);
    let after = ballots(&run, 3);

    let moved = after
        .iter()
        .filter(|(call, ballot)| before.get(*call) != Some(ballot))
        .count();
    run.expect(!before.is_empty(), "the minority lists no call");
    run.expect(
        moved == 0,
        format!("the minority gave {moved} idle calls a new ballot"),
    );

    run.set_gap(&calls[..10], BUSY);
    run.hold(seconds(7));
    run.set_gap(&calls, None);
    run.heal();
    run.finish()
}

/// The link between two sites fails, and an edge in a third place reaches both. Callers use one
/// site and callees the other. Each call must keep one owner.
pub fn link_between_sites() -> Outcome {
    let node = |site| NodeSpec {
        site: Some(site),
        copies: 3,
        ack: "site",
        membership: "wan",
        ..NodeSpec::default()
    };
    let members = ["west", "west", "east", "east"].map(node);
    let specs = members.into_iter().chain([node("north").edge()]).collect();
    let mut run = Run::start(specs, Routing::Anycast, 1);

    let west = [0, 1];
    let east = [2, 3];
    run.route(&west);
    let calls = run.connect(12);

    run.impair(
        Fault::Other,
        &links_between(&west, &east),
        Traffic::All,
        100,
    );
    run.route_sides(&west[..1], &east[..1]);
    run.hold(seconds(2));
    run.callees_send(&calls, &Method::Info);

    let listed = west.iter().chain(&east).flat_map(|at| ballots(&run, *at));
    let sites = listed.map(|(call, (owner, _))| (call, matches!(&*owner, "n1" | "n2")));
    let owners = BTreeSet::from_iter(sites).len();
    let problem = format!("{} calls have {owners} owners", calls.len());
    run.expect(owners == calls.len(), problem);

    run.callers_send(&calls[..8], &Method::Bye);
    run.hold(seconds(10));
    run.heal();
    run.finish()
}

/// INVITEs reach a node that is cut off from the others, and their retransmissions are answered by
/// those. The isolated node must not ring the callees again.
pub fn held_invite() -> Outcome {
    let mut run = start(3);
    run.partition(&[0], Traffic::Fabric);
    run.hold(seconds(1));

    for _ in 0..10 {
        run.route(&[0]);
        run.dial(1, &CallPlan::default());
        run.route(&[1, 2]);
        run.hold(Duration::from_millis(700));
    }

    run.route(&[0, 1, 2]);
    run.hold(seconds(8));
    run.heal();
    run.finish()
}

/// The links of one node of three flap for a minute, while many short calls reach all nodes.
pub fn flapping_link() -> Outcome {
    let mut run = start(3);
    run.start_traffic(12.0, seconds(4));
    flap(
        &mut run,
        &[2],
        seconds(60),
        &mut ChaCha8Rng::seed_from_u64(1),
    );
    run.finish()
}

/// The node that receives a burst of INVITEs is killed, and its address moves 3 s later.
pub fn invite_at_kill() -> Outcome {
    let mut run = start(3);
    let plan = CallPlan {
        hold: Some(seconds(1)),
        ..CallPlan::default()
    };

    for at in [0, 1, 2, 0, 1, 2] {
        run.route(&[at]);
        run.dial(20, &plan);
        run.kill(at);
        run.hold(seconds(3));
        run.route(&run.others(&[at]));
        run.hold(seconds(5));
        run.restart(at);
        run.wait_recovered();
    }
    run.finish()
}

/// A replica is paused while the calls change, and later takes them over. The pause must not change
/// the billed time.
pub fn paused_replica() -> Outcome {
    let mut run = start(3);
    run.route(&[0]);
    let calls = run.connect(15);

    run.pause(1);
    run.callers_send(&calls, &Method::Invite);
    run.hold(seconds(4));
    run.resume(1);
    run.wait_recovered();

    run.kill(0);
    run.route(&[1, 2]);
    run.hold(seconds(3));
    run.hang_up(&calls);
    run.restart(0);
    run.finish()
}
