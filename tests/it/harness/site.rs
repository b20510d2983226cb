//! Runs commands in a directory with a node's files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

use callring::tools::cluster::TempDir;

use super::{Process, callring, stderr};

/// A working directory with a node's files.
pub(crate) struct Site(TempDir);

impl Site {
    pub(crate) fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    pub(crate) fn dir(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.dir().join(name), content).unwrap();
        self.chmod(name, 0o600);
    }

    pub(crate) fn chmod(&self, name: &str, mode: u32) {
        fs::set_permissions(self.dir().join(name), Permissions::from_mode(mode)).unwrap();
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = callring(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(self.dir());
        command
    }

    pub(crate) fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    pub(crate) fn node(&self) -> Command {
        self.command("node --config c.toml --admin-listen 127.0.0.1:0 --log-level warn")
    }

    pub(crate) fn start(&self, config: &str) -> Process {
        self.write("c.toml", config);
        Process::start(&mut self.node())
    }

    /// Runs `config check`, and returns its exit code and stderr.
    pub(crate) fn check(&self, config: &str) -> (Option<i32>, String) {
        self.write("c.toml", config);
        let output = self.run("config check c.toml");
        (output.status.code(), stderr(&output))
    }
}
