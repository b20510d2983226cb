//! The node processes of `callring dev`.
//!
//! The first has the addresses that phones and applications use. In a cluster it is an edge node,
//! which owns no calls, so that any owner can be killed without a virtual IP.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use callring_runtime::pki;
use callring_runtime::util::locked;
use callring_webhooks::EXCHANGE_TARGET;
use serde_json::{Value, json};

use crate::admin::api::CallsResponse;
use crate::admin::{Client, ClientError};
use crate::tools::cluster::await_members;
use crate::tools::process::{NodeProcess, ProcessSet, READY_TIMEOUT, callring_node};

/// The log target that has the first error of every call at the level `debug`.
const SERVICE_ERRORS_TARGET: &str = "callring_runtime::service_errors";

const EDGE: &str = "edge";
/// The time in which the calls of a cluster send their BYEs and save their recordings.
const HANG_UP_TIME: Duration = Duration::from_secs(1);

/// The addresses that stay the same while `callring dev` runs.
#[derive(Clone, Copy)]
pub(super) struct Addresses {
    pub(super) sip: SocketAddr,
    pub(super) websocket: SocketAddr,
    pub(super) admin: SocketAddr,
    pub(super) api: SocketAddr,
    pub(super) page: SocketAddr,
}

struct Node {
    process: NodeProcess,
    log: BufReader<File>,
    /// The part of the log's last line that has been read.
    line: Vec<u8>,
}

pub(super) struct Nodes {
    pub(super) addresses: Addresses,
    /// The number of nodes that own calls.
    pub(super) members: u8,
    processes: ProcessSet,
    dir: PathBuf,
    /// The configuration that all nodes share.
    tables: String,
    /// The nodes in the order in which they were first started. The first has the `addresses`.
    all: Mutex<Vec<Node>>,
}

impl Nodes {
    pub(super) fn new(
        processes: &ProcessSet,
        dir: &Path,
        addresses: Addresses,
        tables: String,
        members: u8,
    ) -> Self {
        Self {
            addresses,
            members,
            processes: processes.clone(),
            dir: dir.to_owned(),
            tables,
            all: Mutex::default(),
        }
    }

    /// Starts all nodes, and returns the address for SIP over UDP.
    pub(super) fn start(&self) -> io::Result<SocketAddr> {
        if self.members == 1 {
            self.spawn("dev")?;
        } else {
            let dir = self.dir.join("pki");
            let now = SystemTime::now();
            pki::init(&dir, "dev", now).map_err(io::Error::other)?;

            let members = (1..=self.members).map(|number| format!("n{number}"));
            for name in [EDGE.to_owned()].into_iter().chain(members) {
                pki::issue(&dir, &name, &["127.0.0.1".into()], now).map_err(io::Error::other)?;
                self.spawn(&name)?;
            }
            self.await_members()?;
        }

        Ok(locked(&self.all)[0].process.sip())
    }

    fn await_members(&self) -> io::Result<()> {
        let ready_lines: Vec<_> = locked(&self.all)
            .iter()
            .map(|node| node.process.ready().clone())
            .collect();
        await_members(&ready_lines)
    }

    /// Returns the configuration of the first node's SIP, admin and API listeners.
    fn first_node_tables(&self) -> String {
        let Addresses {
            sip,
            websocket,
            admin,
            api,
            page,
        } = self.addresses;
        let scope = if self.members == 1 {
            ""
        } else {
            "scope = \"cluster\"\n"
        };
        let listener = |url| format!("[[sip.listener]]\nlisten = \"{url}\"\n{scope}");
        let urls = [
            format!("udp://{sip}"),
            format!("tcp://{sip}"),
            format!("ws://{websocket}"),
        ];
        let origins = json!([
            format!("http://{page}"),
            format!("http://localhost:{}", page.port())
        ]);

        format!(
            "{}origins = {origins}\n[admin]\nlisten = \"{admin}\"\n[api]\nlisten = \"{api}\"\n",
            urls.map(listener).concat()
        )
    }

