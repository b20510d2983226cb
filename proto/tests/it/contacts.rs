//! In-dialog requests use the address and transport in the peer's Contact, and fall back to the
//! previous flow if that fails. This also applies after the peer's own connection is lost (RFC 3261
//! 12.2.1.1, FLOWS.md F4.3).

mod credentials;
mod own_addresses;

use callring_proto::base::flow::{TlsIdentity, Transport};
use callring_proto::io::FlowEnd;
use callring_proto::sip::Method;
use callring_testkit::{CALLER, MS, Request, UaConnection, World, request};

use super::outbound::{call, caller_hangs_up, end_flow, last_request, sent_since, world};

/// The Contact names a different address or transport from the INVITE's (RFC 3261 12.2.1.1, RFC
/// 3263 4).
#[test]
fn callee_is_reached_at_its_contact() {
    let (udp, tcp) = ("sip:b@192.0.2.20", "sip:b@192.0.2.20;transport=tcp");
    let (moved, stays) = ("192.0.2.30:5070", "192.0.2.20:5060");
    for (dialled, contact, address, by) in [
        (udp, "192.0.2.30:5070;transport=tcp", moved, "tcp"),
        (udp, "192.0.2.30:5070;transport=udp", moved, "udp"),
        (tcp, "192.0.2.30:5070;transport=tcp", moved, "tcp"),
        (tcp, "192.0.2.30:5070", moved, "udp"),
        (tcp, "192.0.2.20", stays, "tcp"),
        // An IP address cannot be verified for TLS, and WebSockets are never opened.
        (udp, "192.0.2.30;transport=tls", stays, "udp"),
        (tcp, "192.0.2.30;transport=ws", stays, "tcp"),
    ] {
        let (mut world, to) = (world(), format!("{address} by {by}"));
        call(&mut world, dialled);
        let sent = callee_responds(&mut world, 200, &format!("sip:b@{contact}"));
        assert_eq!(sent[1..], [format!("ACK to {to}")], "{dialled}, {contact}");
        let sent = caller_hangs_up(&mut world);
        assert!(
            sent.contains(&format!("BYE to {to}")),
            "{contact}: {sent:?}"
        );
    }
}

/// Responds to our latest INVITE on its flow, and returns what the nodes send.
fn callee_responds(world: &mut World, status: u16, contact: &str) -> Vec<String> {
    let (before, extra) = (
        world.sent.len(),
        format!("To-tag: peer\nContact: <{contact}>"),
    );
    world.respond_on_flow(&world.latest("INVITE"), status, &extra, "v=0\r\n");
    sent_since(world, before, 50)
}

const CALLEE: &str = "sip:b@192.0.2.20:5060";

/// Places a call over a connection, which is bridged to the callee.
fn call_in(world: &mut World, conn: &mut UaConnection, contact: &str) {
    let invite = request("INVITE", "a", 1, "i", &format!("X-Dial: {CALLEE}\n"));
    conn.write(world, invite.contact(&format!("<{contact}>")));
    world.advance(50 * MS);
}

/// Sends the callee's BYE and returns what the nodes send.
fn callee_hangs_up(world: &mut World) -> Vec<String> {
    let mut requests = world.sent.iter().map(|sent| &sent.message);
    let invite = requests
        .find(|message| message.is_request())
        .expect("an INVITE");
    let bye = Request::from_callee("192.0.2.20:5060", invite, "BYE", 7);
    let before = world.sent.len();
    world.packet_from("192.0.2.20:5060", 0, bye.tag("peer").contact("").bytes());
    sent_since(world, before, 1_000)
}

