//! Tests from outside: the command line held to its contract, and the applications that ship, on a
//! shard without sockets.

mod admin;
mod b2bua;
mod cli;
mod dns;
mod examples;
mod logs;
mod operator;
mod page;
mod remote;

/// Sends a signal such as `-STOP`. By the shell's own `kill`: a small Debian has no other.
fn kill(signal: &str, pid: u32) {
    let mut shell = std::process::Command::new("sh");
    let sent = shell.args(["-c", "kill \"$0\" \"$1\"", signal, &pid.to_string()]);
    assert!(
        sent.status().expect("there is a shell").success(),
        "kill {signal} {pid}"
    );
}
