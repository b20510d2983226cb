//! The log, `why`, the CDR, the metrics and the list of failures give the same reason code.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use callring::admin::Client;
use callring::tools::phone::{AckRule, Phone};
use callring_proto::app::{Login, Method};
use callring_proto::sip::digest::Hash;
use serde_json::Value;

use super::LoggingNode;
use crate::harness::{
    Dir, Signal, TIMEOUT, invite, kill, new_phone, run, stderr, stdout, wait_for,
};

/// Starts a B2BUA that sends calls for `100` to `callee`, and calls for names to the registrar.
fn start(dir: &Dir, callee: &Phone) -> LoggingNode {
    let [config, users, cdrs] = ["c.toml", "users", "cdr.jsonl"].map(|name| dir.path(name));
    let secret = Hash::Md5.secret("alice", "example.com", "right");
    fs::write(&users, format!("alice:example.com:{secret}\n")).unwrap();
    fs::set_permissions(&users, fs::Permissions::from_mode(0o600)).unwrap();
    let text = format!(
        "[app]\nkind = 'b2bua'\n[cdr]\nfile = '{cdrs}'\n\
         [registrar]\ndomains = ['example.com']\nusers = '{users}'\n\
         [[peer]]\nname = 'office'\nsources = ['127.0.0.1']\n\
         [[route]]\nmatch = {{ uri = '^sip:100@' }}\nto = ['sip:+49100@{}']\n\
         [[route]]\nname = 'phones'\nmatch = {{ uri = '^sip:([a-z]+)@' }}\n\
         to = ['registered:$1']\n",
        callee.local()
    );
    fs::write(&config, text).unwrap();
    LoggingNode::start(dir, &["--config", &config])
}

/// Waits until the file has `count` CDRs, and returns the last.
fn cdr(path: &str, count: usize) -> Value {
    wait_for(|| {
        let text = fs::read_to_string(path).unwrap_or_default();
        let line = text
            .lines()
            .last()
            .filter(|_| text.lines().count() == count);
        serde_json::from_str(line.unwrap_or_default()).map_err(|_| text.clone())
    })
}

/// Waits until the output of `callring why` for this selection contains `expected`.
fn assert_why(node: &LoggingNode, selection: [&str; 2], expected: &str) {
    wait_for(|| {
        let output = run(&[
            "why",
            selection[0],
            selection[1],
            "--admin",
            &node.ready.admin,
        ]);
        let text = stdout(&output) + &stderr(&output);
        text.contains(expected).then_some(()).ok_or(text)
    });
}

fn failures(node: &LoggingNode) -> Vec<String> {
    let client = Client::new(&node.ready.admin).unwrap();
    let response: Value = client.get("/v1/failures").unwrap();
    let all = response["failures"].as_array().unwrap().iter();
    all.map(|failure| failure["reason"].as_str().unwrap().to_owned())
        .collect()
}

fn metrics(node: &LoggingNode) -> String {
    let client = Client::new(&node.ready.admin).unwrap();
    client.text("/metrics").unwrap()
}

#[test]
fn failed_call_has_one_reason_everywhere() {
    let (dir, phone) = (Dir::new(), new_phone());
    let node = start(&dir, &phone);
    let cases = [
        ("4930999", "no_route", Value::Null),
        ("zed", "unknown_user", "phones".into()),
        ("alice", "not_registered", "phones".into()),
    ];
    for (count, (user, reason, route)) in (1..).zip(cases) {
        let (_, response) = invite(&phone, node.ready.sip[0], user, AckRule::Same);
        let cdr = cdr(&dir.path("cdr.jsonl"), count);
        assert_eq!(cdr["status"], response.status);
        assert_eq!((&cdr["reason"], &cdr["route"]), (&reason.into(), &route));
        assert_eq!(cdr["source_peer"], "office");
        assert!(cdr["answer_time"].is_null() && cdr["billable_s"] == 0);
        node.wait_for_log(&format!(" reason={reason} ended_by=callring "));
        node.wait_for_log(&format!("key={} ", cdr["id"].as_str().unwrap()));
        let expected = format!("(reason {reason}, ended by callring)");
        assert_why(&node, ["--to", user], &expected);
        let sample = format!("calls_ended_total{{reason=\"{reason}\",ended_by=\"callring\"}} 1");
        assert!(metrics(&node).contains(&sample));
        assert_eq!(failures(&node)[0], reason);
    }
}

#[test]
fn failed_login_is_found_with_its_reason() {
    let (dir, phone) = (Dir::new(), new_phone());
    let node = start(&dir, &phone);
    for (user, reason) in [("alice", "wrong_password"), ("mallory", "unknown_login")] {
        let (phone, login) = (new_phone(), Login::new(user, "wrong").unwrap());
        phone.register(login, "example.com", node.ready.sip[0]);
        node.wait_for_log(&format!("user=\"{user}\" reason={reason} "));
        let expected = format!("with 401 (reason {reason}, ended by callring)");
        assert_why(&node, ["--from", user], &expected);
        let sample = format!("requests_rejected_total{{reason=\"{reason}\"}}");
        assert!(metrics(&node).contains(&sample));
        assert!(failures(&node).contains(&reason.to_owned()));
    }
}

#[test]
fn cdr_file_is_rotated_and_complete_after_a_stop() {
    let (dir, phone, callee) = (Dir::new(), new_phone(), new_phone());
    callee.accept_calls();
    let node = start(&dir, &callee);
    let (sip, path) = (node.ready.sip[0], dir.path("cdr.jsonl"));
    let (call, _) = invite(&phone, sip, "100", AckRule::Same);
    let bye = phone.request(call, Method::Bye, sip);
    assert_eq!(phone.wait_final(bye, TIMEOUT).unwrap().status, 200);
    let first = cdr(&path, 1);
    assert_eq!([&first["reason"], &first["ended_by"]], ["hangup", "caller"]);
    assert_eq!(first["request_uri"], format!("sip:100@{sip}"));
    assert_eq!(first["out_uri"], format!("sip:+49100@{}", callee.local()));
    assert_eq!(first["route"], "1");
    assert_eq!(failures(&node), [""; 0]);

    fs::rename(&path, dir.path("cdr.1")).unwrap();
    kill(Signal::HUP, node.process.child.id());
    wait_for(|| fs::metadata(&path).map_err(|error| error.to_string()));
    invite(&phone, sip, "100", AckRule::Same);
    run(&["leave", "--hang-up", "--admin", &node.ready.admin]);
    let last = cdr(&path, 1);
    assert_eq!([&last["reason"], &last["ended_by"]], ["hangup", "operator"]);
    assert_eq!(cdr(&dir.path("cdr.1"), 1), first);
}
