//! Tests what a dial plan does if it sets nothing but peers, conditions and targets.

use callring::config::{Config, Env, Flags};
use callring_proto::app::{Message, Method};
use callring_testkit::{
    ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, OTHER, SECOND, invite_to, response,
};

use super::apps::start_shard;

/// The fixture's caller, and a carrier with two servers.
const PEERS: &str = r#"
[[peer]]
name = "office"
sources = ["192.0.2.9"]
[[peer]]
name = "carrier"
sources = ["192.0.2.20", "192.0.2.30"]
"#;
const MENU: &str = "[app.menu]\nurl = 'http://127.0.0.1:9000/'\n";
const NUMBER: &str = "+4930123456";

/// Starts a shard with one route, which leads to both servers of the carrier.
fn with_two_servers(first: &str, second: &str, keys: &str) -> B2buaFixture {
    let to = format!("to = ['sip:{first}@{CALLEE}', 'sip:{second}@{OTHER}']");
    start_shard(&format!("{PEERS}[[route]]\n{to}\n{keys}"))
}

/// Places a call that rings at the first server, and returns that server's INVITE.
fn ring(shard: &mut B2buaFixture, status: u16) -> Message {
    let invite = shard.dial("", OFFER);
    shard.respond(CALLEE, &invite, status, "");
    invite
}

fn errors(text: &str) -> String {
    let config = Config::load(Some(("c.toml", text)), &Env::default(), &Flags::default());
    format!("{:?}", config.unwrap_err().0)
}

#[test]
fn unrouted_call_is_rejected() {
    for text in [
        MENU.to_owned(),
        format!("{MENU}[[route]]\nmatch = {{ uri = '^sip:100@' }}\napp = 'menu'"),
        format!("{PEERS}[[route]]\nmatch = {{ uri = '^sip:0' }}\nto = ['sip:{CALLEE}']"),
    ] {
        let sent = invite_to(&mut start_shard(&text), "112", "1");
        assert_eq!(sent, "404 INVITE to caller", "{text}");
    }

    let sent = invite_to(&mut start_shard(""), "112", "1");
    assert_eq!(sent, "180 INVITE to caller, 200 INVITE to caller");
}

#[test]
fn listing_a_peer_closes_the_node() {
    let carrier = "[[peer]]\nname = 'carrier'\nsources = ['192.0.2.20']\n";
    for app in ["", "[app]\nkind = 'menu'\n", "[[route]]\napp = 'menu'\n"] {
        let menu = if app.is_empty() { "" } else { MENU };
        let mut shard = start_shard(&format!("{app}{menu}{carrier}"));
        assert_eq!(invite_to(&mut shard, "100", "1"), "403 INVITE to caller");
        assert!(shard.tasks.is_empty());
    }

    let mut shard = start_shard(&format!("[app]\nopen = true\n{carrier}"));
    assert!(invite_to(&mut shard, "100", "1").contains("200 INVITE"));
}

#[test]
fn application_without_peers_serves_any_caller() {
    let listener = "[[sip.listener]]\nlisten = 'udp://192.0.2.1:5060'\n";
    let mut shard = start_shard(&format!("{listener}{MENU}[[route]]\napp = 'menu'"));
    assert!(!invite_to(&mut shard, "100", "1").contains("403"));
    assert_eq!(shard.tasks.len(), 1);
}

#[test]
fn last_server_rings_for_an_hour() {
    let mut shard = with_two_servers(NUMBER, NUMBER, "");
    ring(&mut shard, 183);
    assert!(!shard.advance(3_595 * SECOND).contains("CANCEL"));
    assert!(shard.advance(10 * SECOND).contains("CANCEL to callee"));
}

#[test]
fn next_callee_rings_after_a_minute() {
    let mut shard = with_two_servers(NUMBER, "+4930654321", "");
    let invite = ring(&mut shard, 180);
    assert!(!shard.advance(55 * SECOND).contains("CANCEL"));
    assert!(shard.advance(6 * SECOND).contains("CANCEL to callee"));
    shard.respond(CALLEE, &invite, 487, "");
    assert_eq!(
        shard
            .last_request(OTHER, &Method::Invite)
            .uri()
            .unwrap()
            .user,
        Some("+4930654321")
    );
}

