//! RFC 3261 requirements for transactions, UAS behaviour, dialogs and transport that no other test
//! covers. All run on one shard.

use callring_proto::sip::{HeaderName, Message};
use callring_testkit::{MS, SECOND, ShardFixture, World, assert_has, request};

use crate::rejections::OPTIONS;

fn field(uas: &ShardFixture, name: HeaderName) -> String {
    uas.world.last().header(name).unwrap_or_default().to_owned()
}

/// An established call whose INVITE had these extra headers.
fn confirmed(extra: &str) -> ShardFixture {
    let mut uas = ShardFixture::default();
    let sent = uas.initial("INVITE", "i", extra);
    assert_eq!(sent, "180 INVITE, 200 INVITE");
    assert_eq!(uas.send("ACK", 1, "a", ""), "");
    uas
}

/// Sends an in-dialog request with this Contact.
fn send_with_contact(uas: &mut ShardFixture, method: &str, cseq: u32, contact: &str) -> String {
    let request = uas.request(method, cseq, &cseq.to_string(), "");
    uas.raw(request.contact(&format!("<{contact}>")))
}

/// The BYE that the application's timer sends.
fn bye_of(uas: &mut ShardFixture) -> Message {
    assert_eq!(uas.advance(SECOND * 60), "BYE");
    uas.world.last().clone()
}

#[test]
fn unsupported_method_is_rejected_with_allow() {
    let mut uas = ShardFixture::default();
    for (answer, name, value) in [
        ("405 REGISTER", HeaderName::Allow, "INVITE"),
        ("405 MESSAGE", HeaderName::Allow, "INVITE"),
        ("405 PUBLISH", HeaderName::Allow, "INVITE"),
        ("501 FOO", HeaderName::Allow, "INVITE"),
        ("489 SUBSCRIBE", HeaderName::AllowEvents, "refer"),
    ] {
        let method = &answer[4..];
        assert_eq!(uas.initial(method, method, "Event: x\n"), answer);
        let sent = field(&uas, name);
        assert!(sent.contains(value), "{method}: {sent:?}");
        uas.tag.clear();
    }
    for (method, answer) in [("REFER", "403 REFER"), ("NOTIFY", "481 NOTIFY")] {
        let extra = "Event: refer\nRefer-To: <sip:b@h>\n";
        assert_eq!(uas.initial(method, method, extra), answer);
    }
    assert_eq!(uas.shard().next_deadline(), None);
}

#[test]
fn rejection_lists_what_is_acceptable() {
    let (gzip, sdp) = ("Content-Encoding: gzip\n", "application/sdp");
    for (extra, status, name, value) in [
        (
            "Require: foo, 100rel\n",
            420,
            HeaderName::Unsupported,
            "foo",
        ),
        (gzip, 415, HeaderName::AcceptEncoding, "identity"),
        (gzip, 415, HeaderName::Accept, sdp),
        ("Accept: text/plain\n", 406, HeaderName::CallId, "c1"),
    ] {
        let mut uas = ShardFixture::default();
        let sent = uas.initial("INVITE", "i", extra);
        assert_eq!(sent, format!("{status} INVITE"));
        assert_eq!(field(&uas, name), value);
    }
    // Require is ignored in ACK and CANCEL.
    let mut uas = ShardFixture::default();
    uas.initial("INVITE", "i", "X-Ring: 1\n");
    let cancelled = uas.initial("CANCEL", "i", "Require: foo\n");
    assert_eq!(cancelled, "200 CANCEL, 487 INVITE");
    assert_eq!(uas.send("ACK", 1, "i", "Require: foo\n"), "");
    assert_eq!(uas.advance(SECOND * 40), "");
}

#[test]
fn options_with_max_forwards_0_lists_capabilities() {
    let mut uas = ShardFixture::default();
    let text = OPTIONS.replace("Max-Forwards: 70", "Max-Forwards: 0");
    assert_eq!(uas.raw(text), "200 OPTIONS");
    assert_eq!(field(&uas, HeaderName::Accept), "application/sdp");
    for (name, value) in [
        (HeaderName::Allow, "PRACK"),
        (HeaderName::Supported, "100rel"),
        (HeaderName::Supported, "timer"),
    ] {
        let sent = field(&uas, name);
        assert!(sent.contains(value), "{sent:?}");
    }
    assert!(uas.world.last().to_tag().is_some(), "a tag in every answer");
}

#[test]
fn the_route_set_is_the_invites_record_route_in_its_order() {
    let loose = "Record-Route: <sip:p2;lr>, <sip:p1;lr>\nRecord-Route: <sip:p0;lr>\n";
    let mut uas = confirmed(loose);
    // The route set is fixed once the dialog is established.
    uas.send("INVITE", 2, "j", "Record-Route: <sip:p9;lr>\n");
    uas.send("ACK", 2, "k", "");
    let bye = bye_of(&mut uas);
    assert_eq!(bye.request_uri(), "sip:a@192.0.2.9:5070");
    let routes: Vec<&str> = bye.values(HeaderName::Route).collect();
    assert_eq!(routes, ["<sip:p2;lr>", "<sip:p1;lr>", "<sip:p0;lr>"]);

    let mut uas = confirmed("Record-Route: <sip:strict>, <sip:p1;lr>\n");
    let bye = bye_of(&mut uas);
    assert_eq!(bye.request_uri(), "sip:strict");
    let routes: Vec<&str> = bye.values(HeaderName::Route).collect();
    assert_eq!(routes, ["<sip:p1;lr>", "<sip:a@192.0.2.9:5070>"]);
}

