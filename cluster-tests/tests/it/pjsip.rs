//! Interoperability tests with PJSIP at both ends of B2BUA calls. It is strict, and requires
//! reliable provisional responses (RFC 3262) and session timers (RFC 4028). Any error response in
//! its trace fails the test.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::prerequisite::require;
use cluster_tests::softphone::Softphone;
use cluster_tests::test_cluster::{B2BUA, NodeSpec, StopMode, TestCluster, start_standalone};
use cluster_tests::util::TIMEOUT;

/// Half of the minimum session interval (RFC 4028 4), plus a margin for a busy machine.
const REFRESHED: Duration = Duration::from_secs(45 + 30);

/// Returns the test's directory and two softphones.
fn phones(test: &str) -> (PathBuf, [Softphone; 2]) {
    named_phones(test, ["alice", "bob"])
}

fn named_phones<const N: usize>(test: &str, names: [&str; N]) -> (PathBuf, [Softphone; N]) {
    let files = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let library = require(files, "pjsua2");
    let dir = files.join(test);
    let phones = names.map(|name| Softphone::pjsip(&dir, name, &library));
    (dir, phones)
}

/// Returns an `[app]` table that routes every call to `bob`.
fn to(bob: &Softphone) -> String {
    format!("{B2BUA}[[route]]\nto = [\"sip:bob@{}\"]\n", bob.sip)
}

/// Sets up a call from Alice to Bob via `node`.
fn call(alice: &mut Softphone, bob: &mut Softphone, node: SocketAddr) {
    alice.command(&format!("call sip:bob@{node}"));
    // The 180 is sent reliably on both legs.
    alice.wait("Response msg 200/PRACK", 1);
    bob.wait("Response msg 200/PRACK", 1);
    bob.command("answer");
    alice.wait("call: CONFIRMED", 1);
    bob.wait("call: CONFIRMED", 1);
}

/// Checks that the call has ended at both ends without any error response.
fn assert_ended(phones: &[Softphone]) {
    for phone in phones {
        phone.wait("call: DISCONNECTED", 1);
        assert_eq!(phone.first_rejection(), None, "{}", phone.output());
    }
}

#[test]
fn pjsip_hold_and_update_survive_owner_failure() {
    let (_, [mut alice, mut bob]) = phones("pjsip");
    let mut cluster = TestCluster::start(NodeSpec::local(3).app(to(&bob)).times(3));
    call(&mut alice, &mut bob, cluster.sip(0));
    alice.command("hold");
    bob.wait("a=recvonly", 1);
    alice.wait("a=recvonly", 1);
    let owner = cluster.stop_owner(StopMode::Killed);
    // Both allow UPDATE, so the successor uses it for the target refresh.
    for phone in [&alice, &bob] {
        phone.wait("Request msg UPDATE", 1);
        phone.wait("Response msg 200/UPDATE", 1);
    }
    assert_ne!(cluster.owner(), owner);
    let before = alice.count("Response msg 200/INVITE");
    alice.command("resume");
    alice.wait("Response msg 200/INVITE", before + 1);
    // An end-to-end UPDATE with an SDP offer.
    bob.command("update");
    for phone in [&alice, &bob] {
        phone.wait("Response msg 200/UPDATE", 2);
    }
    bob.command("hangup");
    assert_ended(&[alice, bob]);
    cluster.wait_idle(TIMEOUT);
    cluster.finish();
}

// Attended transfer with Replaces, where the two calls arrived at different nodes.
#[test]
fn pjsip_attended_transfer_across_nodes() {
    let names = ["alice", "bob", "carol"];
    let (_, [mut alice, mut bob, mut carol]) = named_phones("pjsip-transfer", names);
    let route = |name: &str, phone: &Softphone| {
        let sip = phone.sip;
        let matches = format!("[[route]]\nmatch = {{ uri = \"^sip:{name}@\" }}\n");
        matches + &format!("to = [\"sip:{name}@{sip}\"]\n")
    };
    let routes = route("bob", &bob) + &route("carol", &carol);
    let spec = NodeSpec::lan(3).app(format!("{B2BUA}{routes}"));
    let cluster = TestCluster::start(spec.times(3));
    call(&mut alice, &mut bob, cluster.sip(0));
    alice.command(&format!("consult sip:carol@{}", cluster.sip(1)));
    carol.wait("Response msg 200/PRACK", 1);
    carol.command("answer");
    alice.wait("call: CONFIRMED", 2);
    alice.command("transfer");
    // Bob and Carol have each replaced the call with Alice by a call with each other.
    for phone in [&bob, &carol] {
        phone.wait("call: CONFIRMED", 2);
        phone.wait("call: DISCONNECTED", 1);
    }
    alice.wait("call: DISCONNECTED", 2);
    assert_eq!(carol.count("call: DISCONNECTED"), 1, "{}", carol.output());
    bob.command("hangup");
    cluster.wait_idle(TIMEOUT);
    cluster.finish();
}

// Uses a standalone node and does not take the test lock, because the test mostly waits.
#[test]
fn pjsip_keeps_its_sessions_alive() {
    let (dir, [mut alice, mut bob]) = phones("pjsip-timer");
    let timers = "[sip]\nsession_expires_s = 90\n[app]\n";
    let node = start_standalone(&dir, &format!("{timers}{}", to(&bob)), None);
    call(&mut alice, &mut bob, node.sip());
    for phone in [&alice, &bob] {
        assert_eq!(phone.count("Request msg UPDATE"), 0, "{}", phone.output());
    }
    for phone in [&alice, &bob] {
        phone.wait_for(REFRESHED, "Response msg 200/UPDATE", 1);
        // The header appears in the initial 200, the refresh and the response to the refresh.
        phone.wait("Session-Expires: 90;refresher=", 3);
    }
    alice.command("hangup");
    assert_ended(&[alice, bob]);
}
