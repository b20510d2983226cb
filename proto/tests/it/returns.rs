//! Goal: a phone that registers again after its connection has died finds its calls again, by no
//! more than that (FLOWS.md F4.2, F5). Method: phones over connections to members that die, or that
//! live on while the connection ends.

use std::sync::Arc;

use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::Role;
use callring_proto::io::{Answer, Ask, FlowSummary, Input, UserFilter};
use callring_proto::sip::Message;

use super::logins::answer;
use super::world::{Line, MS, SECOND, USERS, World, address, request, sealer};

/// The phone registers by this connection, as the `nth` time.
fn register(world: &mut World, line: &mut Line, nth: u32) {
    let says = |cseq: u32, shown: &str| {
        let branch = format!("r{cseq}");
        let text = request("REGISTER", "r", cseq, &branch, shown);
        text.replace("To: <sip:ivr@192.0.2.1>", "To: <sip:alice@example.com>")
    };
    world.write(line, &says(2 * nth, ""));
    assert_eq!(world.pass(50 * MS), "401 REGISTER");
    let shown = answer(last(world), "REGISTER", USERS[0]);
    world.write(line, &says(2 * nth + 1, &shown));
}

/// The phone registers with the first node, and calls by the same connection: what it hears.
fn calls(world: &mut World, extra: &str) -> (Line, String) {
    let mut line = world.connect(0, 1);
    register(world, &mut line, 1);
    assert_eq!(world.pass(100 * MS), "200 REGISTER");
    world.write(&mut line, &invite(extra));
    let told = world.pass(100 * MS);
    (line, told)
}

/// The same until the call stands.
fn talks(world: &mut World, extra: &str) -> Line {
    let (mut line, told) = calls(world, extra);
    assert_eq!(told, "200 INVITE");
    let tag = format!("To-tag: {}\n", world.tag());
    world.write(&mut line, &request("ACK", "c1", 1, "a", &tag));
    line
}

/// The connection ends, with its node if that `dies`.
fn cut(world: &mut World, line: &Line, dies: bool) {
    if dies {
        world.kill(0);
        world.declare_down(0);
    } else {
        world.hang_up_line(line);
    }
}

fn last(world: &World) -> &Message {
    &world.sent.last().expect("something was said").message
}

fn invite(extra: &str) -> String {
    let text = request("INVITE", "c1", 1, "i", extra);
    text.replace("From: <sip:a@192.0.2.9>", "From: <sip:alice@example.com>")
}

/// What the phone answers to the request that it has just got.
fn accept(world: &World) -> String {
    let asked = last(world);
    let copied = ["Via", "From", "To", "Call-ID", "CSeq"];
    let copied = copied.map(|name| format!("{name}: {}\n", asked.header_named(name).unwrap()));
    let contact = "Contact: <sip:a@192.0.2.9:5070>\n";
    format!(
        "SIP/2.0 200 OK\n{}{contact}Content-Length: 0\n\n",
        copied.concat()
    )
}

#[test]
fn a_call_goes_on_by_the_connection_that_its_phone_registers_by() {
    for dies in [true, false] {
        let mut world = World::early(4);
        let line = talks(&mut world, "X-Hang-Up: 20000\nAllow: UPDATE, BYE\n");
        world.pass(5 * SECOND);
        cut(&mut world, &line, dies);
        assert_eq!(world.pass(5 * SECOND), "", "there is nobody");

        let mut line = world.connect(1, 2);
        register(&mut world, &mut line, 2);
        let told = world.pass(3 * SECOND);
        assert_eq!(told, "200 REGISTER, UPDATE", "it is told where its call is");
        let says = accept(&world);
        world.write(&mut line, &says);
        assert_eq!(world.pass(20 * SECOND), "BYE", "{dies}");
        let says = accept(&world);
        world.write(&mut line, &says);
        assert_eq!(world.pass(40 * SECOND), "");
        assert!(world.owners().is_empty());
    }
}

