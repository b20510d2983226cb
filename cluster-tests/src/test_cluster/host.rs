//! A network namespace that stands for one machine.

use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsFd as _;
use std::process::{Child, Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::namespace;

/// A network namespace. It exists until this value is dropped and its last process has exited.
#[derive(Debug)]
pub struct Host {
    /// A process that keeps the namespace, and exits when its stdin is closed.
    holder: Child,
    namespace: File,
}

impl Host {
    /// Creates a namespace that has only loopback.
    pub(super) fn new() -> Self {
        let mut holder = Command::new("unshare");
        holder.args(["--net", "sh", "-c", "ip link set lo up && echo && exec cat"]);
        let holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut holder = holder.expect("unshare runs");
        let ready = holder.stdout.take().expect("a pipe").read_exact(&mut [0]);
        ready.expect("a network namespace is created, which needs root or a user namespace");
        let namespace = File::open(format!("/proc/{}/ns/net", holder.id())).expect("a namespace");
        Self { holder, namespace }
    }

    /// The ID of a process in the namespace.
    pub(super) fn pid(&self) -> u32 {
        self.holder.id()
    }

    /// Calls `body` on a thread in the namespace. The sockets that it opens stay in the namespace.
    pub fn enter<T: Send>(&self, body: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            let kind = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(self.namespace.as_fd(), kind).expect("setns succeeds");
            body()
        };
        let result = std::thread::scope(|scope| scope.spawn(inside).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a program on the host. It must succeed.
    pub fn run(&self, program: &str, arguments: &[&str]) {
        self.enter(|| namespace::run(program, arguments));
    }

    /// Returns a command that runs the program and arguments of `command` on the host. The process
    /// is killed when the thread that spawned it exits, so an interrupted test leaves none behind.
    #[must_use]
    pub fn wrap(&self, command: &Command) -> Command {
        let mut wrapped = Command::new("nsenter");
        wrapped
            .arg(format!("--net=/proc/{}/ns/net", self.pid()))
            .args(["setpriv", "--pdeathsig", "KILL"])
            .arg(command.get_program())
            .args(command.get_args());
        wrapped
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // This closes its stdin. It may have exited already.
        let _ = self.holder.wait();
    }
}
