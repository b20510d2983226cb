//! Unusual and flawed messages pass through the B2BUA, and what it writes is escaped (SIP.md S10).

use callring_apps::B2bua;
use callring_apps::routing::Plan;
use callring_proto::app::{Apps, Message, Method, RegistrationLimits, Source, Users};
use callring_proto::base::quota::Quotas;
use callring_proto::sip::digest::Hash;
use callring_proto::sip::uri::unescape;
use callring_testkit::{
    ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, SECOND, authorization, request, response, route,
};

#[test]
fn flawed_2xx_establishes_the_call() {
    for (old, new) in [
        ("Contact:", "x: 1800\r\nSession-Expires: 900\r\nContact:"),
        ("Contact:", "Content-Type: application/sdp\r\nContact:"),
        (
            "Contact:",
            "no colon\r\nBad Name: 1\r\nX-Nul: \0\r\nContact:",
        ),
        ("\r\nContact:", "\nContact:"),
        ("Contact: ", "Contact: Doe, John "),
        (
            "<sip:desk@192.0.2.20:5080>",
            "sip:desk@192.0.2.20:5080;a=\"<b>\"",
        ),
        ("Content-Length: ", "Content-Length: 1"),
        ("Content-Length: ", "Content-Length: x"),
        ("To: ", "To: Doe, John "),
        ("To: ", "To: \"Doe\\\" "),
        (";tag=b\r", ";;tag=b;\r"),
        (";rport", ";rport;"),
        ("200 OK", " 200 OK"),
        ("200 OK", "200 OK [call processing]"),
    ] {
        let mut shard = B2buaFixture::new();
        let extra = format!("To-tag: b\nContact: <sip:desk@{CALLEE}>");
        let ok = response(&shard.dial("", OFFER), 200, &extra, ANSWER);
        let ok = String::from_utf8_lossy(&ok);
        assert!(ok.contains(old), "{old}");
        let sent = shard.receive(CALLEE, ok.replace(old, new).into());
        assert_eq!(sent, "ACK to callee, 200 INVITE to caller", "{new}");
        assert_eq!(shard.last_sent().body(), ANSWER.as_bytes());
        let ack = shard.last_request(CALLEE, &Method::Ack);
        assert_eq!(
            (ack.uri().unwrap().user, ack.to_tag()),
            (Some("desk"), Some("b")),
            "{new}"
        );
    }
}

#[test]
fn oversized_sdp_in_a_2xx_ends_both_legs() {
    for reinvite in [false, true] {
        let apps = Apps::from(B2bua::new(route)).quotas(Quotas::default());
        let mut shard = B2buaFixture::running(apps);
        let expected = if reinvite {
            shard = shard.established();
            shard.caller("INVITE", 2, "", OFFER);
            "BYE to caller"
        } else {
            shard.caller_to("one", "INVITE", 1, "", OFFER);
            "408 INVITE to caller"
        };
        let large = ANSWER.to_owned() + &"a=x\r\n".repeat(4_000);
        let sent = shard.reply(CALLEE, &Method::Invite, 200, &large);
        assert!(sent.starts_with("ACK to callee, BYE to callee"), "{sent}");
        assert!(sent.contains(expected), "{sent}");
        shard.is_empty();
    }
}

#[test]
fn request_may_repeat_a_field_only_with_the_same_value() {
    for (extra, expected) in [
        (
            "Max-Forwards: 70\nx: 600\nSession-Expires: 600\n",
            "INVITE to callee",
        ),
        ("Max-Forwards: 69\n", "400 INVITE to caller"),
        ("Max-Forwards: 70\nRoute: <\n", "400 INVITE to caller"),
        ("Max-Forwards: 70\nno colon\n", "400 INVITE to caller"),
    ] {
        assert_eq!(
            B2buaFixture::new().caller("INVITE", 1, extra, OFFER),
            expected,
            "{extra}"
        );
    }
}

#[test]
fn allow_is_read_from_all_lines() {
    let (mut shard, allow) = (B2buaFixture::new(), "Allow: INVITE, BYE\nAllow: INFO\n");
    let invite = shard.dial(allow, OFFER);
    shard.receive(
        CALLEE,
        response(&invite, 200, &format!("To-tag: b\n{allow}"), ANSWER),
    );
    shard.caller("ACK", 1, "", "");
    assert_eq!(shard.caller("INFO", 2, "", ""), "INFO to callee");
    assert_eq!(shard.callee("INFO", 1, ""), "INFO to caller");
}

#[test]
fn compact_names_are_expanded_for_webhooks_and_callees() {
    let mut shard = B2buaFixture::new();
    shard.caller_to("asked", "INVITE", 1, "s: lunch\n", OFFER);
    assert!(String::from_utf8_lossy(&shard.tasks[0].task.payload).contains("Subject"));
    let invite = B2buaFixture::new().dial("u: talk\n", OFFER);
    assert!(
        invite
            .fields()
            .any(|field| field.name_text == "Allow-Events")
    );
}

#[test]
fn privacy_is_read_from_all_remote_party_ids() {
    let extra =
        "Remote-Party-ID: <sip:b@h>;party=called\nRemote-Party-ID: <sip:a@h>;privacy=full\n";
    let invite = B2buaFixture::new().dial(extra, OFFER);
    assert_eq!(invite.from().unwrap().uri.user, Some("anonymous"));
}

