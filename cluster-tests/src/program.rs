//! A third-party program that a test has started, and its log file.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};

/// A child process. Dropping it kills the process.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) child: Child,
    log: PathBuf,
}

/// Sends a signal to a child process.
pub(crate) fn signal(pid: u32, signal: Signal) -> rustix::io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    kill_process(pid.expect("a process ID"), signal)
}

impl Program {
    /// Runs `command` with its stdout and stderr in the file `log`.
    pub(crate) fn start(command: &mut Command, log: PathBuf) -> Self {
        let output = File::create(&log).expect("a log");
        command.stdout(output.try_clone().expect("a log"));
        Self::spawn(command.stderr(output), log)
    }

    /// Runs a `command` that writes the file `log` by itself.
    pub(crate) fn spawn(command: &mut Command, log: PathBuf) -> Self {
        let child = command.spawn().unwrap_or_else(|error| {
            panic!("{command:?}: {error}; cluster-tests/setup.sh installs what is missing")
        });
        Self { child, log }
    }

    /// Returns the whole log, or an empty string if it cannot be read.
    pub(crate) fn output(&self) -> String {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Counts the log lines that contain `pattern`.
    pub(crate) fn count(&self, pattern: &str) -> usize {
        let log = self.output();
        log.lines().filter(|line| line.contains(pattern)).count()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
