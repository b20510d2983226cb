//! Tests node replacement on the same address, draining, and that an ended call is not restored.

use std::collections::BTreeSet;

use callring::admin::api::Draining;
use callring::tools::phone::{AckRule, CallNo, Phone};
use callring_proto::io::CallState;
use callring_proto::sip::Method;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, new_phone, wait_until};

fn expect_ok(cluster: &TestCluster, phone: &Phone, call: CallNo, method: Method, at: usize) {
    let response = cluster.request(phone, call, method.clone(), at);
    let got = (response.status, response.source);
    assert_eq!(got, (200, cluster.sip(at)), "{method}");
}

/// Sets up `count` calls through the first node.
fn set_up_calls(cluster: &TestCluster, phone: &Phone, count: usize) -> Vec<CallNo> {
    let call = |_| cluster.call(phone, 0, AckRule::Same);
    (0..count).map(call).collect()
}

#[test]
fn a_replacement_on_the_dead_nodes_address_serves_its_calls() {
    // The endpoint keeps sending to the dead owner's address, on which a new node has started.
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(4));
    let phone = new_phone();
    let calls = set_up_calls(&cluster, &phone, 10);
    for call in &calls {
        cluster.wait_replicated(1, &phone, *call);
    }
    let address = cluster.sip(0);
    cluster.kill(0);
    let new = cluster.add(NodeSpec::default().at(address));
    assert_eq!(cluster.sip(new), address);
    for call in &calls {
        expect_ok(&cluster, &phone, *call, Method::Info, new);
        let line = cluster.wait_for_call(1, &phone, *call, |line| line.epoch > 1);
        assert_ne!(line.owner, cluster.name(0), "{line:?}");
    }
    for call in &calls {
        expect_ok(&cluster, &phone, *call, Method::Bye, new);
    }
    cluster.finish_with(&phone);
}

#[test]
fn draining_node_hands_over_calls_and_keeps_relaying() {
    // A drained node owns no calls, but still serves new and in-dialog requests until and after it
    // is undrained.
    let cluster = TestCluster::start_together(NodeSpec::default().times(4));
    let phone = new_phone();
    let old = set_up_calls(&cluster, &phone, 10);
    let _: Draining = cluster.admin(0).post("/v1/drain", "{}");
    let owned = || {
        let members = cluster.admin(1).members()?.members.into_iter();
        let mut members = members.filter(|member| member.name == cluster.name(0));
        members.next()?.calls_owned
    };
    let empty = wait_until(TIMEOUT, || owned().filter(|owned| *owned == 0));
    assert!(empty.is_some(), "{:?} calls are still there", owned());
    let new = cluster.call(&phone, 0, AckRule::Same);
    let line = cluster.wait_replicated(1, &phone, new);
    assert_ne!(line.owner, cluster.name(0), "{line:?}");
    let mut successors = BTreeSet::new();
    for call in &old {
        expect_ok(&cluster, &phone, *call, Method::Info, 0);
        let line = cluster.wait_for_call(1, &phone, *call, |line| line.epoch == 2);
        successors.insert(line.owner);
        expect_ok(&cluster, &phone, *call, Method::Bye, 2);
    }
    assert!(!successors.contains(&cluster.name(0)), "{successors:?}");
    let _: Draining = cluster.admin(0).post("/v1/undrain", "{}");
    let taken = wait_until(TIMEOUT, || {
        let call = cluster.call(&phone, 0, AckRule::Same);
        let line = cluster.wait_replicated(1, &phone, call);
        (line.owner == cluster.name(0)).then_some(())
    });
    assert!(taken.is_some(), "the node owns no new call");
    cluster.finish_with(&phone);
}

#[test]
fn a_call_that_has_ended_stays_ended() {
    // The owner is killed right after the BYE's 200. The survivors must treat the calls as ended,
    // and drop them once the transaction has timed out.
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(4));
    let phone = new_phone();
    let calls = set_up_calls(&cluster, &phone, 5);
    for call in &calls {
        cluster.wait_replicated(1, &phone, *call);
    }
    for call in &calls {
        expect_ok(&cluster, &phone, *call, Method::Bye, 0);
    }
    cluster.kill(0);
    let ids: Vec<String> = calls.iter().map(|call| phone.call(*call).call_id).collect();
    let alive = |at| {
        let lines = cluster.admin(at).call_list().expect("a call list").calls;
        let alive = lines.into_iter().filter(|line| ids.contains(&line.call_id));
        alive.filter(|line| line.state != CallState::Ending).count()
    };
    assert_eq!(alive(1), 0, "an ended call is restored");
    let status = |at| cluster.admin(at).status();
    let copies = |at| status(at).map(|it| it.calls_owned + it.calls_replica);
    let gone = eventually(2 * TIMEOUT, || [1, 2, 3].map(copies) == [Some(0); 3]);
    assert!(gone, "call state is left");
    assert_eq!(alive(1), 0);
    cluster.finish_with(&phone);
}
