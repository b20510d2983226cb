//! Tests that with `media = "relay"`, audio through rtpengine survives node and rtpengine failures.
//! Each endpoint sends a tone and counts the packets that carry the other's.

mod capacity;
mod negotiation;
mod preflight;
mod versions;

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use callring::demo::phone::{AckRule, CallNo, End};
use callring::demo::rtp_ua::Caller;
use callring::demo::rtpengine::Engine;
use callring::demo::tones::{AudioClass, NOTES};
use callring::proto::sip::Method;
use cluster_tests::binary;
use cluster_tests::browser::Browser;
use cluster_tests::domain::{PASSWORD, registrar_table};
use cluster_tests::prerequisite::require;
use cluster_tests::test_cluster::{B2BUA, NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, print_note, wait_until};

/// Starts `count` nodes and as many rtpengines. Calls to Bob go to his bindings, and all others to
/// the returned callee, which sends the second tone.
pub(crate) fn start_relay_cluster(count: usize) -> (TestCluster, Vec<Engine>, Caller) {
    let mut cluster = TestCluster::start([]);
    let callee = Caller::new(Ipv4Addr::LOCALHOST.into(), NOTES[1]).unwrap();
    callee.phone().accept_calls();
    let engines: Vec<_> = (0..count).map(|_| cluster.start_engine()).collect();
    let app = format!(
        "{B2BUA}{}\
         [[route]]\nmatch = {{ uri = \"bob\" }}\nto = [\"registered\"]\nmedia = \"relay\"\n\
         [[route]]\nto = [\"sip:b@{}\"]\nmedia = \"relay\"\n{}",
        registrar_table(cluster.dir(), &["alice", "bob"]),
        callee.phone().local(),
        engines.iter().map(Engine::table).collect::<String>()
    );
    let mut spec = NodeSpec::default().app(app).listener("ws://127.0.0.1:0");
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
        .position(|one| hosts == [one.address.ip(); 2])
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
    cluster.finish_with(phone);
}

/// Bridges DTLS-SRTP with ICE to plain RTP in both call directions, also after hold and after a
/// move to another rtpengine.
#[test]
fn audio_flows_between_browser_and_rtp_endpoint() {
    let library = require(Path::new(env!("CARGO_TARGET_TMPDIR")), "jssip");
    let (cluster, mut engines, callee) = start_relay_cluster(3);
    let caller = Caller::new(Ipv4Addr::LOCALHOST.into(), NOTES[0]).unwrap();
    let mut browser = Browser::start(&cluster.dir().join("browser"), &library);
    for (user, phone) in [("alice", &callee), ("bob", &caller)] {
        browser.register([user, PASSWORD], &[cluster.second_sip(0)]);
        browser.wait(user, "registered", 1);
        if user == "alice" {
            browser.call(user, "sip:b@example.com");
        } else {
            phone
                .phone()
                .invite_uri("sip:bob@example.com", cluster.sip(0), AckRule::Same);
            browser.wait(user, "rings", 1);
            browser.answer(user);
        }
        browser.wait(user, "confirmed", 1);
        let check_audio = |browser: &mut Browser, times| {
            browser.wait_for_packets(user, times);
            // The browser's fake microphone beeps. Audio that was not decrypted would never be
            // silent.
            for wanted in [AudioClass::Silence, AudioClass::Sound] {
                let since = Instant::now();
                let received = wait_until(TIMEOUT, || {
                    phone.heard(since).into_iter().find(|span| span.0 == wanted)
                });
                let spans = phone.heard(since);
                assert!(received.is_some(), "{user} {times}: {spans:?}");
            }
        };
        check_audio(&mut browser, 1);
        engines.retain(|one| one.address.ip() != phone.engine().unwrap().ip());
        check_audio(&mut browser, 2);
        browser.hold_and_resume(user);
        check_audio(&mut browser, 3);
        browser.hang_up(user);
        assert_eq!(
            phone.phone().wait_end(CallNo(0), TIMEOUT),
            Some(End::Remote)
        );
    }
    drop(browser);
    cluster.finish_with(caller.phone());
}

/// The engine needs a port for each stream, while these pages insist on a BUNDLE group.
#[test]
fn video_flows_between_browsers_with_max_bundle() {
    let library = require(Path::new(env!("CARGO_TARGET_TMPDIR")), "jssip");
    let (cluster, mut engines, _callee) = start_relay_cluster(2);
    let mut browser = Browser::start(&cluster.dir().join("browser"), &library);
    let users = ["alice", "bob"];
    for user in users {
        browser.register([user, PASSWORD], &[cluster.second_sip(0)]);
        browser.wait(user, "registered", 1);
    }
    browser.use_bundled_video();
    browser.call("alice", "sip:bob@example.com");
    browser.wait("bob", "rings", 1);
    browser.answer("bob");
    for times in 1..=3 {
        for user in users {
            browser.wait(user, "confirmed", 1);
            browser.wait_for_packets(user, 2 * times - 1);
            browser.wait_for_video(user, 2 * times);
        }
        match times {
            1 => {
                browser.renegotiate("bob");
                // An ICE role conflict would stop the audio only after several seconds.
                browser.wait_for_ice_check("bob");
            }
            2 => engines.retain(|one| one.calls().unwrap() == 0),
            _ => {}
        }
    }
    browser.hang_up("alice");
    browser.wait("bob", "ended", 1);
    drop(browser);
    cluster.finish();
}
