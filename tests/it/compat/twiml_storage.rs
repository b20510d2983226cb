//! The REST API serves the resources and the index that releases wrote to `storage`.

use std::fs;
use std::io::Read as _;

use serde_json::{Value, json};

use super::files::{path, read};
use super::json::{assert_contains, lines};
use super::node::{API, RestoredNode};

const STORAGE: &str = "2c442610/node/storage";
const ACCOUNT: &str = "/2010-04-01/Accounts/AC0123456789abcdef0123456789abcdef";
const CALL: &str = "CAc5a4d605afa746ce7ace74a0499b18dd";
const RECORDING: &str = "RE6426667884d7a7d9faafffff4ae1f000";

fn get(node: &RestoredNode, resource: &str) -> Vec<u8> {
    let (status, mut reader) = node.request(API, &format!("GET {ACCOUNT}/{resource}"));
    assert_eq!(status, 200, "{resource}");

    let mut body = Vec::new();
    reader.read_to_end(&mut body).unwrap();
    body
}

fn assert_serves(node: &RestoredNode, resource: &str, expected: &Value) {
    let actual = serde_json::from_slice(&get(node, resource)).unwrap();
    assert_contains(resource, expected, &actual);
}

#[test]
fn stored_call_and_recording_are_served() {
    let node = RestoredNode::start("2c442610");
    let call = lines(&read(&format!("{STORAGE}/calls/{CALL}.json")));
    assert_serves(&node, &format!("Calls/{CALL}.json"), &call[0]);

    let stem = format!("{STORAGE}/recordings/{}/{RECORDING}", &RECORDING[..18]);
    let recording = lines(&read(&format!("{stem}.json")));
    assert_serves(
        &node,
        &format!("Recordings/{RECORDING}.json"),
        &recording[0],
    );

    let list = json!({ "recordings": recording });
    assert_serves(&node, "Recordings.json", &list);
    assert_serves(&node, &format!("Calls/{CALL}/Recordings.json"), &list);

    let audio = fs::read(path(&format!("{stem}.wav"))).unwrap();
    assert_eq!(get(&node, &format!("Recordings/{RECORDING}.wav")), audio);
}

#[test]
fn lists_are_served_from_the_stored_index() {
    let node = RestoredNode::start("237f7e7f");
    // Without the resources, no index could be built again.
    for kind in ["calls", "conferences", "recordings"] {
        fs::remove_dir_all(node.dir.0.join("storage").join(kind)).unwrap();
    }

    for list in lines(&node.ports.map(&read("237f7e7f/node/lists.jsonl"))) {
        assert_serves(&node, list["resource"].as_str().unwrap(), &list["body"]);
    }
}

#[test]
fn every_kind_of_stored_resource_is_served() {
    let node = RestoredNode::start("237f7e7f");
    let storage = path("237f7e7f/node/storage");
    for (directory, kind) in [
        ("calls", "Calls"),
        ("conferences", "Conferences"),
        ("transcriptions", "Transcriptions"),
        ("recordings/RE089a75b2466838b1", "Recordings"),
    ] {
        for entry in fs::read_dir(storage.join(directory)).unwrap() {
            let entry = entry.unwrap();
            let resource = format!("{kind}/{}", entry.file_name().display());
            let stored = fs::read(entry.path()).unwrap();
            match serde_json::from_slice(&stored) {
                Ok(json) => assert_serves(&node, &resource, &json),
                Err(_) => assert_eq!(get(&node, &resource), stored, "{resource}"),
            }
        }
    }
}
