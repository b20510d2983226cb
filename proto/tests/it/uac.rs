//! Outgoing legs, including forking and takeovers (RFC 3261 8.1, 9.1, 12.1.2, 13.2; RFC 3262 4; RFC
//! 4028 7). The application bridges two legs, and the test plays caller and callee.

use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::shard::Scope;
use callring_proto::sip::{HeaderName, Message};
use callring_testkit::{ANSWER, MS, OFFER, Request, SECOND, World, address, assert_has, request};

const DIAL: &str = "X-Dial: sip:b@192.0.2.20:5080\n";
const CONTACT: &str = "Contact: <sip:b@192.0.2.20:5090>\n";

fn world(scope: Scope, when: ReplicateFrom, extra: &str) -> World {
    let mut world = World::with_scope(scope, when);
    let invite = request("INVITE", "a", 1, "i", &format!("{DIAL}{extra}"));
    world.datagram(0, invite.sdp(OFFER));
    assert_eq!(world.advance(20 * MS), "INVITE");
    world
}

/// A call whose second leg has just been dialled, and its INVITE.
fn dialled(extra: &str) -> (World, Message) {
    let world = world(Scope::Cluster, ReplicateFrom::Early, extra);
    let invite = world.last().clone();
    (world, invite)
}

/// Delivers the callee's response to node 0, with this To tag and `extra` headers.
fn callee(world: &mut World, to: &Message, status: u16, tag: &str, extra: &str) {
    world.respond(0, to, status, &format!("To-tag: {tag}\n{extra}"), "");
}

/// Delivers the callee's 200 with an SDP answer to `node`, and returns what the nodes send.
fn picks_up(world: &mut World, node: usize, to: &Message, tag: &str, extra: &str) -> String {
    world.respond(node, to, 200, &format!("To-tag: {tag}\n{extra}"), ANSWER);
    world.advance(50 * MS)
}

/// Sends a request from the caller.
fn caller(world: &mut World, node: usize, method: &str, cseq: u32) -> String {
    let tag = format!("To-tag: {}\n", world.tag_of("a"));
    let branch = if method == "CANCEL" { "i" } else { method };
    let (method, branch) = match method {
        "ACK of a rejection" => ("ACK", "i"), // RFC 3261 17.1.1.3
        other => (other, branch),
    };
    let extra = if method == "CANCEL" { "" } else { &tag };
    world.send(node, method, "a", cseq, branch, extra);
    world.advance(50 * MS)
}

/// Sends the callee's request in the dialog `tag` to `node`.
fn callee_request(world: &mut World, node: usize, method: &str, cseq: u32, tag: &str) -> String {
    let ack = world.latest("ACK").message;
    assert_eq!(ack.to_tag(), Some(tag));
    let request = Request::from_callee("192.0.2.20:5090", &ack, method, cseq);
    world.datagram(node, request.contact(""));
    world.advance(50 * MS)
}

#[test]
fn outgoing_invite_has_required_headers() {
    let (_, invite) = dialled("");
    assert_eq!(invite.request_uri(), "sip:b@192.0.2.20:5080");
    assert_eq!(
        invite.header(HeaderName::To),
        Some("<sip:b@192.0.2.20:5080>")
    );
    assert_eq!(invite.header_named("X-From"), Some("a"));
    assert_ne!(invite.call_id(), "a", "a leg has a Call-ID of its own");
    assert!(invite.from_tag().is_some() && invite.to_tag().is_none());
    assert_eq!((invite.cseq_number(), invite.body()), (1, OFFER.as_bytes()));
    assert_eq!(invite.header(HeaderName::MaxForwards), Some("70"));
    let contact = invite.contact().expect("a Contact").uri.as_str().to_owned();
    assert!(contact.contains(&address(0)), "{contact}");
}

