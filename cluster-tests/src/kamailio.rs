//! Runs Kamailio for interoperability tests: as a proxy in front of and behind the cluster
//! (`tests/kamailio.cfg`), or as a trunk that challenges every request (`tests/trunk.cfg`).

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::manual_ua::responds_to_options;
use crate::program::{self, Program};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running Kamailio process.
#[derive(Debug)]
pub struct Kamailio(Program);

impl Kamailio {
    /// Starts a proxy at `at` that forwards requests from phones to `nodes`, and initial requests
    /// from the nodes to `bob`. Its files are in `dir`.
    #[must_use]
    pub fn start(dir: &Path, at: SocketAddr, nodes: &[SocketAddr], bob: SocketAddr) -> Self {
        let list = dir.join("nodes");
        let lines: String = nodes.iter().map(|node| format!("1 sip:{node}\n")).collect();
        fs::write(&list, lines).expect("a file");

        let defines = [
            ("PROXY", at.to_string()),
            ("BOB", format!("\"{bob}\"")),
            ("NODES", format!("\"{}\"", list.display())),
        ];
        Self::run(dir, "kamailio.cfg", at, &defines)
    }

    /// Starts a trunk at `at` that routes calls to `phone`. It accepts the user `acct` with the
    /// password `s3cret word`. Its files are in `dir`.
    #[must_use]
    pub fn trunk(dir: &Path, at: SocketAddr, phone: SocketAddr) -> Self {
        let defines = [("TRUNK", at.to_string()), ("PHONE", format!("\"{phone}\""))];
        Self::run(dir, "trunk.cfg", at, &defines)
    }

    fn run(dir: &Path, config: &str, at: SocketAddr, defines: &[(&str, String)]) -> Self {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
        let mut command = Command::new("kamailio");
        command.args(["-DD", "-E", "-f"]).arg(tests.join(config));
        for (name, value) in defines {
            command.arg("-A").arg(format!("{name}={value}"));
        }
        command.arg("-w").arg(dir).arg("-Y").arg(dir);
        // Two workers could forward a 200 before its 180, which SIPp rejects.
        command.args(["-n", "1"]);

        let log = dir.join("kamailio.log");
        let proxy = Self(Program::start(command.stdin(Stdio::null()), log));
        let responds = responds_to_options(at, START_TIMEOUT);
        assert!(responds, "Kamailio is not up: {}", proxy.output());
        proxy
    }

    /// Returns the log. Its lines give `NODE`, `NEXT` or `PHONE`, the method and, for a node, which
    /// one.
    #[must_use]
    pub fn output(&self) -> String {
        self.0.output()
    }

    /// Counts the log lines that contain `pattern`.
    #[must_use]
    pub fn count(&self, pattern: &str) -> usize {
        self.0.count(pattern)
    }
}

impl Drop for Kamailio {
    fn drop(&mut self) {
        // SIGTERM instead of SIGKILL, so that Kamailio stops its child processes.
        let _ = program::signal(self.0.child.id(), Signal::TERM);
        let _ = self.0.child.wait();
    }
}
