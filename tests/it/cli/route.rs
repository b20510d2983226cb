//! Tests `callring route test`.

use serde_json::json;

use super::{json, run_expecting};
use crate::harness::{Dir, LOOPBACK, Process, command_line, stderr, stdout};

const DIAL_PLAN: &str = r#"
[app]
kind = "b2bua"
[[peer]]
name = "pbx"
sources = ["127.0.0.0/24"]
[[peer]]
name = "carrier"
sources = ["127.0.1.1"]
[[route]]
match = { peer = "carrier" }
app = "answer"
[[route]]
match = { header = "X-Team: ^sales$" }
to = ["sip:${user}@127.0.0.2"]
[[route]]
match = { uri = '^sip:0(\d+)@', from = '^sip:2(\d\d)@' }
to = ["sip:+49$1@127.0.1.1"]
from = '"${from.name}" <sip:+4930555${from.1}@carrier.example>'
to_header = 'sip:+49$1@carrier.example'
headers = { add = ["X-Source: ${source}"] }
"#;

fn write_config(dir: &Dir, text: &str) -> String {
    let path = dir.path("callring.toml");
    std::fs::write(&path, text).unwrap();
    path
}

fn route_test(code: i32, place: [&str; 2], args: &str) -> std::process::Output {
    let all = ["route", "test"]
        .into_iter()
        .chain(place)
        .chain(args.split(' '));
    run_expecting(code, &all.collect::<Vec<_>>())
}

#[test]
fn shows_the_route_the_targets_and_the_headers() {
    let dir = Dir::new();
    let file = ["--config", &write_config(&dir, DIAL_PLAN)];
    let args = "sip:040123@h --peer pbx --from Ann<sip:217@h>";
    let expected = r#"call to    sip:040123@h
from peer  pbx
skipped    route 1: the caller is not the peer "carrier"
skipped    route 2: no X-Team header matches '^sales$'
route      3
app        b2bua
target     sip:+4940123@127.0.1.1, peer carrier
             From: "Ann" <sip:+493055517@carrier.example>
             To: <sip:+4940123@carrier.example>
             X-Source: 127.0.0.1
"#;
    assert_eq!(stdout(&route_test(0, file, args)), expected);
    let report = json(&route_test(0, file, "1 --source 127.0.1.1 --json"));
    assert_eq!(
        [&report["app"], &report["targets"]],
        [&json!("answer"), &json!([])]
    );
}

#[test]
fn explains_rejections_and_mistakes() {
    let dir = Dir::new();
    let file = ["--config", &write_config(&dir, DIAL_PLAN)];
    for (args, expected) in [
        (
            "040123",
            "rejected with 403: the caller is neither a peer nor",
        ),
        ("040123 --peer pbx", "rejected with 404: no route matches"),
        (
            "1 --peer pbx --from sip:3@h",
            r"route 3: uri '^sip:0(\d+)@' does not match sip:1@",
        ),
        (
            "1 --peer pbx --header X-Team:sales",
            "484: `to` cannot be expanded: ${user} has no",
        ),
        (
            "1 --peer pxb",
            r#"no peer is named "pxb"; the peers are ["pbx", "carrier"]"#,
        ),
        ("1 --user ann", "no users are configured"),
        ("sip: --peer pbx", "is not a valid URI"),
        ("1 --from <sip:h", "is not a valid address"),
        ("1 --header X:1\r\nY:2", "is not a header"),
    ] {
        let output = route_test(1, file, args);
        let text = stdout(&output) + &stderr(&output);
        assert!(text.contains(expected), "{args}: {text}");
    }
}

#[test]
fn running_node_reports_the_dial_plan_that_it_has_loaded() {
    let dir = Dir::new();
    let path = write_config(&dir, DIAL_PLAN);
    let node = Process::start(&mut command_line(&format!(
        "node --config {path} {LOOPBACK}"
    )));
    let admin = node.ready().admin;
    let args = "sip:040123@h --peer pbx --from A&B<sip:217@h> --header X-A:1 --header X-B:2 --json";
    let test = |place| json(&route_test(0, place, args));
    let before = test(["--config", &path]);
    write_config(&dir, &format!("{DIAL_PLAN}name = 'national'"));
    assert_eq!(test(["--admin", &admin]), before);
    run_expecting(0, &["reload", "--admin", &admin]);
    let route = json!({ "number": 3, "name": "national" });
    assert_eq!(test(["--admin", &admin])["route"], route);
    let error = stderr(&route_test(1, ["--admin", &admin], "1 --peer x"));
    assert!(error.contains("no peer is named"), "{error}");
}
