//! Digest authentication of our requests (RFC 3261 22, RFC 7616 3.4): every challenge is met, on
//! any owner, without involving the application. The test plays a trunk that challenges everything
//! and recomputes the digest.

use callring_proto::sip::digest::Hash;
use callring_proto::sip::{HeaderName, Message, Method};
use callring_testkit::{ANSWER, LOGIN, MS, SECOND, World, request};

const REALM: &str = "trunk.example";

/// An established incoming call.
fn answered(nodes: usize) -> World {
    let mut world = World::early(nodes);
    let extra = "Allow: INVITE, ACK, BYE, UPDATE, INFO\n";
    let invite = request("INVITE", "c", 1, "i", extra);
    world.datagram(0, invite.sdp(ANSWER));
    world.advance(100 * MS);
    world.ack(0, "c", "ia");
    world.advance(SECOND);
    world
}

/// A call whose outgoing INVITE has been sent to `host`.
fn dialled(host: &str) -> World {
    let mut world = World::early(1);
    let extra = format!("X-Dial: sip:b@{host}:5080\nX-Session: 100\n");
    let invite = request("INVITE", "a", 1, "i", &extra);
    world.datagram(0, invite.sdp(ANSWER));
    assert_eq!(world.advance(20 * MS), "INVITE");
    world
}

/// Delivers the trunk's response to `node`, with one extra header.
fn respond(world: &mut World, node: usize, to: &Message, status: u16, header: &str) {
    let extra = format!("To-tag: b\nContact: <sip:b@192.0.2.20:5090>\n{header}");
    let answers = status == 200 && *to.method() == Method::Invite;
    world.respond(node, to, status, &extra, if answers { ANSWER } else { "" });
}

/// Delivers the trunk's 407 for `to`.
fn challenge(world: &mut World, node: usize, to: &Message, nonce: &str, further: &str) -> String {
    let value = format!("Digest realm=\"{REALM}\", nonce=\"{nonce}\", qop=\"auth\"{further}");
    respond(
        world,
        node,
        to,
        407,
        &format!("Proxy-Authenticate: {value}"),
    );
    world.advance(20 * MS)
}

fn accept(world: &mut World, node: usize, to: &Message) -> String {
    respond(world, node, to, 200, "X-Said: yes");
    world.advance(50 * MS)
}

/// Whether a request has valid proxy credentials for this nonce and nonce count.
fn has_credentials(request: &Message, nonce: &str, count: u32) -> bool {
    let Some(value) = request.header(HeaderName::ProxyAuthorization) else {
        return false;
    };
    let params = value.trim_start_matches("Digest ").split(", ");
    let get = |name: &str| {
        let start = format!("{name}=");
        let found = params.clone().find_map(|param| param.strip_prefix(&start));
        found.unwrap_or_default().trim_matches('"')
    };
    let (user, password) = LOGIN;
    let secret = Hash::Md5.secret(user, REALM, password);
    let method = request.method().as_str();
    let what = format!("{method}:{}", request.request_uri());
    let what = Hash::Md5.of(&[what.as_bytes()]);
    let count = format!("{count:08x}");
    let all = format!("{secret}:{nonce}:{count}:{}:auth:{what}", get("cnonce"));
    let right = Hash::Md5.of(&[all.as_bytes()]);
    let values = request.headers(HeaderName::ProxyAuthorization).count();
    (get("response"), get("nc"), get("username"), values) == (&right, &count, user, 1)
}

/// Checks that the request was retried with credentials, and returns the retry.
fn assert_retried(world: &World, before: &Message, nonce: &str) -> Message {
    let again = world.latest(before.method().as_str()).message;
    assert!(has_credentials(&again, nonce, 1), "{again:?}");
    assert!(!has_credentials(before, nonce, 1));
    assert_ne!(again.branch(), before.branch());
    assert!(again.cseq_number() > before.cseq_number());
    assert_eq!(again.call_id(), before.call_id());
    assert_eq!(again.from_tag(), before.from_tag());
    assert_eq!(again.body(), before.body());
    again
}

#[test]
fn initial_invite_is_retried_with_credentials() {
    let mut world = dialled("192.0.2.20");
    let invite = world.latest("INVITE").message;
    assert_eq!(challenge(&mut world, 0, &invite, "n", ""), "ACK, INVITE");
    let again = assert_retried(&world, &invite, "n");
    let next = invite.cseq_number() + 1;
    assert_eq!(again.cseq_number(), next, "RFC 3261 8.1.3.5");
    // The retry after a 422 reuses the nonce with the next count.
    respond(&mut world, 0, &again, 422, "Min-SE: 300");
    assert_eq!(world.advance(20 * MS), "ACK, INVITE");
    let last = world.latest("INVITE").message;
    assert!(has_credentials(&last, "n", 2), "{last:?}");
    assert_eq!(last.header(HeaderName::SessionExpires), Some("300"));
    let sent = accept(&mut world, 0, &last);
    assert!(sent.contains("200 INVITE"), "{sent}");
    let ack = world.latest("ACK").message;
    let [in_ack, in_invite] = [&ack, &last].map(|it| it.header(HeaderName::ProxyAuthorization));
    assert_eq!(in_ack, in_invite, "RFC 3261 13.2.2.4");
    assert_eq!(ack.cseq_number(), last.cseq_number());
    let output = world
        .sent
        .iter()
        .filter(|sent| sent.label() == "407 INVITE");
    assert_eq!(output.count(), 0);
    world.assert_conforms();
}