#[test]
fn invite_and_update_refresh_target_but_info_and_options_do_not() {
    for (method, moves) in [
        ("INVITE", true),
        ("UPDATE", true),
        ("INFO", false),
        ("OPTIONS", false),
    ] {
        let mut uas = confirmed("");
        let answer = send_with_contact(&mut uas, method, 2, "sip:b@192.0.2.77:5099");
        assert_eq!(answer, format!("200 {method}"));
        if method == "INVITE" {
            send_with_contact(&mut uas, "ACK", 2, "sip:b@192.0.2.77:5099");
        }
        let expected = if moves {
            "sip:b@192.0.2.77:5099"
        } else {
            "sip:a@192.0.2.9:5070"
        };
        assert_eq!(bye_of(&mut uas).request_uri(), expected, "{method}");
    }
}

#[test]
fn overlapping_invite_gets_500_with_retry_after() {
    let mut uas = confirmed("");
    assert_eq!(uas.send("INVITE", 2, "j", "X-Slow: 1\n"), "");
    assert_eq!(uas.send("INVITE", 3, "k", ""), "500 INVITE");
    let pause: u32 = field(&uas, HeaderName::RetryAfter).parse().unwrap();
    assert!(pause <= 10);
    // A BYE terminates the pending INVITE.
    assert_eq!(uas.send("ACK", 3, "k", ""), "");
    let ended = uas.send("BYE", 4, "b", "");
    assert_has(&ended, &["200 BYE", "487 INVITE"]);
}

#[test]
fn unanswered_non_invite_gets_no_408() {
    let mut uas = confirmed("");
    assert_eq!(uas.send("INFO", 2, "f", "X-Slow: 1\n"), "");
    let sent = uas.advance(SECOND * 59);
    assert!(!sent.contains("408"), "{sent}");
}

#[test]
fn an_ack_is_never_answered() {
    let mut uas = ShardFixture::default();
    for tag in ["", "forged"] {
        uas.tag = tag.into();
        assert_eq!(uas.send("ACK", 1, "a", ""), "");
    }
    uas.tag.clear();
    assert_eq!(uas.initial("INVITE", "i", "Require: foo\n"), "420 INVITE");
    for branch in ["i", "other"] {
        assert_eq!(uas.send("ACK", 1, branch, ""), "");
    }
    assert_eq!(uas.advance(SECOND * 40), "");
}

#[test]
fn nothing_is_left_after_64_t1_and_t4() {
    let mut uas = ShardFixture::default();
    for call in 0..10 {
        let id = format!("many-{call}");
        let sent = uas.raw(request("INVITE", &id, 1, &format!("i{call}"), ""));
        assert_eq!(sent, "180 INVITE, 200 INVITE");
        let bye = request("BYE", &id, 2, &format!("b{call}"), "").to_tag(&uas.tag);
        assert_eq!(uas.raw(bye), "200 BYE");
    }
    assert!(uas.shard().next_deadline().is_some());
    uas.advance(SECOND * (32 + 5));
    assert_eq!(uas.shard().next_deadline(), None);
    assert_eq!(uas.shard().record_statuses().count(), 0);
}

#[test]
fn content_length_delimits_datagram_body() {
    let options = |length, body| OPTIONS.replace("Content-Length: 0\n", length) + body;
    for (length, body, answer) in [
        ("Content-Length: 3\n", "abc", "200 OPTIONS"),
        (
            "Content-Length: 3\n",
            "abcOPTIONS sip:x SIP/2.0",
            "200 OPTIONS",
        ),
        ("", "abc", "200 OPTIONS"),
        ("Content-Length: 9\n", "abc", "400 OPTIONS"),
    ] {
        let mut uas = ShardFixture::default();
        assert_eq!(uas.raw(options(length, body)), answer, "{length:?}");
    }
}

#[test]
fn a_failed_reinvite_of_ours_changes_nothing_unless_the_dialog_is_gone() {
    for (status, ends) in [(488, false), (503, false), (408, true), (481, true)] {
        let mut world = World::new(1);
        let invite = request("INVITE", "c", 1, "i", "X-Sdp: 1\n");
        world.datagram(0, invite.sdp("v=0\r\no=- 1 1 IN IP4 h\r\n"));
        world.advance(MS);
        let tag = world.ack(0, "c", "a");
        let agreed = world.last().body().to_vec();
        world.signal(0, "INVITE a=inactive");
        assert_eq!(world.advance(MS), "INVITE");
        let req = world.last().clone();
        assert_ne!(req.body(), agreed);
        world.respond(0, &req, status, "", "");
        let sent = world.advance(MS);
        assert!(sent.starts_with("ACK"), "{status}: {sent}");
        world.send(0, "OPTIONS", "c", 2, "o", &tag);
        let sent = world.advance(MS);
        let expected = if ends { "481 OPTIONS" } else { "200 OPTIONS" };
        assert_eq!(sent, expected, "after {status}");
        if !ends {
            // The rejected offer did not replace the agreed SDP.
            world.send(0, "INVITE", "c", 3, "r", &tag);
            world.advance(MS);
            let ok = world.last().clone();
            let audio = |body: &[u8]| String::from_utf8_lossy(body).contains("a=inactive");
            assert_eq!(ok.status(), Some(200));
            assert!(!audio(ok.body()), "{ok:?}");
        }
    }
}
