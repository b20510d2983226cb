//! A UA that re-registers after losing its connection is reattached to its calls (FLOWS.md F4.2,
//! F5). The connection is lost with or without its member.

use std::sync::Arc;

use callring_proto::cluster::view::Role;
use callring_proto::io::Input;
use callring_testkit::{
    MS, Request, SECOND, USERS, UaConnection, World, Zone, address, authorization, request,
};

/// Sends the UA's `nth` registration on this connection.
fn register(world: &mut World, conn: &mut UaConnection, nth: u32) {
    let build = |cseq: u32, credentials: &str| {
        let branch = format!("r{cseq}");
        let text = request("REGISTER", "r", cseq, &branch, credentials);
        text.to("<sip:alice@example.com>")
    };
    conn.write(world, build(2 * nth, ""));
    assert_eq!(world.advance(50 * MS), "401 REGISTER");
    let credentials = authorization(world.last(), "REGISTER", USERS[0]);
    conn.write(world, build(2 * nth + 1, &credentials));
}

/// Registers at node 0 and calls on the same connection. Returns it and the responses.
fn place_call(world: &mut World, extra: &str) -> (UaConnection, String) {
    let mut conn = UaConnection::tcp(world, 0, 1);
    register(world, &mut conn, 1);
    assert_eq!(world.advance(100 * MS), "200 REGISTER");
    conn.write(world, invite(extra));
    let output = world.advance(100 * MS);
    (conn, output)
}

/// Registers at node 0 and establishes a call.
fn establish(world: &mut World, extra: &str) -> UaConnection {
    let (mut conn, output) = place_call(world, extra);
    assert_eq!(output, "200 INVITE");
    let tag = world.tag_line();
    conn.write(world, request("ACK", "c1", 1, "a", &tag));
    conn
}

/// Closes the connection, or kills its node if `dies`.
fn cut(world: &mut World, conn: &UaConnection, dies: bool) {
    if dies {
        world.remove(0);
    } else {
        conn.close(world);
    }
}

/// Registers again on a new connection to `node`.
fn reconnect(world: &mut World, node: usize) -> UaConnection {
    let mut conn = UaConnection::tcp(world, node, 2);
    register(world, &mut conn, 2);
    conn
}

fn invite(extra: &str) -> Request {
    request("INVITE", "c1", 1, "i", extra).from("<sip:alice@example.com>")
}

const CONTACT: &str = "Contact: <sip:a@192.0.2.9:5070>";

#[test]
fn call_follows_reregistered_connection() {
    for dies in [true, false] {
        let mut world = World::early(4);
        let conn = establish(&mut world, "X-Hang-Up: 20000\nAllow: UPDATE, BYE\n");
        world.advance(5 * SECOND);
        cut(&mut world, &conn, dies);
        assert_eq!(world.advance(5 * SECOND), "", "no connection");

        let mut conn = reconnect(&mut world, 1);
        let output = world.advance(3 * SECOND);
        assert_eq!(output, "200 REGISTER, UPDATE", "a target refresh");
        conn.respond(&mut world, 200, CONTACT);
        assert_eq!(world.advance(20 * SECOND), "BYE", "{dies}");
        conn.respond(&mut world, 200, CONTACT);
        assert_eq!(world.advance(40 * SECOND), "");
        assert!(world.owners().is_empty());
    }
}

/// The UA would accept an UPDATE before its 2xx, and then ignore the only ACK (SIP.md S4).
#[test]
fn reinvite_on_a_lost_connection_is_acknowledged_behind_a_shared_address() {
    let mut world = World::early(3);
    let mut conn = establish(&mut world, "Allow: INVITE, UPDATE, BYE\n");
    let key = world.key_of("c1");
    world.signal_call(0, key, "INVITE a=sendonly");
    assert_eq!(world.advance(100 * MS), "INVITE");
    let lost = world.last().cseq_number();
    conn.respond(&mut world, 100, "");
    cut(&mut world, &conn, true);
    world.advance(5 * SECOND);
    let mut conn = reconnect(&mut world, 1);
    for status in [500, 200] {
        let output = world.advance(3 * SECOND);
        assert!(output.ends_with("INVITE"), "{output}");
        assert!(world.last().cseq_number() > lost);
        let before = world.sent.len();
        conn.respond(&mut world, status, &format!("Retry-After: 1\n{CONTACT}"));
        assert_eq!(world.advance(100 * MS), "ACK, ACK");
        let mut acks = world.sent[before..].iter();
        assert!(acks.any(|ack| ack.message.cseq_number() == lost));
    }
}

