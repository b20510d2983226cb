//! Replays commands and HTTP requests that were recorded against a release, in order.
//!
//! Values depend on the run, so only field names and JSON types are compared. `formats` covers the
//! values, and the fields and variants that one node does not produce.

use std::io::BufRead as _;
use std::mem::discriminant;
use std::net::TcpStream;

use serde_json::Value;

use super::files::read_interface;
use super::json::lines;
use super::node::{ADMIN, API, RestoredNode, SIP};
use crate::harness::{stderr, wait_for};

/// Starts the node against which the output was recorded.
fn start_node() -> RestoredNode {
    RestoredNode::start("2c442610")
}

/// Prints the actual output of a case, from which the golden file of a new release is made.
#[expect(clippy::print_stdout, reason = "`--no-capture` shows it")]
fn print_output(case: &Value, key: &str, actual: &Value) {
    let mut case = case.clone();
    case[key] = actual.clone();
    println!("output: {case}");
}

/// Requires the fields and types of `golden`. Null matches any type, and each item of a golden
/// array must match some item of the actual one.
pub(super) fn check_shape(golden: &Value, actual: &Value) -> Result<(), String> {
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
    let node = start_node();
    let _flow = TcpStream::connect(node.ports.map(SIP)).unwrap();
    for case in lines(&read_interface("cli/output.jsonl")) {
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

/// An unknown query parameter is rejected with 400, so the status covers parameter names.
#[test]
fn routes_return_the_released_json() {
    let node = start_node();
    let _flow = TcpStream::connect(node.ports.map(SIP)).unwrap();
    for case in lines(&read_interface("admin/routes.jsonl")) {
        let line = case["request"].as_str().unwrap();
        let address = if case["listener"] == "api" {
            API
        } else {
            ADMIN
        };
        wait_for(|| {
            let (status, reader) = node.request(address, line);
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
    let node = start_node();
    let (_, reader) = node.request(ADMIN, "GET /metrics");
    let exported: Vec<String> = reader.lines().map(Result::unwrap).collect();

    for line in read_interface("metric-types.txt").lines() {
        assert!(exported.contains(&format!("# {line}")), "missing: {line}");
    }
}
