//! A real keepalived on a node's host, with the configuration of `docs/topology.md`.

use std::path::Path;
use std::process::Command;

use crate::program::Program;
use crate::test_cluster::{ADMIN_PORT, Host, Switch, TestCluster};
use crate::util::{TIMEOUT, eventually};

/// Starts keepalived on each node's host, and waits until one holds the virtual IP. Its health
/// check calls setgroups(2), so it needs root.
pub(super) fn start_all(cluster: &TestCluster) -> Vec<Program> {
    let switch = cluster.network().switch();
    let running = cluster.running();
    let priority_step = 200 / (running.len() - 1).max(1);
    let start = |at: usize| {
        let priority = 250 - at * priority_step;
        start(switch.host(at), cluster.dir(), &cluster.name(at), priority)
    };
    let all: Vec<Program> = running.into_iter().map(start).collect();

    let is_master = |program: &Program| program.count("Entering MASTER STATE") > 0;
    let has_master = eventually(TIMEOUT, || all.iter().any(is_master));
    assert!(
        has_master,
        "no host has the virtual IP:\n{}",
        all[0].output()
    );
    all
}

fn start(host: &Host, dir: &Path, node: &str, priority: usize) -> Program {
    let file = |kind| dir.join(format!("{node}-keepalived.{kind}"));
    let guide = include_str!("../../../docs/topology.md");
    let config = guide
        .split("```text\n")
        .filter_map(|rest| rest.split("```").next())
        .find(|block| block.starts_with("global_defs"))
        .expect("docs/topology.md has a keepalived.conf")
        .replace("script_user callring", "script_user root")
        .replace("priority 250", &format!("priority {priority}"))
        .replace("10.0.0.10/", &format!("{}/", Switch::VIRTUAL_IP))
        .replace(":8060/", &format!(":{ADMIN_PORT}/"));
    std::fs::write(file("conf"), config).expect("a configuration");

    let mut command = Command::new("keepalived");
    command.args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp"]);
    for (option, kind) in [
        ("--use-file", "conf"),
        ("--pid", "pid"),
        ("--vrrp_pid", "vrrp.pid"),
    ] {
        command.arg(option).arg(file(kind));
    }

    // The health check must not use a proxy from the environment.
    let mut command = host.wrap(&command);
    command
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    Program::start(&mut command, file("log"))
}