    fn config(&self, name: &str) -> String {
        let role = if name == EDGE { "edge" } else { "member" };
        let mut text = format!(
            "[node]\nname = \"{name}\"\nrole = \"{role}\"\nstop_timeout_s = 1\nshards = 1\n"
        );

        let all = locked(&self.all);
        if all.is_empty() {
            text += &self.first_node_tables();
        } else {
            text += &format!(
                "[[sip.listener]]\nlisten = \"udp://{}:0\"\n[admin]\nlisten = \"127.0.0.1:0\"\n",
                self.addresses.sip.ip()
            );
        }

        if self.members > 1 {
            let seeds = Vec::from_iter(all.first().and_then(|edge| edge.process.ready().cluster));
            // With three copies, a call also survives if its new owner is killed right after a
            // takeover.
            text += &format!(
                "[cluster]\nlisten = \"127.0.0.1:0\"\nseeds = {}\npki = {}\n[replication]\ncopies = {}\n",
                json!(seeds),
                json!(self.dir.join("pki").to_string_lossy()),
                self.members.min(3)
            );
        }

        text + &self.tables
    }

    /// Starts a node, in place of an earlier one with this name.
    fn spawn(&self, name: &str) -> io::Result<()> {
        let config = self.dir.join(format!("{name}.toml"));
        let log = self.dir.join(format!("{name}.log"));
        std::fs::write(&config, self.config(name))?;
        // The old log is removed, because its reader would otherwise get the new node's lines.
        let _ = std::fs::remove_file(&log);

        let mut command = callring_node(&std::env::current_exe()?);
        command.args(["--log-format", "json"]);
        let level = format!(
            "warn,callring::refused=info,{SERVICE_ERRORS_TARGET}=debug,{EXCHANGE_TARGET}=trace"
        );
        let node = Node {
            process: NodeProcess::start(
                &self.processes,
                command,
                &config,
                &level,
                &log,
                READY_TIMEOUT,
            )?,
            log: BufReader::new(File::open(log)?),
            line: Vec::new(),
        };

        let mut all = locked(&self.all);
        match all.iter_mut().find(|old| old.process.name() == name) {
            Some(old) => *old = node,
            None => all.push(node),
        }
        Ok(())
    }

    /// Sends SIGKILL to a member of a cluster, and returns the time of the signal.
    pub(super) fn kill(&self, name: &str) -> io::Result<Instant> {
        let mut all = locked(&self.all);
        let member = all[1..].iter_mut().find(|node| node.process.name() == name);
        let missing = || io::Error::other("a failover needs `callring dev --nodes 3`");
        member.ok_or_else(missing)?.process.kill()
    }

    /// Starts a member again, and waits until it has joined.
    pub(super) fn restart(&self, name: &str) -> io::Result<()> {
        self.spawn(name)?;
        self.await_members()
    }

    /// Returns the name of each member of a cluster, and whether its process runs.
    pub(super) fn states(&self) -> Value {
        let state =
            |node: &Node| json!({"name": node.process.name(), "up": node.process.is_running()});
        locked(&self.all)[1..].iter().map(state).collect()
    }

    pub(super) fn admin(&self) -> Result<Client, ClientError> {
        Client::new(&format!("http://{}", self.addresses.admin))
    }

    /// Returns whether the first node runs.
    pub(super) fn is_running(&self) -> bool {
        locked(&self.all)[0].process.is_running()
    }

    /// Hangs up the calls, and makes the first node exit.
    pub(super) fn stop(&self) -> io::Result<()> {
        // A standalone node hangs up by itself. A member would hand its calls over.
        if self.members > 1
            && let Ok(admin) = self.admin()
            && let Ok(CallsResponse { calls, .. }) = admin.get("/v1/calls")
        {
            for call in calls {
                // The call may have ended meanwhile.
                let path = format!("/v1/calls/{}/hangup", call.key);
                let _ = admin.post::<Value>(&path, Bytes::from_static(b"{}"));
            }
            std::thread::sleep(HANG_UP_TIME);
            return locked(&self.all)[0].process.kill().map(drop);
        }
        locked(&self.all)[0].process.terminate()
    }

    /// Returns the lines that the nodes have logged since the last call.
    pub(super) fn read_logs(&self) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        for Node { log, line, .. } in locked(&self.all).iter_mut() {
            while log.read_until(b'\n', line)? > 0 && line.ends_with(b"\n") {
                lines.push(String::from_utf8_lossy(&std::mem::take(line)).into_owned());
            }
        }
        Ok(lines)
    }
}
