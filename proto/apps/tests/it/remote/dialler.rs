//! One table of tests for a route and for an application's `dial`, which share the dialler.

use std::sync::Arc;

use callring_apps::B2bua;
use callring_apps::media_commands::{MEDIA_STEP, MediaRequest};
use callring_apps::remote::{Remote, Settings};
use callring_apps::routing::{Plan, Router};
use callring_proto::app::Method::{Bye, Cancel, Invite, Notify, Refer};
use callring_proto::app::{CdrSink, Message, Reply, Source};
use callring_proto::base::flow::{Flow, Transport};
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER, OTHER, SECOND};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use crate::b2bua::registered::{connect, register_with, respond};

const USER: &str = "registered:b@example.com";
const PHONES: [&str; 2] = [CALLEE, OTHER];

/// Routes every call to one target. It trusts the caller and the UA at [`CALLEE`].
struct OneTarget(String);

impl Router for OneTarget {
    fn route(&self, _: &Message, _: Source<'_>) -> Result<Plan, Reply> {
        Ok(Plan::to(&self.0))
    }

    fn trusts_caller(&self, _: &Message, _: Source<'_>) -> bool {
        true
    }

    fn trusts_target(&self, target: &str) -> bool {
        target.contains(CALLEE)
    }
}

struct Dialler {
    app: AppFixture,
    is_route: bool,
    target: String,
    flows: Vec<Flow>,
}

/// Runs a test with a route and with an application.
fn with_both(target: &str, test: impl Fn(Dialler)) {
    for is_route in [true, false] {
        let router = OneTarget(target.to_owned());
        let app = AppFixture::running(match is_route {
            true => B2bua::new(router).into(),
            false => Remote::new(settings(false), Arc::new(router)).into(),
        });
        let (target, flows) = (target.to_owned(), Vec::new());
        test(Dialler {
            app,
            is_route,
            target,
            flows,
        });
    }
}

impl Dialler {
    /// Registers two phones with these q-values, and calls their user.
    fn ring(&mut self, q_values: [&str; 2]) {
        for (at, q) in (0_u32..).zip(q_values) {
            let (shard, address) = (&mut self.app.shard, PHONES[at as usize]);
            let flow = connect(shard, (u64::from(at) + 1, 5060), Transport::Tcp, address);
            let own = format!("uuid:{at}>\";q={q}");
            register_with(shard, &flow, at * 10, |text| {
                text.replace("uuid:1>\"", &own)
                    .replace("ID: phone", &format!("ID: phone{at}"))
                    .replace(":4000", &format!(":400{at}"))
            });
            self.flows.push(flow);
        }
        self.call("", json!({}));
    }

    fn call(&mut self, fields: &str, mut dial: Value) {
        self.app.shard.caller("INVITE", 1, fields, OFFER);
        if !self.is_route {
            (dial["to"], dial["join"]) = (json!(self.target), json!("caller"));
            self.app.on("incoming", json!([{ "dial": dial }]));
        }
    }

    fn has(&self, phone: usize, method: &callring_proto::app::Method) -> bool {
        let sent = self.app.shard.sent_to(PHONES[phone]);
        sent.iter()
            .any(|message| message.is_request() && message.method() == method)
    }

    fn respond(&mut self, phone: usize, status: u16) {
        let invite = self.app.shard.last_request(PHONES[phone], &Invite);
        respond(&mut self.app.shard, &self.flows[phone], &invite, status);
    }

    /// Returns the status with which the call has failed.
    fn failure(&mut self) -> Option<u16> {
        if self.is_route {
            return self
                .app
                .shard
                .sent_to(CALLER)
                .last()?
                .status()
                .filter(|status| *status >= 300);
        }
        if self.app.event()["event"] == "ringing" {
            self.app.expect_event("ringing");
        }
        serde_json::from_value(self.app.event()["status"].clone()).unwrap()
    }
}

#[test]
fn lower_q_value_rings_after_a_rejection_or_16_s() {
    for rejects in [true, false] {
        with_both(USER, |mut dialler| {
            dialler.ring(["0.1", "1.0"]);
            dialler.respond(1, 180);
            dialler.app.pass(15);
            assert!(!dialler.has(0, &Invite));
            if rejects {
                dialler.respond(1, 486);
            } else {
                dialler.app.pass(2);
            }
            assert!(dialler.has(0, &Invite));
        });
    }
}

#[test]
fn best_response_of_the_phones_is_reported() {
    for (first, second, best) in [
        (486, 500, 486),
        (500, 486, 486),
        (486, 480, 486),
        (486, 603, 603),
        (404, 503, 404),
    ] {
        with_both(USER, |mut dialler| {
            dialler.ring(["1"; 2]);
            dialler.respond(0, first);
            assert_eq!(dialler.failure(), None);
            dialler.respond(1, second);
            assert_eq!(dialler.failure(), Some(best));
        });
    }
}