#[test]
fn two_legs_are_one_call_from_the_invite_to_the_bye() {
    for by_caller in [true, false] {
        let (mut world, invite) = dialled("");
        callee(&mut world, &invite, 180, "b", CONTACT);
        assert_eq!(world.advance(20 * MS), "180 INVITE");
        let sent = picks_up(&mut world, 0, &invite, "b", CONTACT);
        assert_has(&sent, &["ACK", "200 INVITE"]);
        let ack = world.latest("ACK").message;
        assert_eq!(ack.request_uri(), "sip:b@192.0.2.20:5090");
        assert_eq!((ack.to_tag(), ack.cseq_number()), (Some("b"), 1));
        assert_ne!(ack.branch(), invite.branch(), "RFC 3261 13.2.2.4");
        assert_eq!(caller(&mut world, 0, "ACK", 1), "");
        assert_eq!(world.summary(0).calls_owned, 1);
        let sent = if by_caller {
            caller(&mut world, 0, "BYE", 2)
        } else {
            callee_request(&mut world, 0, "BYE", 1, "b")
        };
        assert!(sent == "200 BYE, BYE" || sent == "BYE, 200 BYE", "{sent}");
        let bye = world.latest("BYE").message;
        let uri = if by_caller {
            "sip:b@192.0.2.20:5090"
        } else {
            "sip:a@192.0.2.9:5070"
        };
        assert_eq!(bye.request_uri(), uri);
        world.respond(0, &bye, 200, "", "");
        world.assert_no_state();
    }
}

#[test]
fn rejection_is_acknowledged_and_forwarded() {
    let (mut world, invite) = dialled("");
    callee(&mut world, &invite, 486, "b", "");
    let sent = world.advance(50 * MS);
    assert_eq!(sent, "ACK, 486 INVITE");
    let ack = world.latest("ACK").message;
    assert_eq!(ack.branch(), invite.branch(), "RFC 3261 17.1.1.3");
    caller(&mut world, 0, "ACK of a rejection", 1);
    // A retransmitted rejection is acknowledged again but not forwarded again.
    callee(&mut world, &invite, 486, "b", "");
    assert_eq!(world.advance(50 * MS), "ACK");
    // A forking proxy forwards a 2xx even after a rejection (RFC 3261 16.7).
    callee(&mut world, &invite, 200, "c", CONTACT);
    assert_eq!(world.advance(50 * MS), "ACK, BYE");
    world.assert_conforms();
}

#[test]
fn unanswered_invite_is_retransmitted_for_32_s() {
    let (mut world, _) = dialled("");
    let sent = world.advance(SECOND * 31);
    assert_eq!(sent, "100 INVITE, INVITE, INVITE, INVITE, INVITE, INVITE");
    assert_eq!(world.advance(1_200 * MS), "INVITE, 408 INVITE");
    world.assert_conforms();
}

#[test]
fn a_cancel_waits_for_a_provisional_response() {
    let (mut world, _) = dialled("");
    assert_eq!(caller(&mut world, 0, "CANCEL", 1), "200 CANCEL, 487 INVITE");
    caller(&mut world, 0, "ACK of a rejection", 1);
    let invite = world.latest("INVITE").message;
    world.respond(0, &invite, 100, "", "");
    assert_eq!(world.advance(20 * MS), "CANCEL");
    let cancel = world.latest("CANCEL").message;
    assert_eq!(cancel.branch(), invite.branch(), "RFC 3261 9.1");
    assert_eq!(cancel.request_uri(), invite.request_uri());
    assert_eq!((cancel.cseq_number(), cancel.to_tag()), (1, None));
    callee(&mut world, &cancel, 200, "b", "");
    callee(&mut world, &invite, 487, "b", "");
    assert_eq!(world.advance(20 * MS), "ACK");
    world.assert_no_state();
    world.assert_conforms();
}

