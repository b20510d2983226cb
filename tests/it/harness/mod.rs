//! Runs the binary and the examples as child processes, and calls them with the demo's user agent.
//!
//! The tests in `cluster-tests` share this module. Each test crate locates the binary with its own
//! `program()`.

pub(crate) mod demo;
pub(crate) mod dns_server;
pub(crate) mod examples;
pub(crate) mod http_server;
pub(crate) mod logging_node;
pub(crate) mod site;

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read};
use std::net::SocketAddr;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use callring::tools::cluster::TempDir;
use callring::tools::phone::{AckRule, CallNo, FinalResponse, Phone};
use callring::tools::process::ReadyLine;
pub(crate) use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

/// How long a test waits for an expected event.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// The flags that make a node listen on free loopback ports.
pub(crate) const LOOPBACK: &str = "--sip udp://127.0.0.1:0 --admin-listen 127.0.0.1:0";

/// Returns a command for the binary, without this process's `CALLRING_*` variables.
pub(crate) fn callring(args: &[&str]) -> Command {
    let mut command = clean_command(crate::program());
    command.args(args).stdin(Stdio::null());
    command
}

/// Like [`callring`], with arguments that contain no spaces in one string.
pub(crate) fn command_line(line: &str) -> Command {
    callring(&line.split(' ').collect::<Vec<_>>())
}

/// Returns a command for `program`, without this process's `CALLRING_*` variables.
pub(crate) fn clean_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    let names = std::env::vars_os().map(|(name, _)| name);
    for name in names.filter(|name| name.to_string_lossy().starts_with("CALLRING_")) {
        command.env_remove(name);
    }
    command
}

pub(crate) fn run(args: &[&str]) -> Output {
    callring(args).output().unwrap()
}

pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

/// Returns the output up to and including `end`.
pub(crate) fn read_until(output: &mut impl Read, end: &str) -> String {
    let mut seen = Vec::new();
    while !seen.ends_with(end.as_bytes()) {
        let mut byte = [0];
        let read = output.read_exact(&mut byte);
        assert!(read.is_ok(), "{}", String::from_utf8_lossy(&seen));
        seen.extend(byte);
    }
    String::from_utf8(seen).unwrap()
}

/// Sends a signal to a process.
pub(crate) fn kill(signal: Signal, pid: u32) {
    let pid = Pid::from_raw(pid.try_into().unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// Repeats `attempt` until it succeeds. After a timeout, panics with its first and last error.
pub(crate) fn wait_for<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let (deadline, mut first) = (Instant::now() + TIMEOUT, None);
    loop {
        let error = match attempt() {
            Ok(value) => return value,
            Err(error) => error,
        };
        let first = first.get_or_insert_with(|| error.clone());
        assert!(Instant::now() < deadline, "{first}\nlast attempt: {error}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Binds a user agent to a free port of 127.0.0.1.
pub(crate) fn new_phone() -> Phone {
    Phone::bind(([127, 0, 0, 1], 0).into()).unwrap()
}

/// Calls `user` at `to` and waits for the final response.
pub(crate) fn invite(
    phone: &Phone,
    to: SocketAddr,
    user: &str,
    ack: AckRule,
) -> (CallNo, FinalResponse) {
    let (call, invite) = phone.invite_uri(&format!("sip:{user}@{to}"), to, ack);
    (call, phone.wait_final(invite, TIMEOUT).expect("a response"))
}

/// A temporary directory that is removed on drop.
pub(crate) struct Dir(TempDir);

impl Dir {
    pub(crate) fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }
}

/// A child process and the lines of its stdout. Dropping it kills the process.
pub(crate) struct Process {
    pub(crate) child: Child,
    pub(crate) lines: mpsc::Receiver<String>,
}

impl Process {
    pub(crate) fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Self { child, lines }
    }

    pub(crate) fn line(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).unwrap()
    }

    /// Reads a node's ready line.
    pub(crate) fn ready(&self) -> ReadyLine {
        let line = self.line();
        ReadyLine::parse(&line).expect(&line)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
