//! Tests that an out-of-dialog subscription continues when its owner is killed or leaves.

use std::time::Duration;

use callring_proto::sip::{HeaderName, Message, ResponseBuilder};
use cluster_tests::manual_ua::{ManualUa, summary};
use cluster_tests::test_cluster::{NodeSpec, StopMode, TestCluster};
use cluster_tests::util::{TIMEOUT, wait_until};

const SOON: Duration = Duration::from_secs(3);

pub(super) fn subscribe(ua: &ManualUa, cseq: u32, tag: &str, expires: u32) -> String {
    let fields = format!("Event: message-summary\r\nExpires: {expires}\r\nContent-Length");
    let text = ua.request("SUBSCRIBE", "mwi", cseq, &format!("s{cseq}"), tag);
    text.replace("Content-Length", &fields)
}

/// Responds 200 to incoming NOTIFYs and returns the first whose body contains `what`.
pub(super) fn expect_notify(ua: &mut ManualUa, what: &str) -> Message {
    let matches_body = |notify: &Message| String::from_utf8_lossy(notify.body()).contains(what);
    let mut answered = Vec::new();
    let found = wait_until(TIMEOUT, || {
        ua.listen(Duration::from_millis(20), |_| false);
        let notifies = ua
            .received
            .iter()
            .filter(|(_, message)| summary(message) == "NOTIFY");
        let fresh = notifies.filter(|(_, notify)| !answered.contains(&notify.cseq_number()));
        let (source, notify) = fresh.last()?.clone();
        let answer = ResponseBuilder::new(&notify, 200).build();
        ua.send(
            source,
            &String::from_utf8_lossy(&answer.expect("a response")),
        );
        answered.push(notify.cseq_number());
        matches_body(&notify).then_some(notify)
    });
    found.unwrap_or_else(|| panic!("{what}: {:?}", ua.summaries()))
}

#[test]
fn successor_sends_the_next_notify() {
    for how in [StopMode::Killed, StopMode::Leaves] {
        run_subscription(how);
    }
}

fn run_subscription(how: StopMode) {
    let mut cluster = TestCluster::start(NodeSpec::lan(3).times(3));
    let mut ua = ManualUa::new();
    ua.send(cluster.sip(0), &subscribe(&ua, 1, "", 600));
    ua.expect("200 SUBSCRIBE", SOON);
    let first = expect_notify(&mut ua, "Messages-Waiting: no");
    let tag = first.from_tag().expect("a From tag").to_owned();
    let key = cluster.calls()[0].key.clone();
    // No output waits for the replication of the NOTIFY's completion, so allow time for it.
    std::thread::sleep(Duration::from_millis(200));
    cluster.stop_owner(how);
    let live = cluster.running();
    let signal = r#"{"messages":{"new":2,"old":8}}"#;
    cluster.admin(live[0]).signal(&key, signal);
    let second = expect_notify(&mut ua, "Voice-Message: 2/8");
    for name in [HeaderName::From, HeaderName::To, HeaderName::Event] {
        assert_eq!(first.header(name), second.header(name), "{name:?}");
    }
    assert!(second.cseq_number() > first.cseq_number());
    ua.received.clear();
    ua.send(cluster.sip(live[0]), &subscribe(&ua, 2, &tag, 600));
    ua.expect("200 SUBSCRIBE", SOON);
    expect_notify(&mut ua, "Voice-Message: 2/8");
    ua.received.clear();
    ua.send(cluster.sip(live[1]), &subscribe(&ua, 3, &tag, 0));
    ua.expect("200 SUBSCRIBE", SOON);
    let last = expect_notify(&mut ua, "Voice-Message: 2/8");
    let state = last.header(HeaderName::SubscriptionState);
    assert_eq!(state, Some("terminated;reason=timeout"));
    cluster.wait_idle(TIMEOUT);
    cluster.check_wire(&ua.capture());
    cluster.finish();
}
