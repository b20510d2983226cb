//! Runs keepalived: its generated configuration, its track file and its process.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::hash::Hasher as _;
use std::io::{self, BufRead as _, BufReader};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid,
};
use siphasher::sip::SipHasher24;
use tracing::{debug, info, warn};

use super::host::{Interface, output_of, system_program};
use crate::config::VirtualIp;

/// The first version with `down_timer_adverts`.
const VERSION_MIN: [u32; 3] = [2, 2, 7];
const RUNTIME_DIR: &str = "/run/callring-vip";
const CONFIG_FILE: &str = "keepalived.conf";
const TRACK_FILE: &str = "priority";

/// keepalived adds the number in the track file to this priority.
const BASE_PRIORITY: i16 = 1;
/// This number in the track file puts the instance into the fault state. A holder then advertises
/// priority 0, so that a backup takes over at once.
const FAULT: i16 = -254;
/// keepalived exits about a second after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for a `callring vip` that is still stopping.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// keepalived is not restarted if it has exited with an error within this time after its start.
const START_TIME: Duration = Duration::from_secs(5);
/// Parts of the messages that keepalived logs at every start, reload or change of priority.
const ROUTINE_MESSAGES: [&str; 8] = [
    "Running on Linux",
    "Command line",
    "   '",
    "Configuration file /",
    "Reloading",
    "Reload complete",
    "entering FAULT state",
    "Changing effective priority",
];

/// Checks that a suitable keepalived is installed, and returns its version.
pub(crate) fn check_installed() -> Result<String, String> {
    let mut keepalived = Command::new(system_program("keepalived"));
    let output = output_of(keepalived.arg("--version"), "keepalived")?;
    output_of(Command::new("setpriv").arg("--version"), "util-linux")?;

    // The output begins with "Keepalived v2.2.7 (01/16,2022)".
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    let mut words = text.split_whitespace();
    let version = words.find_map(|word| word.strip_prefix('v'));
    let version = version.unwrap_or("of an unknown version");
    let numbers = version
        .split(['.', '-'])
        .map_while(|part| part.parse::<u32>().ok());
    if numbers.lt(VERSION_MIN) {
        return Err(format!(
            "keepalived {version} is too old; install 2.2.7 or later, or write its configuration \
             by hand as docs/topology.md shows"
        ));
    }
    Ok(version.to_owned())
}

/// The settings of the VRRP instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Instance {
    pub(super) virtual_ip: VirtualIp,
    pub(super) interface: Interface,
    /// The cluster's name, which is empty until the node has reported it.
    pub(super) cluster: String,
    pub(super) peers: BTreeSet<IpAddr>,
    /// Whether a holder repeats its gratuitous ARP, which corrects the caches after a partition.
    pub(super) repeats_announcements: bool,
}

impl Instance {
    /// Returns the virtual router ID. All members must derive the same one, in every release.
    fn router_id(&self) -> u64 {
        let mut hash = SipHasher24::new_with_keys(0, 0);
        hash.write(format!("{} {}", self.cluster, self.virtual_ip.address).as_bytes());
        1 + hash.finish() % 255
    }

    /// Returns the text of keepalived.conf.
    ///
    /// A backup takes over 0.48 s after the last advertisement, plus up to 0.08 s by its priority.
    /// The holder's host can therefore stall for 0.4 s, even just before an advertisement is due.
    fn config(&self, dir: &Path) -> String {
        let track_file = dir.join(TRACK_FILE);
        let track_file = track_file.display();
        let router_id = self.router_id();
        let Interface { name, vrrp_address } = &self.interface;

        let mut address = self.virtual_ip.address.to_string();
        if let Some(length) = self.virtual_ip.prefix_length {
            address += &format!("/{length}");
        }
        if self.virtual_ip.address.is_ipv6() {
            // The kernel then does not select it as the source of the host's other traffic.
            address += " preferred_lft 0";
        }

        let refresh_s = if self.repeats_announcements { 2 } else { 0 };
        let mut unicast = String::new();
        if !self.peers.is_empty() {
            let peers = String::from_iter(self.peers.iter().map(|peer| format!("{peer}\n")));
            unicast = format!("unicast_src_ip {vrrp_address}\nunicast_peer {{\n{peers}}}\n");
        }

        format!(
            "global_defs {{
                vrrp_version 3
                vrrp_priority -20
                max_auto_priority -1
            }}
            track_file node {{
                file {track_file}
            }}
            vrrp_instance callring {{
                state BACKUP
                nopreempt
                interface {name}
                virtual_router_id {router_id}
                priority {BASE_PRIORITY}
                advert_int 0.08
                down_timer_adverts 6
                higher_prio_send_advert true
                garp_master_refresh {refresh_s}
                {unicast}
                virtual_ipaddress {{
                    {address}
                }}
                track_file {{
                    node weight 1
                }}
            }}\n"
        )
    }
}

