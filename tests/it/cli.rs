//! Tests the binary as a script uses it: exit codes, error messages, the example configuration, PKI
//! commands, the ready line, draining, signals and systemd notifications.

mod route;
mod users;

use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::process::{Output, Stdio};
use std::time::Duration;

use callring::tools::phone::{AckRule, CallState};
use serde_json::Value;

use crate::harness::{
    Dir, LOOPBACK, Process, Signal, TIMEOUT, callring, command_line, invite, kill, new_phone, run,
    stderr, stdout,
};

/// Runs a command and asserts its exit code.
fn run_expecting(code: i32, args: &[&str]) -> Output {
    let output = run(args);
    let error = stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{args:?} {error}");
    output
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap()
}

/// A usage error exits with 2, a failure with 1 and help with 0. A failure prints one line.
#[test]
fn exit_codes() {
    let cases: [(&[&str], i32); 15] = [
        (&["--help"], 0),
        (&["--version"], 0),
        (&["node", "--help"], 0),
        (&[], 2),
        (&["no-such-command"], 2),
        (&["node", "--naem", "x"], 2),
        (&["calls", "--state", "gone"], 2),
        (&["call", "12"], 2),
        (&["pki", "init"], 2),
        (&["config", "check", "/nonexistent.toml"], 1),
        (&["status", "--admin", "http://127.0.0.1:1"], 1),
        (&["node", "--sip", "nowhere"], 1),
        (&["drain", "--timeout", "soon"], 2),
        (&["drain", "--admin", "http://127.0.0.1:1"], 1),
        (&["safe-to-stop", "--admin", "http://127.0.0.1:1"], 1),
    ];
    for (args, code) in cases {
        let output = run_expecting(code, args);
        if code == 1 {
            let text = stderr(&output);
            assert!(text.starts_with("callring: "), "{text}");
            assert_eq!(text.lines().count(), 1, "{text}");
            assert_eq!(stdout(&output), "");
        }
    }
}