#[test]
fn a_2xx_that_crosses_a_cancel_is_acknowledged_and_ended() {
    let (mut world, invite) = dialled("");
    callee(&mut world, &invite, 180, "b", CONTACT);
    world.advance(20 * MS);
    let sent = caller(&mut world, 0, "CANCEL", 1);
    assert_eq!(sent, "200 CANCEL, 487 INVITE, CANCEL");
    caller(&mut world, 0, "ACK of a rejection", 1);
    assert_eq!(picks_up(&mut world, 0, &invite, "b", CONTACT), "ACK, BYE");
    let bye = world.latest("BYE").message;
    assert_eq!((bye.to_tag(), bye.cseq_number()), (Some("b"), 2));
    world.respond(0, &bye, 200, "", "");
    let cancel = world.latest("CANCEL").message;
    world.respond(0, &cancel, 200, "", "");
    world.assert_no_state();
    world.assert_conforms();
}

#[test]
fn ring_timeout_cancels_invite() {
    let (mut world, invite) = dialled("X-Ring-Timeout: 20\n");
    callee(&mut world, &invite, 180, "b", CONTACT);
    assert_eq!(world.advance(SECOND * 19), "180 INVITE");
    assert_eq!(world.advance(SECOND + 50 * MS), "CANCEL, 408 INVITE");
    caller(&mut world, 0, "ACK of a rejection", 1);
    let cancel = world.latest("CANCEL").message;
    world.respond(0, &cancel, 200, "", "");
    // No 487 arrives, so the leg waits for 64*T1 (RFC 3261 9.1).
    world.assert_no_state();
    world.assert_conforms();
}

#[test]
fn first_2xx_of_a_forked_invite_wins() {
    let (mut world, invite) = dialled("");
    for (tag, route) in [
        ("x", "sip:px;lr"),
        ("y", "sip:192.0.2.30;lr"),
        ("z", "sip:pz;lr"),
    ] {
        let extra =
            format!("Contact: <sip:{tag}@192.0.2.20>\nRecord-Route: <sip:p0;lr>, <{route}>\n");
        callee(&mut world, &invite, 180, tag, &extra);
        assert_eq!(world.advance(20 * MS), "180 INVITE");
    }
    let extra = "Contact: <sip:y@192.0.2.20>\nRecord-Route: <sip:p0;lr>, <sip:192.0.2.30;lr>\n";
    let sent = picks_up(&mut world, 0, &invite, "y", extra);
    assert_has(&sent, &["ACK", "200 INVITE"]);
    let ack = world.latest("ACK").message;
    assert_eq!(
        (ack.to_tag(), ack.request_uri()),
        (Some("y"), "sip:y@192.0.2.20")
    );
    let routes: Vec<&str> = ack.values(HeaderName::Route).collect();
    assert_eq!(
        routes,
        ["<sip:192.0.2.30;lr>", "<sip:p0;lr>"],
        "RFC 3261 12.1.2"
    );
    // A retransmitted 2xx gets the same ACK. Another fork's 2xx gets ACK and BYE.
    assert_eq!(picks_up(&mut world, 0, &invite, "y", extra), "ACK");
    assert_eq!(world.latest("ACK").message.bytes(), ack.bytes());
    assert_eq!(ack.cseq_number(), invite.cseq_number(), "RFC 3261 13.2.2.4");
    let contact = "Contact: <sip:x@192.0.2.20>\n";
    callee(&mut world, &invite, 200, "x", contact);
    assert_eq!(world.advance(50 * MS), "ACK, BYE");
    assert_eq!(world.latest("BYE").message.to_tag(), Some("x"));
    // A fork that sent no provisional response.
    let contact = "Contact: <sip:n@192.0.2.20>\n";
    callee(&mut world, &invite, 200, "new", contact);
    assert_eq!(world.advance(50 * MS), "ACK, BYE");
    // A late provisional response is ignored.
    callee(&mut world, &invite, 183, "z", "");
    assert_eq!(world.advance(50 * MS), "");
    world.assert_conforms();
}

