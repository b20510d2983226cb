//! A store written by 3bb3eee: three calls, one for each kind of application, and two
//! registrations.

use serde_json::{Value, json};

use super::files::read;
use super::json::{assert_contains, lines};
use super::node::RestoredNode;

#[test]
fn stored_calls_and_registrations_load_whole() {
    let node = RestoredNode::start("");
    for (command, key) in [("calls", "key"), ("registrations", "aor")] {
        let name = format!("3bb3eee/node/{command}.jsonl");
        let golden = lines(&read(&name));
        let mut listed = node.wait_for_count(command, golden.len());
        listed.sort_by_key(|item| item[key].to_string());
        assert_contains(&name, &json!(golden), &json!(listed));
    }
    // Application state. It is shown as `Debug` output, so match values and not field names.
    for (key, expected) in [
        ("0b88dd87d3ffe7cf7acef00ed6823f73", "greeted"),
        ("1b2188243190dd2d7acedcbc0904bd6b", "sip:200@127.47.0.3"),
        ("b54aff6a08c7ecd27aceb8334533d671", ": 5"),
    ] {
        let output = node.run(&format!("call {key} --json"));
        let call: Value = serde_json::from_slice(&output.stdout).unwrap();
        let state = call["app_state"].as_str().unwrap();
        assert!(state.contains(expected), "{state}");
    }
}

#[test]
fn stored_dialogs_accept_a_bye() {
    let node = RestoredNode::start("");
    for call_id in ["answer", "b2bua", "menu"] {
        let bye = read(&format!("3bb3eee/node/bye-{call_id}.sip"));
        node.caller.send(&bye.replace('\n', "\r\n"));
        let call_id = format!("Call-ID: {call_id}");
        node.caller.expect(&["SIP/2.0 200", "2 BYE", &call_id]);
    }
    node.callee.expect(&["BYE sip:", "tag=callee"]);
}
