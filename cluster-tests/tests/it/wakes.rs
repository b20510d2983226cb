//! Members that stand still and go on, and one that hears nobody (PROTOCOL.md rules 26 and 27):
//! what phones were told meanwhile stands, and nothing old is said.

use std::time::Duration;

use callring::admin::api::CallAnswer;
use callring::demo::phone::{AckRule, CallNo, Phone};
use callring::proto::sip::Method;
use cluster_tests::arena::{Arena, PATIENCE, plan, say, wait_until};
use cluster_tests::fleet::{Common, Fleet, Spec};
use cluster_tests::hand::Hand;
use cluster_tests::relay::Weather;

const CALLS: usize = 12;

/// Longer than membership waits before it gives up a member of these tests, which then goes on in
/// another life.
const LONG: Duration = Duration::from_secs(5);

/// How many INFOs the application has counted.
fn counted(answer: &CallAnswer) -> u32 {
    let state = &answer.app_state;
    let number = state.split("infos: ").nth(1).unwrap_or_default();
    let digits: String = number.chars().take_while(char::is_ascii_digit).collect();
    digits
        .parse()
        .unwrap_or_else(|_| panic!("no count in {state}"))
}

/// Three members; the first one owns all calls.
fn owned_by_the_first() -> (Arena, Phone, Vec<CallNo>) {
    let arena = Arena::start(plan(), 3);
    let phone = arena.phone();
    let calls = (0..CALLS).map(|_| arena.call(&phone, 0, AckRule::Same));
    let calls = calls.collect();
    (arena, phone, calls)
}

/// One INFO in each call, all at once, each answered with 200.
fn ask_all(phone: &Phone, calls: &[CallNo], to: std::net::SocketAddr) {
    let asked = calls
        .iter()
        .map(|call| phone.request(*call, Method::Info, to));
    for info in asked.collect::<Vec<_>>() {
        let answer = phone.wait_final(info, PATIENCE).map(|answer| answer.status);
        assert_eq!(answer, Some(200), "an INFO to {to}");
    }
}

#[test]
fn who_wakes_has_forgotten_nothing_that_phones_were_told() {
    // Goal: a member that was given up while it stood still brings no old state back. Method: it
    // owns all calls; three INFOs in each are answered by others; it wakes, and is asked first.
    let (mut arena, phone, calls) = owned_by_the_first();
    ask_all(&phone, &calls, arena.sip(0));
    arena.freeze(0);
    for round in 0..3 {
        ask_all(&phone, &calls, arena.sip(1 + round % 2));
    }
    std::thread::sleep(LONG);
    arena.thaw(0);
    ask_all(&phone, &calls, arena.sip(0));
    for call in calls {
        let line = arena.line(1, &phone, call, |_| true);
        let known = wait_until(PATIENCE, || {
            let answer = arena.cluster.call(1, &line.key).ok()?;
            (counted(&answer) == 5).then_some(())
        });
        let state = arena.cluster.call(1, &line.key).map(|call| call.app_state);
        assert!(known.is_some(), "5 INFOs were answered: {state:?}");
    }
    arena.finish(&[&phone]);
}

#[test]
fn who_wakes_revives_no_call() {
    // Goal: calls that were ended while their owner stood still stay so. Method: their BYEs are
    // answered by others, the owner wakes and is asked; each answer is 481.
    let (mut arena, phone, calls) = owned_by_the_first();
    arena.freeze(0);
    for call in &calls {
        let bye = phone.request(*call, Method::Bye, arena.sip(1));
        let answer = phone.wait_final(bye, PATIENCE).map(|answer| answer.status);
        assert_eq!(answer, Some(200), "a BYE while the owner stands still");
    }
    std::thread::sleep(LONG);
    arena.thaw(0);
    for call in &calls {
        let info = phone.request(*call, Method::Info, arena.sip(0));
        let answer = phone.wait_final(info, PATIENCE).map(|answer| answer.status);
        assert_eq!(answer, Some(481), "an INFO after the end");
    }
    arena.finish(&[&phone]);
}