/// A caller whose connection is gone gets the BYE on a new one, if its Contact allows that.
#[test]
fn disconnected_caller_is_reached_at_its_contact() {
    let proven = |name: &str| TlsIdentity {
        tls_names: vec![name.to_owned()],
    };
    let (tcp, tls) = (Transport::Tcp, Transport::Tls);
    let (own, named) = ("sip:a@192.0.2.9:5070", "sip:a@tls.example");
    let own_name = "sip:a@caller.example:5070";
    let srvs = Some("192.0.2.23:5061");
    for (transport, identity, uri, params, back) in [
        (tcp, None, own, ";transport=tcp", Some(CALLER)),
        (tcp, None, own, "", Some(CALLER)),
        (tcp, None, own, ";transport=tcp;ob", None),
        (tcp, None, own_name, ";transport=tcp", Some(CALLER)),
        (tcp, None, named, ";transport=tcp", None),
        (tls, None, own, ";transport=tls", None),
        (
            tls,
            Some("tls.example"),
            own,
            ";transport=tls",
            Some(CALLER),
        ),
        (tls, Some("*.example"), named, ";transport=tls", srvs),
    ] {
        let (mut world, contact) = (world(), &format!("{uri}{params}"));
        let identity = identity.map(proven).unwrap_or_default();
        let mut conn = UaConnection::open(&mut world, 0, 1, transport, identity);
        call_in(&mut world, &mut conn, contact);
        callee_responds(&mut world, 200, CALLEE);
        let tag = format!("To-tag: {}\n", world.tag_of("a"));
        conn.write(&mut world, request("ACK", "a", 1, "k", &tag));
        world.advance(50 * MS);
        conn.close(&mut world);
        world.advance(50 * MS);
        let sent = callee_hangs_up(&mut world);
        let byes: Vec<&String> = sent.iter().filter(|line| line.starts_with("BYE")).collect();
        let back = back.map(|back| format!("BYE to {back} by {}", transport.uri_name()));
        assert_eq!(byes.first().copied(), back.as_ref(), "{contact}: {sent:?}");
        assert!(back.is_none() || last_request(&world, &Method::Bye).2.is_ours());
    }
}

/// The connection closes while the callee rings, or just after the BYE is written to it.
#[test]
fn messages_for_lost_connection_use_a_new_one() {
    const CONTACT: &str = "sip:a@192.0.2.9:5070;transport=tcp";
    const BACK: &str = "to 192.0.2.9:5070 by tcp";
    let mut world = world();
    let mut conn = UaConnection::tcp(&mut world, 0, 1);
    call_in(&mut world, &mut conn, CONTACT);
    conn.close(&mut world);
    world.advance(50 * MS);
    callee_responds(&mut world, 200, CALLEE);
    let before = world.sent.len();
    let sent = sent_since(&mut world, before, 1_000);
    assert!(sent.contains(&format!("200 INVITE {BACK}")), "{sent:?}");

    let mut world = self::world();
    let mut conn = UaConnection::tcp(&mut world, 0, 1);
    call_in(&mut world, &mut conn, CONTACT);
    callee_responds(&mut world, 200, CALLEE);
    let tag = format!("To-tag: {}\n", world.tag_of("a"));
    conn.write(&mut world, request("ACK", "a", 1, "k", &tag));
    world.advance(50 * MS);
    callee_hangs_up(&mut world);
    let before = world.sent.len();
    conn.close(&mut world);
    let sent = sent_since(&mut world, before, 2_000);
    assert_eq!(sent, [format!("BYE {BACK}")]);
}

/// A host name in Contact is resolved before the ACK. The server that answered is kept if it is
/// among the results.
#[test]
fn contact_host_name_is_resolved() {
    for (contact, to) in [
        ("sip:b@one.example:5070", "192.0.2.21:5070 by udp"),
        ("sip:b@two.example;transport=tcp", "192.0.2.22:5060 by tcp"),
        ("sip:b@callee.example:5070", "192.0.2.20:5060 by udp"),
        ("sip:b@nowhere.example", "192.0.2.20:5060 by udp"),
    ] {
        let mut world = world();
        call(&mut world, "sip:b@192.0.2.20");
        let before = world.sent.len();
        callee_responds(&mut world, 200, contact);
        let sent = sent_since(&mut world, before, 7_000);
        assert!(
            sent.contains(&format!("ACK to {to}")),
            "{contact}: {sent:?}"
        );
        let sent = caller_hangs_up(&mut world);
        assert!(
            sent.contains(&format!("BYE to {to}")),
            "{contact}: {sent:?}"
        );
    }
}

