//! Tests that a paused node sends nothing after it resumes if its calls have been taken over.

use std::time::Duration;

use callring::tools::phone::{AckRule, End};
use callring_proto::sip::Method;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, new_phone, print_note};

#[test]
fn resumed_owner_sends_no_duplicate_bye() {
    // The application hangs up after three seconds. The owner is paused before that, an INFO via a
    // node without a replica triggers the takeover, and the successor sends the BYE. The old owner
    // then resumes with its timer overdue.
    let spec = NodeSpec::default().answer("hangup_after_s", 3);
    let mut cluster = TestCluster::start_together(spec.times(5));
    let phone = new_phone();
    let call = cluster.call(&phone, 0, AckRule::Same);
    let line = cluster.wait_replicated(1, &phone, call);
    let outsider = cluster.uninvolved_nodes(&line)[0];
    cluster.freeze(0);
    let response = cluster.request(&phone, call, Method::Info, outsider);
    assert_eq!(response.status, 200);
    let taken = cluster.wait_for_call(outsider, &phone, call, |line| line.epoch > 1);
    assert_ne!(taken.owner, cluster.name(0));
    assert_eq!(phone.wait_end(call, TIMEOUT), Some(End::Remote));
    cluster.thaw(0);
    // The resumed node's timer fires at once, so a second BYE would arrive well within this time.
    let second = phone.wait(Duration::from_secs(4), |agent| {
        let byes = agent.call(call).incoming_with(&Method::Bye);
        let extra = byes.map(|bye| 1 + bye.repeats).sum::<u32>() - 1;
        (extra > 0).then_some(extra)
    });
    assert_eq!(second, None, "a second BYE arrived");
    let bye = phone.call(call).incoming_with(&Method::Bye).next().cloned();
    let after = bye.map(|bye| bye.at.saturating_sub(phone.call(call).answered.unwrap().0));
    print_note(&format!("BYE {after:?} after the answer, due after 3 s"));
    let status = cluster.admin(0).status().expect("a status");
    assert!(status.fenced > 0 || status.calls_owned == 0, "{status:?}");
    cluster.finish_with(&phone);
}
