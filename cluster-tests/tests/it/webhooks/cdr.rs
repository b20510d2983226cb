//! A CDR reaches its URL although the URL fails at first and the call's owner stops meanwhile.

use callring::tools::phone::AckRule;
use callring_proto::app::Method;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{eventually, new_phone};
use serde_json::Value;

use super::{LONG, WebhookServer, respond};

/// Responds to the next request with `status`, and returns its CDR.
fn next_cdr(sink: &WebhookServer, status: &str) -> Value {
    let (request, stream) = sink.next();
    respond(stream, status, "database is locked");
    serde_json::from_str(request.split_once("\r\n\r\n").expect("a body").1).expect("JSON")
}

fn deliver_after(stop: fn(&mut TestCluster, usize)) {
    let (sink, phone) = (WebhookServer::new(), new_phone());
    let app = format!("[cdr]\nurl = \"http://{}/cdr\"\n", sink.local);
    let mut cluster = TestCluster::start(NodeSpec::local(2).app(app).times(3));
    let call = cluster.call(&phone, 0, AckRule::Same);
    let key = cluster.wait_replicated(0, &phone, call).key;
    let owner = cluster.owner();
    assert_eq!(cluster.request(&phone, call, Method::Bye, 0).status, 200);
    let rejected = next_cdr(&sink, "500 Oops");
    assert_eq!(rejected["id"], key);
    let other = cluster.admin((owner + 1) % 3);
    let advice = || other.status().map(|status| status.advice.join("\n"));
    let is_reported = || advice().is_some_and(|text| text.contains("database is locked"));
    assert!(eventually(LONG, is_reported), "{:?}", advice());

    // The owner's retries get no response, so only a successor can deliver the CDR.
    stop(&mut cluster, owner);
    let is_delivered = || {
        let mut metrics = cluster
            .running()
            .into_iter()
            .map(|at| cluster.admin(at).metrics());
        let sample = "callring_cdrs_delivered_total{sink=\"url\"} 1";
        metrics.any(|text| text.is_some_and(|text| text.contains(sample)))
    };
    let mut last = Value::Null;
    assert!(eventually(LONG, || {
        while let Ok((request, stream)) = sink.requests.try_recv() {
            last = serde_json::from_str(request.split_once("\r\n\r\n").expect("a body").1).unwrap();
            respond(stream, "200 OK", "");
        }
        is_delivered()
    }));
    for field in [
        "id",
        "billable_ms",
        "reason",
        "ended_by",
        "node",
        "takeovers",
    ] {
        assert_eq!(last[field], rejected[field], "{field}");
    }
    cluster.finish();
}

#[test]
fn successor_delivers_the_cdr_of_a_killed_owner() {
    deliver_after(|cluster, owner| {
        cluster.kill(owner);
    });
}

#[test]
fn successor_delivers_the_cdr_of_an_owner_that_left() {
    deliver_after(TestCluster::leave);
}
