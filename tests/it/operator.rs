//! Tests the operator's commands against a cluster of real processes, also while one node hangs.

mod input_files;

use std::io::{BufRead as _, BufReader};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use callring::admin::api::Call;
use callring::tools::cluster::{Cluster, Plan};
use callring::tools::phone::{AckRule, Phone};
use callring_proto::io::CallState;

use crate::harness::{Signal, command_line, invite, kill, new_phone, run, stderr, stdout};

/// The time that a query may take while a member hangs. A node waits one second for it.
const QUERY_TIME_MAX: Duration = Duration::from_secs(2);

/// Pauses a process with SIGSTOP until it is dropped.
struct Stopped(u32);

impl Stopped {
    fn new(pid: u32) -> Self {
        kill(Signal::STOP, pid);
        Self(pid)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        kill(Signal::CONT, self.0);
    }
}

/// Starts three nodes and a call that the first one owns. Also returns the call's key.
fn cluster() -> (Cluster, Phone, String) {
    let plan = Plan::new(env!("CARGO_BIN_EXE_callring").into());
    let cluster = Cluster::start(plan, 3).unwrap();
    let phone = new_phone();
    let (_, response) = invite(&phone, cluster.node(0).sip(), "answer", AckRule::Same);
    assert_eq!(response.status, 200);
    let calls = cluster.calls(1, 10).unwrap();
    (cluster, phone, calls[0].key.clone())
}

/// One of three members gets SIGSTOP. Each query to another must name it and finish within two
/// seconds.
#[test]
fn a_member_that_hangs_is_named_and_not_waited_for() {
    let (cluster, _phone, key) = cluster();
    let admin = &cluster.node(0).ready().admin;
    let _stopped = Stopped::new(cluster.node(2).pid());
    let commands: [&[&str]; 5] = [
        &["status"],
        &["members"],
        &["calls"],
        &["call", &key],
        &["top", "--count", "1"],
    ];
    for command in commands {
        let started = Instant::now();
        let output = run_at(command, admin);
        let took = started.elapsed();
        assert!(output.status.success(), "{command:?}: {}", stderr(&output));
        assert!(took < QUERY_TIME_MAX, "{command:?} took {took:?}");
        assert!(
            stderr(&output).contains("no response from: n3"),
            "{command:?}: {}",
            stderr(&output)
        );
        let text = stdout(&output);
        let fits = |line: &str| line.chars().count() <= 100;
        assert!(text.lines().all(fits), "{text}");
    }
    let status = stdout(&run_at(&["status"], admin));
    assert!(status.contains("\ndegraded\n- n3: "), "{status}");
}

/// A query to the hung node itself times out and recommends another node.
#[test]
fn query_to_hung_node_times_out() {
    let (cluster, _phone, _) = cluster();
    let _stopped = Stopped::new(cluster.node(0).pid());
    // The point is that the command returns at all.
    let output = run_at(&["status"], &cluster.node(0).ready().admin);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("query another member"));
}

fn run_at(command: &[&str], admin: &str) -> Output {
    let admin = ["--admin", admin];
    run(&[command, &admin].concat())
}

/// The demo runs the JAIN SIP HA scenario and checks its own result.
#[test]
fn the_demo_with_a_balancer_keeps_its_call() {
    let output = run(&["demo", "--balancer"]);
    let text = stdout(&output);
    assert_eq!(output.status.code(), Some(0), "{text}{}", stderr(&output));
    assert!(text.contains("the balancer gets 200 from n"), "{text}");
}

/// Without a file or flag, `config show` queries the running node. With a flag, it shows what a new
/// node would use.
#[test]
fn config_show_queries_the_running_node() {
    let (cluster, _phone, _) = cluster();
    let node = cluster.node(1).ready();
    let shown = stdout(&run_at(&["config", "show"], &node.admin));
    for expected in ["name = \"n2\" ", "copies = 2 ", "running node n2"] {
        assert!(shown.contains(expected), "{expected}: {shown}");
    }
    let other = stdout(&run_at(&["config", "show", "--name", "x"], &node.admin));
    assert!(other.contains("name = \"x\""), "{other}");
    let nobody = run_at(&["config", "show"], "http://127.0.0.1:1");
    assert!(
        stderr(&nobody).contains("use --config FILE"),
        "{}",
        stderr(&nobody)
    );
}

