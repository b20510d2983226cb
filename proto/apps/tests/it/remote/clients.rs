//! Goal: the libraries work, and their test doubles do what callring does. Method: their own
//! tests, which play `clients/stories.json`; and the same stories on a shard.

use std::collections::BTreeMap;
use std::process::Command;

use callring_apps::sound::DELIVER;
use callring_proto::app::Method::Invite;
use serde_json::{Map, Value, json};

use super::bench::{Bench, settings};
use callring_testkit::{ANSWER, CALLEE};

#[test]
fn the_libraries_pass_their_own_tests() {
    let python = "python3 -B -m unittest discover -s tests";
    for (library, line) in [("python", python), ("js", "node --test")] {
        let place = format!("{}/../../clients/{library}", env!("CARGO_MANIFEST_DIR"));
        let mut shell = Command::new("sh");
        let done = shell
            .args(["-c", line])
            .current_dir(place)
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
    }
}

fn act(bench: &mut Bench, step: &Map<String, Value>) -> String {
    let (what, value) = step.iter().find(|(what, _)| *what != "do").unwrap();
    match what.as_str() {
        "press" => bench.press(value.as_str().unwrap()),
        "wait" => bench.pass(value.as_u64().unwrap().try_into().unwrap()),
        "hang_up" => bench.bye(),
        "refuse" => bench.says(CALLEE, &Invite, 486, ""),
        "pick_up" => bench.says(CALLEE, &Invite, 200, ANSWER),
        _ => {
            let event = bench.event();
            for (field, expected) in value.as_object().unwrap() {
                assert_eq!(event[field], *expected, "{value}: {event}");
            }
            bench.answer(&json!({"do": step.get("do")}).to_string())
        }
    }
}

#[test]
fn the_stories_of_the_doubles_are_true() {
    let stories = include_str!("../../../../../clients/stories.json");
    let stories: BTreeMap<String, Vec<_>> = serde_json::from_str(stories).unwrap();
    for story in stories.values() {
        let mut bench = Bench::called(settings(true));
        for step in story {
            if act(&mut bench, step).contains("200 INVITE") {
                bench.desk.caller("ACK", 1, "", "");
            }
        }
        if let Some(run) = bench.take(DELIVER) {
            bench.finish(&run, &0);
        }
        bench.over();
    }
}
