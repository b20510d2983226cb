//! Tests that Linphone, PJSIP and JsSIP, registered over TCP or WebSocket, stay reachable when
//! their member fails. Each client knows all members and reconnects by itself. The call arrives at
//! a third member.

use std::path::{Path, PathBuf};

use cluster_tests::baresip::Baresip;
use cluster_tests::browser::Browser;
use cluster_tests::domain::{DomainDns, PASSWORD, registrar};
use cluster_tests::interop_phone::{InteropPhone, PhoneKind};
use cluster_tests::namespace::isolated;
use cluster_tests::prerequisite::require;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, wait_until};

/// Waits until `user` has a reachable binding and returns the index of its member.
fn member_of(cluster: &TestCluster, user: &str) -> usize {
    let admin = cluster.admin(*cluster.running().last().expect("a node runs"));
    let aor = format!("sip:{user}@example.com");
    let found = wait_until(TIMEOUT, || {
        let users = admin.registrations();
        let own = users.iter().find(|one| one.aor == aor)?;
        let phone = own.contacts.iter().find(|phone| phone.reachable)?;
        let at = cluster.by_name(&phone.member)?;
        cluster.running().contains(&at).then_some(at)
    });
    found.unwrap_or_else(|| panic!("{user} has no binding: {:?}", admin.registrations()))
}

#[test]
fn linphone_reconnects_and_is_called() {
    isolated(|| reconnects(PhoneKind::Linphone));
}

#[test]
fn pjsip_reconnects_and_is_called() {
    isolated(|| reconnects(PhoneKind::Pjsip));
}

/// Three members and softphones that have registered with the first of them.
struct Fixture {
    cluster: TestCluster,
    phones: Vec<InteropPhone>,
    dir: PathBuf,
    _domain: DomainDns,
}

fn set_up(test: &str, kinds: &[PhoneKind]) -> Fixture {
    let files = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let library = require(files, "pjsua2");
    let dir = files.join(format!("registered-{test}-{:?}", kinds[0]));
    let users = ["alice", "linphone0", "linphone1", "pjsip0", "pjsip1"];
    let spec = NodeSpec::local(3).app(registrar(&dir, &users));
    let cluster = TestCluster::start(spec.listener("tcp://127.0.0.1:0").times(3));
    let members = [0, 1, 2].map(|at| cluster.second_sip(at));
    let domain = DomainDns::start(&dir, &members);
    let numbered = (0..).zip(kinds);
    let phones =
        numbered.map(|(at, kind)| InteropPhone::registered(*kind, at, &dir, &library, &domain));
    let phones: Vec<InteropPhone> = phones.collect();
    for phone in &phones {
        assert_eq!(member_of(&cluster, &phone.name), 0, "the first in DNS");
    }
    Fixture {
        cluster,
        phones,
        dir,
        _domain: domain,
    }
}

impl Fixture {
    /// Calls the first softphone via the third member.
    fn call(&self) -> Baresip {
        let mut alice = Baresip::with_password(&self.dir, "alice", PASSWORD);
        let node = self.cluster.sip(2);
        alice.command("dial", &format!("sip:{}@{node}", self.phones[0].name));
        alice
    }

    /// Waits until all calls have ended and stops the cluster.
    fn end(self) {
        self.cluster.wait_idle(TIMEOUT);
        self.cluster.finish();
    }
}

fn reconnects(kind: PhoneKind) {
    let mut fixture = set_up("back", &[kind]);
    fixture.cluster.kill(0);
    let mut alice = fixture.call();
    let bob = &mut fixture.phones[0];
    bob.answer();
    bob.wait_established();
    alice.wait("CALL_ESTABLISHED");
    assert_eq!(member_of(&fixture.cluster, &bob.name), 1, "the next one");
    bob.hang_up();
    alice.wait("CALL_CLOSED");
    fixture.end();
}

#[test]
fn linphone_rings_again_after_member_failure() {
    isolated(|| rings_again(PhoneKind::Linphone));
}

#[test]
fn pjsip_rings_again_after_member_failure() {
    isolated(|| rings_again(PhoneKind::Pjsip));
}

/// A softphone whose member fails while it rings cannot answer, because its response would go to
/// the dead node (RFC 3261 18.2.2). Its call is cancelled and it rings again, so it never sees two
/// calls at once.
fn rings_again(kind: PhoneKind) {
    let mut fixture = set_up("rings", &[kind]);
    let mut alice = fixture.call();
    let bob = &mut fixture.phones[0];
    bob.wait_ringing();
    fixture.cluster.kill(0);
    bob.wait_ended();
    bob.answer();
    bob.wait_established();
    alice.wait("CALL_ESTABLISHED");
    alice.command("hangup", "");
    bob.wait_ended();
    fixture.end();
}

#[test]
fn linphone_call_survives_member_failure() {
    isolated(|| call_continues(PhoneKind::Linphone, PhoneKind::Pjsip));
}

#[test]
fn pjsip_call_survives_member_failure() {
    isolated(|| call_continues(PhoneKind::Pjsip, PhoneKind::Linphone));
}

/// A call continues over the connections that its softphones re-establish. Both receive a target
/// refresh, and the BYE of one reaches the other.
fn call_continues(one: PhoneKind, other: PhoneKind) {
    let mut fixture = set_up("talks", &[one, other]);
    let [alice, bob] = &mut fixture.phones[..] else {
        panic!("two phones");
    };
    alice.call(&format!("sip:{}@example.com;transport=tcp", bob.name));
    bob.answer();
    for phone in [&mut *alice, &mut *bob] {
        phone.wait_established();
    }
    fixture.cluster.kill(0);
    for phone in [&mut *alice, &mut *bob] {
        phone.wait_target_refresh();
    }
    alice.hang_up();
    bob.wait_ended();
    fixture.end();
}

/// The only member with a connection to the callee fails while it rings (NAMES.md scenario 4).
#[test]
fn call_waits_for_browser_whose_member_dies_while_ringing() {
    let files = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let library = require(files, "jssip");
    let dir = files.join("registered-browser");
    let spec = NodeSpec::local(3).app(registrar(&dir, &["alice", "bob"]));
    let mut cluster = TestCluster::start(spec.listener("ws://127.0.0.1:0").times(3));
    let members = [0, 1, 2].map(|at| cluster.second_sip(at));
    let mut browser = Browser::start(&dir.join("browser"), &library);
    browser.register(["bob", PASSWORD], &members);
    let dies = member_of(&cluster, "bob");
    browser.register(["alice", PASSWORD], &[members[(dies + 1) % 3]]);
    browser.wait("alice", "registered", 1);
    browser.call("alice", "sip:bob@example.com");
    browser.wait("bob", "rings", 1);
    cluster.kill(dies);
    browser.wait("bob", "rings", 2);
    assert_ne!(member_of(&cluster, "bob"), dies);
    browser.answer("bob");
    for user in ["alice", "bob"] {
        browser.wait(user, "confirmed", 1);
    }
    browser.hang_up("bob");
    browser.wait("alice", "ended", 1);
    cluster.wait_idle(TIMEOUT);
    cluster.finish();
}