#[test]
fn answer_or_603_cancels_the_other_phone() {
    for status in [200, 603] {
        with_both(USER, |mut dialler| {
            dialler.ring(["1"; 2]);
            dialler.respond(1, 180);
            dialler.respond(0, status);
            let cancel = dialler.app.shard.last_request(OTHER, &Cancel);
            let reason = cancel.header_named("Reason").unwrap_or_default();
            assert_eq!(reason.contains("cause=200"), status == 200);
        });
    }
}

#[test]
fn phone_that_answers_second_is_hung_up() {
    with_both(USER, |mut dialler| {
        dialler.ring(["1"; 2]);
        dialler.respond(0, 200);
        dialler.respond(1, 200);
        assert!(dialler.has(1, &Bye) && !dialler.has(0, &Bye));
    });
}

#[test]
fn user_without_an_answer_or_a_phone_fails_with_its_own_status() {
    with_both(USER, |mut dialler| {
        dialler.ring(["1"; 2]);
        dialler.respond(0, 180);
        dialler.respond(1, 180);
        if !dialler.is_route {
            dialler.app.expect_event("ringing");
        }
        // A route's last callee rings for five minutes, and an application's for one.
        dialler.app.pass(if dialler.is_route { 299 } else { 59 });
        assert!(!dialler.has(0, &Cancel));
        dialler.app.pass(2);
        assert_eq!(dialler.failure(), Some(408));
    });
    for (target, status) in [(USER, 480), ("registered:x@example.com", 404)] {
        with_both(target, |mut dialler| {
            dialler.call("", json!({}));
            assert_eq!(dialler.failure(), Some(status));
        });
    }
}

#[test]
fn requests_of_an_early_dialog_pass_between_the_caller_and_its_only_fork() {
    with_both(USER, |mut dialler| {
        dialler.ring(["1", "0.1"]);
        dialler.respond(0, 180);
        if dialler.is_route {
            assert_eq!(
                dialler.app.shard.caller("INFO", 2, "", ""),
                "INFO to callee"
            );
        }
    });
}

const WITHHELD: &str = "P-Asserted-Identity: <sip:+4930555111@carrier.example>\r\nPrivacy: id\r\n\
                        Diversion: <sip:1@carrier.example>\r\nIdentity: a.b.c\r\n";

#[test]
fn identity_reaches_only_a_trusted_peer() {
    for address in PHONES {
        with_both(&format!("sip:1@{address}"), |mut dialler| {
            dialler.call(WITHHELD, json!({}));
            let invite = dialler.app.shard.last_request(address, &Invite);
            for name in ["P-Asserted-Identity", "Diversion", "Identity"] {
                assert_eq!(
                    invite.header_named(name).is_some(),
                    address == CALLEE,
                    "{name}"
                );
            }
            assert_eq!(invite.header_named("Privacy"), Some("id"));
            let is_anonymous = invite.from().unwrap().uri.user == Some("anonymous");
            assert_eq!(is_anonymous, address == OTHER);
        });
    }
}

#[test]
fn application_cannot_present_a_withheld_number_by_mistake() {
    for (address, from, shown, privacy) in [
        (CALLEE, "030555111", "030555111", Some("id")),
        (OTHER, "030555111", "anonymous", Some("id")),
        (OTHER, "+4989777000", "+4989777000", None),
    ] {
        with_both(&format!("sip:1@{address}"), |mut dialler| {
            if !dialler.is_route {
                dialler.call(WITHHELD, json!({"from": format!("sip:{from}@example.com")}));
                let invite = dialler.app.shard.last_request(address, &Invite);
                assert_eq!(invite.from().unwrap().uri.user, Some(shown));
                assert_eq!(invite.header_named("Privacy"), privacy);
            }
        });
    }
}

#[test]
fn application_rings_32_targets_and_the_losers_miss_no_call() {
    let mut app = AppFixture::called(settings(false));
    let dial = |at| json!({"dial": {"to": format!("sip:{at}@{CALLEE}"), "as": format!("a{at}")}});
    let commands = [json!({"ring": {}})].into_iter().chain((0..32).map(dial));
    app.on("incoming", commands.collect());
    let invites = app.shard.sent_to(CALLEE);
    assert_eq!(invites.len(), 32);
    app.shard.respond(CALLEE, &invites[1], 180, "");
    app.expect_event("ringing");
    app.shard.respond(CALLEE, &invites[31], 200, ANSWER);
    app.on("answered leg=a31", json!([{"hangup": {"leg": "a1"}}]));
    let cancel = app.shard.last_request(CALLEE, &Cancel);
    assert!(cancel.header_named("Reason").unwrap().contains("cause=200"));
}

#[test]
fn hold_music_continues_while_the_partner_gets_a_prompt() {
    let hold = Some("hold".into());
    let dial = json!({"dial": {"to": format!("sip:1@{CALLEE}")}});
    let mut app = AppFixture::up(
        Settings {
            hold,
            ..settings(true)
        },
        json!([{"hold": {}}, dial]),
    );
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.steps();
    app.on(
        "answered",
        json!([{"play": "whisper"}, {"join": ["caller", "callee"]}]),
    );
    assert!(!app.steps().contains("Stop(1)"));
    app.pass(3);
    assert!(app.steps().contains("Join"));
}