/// Runs `config example | config check -`. A file with two errors yields a line for each.
#[test]
fn example_passes_its_own_check() {
    let example = run_expecting(0, &["config", "example"]);
    let check = |text: &[u8]| {
        let mut command = callring(&["config", "check", "--syntax-only", "-"]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(text).unwrap();
        child.wait_with_output().unwrap()
    };
    let checked = check(&example.stdout);
    assert_eq!(stdout(&checked), "-: ok\n");
    assert_eq!(stderr(&checked), "");
    let checked = check(b"[node]\nnaem = 1\n[replication]\ncopies = 99\n");
    assert_eq!(checked.status.code(), Some(1));
    assert_eq!(
        stderr(&checked),
        "callring: -:2: unknown setting `naem` in [node]; did you mean `name`?\n\
         callring: -:4: replication.copies: 99 is out of range: 1 to 7\n"
    );
    let many: Vec<_> = (0..50).map(|at| format!("unknown{at} = 1\n")).collect();
    let errors = stderr(&check(format!("[node]\n{}", many.concat()).as_bytes()));
    assert_eq!(errors.lines().count(), 20, "{errors}");
    assert!(errors.ends_with("; and 30 more\n"), "{errors}");
}

#[test]
fn pki_commands_create_files_and_never_overwrite() {
    let dir = Dir::new();
    let pki = dir.path("pki");
    let init = ["pki", "init", "--dir", &pki, "--cluster", "lab"];
    let issue = [
        "pki", "issue", "--dir", &pki, "--name", "sip-1", "--san", "10.0.0.1",
    ];
    for args in [&init[..], &issue[..]] {
        run_expecting(0, args);
        let again = run_expecting(1, args);
        assert!(stderr(&again).ends_with("already exists and is never overwritten\n"));
    }
    let mut node = command_line(&format!("node --name sip-2 {LOOPBACK}"));
    let output = node.args(["--pki", &pki]).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let error = stderr(&output);
    let expected = "sip-2.pem: is missing; create it with `callring pki issue";
    assert!(error.contains(expected), "{error}");
}

/// Starts a standalone node on loopback. Also returns its SIP address and admin URL.
fn standalone(dir: &Dir, stop_timeout_s: u32, app: &str) -> (Process, SocketAddr, String) {
    let config = dir.path("node.toml");
    let text = format!(
        "[node]\nstop_timeout_s = {stop_timeout_s}\nshards = 2\n\
         [[sip.listener]]\nlisten = \"udp://127.0.0.1:0\"\n\
         [admin]\nlisten = \"127.0.0.1:0\"\n[app]\nkind = \"answer\"\n{app}\n"
    );
    std::fs::write(&config, text).unwrap();
    let mut command = callring(&["node", "--config", &config, "--log-level", "warn"]);
    let node = Process::start(&mut command);
    let ready = node.ready();
    (node, ready.sip[0], ready.admin)
}

/// A node without calls drains at once. Both commands are idempotent.
#[test]
fn drain_and_undrain() {
    let dir = Dir::new();
    let (_node, _, admin) = standalone(&dir, 1, "");
    for _ in 0..2 {
        let drained = run_expecting(0, &["drain", "--timeout", "0", "--admin", &admin]);
        assert_eq!(stdout(&drained), "standalone drained: it owns no calls\n");
        assert_eq!(stderr(&drained), "");
    }
    let members = json(&run(&["members", "--json", "--admin", &admin]));
    assert_eq!(members[0]["draining"], true);
    for _ in 0..2 {
        let back = json(&run_expecting(0, &["undrain", "--json", "--admin", &admin]));
        assert_eq!(back["draining"], false);
    }
}

/// If no member can take a call over, `safe-to-stop` fails, and `drain` times out and reports the
/// call while the node keeps draining. `leave` waits for up to `stop_timeout_s`, and then the node
/// exits.
#[test]
fn drain_and_leave_wait_for_call_without_successor() {
    let dir = Dir::new();
    let (mut node, sip, admin) = standalone(&dir, 1, "");
    run_expecting(0, &["safe-to-stop", "--admin", &admin]);
    let phone = new_phone();
    assert_eq!(invite(&phone, sip, "bob", AckRule::Wait).1.status, 200);
    let safe = run_expecting(1, &["safe-to-stop", "--admin", &admin]);
    assert_eq!(
        stderr(&safe),
        "callring: not safe: standalone: this node is standalone: 1 call would end with it\n"
    );
    let drained = run_expecting(1, &["drain", "--timeout", "0", "--json", "--admin", &admin]);
    let state = json(&drained);
    assert_eq!(
        (&state["draining"], &state["calls_owned"]),
        (&true.into(), &1.into())
    );
    assert_eq!(
        stderr(&drained),
        "standalone: 1 call left\ncallring: standalone: 1 call left after 0 s; it is still draining \
         (cancel with `callring undrain`)\n"
    );
    let left = run_expecting(0, &["leave", "--admin", &admin]);
    assert_eq!(stdout(&left), "standalone has left the cluster\n");
    assert_eq!(node.child.wait().unwrap().code(), Some(0));
}

/// SIGTERM and SIGINT wait for a remaining call, but a second signal does not. For `safe-to-stop`,
/// a call in setup is only a note.
#[test]
fn a_signal_drains_and_a_second_one_does_not_wait() {
    [Signal::TERM, Signal::INT].into_iter().for_each(drains_on);
}

fn drains_on(signal: Signal) {
    let dir = Dir::new();
    let (mut node, sip, admin) = standalone(&dir, 600, "ring_ms = 60000");
    let phone = new_phone();
    let (call, _) = phone.invite(sip, AckRule::Wait);
    let ringing = phone.wait(TIMEOUT, |agent| {
        (agent.call(call).state == CallState::Ringing).then_some(())
    });
    ringing.expect("a 180");
    let safe = run_expecting(0, &["safe-to-stop", "--json", "--admin", &admin]);
    let response = json(&safe);
    assert_eq!(response["notes"][0], "1 call in setup would be dropped");
    let send = || kill(signal, node.child.id());
    send();
    // Wait until it is draining. The admin interface must still respond.
    while json(&run(&["members", "--json", "--admin", &admin]))[0]["draining"] != true {}
    send();
    assert_eq!(node.child.wait().unwrap().code(), Some(1));
}

/// The ready line has the addresses that are actually bound, and SIGTERM gives exit code 0.
#[test]
fn node_is_ready_and_stops() {
    let mut command = command_line(&format!("node {LOOPBACK} --log-level warn"));
    let mut node = Process::start(&mut command);
    let line = node.line();
    let fields: Vec<(&str, &str)> = line
        .strip_prefix("ready ")
        .unwrap()
        .split(' ')
        .map(|field| field.split_once('=').unwrap())
        .collect();
    let names: Vec<&str> = fields.iter().map(|(name, _)| *name).collect();
    assert_eq!(names, ["name", "sip", "cluster", "admin"]);
    assert_eq!((fields[0].1, fields[2].1), ("standalone", "-"));
    assert!(
        !fields[1].1.ends_with(":0") && !fields[3].1.ends_with(":0"),
        "{line}"
    );

    let status = run_expecting(0, &["status", "--json", "--admin", fields[3].1]);
    let status = json(&status);
    assert_eq!(
        (&status["name"], &status["members_alive"]),
        (&"standalone".into(), &1.into())
    );

    kill(Signal::TERM, node.child.id());
    assert_eq!(node.child.wait().unwrap().code(), Some(0));
    assert!(node.lines.recv().is_err(), "one line only");
}

/// Expects `READY`, repeated `WATCHDOG` and finally `STOPPING`. A paused node sends nothing.
#[test]
fn service_manager_is_notified() {
    let dir = Dir::new();
    let manager = UnixDatagram::bind(dir.path("notify")).unwrap();
    let set_timeout = |timeout| manager.set_read_timeout(Some(timeout)).unwrap();
    set_timeout(TIMEOUT);
    let notification = || {
        let mut notification = [0; 256];
        let length = manager.recv(&mut notification).unwrap();
        String::from_utf8_lossy(&notification[..length])
            .trim()
            .to_owned()
    };
    let mut node = Process::start(
        command_line(&format!("node {LOOPBACK}"))
            .env("NOTIFY_SOCKET", dir.path("notify"))
            .env("WATCHDOG_USEC", "200000"),
    );
    assert_eq!(notification(), "READY=1");
    for _ in 0..3 {
        assert_eq!(notification(), "WATCHDOG=1");
    }
    let pid = node.child.id();
    kill(Signal::STOP, pid);
    set_timeout(Duration::from_secs(1));
    let mut silence = [0; 256];
    while manager.recv(&mut silence).is_ok() {}
    kill(Signal::CONT, pid);
    kill(Signal::TERM, pid);
    set_timeout(TIMEOUT);
    while notification() != "STOPPING=1" {}
    assert_eq!(node.child.wait().unwrap().code(), Some(0));
}