#[test]
fn a_caller_hears_the_answer_by_the_connection_that_he_is_back_by() {
    for dies in [true, false] {
        let mut world = World::early(4);
        let (line, told) = calls(&mut world, "X-Ring: 8000\n");
        assert_eq!(told, "180 INVITE");
        cut(&mut world, &line, dies);
        world.pass(2 * SECOND);
        let mut line = world.connect(1, 2);
        register(&mut world, &mut line, 2);
        assert_eq!(world.pass(3 * SECOND), "200 REGISTER");
        let told = world.pass(8 * SECOND);
        assert!(told.starts_with("200 INVITE"), "{dies}: {told}");
    }
}

/// An address moves sooner than its member is given up.
#[test]
fn a_phone_that_is_wanted_is_woken_when_its_member_is_silent() {
    let mut world = World::new(3, &Replication::default(), |_, meta| {
        meta.sip.push(format!("tcp://{}", address(0)).into());
    });
    let line = talks(&mut world, "Allow: UPDATE, BYE\n");
    let located = sealer().open_tag(b"c1", &world.tag());
    world.pass(SECOND);
    assert!(world.woken.is_empty());
    world.kill(0);
    let key = located.expect("our own tag").call;
    world.signal_call(2, key, "done 9 SIP/2.0 200 OK");
    world.pass(SECOND);
    assert!(world.woken.contains(&(1, line.flow)));
}

#[test]
fn a_phone_in_a_silent_call_is_woken_when_the_address_has_moved() {
    let mut world = World::new(3, &Replication::default(), |_, meta| {
        meta.sip.insert(1, format!("tcp://{}", address(0)).into());
    });
    let line = talks(&mut world, "Allow: UPDATE, BYE\n");
    world.give(1, Input::Arrived(1));
    world.pass(40 * SECOND);
    assert_eq!(world.owners(), [0], "who is heard keeps his calls");
    world.kill(0);
    world.pass(SECOND);
    assert!(world.woken.is_empty());
    world.give(1, Input::Arrived(1));
    world.pass(500 * MS);
    assert!(world.woken.contains(&(1, line.flow)));
}

/// Its call has not lost its owner, and nobody has anything to say in it. That takes one
/// `silence_ms`, not one at the edge and another at the owner; also where the call is at rest with
/// an owner that is known by the same address.
#[test]
fn a_phone_is_woken_when_the_address_has_moved_from_edge_to_edge() {
    for step in 0..10 {
        let (phase, known_by_it) = (step * 25 * MS, if step < 5 { 2 } else { 4 });
        let mut world = World::new(4, &Replication::default(), |at, meta| {
            if at < 2 {
                meta.role = Role::Edge;
            }
            if at < known_by_it {
                meta.sip.insert(1, format!("tcp://{}", address(0)).into());
            }
        });
        let line = talks(&mut world, "Allow: UPDATE, BYE\n");
        world.pass(40 * SECOND + phase);
        world.kill(0);
        world.give(1, Input::Arrived(1));
        world.pass(70 * MS);
        assert!(world.woken.contains(&(1, line.flow)), "{phase:?}");
    }
}

/// Phones are quicker than membership: one is back before anybody knows that its member has died.
#[test]
fn a_phone_that_is_back_at_once_finds_its_call_too() {
    let mut world = World::early(4);
    talks(&mut world, "Allow: UPDATE, BYE\n");
    world.pass(100 * MS);
    world.kill(0);
    world.pass(50 * MS);
    let mut line = world.connect(1, 2);
    register(&mut world, &mut line, 2);
    assert_eq!(world.pass(500 * MS), "200 REGISTER, UPDATE");
}

