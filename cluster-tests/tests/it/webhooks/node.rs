//! A standalone node with its files, for tests of its requests to other services.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use callring::tools::cluster::TempDir;
use callring::tools::process::{NodeProcess, ProcessSet};
use cluster_tests::binary;
use cluster_tests::manual_ua::ManualUa;
use cluster_tests::util::{TIMEOUT, eventually};

pub(super) struct Standalone {
    process: NodeProcess,
    dir: TempDir,
}

/// Writes a file that only its owner can read.
pub(super) fn write_secret(dir: &Path, name: &str, text: &str) {
    fs::write(dir.join(name), text).expect("a file");
    fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o600)).expect("a mode");
}

impl Standalone {
    /// Starts a node with `settings` appended to its configuration.
    pub(super) fn start(settings: &str) -> Self {
        Self::start_in(TempDir::new().expect("a directory"), settings, &[])
    }

    /// Like [`Standalone::start`], with `dir` as the working directory and with these variables.
    pub(super) fn start_in(dir: TempDir, settings: &str, variables: &[(&str, &str)]) -> Self {
        let text = format!(
            "[node]\nname = 'n1'\nshards = 1\n[[sip.listener]]\nlisten = 'udp://127.0.0.1:0'\n\
             [admin]\nlisten = '127.0.0.1:0'\n{settings}"
        );
        let (config, log) = (dir.path().join("n1.toml"), dir.path().join("n1.log"));
        fs::write(&config, text).expect("a configuration");
        let mut command = Command::new(binary::callring());
        command.arg("node").current_dir(dir.path());
        command.envs(variables.iter().copied());
        let processes = ProcessSet::default();
        let process = NodeProcess::start(&processes, command, &config, "info", &log, TIMEOUT);
        let process = process.expect("a node starts");
        Self { process, dir }
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn sip(&self) -> std::net::SocketAddr {
        self.process.sip()
    }

    /// Sends an INVITE with this Call-ID from a new endpoint, and returns the endpoint.
    pub(super) fn invite(&self, call_id: &str) -> ManualUa {
        let caller = ManualUa::new();
        caller.send_request(self.sip(), "INVITE", call_id, 1, call_id, "");
        caller
    }

    /// Acknowledges the 200 that `caller` gets, and ends the call.
    pub(super) fn hang_up(&self, caller: &mut ManualUa, call_id: &str) {
        caller.expect("200 INVITE", TIMEOUT);
        let tag = caller.tags().remove(0);
        caller.send_request(self.sip(), "ACK", call_id, 1, "ack", &tag);
        caller.send_request(self.sip(), "BYE", call_id, 2, "bye", &tag);
        caller.expect("200 BYE", TIMEOUT);
    }

    /// Runs a `callring` command against the node, and returns its standard output.
    pub(super) fn command(&self, args: &[&str]) -> String {
        let mut command = Command::new(binary::callring());
        command.args(args);
        let output = command.args(["--admin", &self.process.ready().admin]);
        String::from_utf8(output.output().expect("callring runs").stdout).expect("UTF-8")
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.dir().join("n1.log")).expect("a log")
    }

    /// Returns the value of `callring_service_errors_total` for this service.
    pub(super) fn errors(&self, service: &str) -> u64 {
        let url = format!("{}/metrics", self.process.ready().admin);
        let output = Command::new("curl")
            .args(["-s", "--noproxy", "*", &url])
            .output();
        let metrics = String::from_utf8(output.expect("curl runs").stdout).expect("UTF-8");
        let name = format!("callring_service_errors_total{{service=\"{service}\"}} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
        value.expect(&metrics).parse().expect("a number")
    }

    /// Waits until `text` is in the log, in the status and, with a Call-ID, in `why`, and checks
    /// that the metric counts an error of `service`.
    pub(super) fn expect_error(&self, service: &str, call_id: Option<&str>, text: &str) {
        wait_for_text(text, || self.log());
        wait_for_text(text, || self.command(&["status"]));
        if let Some(call_id) = call_id {
            wait_for_text(text, || self.command(&["why", "--call-id", call_id]));
        }
        assert!(self.errors(service) > 0, "{service}");
    }

    /// Waits until the status no longer has `text`.
    pub(super) fn expect_recovery(&self, text: &str) {
        let status = || self.command(&["status"]);
        let is_gone = |status: String| status.contains("standalone") && !status.contains(text);
        assert!(eventually(TIMEOUT, || is_gone(status())), "{}", status());
    }
}

/// Waits until `read` returns `text`, however its lines are wrapped.
pub(super) fn wait_for_text(text: &str, read: impl Fn() -> String) {
    let has_text = || {
        Vec::from_iter(read().split_whitespace())
            .join(" ")
            .contains(text)
    };
    assert!(eventually(TIMEOUT, has_text), "no {text:?} in:\n{}", read());
}

/// Returns the settings of a default application with this URL. It rejects with 480 if it fails.
pub(super) fn application(url: &str) -> String {
    format!(
        "[app]\nkind = 'a'\n[app.a]\nurl = '{url}'\ntimeout_ms = 30000\npatience_s = 600\n\
         fallback = [{{ reject = {{ status = 480 }} }}]\n"
    )
}

/// An application's response that rejects the call with 486.
pub(super) const BUSY: &str = r#"{"do": [{"reject": {"status": 486}}]}"#;

/// Returns the body of an HTTP request as JSON.
pub(super) fn json_of(request: &str) -> serde_json::Value {
    serde_json::from_str(request.split_once("\r\n\r\n").expect("a body").1).expect("JSON")
}

/// Returns the value of a header field, whose name is in lower case, of an HTTP request.
pub(super) fn header<'a>(request: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = request.lines().take_while(|line| !line.is_empty());
    lines.find_map(|line| {
        let (found, value) = line.split_once(": ")?;
        found.eq_ignore_ascii_case(name).then_some(value)
    })
}
