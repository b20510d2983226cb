//! Tests that with `media = "relay"`, audio through rtpengine survives node and rtpengine failures.
//! Each endpoint sends a tone and counts the packets that carry the other's.

mod capacity;
mod negotiation;
mod preflight;
mod versions;

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Instant;

use callring::tools::phone::{AckRule, End};
use callring::tools::rtp_ua::Caller;
use callring::tools::rtpengine::Engine;
use callring::tools::tones::{AudioClass, NOTES};
use callring_observer::{Check, Exemption};
use callring_proto::sip::Method;
use cluster_tests::binary;
use cluster_tests::test_cluster::{B2BUA, NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, print_note};

/// Starts `count` nodes and as many rtpengines. Calls go to the returned callee, which sends the
/// second tone.
pub(crate) fn start_relay_cluster(count: usize) -> (TestCluster, Vec<Engine>, Caller) {
    let mut cluster = TestCluster::start([]);
    let callee = Caller::new(Ipv4Addr::LOCALHOST.into(), NOTES[1]).unwrap();
    callee.phone().accept_calls();
    let engines: Vec<_> = (0..count).map(|_| cluster.start_engine()).collect();
    let app = format!(
        "{B2BUA}[[route]]\nto = [\"sip:b@{}\"]\nmedia = \"relay\"\n{}",
        callee.phone().local(),
        engines.iter().map(Engine::table).collect::<String>()
    );
    let mut spec = NodeSpec::default().app(app);
    (spec.copies, spec.ack) = (3, "all");
    for spec in spec.times(count) {
        cluster.add(spec);
    }
    (cluster, engines, callee)
}

/// Waits for two-way audio and returns the index of the rtpengine that carries it.
fn expect_audio(when: &str, phones: [&Caller; 2], engines: &[Engine]) -> usize {
    let since = Instant::now();
    for (phone, hz) in phones.into_iter().zip([NOTES[1], NOTES[0]]) {
        let is_tone = |audio| audio == AudioClass::Note(hz);
        let received = eventually(TIMEOUT, || phone.hears(since, is_tone) >= 25);
        print_note(&format!("{when}: {:.2?}", phone.heard(since)));
        assert!(received, "{when}");
    }
    let hosts = phones.map(|phone| phone.engine().unwrap().ip());
    engines
        .iter()
        .position(|engine| hosts == [engine.address.ip(); 2])
        .expect("both use one engine")
}

#[test]
fn relayed_call_survives_rtpengine_and_owner_failure() {
    let (mut cluster, mut engines, callee) = start_relay_cluster(3);
    let caller = Caller::new(Ipv4Addr::LOCALHOST.into(), NOTES[0]).unwrap();
    let (phone, both) = (caller.phone(), [&caller, &callee]);
    let call = cluster.call(phone, 0, AckRule::Same);
    let first = &engines[expect_audio("at first", both, &engines)];
    let drained = Command::new(binary::callring())
        .args(["media", "drain", &first.address.to_string()])
        .args(["--admin", &cluster.node(0).ready().admin])
        .output();
    assert!(drained.unwrap().status.success());
    assert!(eventually(TIMEOUT, || first.calls().unwrap() == 0));
    let used = expect_audio("engine drained", both, &engines);
    engines.remove(used);
    let used = expect_audio("engine killed", both, &engines);

    let line = cluster.wait_for_call(0, phone, call, |line| line.app == "relay");
    let owner = cluster.by_name(&line.owner).expect("a node");
    cluster.kill(owner);
    assert_eq!(expect_audio("owner killed", both, &engines), used);
    engines.remove(used);
    expect_audio("next engine killed", both, &engines);

    let other = cluster.sip((owner + 1) % 3);
    assert_eq!(engines[0].calls().unwrap(), 1);
    phone.request(call, Method::Bye, other);
    assert_eq!(phone.wait_end(call, TIMEOUT), Some(End::Local));
    assert!(eventually(TIMEOUT, || engines[0].calls().unwrap() == 0));

    engines.clear();
    let (call, _) = phone.invite(other, AckRule::Same);
    assert_eq!(phone.wait_end(call, TIMEOUT), Some(End::Refused(503)));

    // Only the call without an engine has failed. If it got 100 Trying first, the observer blames
    // the killed node and excuses it.
    let report = cluster.observe(&phone.capture());
    let mut failed = Vec::from_iter(report.counts());
    let excused = report.exemptions.get(&Exemption::OwnerFailedBeforeAnswer);
    failed.extend(excused.map(|count| (Check::SetupFailed, *count)));
    assert_eq!(failed, [(Check::SetupFailed, 1)], "{report}");
    cluster.finish();
}
