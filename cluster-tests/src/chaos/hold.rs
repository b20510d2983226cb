//! Kills and restarts one node after another while the cluster holds thousands of calls. Hundreds
//! of calls arrive per second, and an application timer ends each.

use std::time::{Duration, Instant};

use callring::tools::percentiles::Latencies;
use callring::tools::phone::{Call, CallState, End, Phone};
use callring_observer::{Check, Listener};
use callring_proto::sip::Method;

use super::{Options, Report, wait_recovered};
use crate::load::{CallLoad, Pace};
use crate::test_cluster::{NodeSpec, TestCluster};
use crate::util::wait_until;

/// The time within which replicas must be restored.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);
/// An upper bound on the delay of a BYE: its node must be declared dead and the call taken over
/// first.
const BYE_DELAY_MAX: Duration = Duration::from_secs(20);

/// The time from sending a BYE until its response is replicated, on a busy machine.
const BYE_WINDOW: Duration = Duration::from_millis(500);
/// The time from a 100 Trying until the answer is replicated, on a busy machine.
const ANSWER_WINDOW: Duration = Duration::from_secs(1);

/// Runs the held-calls experiment with five nodes and a replication factor of 2.
pub fn hold(options: &Options) -> Report {
    let mut report = Report::default();
    let talk = u64::from(options.calls / options.rate).max(1);
    let mut spec = NodeSpec::default().answer("hangup_after_s", talk);
    spec.membership = if options.strict { "lan" } else { "local" };
    let mut cluster = TestCluster::start_on(options.network(None), spec.times(5));
    let load = CallLoad::new(4);
    load.set(Pace::calls(options.rate), &cluster.running_addrs());
    let wanted = options.calls as usize * 95 / 100;
    let full = wait_until(Duration::from_secs(talk) * 2, || {
        std::thread::sleep(Duration::from_millis(100));
        (load.held_count() >= wanted).then_some(())
    });
    report.expect(full.is_some(), || {
        format!("only {} calls are held", load.held_count())
    });
    let mut restored = Vec::new();
    for repeat in 0..options.repeats {
        restored.extend(kill_and_restart(repeat, &mut cluster, &load, &mut report));
    }
    load.pause();
    let timeout = Duration::from_secs(talk) + BYE_DELAY_MAX;
    let over = wait_until(timeout, || {
        std::thread::sleep(Duration::from_millis(200));
        (load.held_count() == 0).then_some(())
    });
    report.expect(over.is_some(), || {
        format!("{} calls were never hung up", load.held_count())
    });
    let figures: Latencies = restored.into_iter().collect();
    report.note(format!(
        "copies restored after: {figures} of {}",
        figures.count()
    ));
    let expected = [options.tolerated(), &[Check::SecondBye]].concat();
    let stats = report.check_run(&mut cluster, &load, &expected);
    let twice = stats.double_byes.len();
    let excused = excused_double_byes(&cluster, &load);
    report.note(format!(
        "{twice} calls were hung up twice, {excused} of them by a successor, because the owner \
         died as it sent its BYE"
    ));
    report.expect(twice <= if options.strict { 0 } else { excused }, || {
        format!("{twice} calls were hung up twice: {:?}", stats.double_byes)
    });
    let rejected: usize = stats.rejected.values().sum();
    let excused = excused_rejections(&cluster, &load);
    report.expect(stats.unreachable == 0 && rejected == excused, || {
        format!(
            "refused {:?}, unreachable {}",
            stats.rejected, stats.unreachable
        )
    });
    let late = |talked: &Duration| talked.saturating_sub(Duration::from_secs(talk));
    let late: Latencies = stats.durations.iter().map(late).collect();
    report.note(format!("hang-ups were late by: {late} of {}", late.count()));
    report
}

/// Counts the calls with a second BYE whose first BYE came from a node that died right afterwards.
/// The successor cannot know whether that BYE received a response.
fn excused_double_byes(cluster: &TestCluster, load: &CallLoad) -> usize {
    let excused = |incarnations: &[Listener], call: &Call| {
        let mut byes = call.incoming_with(&Method::Bye);
        let (Some(first), Some(_)) = (byes.next(), byes.next()) else {
            return false;
        };
        let incarnation = incarnations
            .iter()
            .find(|incarnation| incarnation.address == first.source);
        let death = incarnation.and_then(|incarnation| incarnation.down);
        death.is_some_and(|death| death <= first.at + BYE_WINDOW)
    };
    let count = |phone: &Phone| {
        let calls = phone.look(|agent| agent.calls().to_vec());
        let incarnations = cluster.listeners(phone.epoch());
        calls
            .iter()
            .filter(|call| excused(&incarnations, call))
            .count()
    };
    load.phones().iter().map(count).sum()
}

/// Kills a node, waits until the others have recovered, and restarts it. Returns the recovery time,
/// or `None` on timeout.
fn kill_and_restart(
    repeat: u32,
    cluster: &mut TestCluster,
    load: &CallLoad,
    report: &mut Report,
) -> Option<Duration> {
    let victim = repeat as usize % 5;
    let other = (victim + 1) % 5;
    let dead = cluster.sip(victim);
    let held = load.held_count();
    let killed = cluster.kill(victim);
    let moved = load.remove_target(dead);
    let recovered =
        wait_recovered(cluster, other, load, RESTORE_TIMEOUT * 3).map(|_| killed.elapsed());
    report.expect(
        recovered.is_some_and(|took| took <= RESTORE_TIMEOUT),
        || format!("kill {}: copies restored after {recovered:.1?}", repeat + 1),
    );
    let started = Instant::now();
    cluster.rejoin(victim);
    load.set_targets(&cluster.running_addrs());
    let again = wait_recovered(cluster, other, load, RESTORE_TIMEOUT * 3);
    report.expect(again.is_some(), || {
        format!("kill {}: not whole after it", repeat + 1)
    });
    report.note(format!(
        "{}. {} killed, {held} calls held, {moved} requests under way moved: copies restored after \
         {:.1?}; again five after {:.1?}",
        repeat + 1,
        cluster.name(victim),
        recovered.unwrap_or_default(),
        started.elapsed()
    ));
    recovered
}

/// Counts the calls that got 500 because their node was killed between its 100 Trying and its
/// answer, which a busy machine can delay. Such a caller no longer retransmits (SIP.md S3.3).
fn excused_rejections(cluster: &TestCluster, load: &CallLoad) -> usize {
    let count = |phone: &Phone| {
        let incarnations = cluster.listeners(phone.epoch());
        let exchanges = phone.look(|agent| agent.exchanges().to_vec());
        let excused = exchanges.iter().filter(|invite| {
            let Some((at, _)) = invite.provisional.first() else {
                return false;
            };
            let setup = invite.sent_at..*at + ANSWER_WINDOW;
            let mut deaths = incarnations
                .iter()
                .filter_map(|incarnation| incarnation.down);
            phone.call(invite.call).state == CallState::Ended(End::Refused(500))
                && deaths.any(|death| setup.contains(&death))
        });
        excused.count()
    };
    load.phones().iter().map(count).sum()
}
