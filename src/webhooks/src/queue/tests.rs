//! Tests the validation of `[app.NAME.queue]`, and the responses of a queue without code.

use callring_apps::remote::check_commands;
use serde_json::{Value, json};

use super::config::parse;
use super::responder::Responder;

struct TestCall {
    responder: Responder,
    state: Value,
}

impl TestCall {
    fn new(table: &Value, can_speak: bool) -> Self {
        Self {
            responder: parse(table, "support", can_speak).unwrap().responder,
            state: json!({}),
        }
    }

    /// Returns a call whose caller has position 3.
    fn waiting(table: &Value, can_speak: bool) -> Self {
        let mut call = Self::new(table, can_speak);
        call.send("caller", json!({"event": "incoming"}));
        call.send("caller", json!({"event": "queued", "position": 3}));
        call
    }

    fn connected() -> Self {
        let mut call = Self::waiting(&json!({}), true);
        let dequeued = json!({"event": "dequeued", "why": "connected"});
        assert_eq!(call.send("caller agent", dequeued), [no_timer()]);
        call.ignores("caller agent", "answered");
        call
    }

    /// Sends an event of a call with these legs, and returns the commands.
    fn send(&mut self, legs: &str, mut event: Value) -> Vec<Value> {
        event["legs"] = legs.split_whitespace().map(|leg| (leg, "up")).collect();
        event["state"] = self.state.clone();
        let response = self.responder.respond(&event);
        if let Some(state) = response.get("state") {
            self.state = state.clone();
        }

        let commands = response["do"].as_array().cloned().unwrap_or_default();
        check_commands(&json!(commands).to_string()).unwrap();
        commands
    }

    #[track_caller]
    fn ignores(&mut self, legs: &str, kind: &str) {
        let commands = self.send(legs, json!({"event": kind}));
        assert!(commands.is_empty(), "{kind}: {commands:?}");
    }
}

fn no_timer() -> Value {
    json!({"timer": {"announce": null}})
}

fn say(text: &str) -> Value {
    json!({"say": text, "leg": "caller"})
}

#[test]
fn invalid_tables_are_rejected() {
    let crowd = Vec::from_iter((0..501).map(|n| format!("registered:2{n}@example.com")));
    let twice = ["registered:201@example.com", "sip:201@example.com"];
    for (table, expected) in [
        (json!("support"), "expected a table"),
        (json!({"agent": []}), "did you mean \"agents\""),
        (json!({"zzzzzz": 1}), "valid settings: name, agents"),
        (json!({"keep": true}), "only an argument of"),
        (json!({"agents": [201]}), "agents: expected a target"),
        (json!({"agents": ["201"]}), "agents: \"201\": "),
        (json!({"agents": twice}), "listed twice"),
        (json!({"agents": crowd}), "the limit is 500"),
        (json!({"overflow": "queue:sales"}), "overflow: \"queue:"),
        (json!({"announce_s": 1}), "expected 0, or 5 to"),
        (json!({"max_wait_s": "soon"}), "max_wait_s: expected"),
        (json!({"announcement": "{postion}"}), "placeholders"),
        (json!({"announcement": ""}), "announcement: "),
        (json!({"strategy": "random"}), "longest_idle"),
        (json!({"priority": 101}), "priority"),
    ] {
        let error = parse(&table, "support", true).unwrap_err();
        assert!(error.contains(expected), "{table}: {error}");
    }
}

#[test]
fn agents_are_listed_and_the_other_arguments_go_to_enqueue() {
    let agents = Vec::from_iter((0..500).map(|n| format!("registered:2{n}@example.com")));
    let table = json!({"agents": agents, "max": 7, "max_wait_s": "5m", "announce_s": 30});
    let listed = parse(&table, "support", true).unwrap().listed;
    assert_eq!((listed.agents.len(), listed.max), (500, 7));
    assert_eq!(listed.queue.name, "support");

    let arguments = json!({"name": "support", "max": 7, "max_wait_s": 300});
    assert_eq!(
        TestCall::new(&table, true).send("caller", json!({"event": "incoming"})),
        [json!({"enqueue": arguments, "leg": "caller"})]
    );
}

