//! Stores written by releases, with a call of each kind of application and with registrations, and
//! the CDRs of those calls.

use std::fs;

use serde_json::{Value, json};

use super::files::{TempCopy, path, read};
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

fn assert_subscriptions_are_listed(node: &RestoredNode) {
    let expected = json!(lines(&golden(node, "subscriptions.jsonl")));
    wait_for(|| {
        let output = node.run("registrations --subscriptions --json");
        let listed = serde_json::from_slice(&output.stdout).unwrap();
        difference(&expected, &listed).map_or(Ok(()), Err)
    });
}

/// The first run has succeeded. A new one would fail, because the test has no web server.
fn assert_periodic_task_continues(node: &RestoredNode) {
    let expected = json!({"name": "task:billing", "number": 1, "state": "done", "epoch": 2});
    wait_for(|| {
        let duties: Vec<Value> = serde_json::from_slice(&node.run("duties --json").stdout).unwrap();
        let is_task = |duty| difference(&expected, duty).is_none();
        let found = duties.iter().any(is_task);
        found.then_some(()).ok_or(format!("{duties:?}"))
    });
}

fn hang_up_all(node: &RestoredNode) {
    for call in lines(&golden(node, "calls.jsonl")) {
        let call_id = call["call_id"].as_str().unwrap();
        let file = format!("bye-{call_id}.sip");
        // Of two joined calls, one ends with the other.
        if !path(&format!("{}/node/{file}", node.release)).exists() {
            continue;
        }

        let bye = golden(node, &file);
        node.caller.send(&bye.replace('\n', "\r\n"));
        let call_id = format!("Call-ID: {call_id}\r");
        node.caller.expect(&["SIP/2.0 200", " BYE\r", &call_id]);
    }
    node.callee.expect(&["BYE sip:", "tag=callee"]);
}

#[test]
fn stored_calls_and_registrations_load_whole() {
    let node = RestoredNode::start("3bb3eee");
    assert_records_are_listed(&node);
    assert_state_has(&node, "menu", "greeted");
    assert_state_has(&node, "b2bua", "sip:200@127.47.0.3");
    assert_state_has(&node, "answer", ": 5");
}

#[test]
fn stored_dialogs_accept_a_bye() {
    hang_up_all(&RestoredNode::start("3bb3eee"));
}

#[test]
fn stored_twiml_conference_and_pbx_records_load_whole() {
    let node = RestoredNode::start("2c442610");
    assert_records_are_listed(&node);
    assert_state_has(&node, "menu", "greeted");
    assert_state_has(&node, "b2bua", "sip:200@127.47.0.3");
    assert_state_has(&node, "twiml", "basket");
    assert_subscriptions_are_listed(&node);
}

#[test]
fn store_of_46a28dd8_loads_whole() {
    let node = RestoredNode::start("46a28dd8");
    assert_records_are_listed(&node);
    assert_state_has(&node, "menu", "greeted");
    assert_state_has(&node, "menu", "reminder");
    assert_state_has(&node, "bot", "301");
    assert_state_has(&node, "bridged", "desk");
    assert_state_has(&node, "b2bua", "sip:200@127.47.0.3");
    assert_periodic_task_continues(&node);
}

#[test]
fn store_of_237f7e7f_loads_whole() {
    let node = RestoredNode::start("237f7e7f");
    assert_records_are_listed(&node);
    assert_state_has(&node, "menu", "greeted");
    assert_state_has(&node, "bot", "301");
    assert_state_has(&node, "bridged", "desk");
    assert_state_has(&node, "twiml", "basket");
    assert_subscriptions_are_listed(&node);
    assert_periodic_task_continues(&node);
}

/// This reads each file exactly as it was written, and includes the shared records.
#[test]
fn store_inspect_lists_the_released_records() {
    for release in ["46a28dd8", "2c442610", "237f7e7f"] {
        let dir = TempCopy::of(&format!("{release}/node"));
        let mut inspect = command_line("store inspect store --records --json");
        let output = inspect.current_dir(&dir.0).output().unwrap();

        let name = format!("{release}/node/inspect.jsonl");
        let listed = serde_json::from_slice(&output.stdout).unwrap();
        assert_contains(&name, &lines(&read(&name))[0], &listed);
    }
}

#[test]
fn calls_of_46a28dd8_append_their_cdrs() {
    assert_cdrs_are_appended("46a28dd8");
}

#[test]
fn calls_of_2c442610_append_their_cdrs() {
    assert_cdrs_are_appended("2c442610");
}

#[test]
fn calls_of_237f7e7f_append_their_cdrs() {
    assert_cdrs_are_appended("237f7e7f");
}

fn assert_cdrs_are_appended(release: &str) {
    let node = RestoredNode::start(release);
    hang_up_all(&node);

    let expected = lines(&golden(&node, "cdrs-after-bye.jsonl"));
    let earlier = read(&format!("{release}/node/cdr.jsonl"));
    let appended = wait_for(|| {
        let text = fs::read_to_string(node.dir.0.join("cdr.jsonl")).unwrap();
        let appended = text.strip_prefix(&earlier).expect("earlier CDRs are kept");
        let is_written = |cdr: &Value| appended.contains(&format!("\"id\":{}", cdr["id"]));
        if !appended.ends_with('\n') || !expected.iter().all(is_written) {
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
        let transfers = fields.get_mut("transfers").and_then(Value::as_array_mut);
        for transfer in transfers.into_iter().flatten() {
            transfer.as_object_mut().unwrap().remove("time");
        }
        assert_contains("cdrs-after-bye.jsonl", &cdr, actual);
    }
}