/// The shard of a connection redelivers a ringing INVITE until it has stepped aside itself, which
/// can be later than the shard of the call.
#[test]
fn member_that_steps_aside_rejects_a_new_invite_but_not_a_ringing_one() {
    const RING: &str = "X-Ring: 8000\n";
    let mut world = World::early(3);
    let (mut conn, output) = place_call(&mut world, RING);
    assert_eq!(output, "180 INVITE");
    world.cut_off(&[0]);
    world.advance(2 * SECOND);
    assert!(world.shards(0)[0].is_cut_off());

    conn.write(&mut world, invite(RING));
    assert_eq!(world.advance(10 * MS), "");
    conn.write(&mut world, request("INVITE", "new", 1, "new", ""));
    assert_eq!(world.advance(10 * MS), "503 INVITE");
}

#[test]
fn caller_gets_200_on_new_connection() {
    for dies in [true, false] {
        let mut world = World::early(4);
        let (conn, output) = place_call(&mut world, "X-Ring: 8000\n");
        assert_eq!(output, "180 INVITE");
        cut(&mut world, &conn, dies);
        world.advance(2 * SECOND);
        reconnect(&mut world, 1);
        assert_eq!(world.advance(3 * SECOND), "200 REGISTER");
        let output = world.advance(8 * SECOND);
        assert!(output.starts_with("200 INVITE"), "{dies}: {output}");
    }
}

/// A virtual address moves before its member is declared down.
#[test]
fn needed_flow_is_reset_when_its_member_is_silent() {
    let mut world = World::with_metadata(3, |_, meta| {
        meta.sip.push(format!("tcp://{}", address(0)).into());
    });
    let conn = establish(&mut world, "Allow: UPDATE, BYE\n");
    let key = world.key_of("c1");
    world.advance(SECOND);
    assert!(world.resets.is_empty());
    world.kill(0);
    world.signal_call(2, key, "done 9 SIP/2.0 200 OK");
    world.advance(SECOND);
    assert!(world.resets.contains(&(1, conn.flow)));
}

#[test]
fn idle_flow_is_reset_when_address_moves() {
    let mut world = World::with_metadata(3, |_, meta| {
        meta.sip.insert(1, format!("tcp://{}", address(0)).into());
    });
    let conn = establish(&mut world, "Allow: UPDATE, BYE\n");
    world.input(1, Input::VirtualIpAcquired(1));
    world.advance(40 * SECOND);
    assert_eq!(world.owners(), [0], "a live owner keeps its calls");
    world.kill(0);
    // All of this happens before the silence alone would start the takeover.
    world.advance(250 * MS);
    assert!(world.resets.is_empty());
    world.input(1, Input::VirtualIpAcquired(1));
    world.advance(500 * MS);
    assert!(world.resets.contains(&(1, conn.flow)));
}

/// The call keeps its owner and is idle. Detection takes one `silence_ms`, not one at the edge plus
/// one at the owner, even for a hibernated call whose owner advertises the same address.
#[test]
fn flow_is_reset_when_address_moves_between_edges() {
    for step in 0..10 {
        let (phase, known_by_it) = (step * 25 * MS, if step < 5 { 2 } else { 4 });
        let mut world = World::with_metadata(4, |at, meta| {
            if at < 2 {
                meta.role = Role::Edge;
            }
            if at < known_by_it {
                meta.sip.insert(1, format!("tcp://{}", address(0)).into());
            }
        });
        let conn = establish(&mut world, "Allow: UPDATE, BYE\n");
        world.advance(40 * SECOND + phase);
        world.kill(0);
        world.input(1, Input::VirtualIpAcquired(1));
        world.advance(70 * MS);
        assert!(world.resets.contains(&(1, conn.flow)), "{phase:?}");
    }
}

