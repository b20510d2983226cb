//! Tests that other nodes relay requests to a live owner and do not take its call over.

use callring::tools::phone::AckRule;
use callring_proto::sip::Method;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::new_phone;

#[test]
fn live_owner_keeps_its_call() {
    // Responses to a relayed re-INVITE and BYE come from the relaying node's socket, and owner and
    // epoch do not change. Each call uses a different one of the three nodes without a copy.
    let cluster = TestCluster::start_together(NodeSpec::default().times(5));
    let phone = new_phone();
    for n in 0..3 {
        let call = cluster.call(&phone, 0, AckRule::Same);
        let before = cluster.wait_replicated(1, &phone, call);
        let outsider = cluster.uninvolved_nodes(&before)[n];
        let expected = (200, cluster.sip(outsider));
        let response = cluster.request(&phone, call, Method::Invite, outsider);
        assert_eq!((response.status, response.source), expected);
        let after =
            cluster.wait_for_call(outsider, &phone, call, |line| line.version > before.version);
        assert_eq!((&after.owner, after.epoch), (&before.owner, before.epoch));
        assert_eq!(after.key, before.key);
        let response = cluster.request(&phone, call, Method::Bye, outsider);
        assert_eq!((response.status, response.source), expected);
    }
    let status = cluster.admin(0).status().expect("a status");
    assert_eq!((status.takeovers, status.fenced), (0, 0));
    assert!(status.relayed > 0);
    cluster.finish_with(&phone);
}
