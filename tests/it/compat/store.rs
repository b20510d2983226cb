//! Stores written by releases, with a call of each kind of application and with registrations, and
//! the CDRs of those calls.

use std::fs;

use serde_json::{Value, json};

use super::files::{TempCopy, read};
use super::interfaces::check_shape;
use super::json::{assert_contains, difference, lines};
use super::node::RestoredNode;
use crate::harness::{command_line, wait_for};

/// The fields of a CDR whose values depend on when the test runs.
const CDR_TIMES: [&str; 5] = [
    "start_time",
    "answer_time",
    "end_time",
    "billable_s",
    "billable_ms",
];

/// Reads a file of the release's node, with the ports of the running one.
fn golden(node: &RestoredNode, file: &str) -> String {
    node.ports
        .map(&read(&format!("{}/node/{file}", node.release)))
}

fn assert_records_are_listed(node: &RestoredNode) {
    for (command, key) in [("calls", "key"), ("registrations", "aor")] {
        let expected = lines(&golden(node, &format!("{command}.jsonl")));

        // The leg that a transfer has replaced is listed until its last transaction expires.
        wait_for(|| {
            let mut listed = node.wait_for_count(command, expected.len());
            listed.sort_by_key(|item| item[key].to_string());
            difference(&json!(expected), &json!(listed))
                .map_or(Ok(()), |place| Err(format!("{command}: ${place}")))
        });
    }
}

/// Application state may be shown as `Debug` output, so match values and not field names.
fn assert_state_has(node: &RestoredNode, call_id: &str, expected: &str) {
    let calls = lines(&golden(node, "calls.jsonl"));
    let call = calls.iter().find(|call| call["call_id"] == call_id);
    let key = call.unwrap()["key"].as_str().unwrap();

    let output = node.run(&format!("call {key} --json"));
    let call: Value = serde_json::from_slice(&output.stdout).unwrap();
    let state = call["app_state"].as_str().unwrap();
    assert!(state.contains(expected), "{state}");
}

fn hang_up_all(node: &RestoredNode) {
    for call in lines(&golden(node, "calls.jsonl")) {
        let call_id = call["call_id"].as_str().unwrap();
        let bye = golden(node, &format!("bye-{call_id}.sip"));
        node.caller.send(&bye.replace('\n', "\r\n"));
        let call_id = format!("Call-ID: {call_id}");
        node.caller.expect(&["SIP/2.0 200", "2 BYE", &call_id]);
    }
    node.callee.expect(&["BYE sip:", "tag=callee"]);
}

#[test]
fn stored_calls_and_registrations_load_whole() {
    let node = RestoredNode::start("3bb3eee", "");
    assert_records_are_listed(&node);
    assert_state_has(&node, "menu", "greeted");
    assert_state_has(&node, "b2bua", "sip:200@127.47.0.3");
    assert_state_has(&node, "answer", ": 5");
}

#[test]
fn stored_dialogs_accept_a_bye() {
    hang_up_all(&RestoredNode::start("3bb3eee", ""));
}

#[test]
fn stored_twiml_conference_and_pbx_records_load_whole() {
    let node = RestoredNode::start("2c442610", "");
    assert_records_are_listed(&node);
    assert_state_has(&node, "menu", "greeted");
    assert_state_has(&node, "b2bua", "sip:200@127.47.0.3");
    assert_state_has(&node, "twiml", "basket");

    let expected = json!(lines(&golden(&node, "subscriptions.jsonl")));
    wait_for(|| {
        let output = node.run("registrations --subscriptions --json");
        let listed = serde_json::from_slice(&output.stdout).unwrap();
        difference(&expected, &listed).map_or(Ok(()), Err)
    });
}

/// This reads the file exactly as it was written, and includes the shared record.
#[test]
fn store_inspect_lists_the_released_records() {
    let dir = TempCopy::of("2c442610/node");
    let mut inspect = command_line("store inspect store --records --json");
    let output = inspect.current_dir(&dir.0).output().unwrap();

    let name = "2c442610/node/inspect.jsonl";
    let listed = serde_json::from_slice(&output.stdout).unwrap();
    assert_contains(name, &lines(&read(name))[0], &listed);
}

#[test]
fn stored_calls_append_the_released_cdrs() {
    let node = RestoredNode::start("2c442610", "");
    hang_up_all(&node);

    let expected = lines(&golden(&node, "cdrs-after-bye.jsonl"));
    let earlier = read("2c442610/node/cdr.jsonl");
    let appended = wait_for(|| {
        let text = fs::read_to_string(node.dir.0.join("cdr.jsonl")).unwrap();
        let appended = text.strip_prefix(&earlier).expect("earlier CDRs are kept");
        if appended.matches('\n').count() < expected.len() {
            return Err(format!("CDRs are missing: {appended}"));
        }
        // A record has the addresses of its CDR in Base64, so they still have the golden ports.
        Ok(lines(&node.ports.map(appended)))
    });

    for mut cdr in expected {
        let actual = appended
            .iter()
            .find(|actual| actual["id"] == cdr["id"])
            .unwrap();
        check_shape(&cdr, actual).unwrap();

        let fields = cdr.as_object_mut().unwrap();
        fields.retain(|name, _| !CDR_TIMES.contains(&name.as_str()));
        for transfer in cdr["transfers"].as_array_mut().unwrap() {
            transfer.as_object_mut().unwrap().remove("time");
        }
        assert_contains("cdrs-after-bye.jsonl", &cdr, actual);
    }
}