/// Hangs up three calls in bulk: with a filter that matches none, without confirmation, and with
/// it.
#[test]
fn calls_are_hung_up_by_filter() {
    let (cluster, phone, _) = cluster();
    for node in [1, 2] {
        invite(&phone, cluster.node(node).sip(), "answer", AckRule::Same);
    }
    assert_eq!(cluster.calls(0, 10).unwrap().len(), 3);
    let admin = &cluster.node(2).ready().admin;
    let none = run_at(&["hangup", "--from", "nobody", "--yes"], admin);
    assert_eq!(none.status.code(), Some(1));
    assert_eq!(stderr(&none), "callring: no call matches\n");
    let unconfirmed = run_at(&["hangup", "--all"], admin);
    assert_eq!(unconfirmed.status.code(), Some(1));
    assert!(stderr(&unconfirmed).contains("would hang up 3 calls; add --yes"));
    let some = run_at(&["hangup", "--owner", "n1", "--yes"], admin);
    assert_eq!(
        stdout(&some),
        "hangup requested for 1 call\n",
        "{}",
        stderr(&some)
    );
    let all = run_at(&["hangup", "--all", "--yes"], admin);
    assert!(all.status.success(), "{}", stderr(&all));
    let until = Instant::now() + Duration::from_secs(20);
    let live = |call: &Call| call.state != CallState::Ending;
    while cluster.calls(0, 10).unwrap().iter().any(live) {
        assert!(Instant::now() < until, "calls are left");
    }
}

/// Without a terminal, `--watch` repeats its output until the pipe is closed.
#[test]
fn watch_ends_when_the_pipe_is_closed() {
    let (cluster, _phone, key) = cluster();
    let admin = &cluster.node(1).ready().admin;
    let mut watch = command_line(&format!("calls --watch 0.1 --admin {admin}"));
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let text = Vec::from_iter(lines.take(6).map(Result::unwrap)).join("\n");
    watch.wait().unwrap();
    let rows = text.lines().filter(|line| line.starts_with(&key));
    assert_eq!(rows.count(), 3, "{text}");
    let top = run_at(&["top", "--every", "0.2", "--count", "2", "--json"], admin);
    let mut frames = serde_json::Deserializer::from_slice(&top.stdout).into_iter();
    let first: serde_json::Value = frames.next().unwrap().unwrap();
    let second: serde_json::Value = frames.next().unwrap().unwrap();
    assert_eq!(first["rates"], serde_json::json!([]));
    assert!(second["rates"][0]["sip_in"].is_number(), "{second}");
    assert_eq!(second["calls"][0]["key"], key.as_str());
}

/// A running node passes its own preflight, because the ports are its own and its seeds respond. A
/// node with another name finds the ports in use.
#[test]
fn preflight_of_a_node_that_runs() {
    let (cluster, _phone, _) = cluster();
    let node = cluster.node(2).ready();
    let pki = cluster.dir().join("pki").display().to_string();
    let (sip, admin) = (node.sip[0], node.admin.trim_start_matches("http://"));
    let [listen, seed] = [2, 0].map(|at| cluster.node(at).ready().cluster.unwrap());
    let preflight = |name: &str| {
        let line = format!(
            "preflight --name {name} --sip udp://{sip} --cluster-listen {listen} --seed {seed} \
             --admin-listen {admin}"
        );
        command_line(&line).args(["--pki", &pki]).output().unwrap()
    };
    let output = preflight("n3");
    let text = stdout(&output);
    assert_eq!(output.status.code(), Some(0), "{text}");
    for expected in [
        "is in use by n3, which is running",
        "ok    member          n1 responds at",
        "ok    certificates",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let output = preflight("n2");
    let text = stdout(&output);
    assert_eq!(output.status.code(), Some(1));
    assert!(text.contains("fail  SIP port"), "{text}");
    assert!(
        text.contains("is in use: find the process with `ss"),
        "{text}"
    );
}
