//! Goal: with `media = "relay"` two phones hear each other by way of an engine, whatever dies.
//! Method: real nodes and rtpengines; each phone says a note, and counts packets with the other's.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use callring::demo::caller::Caller;
use callring::demo::engine::Engine;
use callring::demo::phone::{AckRule, CallNo, End};
use callring::demo::sound::{Heard, NOTES};
use callring::proto::sip::Method;
use cluster_tests::arena::{Arena, PATIENCE, plan, say, wait_until};
use cluster_tests::browser::{Browser, jssip_library};
use cluster_tests::domain::{PASSWORD, registrar_table};

/// Nodes, and as many engines, that relay calls, but bob's, to a phone that says the second note.
pub(crate) fn relaying(count: usize) -> (Arena, Vec<Engine>, Caller) {
    let mut plan = plan();
    (plan.copies, plan.ack) = (3, "all");
    plan.sip.push("ws://127.0.0.1:0".into());
    let mut arena = Arena::start(plan, 0);
    let callee = Caller::new(Ipv4Addr::LOCALHOST.into(), NOTES[1]).unwrap();
    callee.phone().accept_calls();
    let engines: Vec<_> = (0..count)
        .map(|_| Engine::start(&arena.cluster).unwrap())
        .collect();
    arena.cluster.serve(format!(
        "[app]\nkind = \"b2bua\"\nopen = true\n{}\
         [[route]]\nmatch = {{ uri = \"bob\" }}\nto = [\"registered\"]\nmedia = \"relay\"\n\
         [[route]]\nto = [\"sip:b@{}\"]\nmedia = \"relay\"\n{}",
        registrar_table(arena.cluster.dir(), &["alice", "bob"]),
        callee.phone().local(),
        engines.iter().map(Engine::table).collect::<String>()
    ));
    for _ in 0..count {
        arena.add();
    }
    (arena, engines, callee)
}

/// Which engine both hear each other by.
fn talk(when: &str, phones: [&Caller; 2], engines: &[Engine]) -> usize {
    let since = Instant::now();
    for (phone, hz) in phones.into_iter().zip([NOTES[1], NOTES[0]]) {
        let hears = || (phone.hears(since, |heard| heard == Heard::Note(hz)) >= 25).then_some(());
        let heard = wait_until(PATIENCE, hears);
        say(&format!("{when}: {:.2?}", phone.heard(since)));
        assert!(heard.is_some(), "{when}");
    }
    let hosts = phones.map(|phone| phone.engine().unwrap().ip());
    engines
        .iter()
        .position(|one| hosts == [one.address.ip(); 2])
        .expect("both use one engine")
}

#[test]
fn a_relayed_call_outlives_its_engine_and_its_owner() {
    let (mut arena, mut engines, callee) = relaying(3);
    let caller = Caller::new(Ipv4Addr::LOCALHOST.into(), NOTES[0]).unwrap();
    let (phone, both) = (caller.phone(), [&caller, &callee]);
    let call = arena.call(phone, 0, AckRule::Same);
    let first = &engines[talk("at first", both, &engines)];
    let drained = Command::new(arena.cluster.program())
        .args(["media", "drain", &first.address.to_string()])
        .args(["--admin", &arena.cluster.node(0).ready().admin])
        .output();
    assert!(drained.unwrap().status.success());
    wait_until(PATIENCE, || (first.calls().unwrap() == 0).then_some(())).expect("it is left");
    let used = talk("engine drained", both, &engines);
    engines.remove(used);
    let used = talk("engine killed", both, &engines);

    let line = arena.line(0, phone, call, |line| line.app == "relay");
    let owner = arena.by_name(&line.owner);
    arena.kill(owner);
    assert_eq!(talk("owner killed", both, &engines), used);
    engines.remove(used);
    talk("next engine killed", both, &engines);

    let other = arena.sip((owner + 1) % 3);
    assert_eq!(engines[0].calls().unwrap(), 1);
    phone.request(call, Method::Bye, other);
    assert_eq!(phone.wait_end(call, PATIENCE), Some(End::Local));
    wait_until(PATIENCE, || {
        (engines[0].calls().unwrap() == 0).then_some(())
    })
    .expect("it is freed");

    engines.clear();
    let (call, _) = phone.invite(other, AckRule::Same);
    assert_eq!(phone.wait_end(call, PATIENCE), Some(End::Refused(503)));
    arena.finish(&[phone]);
}

/// Goal: DTLS-SRTP and ICE on one side, plain RTP on the other, whichever calls; also after hold,
/// and at another engine.
#[test]
fn a_browser_and_a_plain_phone_hear_each_other() {
    let Some(library) = jssip_library(Path::new(env!("CARGO_TARGET_TMPDIR"))) else {
        return;
    };
    let (arena, mut engines, callee) = relaying(3);
    let caller = Caller::new(Ipv4Addr::LOCALHOST.into(), NOTES[0]).unwrap();
    let mut browser = Browser::start(&arena.cluster.dir().join("browser"), &library);
    for (user, phone) in [("alice", &callee), ("bob", &caller)] {
        browser.register([user, PASSWORD], &arena.cluster.node(0).ready().sip[1..]);
        browser.wait(user, "registered", 1);
        if user == "alice" {
            browser.call(user, "sip:b@example.com");
        } else {
            phone
                .phone()
                .invite_uri("sip:bob@example.com", arena.sip(0), AckRule::Same);
            browser.wait(user, "rings", 1);
            browser.answer(user);
        }
        browser.wait(user, "confirmed", 1);
        let talk = |browser: &mut Browser, times| {
            browser.wait_for_packets(user, times);
            // Its microphone beeps. What was not decrypted would never be silent.
            for wanted in [Heard::Silence, Heard::Sound] {
                let since = Instant::now();
                let heard = wait_until(PATIENCE, || {
                    phone.heard(since).into_iter().find(|span| span.0 == wanted)
                });
                assert!(heard.is_some(), "{user} {times}: {:?}", phone.heard(since));
            }
        };
        talk(&mut browser, 1);
        engines.retain(|one| one.address.ip() != phone.engine().unwrap().ip());
        talk(&mut browser, 2);
        browser.hold_and_resume(user);
        talk(&mut browser, 3);
        browser.hang_up(user);
        assert_eq!(
            phone.phone().wait_end(CallNo(0), PATIENCE),
            Some(End::Remote)
        );
    }
    drop(browser);
    arena.finish(&[caller.phone()]);
}
