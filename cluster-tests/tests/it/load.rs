//! Tests that no answered call is lost when a node is killed under load.

use std::time::{Duration, Instant};

use callring::tools::percentiles::{Latencies, ms};
use callring::tools::phone::{ClientTransaction, Phone, TransactionNo};
use callring_proto::io::CallState;
use callring_proto::sip::Method;
use cluster_tests::sipp::Sipp;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, print_note, wait_until};

const RATE: u32 = 200;
/// The node is killed when it owns this many calls.
const CALLS: u32 = 2_000;
/// The ring time, which ensures that some calls are in setup when the node is killed.
const RING_MS: u64 = 100;

/// Beside other tests, a BYE can take longer than the 500 ms after which it is retransmitted.
mod alone {
    #[test]
    fn no_answered_call_is_lost_when_node_dies_under_load() {
        super::kill_under_load();
    }
}

fn kill_under_load() {
    // SIPp sets up 200 calls per second through one of five nodes, which is killed at 2,000 calls.
    // Then, long before it can be declared down, a BYE for every answered call goes to another
    // node, from SIPp's address and at the same rate.
    let spec = NodeSpec::default().answer("ring_ms", RING_MS);
    let mut cluster = TestCluster::start_together(spec.times(5));
    let sipp = Sipp::start(cluster.sip(0), CALLS, RATE, cluster.dir());
    let enough = wait_until(TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(100));
        let status = cluster.admin(1).status()?;
        (status.calls_owned >= u64::from(CALLS)).then_some(())
    });
    assert!(enough.is_some(), "call setup stalls");
    cluster.kill(0);
    let killed = Instant::now();
    let (address, dialogs) = sipp.stop();
    let (answered, pause) = (dialogs.len(), ms(killed.elapsed()));
    print_note(&format!(
        "{answered} calls answered; BYEs begin {pause} after the kill"
    ));
    assert!(answered > CALLS as usize * 9 / 10, "too few calls");

    let phone = Phone::bind(address).expect("SIPp has released its port");
    let others = cluster.running();
    let pace = Duration::from_secs(1) / RATE;
    let mut byes = Vec::new();
    // Adopt all dialogs first, because a successor may send a request in any of them (SIP.md S1.2).
    let dialogs = dialogs.into_iter();
    let calls: Vec<_> = dialogs.map(|dialog| phone.adopt(dialog)).collect();
    for (n, call) in calls.into_iter().enumerate() {
        let to = cluster.sip(others[n % others.len()]);
        byes.push(phone.request(call, Method::Bye, to));
        std::thread::sleep(pace);
    }
    let _ = phone.wait(TIMEOUT, |agent| {
        let over = |bye: &TransactionNo| agent.exchange(*bye).outcome.is_some();
        byes.iter().all(over).then_some(())
    });
    report(&phone, &byes);
    cluster.finish_with(&phone);
}

#[test]
fn replicas_converge_to_owner_version() {
    // After SIPp has set up 500 calls on one of three nodes, each call must be confirmed and each
    // replica must have the owner's version.
    let spec = NodeSpec::default().answer("ring_ms", RING_MS);
    let cluster = TestCluster::start_together(spec.times(3));
    let calls = 500;
    let (_, dialogs) = Sipp::start(cluster.sip(0), calls, RATE, cluster.dir()).finish();
    assert_eq!(dialogs.len(), calls as usize);
    let lines = cluster.admin(1).calls();
    assert_eq!(lines.len(), calls as usize);
    let mut behind: Vec<_> = lines.into_iter().map(|line| line.key).collect();
    let mut seen = Vec::new();
    let equal = wait_until(Duration::from_secs(10), || {
        seen.clear();
        behind.retain(|key| {
            let call = cluster.admin(1).call(key).expect("the call");
            let versions: Vec<_> = call.copies.iter().map(|copy| copy.version).collect();
            let confirmed = call.call.state == CallState::Confirmed;
            let equal = versions.len() == 2 && versions[0] == versions[1] && confirmed;
            if !equal {
                seen.push((call.call.call_id, call.call.state, call.copies));
            }
            !equal
        });
        behind.is_empty().then_some(())
    });
    assert!(equal.is_some(), "replicas are behind: {seen:#?}");
    cluster.finish();
}

fn report(phone: &Phone, byes: &[TransactionNo]) {
    let exchanges: Vec<_> = byes.iter().map(|bye| phone.exchange(*bye)).collect();
    let times = exchanges.iter().filter_map(ClientTransaction::took);
    let (count, figures) = (byes.len(), times.collect::<Latencies>());
    let retransmitted = exchanges.iter().filter(|bye| bye.transmissions > 1).count();
    print_note(&format!(
        "{count} BYEs: {figures}; {retransmitted} retransmitted"
    ));
    let wrong: Vec<_> = exchanges
        .iter()
        .filter(|bye| bye.status() != Some(200))
        .map(|bye| (phone.call(bye.call).call_id, bye.to, bye.status()))
        .collect();
    assert!(wrong.is_empty(), "{} without 200: {wrong:?}", wrong.len());
    assert!(retransmitted * 100 <= count, "too many retransmissions");
}
