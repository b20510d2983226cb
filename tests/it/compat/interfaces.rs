//! Replays commands and HTTP requests that were recorded against releases, in order.
//!
//! Values depend on the run, so only field names and JSON types are compared. `formats` covers the
//! values, and the fields and variants that one node does not produce.

use std::io::{BufRead as _, BufReader, Write as _};
use std::mem::discriminant;
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;

use super::files::read;
use super::json::lines;
use super::node::{ADMIN, API, RestoredNode, SIP, TOKEN};
use crate::harness::{stderr, wait_for};

/// An engine is listed even if it is down.
const MEDIA: &str = "\n[[media]]\nng = \"127.47.0.5:2223\"\nng_tcp = \"127.47.0.5:2224\"\n";

/// The releases whose output was recorded.
const RECORDED: [&str; 2] = ["3bb3eee", "46a28dd8"];

/// Prints the actual output of a case, from which the golden file of a new release is made.
#[expect(clippy::print_stdout, reason = "`--no-capture` shows it")]
fn print_output(case: &Value, key: &str, actual: &Value) {
    let mut case = case.clone();
    case[key] = actual.clone();
    println!("output: {case}");
}

/// Requires the fields and types of `golden`. Null matches any type, and each item of a golden
/// array must match some item of the actual one.
fn check_shape(golden: &Value, actual: &Value) -> Result<(), String> {
    match (golden, actual) {
        (Value::Object(golden), Value::Object(actual)) => {
            golden.iter().try_for_each(|(key, golden)| {
                let actual = actual.get(key).ok_or(format!(".{key} is missing"))?;
                check_shape(golden, actual).map_err(|rest| format!(".{key}{rest}"))
            })
        }
        (Value::Array(golden), Value::Array(actual)) => golden.iter().try_for_each(|golden| {
            let results = actual.iter().map(|actual| check_shape(golden, actual));
            let result = results.reduce(Result::or);
            let result = result.unwrap_or_else(|| Err(" is empty".into()));
            result.map_err(|rest| format!("[]{rest}"))
        }),
        (Value::Null, _) | (_, Value::Null) => Ok(()),
        _ if discriminant(golden) == discriminant(actual) => Ok(()),
        _ => Err(format!(" is {actual}, was like {golden}")),
    }
}

#[test]
fn commands_print_the_released_json() {
    RECORDED.into_iter().for_each(replay_commands);
}

fn replay_commands(release: &str) {
    let node = RestoredNode::start(MEDIA);
    let _flow = TcpStream::connect(SIP).unwrap();
    for case in lines(&read(&format!("{release}/cli/output.jsonl"))) {
        let line = case["command"].as_str().unwrap();
        wait_for(|| {
            let output = node.run(line);
            // `top` and `trace` print several values.
            let values = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
            let values = Value::Array(values.map(Result::unwrap).collect());
            print_output(&case, "stdout", &values[0]);
            check_shape(&Value::Array(vec![case["stdout"].clone()]), &values)
                .map_err(|place| format!("{line}: ${place}; {}", stderr(&output)))
        });
    }
    // `pki revoke` was among them.
    assert!(node.dir.0.join("state/revoked").exists(), "CALLRING_STATE");
}

/// Sends `METHOD TARGET [BODY]`. Returns the status, and a reader positioned at the body.
fn request(address: &str, line: &str) -> (u64, BufReader<TcpStream>) {
    let words: Vec<&str> = line.split(' ').collect();
    let (method, target, body) = (words[0], words[1], words[2..].concat());
    let length = body.len();
    let text = format!(
        "{method} {target} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {TOKEN}\r\n\
         Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    let mut stream = TcpStream::connect(address).unwrap();
    let timeout = Duration::from_secs(30);
    stream.set_read_timeout(Some(timeout)).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    let mut reader = BufReader::new(stream);
    let lines = (&mut reader).lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    (head[0].split(' ').nth(1).unwrap().parse().unwrap(), reader)
}

/// An unknown query parameter is rejected with 400, so the status covers parameter names.
#[test]
fn routes_return_the_released_json() {
    RECORDED.into_iter().for_each(replay_requests);
}

fn replay_requests(release: &str) {
    let _node = RestoredNode::start(MEDIA);
    let _flow = TcpStream::connect(SIP).unwrap();
    for case in lines(&read(&format!("{release}/admin/routes.jsonl"))) {
        let line = case["request"].as_str().unwrap();
        let address = if case["listener"] == "api" {
            API
        } else {
            ADMIN
        };
        wait_for(|| {
            let (status, reader) = request(address, line);
            if case["status"] != status {
                return Err(format!("{line}: status {status}, was {}", case["status"]));
            }
            let Some(golden) = case.get("body") else {
                return Ok(());
            };
            // One line of JSON, or the first server-sent event.
            let body = reader.lines().next().unwrap().unwrap();
            let body = serde_json::from_str(body.trim_start_matches("data: ")).unwrap();
            print_output(&case, "body", &body);
            check_shape(golden, &body).map_err(|place| format!("{line}: ${place}"))
        });
    }
}

/// Labels need samples of every metric; a unit test of the renderer covers them.
#[test]
fn node_exports_the_released_metrics() {
    let _node = RestoredNode::start(MEDIA);
    let (_, reader) = request(ADMIN, "GET /metrics");
    let exported: Vec<String> = reader.lines().map(Result::unwrap).collect();
    let golden = read("3bb3eee/metrics.txt");
    for line in golden.lines().filter(|line| line.starts_with("TYPE ")) {
        assert!(exported.contains(&format!("# {line}")), "missing: {line}");
    }
}