#[test]
fn target_that_has_timed_out_does_not_shorten_the_ringing_of_another() {
    let mut shard = with_two_servers("ivr", "ivr", "");
    invite_to(&mut shard, "ivr", "1");
    assert!(shard.advance(5 * SECOND).contains("INVITE to other"));
    shard.reply(OTHER, &Method::Invite, 486, "");

    assert_eq!(invite_to(&mut shard, "ivr", "2"), "INVITE to other");
    shard.reply(OTHER, &Method::Invite, 180, "");
    assert!(!shard.advance(120 * SECOND).contains("CANCEL"));
}

#[test]
fn server_that_never_rings_is_replaced_after_a_minute() {
    let mut shard = with_two_servers(NUMBER, NUMBER, "");
    ring(&mut shard, 100);
    assert!(shard.advance(61 * SECOND).contains("INVITE to other"));
}

#[test]
fn configured_ring_timeout_applies_to_the_last_target() {
    let mut shard = with_two_servers(NUMBER, NUMBER, "ring_timeout_s = 60");
    ring(&mut shard, 180);
    assert!(shard.advance(61 * SECOND).contains("CANCEL to callee"));
}

#[test]
fn callee_that_has_rung_does_not_ring_again() {
    for (first, second, keys, provisional, status, is_retried) in [
        (NUMBER, NUMBER, "", 180, 480, false),
        (NUMBER, NUMBER, "", 183, 408, false),
        (NUMBER, "030123456", "", 180, 480, false),
        (NUMBER, "004930123456", "", 180, 480, false),
        ("201", "201", "", 180, 480, false),
        (NUMBER, NUMBER, "", 100, 480, true),
        (NUMBER, NUMBER, "", 183, 503, true),
        (NUMBER, "+4930654321", "", 180, 480, true),
        ("201", "202", "", 180, 480, true),
        ("ivr", "ivr", "", 180, 480, true),
        (NUMBER, NUMBER, "retry_after_ringing = true", 180, 480, true),
        (NUMBER, NUMBER, "emergency = true", 180, 480, true),
        ("201", "202", "retry_after_ringing = false", 180, 503, false),
    ] {
        let mut shard = with_two_servers(first, second, keys);
        let invite = ring(&mut shard, provisional);
        let sent = shard.respond(CALLEE, &invite, status, "");
        let case = format!("{first} {second} {keys} {provisional} {status}: {sent}");
        assert_eq!(sent.contains("INVITE to other"), is_retried, "{case}");
        assert_eq!(sent.contains("INVITE to caller"), !is_retried, "{case}");
    }
}

#[test]
fn emergency_call_is_not_cancelled_in_a_queue() {
    let mut shard = with_two_servers("112", "110", "emergency = true");
    let invite = ring(&mut shard, 183);
    assert!(!shard.advance(1_800 * SECOND).contains("CANCEL"));
    let sent = shard.respond(CALLEE, &invite, 200, ANSWER);
    assert!(sent.contains("200 INVITE to caller"), "{sent}");
}

#[test]
fn emergency_call_to_a_sips_uri_needs_no_tls() {
    for (keys, expected) in [
        ("", "480 INVITE to caller"),
        ("emergency = true", "INVITE to callee"),
    ] {
        let mut shard = with_two_servers("112", "112", keys);
        let invite = shard.request("INVITE", 1, "").uri("sips:112@192.0.2.1");
        assert_eq!(shard.receive(CALLER, invite.sdp(OFFER).bytes()), expected);
    }
}

#[test]
fn emergency_call_exceeds_the_limits_of_both_peers_and_is_counted() {
    for limited in ["'office'", "'carrier'"] {
        let peers = PEERS.replace('"', "'");
        let peers = peers.replace(limited, &format!("{limited}\nmax_calls = 1"));
        let mut shard = start_shard(&format!(
            "{peers}[[route]]\nmatch = {{ uri = '^sip:112@' }}\nto = ['sip:112@{CALLEE}']\n\
             emergency = true\n[[route]]\nto = ['sip:{CALLEE}']"
        ));
        assert_eq!(invite_to(&mut shard, "030", "1"), "INVITE to callee");
        assert_eq!(invite_to(&mut shard, "030", "2"), "503 INVITE to caller");
        assert_eq!(invite_to(&mut shard, "112", "3"), "INVITE to callee");

        shard.advance(SECOND);
        assert_eq!(
            shard.peer_reports.peers[limited.trim_matches('\'')].calls,
            2
        );
    }
}