#[test]
fn a_bye_waits_for_a_minute_and_a_half_and_no_longer() {
    for (away, told) in [(90, "200 REGISTER, BYE"), (140, "200 REGISTER")] {
        for dies in [true, false] {
            let mut world = World::early(4);
            let line = talks(&mut world, "X-Hang-Up: 3000\n");
            world.pass(SECOND);
            cut(&mut world, &line, dies);
            assert_eq!(world.pass(away * SECOND), "");
            let mut line = world.connect(1, 2);
            register(&mut world, &mut line, 2);
            assert_eq!(world.pass(300 * MS), told);
        }
    }
}

/// A browser asks for 90 s, and takes half a minute to notice a machine's death.
#[test]
fn a_phone_that_is_away_has_the_whole_of_its_session() {
    for (away, told) in [(40, "200 REGISTER, UPDATE"), (50, "BYE")] {
        let mut world = World::early(4);
        let line = talks(&mut world, "Session-Expires: 90\nAllow: UPDATE, BYE\n");
        world.pass(43 * SECOND);
        cut(&mut world, &line, true);
        world.pass(away * SECOND);
        let mut line = world.connect(1, 2);
        register(&mut world, &mut line, 2);
        let said = world.pass(300 * MS);
        assert!(said.ends_with(told), "{away}: {said}");
    }
}

/// A way leads to where it said it was, and it is back after a minute only.
#[test]
fn a_phone_that_is_away_for_long_finds_its_call_too() {
    let mut world = super::lines::world();
    talks(&mut world, "Allow: UPDATE, BYE\n");
    world.pass(100 * MS);
    world.kill(0);
    world.declare_down(0);
    assert_eq!(world.pass(60 * SECOND), "");
    let mut line = world.connect(1, 2);
    register(&mut world, &mut line, 2);
    assert_eq!(world.pass(3 * SECOND), "200 REGISTER, UPDATE");
}

/// The phone has another address, and nothing ends the connection that it had (F3.2).
#[test]
fn a_connection_that_its_phone_has_left_is_closed() {
    for node in 0..4 {
        let mut world = World::early(4);
        let (old, _) = calls(&mut world, "X-Ring: 3000\n");
        let mut line = world.connect(node, 2);
        register(&mut world, &mut line, 2);
        assert_eq!(world.pass(3 * SECOND), "200 REGISTER, 200 INVITE");
        assert_eq!(world.sent.last().unwrap().line, Some(line.flow));
        assert_eq!(world.closed, [old.flow]);
    }
}

/// Strangers of one address take turns, and an office has more phones than that (F9).
#[test]
fn who_has_registered_is_no_stranger_and_who_only_says_200_is() {
    let mut world = World::early(1);
    let mut line = world.connect(0, 1);
    let unasked = invite("").replace("INVITE sip:ivr@192.0.2.1 SIP/2.0", "SIP/2.0 200 OK");
    register(&mut world, &mut line, 1);
    world.pass(100 * MS);
    let mut stranger = world.connect(0, 2);
    world.write(&mut stranger, &unasked);
    assert_eq!(world.known, [line.flow]);
}

/// The sum of something that living nodes count.
fn counted(world: &mut World, what: impl Fn(&FlowSummary) -> u64) -> u64 {
    let living: Vec<usize> = (0..4).filter(|node| world.is_up(*node)).collect();
    living
        .into_iter()
        .map(|node| what(&world.summary(node).flows))
        .sum()
}

#[test]
fn a_bye_that_the_connection_has_eaten_is_found_out() {
    for dies in [true, false] {
        let mut world = World::early(4);
        let line = talks(&mut world, "Allow: UPDATE, BYE\n");
        world.pass(60 * SECOND);
        cut(&mut world, &line, dies);
        world.pass(5 * SECOND);
        assert_eq!(counted(&mut world, |flows| flows.legs_unreachable), 1);
        let mut line = world.connect(1, 2);
        register(&mut world, &mut line, 2);
        assert_eq!(world.pass(500 * MS), "200 REGISTER, UPDATE");
        let says = accept(&world).replace("200 OK", "481 Gone");
        world.write(&mut line, &says);
        assert_eq!(world.pass(100 * MS), "BYE");
        assert_eq!(counted(&mut world, |flows| flows.hung_up_unheard_total), 1);
        assert_eq!(counted(&mut world, |flows| flows.legs_unreachable), 0);
        let away = counted(&mut world, |flows| flows.repair.sum);
        assert!((3_000_000..6_000_000).contains(&away), "{away}");
    }
}

