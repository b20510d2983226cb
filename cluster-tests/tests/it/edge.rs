//! Tests edge nodes: two edges, and failures of members and of an edge (SIP.md S3.6, S6). The user
//! agent contacts only edges. A new edge takes over the address of a failed one.

use std::time::Duration;

use cluster_tests::manual_ua::ManualUa;
use cluster_tests::ports;
use cluster_tests::test_cluster::{NodeSpec, StopMode, TestCluster};
use cluster_tests::util::{print_note, wait_until};

const SOON: Duration = Duration::from_secs(3);
/// The index of the edge node.
const EDGE: usize = 3;

/// Starts three members and an edge. Also returns the edge's settings.
fn start_with_edge(ring_ms: u64) -> (TestCluster, NodeSpec) {
    let member = NodeSpec::lan(3).answer("ring_ms", ring_ms);
    let edge = member.clone().edge().at(ports::free());
    let specs = [member.times(3), vec![edge.clone()]].concat();
    (TestCluster::start(specs), edge)
}

#[test]
fn calls_continue_via_replacement_edge() {
    let (mut cluster, edge) = start_with_edge(0);
    let shared = cluster.sip(EDGE);
    let mut uas: Vec<(String, ManualUa)> = Vec::new();
    for n in 0..12 {
        let call = format!("edge-{n}");
        let mut ua = ManualUa::new();
        ua.send_request(shared, "INVITE", &call, 1, &format!("i{n}"), "");
        ua.expect("200 INVITE", SOON);
        let tag = ua.tags()[0].clone();
        ua.send_request(shared, "ACK", &call, 1, &format!("a{n}"), &tag);
        uas.push((call, ua));
    }
    let calls = cluster.calls();
    assert_eq!(calls.len(), 12);
    let mut owners: Vec<&String> = calls.iter().map(|call| &call.owner).collect();
    owners.sort();
    owners.dedup();
    let is_member = |owner: &&String| ["n1", "n2", "n3"].contains(&owner.as_str());
    assert!(owners.iter().all(is_member));
    print_note(&format!("12 calls via an edge are owned by {owners:?}"));
    // As with a virtual IP, a standby advertises the address. If no node did, the members would
    // send their own addresses whenever the replacement starts slowly.
    let mut standby = edge.clone();
    standby.listen = Some(format!("udp://{}?advertise={shared}", ports::free()));
    cluster.add_serving(standby);
    cluster.kill(EDGE);
    cluster.add_serving(edge);
    for (n, (call, ua)) in uas.iter_mut().enumerate() {
        let tag = ua.tags()[0].clone();
        // Retransmit until a response arrives, as a client would.
        for _ in 0..6 {
            ua.send_request(shared, "BYE", call, 2, &format!("z{n}"), &tag);
            if ua.expect_more("200 BYE", 0, Duration::from_millis(500)) {
                break;
            }
        }
        ua.expect("200 BYE", SOON);
        for (source, message) in &ua.received {
            assert_eq!(*source, shared, "{message:?}");
        }
    }
    cluster.finish();
}

#[test]
fn edge_retries_invite_when_member_dies_while_ringing() {
    let (mut cluster, _) = start_with_edge(3_000);
    let shared = cluster.sip(EDGE);
    let mut ua = ManualUa::new();
    ua.send_request(shared, "INVITE", "again", 1, "b", "");
    ua.expect("180 INVITE", SOON);
    let owner = cluster.stop_owner(StopMode::Killed);
    ua.expect("200 INVITE", Duration::from_secs(10));
    assert_eq!(ua.count("500 INVITE"), 0);
    assert_ne!(cluster.owner(), owner);
    cluster.finish();
}

#[test]
fn edge_without_members_responds_503() {
    let (mut cluster, _) = start_with_edge(0);
    let shared = cluster.sip(EDGE);
    for at in 0..3 {
        cluster.kill(at);
    }
    let refused = wait_until(Duration::from_secs(5), || {
        let mut ua = ManualUa::new();
        ua.send_request(shared, "INVITE", "none", 1, "b", "");
        let came = ua.listen(Duration::from_secs(2), |message| {
            message.status().is_some_and(|status| status >= 200)
        });
        (came && ua.count("503 INVITE") > 0).then_some(())
    });
    assert!(refused.is_some(), "no 503");
    cluster.finish();
}

#[test]
fn two_edges_route_a_transaction_to_one_member() {
    // The INVITE goes to one edge, its retransmission and the CANCEL to the other.
    let (mut cluster, edge) = start_with_edge(30_000);
    let other = cluster.add_serving(edge.at(([127, 0, 0, 1], 0).into()));
    for n in 0..5 {
        let mut ua = ManualUa::new();
        let (call, branch) = (format!("two-{n}"), format!("b{n}"));
        let invite = ua.request("INVITE", &call, 1, &branch, "");
        ua.send(cluster.sip(EDGE), &invite);
        ua.send(cluster.sip(other), &invite);
        ua.expect("180 INVITE", SOON);
        ua.send_request(cluster.sip(other), "CANCEL", &call, 1, &branch, "");
        ua.expect("200 CANCEL", SOON);
        ua.expect("487 INVITE", SOON);
        assert_eq!((ua.tags().len(), ua.count("482 INVITE")), (1, 0));
        let ack = ua.request("ACK", &call, 1, &branch, &ua.tags()[0]);
        ua.send(cluster.sip(EDGE), &ack);
    }
    cluster.finish();
}