#[test]
fn outbound_call_enters_the_queue_at_its_answer() {
    let mut call = TestCall::new(&json!({"name": "sales"}), true);
    call.state = json!([{"customer": 7}]);
    call.ignores("callee", "ringing");
    assert_eq!(
        call.send("callee", json!({"event": "answered"})),
        [json!({"enqueue": {"name": "sales"}, "leg": "callee"})]
    );
}

#[test]
fn announcements_have_the_latest_position() {
    let table = json!({"announce_s": 30, "announcement": "{position}: {minutes} min"});
    let mut call = TestCall::new(&table, true);
    call.send("caller", json!({"event": "incoming"}));
    let timer = json!({"timer": {"announce": 30}});

    let queued = json!({"event": "queued", "position": 3, "expected_wait_s": null});
    assert_eq!(
        call.send("caller", queued),
        [timer.clone(), say("You are number 3 in the queue.")]
    );
    call.ignores("caller", "played");

    let moved = json!({"event": "queue_position", "position": 2, "expected_wait_s": 61});
    assert!(call.send("caller", moved).is_empty());
    assert_eq!(
        call.send("caller", json!({"event": "timer"})),
        [timer, say("2: 2 min")]
    );
}

#[test]
fn announcements_need_speech_and_an_interval() {
    for (table, can_speak) in [(json!({}), false), (json!({"announce_s": 0}), true)] {
        TestCall::waiting(&table, can_speak).ignores("caller", "queued");
    }
}

#[test]
fn announcement_never_interrupts_a_conversation() {
    // The timer has expired just before the agent's answer, so it precedes `dequeued`.
    let mut call = TestCall::waiting(&json!({}), true);
    let commands = call.send("caller agent", json!({"event": "timer"}));
    assert_eq!(commands, [json!({"timer": {"announce": 60}})]);

    TestCall::connected().ignores("caller agent", "timer");
}

#[test]
fn unserved_caller_goes_to_the_overflow() {
    let desk = "registered:200@example.com";
    for why in ["full", "timeout"] {
        let mut call = TestCall::waiting(&json!({"overflow": desk}), false);
        let commands = call.send("caller", json!({"event": "dequeued", "why": why}));
        let dial = json!({"dial": {"to": [desk], "join": "caller"}});
        assert_eq!(commands.last(), Some(&dial));

        assert_eq!(
            call.send("caller", json!({"event": "failed"})),
            [
                json!({"play": "tone:beep", "leg": "caller"}),
                json!({"hangup": {}})
            ]
        );
    }
}

#[test]
fn unserved_caller_without_overflow_gets_an_apology() {
    let mut call = TestCall::waiting(&json!({}), true);
    let commands = call.send("caller", json!({"event": "dequeued", "why": "full"}));
    assert!(commands[1]["play"].as_str().unwrap().contains("Sorry"));
    assert_eq!(commands[2], json!({"hangup": {}}));
}

#[test]
fn hang_up_cancels_the_timer() {
    let mut call = TestCall::waiting(&json!({}), true);
    let dequeued = json!({"event": "dequeued", "why": "left"});
    assert_eq!(call.send("", dequeued), [no_timer()]);
}

#[test]
fn caller_that_loses_its_agent_waits_again() {
    let mut call = TestCall::connected();
    call.ignores("caller", "left");
    let commands = call.send("caller", json!({"event": "queued", "position": 1}));
    assert_eq!(commands[1], say("You are number 1 in the queue."));
}

#[test]
fn transfer_is_not_disturbed() {
    let mut call = TestCall::connected();
    call.ignores("caller agent", "request");
    call.ignores("caller agent", "failed");
    call.ignores("caller callee", "left");
    call.ignores("caller callee", "answered");

    // The transferor's phone has not hung up.
    let commands = TestCall::connected().send("agent", json!({"event": "left"}));
    assert_eq!(commands, [json!({"hangup": {}})]);
}

#[test]
fn failed_blind_transfer_returns_the_caller_to_the_front() {
    let commands = TestCall::connected().send("caller", json!({"event": "failed"}));
    let arguments = json!({"name": "support", "priority": 100});
    assert_eq!(commands, [json!({"enqueue": arguments, "leg": "caller"})]);
}