#[test]
fn each_dialog_of_a_forked_invite_has_its_own_rseq() {
    let (mut world, invite) = dialled("");
    for (tag, rseq) in [("x", 7), ("y", 9_000), ("x", 8)] {
        let extra = format!("Contact: <sip:{tag}@192.0.2.20>\nRequire: 100rel\nRSeq: {rseq}\n");
        callee(&mut world, &invite, 180, tag, &extra);
        let sent = world.advance(50 * MS);
        assert!(sent.contains("PRACK"), "{sent}");
        let prack = world.latest("PRACK").message;
        let rack = prack.header(HeaderName::RAck);
        assert_eq!(rack, Some(format!("{rseq} 1 INVITE").as_str()));
        assert_eq!(prack.to_tag(), Some(tag));
        assert_eq!(prack.cseq_number(), if rseq == 8 { 3 } else { 2 });
        world.respond(0, &prack, 200, "", "");
        world.advance(20 * MS);
    }
    world.assert_conforms();
}

#[test]
fn an_interval_that_is_too_small_is_raised() {
    let (mut world, invite) = dialled("X-Session: 100\n");
    assert_eq!(invite.header(HeaderName::SessionExpires), Some("100"));
    callee(&mut world, &invite, 422, "b", "Min-SE: 300\n");
    assert_eq!(world.advance(50 * MS), "ACK, INVITE");
    let again = world.latest("INVITE").message;
    assert_eq!(again.header(HeaderName::SessionExpires), Some("300"));
    assert_eq!(again.header(HeaderName::MinSe), Some("300"));
    assert_eq!((again.cseq_number(), again.to_tag()), (2, None));
    assert_eq!(
        (again.call_id(), again.from_tag()),
        (invite.call_id(), invite.from_tag())
    );
    assert_ne!(again.branch(), invite.branch());
    // Each proxy on the path may raise the interval again, up to five retries in all.
    let mut again = again;
    for seconds in ["400", "500", "600", "700"] {
        callee(
            &mut world,
            &again,
            422,
            "b",
            &format!("Min-SE: {seconds}\n"),
        );
        assert_eq!(world.advance(10 * MS), "ACK, INVITE");
        again = world.latest("INVITE").message;
        assert_eq!(again.header(HeaderName::SessionExpires), Some(seconds));
    }
    callee(&mut world, &again, 422, "b", "Min-SE: 900\n");
    assert_eq!(world.advance(50 * MS), "ACK, 422 INVITE");
    world.assert_conforms();
}

/// A proxy forwards every 2xx, even after another branch's rejection (RFC 3261 16.7).
#[test]
fn a_2xx_behind_a_422_is_acknowledged_and_ended() {
    let (mut world, invite) = dialled("X-Session: 100\n");
    callee(&mut world, &invite, 180, "z", CONTACT);
    world.advance(50 * MS);
    callee(&mut world, &invite, 422, "b", "Min-SE: 300\n");
    assert_eq!(world.advance(50 * MS), "ACK, INVITE");
    let again = world.latest("INVITE").message;
    assert_eq!(picks_up(&mut world, 0, &invite, "z", CONTACT), "ACK, BYE");
    let ended = ["ACK", "BYE"].map(|method| world.latest(method).message);
    assert!(ended.iter().all(|message| message.to_tag() == Some("z")));
    world.respond(0, &ended[1], 200, "", "");
    let sent = picks_up(&mut world, 0, &again, "y", CONTACT);
    assert_eq!(sent, "ACK, 200 INVITE");
    world.assert_conforms();
}

#[test]
fn outgoing_leg_refreshes_its_session() {
    let (mut world, invite) = dialled("X-Session: 200\n");
    let extra = format!("{CONTACT}Allow: UPDATE\nSession-Expires: 200;refresher=uac\n");
    picks_up(&mut world, 0, &invite, "b", &extra);
    caller(&mut world, 0, "ACK", 1);
    assert_eq!(world.advance(SECOND * 99), "");
    let sent = world.advance(SECOND * 2);
    assert!(sent.starts_with("UPDATE"), "{sent}");
    let update = world.latest("UPDATE").message;
    let expires = update.header(HeaderName::SessionExpires);
    assert_eq!(expires, Some("200;refresher=uac"));
    world.assert_conforms();
}

