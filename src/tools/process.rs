//! Child processes of a tool: `callring node` with its ready line and log, and auxiliary servers.
//!
//! No child may outlive the tool. Each is killed when its handle is dropped, a [`ProcessSet`] lets
//! a signal handler kill them all, and a watchdog process does so if the tool itself is killed.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use callring_runtime::util::locked;

/// How long a child process may take to become ready.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// The fields of a node's ready line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadyLine {
    /// The node's name.
    pub name: String,
    /// Its SIP listeners.
    pub sip: Vec<SocketAddr>,
    /// Its cluster address, or `None` for a standalone node.
    pub cluster: Option<SocketAddr>,
    /// The URL of its admin interface.
    pub admin: String,
}

impl ReadyLine {
    /// Parses `ready name=... sip=... cluster=... admin=...`.
    #[must_use]
    pub fn parse(line: &str) -> Option<Self> {
        let rest = line.trim().strip_prefix("ready ")?;
        let field = |name: &str| {
            rest.split_whitespace()
                .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        };
        let sip = field("sip")?.split(',').map(|url| {
            let (_, bare) = url.split_once("://")?;
            bare.parse().ok()
        });

        Some(Self {
            name: field("name")?.to_owned(),
            sip: sip.collect::<Option<_>>()?,
            cluster: field("cluster")?.parse().ok(),
            admin: field("admin")?.to_owned(),
        })
    }
}

/// All child processes of one cluster, shared so that another thread can kill them at any time.
#[derive(Clone, Debug, Default)]
pub struct ProcessSet(Arc<Mutex<Children>>);

#[derive(Debug, Default)]
struct Children {
    all: Vec<Arc<Mutex<Child>>>,
    /// If true, no further process may be started.
    closed: bool,
    /// The process group of the watchdog, or 0 for a new group for each process.
    group: i32,
}

impl ProcessSet {
    /// Kills all processes and prevents new ones from starting.
    pub fn end(&self) {
        let mut children = locked(&self.0);
        children.closed = true;
        for child in children.all.drain(..) {
            kill_and_reap(&child);
        }
    }

    /// Starts a watchdog, which removes `dir` and kills all later processes if this one is killed.
    pub(super) fn watchdog(&self, dir: &Path) -> io::Result<Server> {
        let mut command = Command::new("/bin/sh");
        // `read` returns when this process exits, which closes the pipe. `kill 0` then reaches the
        // watchdog's process group, which all later children join.
        let script = r#"read -r _; command -p rm -rf "$1"; kill -s KILL 0"#;
        command.args(["-c", script, "callring-watchdog"]).arg(dir);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());

        let watchdog = Server(self.spawn(&mut command)?);
        locked(&self.0).group = watchdog.pid().cast_signed();
        Ok(watchdog)
    }

    fn spawn(&self, command: &mut Command) -> io::Result<Arc<Mutex<Child>>> {
        let mut children = locked(&self.0);
        if children.closed {
            return Err(io::Error::other("the cluster is shutting down"));
        }

        // The terminal's Ctrl-C must reach only the parent process.
        command.process_group(children.group);
        let child = Arc::new(Mutex::new(command.spawn()?));
        children.all.push(Arc::clone(&child));
        Ok(child)
    }
}

/// An auxiliary server process. Dropping it kills the process.
#[derive(Debug)]
pub struct Server(Arc<Mutex<Child>>);

impl Server {
    /// Starts the server with its log in `dir`, and waits until it accepts TCP connections on `at`.
    pub(super) fn start(
        processes: &ProcessSet,
        mut command: Command,
        at: SocketAddr,
        dir: &Path,
    ) -> io::Result<Self> {
        let log = &dir.join(format!("{at}.log"));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(log)?);

        let server = Self(processes.spawn(&mut command)?);

        let start = Instant::now();
        while std::net::TcpStream::connect(at).is_err() {
            if locked(&server.0).try_wait()?.is_some() || start.elapsed() > READY_TIMEOUT {
                let program = command.get_program().display();
                return Err(io::Error::other(format!(
                    "{program} did not become ready: {}",
                    tail(log)
                )));
            }
            std::thread::sleep(Duration::from_millis(10));
        }