/// A directory for keepalived's files that only root can enter. Its lock keeps a second `callring
/// vip` from managing the same address.
pub(super) struct RuntimeDir {
    path: PathBuf,
    _lock: File,
}

impl RuntimeDir {
    fn create(address: IpAddr) -> Result<Self, String> {
        // Network namespaces can share /run, and each can have the address.
        let namespace = fs::metadata("/proc/self/ns/net")
            .map_err(|error| format!("cannot read /proc/self/ns/net: {error}; mount /proc"))?;
        let path = Path::new(RUNTIME_DIR).join(format!("{address}-{}", namespace.ino()));

        match Self::lock(&path, LOCK_TIMEOUT) {
            Ok(Some(dir)) => Ok(dir),
            Ok(None) => Err(format!(
                "another `callring vip` manages {address} on this host; stop it first"
            )),
            Err(error) => Err(format!(
                "cannot create {}: {error}; make /run writable",
                path.display()
            )),
        }
    }

    /// Creates and locks the directory. Returns `None` if it is still locked after `timeout`.
    fn lock(path: &Path, timeout: Duration) -> io::Result<Option<Self>> {
        let deadline = Instant::now() + timeout;
        loop {
            let is_last_attempt = Instant::now() >= deadline;
            match Self::try_lock(path) {
                Ok(None) if !is_last_attempt => {}
                // A predecessor removes the directory before it releases the lock.
                Err(error) if error.kind() == io::ErrorKind::NotFound && !is_last_attempt => {}
                outcome => return outcome,
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn try_lock(path: &Path) -> io::Result<Option<Self>> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let lock = File::open(path)?;

        // The lock of a directory that has been replaced since it was opened excludes no process.
        let is_locked = flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok()
            && lock.metadata()?.ino() == fs::metadata(path)?.ino();
        Ok(is_locked.then(|| Self {
            path: path.to_owned(),
            _lock: lock,
        }))
    }

    /// Replaces a file in one step, so that keepalived never reads a part of it.
    fn write(&self, name: &str, text: &str) -> Result<(), String> {
        let (temporary, path) = (self.path.join("new"), self.path.join(name));
        fs::write(&temporary, text)
            .and_then(|()| fs::rename(&temporary, &path))
            .map_err(|error| format!("cannot write {}: {error}", path.display()))
    }
}

impl Drop for RuntimeDir {
    fn drop(&mut self) {
        // The next start replaces any files that remain.
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// keepalived's main process, which forks a second one for VRRP. Dropping it stops both, and they
/// release the address.
struct Process {
    main: Child,
    /// The thread that logs their output. It finishes when both have exited.
    logger: JoinHandle<()>,
    started_at: Instant,
}

impl Process {
    fn start(dir: &Path) -> io::Result<Self> {
        // `setpriv` makes keepalived stop even if this process is killed.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM"]);
        command.arg(system_program("keepalived")).arg("--vrrp");
        command.args(["--dont-fork", "--log-console", "--no-syslog"]);
        command.arg("--use-file").arg(dir.join(CONFIG_FILE));
        for (option, name) in [
            ("--pid", pid_file("main")),
            ("--vrrp_pid", pid_file("vrrp")),
        ] {
            // The file of a killed keepalived would prevent the start. Usually there is none.
            let _ = fs::remove_file(dir.join(&name));
            command.arg(option).arg(dir.join(name));
        }

        command.env_remove("NOTIFY_SOCKET").process_group(0);
        command.stdin(Stdio::null()).stderr(Stdio::piped());
        let mut main = command.spawn()?;
        let output = BufReader::new(main.stderr.take().expect("stderr is a pipe"));
        let logger = thread::spawn(|| {
            for line in output.split(b'\n').map_while(Result::ok) {
                log_line(&String::from_utf8_lossy(&line));
            }
        });

        Ok(Self {
            main,
            logger,
            started_at: Instant::now(),
        })
    }

    /// Waits for the main process to exit, without reaping it. Returns whether it exited with an
    /// error soon after its start.
    fn has_failed_to_start(&self) -> bool {
        let main = WaitId::Pid(Pid::from_child(&self.main));
        let status = waitid(main, WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        let code = status
            .ok()
            .flatten()
            .and_then(|status| status.exit_status());
        code.is_some_and(|code| code != 0) && self.started_at.elapsed() < START_TIME
    }

    fn signal(&self, signal: Signal) {
        // The process is not reaped before the drop, so its ID is valid even if it has exited.
        let _ = kill_process(Pid::from_child(&self.main), signal);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::TERM);
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !self.logger.is_finished() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(10));
        }

        if !self.logger.is_finished() {
            warn!("keepalived does not stop and is killed; check `ip address` for the virtual IP");
            let _ = kill_process_group(Pid::from_child(&self.main), Signal::KILL);
        }
        let _ = self.main.wait();
    }
}

/// Returns the name of the PID file of one of keepalived's processes. It differs from that of a
/// killed predecessor, whose keepalived may still be stopping and would then delete the file.
fn pid_file(process: &str) -> String {
    format!("{process}-{}.pid", std::process::id())
}

fn log_line(line: &str) {
    // The line begins with the time.
    let text = line.split_once(": ").map_or(line, |(_, text)| text);
    let is_routine = ROUTINE_MESSAGES.iter().any(|part| text.contains(part));

    // The log limits the rate of each statement, so other messages cannot hide a change of state.
    if text.contains(" STATE") {
        info!("VRRP: {text}");
    } else if is_routine {
        debug!("keepalived: {text}");
    } else {
        info!("keepalived: {text}");
    }
}

/// A keepalived with one VRRP instance.
pub(super) struct Keepalived {
    // The process must stop before its files are removed, so it is declared first.
    process: Process,
    dir: RuntimeDir,
    instance: Instance,
    priority: Option<u8>,
}

impl Keepalived {
    /// Starts keepalived in the fault state. It removes the address if a killed predecessor has
    /// left it behind.
    pub(super) fn start(instance: Instance) -> Result<Self, String> {
        let dir = RuntimeDir::create(instance.virtual_ip.address)?;
        dir.write(TRACK_FILE, &FAULT.to_string())?;
        dir.write(CONFIG_FILE, &instance.config(&dir.path))?;

        Ok(Self {
            process: Self::spawn(&dir)?,
            dir,
            instance,
            priority: None,
        })
    }

    /// Stops keepalived. The next `callring vip` waits until the returned directory is dropped.
    pub(super) fn stop(self) -> RuntimeDir {
        drop(self.process);
        self.dir
    }

    fn spawn(dir: &RuntimeDir) -> Result<Process, String> {
        Process::start(&dir.path).map_err(|error| format!("cannot start keepalived: {error}"))
    }

    pub(super) const fn instance(&self) -> &Instance {
        &self.instance
    }

    /// Sets the priority. `None` releases the address, and keeps keepalived from taking it.
    pub(super) fn set_priority(&mut self, priority: Option<u8>) -> Result<(), String> {
        if priority != self.priority {
            let number = priority.map_or(FAULT, |priority| i16::from(priority) - BASE_PRIORITY);
            self.dir.write(TRACK_FILE, &number.to_string())?;
            self.priority = priority;
        }
        Ok(())
    }

    /// Reloads keepalived if `instance` is new, which does not move the address. A keepalived that
    /// is still starting cannot handle the signal, and is left for the next call.
    pub(super) fn configure(&mut self, instance: Instance) -> Result<(), String> {
        if instance != self.instance && self.dir.path.join(pid_file("vrrp")).exists() {
            self.dir
                .write(CONFIG_FILE, &instance.config(&self.dir.path))?;
            self.process.signal(Signal::HUP);
            info!(peers = ?instance.peers, router_id = instance.router_id(), "reloading keepalived");
            self.instance = instance;
        }
        Ok(())
    }

    /// Restarts keepalived if it has exited, which also removes an address that it has left behind.
    pub(super) fn restart_if_exited(&mut self) -> Result<(), String> {
        if !self.process.logger.is_finished() {
            return Ok(());
        }

        if self.process.has_failed_to_start() {
            return Err("keepalived has failed to start; its messages are in the log above".into());
        }

        warn!("keepalived has exited and is restarted");
        self.process = Self::spawn(&self.dir)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_waits_for_a_predecessor_that_is_stopping() {
        let path = std::env::temp_dir().join(format!("callring-vip-lock-{}", std::process::id()));
        let lock = |timeout| RuntimeDir::lock(&path, timeout).unwrap();
        let predecessor = lock(Duration::ZERO).unwrap();
        assert!(lock(Duration::from_millis(50)).is_none());

        let stopping = thread::spawn(|| {
            thread::sleep(Duration::from_millis(100));
            drop(predecessor);
        });
        let successor = lock(Duration::from_secs(60)).unwrap();
        stopping.join().unwrap();
        successor.write(TRACK_FILE, "0").unwrap();
        assert!(lock(Duration::ZERO).is_none());
    }

    #[test]
    fn router_id_is_the_same_in_every_release() {
        let router_id = |cluster: &str| {
            let instance = Instance {
                virtual_ip: VirtualIp {
                    address: [10, 0, 0, 10].into(),
                    prefix_length: None,
                    interface: None,
                    on_acquire: None,
                },
                interface: Interface {
                    name: "eth0".into(),
                    vrrp_address: [10, 0, 0, 1].into(),
                },
                cluster: cluster.into(),
                peers: BTreeSet::new(),
                repeats_announcements: true,
            };
            instance.router_id()
        };
        assert_eq!(["office", "lab"].map(router_id), [223, 154]);
    }
}
