//! A node whose log a test reads.

use std::fs;
use std::net::{SocketAddr, UdpSocket};

use callring::tools::process::ReadyLine;

use super::{Dir, LOOPBACK, Process, TIMEOUT, command_line, wait_for};

/// A standalone node that logs to a file.
pub(crate) struct LoggingNode {
    pub(crate) process: Process,
    pub(crate) ready: ReadyLine,
    pub(crate) log: String,
}

impl LoggingNode {
    pub(crate) fn start(dir: &Dir, extra_args: &[&str]) -> Self {
        let log = dir.path("log");
        let mut command = command_line(&format!("node --shards 1 {LOOPBACK}"));
        let file = fs::File::create(&log).unwrap();
        let process = Process::start(command.args(extra_args).stderr(file));
        Self {
            ready: process.ready(),
            process,
            log,
        }
    }

    /// Waits until the log contains `text`, and returns the log.
    pub(crate) fn wait_for_log(&self, text: &str) -> String {
        wait_for(|| match fs::read_to_string(&self.log).unwrap() {
            log if log.contains(text) => Ok(log),
            log => Err(format!("no {text} in {log}")),
        })
    }

    /// Returns a socket on the local address `ip` that is connected to the node.
    pub(crate) fn connect(&self, ip: [u8; 4]) -> UdpSocket {
        let socket = UdpSocket::bind(SocketAddr::from((ip, 0))).unwrap();
        socket.connect(self.ready.sip[0]).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    }
}