/// Whether one leg's BYE got its 200 and the other leg was sent a BYE.
fn both_byes(sent: &str) -> bool {
    let mut lines = sent.split(", ");
    lines.clone().any(|line| line == "200 BYE") && lines.any(|line| line == "BYE")
}

#[test]
fn successor_continues_ringing_leg() {
    let (mut world, invite) = dialled("");
    callee(&mut world, &invite, 180, "b", CONTACT);
    world.advance(50 * MS);
    world.kill(0);
    // The address survives, so the callee's 200 reaches another node.
    let output = picks_up(&mut world, 1, &invite, "b", CONTACT);
    assert_eq!(output, "");
    let output = world.advance(SECOND);
    assert_has(&output, &["ACK", "200 INVITE"]);
    let acked = world.sent.iter().find(|sent| sent.label() == "ACK");
    let acked = acked.expect("the message was sent");
    // The Via names the node that sent the ACK (SIP.md S1.1).
    let via = acked.message.top_via().expect("a Via");
    assert_eq!(format!("{}:5060", via.host), address(acked.node));
    assert_eq!(caller(&mut world, 2, "ACK", 1), "");
    assert_eq!(world.advance(SECOND * 5), "");
    let output = callee_request(&mut world, 2, "BYE", 1, "b");
    let output = format!("{output}, {}", world.advance(SECOND));
    assert!(both_byes(&output), "{output}");
    world.assert_conforms();
}

#[test]
fn orphaned_ringing_leg_is_cancelled() {
    let mut world = world(Scope::Node, ReplicateFrom::Early, "");
    let invite = world.latest("INVITE").message;
    callee(&mut world, &invite, 180, "b", CONTACT);
    world.advance(50 * MS);
    world.remove(0);
    let sent = world.advance(SECOND * 4);
    assert_has(&sent, &["CANCEL", "408 INVITE"]);
    let cancel = world.latest("CANCEL").message;
    assert_eq!(cancel.branch(), invite.branch());
    let via = |message: &Message| message.top_via().map(|via| via.raw.to_owned()).unwrap();
    assert_eq!(
        via(&cancel),
        via(&invite),
        "RFC 3261 9.1: the Via of the INVITE"
    );
    let successor = world.last_sent().node;
    world.respond(successor, &cancel, 200, "", "");
    caller(&mut world, successor, "ACK of a rejection", 1);
    world.assert_no_state();
    world.assert_conforms();
}

#[test]
fn both_legs_go_on_after_a_takeover() {
    for (successor, by_caller) in [(1, true), (2, false)] {
        let (mut world, invite) = dialled("");
        picks_up(&mut world, 0, &invite, "b", CONTACT);
        caller(&mut world, 0, "ACK", 1);
        world.advance(SECOND);
        world.kill(0);
        let sent = if by_caller {
            caller(&mut world, successor, "BYE", 2)
        } else {
            callee_request(&mut world, successor, "BYE", 1, "b")
        };
        let sent = format!("{sent}, {}", world.advance(SECOND));
        assert!(both_byes(&sent), "{sent}");
        let bye = world.latest("BYE").message;
        let (to, above) = if by_caller {
            (Some("b"), 1)
        } else {
            (Some("fa"), 0)
        };
        assert_eq!(bye.to_tag(), to);
        assert!(bye.cseq_number() > above, "PROTOCOL.md rule 23");
        world.respond(successor, &bye, 200, "", "");
        world.declare_down(0);
        world.assert_no_state();
    }
}

// A 100, which has no To tag, arrives after the call is gone.
#[test]
fn late_response_creates_no_call() {
    let (mut world, _) = dialled("");
    world.advance(SECOND * 300);
    let invite = world.latest("INVITE").message;
    world.respond(0, &invite, 100, "", "");
    assert_eq!(world.advance(SECOND), "", "it is no request");
}
