//! Black-box tests of output commit: a 200 is sent only once the replicas have its state or count
//! as silent. Each test runs in its own network namespace, where nftables drops the traffic between
//! chosen nodes.

use std::time::{Duration, Instant};

use callring::tools::phone::{AckRule, Agent, CallNo, Phone};
use callring_proto::sip::Method;
use cluster_tests::namespace::{cut, heal, isolated};
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, new_phone, print_note};

/// The silence timeout, long enough to be distinguishable from any other delay.
const SILENCE: Duration = Duration::from_millis(1500);
/// Tolerance for a frame in flight at the time of the cut, plus the ping interval.
const SLACK: Duration = Duration::from_millis(400);

/// How long a member that reaches none of several others assumes that it is itself isolated.
const ISOLATION_WAIT: Duration = Duration::from_secs(10);

/// Starts `count` nodes with three copies of each call and a long silence timeout.
fn start_cluster(ack: &'static str, count: usize) -> TestCluster {
    let spec = NodeSpec {
        copies: 3,
        ack,
        minority: Some("serve"),
        silence: Some(SILENCE),
        ..NodeSpec::default()
    };
    TestCluster::start_together(spec.times(count))
}

fn cut_between(cluster: &TestCluster, a: usize, b: usize) {
    let address = |at: usize| cluster.node(at).ready().cluster.expect("an address");
    cut(address(a), address(b));
}

/// Calls the first node and returns the call and the time from `since` to its 200.
fn call_after(phone: &Phone, cluster: &TestCluster, since: Instant) -> (CallNo, Duration) {
    let (call, invite) = phone.invite(cluster.sip(0), AckRule::Same);
    let response = phone.wait_final(invite, TIMEOUT).expect("a 200");
    assert_eq!(response.status, 200);
    (call, (phone.epoch() + response.at).duration_since(since))
}

fn degraded(cluster: &TestCluster) -> u64 {
    cluster.admin(0).status().expect("a status").degraded
}

#[test]
fn ok_is_held_until_replicas_count_as_silent() {
    isolated(|| {
        // The owner is partitioned from its only replica, or from both, and then called.
        cut_off_from(1, SILENCE);
        cut_off_from(2, ISOLATION_WAIT);
    });
}

/// Partitions an owner from all its `others` replicas and checks that it serves alone after `wait`.
fn cut_off_from(others: usize, wait: Duration) {
    let cluster = start_cluster("one", others + 1);
    let phone = new_phone();
    let before = cluster.call(&phone, 0, AckRule::Same);
    let degraded_before = degraded(&cluster);
    let since = Instant::now();
    for other in 1..=others {
        cut_between(&cluster, 0, other);
    }
    let (first, held) = call_after(&phone, &cluster, since);
    print_note(&format!("cut off from {others}: 200 after {held:?}"));
    assert!(held + SLACK >= wait, "the 200 left after {held:?}");
    assert!(held < wait + SILENCE * 4, "the 200 left after {held:?}");
    let counted = degraded(&cluster) > degraded_before;
    assert!(counted, "`degraded` did not rise");
    let since = Instant::now();
    let (second, held) = call_after(&phone, &cluster, since);
    print_note(&format!("the next call: 200 after {held:?}"));
    assert!(held < SILENCE, "silence is waited for once");
    heal();
    for call in [before, first, second] {
        let line = cluster.wait_for_call(0, &phone, call, |line| line.replicas.len() == others);
        // With several replicas, the other side has by now taken over the replicated call.
        assert!(line.owner == cluster.name(0) || (call == before && others > 1));
        let response = cluster.request(&phone, call, Method::Bye, 0);
        assert_eq!(response.status, 200);
    }
    cluster.finish_with(&phone);
}

#[test]
fn one_replica_that_is_cut_off_delays_only_the_first_calls() {
    isolated(|| {
        // All replicas must acknowledge, and one of the two is partitioned from the owner.
        let cluster = start_cluster("all", 3);
        let phone = new_phone();
        // Warm up: a member that has never responded gets a longer timeout.
        cluster.call(&phone, 0, AckRule::Same);
        let since = Instant::now();
        cut_between(&cluster, 0, 2);
        let (_, held) = call_after(&phone, &cluster, since);
        print_note(&format!("one of two cut off: 200 after {held:?}"));
        assert!(held + SLACK >= SILENCE, "the 200 left after {held:?}");
        assert!(held < SILENCE * 5, "the 200 left after {held:?}");
        for _ in 0..5 {
            let (_, held) = call_after(&phone, &cluster, Instant::now());
            print_note(&format!("a later call: 200 after {held:?}"));
            assert!(held < SILENCE / 2, "a later call waited {held:?}");
        }
        assert_eq!(degraded(&cluster), 0, "one replica has acknowledged");
        cluster.finish_with(&phone);
    });
}

#[test]
fn held_ok_is_never_sent_after_owner_failure() {
    isolated(|| {
        // The owner is partitioned and then killed while it holds the 200. The caller may get a
        // rejection from another node, but never a 2xx for a call that no node has.
        let mut cluster = start_cluster("one", 3);
        let phone = new_phone();
        cut_between(&cluster, 0, 1);
        cut_between(&cluster, 0, 2);
        let (_, invite) = phone.invite(cluster.sip(0), AckRule::Same);
        // The application answers at once, but the 200 is held until the replicas count as silent.
        let early = phone.wait(SILENCE / 2, |agent| agent.exchange(invite).status());
        assert_eq!(early, None, "an unreplicated final response");
        cluster.kill(0);
        let success = |agent: &Agent| agent.exchange(invite).status().filter(|it| *it < 300);
        assert_eq!(phone.look(success), None, "an unreplicated 200 was sent");
        let late = phone.wait(SILENCE * 2, success);
        assert_eq!(late, None, "a 2xx for a lost call");
        cluster.finish_with(&phone);
    });
}
