//! Configuration keys, their enumerated values, and environment variables.

use std::fs;
use std::process::Command;

use serde_json::Value;

use super::files::{LAST_RELEASE, path, read_interface};
use super::json::{difference, lines};
use super::ports::Ports;
use crate::harness::{Dir, LOOPBACK, callring, command_line, stderr};

fn show(file: &str) -> Command {
    let mut command = callring(&["config", "show", "--json"]);
    command.env("CALLRING_CONFIG", file);
    command
}

/// Requires `config show` to succeed and to print each of the `expected` settings.
fn assert_shown<'a>(mut show: Command, expected: impl IntoIterator<Item = &'a Value>) {
    let output = show.output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    let shown: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    for setting in expected {
        let found = shown
            .iter()
            .any(|candidate| difference(setting, candidate).is_none());
        assert!(found, "`config show` does not print {setting}");
    }
}

#[test]
fn released_keys_are_accepted_and_shown() {
    let file = path(&format!("{LAST_RELEASE}/config/all-keys.toml"));
    let settings = lines(&read_interface("config/all-keys.jsonl"));
    assert_shown(show(file.to_str().unwrap()), &settings);
}

#[test]
fn released_values_are_accepted_and_shown() {
    let dir = Dir::new();
    let file = dir.path("node.toml");
    let cases = read_interface("config/values.jsonl");
    for case in lines(&cases) {
        fs::write(&file, case["file"].as_str().unwrap()).unwrap();
        assert_shown(show(&file), [&case["setting"]]);
    }
}

#[test]
fn released_variables_override_settings() {
    let dir = Dir::new();
    let file = dir.path("node.toml");
    fs::write(&file, "[[route]]\nto = [\"sip:a@192.0.2.1\"]\n").unwrap();
    let cases = lines(&read_interface("config/environment.jsonl"));
    let mut command = show(&file);
    for case in &cases {
        let text = |key: &str| case[key].as_str().unwrap();
        command.env(text("variable"), text("value"));
    }
    assert_shown(command, cases.iter().map(|case| &case["setting"]));
}

/// These variables are not settings, so an invalid value shows that they are read. The tests that
/// start a node use `CALLRING_ADMIN`, `CALLRING_ADMIN_TOKEN` and `CALLRING_STATE`.
#[test]
fn other_released_variables_are_read() {
    let ports = Ports::reserve();
    // The missing directory ends a node that ignores the variable.
    let node = &format!("node --name=sip-1 --pki=/nonexistent/pki {LOOPBACK}");
    let status = &ports.map("status --admin https://127.47.0.1:8060");
    for (line, variable, value, expected) in [
        (node, "CALLRING_LOG", "a=invalid", "invalid"),
        (node, "CALLRING_LOG_FORMAT", "invalid", "LOG_FORMAT"),
        (node, "CALLRING_TOKEN", "invalid", "join-"),
        (status, "CALLRING_ADMIN_CA", "/invalid.pem", "/invalid.pem"),
    ] {
        let output = command_line(line).env(variable, value).output().unwrap();
        let error = stderr(&output);
        assert!(!output.status.success(), "{variable}");
        assert!(error.contains(expected), "{variable}: {error}");
    }
}