/// What must not be heard twice waits too, if it is sure that it was not heard once (F5.2).
#[test]
fn what_was_asked_of_a_phone_that_was_away_reaches_it() {
    for (method, known) in [("REFER", true), ("REFER", false), ("INFO", true)] {
        let mut world = World::early(4);
        talks(&mut world, "");
        let key = sealer().open_tag(b"c1", &world.tag()).expect("ours").call;
        world.pass(SECOND);
        world.kill(0);
        if known {
            world.declare_down(0);
        }
        world.signal_call(2, key, method);
        assert_eq!(world.pass(2 * SECOND), "");
        let mut line = world.connect(1, 2);
        register(&mut world, &mut line, 2);
        assert_eq!(world.pass(150 * MS), format!("200 REGISTER, {method}"));
    }
}

/// A node that was started anew gives the numbers of its connections to other phones.
#[test]
fn nothing_is_said_to_who_has_the_number_of_an_earlier_connection() {
    let mut world = World::early(1);
    let line = world.connect(0, 1);
    let mut flow = line.flow.clone();
    Arc::make_mut(flow.connection.as_mut().unwrap()).life.boot += 1;
    let bytes = request("INFO", "c", 1, "x", "").replace('\n', "\r\n");
    for (flow, said) in [(flow, ""), (line.flow, "INFO")] {
        let bytes = bytes.clone().into();
        world.give(0, Input::Leaving { flow, bytes });
        assert_eq!(world.pass(MS), said);
    }
}

/// A member that was taken for dead goes on in another life, with the connections that it has.
#[test]
fn a_connection_outlives_a_false_alarm() {
    let mut world = World::early(1);
    let mut line = world.connect(0, 1);
    Arc::make_mut(line.flow.connection.as_mut().unwrap())
        .life
        .number -= 1;
    register(&mut world, &mut line, 1);
    assert_eq!(world.pass(100 * MS), "200 REGISTER");
    let request = Ask::Users(
        UserFilter {
            limit: 1,
            ..UserFilter::default()
        }
        .into(),
    );
    world.give(0, Input::Ask { ask: 1, request });
    let Some(Answer::Users(users)) = world.answers.pop_back() else {
        panic!("no answer");
    };
    assert!(users[0].phones[0].is_there);
}

/// Linphone does not say again an ACK that its connection has eaten; PJSIP has given up a call that
/// rang. Both are silent at our 200, and are asked.
#[test]
fn who_comes_back_and_sends_no_ack_is_asked() {
    for (rings, status, then) in [
        ("", "200", ""),
        ("", "481", "BYE"),
        ("X-Ring: 4300\n", "481", "BYE"),
    ] {
        let mut world = World::early(4);
        let (line, _) = calls(&mut world, &format!("{rings}Allow: UPDATE, BYE\n"));
        cut(&mut world, &line, false);
        world.pass(4 * SECOND);
        let mut line = world.connect(0, 2);
        register(&mut world, &mut line, 2);
        assert_eq!(world.pass(300 * MS), "200 REGISTER, 200 INVITE");
        let told = world.pass(2 * SECOND);
        assert!(told.ends_with("UPDATE"), "{told}");
        let says = accept(&world).replace("200 OK", &format!("{status} So"));
        world.write(&mut line, &says);
        assert_eq!(world.pass(100 * MS), then);
        assert_eq!(world.pass(40 * SECOND), "");
    }
}