/// Retries are limited, and the challenge is not forwarded to the caller.
#[test]
fn second_challenge_fails_unless_nonce_is_stale() {
    let mut world = dialled("192.0.2.20");
    let mut invite = world.latest("INVITE").message;
    for (nonce, further) in [("n1", ""), ("n2", ", stale=true")] {
        let sent = challenge(&mut world, 0, &invite, nonce, further);
        assert_eq!(sent, "ACK, INVITE");
        invite = assert_retried(&world, &invite, nonce);
    }
    let output = challenge(&mut world, 0, &invite, "n3", ", stale=true");
    assert_eq!(output, "ACK, 500 INVITE");
    let output = world.last();
    assert_eq!(output.header(HeaderName::ProxyAuthenticate), None);
    world.assert_conforms();
}

#[test]
fn challenge_without_login_reaches_application() {
    let mut world = dialled("192.0.2.30");
    let invite = world.latest("INVITE").message;
    let sent = challenge(&mut world, 0, &invite, "n", "");
    assert_eq!(sent, "ACK, 407 INVITE");
}

/// Each kind of request is challenged once and accepted, or challenged twice and dropped.
#[test]
fn in_dialog_requests_are_retried_with_credentials() {
    for refused in [false, true] {
        for (signal, method) in [
            ("INFO", "INFO"),
            ("OPTIONS", "OPTIONS"),
            ("UPDATE a=x", "UPDATE"),
            ("INVITE a=x", "INVITE"),
            ("end", "BYE"),
        ] {
            let mut world = answered(1);
            world.signal(0, signal);
            assert_eq!(world.advance(20 * MS), method);
            let req = world.latest(method).message;
            let ack = if method == "INVITE" { "ACK, " } else { "" };
            let output = challenge(&mut world, 0, &req, "n", "");
            assert_eq!(output, format!("{ack}{method}"));
            let again = assert_retried(&world, &req, "n");
            let output = match refused {
                true => challenge(&mut world, 0, &again, "m", ""),
                false => accept(&mut world, 0, &again),
            };
            assert_eq!(output, ack.trim_end_matches(", "), "{method}");
            if method != "BYE" {
                assert_eq!(world.summary(0).calls_owned, 1);
                world.signal(0, "end");
                assert_eq!(world.advance(20 * MS), "BYE");
                let bye = world.latest("BYE").message;
                accept(&mut world, 0, &bye);
            }
            world.assert_no_state();
            world.assert_conforms();
        }
    }
}

/// A second 2xx creates an unwanted dialog (RFC 3261 13.2.2.4), and its BYE is challenged.
#[test]
fn bye_of_unwanted_dialog_is_retried_with_credentials() {
    let mut world = dialled("192.0.2.20");
    let invite = world.latest("INVITE").message;
    accept(&mut world, 0, &invite);
    world.ack(0, "a", "ia");
    let other = "To-tag: other\nContact: <sip:b@192.0.2.20:5091>\n";
    world.respond(0, &invite, 200, other, "");
    assert_eq!(world.advance(20 * MS), "ACK, BYE");
    let bye = world.latest("BYE").message;
    assert_eq!(challenge(&mut world, 0, &bye, "n", ""), "BYE");
    let again = assert_retried(&world, &bye, "n");
    assert_eq!(again.to_tag(), Some("other"));
    let sent = challenge(&mut world, 0, &again, "m", "");
    assert_eq!(sent, "", "two challenges end it");
    assert_eq!(world.advance(20 * SECOND), "");
}

/// The owner dies before the trunk accepts its credentials. The successor has no nonce, but
/// retransmits a pending BYE unchanged (SIP.md S4).
#[test]
fn successor_is_challenged_again() {
    for (signal, method) in [("INFO", "INFO"), ("end", "BYE")] {
        let mut world = answered(3);
        world.signal(0, signal);
        assert_eq!(world.advance(20 * MS), method);
        let req = world.latest(method).message;
        assert_eq!(challenge(&mut world, 0, &req, "n", ""), method);
        let retried = assert_retried(&world, &req, "n");
        world.remove(0);
        world.advance(SECOND);
        let successor = world.last_sent().node;
        assert_ne!(successor, 0, "{method}");
        let mut last = world.latest(method).message;
        if method == "BYE" {
            assert_eq!(
                last.bytes(),
                retried.bytes(),
                "a retransmission, not a second BYE"
            );
        } else {
            assert_eq!(last.header(HeaderName::ProxyAuthorization), None);
            assert!(last.cseq_number() > retried.cseq_number());
        }
        let output = challenge(&mut world, successor, &last, "m", "");
        assert_eq!(output, method, "the successor meets it too");
        last = assert_retried(&world, &last, "m");
        assert_eq!(accept(&mut world, successor, &last), "");
        world.assert_conforms();
    }
}
