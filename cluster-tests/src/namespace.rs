//! Runs a test in its own network namespace, where nftables can drop or translate traffic.
//!
//! The test re-executes itself under `unshare --net`, and the namespace disappears with its last
//! process. All traffic uses the namespace's loopback. This needs root or unprivileged user
//! namespaces.

use std::net::SocketAddr;
use std::process::{Command, Output};
use std::time::Duration;

/// The environment variable that is set inside the namespace. It names the file that
/// `release_machine` creates.
const INSIDE: &str = "CALLRING_TEST_NAMESPACE";

/// Runs `body` in a network namespace. Outside one, this re-executes the calling test in a new
/// namespace and propagates the result. Inside, it calls `body`.
pub fn isolated(body: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        run("ip", &["link", "set", "lo", "up"]);
        // Several tests need an address outside 127.0.0.0/8.
        run("ip", &["address", "add", "192.0.2.50/32", "dev", "lo"]);
        run("ip", &["route", "add", "default", "dev", "lo"]);
        body();
        return;
    }

    for tool in ["unshare", "ip", "nft"] {
        let found = Command::new(tool).arg("--version").output();
        assert!(
            found.is_ok(),
            "this test needs `{tool}`: apt-get install util-linux iproute2 nftables, or run \
             cluster-tests/setup.sh"
        );
    }

    // The test harness gives a test's thread the test's full name.
    let thread = std::thread::current();
    let name = thread.name().filter(|name| name.contains("::"));
    let name = name.expect("`isolated` is called on the thread of a test");

    // Hold the machine lock on behalf of the child process's cluster.
    let mut lock = Some(crate::util::lock_machine());

    let test = std::env::current_exe().expect("a test knows its own path");
    let user_options = if rustix::process::geteuid().is_root() {
        &[][..]
    } else {
        &["--user", "--map-root-user"][..]
    };

    let marker = format!("callring-{}-{}", std::process::id(), name.replace(':', "-"));
    let marker = std::env::temp_dir().join(marker);
    let mut child = Command::new("unshare")
        .args(user_options)
        .args(["--net", "--"])
        .arg(test)
        .args(["--exact", name, "--nocapture", "--test-threads", "1"])
        .env(INSIDE, &marker)
        .spawn()
        .expect("unshare runs");

    let status = loop {
        if let Some(status) = child.try_wait().expect("a child process") {
            break status;
        }
        if marker.exists() {
            lock = None;
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    drop(lock);
    let _ = std::fs::remove_file(&marker); // Most tests never create it.

    assert!(
        status.success(),
        "{name} failed in its namespace ({status}); without root, the system must allow user \
         namespaces"
    );
}

/// Called inside the namespace when the test has nothing left to do but wait. Makes the parent
/// process release the machine lock, so that other tests can run.
pub fn release_machine() {
    if let Some(path) = std::env::var_os(INSIDE) {
        std::fs::write(path, "").expect("a marker file");
    }
}

/// Adds an address with its prefix length to the namespace's loopback.
pub fn add_address(address: &str) {
    let mut args = vec!["address", "add", address, "dev", "lo"];
    if address.contains(':') {
        args.push("nodad"); // Otherwise the address is tentative for a second.
    }
    run("ip", &args);
}

/// Puts the address `inside` behind a NAT with the address `outside`. The NAT admits packets only
/// from destinations that `inside` has sent to.
pub fn add_nat(inside: &str, outside: &str) {
    nft("add table ip nat_test");
    nft("add chain ip nat_test out { type nat hook postrouting priority 100; }");
    nft(&format!(
        "add rule ip nat_test out ip saddr {inside} udp sport 1-65535 snat to {outside}:40000-50000"
    ));
    nft("add chain ip nat_test in { type filter hook input priority 0; }");
    nft(&format!(
        "add rule ip nat_test in ip daddr {inside} ct direction original drop"
    ));
}

/// Drops UDP traffic between the ports of `a` and `b`, in both directions. Earlier cuts remain.
pub fn cut(a: SocketAddr, b: SocketAddr) {
    add_cut_chain();
    for (from, to) in [(a, b), (b, a)] {
        let from = from.port();
        let to = to.port();
        nft(&format!(
            "add rule inet cut in udp sport {from} udp dport {to} drop"
        ));
    }
}

/// Drops all TCP segments from `port`, including resets, as if its machine had died.
pub fn drop_tcp_from(port: u16) {
    add_cut_chain();
    nft(&format!("add rule inet cut in tcp sport {port} drop"));
}

fn add_cut_chain() {
    nft("add table inet cut");
    // Drop on input, not output, so that the sender gets no error, as on a real network.
    nft("add chain inet cut in { type filter hook input priority 0; }");
}

/// Removes all cuts.
pub fn heal() {
    nft("delete table inet cut");
}

fn nft(command: &str) {
    let args: Vec<&str> = command.split(' ').collect();
    run("nft", &args);
}

/// Runs a program, which must succeed.
pub(crate) fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).output();
    let Ok(Output { status, stderr, .. }) = output else {
        panic!("{program} does not run");
    };
    let text = String::from_utf8_lossy(&stderr);
    assert!(status.success(), "{program} {arguments:?}: {text}");
}
