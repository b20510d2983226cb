//! Tests the registrar's responses and forking with SIPp and scripted user agents.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use callring_proto::sip::digest::{DigestClient, Login, SignedRequest};
use cluster_tests::domain::{PASSWORD, registrar};
use cluster_tests::manual_ua::ManualUa;
use cluster_tests::test_cluster::{NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, wait_until};

/// Returns a member's settings and the test's directory.
fn member(test: &str) -> (NodeSpec, PathBuf) {
    let name = format!("registrar-{test}-{}", std::process::id());
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let app = registrar(&dir, &["alice", "bob"]);
    let spec = NodeSpec::local(3).app(app);
    (spec.listener("tcp://127.0.0.1:0"), dir)
}

/// Starts three such members.
fn start(test: &str) -> (TestCluster, PathBuf) {
    let (spec, dir) = member(test);
    (TestCluster::start(spec.times(3)), dir)
}

/// Builds an out-of-dialog request for Bob's address-of-record.
fn to_bob(ua: &ManualUa, method: &str, cseq: u32) -> String {
    let call = ua.local().port().to_string();
    let text = ua.request(method, &call, cseq, &format!("{call}-{cseq}"), "");
    text.replace("answer@127.0.0.1", "bob@example.com")
}

/// Returns a user agent of Bob's that has been challenged, and its REGISTER with credentials.
fn challenged(node: SocketAddr, q: &str) -> (ManualUa, String) {
    let mut phone = ManualUa::new();
    phone.send(node, &to_bob(&phone, "REGISTER", 1));
    phone.expect("401 REGISTER", TIMEOUT);
    let mut digest =
        DigestClient::new(Arc::new(Login::new("bob", PASSWORD).expect("a plain name")));
    digest.on_challenge(&phone.received[0].1);
    let signed = SignedRequest {
        method: "REGISTER",
        uri: "sip:example.com",
        body: b"",
    };
    let (name, value) = digest.authorization_fields(&signed, "cnonce").remove(0);
    let rest = format!(";q={q}\r\n{name}: {value}\r\nContent-Length");
    let text = to_bob(&phone, "REGISTER", 2).replace("\r\nContent-Length", &rest);
    (phone, text)
}

/// Three endpoints register at three members at once, and the owner of their record is killed.
#[test]
fn concurrent_bindings_ring_in_q_order_after_owner_failure() {
    let (mut cluster, _) = start("q-values");
    let phones = [(0, "1"), (1, "1"), (2, "0.5")].map(|(at, q)| challenged(cluster.sip(at), q));
    for (at, (phone, text)) in phones.iter().enumerate() {
        phone.send(cluster.sip(at), text);
    }
    let mut phones = phones.map(|(phone, _)| phone);
    phones
        .iter_mut()
        .for_each(|phone| phone.expect("200 REGISTER", TIMEOUT));
    let user = wait_until(TIMEOUT, || cluster.admin(0).registrations().pop()).expect("bob");
    let dead = cluster.by_name(&user.owner).expect("a member");
    cluster.kill(dead);
    let mut caller = ManualUa::new();
    caller.send(cluster.sip((dead + 1) % 3), &to_bob(&caller, "INVITE", 1));
    let [first @ .., last] = &mut phones;
    for phone in first {
        phone.expect("INVITE", TIMEOUT);
        let rings = last.expect_more("INVITE", 0, TIMEOUT / 200);
        assert!(!rings, "higher q-values ring first");
        phone.respond("INVITE", 486, "");
    }
    last.expect("INVITE", TIMEOUT);
    last.respond("INVITE", 404, "");
    caller.expect("486 INVITE", TIMEOUT);
    cluster.finish();
}

#[test]
fn status_names_a_member_with_other_users() {
    let (spec, dir) = member("differs");
    let mut cluster = TestCluster::start(spec.times(3));
    let _ = registrar(&dir, &["alice"]);
    cluster.add_serving(spec);
    let named = |line: &String| line.starts_with("n4: users or passwords differ from n1");
    let status = || cluster.admin(0).status();
    let advice = || status().map_or_else(Vec::new, |it| it.advice);
    let reported = eventually(TIMEOUT, || advice().iter().any(named));
    assert!(reported, "{:?}", status());
    cluster.finish();
}

mod sipp {
    use super::*;

    #[test]
    fn sipp_receives_each_rejection() {
        let (cluster, dir) = start("sipp");
        assert_eq!(
            cluster_tests::sipp::play("register", cluster.sip(0), 1, &dir),
            Ok(())
        );
        let users = cluster.admin(1).registrations();
        let unbound = users.iter().all(|user| user.contacts.is_empty());
        assert!(unbound, "{users:?}");
        cluster.finish();
    }
}
