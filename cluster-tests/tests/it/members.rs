//! Tests clusters with too few members: calls work, under-replication is reported, and a joining
//! member repairs it. Also tests that a restarted node rejoins, and knows who is down.

use callring::admin::api::MembersResponse;
use callring::tools::phone::AckRule;
use callring_proto::sip::Method;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, new_phone};

/// Waits until node `at` reports `count` under-replicated calls.
fn wait_under_replicated(cluster: &TestCluster, at: usize, count: u64) {
    let status = || cluster.admin(at).status();
    let reached = eventually(TIMEOUT, || {
        status().is_some_and(|it| it.under_replicated == count)
    });
    assert!(reached, "{} reports {:?}", cluster.name(at), status());
}

#[test]
fn single_node_serves_and_replicates_to_new_member() {
    // The second node joins after the call is set up, and serves it once the first is killed.
    let mut cluster = TestCluster::start_together([NodeSpec::default()]);
    let phone = new_phone();
    let call = cluster.call(&phone, 0, AckRule::Same);
    wait_under_replicated(&cluster, 0, 1);
    let second = cluster.add(NodeSpec::default());
    wait_under_replicated(&cluster, 0, 0);
    let line = cluster.wait_replicated(0, &phone, call);
    assert_eq!(line.replicas, [cluster.name(second)]);
    cluster.kill(0);
    let response = cluster.request(&phone, call, Method::Bye, second);
    assert_eq!(response.status, 200);
    cluster.finish_with(&phone);
}

#[test]
fn last_survivor_serves_and_replicates_to_new_member() {
    // Each of three nodes owns a call, and two are killed. The survivor serves its own call and
    // those it has replicas of, accepts a new one, and replicates all to a fourth node.
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(3));
    let phone = new_phone();
    let calls: Vec<_> = (0..3)
        .map(|at| cluster.call(&phone, at, AckRule::Same))
        .collect();
    let lines: Vec<_> = calls
        .iter()
        .map(|call| cluster.wait_replicated(2, &phone, *call))
        .collect();
    cluster.kill(0);
    cluster.kill(1);
    let last = cluster.name(2);
    let mut kept = vec![cluster.call(&phone, 2, AckRule::Same)];
    for (call, line) in calls.iter().zip(&lines) {
        if line.owner == last || line.replicas.contains(&last) {
            let response = cluster.request(&phone, *call, Method::Info, 2);
            assert_eq!(response.status, 200, "{line:?}");
            kept.push(*call);
        }
    }
    let count = u64::try_from(kept.len()).unwrap();
    wait_under_replicated(&cluster, 2, count);
    let fourth = cluster.add(NodeSpec::default());
    wait_under_replicated(&cluster, 2, 0);
    cluster.kill(2);
    for call in kept {
        let response = cluster.request(&phone, call, Method::Bye, fourth);
        assert_eq!(response.status, 200);
    }
    cluster.finish_with(&phone);
}

/// The first node of a cluster has no seeds, so after a restart it cannot learn its previous
/// incarnation and picks a random one, which is higher only half of the time.
#[test]
fn node_without_seeds_rejoins_after_restart() {
    let mut specs = NodeSpec::local(3).times(3);
    specs[0].no_seeds = true;
    let mut cluster = TestCluster::start(specs);
    for _ in 0..3 {
        cluster.kill(0);
        let alive = |at| Some(cluster.admin(at).status()?.members_alive);
        let detected = eventually(TIMEOUT, || [1, 2].map(alive) == [Some(2); 2]);
        assert!(detected, "the others do not detect the failure");
        cluster.rejoin(0);
        cluster.wait_serving();
    }
    cluster.finish();
}

#[test]
fn restarted_node_reports_and_forgets_a_member_that_was_down_before() {
    let mut cluster = TestCluster::start(NodeSpec::local(2).times(4));
    cluster.kill(3);
    let names_it = |at, cluster: &TestCluster| {
        let advice = cluster.admin(at).status()?.advice;
        let down = format!("{}: down", cluster.name(3));
        Some(advice.iter().any(|line| line.starts_with(&down)))
    };
    let all_agree = || (0..3).all(|at| names_it(at, &cluster) == Some(true));
    assert!(eventually(TIMEOUT, all_agree));
    // A verdict is gossiped a limited number of times, which these restarts use up.
    let is_known = |cluster: &TestCluster| {
        let listed: MembersResponse = cluster.admin(2).get("/v1/members").unwrap();
        listed.members.len() == 4
    };
    while is_known(&cluster) {
        cluster.leave(2);
        cluster.rejoin(2);
    }
    assert!(eventually(TIMEOUT, || names_it(2, &cluster) == Some(true)));
    assert_eq!(cluster.admin(2).status().unwrap().members_total, 4);
    let path = format!("/v1/members/forget?name={}", cluster.name(3));
    let _: MembersResponse = cluster.admin(2).post(&path, "");
    let none_does = || (0..3).all(|at| names_it(at, &cluster) == Some(false));
    assert!(eventually(TIMEOUT, none_does));
    cluster.finish();
}

#[test]
fn dead_member_can_be_forgotten_after_all_others_have_restarted() {
    let mut cluster = TestCluster::start(NodeSpec::local(2).times(3));
    cluster.kill(2);
    let names_it = |at, cluster: &TestCluster| {
        let advice = cluster.admin(at).status().unwrap().advice;
        let down = format!("{}: down", cluster.name(2));
        advice.iter().any(|line| line.starts_with(&down))
    };
    assert!(eventually(TIMEOUT, || (0..2).all(|at| names_it(at, &cluster))));
    for at in 0..2 {
        cluster.leave(at);
        cluster.rejoin(at);
    }
    let path = format!("/v1/members/forget?name={}", cluster.name(2));
    let members: MembersResponse = cluster.admin(0).post(&path, "");
    assert!(members.unreachable.is_empty(), "{members:?}");
    cluster.finish();
}
