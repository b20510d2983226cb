//! Two distant sites. Measures the latency cost of replicating to the other site before responding,
//! then kills one site during call setup and checks that no answered call is lost.

use callring_proto::sip::Method;

use super::{Options, Report};
use crate::load::{CallLoad, Pace};
use crate::test_cluster::{Impairment, NodeSpec, TestCluster};
use crate::util::TIMEOUT;

const WEST: [usize; 2] = [0, 1];
const EAST: [usize; 2] = [2, 3];

/// Runs the two-site experiment with the given `ack` policy. The round-trip time between sites is
/// 30 ms unless [`Options::impairment`] is set.
pub fn sites_with(ack: &'static str, options: &Options) -> Report {
    let mut report = Report::default();
    let spec = |site| NodeSpec {
        site: Some(site),
        copies: 3,
        ack,
        // The relay hides closed ports, and neither of two equal sites is a majority.
        minority: Some("serve"),
        // A slow member being skipped as silent would be a second fault.
        silence: Some(std::time::Duration::from_millis(500)),
        ..NodeSpec::default()
    };
    let network = options.network(Some(Impairment::new(15, 0)));
    let mut cluster = TestCluster::start_on(network, ["west", "west", "east", "east"].map(spec));
    let load = CallLoad::new(2);
    load.set(Pace::calls(options.rate), &cluster.sip_addrs(&WEST));
    let enough = load.wait_held(options.calls as usize, TIMEOUT * 2);
    report.expect(enough, || "calls are not answered".into());
    let setup = load.stats().setup;
    report.note(format!("ack = {ack}, INVITE to 200: {setup}"));
    for at in WEST {
        cluster.kill(at);
        load.remove_target(cluster.sip(at));
    }
    load.pause();
    let (calls, targets) = (load.held(), cluster.sip_addrs(&EAST));
    load.set_targets(&targets);
    for method in [Method::Info, Method::Bye] {
        let requests = load.request_all(&calls, &method, &targets, options.rate);
        let stats = load.request_stats(&requests);
        report.note(format!("a site lost, {method}: {stats}"));
    }
    report.check_run(&mut cluster, &load, options.tolerated());
    report
}

/// Runs the two-site experiment with `ack = "site"`.
pub fn sites(options: &Options) -> Report {
    sites_with("site", options)
}
