//! Tests that answered calls survive the failure of their owner. Five nodes keep two copies of each
//! call. The owner gets SIGKILL, and the next request goes to a node that is neither owner nor
//! replica.

use callring::tools::capture::{Direction, Packet};
use callring::tools::percentiles::Latencies;
use callring::tools::phone::{AckRule, CallNo, ClientTransaction, End, Phone, TransactionNo};
use callring_proto::sip::{Message, Method};
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, new_phone, print_note, wait_until};

/// The number of calls that the killed node owns.
const CALLS: usize = 10;

/// An answered call and an outsider: a node that is neither its owner nor its replica.
struct Case {
    call: CallNo,
    key: String,
    outsider: usize,
}

/// Sets up calls through the first node, which owns them all, and finds an outsider for each.
fn answered(cluster: &TestCluster, phone: &Phone, ack: AckRule) -> Vec<Case> {
    let mut cases = Vec::new();
    for n in 0..CALLS {
        let call = cluster.call(phone, 0, ack);
        let line = cluster.wait_replicated(1, phone, call);
        assert_eq!(line.owner, cluster.name(0), "the node that was called owns");
        assert_eq!(line.replicas.len(), 1, "copies = 2: {line:?}");
        let outsiders = cluster.uninvolved_nodes(&line);
        assert_eq!(outsiders.len(), 3);
        let outsider = outsiders[n % 3];
        cases.push(Case {
            call,
            key: line.key,
            outsider,
        });
    }
    cases
}

/// Waits for a 200 to `request` and asserts that it comes from node `of`.
fn expect_ok(cluster: &TestCluster, phone: &Phone, request: TransactionNo, of: usize) {
    let response = phone.wait_final(request, TIMEOUT);
    let response = response.unwrap_or_else(|| panic!("no response from {}", cluster.name(of)));
    let got = (response.status, response.source);
    assert_eq!(got, (200, cluster.sip(of)), "from {}", cluster.name(of));
}

/// Sends a request in every call to its outsider, all at once, and expects 200 for each.
fn request_at_outsiders(cluster: &TestCluster, phone: &Phone, cases: &[Case], method: &Method) {
    let send = |case: &Case| phone.request(case.call, method.clone(), cluster.sip(case.outsider));
    let requests: Vec<TransactionNo> = cases.iter().map(send).collect();
    for (case, request) in cases.iter().zip(&requests) {
        expect_ok(cluster, phone, *request, case.outsider);
    }
    let all: Vec<_> = requests
        .iter()
        .map(|request| phone.exchange(*request))
        .collect();
    let figures: Latencies = all.iter().filter_map(ClientTransaction::took).collect();
    let resent = all
        .iter()
        .filter(|exchange| exchange.transmissions > 1)
        .count();
    print_note(&format!(
        "{method} after the kill: {figures}; {resent} resent"
    ));
}

#[test]
fn successor_answers_the_callers_bye() {
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(5));
    let phone = new_phone();
    let cases = answered(&cluster, &phone, AckRule::Wait);
    for case in &cases {
        phone.ack(case.call, cluster.sip(0));
    }
    cluster.kill(0);
    request_at_outsiders(&cluster, &phone, &cases, &Method::Bye);
    cluster.finish_with(&phone);
}

#[test]
fn another_node_sends_the_bye() {
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(5));
    let phone = new_phone();
    let cases = answered(&cluster, &phone, AckRule::Same);
    cluster.kill(0);
    for case in &cases {
        cluster.admin(case.outsider).hang_up(&case.key);
    }
    let live = cluster.running_addrs();
    for case in &cases {
        assert_eq!(phone.wait_end(case.call, TIMEOUT), Some(End::Remote));
        let call = phone.call(case.call);
        let byes: Vec<_> = call.incoming_with(&Method::Bye).collect();
        assert_eq!(byes.len(), 1, "{byes:?}");
        assert!(live.contains(&byes[0].source), "{byes:?}");
    }
    cluster.finish_with(&phone);
}

#[test]
fn call_survives_owner_failure_before_the_ack() {
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(5));
    let phone = new_phone();
    let cases = answered(&cluster, &phone, AckRule::Wait);
    cluster.kill(0);
    for case in &cases {
        phone.ack(case.call, cluster.sip(case.outsider));
    }
    for method in [Method::Invite, Method::Bye] {
        request_at_outsiders(&cluster, &phone, &cases, &method);
    }
    cluster.finish_with(&phone);
}

#[test]
fn unacked_200_is_retransmitted_by_successor() {
    // The owner is killed before the ACK, and an INFO via an outsider triggers the takeover. The
    // successor must retransmit the 200 from an address at which it accepts the ACK.
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(5));
    let phone = new_phone();
    let case = &answered(&cluster, &phone, AckRule::Wait)[0];
    cluster.kill(0);
    let info = phone.request(case.call, Method::Info, cluster.sip(case.outsider));
    expect_ok(&cluster, &phone, info, case.outsider);
    let dead = cluster.sip(0);
    let call_id = phone.call(case.call).call_id;
    let successor = wait_until(TIMEOUT, || {
        let capture = phone.capture();
        let from_others = capture
            .of_call(case.call)
            .filter(|packet| packet.remote != dead);
        let message = |packet: &Packet| Message::parse(packet.bytes.clone()).ok();
        from_others
            .filter(|packet| packet.direction == Direction::Received)
            .find(|packet| message(packet).is_some_and(|m| *m.method() == Method::Invite))
            .map(|packet| packet.remote)
    });
    let successor = successor.unwrap_or_else(|| panic!("no retransmitted 200 for {call_id}"));
    phone.ack(case.call, successor);
    let bye = phone.request(case.call, Method::Bye, successor);
    let response = phone.wait_final(bye, TIMEOUT).expect("an answer");
    assert_eq!(response.status, 200);
    cluster.finish_with(&phone);
}

#[test]
fn every_method_is_answered_by_every_node_in_turn() {
    // Sends INFO, UPDATE, OPTIONS and a re-INVITE to each node, before and after the owner is
    // killed.
    let mut cluster = TestCluster::start_together(NodeSpec::default().times(5));
    let phone = new_phone();
    let call = cluster.call(&phone, 0, AckRule::Same);
    for round in 0..2 {
        for at in cluster.running() {
            let methods = [
                Method::Info,
                Method::Update,
                Method::Options,
                Method::Invite,
            ];
            for method in methods {
                let request = phone.request(call, method, cluster.sip(at));
                expect_ok(&cluster, &phone, request, at);
            }
        }
        if round == 0 {
            cluster.kill(0);
        }
    }
    let bye = phone.request(call, Method::Bye, cluster.sip(4));
    expect_ok(&cluster, &phone, bye, 4);
    cluster.finish_with(&phone);
}
