//! Starts the programs in `examples/`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use super::Process;

/// Returns the path of an example, which Cargo builds together with the tests.
pub(crate) fn example(name: &str) -> PathBuf {
    crate::program().with_file_name("examples").join(name)
}

/// Starts an example on a free port. Also returns its SIP address.
pub(crate) fn start(name: &str, args: &[&str]) -> (Process, SocketAddr) {
    let process = Process::start(Command::new(example(name)).arg("127.0.0.1:0").args(args));
    let line = process.line();
    let sip = line.strip_prefix("ready sip=").expect("a ready line");
    (process, sip.parse().expect("an address"))
}