/// Nothing listens on the Contact's port, so ACK and BYE use the INVITE's connection.
#[test]
fn unreachable_contact_falls_back_to_invite_flow() {
    let mut world = world();
    call(&mut world, "sip:b@192.0.2.20;transport=tcp");
    callee_responds(&mut world, 200, "sip:b@192.0.2.20:5999;transport=tcp");
    let (_, _, flow) = last_request(&world, &Method::Ack);
    assert_eq!(flow.remote.port(), 5999);
    let sent = end_flow(&mut world, &Method::Ack, FlowEnd::ConnectFailed, 50);
    let known = "to 192.0.2.20:5060 by tcp";
    assert_eq!(sent, [format!("ACK {known}")]);
    let sent = caller_hangs_up(&mut world);
    assert!(sent.contains(&format!("BYE {known}")), "{sent:?}");
}

/// Nothing listens at the host in Record-Route.
#[test]
fn unreachable_route_falls_back_to_invite_flow() {
    let mut world = world();
    call(&mut world, "sip:b@192.0.2.20;transport=tcp");
    let extra = "To-tag: peer\nContact: <sip:b@192.0.2.77>\n\
                 Record-Route: <sip:one.example;transport=tcp;lr>\n";
    world.respond_on_flow(&world.latest("INVITE"), 200, extra, "v=0\r\n");
    world.advance(50 * MS);
    let (_, _, flow) = last_request(&world, &Method::Ack);
    assert_eq!(flow.remote.to_string(), "192.0.2.21:5060");
    let sent = end_flow(&mut world, &Method::Ack, FlowEnd::ConnectFailed, 50);
    assert_eq!(sent, ["ACK to 192.0.2.20:5060 by tcp"]);
}

/// The caller's member dies during ringing, and the caller does not reconnect.
#[test]
fn callee_is_cancelled_if_caller_does_not_reconnect() {
    let mut world = world();
    let mut conn = UaConnection::tcp(&mut world, 0, 1);
    let contact = "sip:a@192.0.2.9:5070;transport=tcp;ob";
    call_in(&mut world, &mut conn, contact);
    callee_responds(&mut world, 180, CALLEE);
    world.advance(MS * 500);
    world.remove(0);
    let before = world.sent.len();
    let cancel = "CANCEL to 192.0.2.20:5060 by udp".to_owned();
    let sent = sent_since(&mut world, before, 9_000);
    assert!(!sent.contains(&cancel), "too soon: {sent:?}");
    let sent = sent_since(&mut world, before, 3_000);
    assert!(sent.contains(&cancel), "{sent:?}");
}

/// The proxy in Record-Route ignores our BYE, and its host name may resolve to a second server.
#[test]
fn in_dialog_request_fails_over_to_second_proxy() {
    for (name, then) in [("pair", "192.0.2.22"), ("one", "192.0.2.9")] {
        let mut world = world();
        let extra = format!("Record-Route: <sip:{name}.example;lr>\nX-Hang-Up: 1000\n");
        world.send(0, "INVITE", "a", 1, "i", &extra);
        world.advance(50 * MS);
        let tag = format!("To-tag: {}\n", world.tag_of("a"));
        world.send(0, "ACK", "a", 1, "k", &tag);
        for (span, to) in [(8_000, "192.0.2.9"), (1_000, then)] {
            let sent = sent_since(&mut world, 0, span);
            assert_eq!(sent.last(), Some(&format!("BYE to {to}:5070 by udp")));
        }
    }
}
