//! Checks replica rebalancing under load. A sixth node joins and receives its share of the
//! replicas, and no other replicas move. A restarted node also regains its share.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use callring_proto::sip::Method;

use super::{Options, Report, wait_recovered};
use crate::load::{CallLoad, Pace};
use crate::test_cluster::{Network, NodeSpec, TestCluster};
use crate::util::TIMEOUT;

/// The maximum number of replicas that may move and the smallest acceptable share, in percent of
/// the ideal.
const MOVED_MAX: usize = 120;
const SHARE_MIN: usize = 80;
/// The time allowed for rebalancing.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// For each call key, the owner and the replica nodes. A handover to one of them does not count as
/// a move.
type Placements = BTreeMap<String, BTreeSet<String>>;

/// Runs the join experiment: a sixth node joins five, with a replication factor of 2.
pub fn join(options: &Options) -> Report {
    let mut report = Report::default();
    // Placement must depend on membership alone. With the default silence timeout, a member briefly
    // starved of CPU would lose replicas permanently.
    let spec = NodeSpec {
        silence: Some(Duration::from_secs(1)),
        ..NodeSpec::default()
    };
    let mut cluster = TestCluster::start_on(Network::direct(), spec.times(5));
    let (base, traffic) = fill(&cluster, options);
    let before = placements(&cluster, &base);
    let sixth = cluster.add(spec);
    traffic.set_targets(&cluster.running_addrs());
    let after = wait_rebalanced(&cluster, &base, &before, sixth, &mut report);
    let new_nodes = |(key, now): (_, &BTreeSet<_>)| Some(now.difference(before.get(key)?).count());
    let moved: usize = after.iter().filter_map(new_nodes).sum();
    // The sixth node owns none of these calls, so it is one of five candidates for each replica.
    let ideal = replica_count(&after) / 5;
    report.note(format!(
        "{} calls, {} copies: {moved} moved, ideal {ideal}",
        after.len(),
        replica_count(&after)
    ));
    report.expect(
        moved * 100 <= (ideal + tolerance(ideal)) * MOVED_MAX,
        || format!("{moved} copies moved, the ideal is {ideal}"),
    );

    let victim = 1;
    traffic.remove_target(cluster.sip(victim));
    cluster.kill(victim);
    let recovered = wait_recovered(&cluster, 0, &base, MOVE_TIMEOUT);
    report.expect(recovered.is_some(), || {
        "copies are missing after the kill".into()
    });
    let before = placements(&cluster, &base);
    cluster.rejoin(victim);
    traffic.set_targets(&cluster.running_addrs());
    let _ = wait_rebalanced(&cluster, &base, &before, victim, &mut report);

    traffic.pause();
    let targets = cluster.running_addrs();
    base.request_all(&base.held(), &Method::Bye, &targets, options.rate * 2);
    traffic.wait_ended();
    for load in [&base, &traffic] {
        let stats = report.check_run(&mut cluster, load, options.tolerated());
        report.expect(stats.placed == stats.answered, || {
            format!(
                "refused {:?}, unreachable {}",
                stats.rejected, stats.unreachable
            )
        });
    }
    report
}

/// Returns the random deviation allowed from an expected count: two standard deviations.
const fn tolerance(ideal: usize) -> usize {
    2 * ideal.isqrt()
}

/// Starts two loads: calls that stay established, and background calls that last five seconds.
fn fill(cluster: &TestCluster, options: &Options) -> (CallLoad, CallLoad) {
    let (base, traffic) = (CallLoad::new(2), CallLoad::new(2));
    base.set(Pace::calls(options.rate), &cluster.running_addrs());
    base.wait_held(options.calls as usize, TIMEOUT * 2);
    base.pause();
    let pace = Pace::lasting(Duration::from_secs(5), options.rate, options.rate / 4);
    traffic.set(pace, &cluster.running_addrs());
    (base, traffic)
}

/// Returns the number of replicas, not counting the owners.
fn replica_count(placed: &Placements) -> usize {
    let all: usize = placed.values().map(BTreeSet::len).sum();
    all - placed.len()
}

/// Returns the placement of the calls in `base`.
fn placements(cluster: &TestCluster, base: &CallLoad) -> Placements {
    let mut ours = BTreeSet::new();
    for phone in base.phones() {
        phone.look(|agent| ours.extend(agent.calls().iter().map(|call| call.call_id.clone())));
    }
    let lines = cluster.admin(0).calls();
    lines
        .into_iter()
        .filter(|line| ours.contains(&line.call_id))
        .map(|line| {
            let owner = std::iter::once(line.owner);
            (line.key, owner.chain(line.replicas).collect())
        })
        .collect()
}

/// Waits until a new node holds its share of the replicas, reports the share and returns the
/// placements.
fn wait_rebalanced(
    cluster: &TestCluster,
    base: &CallLoad,
    before: &Placements,
    newcomer: usize,
    report: &mut Report,
) -> Placements {
    let started = Instant::now();
    let name = cluster.name(newcomer);
    let held = |placed: &Placements| placed.values().filter(|on| on.contains(&name)).count();
    let ideal = replica_count(before) / (cluster.running().len() - 1);
    let mut now = placements(cluster, base);
    let mut last = Instant::now();
    while started.elapsed() < MOVE_TIMEOUT && last.elapsed() < Duration::from_secs(4) {
        std::thread::sleep(Duration::from_millis(250));
        let next = placements(cluster, base);
        if next != now || (held(&next) + tolerance(ideal)) * 100 < ideal * SHARE_MIN {
            last = Instant::now();
        }
        now = next;
    }
    let share = held(&now);
    report.note(format!(
        "{name} has {share} calls or copies, its ideal share is {ideal}, {:.1?} after it came",
        last.saturating_duration_since(started)
    ));
    report.expect(
        (share + tolerance(ideal)) * 100 >= ideal * SHARE_MIN,
        || format!("{name} has {share} of {ideal} copies"),
    );
    now
}
