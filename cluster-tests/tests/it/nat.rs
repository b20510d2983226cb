//! Tests in-dialog requests to an endpoint behind a NAT that admits only replies. They must leave
//! from the member that the endpoint contacted last, also after the owner has failed. The endpoint
//! advertises its private address.

use std::net::SocketAddr;

use callring::admin::api::Call;
use callring_proto::io::CallState;
use cluster_tests::manual_ua::ManualUa;
use cluster_tests::namespace::{add_address, add_nat, isolated};
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, wait_until};

const INSIDE: &str = "10.9.0.2";

/// Sets up a call with the Call-ID `name` and returns its To tag.
fn answered(phone: &mut ManualUa, name: &str, at: SocketAddr) -> String {
    let (invites, before) = (phone.count("200 INVITE"), phone.tags());
    phone.send_request(at, "INVITE", name, 1, &format!("{name}i"), "");
    assert!(phone.expect_more("200 INVITE", invites, TIMEOUT), "{name}");
    let mut tags = phone.tags().into_iter();
    let tag = tags.find(|tag| !before.contains(tag));
    let tag = tag.expect("a new To tag");
    phone.send_request(at, "ACK", name, 1, &format!("{name}a"), &tag);
    tag
}

fn send_info(phone: &mut ManualUa, name: &str, cseq: u32, tag: &str, at: SocketAddr) {
    let infos = phone.count("200 INFO");
    let text = phone.request("INFO", name, cseq, &format!("{name}{cseq}"), tag);
    let answered = wait_until(TIMEOUT, || {
        phone.send(at, &text);
        let pause = std::time::Duration::from_millis(500);
        phone.expect_more("200 INFO", infos, pause).then_some(())
    });
    assert!(answered.is_some(), "{name} {cseq}: {:?}", phone.summaries());
}

/// Hangs up the only call through the admin API and checks that the endpoint receives the BYE.
fn hang_up(phone: &mut ManualUa, cluster: &TestCluster, at: usize) {
    let active_calls = || {
        let calls = cluster.admin(at).call_list()?.calls;
        let is_active = |call: &Call| call.state != CallState::Ending;
        Some(calls.into_iter().filter(is_active).collect::<Vec<_>>())
    };
    let calls = active_calls().expect("calls");
    let [call] = calls.as_slice() else {
        panic!("one call is expected: {calls:?}");
    };
    let byes = phone.count("BYE");
    cluster.admin(at).hang_up(&call.key);
    let received = phone.expect_more("BYE", byes, TIMEOUT);
    assert!(received, "{:?}", phone.summaries());
    phone.respond("BYE", 200, "");
    let gone = eventually(TIMEOUT, || active_calls().is_some_and(|it| it.is_empty()));
    assert!(gone, "the call does not end");
}

#[test]
fn endpoint_behind_strict_nat_receives_bye() {
    isolated(|| {
        add_address("10.9.0.2/32");
        add_nat(INSIDE, "192.0.2.50");
        let mut cluster = TestCluster::start_together(NodeSpec::default().times(3));
        let mut phone = ManualUa::at(INSIDE);
        answered(&mut phone, "one", cluster.sip(0));
        hang_up(&mut phone, &cluster, 0);
        // This time the endpoint has contacted another member since the setup.
        let tag = answered(&mut phone, "two", cluster.sip(0));
        send_info(&mut phone, "two", 2, &tag, cluster.sip(1));
        hang_up(&mut phone, &cluster, 2);
        let tag = answered(&mut phone, "three", cluster.sip(0));
        // The 200 to the INFO shows that the ACK is replicated. No BYE may be sent before the ACK.
        send_info(&mut phone, "three", 2, &tag, cluster.sip(0));
        cluster.kill(0);
        send_info(&mut phone, "three", 3, &tag, cluster.sip(1));
        hang_up(&mut phone, &cluster, 2);
        cluster.finish();
    });
}