/// An INVITE that a proxy repeats elsewhere after `patience`, for the first member stands still,
/// makes one call: the same datagram to both; the first wakes `later`.
fn repeat_elsewhere(patience: Duration, later: Duration) {
    let mut arena = Arena::start(plan(), 5);
    arena.freeze(0);
    let mut hands: Vec<Hand> = (0..CALLS).map(|_| Hand::new()).collect();
    let invite = |hand: &Hand, nth: usize| {
        let call = format!("slept{nth}");
        hand.text("INVITE", &call, 1, &call, "")
    };
    for (nth, hand) in hands.iter().enumerate() {
        hand.send(arena.sip(0), &invite(hand, nth));
    }
    std::thread::sleep(patience);
    for (nth, hand) in hands.iter_mut().enumerate() {
        hand.send(arena.sip(1 + nth % 4), &invite(hand, nth));
        hand.expect("200 INVITE", PATIENCE);
    }
    std::thread::sleep(later);
    arena.thaw(0);
    // What the first one has to say would come with the links, and again by Timer G.
    std::thread::sleep(Duration::from_secs(3));
    for hand in &mut hands {
        hand.listen(Duration::from_millis(50), |_| false);
        assert_eq!(hand.tags().len(), 1, "{:?}", hand.lines());
    }
    arena.finish(&[]);
}

#[test]
fn one_invite_is_answered_once_though_a_member_slept() {
    repeat_elsewhere(Duration::from_millis(500), LONG);
}

#[test]
fn one_invite_is_answered_once_though_a_member_stood_still_for_a_moment() {
    repeat_elsewhere(Duration::from_millis(600), Duration::ZERO);
}

#[test]
fn who_hears_nobody_holds_no_call_back_and_denies_none() {
    // Goal: a member that hears no other, and can send, does no harm: its calls go on elsewhere at
    // once, and what it is asked itself is answered when it hears again. Method: a relay drops what
    // the others send it, for three seconds.
    let common = Common {
        relay: Some((Weather::new(0, 0), 1)),
        ..Common::default()
    };
    let fleet = Fleet::start(common, &vec![Spec::default(); 5]);
    let phone = Phone::bind(([127, 0, 0, 1], 0).into()).expect("a port is free");
    let call = |_| {
        let (call, invite) = phone.invite(fleet.sip(0), AckRule::Same);
        let answer = phone.wait_final(invite, PATIENCE);
        assert_eq!(answer.map(|answer| answer.status), Some(200));
        call
    };
    let calls: Vec<CallNo> = (0..CALLS).map(call).collect();
    let (elsewhere, here) = calls.split_at(CALLS / 2);
    fleet.deafen(0);
    let began = std::time::Instant::now();
    let held = here
        .iter()
        .map(|call| phone.request(*call, Method::Info, fleet.sip(0)));
    let held: Vec<_> = held.collect();
    ask_all(&phone, elsewhere, fleet.sip(1));
    say(&format!(
        "calls of a deaf member went on after {:?}",
        began.elapsed()
    ));
    std::thread::sleep(Duration::from_secs(3).saturating_sub(began.elapsed()));
    fleet.relay().heal();
    for info in held {
        let answer = phone.wait_final(info, PATIENCE).map(|answer| answer.status);
        assert_eq!(answer, Some(200), "an INFO to a deaf member");
    }
    ask_all(&phone, &calls, fleet.sip(0));
    for call in calls {
        let call_id = phone.call(call).call_id;
        let known = wait_until(PATIENCE, || {
            let calls = fleet.calls(1)?.calls;
            let line = calls.into_iter().find(|line| line.call_id == call_id)?;
            let path = format!("/v1/calls/{}", line.key);
            let answer: CallAnswer = fleet.client(1).get(&path).ok()?;
            (counted(&answer) == 2).then_some(())
        });
        assert!(known.is_some(), "2 INFOs of {call_id} were answered");
    }
    assert_eq!(fleet.faults(), Vec::<String>::new());
}