/// The UA reconnects before membership has detected the failure.
#[test]
fn immediate_reconnect_finds_call() {
    let mut world = World::early(4);
    establish(&mut world, "Allow: UPDATE, BYE\n");
    world.advance(100 * MS);
    world.kill(0);
    world.advance(50 * MS);
    reconnect(&mut world, 1);
    assert_eq!(world.advance(500 * MS), "200 REGISTER, UPDATE");
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn a_bye_waits_for_a_minute_and_a_half_and_no_longer() {
    for (away, output) in [(90, "200 REGISTER, BYE"), (140, "200 REGISTER")] {
        for dies in [true, false] {
            let mut world = World::early(4);
            let conn = establish(&mut world, "X-Hang-Up: 3000\n");
            world.advance(SECOND);
            cut(&mut world, &conn, dies);
            assert_eq!(world.advance(away * SECOND), "");
            reconnect(&mut world, 1);
            assert_eq!(world.advance(300 * MS), output);
        }
    }
}

/// A browser requests 90 s, and takes half a minute to notice a dead machine.
#[test]
fn disconnected_ua_gets_full_session_interval() {
    for (away, output) in [(40, "200 REGISTER, UPDATE"), (50, "BYE")] {
        let mut world = World::early(4);
        let conn = establish(&mut world, "Session-Expires: 90\nAllow: UPDATE, BYE\n");
        world.advance(43 * SECOND);
        cut(&mut world, &conn, true);
        world.advance(away * SECOND);
        reconnect(&mut world, 1);
        let sent = world.advance(300 * MS);
        assert!(sent.ends_with(output), "{away}: {sent}");
    }
}

/// An outbound flow to the UA's Contact exists, and the UA returns only after a minute.
#[test]
fn late_reconnect_finds_call() {
    let mut world = super::outbound::world();
    establish(&mut world, "Allow: UPDATE, BYE\n");
    world.advance(100 * MS);
    world.remove(0);
    assert_eq!(world.advance(60 * SECOND), "");
    reconnect(&mut world, 1);
    assert_eq!(world.advance(3 * SECOND), "200 REGISTER, UPDATE");
}

/// Linphone's Contact is its public GRUU, whose domain resolves to the cluster. The other Contacts
/// are a listener, and a name that resolves to one.
#[test]
fn request_waits_for_a_ua_whose_contact_names_the_cluster() {
    for contact in [
        "<sip:alice@example.com;gr=urn:uuid:1>",
        "<sip:alice@EXAMPLE.com.;transport=tcp>",
        "<sip:alice@n1.example:5061;transport=tcp>",
        "<sip:alice@alias.example>",
    ] {
        let mut world = super::outbound::world();
        let zone = "example.com A 192.0.2.77\nn1.example A 192.0.2.77\nalias.example A 192.0.2.101";
        world.zone = Zone::new(zone);
        let mut conn = UaConnection::tcp(&mut world, 0, 1);
        register(&mut world, &mut conn, 1);
        world.advance(100 * MS);
        conn.write(&mut world, invite("").contact(contact));
        assert_eq!(world.advance(100 * MS), "200 INVITE");
        let (tag, key) = (world.tag_line(), world.key_of("c1"));
        conn.write(&mut world, request("ACK", "c1", 1, "a", &tag));
        world.advance(SECOND);
        world.remove(0);
        world.signal_call(2, key, "INFO");
        assert_eq!(world.advance(10 * SECOND), "", "{contact}");
        assert_eq!(world.opened, [], "{contact}");
        let conn = reconnect(&mut world, 1);
        assert_eq!(world.advance(150 * MS), "200 REGISTER, INFO", "{contact}");
        assert_eq!(world.last_sent().conn, Some(conn.flow));
    }
}

/// The UA has a new address, and nothing closes its old connection (FLOWS.md F3.2).
#[test]
fn replaced_connection_is_closed() {
    for node in 0..4 {
        let mut world = World::early(4);
        let (old, _) = place_call(&mut world, "X-Ring: 3000\n");
        let conn = reconnect(&mut world, node);
        assert_eq!(world.advance(3 * SECOND), "200 REGISTER, 200 INVITE");
        assert_eq!(world.last_sent().conn, Some(conn.flow));
        assert_eq!(world.closed, [old.flow]);
    }
}

/// Unauthenticated connections share a per-address limit, which an office would exceed (FLOWS.md
/// F9).
#[test]
fn registration_authenticates_connection_but_stray_200_does_not() {
    let mut world = World::early(1);
    let mut conn = UaConnection::tcp(&mut world, 0, 1);
    let stray = invite("")
        .to_string()
        .replace("INVITE sip:ivr@192.0.2.1 SIP/2.0", "SIP/2.0 200 OK");
    register(&mut world, &mut conn, 1);
    world.advance(100 * MS);
    let mut other = UaConnection::tcp(&mut world, 0, 2);
    other.write(&mut world, stray);
    assert_eq!(world.authenticated, [conn.flow]);
}

#[test]
fn lost_bye_is_detected_by_refresh() {
    for dies in [true, false] {
        let mut world = World::early(4);
        let conn = establish(&mut world, "Allow: UPDATE, BYE\n");
        world.advance(60 * SECOND);
        cut(&mut world, &conn, dies);
        world.advance(5 * SECOND);
        assert_eq!(world.total(|it| it.flows.legs_unreachable), 1);
        let mut conn = reconnect(&mut world, 1);
        assert_eq!(world.advance(500 * MS), "200 REGISTER, UPDATE");
        conn.respond(&mut world, 481, CONTACT);
        assert_eq!(world.advance(100 * MS), "BYE");
        assert_eq!(world.total(|it| it.flows.disconnected_hangups_total), 1);
        assert_eq!(world.total(|it| it.flows.legs_unreachable), 0);
        let away = world.total(|it| it.flows.repair.sum);
        assert!((3_000_000..6_000_000).contains(&away), "{away}");
    }
}

/// A non-idempotent request also waits if it is known not to have been delivered (FLOWS.md F5.2).
#[test]
fn undelivered_request_is_sent_after_reconnect() {
    for (method, known) in [("REFER", true), ("REFER", false), ("INFO", true)] {
        let mut world = World::early(4);
        establish(&mut world, "");
        let key = world.key_of("c1");
        world.advance(SECOND);
        world.kill(0);
        if known {
            world.declare_down(0);
        }
        world.signal_call(2, key, method);
        assert_eq!(world.advance(2 * SECOND), "");
        reconnect(&mut world, 1);
        assert_eq!(world.advance(150 * MS), format!("200 REGISTER, {method}"));
    }
}

/// A restarted node reuses connection numbers for other UAs.
#[test]
fn flow_of_earlier_incarnation_is_not_reused() {
    let mut world = World::early(1);
    let conn = UaConnection::tcp(&mut world, 0, 1);
    let mut flow = conn.flow.clone();
    Arc::make_mut(flow.connection.as_mut().unwrap())
        .incarnation
        .boot += 1;
    let bytes = request("INFO", "c", 1, "x", "").bytes();
    for (flow, sent) in [(flow, ""), (conn.flow, "INFO")] {
        let bytes = bytes.clone();
        world.input(0, Input::SendOnConnection { flow, bytes });
        assert_eq!(world.advance(MS), sent);
    }
}

/// A member wrongly declared down continues in a new incarnation and keeps its connections.
#[test]
fn a_connection_outlives_a_false_alarm() {
    let mut world = World::early(1);
    let mut conn = UaConnection::tcp(&mut world, 0, 1);
    let connection = Arc::make_mut(conn.flow.connection.as_mut().unwrap());
    connection.incarnation.number -= 1;
    register(&mut world, &mut conn, 1);
    assert_eq!(world.advance(100 * MS), "200 REGISTER");
    assert!(super::registrar::users(&mut world, 0)[0].bindings[0].is_reachable);
}

/// Linphone does not retransmit an ACK lost with its connection, and PJSIP abandons a ringing call.
/// Both ignore our 200, so they are probed.
#[test]
fn reconnected_ua_without_ack_is_probed() {
    for (rings, status, then) in [
        ("", 200, ""),
        ("", 481, "BYE"),
        ("X-Ring: 4300\n", 481, "BYE"),
    ] {
        let mut world = World::early(4);
        let (conn, _) = place_call(&mut world, &format!("{rings}Allow: UPDATE, BYE\n"));
        cut(&mut world, &conn, false);
        world.advance(4 * SECOND);
        let mut conn = reconnect(&mut world, 0);
        assert_eq!(world.advance(300 * MS), "200 REGISTER, 200 INVITE");
        let output = world.advance(2 * SECOND);
        assert!(output.ends_with("UPDATE"), "{output}");
        conn.respond(&mut world, status, CONTACT);
        assert_eq!(world.advance(100 * MS), then);
        assert_eq!(world.advance(40 * SECOND), "");
    }
}

/// A caller that is no peer must not choose where a node connects to (FLOWS.md F6.5).
#[test]
fn host_name_in_contact_must_resolve_to_the_source() {
    for (zone, is_reached) in [
        ("ua.example A 192.0.2.9", true),
        ("ua.example A 192.0.2.66", false),
        ("ua.example A 192.0.2.66\nua.example A 192.0.2.9", true),
    ] {
        let mut world = super::outbound::world();
        world.zone = Zone::new(zone);
        let mut conn = UaConnection::tcp(&mut world, 0, 1);
        let invite = request("INVITE", "c1", 1, "i", "X-Hang-Up: 3000\n");
        conn.write(
            &mut world,
            invite.contact("<sip:a@ua.example:5999;transport=tcp>"),
        );
        assert_eq!(world.advance(100 * MS), "200 INVITE");
        let tag = world.tag_line();
        conn.write(&mut world, request("ACK", "c1", 1, "a", &tag));
        conn.close(&mut world);
        let sent = world.advance(4 * SECOND);
        assert_eq!(sent.contains("BYE"), is_reached, "{zone}: {sent}");
        let opened = world.opened.iter().map(|flow| flow.remote);
        for to in opened.chain(world.sent.iter().map(|sent| sent.to)) {
            assert_eq!(to.ip().to_string(), "192.0.2.9", "{zone}");
        }
    }
}
