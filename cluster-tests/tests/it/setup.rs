//! Tests call setup: one INVITE at several nodes, CANCEL at another node, and owner failure before
//! the final response (SIP.md S3). The members keep three copies and are stopped with SIGKILL.

use std::time::{Duration, Instant};

use cluster_tests::manual_ua::ManualUa;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, print_note};

const SOON: Duration = Duration::from_secs(3);

fn ringing(when: &'static str, ring_ms: u64) -> Vec<NodeSpec> {
    let mut spec = NodeSpec::lan(3).answer("ring_ms", ring_ms);
    spec.when = Some(when);
    spec.times(4)
}

#[test]
fn invite_retransmission_and_cancel_at_three_nodes_are_one_call() {
    let cluster = TestCluster::start(ringing("confirmed", 30_000));
    for n in 0..5 {
        let mut ua = ManualUa::new();
        let (call, branch) = (format!("one-{n}"), format!("b{n}"));
        let invite = ua.request("INVITE", &call, 1, &branch, "");
        ua.send(cluster.sip(n % 4), &invite);
        ua.send(cluster.sip((n + 1) % 4), &invite);
        ua.expect("180 INVITE", SOON);
        let _ = cluster.owner();
        ua.send_request(cluster.sip((n + 2) % 4), "CANCEL", &call, 1, &branch, "");
        ua.expect("200 CANCEL", SOON);
        ua.expect("487 INVITE", SOON);
        assert_eq!(ua.tags().len(), 1, "one To tag: {:?}", ua.summaries());
        let ack = ua.request("ACK", &call, 1, &branch, &ua.tags()[0]);
        ua.send(cluster.sip((n + 3) % 4), &ack);
        let is_listed = || cluster.calls().iter().any(|listed| listed.call_id == call);
        let gone = eventually(TIMEOUT, || !is_listed());
        assert!(gone, "{:?}", cluster.calls());
        ua.listen(Duration::from_millis(100), |_| false);
        assert_eq!(ua.count("482 INVITE"), 0);
    }
    cluster.finish();
}

#[test]
fn early_call_is_answered_by_successor() {
    let mut cluster = TestCluster::start(ringing("early", 5_000));
    let mut ua = ManualUa::new();
    let invite = ua.request("INVITE", "early", 1, "b", "");
    ua.send(cluster.sip(0), &invite);
    ua.expect("180 INVITE", SOON);
    // The 180 does not wait for replication.
    let copied = || cluster.calls().iter().any(|call| !call.replicas.is_empty());
    assert!(eventually(SOON, copied));
    let killed = Instant::now();
    cluster.kill(0);
    ua.expect("200 INVITE", Duration::from_secs(20));
    let took = killed.elapsed();
    print_note(&format!("200 {took:?} after the kill, due after 5 s"));
    assert_eq!((ua.tags().len(), ua.count("500 INVITE")), (1, 0));
    let tag = ua.tags()[0].clone();
    ua.send_request(cluster.sip(2), "ACK", "early", 1, "a", &tag);
    ua.send_request(cluster.sip(3), "BYE", "early", 2, "c", &tag);
    ua.expect("200 BYE", SOON);
    cluster.finish();
}

/// An arbiter that stalls just after the kill discards the reservation (SIP.md S3.3).
mod alone {
    use super::*;

    #[test]
    fn caller_gets_final_response_soon_after_owner_failure() {
        // If the owner fails at once, the caller may still be retransmitting, and is given 32 s.
        for (rings_s, limit_s) in [(2, 5), (0, 40)] {
            let mut cluster = TestCluster::start(ringing("confirmed", 60_000));
            let mut ua = ManualUa::new();
            let invite = ua.request("INVITE", "dead", 1, "b", "");
            ua.send(cluster.sip(0), &invite);
            ua.expect("180 INVITE", SOON);
            ua.listen(Duration::from_secs(rings_s), |_| false);
            cluster.kill(0);
            let killed = Instant::now();
            ua.expect("500 INVITE", Duration::from_secs(limit_s));
            print_note(&format!("500 after {:?}", killed.elapsed()));
            assert_eq!(ua.tags().len(), 1, "the owner's own tag");
            cluster.finish();
        }
    }
}

mod load {
    use super::*;

    #[test]
    fn flood_with_one_call_id_does_not_starve_other_calls() {
        let cluster = TestCluster::start(ringing("confirmed", 60_000));
        let mut flooder = ManualUa::new();
        for n in 0..1_000 {
            let text = flooder.request("INVITE", "same", n + 1, &format!("i{n}"), "");
            flooder.send(cluster.sip(0), &text);
            if n % 20 == 19 {
                // Pause so that no socket buffer overflows.
                flooder.listen(Duration::from_millis(5), |_| false);
            }
        }
        let mut ua = ManualUa::new();
        let began = Instant::now();
        ua.send_request(cluster.sip(0), "INVITE", "other", 1, "x", "");
        ua.expect("180 INVITE", SOON);
        print_note(&format!("other Call-ID: 180 after {:?}", began.elapsed()));
        flooder.listen(Duration::from_secs(2), |_| false);
        assert_eq!(flooder.count("180 INVITE"), 64);
        assert!(flooder.count("503 INVITE") > 0);
        cluster.finish();
    }
}
