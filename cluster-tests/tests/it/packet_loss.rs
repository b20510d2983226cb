//! Tests that the status reports heavy packet loss between nodes, and is ok again afterwards.

use std::time::Duration;

use callring::admin::api::Verdict;
use callring_observer::Fault;
use cluster_tests::test_cluster::{
    Impairment, Network, NodeSpec, TestCluster, Traffic, links_between,
};
use cluster_tests::util::eventually;

/// Twice the window over which loss is measured, and a margin for a busy machine.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn status_reports_heavy_loss_until_it_ends() {
    let network = Network::relayed(Impairment::new(0, 2), 1);
    let cluster = TestCluster::start_on(network, NodeSpec::lan(3).times(3));
    let status = || cluster.admin(0).status();
    let wait_until_ok = || {
        let is_ok = || status().is_some_and(|it| it.verdict == Verdict::Ok);
        assert!(eventually(DETECTION_TIMEOUT, is_ok), "{:?}", status());
    };
    wait_until_ok();

    // The cluster is idle, and the queried node is at neither end of this link.
    let links = [links_between(&[0], &[1, 2]), links_between(&[1], &[2])].concat();
    cluster.impair(Fault::HeavyLoss, &links, Traffic::Fabric, 18);
    let link = format!("{} to {} (", cluster.name(1), cluster.name(2));
    let is_reported = eventually(DETECTION_TIMEOUT, || {
        status().is_some_and(|it| {
            let names_link = |text: &String| text.contains("packet loss") && text.contains(&link);
            it.verdict != Verdict::Ok && it.advice.iter().any(names_link)
        })
    });
    assert!(is_reported, "{:?}", status());
    let metrics = cluster.admin(1).metrics().expect("metrics");
    let sample = format!(
        "callring_member_loss_ratio{{member=\"{}\"}} ",
        cluster.name(2)
    );
    let ratio = metrics.lines().find_map(|line| line.strip_prefix(&sample));
    let ratio: f64 = ratio.expect("a sample").parse().expect("a number");
    assert!((0.05..0.5).contains(&ratio), "{ratio}");

    cluster.heal();
    wait_until_ok();
    cluster.finish();
}