#[test]
fn transferor_and_cdr_get_the_status_of_a_failed_transfer() {
    let dial_to = vec!["^sip:b@".parse().unwrap()];
    let mut app = AppFixture::with_cdrs(Settings {
        dial_to,
        ..settings(false)
    });
    app.shard.caller("INVITE", 1, "", OFFER);
    app.on(
        "incoming",
        json!([{"dial": {"to": format!("sip:b@{CALLEE}"), "join": "caller"}}]),
    );
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.shard.caller("ACK", 1, "", "");
    app.caller("REFER", &format!("Refer-To: <sip:b@{OTHER}>\r\n"), "");
    app.ua_responds(CALLER, &Notify, 200, "");
    app.ua_responds(OTHER, &Invite, 486, "");
    let notify = app.shard.last_request(CALLER, &Notify);
    assert!(notify.body().starts_with(b"SIP/2.0 486"));
    app.bye();
    app.shard.advance(SECOND * 40);
    while !app.event().is_null() {
        app.app_responds("{}");
    }
    app.shard.advance(SECOND);
    let run = app.take(CdrSink::File.function()).unwrap();
    let cdrs: Value = serde_json::from_slice(&run.task.payload).unwrap();
    let transfer = &cdrs[0]["transfers"][0];
    assert_eq!(
        [&transfer["by"], &transfer["status"]],
        [&json!("sip:a@192.0.2.9"), &json!(486)]
    );
}

#[test]
fn engine_is_asked_for_the_address_family_of_the_target() {
    for (host, expected) in [("[fd00::9]", true), (CALLEE, false)] {
        let mut app = AppFixture::called(settings(true));
        app.event();
        app.is_slow = true;
        app.on(
            "incoming",
            json!([{"dial": {"to": format!("sip:1@{host}")}}]),
        );
        let step = app.take(MEDIA_STEP).unwrap();
        assert_eq!(
            MediaRequest::decode(&step.task.payload).unwrap().1.to_ipv6,
            expected
        );
    }
}

#[test]
fn transfer_command_takes_headers() {
    let transfer = json!({"transfer": {"to": "sip:1@example.com", "headers": {"X-Ticket": "7"}}});
    let mut app = AppFixture::up(settings(false), json!([{"answer": {}}, transfer]));
    app.shard.advance(SECOND / 10);
    let refer = app.shard.last_request(CALLER, &Refer);
    assert_eq!(refer.header_named("X-Ticket"), Some("7"));
}

#[test]
fn application_avoids_a_target_that_has_timed_out() {
    let to = [CALLEE, OTHER].map(|address| format!("sip:b@{address}"));
    let mut app = AppFixture::called(settings(false));
    let sent = app.on("incoming", json!([{"dial": {"to": to}}]));
    assert!(sent.contains("INVITE to callee"), "{sent}");
    assert!(app.pass(4).contains("INVITE to other"));
    app.shard.reply(OTHER, &Invite, 486, "");
    app.pass(0);

    let sent = app.on("failed", json!([{"dial": {"to": to}}]));
    assert_eq!(sent, "INVITE to other");
    let sent = app.shard.reply(OTHER, &Invite, 503, "");
    assert!(sent.ends_with("INVITE to callee"), "{sent}");
    app.pass(4);
    app.expect_event("failed");
}

#[test]
fn outside_party_transfers_to_a_public_number_only_with_refer_from() {
    const NUMBER: &str = "+4990012300";
    for (transferor, callee, target, refer_from, status) in [
        (CALLER, "201", NUMBER, None, "603"),
        (CALLER, "201", "%2B4990012300;npdi", None, "603"),
        (CALLER, "201", NUMBER, Some("*"), "202"),
        (CALLER, "201", "202", None, "202"),
        (CALLEE, "201", NUMBER, None, "202"),
        (CALLEE, "+4930123456", NUMBER, None, "603"),
    ] {
        let settings = Settings {
            dial_to: vec!["^sip:".parse().unwrap()],
            ..settings(false)
        };
        let remote = Remote::new(settings, Arc::new(OneTarget(String::new())))
            .refer_from(Vec::from_iter(refer_from.map(str::to_owned)));
        let mut app = AppFixture::running(remote.into());
        app.shard.caller("INVITE", 1, "", OFFER);
        let dial = json!({"to": format!("sip:{callee}@{CALLEE}"), "join": "caller"});
        app.on("incoming", json!([{ "dial": dial }]));
        app.ua_responds(CALLEE, &Invite, 200, ANSWER);
        app.shard.caller("ACK", 1, "", "");

        let refer_to = format!("Refer-To: <sip:{target}@{OTHER}>\r\n");
        let sent = match transferor {
            CALLER => app.caller("REFER", &refer_to, ""),
            _ => app.shard.callee_with("REFER", 1, &refer_to, ""),
        };
        assert!(
            sent.contains(&format!("{status} REFER")),
            "{callee} {target}: {sent}"
        );
    }
}
