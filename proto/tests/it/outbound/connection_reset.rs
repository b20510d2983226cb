//! A caller whose connection ends before the answer gets its responses on a new one (FLOWS.md
//! F5.3).

use callring_proto::io::{FlowEnd, Input};
use callring_testkit::{CALLER, MS, OFFER, SECOND, UaConnection, World, request};

use super::trunk::{cluster, reply};

/// A ringing call from a peer whose source, Via and Contact have three different ports.
fn ringing() -> (World, UaConnection) {
    let mut world = cluster(&["sip:b@192.0.2.21"], |_| {});
    let mut conn = UaConnection::tcp(&mut world, 0, 1);
    let invite = request("INVITE", "a", 1, "i", "").sent_by("sbc.example:5062");
    conn.write(
        &mut world,
        invite
            .contact("<sip:a@192.0.2.9:5064;transport=tcp>")
            .sdp(OFFER),
    );
    world.advance(20 * MS);
    reply(&mut world, "INVITE", 180, "");
    (world, conn)
}

/// Fails each new connection to the caller for this many seconds.
fn refuse_connections(world: &mut World, seconds: u32) {
    for _ in 0..seconds * 10 {
        if world.advance(100 * MS).contains("180 INVITE") {
            let flow = world.latest("180 INVITE").conn.unwrap();
            let cause = FlowEnd::ConnectFailed;
            world.input(0, Input::ConnectionClosed { flow, cause });
        }
    }
}

#[test]
fn final_response_goes_to_the_port_in_via() {
    for status in [200, 486] {
        let (mut world, conn) = ringing();
        conn.close(&mut world);
        assert_eq!(world.advance(30 * SECOND), "180 INVITE");
        let sent = reply(&mut world, "INVITE", status, "");
        assert_eq!(sent, [format!("{status} INVITE to 192.0.2.9:5062 by tcp")]);
    }
}

#[test]
fn final_response_that_crossed_the_reset_is_repeated() {
    for status in [200, 486] {
        let (mut world, conn) = ringing();
        reply(&mut world, "INVITE", status, "");
        conn.close(&mut world);
        world.advance(2 * SECOND);
        assert_eq!(world.latest(&format!("{status} INVITE")).to.port(), 5062);
    }
}

#[test]
fn successor_responds_over_its_own_connection() {
    for reset_before in [false, true] {
        let (mut world, conn) = ringing();
        if reset_before {
            conn.close(&mut world);
            reply(&mut world, "INVITE", 183, "");
        }
        world.remove(0);
        world.advance(SECOND);
        reply(&mut world, "CANCEL", 200, "");
        reply(&mut world, "INVITE", 180, "");
        world.advance(20 * SECOND);
        let sent = reply(&mut world, "INVITE", 200, "");
        assert_eq!(sent, ["200 INVITE to 192.0.2.9:5062 by tcp"]);
    }
}

#[test]
fn call_is_cancelled_if_the_caller_does_not_listen() {
    let (mut world, conn) = ringing();
    conn.close(&mut world);
    for (seconds, cancelled) in [(9, false), (2, true)] {
        refuse_connections(&mut world, seconds);
        assert_eq!(world.labels().contains(&"CANCEL".to_owned()), cancelled);
    }
}

#[test]
fn request_on_a_new_connection_redirects_the_responses() {
    let (mut world, conn) = ringing();
    conn.close(&mut world);
    refuse_connections(&mut world, 2);
    let update = request("UPDATE", "a", 2, "u", &world.tag_line());
    UaConnection::tcp(&mut world, 0, 2).write(&mut world, update);
    world.advance(20 * MS);
    reply(&mut world, "INVITE", 200, "");
    assert_eq!(world.latest("200 INVITE").to.to_string(), CALLER);
}

#[test]
fn callee_may_answer_over_a_connection_of_its_own() {
    let mut world = super::world();
    super::call(&mut world, "sip:b@192.0.2.9;transport=tcp");
    reply(&mut world, "INVITE", 180, "");
    let flow = world.latest("INVITE").conn.unwrap();
    let cause = FlowEnd::Broken;
    world.input(0, Input::ConnectionClosed { flow, cause });
    assert_eq!(world.advance(15 * SECOND), "");
    UaConnection::tcp(&mut world, 0, 1).respond(&mut world, 200, "To-tag: b");
    assert_eq!(world.advance(20 * MS), "ACK, 200 INVITE");
}