#[test]
fn emergency_call_is_offered_during_a_retry_after() {
    for host in [CALLEE, "carrier.example:5080"] {
        let mut shard = start_shard(&format!(
            "{PEERS}[[route]]\nmatch = {{ uri = '^sip:112@' }}\nto = ['sip:112@{host}']\n\
             emergency = true\n[[route]]\nto = ['sip:{CALLEE}', 'sip:{OTHER}']"
        ));
        invite_to(&mut shard, "030", "1");
        for server in [CALLEE, OTHER] {
            let invite = shard.last_request(server, &Method::Invite);
            shard.receive(
                server,
                response(&invite, 503, "To-tag: b\nRetry-After: 120\n", ""),
            );
        }

        assert_eq!(invite_to(&mut shard, "030", "2"), "503 INVITE to caller");
        let sent = invite_to(&mut shard, "112", "3") + &shard.advance(SECOND / 10);
        assert!(sent.starts_with("INVITE to"), "{host}: {sent}");
    }
}

#[test]
fn forwarding_counts_the_diversions_before_it() {
    let route = format!(
        "{PEERS}trusted = true\n[[route]]\nto = ['sip:201@{CALLEE}']\ntransfers = 'execute'"
    );
    for (diversion, expected) in [
        ("<sip:1@h>;counter=3, \"A, B\" <sip:2@h>", Some("counter=5")),
        ("<sip:1@h>;reason=unknown;counter=5", None),
    ] {
        let mut shard = start_shard(&route);
        let invite = shard.dial(&format!("Diversion: {diversion}\r\n"), OFFER);
        let sent = shard.respond(CALLEE, &invite, 302, "");

        let latest = shard.last_request(CALLEE, &Method::Invite);
        match expected {
            Some(count) => assert!(latest.header_named("Diversion").unwrap().ends_with(count)),
            None => assert!(sent.ends_with("482 INVITE to caller"), "{sent}"),
        }
    }
}

#[test]
fn emergency_call_is_offered_to_a_server_that_is_down() {
    let peers = format!("{PEERS}options_interval_s = 1\n");
    let mut shard = start_shard(&format!(
        "{peers}[[route]]\nmatch = {{ uri = '^sip:112@' }}\nto = ['sip:112@{CALLEE}']\n\
         emergency = true\n[[route]]\nto = ['sip:{CALLEE}']"
    ));
    shard.advance(40 * SECOND);
    assert!(invite_to(&mut shard, "030", "1").contains("503 INVITE to caller"));
    assert!(invite_to(&mut shard, "112", "2").contains("INVITE to callee"));
}

#[test]
fn outside_caller_cannot_request_an_automatic_answer() {
    let route = format!("{PEERS}[[route]]\nto = ['sip:201@{CALLEE}']\n");
    for (name, value, is_forwarded) in [
        ("Call-Info", "<sip:example.com>;answer-after=0", false),
        ("call-info", "<sip:example.com>;Answer-After=0", false),
        (
            "Alert-Info",
            "<http://example.com>;info=alert-autoanswer",
            false,
        ),
        (
            "Alert-Info",
            "<urn:alert:source:external>, Ring Answer",
            false,
        ),
        ("Alert-Info", "<urn:alert:service:auto-answer>", false),
        ("Answer-Mode", "Auto", false),
        ("Priv-Answer-Mode", "Auto;require", false),
        ("P-Auto-Answer", "normal", false),
        ("Intercom", "true", false),
        ("Alert-Info", "<urn:alert:source:external>", true),
        (
            "Call-Info",
            "<https://example.com/a.png>;purpose=icon",
            true,
        ),
    ] {
        let field = format!("{name}: {value}\r\n");
        let invite = start_shard(&route).dial(&field, OFFER);
        assert_eq!(invite.header_named(name).is_some(), is_forwarded, "{field}");

        let passing = format!("{route}headers = {{ pass = ['*', '{name}'] }}");
        let invite = start_shard(&passing).dial(&field, OFFER);
        assert_eq!(invite.header_named(name), Some(value));
    }

    let mut shard = start_shard(&route);
    ring(&mut shard, 180);
    let talk = "Event: talk\r\nSubscription-State: active\r\n";
    assert_eq!(shard.caller("NOTIFY", 2, talk, ""), "403 NOTIFY to caller");
}

