//! Goal: legs are dialled, joined and ended as an application says, also without a media engine.

use callring_apps::remote::Settings;
use callring_proto::app::Method::{Bye, Info, Invite, Refer};
use callring_proto::base::flow::Transport;
use callring_proto::io::{FlowEnd, Input};
use serde_json::{Value, json};

use super::answered;
use super::bench::{Bench, settings};
use crate::b2bua::registered::{answer, connect, register};
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER, OTHER};

pub(super) fn for_caller(hosts: &[&str]) -> Value {
    let to: Vec<String> = hosts.iter().map(|host| format!("sip:b@{host}")).collect();
    json!({"dial": {"to": to, "join": "caller"}})
}

fn offered(bench: &Bench, who: &str) -> String {
    String::from_utf8_lossy(bench.desk.asked(who, &Invite).body()).into_owned()
}

#[test]
fn targets_are_tried_in_turn_and_joined_phones_learn_of_each_other() {
    let commands = json!([{"answer": {}}, for_caller(&[OTHER, CALLEE])]);
    let mut bench = Bench::up(settings(false), commands);
    let said = bench.says(OTHER, &Invite, 486, "");
    assert_eq!(said, "ACK to other, INVITE to callee");
    assert_eq!(offered(&bench, CALLEE), OFFER);
    bench.says(CALLEE, &Invite, 180, "");
    bench.hears("ringing leg=callee");
    bench.says(CALLEE, &Invite, 200, ANSWER);
    assert!(offered(&bench, CALLER).contains("m=audio 6 "));
    assert_eq!(bench.says(CALLER, &Invite, 200, OFFER), "ACK to caller");
    bench.hears(r#"answered legs={"callee":"up","caller":"up"}"#);
    // The callee holds, and comes back.
    for (cseq, own, theirs) in [(1, "sendonly", "recvonly"), (2, "sendrecv", "sendrecv")] {
        let says = format!("{ANSWER}a={own}\r\n");
        bench.desk.callee("INVITE", cseq, &says);
        bench.desk.callee("ACK", cseq, "");
        assert!(offered(&bench, CALLER).contains(own));
        let said = bench.says(CALLER, &Invite, 200, &format!("{OFFER}a={theirs}\r\n"));
        if said.contains("INVITE to callee") {
            assert_eq!(bench.says(CALLEE, &Invite, 200, &says), "ACK to callee");
        }
    }
    assert!(offered(&bench, CALLEE).contains("sendrecv"));
    assert!(bench.desk.callee("BYE", 3, "").contains("BYE to caller"));
    bench.hears("left leg=callee cause=bye");
    bench.hears("left leg=caller cause=hangup");
    bench.over();
}

#[test]
fn of_two_that_are_dialled_the_first_has_the_caller_who_stays_anonymous() {
    let mut bench = Bench::invited(settings(false), "Privacy: id\r\n", OFFER);
    bench.on(
        "incoming",
        json!([for_caller(&[OTHER]), for_caller(&[CALLEE])]),
    );
    let invite = bench.desk.asked(OTHER, &Invite);
    assert!(invite.header_named("From").unwrap().contains("anonymous"));
    assert_eq!(invite.max_forwards(), Some(69));
    assert_eq!(bench.says(OTHER, &Invite, 180, ""), "180 INVITE to caller");
    let said = bench.says(CALLEE, &Invite, 200, ANSWER);
    assert!(said.contains("CANCEL to other") && said.contains("200 INVITE to caller"));
    bench.hears("ringing leg=callee");
    bench.hears("answered leg=callee2");
    bench.hears(r#"left leg=callee legs={"callee2":"up","caller":"up"}"#);
}

#[test]
fn a_callback_tries_a_hundred_times_after_the_caller_has_left() {
    let mut bench = answered();
    let desk = || json!([{"dial": {"as": "desk", "to": format!("sip:{CALLEE}")}}]);
    bench.bye();
    assert_eq!(bench.on("left", desk()), "INVITE to callee");
    for _ in 0..100 {
        bench.says(CALLEE, &Invite, 486, "");
        bench.on(
            "failed leg=desk status=486",
            json!([{"timer": {"again": 1}}]),
        );
        bench.pass(1);
        assert_eq!(bench.on("timer", desk()), "INVITE to callee");
    }
    bench.says(CALLEE, &Invite, 200, ANSWER);
    let back = json!([{"dial": {"as": "caller", "to": format!("sip:{CALLER}"), "join": "desk"}}]);
    assert_eq!(bench.on("answered leg=desk", back), "INVITE to caller");
    bench.says(CALLER, &Invite, 200, OFFER);
    assert!(offered(&bench, CALLEE).contains("m=audio 4000"));
    bench.says(CALLEE, &Invite, 200, ANSWER);
    bench.on("answered leg=caller", json!([{"hangup": {}}]));
    bench.says(CALLER, &Bye, 200, "");
    bench.hears("left leg=desk");
    bench.hears("left leg=caller");
    let cdr = bench.over();
    let legs = cdr["legs"].as_array().unwrap();
    assert_eq!(legs.iter().filter(|leg| leg["status"] == 200).count(), 3);
    assert_eq!(cdr["legs_omitted"], 103 - legs.len());
}

#[test]
fn nobody_is_called_or_referred_to_beyond_dial_to() {
    let bounded = Settings {
        dial_to: vec![regex_lite::Regex::new("^sip:desk@").unwrap()],
        ..settings(false)
    };
    let mut bench = Bench::up(bounded, json!([{"answer": {}}, for_caller(&[CALLEE])]));
    let transfer = |to: &str| json!([{"transfer": {"to": to}}]);
    assert_eq!(bench.on("failed status=403", transfer("sip:far@x")), "");
    assert!(bench.desk.said_to(CALLEE).is_empty());
    bench.on("done status=403", transfer("sip:desk@x"));
    bench.says(CALLER, &Refer, 202, "");
    assert_eq!(bench.event(), Value::Null);
    let fields =
        "Event: refer\r\nSubscription-State: terminated\r\nContent-Type: message/sipfrag\r\n";
    bench.caller("NOTIFY", fields, "SIP/2.0 486 Busy Here\r\n");
    let info = || json!([{"request": {"body": "hello"}}]);
    bench.on("done command=transfer status=486", info());
    bench.says(CALLER, &Info, 415, "");
    bench.on("done command=request status=415", info());
    bench.bye();
    bench.hears("done status=unknown");
    bench.hears("left");
    bench.over();
}

#[test]
fn a_registered_browser_is_offered_webrtc_and_called_again_when_it_is_back() {
    let user = |name| json!([{"dial": {"to": format!("registered:{name}@example.com")}}]);
    let mut bench = Bench::called(settings(true));
    bench.on("incoming", user("nobody"));
    bench.on("failed status=404", user("b"));
    let flow = connect(&mut bench.desk, (1, 5060), Transport::Ws, CALLEE);
    register(&mut bench.desk, &flow, 0);
    assert_eq!(bench.on("failed status=480", user("b")), "INVITE to callee");
    assert!(bench.steps().ends_with("Webrtc)"));
    let why = FlowEnd::Closed;
    bench.desk.give(Input::Ended { flow, why });
    bench.pass(2);
    let flow = connect(&mut bench.desk, (2, 5061), Transport::Ws, OTHER);
    register(&mut bench.desk, &flow, 10);
    bench.pass(2);
    let invite = bench.desk.asked(OTHER, &Invite);
    answer(&mut bench.desk, &flow, &invite, 200);
    bench.hears("answered to=registered:b@example.com");
}