        Ok(server)
    }

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        locked(&self.0).id()
    }

    /// Sends SIGKILL and waits for the exit. Returns the time of the signal.
    pub fn kill(&self) -> Instant {
        let at = Instant::now();
        kill_and_reap(&self.0);
        at
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A running node process. Dropping it kills the process.
#[derive(Debug)]
pub struct NodeProcess {
    child: Arc<Mutex<Child>>,
    pid: u32,
    ready: ReadyLine,
    log: PathBuf,
    killed: Option<Instant>,
}

impl NodeProcess {
    /// Runs `command` with `--config` and waits until the node is ready. Its stderr goes to `log`.
    ///
    /// # Errors
    /// If it cannot be started, exits early or is not ready in time. The message includes the end
    /// of its log.
    pub fn start(
        processes: &ProcessSet,
        mut command: Command,
        config: &Path,
        log_level: &str,
        log: &Path,
        timeout: Duration,
    ) -> io::Result<Self> {
        let own_variables: Vec<_> = command
            .get_envs()
            .filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())))
            .collect();
        command
            .arg("--config")
            .arg(config)
            .args(["--log-level", log_level])
            // Do not inherit `CALLRING_*` settings that are meant for the user's own node.
            .env_clear()
            // The node's spool of recordings is then deleted with its other files.
            .envs(config.parent().map(|dir| ("TMPDIR", dir)))
            .envs(own_variables)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(log)?);

        let child = processes.spawn(&mut command)?;
        let (pid, stdout) = {
            let mut child = locked(&child);
            (child.id(), child.stdout.take())
        };

        let Some(ready) = stdout.and_then(|stdout| first_line(stdout, timeout)) else {
            let mut child = locked(&child);
            let _ = child.kill();
            let status = child.wait()?;
            let text = format!("a node did not become ready ({status}): {}", tail(log));
            return Err(io::Error::other(text));
        };

        Ok(Self {
            child,
            pid,
            ready,
            log: log.to_owned(),
            killed: None,
        })
    }

    /// Returns the parsed ready line.
    #[must_use]
    pub const fn ready(&self) -> &ReadyLine {
        &self.ready
    }

    /// Returns the node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.ready.name
    }

    /// Returns the address of its first SIP listener.
    #[must_use]
    pub fn sip(&self) -> SocketAddr {
        self.ready.sip[0]
    }

    /// Returns the process ID.
    #[must_use]
    pub const fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns the time at which [`NodeProcess::kill`] was first called, if it was.
    #[must_use]
    pub const fn killed(&self) -> Option<Instant> {
        self.killed
    }

    /// Returns true if the process has not exited.
    pub fn is_running(&self) -> bool {
        matches!(locked(&self.child).try_wait(), Ok(None))
    }

    /// Sends SIGKILL and waits for the exit. Returns the time of the signal.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn kill(&mut self) -> io::Result<Instant> {
        let at = Instant::now();
        self.killed.get_or_insert(at);

        let mut child = locked(&self.child);
        child.kill()?;
        child.wait()?;
        Ok(at)
    }

    /// Sends SIGTERM, unless the process has exited.
    pub(super) fn terminate(&self) -> io::Result<()> {
        use rustix::process::{Pid, Signal, kill_process};
        let mut child = locked(&self.child);
        if child.try_wait()?.is_none() {
            kill_process(Pid::from_child(&child), Signal::TERM)?;
        }
        Ok(())
    }

    /// Waits for the process to exit. Returns `None` if it still runs after `timeout`.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn wait(&self, timeout: Duration) -> io::Result<Option<ExitStatus>> {
        let until = Instant::now() + timeout;
        loop {
            let status = locked(&self.child).try_wait()?;
            if status.is_some() || Instant::now() > until {
                return Ok(status);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the node's log so far.
    #[must_use]
    pub fn log(&self) -> String {
        match std::fs::read(&self.log) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) => format!("cannot read {}: {error}", self.log.display()),
        }
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        kill_and_reap(&self.child);
    }
}

fn kill_and_reap(child: &Mutex<Child>) {
    let mut child = locked(child);
    // It may have exited already.
    let _ = child.kill();
    let _ = child.wait();
}

/// Waits for the ready line, which must be the first line. Later output is discarded, so that the
/// node never blocks on a full pipe.
fn first_line(stdout: ChildStdout, timeout: Duration) -> Option<ReadyLine> {
    let (sender, receiver) = mpsc::channel();
    std::thread::Builder::new()
        .name("node stdout".into())
        .spawn(move || {
            let mut stdout = BufReader::new(stdout);
            let mut line = String::new();
            if stdout.read_line(&mut line).is_ok() {
                let _ = sender.send(line);
            }
            let _ = io::copy(&mut stdout, &mut io::sink());
        })
        .ok()?;

    ReadyLine::parse(&receiver.recv_timeout(timeout).ok()?)
}

/// Returns the command `binary node`.
#[must_use]
pub fn callring_node(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command.arg("node");
    command
}

/// Returns the last lines of a log, for an error message.
fn tail(log: &Path) -> String {
    let mut text = String::new();
    // An unreadable log is treated as empty.
    let _ = File::open(log).and_then(|mut file| file.read_to_string(&mut text));

    let lines: Vec<&str> = text.lines().rev().take(3).collect();
    if lines.is_empty() {
        return "it logged nothing".into();
    }
    lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ready_line_is_read() {
        let line = "ready name=n1 sip=udp://127.0.0.1:5060,tls://[::1]:5061 \
                    cluster=127.0.0.1:7060 admin=http://127.0.0.1:8060\n";
        let ready = ReadyLine::parse(line).unwrap();
        assert_eq!(ready.name, "n1");
        assert_eq!(ready.sip[0].port(), 5060);
        assert_eq!(ready.sip.len(), 2);
        assert_eq!(ready.cluster, "127.0.0.1:7060".parse().ok());
        assert_eq!(ready.admin, "http://127.0.0.1:8060");
        let alone = "ready name=n1 sip=udp://127.0.0.1:5060 cluster=- admin=http://127.0.0.1:1";
        assert_eq!(ReadyLine::parse(alone).unwrap().cluster, None);
        for bad in ["", "ready", "ready name=n1 sip=x cluster=- admin=y"] {
            assert_eq!(ReadyLine::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn failed_start_is_reported() {
        let dir = std::env::temp_dir();
        let log = dir.join(format!("callring-process-{}.log", std::process::id()));
        let timeout = Duration::from_secs(10);
        let failed = NodeProcess::start(
            &ProcessSet::default(),
            Command::new("/bin/false"),
            &log,
            "info",
            &log,
            timeout,
        );
        let text = failed.unwrap_err().to_string();
        assert!(text.contains("did not become ready"), "{text}");
        std::fs::remove_file(log).unwrap();
    }
}