#[test]
fn display_name_survives_the_rewriting_of_from() {
    for (written, name) in [
        (r"Sami\", r"Sami\"),
        (r#""Sami\ ""#, "Sami "),
        (r#""\"S\"""#, "\"S\""),
    ] {
        let mut shard = B2buaFixture::new();
        let invite = shard.request("INVITE", 1, "").sdp(OFFER);
        shard.receive(
            CALLER,
            invite.from(&format!("{written} <sip:a@10.0.0.1>")).bytes(),
        );
        let invite = shard.last_request(CALLEE, &Method::Invite);
        assert_eq!(invite.from().unwrap().display_text().unwrap(), name);
    }
}

#[test]
fn dialog_id_is_escaped_in_refer_to() {
    let mut shard = B2buaFixture::new();
    let invite = shard.dial("", OFFER);
    shard.receive(CALLEE, response(&invite, 200, "To-tag: 1+%41`", ANSWER));
    shard.caller("ACK", 1, "", "");
    let tag = shard.tag_of_caller();
    let extra = format!("r: <sip:b@h?Replaces=c%3Bto-tag%3D{tag}%3Bfrom-tag%3Da>\n");
    assert_eq!(shard.caller("REFER", 2, &extra, ""), "REFER to callee");
    let refer_to = unescape(shard.last_sent().header_named("Refer-To").unwrap());
    assert!(refer_to.contains(";to-tag=1+%41`;"), "{refer_to}");
}

#[test]
fn name_of_a_registered_user_is_escaped_in_to() {
    let route = |_: &Message, _: Source<'_>| {
        Ok(Plan {
            targets: vec!["registered:9#>@example.com".to_owned()],
            ring_timeout: SECOND * 60,
            ..Plan::default()
        })
    };
    let line = format!(
        "9#>:example.com:{}",
        Hash::Md5.secret("9#>", "example.com", "p")
    );
    let users = Users::read(&line, &["example.com".to_owned()]).unwrap();
    let apps = Apps::from(B2bua::new(route)).registrar(RegistrationLimits::default());
    let mut shard = B2buaFixture::running(apps.users(users.into()));
    let to = "<sip:9%23%3E@example.com>";
    let register = |cseq: u32, extra: &str| {
        request("REGISTER", "r", cseq, &cseq.to_string(), extra)
            .sent_by(CALLEE)
            .to(to)
            .bytes()
    };
    shard.receive(CALLEE, register(1, ""));
    let credentials = authorization(shard.last_sent(), "REGISTER", ("9#>", "p"));
    shard.receive(CALLEE, register(2, &credentials));
    assert_eq!(shard.dial("", OFFER).header_named("To"), Some(to));
}

#[test]
fn sdp_without_a_type_or_with_a_short_length_reaches_the_other_party() {
    let damages: [fn(&str, usize) -> String; 3] = [
        |text, _| text.replace("Content-Type: application/sdp\r\n", ""),
        |text, length| text.replace(&format!("Length: {length}"), "Length: 0"),
        |text, length| text.replace(&format!("Length: {length}"), "Length: 20"),
    ];
    for damage in damages {
        let mut shard = B2buaFixture::new();
        let intact = shard.request("INVITE", 1, "").sdp(OFFER).bytes();
        let damaged = damage(&String::from_utf8_lossy(&intact), OFFER.len());
        assert_ne!(damaged.as_bytes(), &intact[..]);
        shard.receive(CALLER, damaged.into());
        let invite = shard.last_request(CALLEE, &Method::Invite);
        assert_eq!(invite.sdp(), OFFER.as_bytes());

        let extra = format!("To-tag: b\nContact: <sip:desk@{CALLEE}>");
        let ok = response(&invite, 200, &extra, ANSWER);
        let damaged = damage(&String::from_utf8_lossy(&ok), ANSWER.len());
        shard.receive(CALLEE, damaged.into());
        assert_eq!(shard.last_sent().sdp(), ANSWER.as_bytes());
    }
}

#[test]
fn request_whose_head_has_no_carriage_returns_is_served() {
    let mut shard = B2buaFixture::new();
    let invite = shard.request("INVITE", 1, "").sdp(OFFER).to_string();
    let (head, body) = invite.split_once("\r\n\r\n").unwrap();
    let sloppy = format!("{}\n\n{body}", head.replace('\r', ""));
    shard.receive(CALLER, sloppy.into());
    let sent = shard.last_request(CALLEE, &Method::Invite);
    assert_eq!(sent.sdp(), OFFER.as_bytes());
}

#[test]
fn display_name_with_wrong_quotes_is_repaired() {
    for name in ["Doe, Jane", "\"\"Doe, Jane\"\""] {
        let mut shard = B2buaFixture::new();
        let invite = shard.request("INVITE", 1, "").sdp(OFFER).to_string();
        let (before, from) = invite.split_once("From: ").unwrap();
        let address = &from[from.find('<').unwrap()..];
        shard.receive(CALLER, format!("{before}From: {name} {address}").into());

        let sent = shard.last_request(CALLEE, &Method::Invite);
        let from = sent.header_named("From").unwrap();
        assert!(from.starts_with("\"Doe, Jane\" <"), "{from}");
    }
}