#[test]
fn pbx_can_request_an_automatic_answer() {
    let mut shard = start_shard(&format!(
        "{PEERS}[[route]]\nmatch = {{ peer = 'office' }}\nto = ['sip:201@{CALLEE}']\n\
         [[route]]\nmatch = {{ method = ['REGISTER', 'INVITE'] }}\nauth = 'server'\n\
         to = ['sip:${{uri.user}}@192.0.2.9']"
    ));
    let invite = shard.dial("Answer-Mode: Auto\r\n", OFFER);
    assert_eq!(invite.header_named("Answer-Mode"), Some("Auto"));
}

#[test]
fn message_takes_a_route_with_a_caller_id_only_if_it_is_named() {
    let route = format!("{PEERS}[[route]]\nto = ['sip:{NUMBER}@{CALLEE}']\n");
    let from = "from = 'sip:+4930555@carrier.example'\n";
    let method = "match = { method = ['INVITE', 'MESSAGE'] }";
    for (keys, expected) in [
        (String::new(), "MESSAGE to callee"),
        (from.to_owned(), "404 MESSAGE to caller"),
        (format!("{from}{method}"), "MESSAGE to callee"),
    ] {
        let mut shard = start_shard(&format!("{route}{keys}"));
        assert_eq!(shard.caller("MESSAGE", 1, "", ""), expected, "{keys}");
    }
}

#[test]
fn trunk_cannot_dial_out_through_itself() {
    let trunk = "[[peer]]\nname = 'trunk'\nsources = ['192.0.2.0/24']\n";
    let inbound = "[[route]]\nmatch = { peer = 'trunk', uri = '^sip:100@' }\napp = 'menu'\n";
    let outbound = |peer: &str| {
        format!("[[route]]\nmatch = {{ {peer} uri = '^sip:(\\+\\d+)@' }}\nto = ['sip:$1@{CALLEE}']")
    };

    for (peer, expected) in [
        ("", "404 INVITE to caller"),
        ("peer = 'trunk',", "INVITE to callee"),
    ] {
        let mut shard = start_shard(&format!("{MENU}{trunk}{inbound}{}", outbound(peer)));
        assert_eq!(invite_to(&mut shard, "+499001234", "1"), expected);
    }
}

#[test]
fn route_for_an_application_matches_no_sip_caller() {
    let route = |condition| {
        format!("{MENU}{PEERS}[[route]]\nmatch = {{ {condition} }}\nto = ['sip:{CALLEE}']")
    };
    let mut shard = start_shard(&route("app = 'menu'"));
    assert_eq!(invite_to(&mut shard, NUMBER, "1"), "404 INVITE to caller");

    assert!(errors(&route("app = 'shop'")).contains("there is no [app.shop]"));
    assert!(errors(&route("app = 'menu', peer = 'office'")).contains("both a peer and"));
}

#[test]
fn servers_are_pinged_if_their_route_depends_on_it() {
    let pbx = "auth = 'server'";
    for (peer_keys, route_keys, is_pinged) in [
        ("", "", false),
        ("", "on_lost = 'redial'", true),
        ("", pbx, true),
        ("options_interval_s = 0", pbx, false),
    ] {
        let to = format!("to = ['sip:{CALLEE}', 'sip:{OTHER}']");
        let mut shard = start_shard(&format!(
            "{PEERS}{peer_keys}\n[[route]]\n{to}\n{route_keys}"
        ));
        let sent = shard.advance(20 * SECOND);
        assert_eq!(
            sent.contains("OPTIONS"),
            is_pinged,
            "{peer_keys} {route_keys}"
        );
    }
}
