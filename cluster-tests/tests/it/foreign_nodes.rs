//! Tests that a node with a certificate from another CA, or of another cluster, cannot join.

use std::time::{Duration, SystemTime};

use callring::tools::phone::AckRule;
use callring_proto::sip::Method;
use callring_runtime::pki;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, new_phone, print_note};

/// The maximum number of warnings that a member may log about the foreign node during the test.
const LINES_MAX: usize = 10;

/// Lets a foreign node try to join a three-member cluster for several seconds.
fn attempt_join(name: &str, has_cluster_key: bool) {
    let cluster = TestCluster::start_together(NodeSpec::default().times(3));
    let phone = new_phone();
    let call = cluster.call(&phone, 0, AckRule::Same);
    let foreign = cluster.dir().join("foreign");
    pki::init(&foreign, name, SystemTime::now()).expect("another CA");
    if has_cluster_key {
        let ours = cluster.pki().join(pki::CLUSTER_KEY);
        std::fs::copy(ours, foreign.join(pki::CLUSTER_KEY)).expect("the key is copied");
    }
    // It even uses a member's name.
    let intruder = cluster.start_foreign("n2", &foreign);
    let warnings = |at: usize| {
        let log = cluster.node(at).log();
        let lines = log.lines().filter(|line| line.contains(" WARN "));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    for at in 0..3 {
        let logged = eventually(TIMEOUT, || !warnings(at).is_empty());
        assert!(logged, "{} did not log the foreign node", cluster.name(at));
    }
    // It keeps retrying, and the warnings must be rate-limited.
    std::thread::sleep(Duration::from_secs(5));
    for at in 0..3 {
        let lines = warnings(at);
        let (name, count, last) = (cluster.name(at), lines.len(), lines.last());
        print_note(&format!("{count} lines at {name}, the last: {last:?}"));
        assert!(count <= LINES_MAX, "{lines:#?}");
    }
    for at in 0..3 {
        let members = cluster.admin(at).members().expect("members").members;
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["n1", "n2", "n3"]);
        let its = intruder.ready().cluster.expect("an address").to_string();
        for member in &members {
            assert_ne!(member.cluster_addr.as_ref(), Some(&its));
        }
    }
    drop(intruder);
    let response = cluster.request(&phone, call, Method::Bye, 2);
    assert_eq!(response.status, 200, "the cluster is as before");
    cluster.finish_with(&phone);
}

#[test]
fn foreign_certificate_is_rejected() {
    // Another CA, but the cluster's own name and key.
    attempt_join("demo", true);
}

#[test]
fn node_of_another_cluster_is_rejected() {
    // Another CA and another cluster name.
    attempt_join("other", false);
}
