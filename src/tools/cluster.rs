//! A cluster of node processes on loopback. A temporary directory holds its certificates and each
//! node's configuration and log. Dropping the cluster removes the processes and the directory.

use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use callring_runtime::pki;

use super::process::{NodeProcess, ProcessSet, READY_TIMEOUT, ReadyLine, Server, callring_node};
use crate::admin::api::{
    Call, CallResponse, CallsResponse, MembersResponse, Registration, RegistrationsResponse, State,
    StatusResponse,
};
use crate::admin::{Client, ClientError};

/// How long the cluster may take to form.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The polling interval while waiting for the cluster to form.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The settings that all nodes of a cluster share.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The program to start: `callring`, or one that embeds a node.
    pub binary: PathBuf,
    /// True if the program embeds a node with its own application ([`crate::run`]).
    pub own_app: bool,
    /// The replication factor, which includes the owner.
    pub copies: u8,
    /// The replica acknowledgements to wait for: `none`, `one` or `all`.
    pub ack: &'static str,
    /// The least time after which a member's reply is overdue (`silence_ms`). `None` keeps the
    /// default.
    pub silence: Option<Duration>,
    /// SIP listeners of each node.
    pub sip: Vec<String>,
    /// `member` or `edge`.
    pub role: &'static str,
    /// The number of worker threads of each node.
    pub shards: u16,
    /// The log level.
    pub log_level: String,
    /// How long the `answer` application rings.
    pub ring: Duration,
    /// The seconds from answer until the `answer` application hangs up.
    pub hangup_after_s: Option<u64>,
    /// Configuration text from the `[app]` table on, which replaces the `answer` application.
    pub app: Option<String>,
}

impl Plan {
    /// Returns the defaults: two copies, one shard, one acknowledgement, immediate answer and no
    /// hangup.
    #[must_use]
    pub fn new(binary: PathBuf) -> Self {
        Self {
            binary,
            own_app: false,
            copies: 2,
            ack: "one",
            silence: None,
            sip: vec!["udp://127.0.0.1:0".into()],
            role: "member",
            shards: 1,
            log_level: "info".into(),
            ring: Duration::ZERO,
            hangup_after_s: None,
            app: None,
        }
    }
}

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    plan: Plan,
    pub(super) processes: ProcessSet,
    // Declared before `dir`, so that the processes end before their directory is removed.
    nodes: Vec<NodeProcess>,
    dir: TempDir,
}

impl Cluster {
    /// Creates the directory and the CA, but starts no node.
    ///
    /// # Errors
    /// If either cannot be created.
    pub fn new(plan: Plan) -> io::Result<Self> {
        let dir = TempDir::new()?;
        pki::init(&dir.path().join("pki"), "demo", SystemTime::now()).map_err(io::Error::other)?;

        Ok(Self {
            plan,
            processes: ProcessSet::default(),
            nodes: Vec::new(),
            dir,
        })
    }

    /// Starts `count` nodes and waits until the cluster has formed.
    ///
    /// # Errors
    /// If a node does not start or the cluster does not form in time.
    pub fn start(plan: Plan, count: usize) -> io::Result<Self> {
        let mut cluster = Self::new(plan)?;
        for _ in 0..count {
            cluster.add()?;
        }

        cluster.await_membership()?;
        Ok(cluster)
    }

    /// Starts another node with all running nodes as seeds, and returns its index.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn add(&mut self) -> io::Result<usize> {
        let name = format!("n{}", self.nodes.len() + 1);
        let pki = self.dir.path().join("pki");
        pki::issue(&pki, &name, &["127.0.0.1".into()], SystemTime::now())
            .map_err(io::Error::other)?;

        let node = self.spawn(&name, &name, &pki)?;
        self.nodes.push(node);
        Ok(self.nodes.len() - 1)
    }

    /// Sets the SIP listener URLs of nodes that are started later.
    pub fn listen(&mut self, sip: Vec<String>) {
        self.plan.sip = sip;
    }

    /// Sets the program of nodes that are started later.
    pub fn deploy(&mut self, binary: PathBuf) {
        self.plan.binary = binary;
    }

    /// Sets the role of nodes that are started later: `member` or `edge`.
    pub fn role(&mut self, role: &'static str) {
        self.plan.role = role;
    }

    /// Sets the configuration text, from the `[app]` table on, of nodes that are started later.
    pub fn serve(&mut self, app: String) {
        self.plan.app = Some(app);
    }

    /// Starts a node with certificates from another directory, so that it cannot join this cluster.
    ///
    /// # Errors
    /// If it does not become ready.
    pub fn start_outsider(&self, name: &str, pki: &Path) -> io::Result<NodeProcess> {
        self.spawn(&format!("outsider-{name}"), name, pki)
    }

    /// Starts an auxiliary server and waits until it listens on `at`. An emergency stop kills it
    /// with the nodes.
    ///
    /// # Errors
    /// If it does not start listening.
    pub fn beside(&self, command: Command, at: std::net::SocketAddr) -> io::Result<Server> {
        Server::start(&self.processes, command, at, self.dir())
    }

    /// Waits until every running node sees every running node alive.
    ///
    /// # Errors
    /// If they do not in time.
    pub fn await_membership(&self) -> io::Result<()> {
        let nodes: Vec<ReadyLine> = self
            .running()
            .into_iter()
            .map(|index| self.nodes[index].ready().clone())
            .collect();
        await_members(&nodes)
    }

    /// Returns the node with this index.
    #[must_use]
    pub fn node(&self, index: usize) -> &NodeProcess {
        &self.nodes[index]
    }

    /// Returns the program that the nodes run.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.plan.binary
    }

    /// Returns the node with this index mutably, so that it can be killed.
    pub fn node_mut(&mut self, index: usize) -> &mut NodeProcess {
        &mut self.nodes[index]
    }

    /// Returns all nodes, including killed ones.
    #[must_use]
    pub fn nodes(&self) -> &[NodeProcess] {
        &self.nodes
    }

    /// Returns the indices of the nodes that have not been killed.
    #[must_use]
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|index| self.nodes[*index].killed().is_none())
            .collect()
    }

    /// Returns the index of the node with this name.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name() == name)
    }

    /// Returns an admin API client for a node.
    ///
    /// # Errors
    /// If its ready line had no valid URL.
    pub fn client(&self, index: usize) -> Result<Client, ClientError> {
        Client::new(&self.nodes[index].ready().admin)
    }

    /// Queries a node like `callring members`.
    ///
    /// # Errors
    /// If it does not respond.
    pub fn members(&self, index: usize) -> Result<MembersResponse, ClientError> {
        self.client(index)?.get("/v1/members")
    }

    /// Queries a node like `callring status`.
    ///
    /// # Errors
    /// If it does not respond.
    pub fn status(&self, index: usize) -> Result<StatusResponse, ClientError> {
        self.client(index)?.get("/v1/status")
    }

    /// Queries a node like `callring calls --limit`.
    ///
    /// # Errors
    /// If it does not respond.
    pub fn calls(&self, index: usize, limit: usize) -> Result<Vec<Call>, ClientError> {
        let response: CallsResponse = self
            .client(index)?
            .get(&format!("/v1/calls?limit={limit}"))?;
        Ok(response.calls)
    }

    /// Returns the first result of `find` among the `limit` newest calls of a cluster of three. The
    /// nodes are queried in turn, because a list omits the members that respond slowly. Fails with
    /// the last error if no node has responded.
    pub(super) fn find_in_calls<T>(
        &self,
        limit: usize,
        find: impl Fn(Call) -> Option<T>,
    ) -> Result<Option<T>, ClientError> {
        let mut last_error = None;
        let mut has_listed = false;
        for attempt in 0..9 {
            match self.calls(attempt % 3, limit) {
                Ok(calls) => match calls.into_iter().find_map(&find) {
                    Some(found) => return Ok(Some(found)),
                    None => has_listed = true,
                },
                Err(error) => last_error = Some(error),
            }
        }

        match last_error {
            Some(error) if !has_listed => Err(error),
            _ => Ok(None),
        }
    }

    /// Queries a node like `callring registrations --limit`.
    ///
    /// # Errors
    /// If it does not respond.
    pub fn registrations(
        &self,
        index: usize,
        limit: u32,
    ) -> Result<Vec<Registration>, ClientError> {
        let path = format!("/v1/registrations?limit={limit}");
        let response: RegistrationsResponse = self.client(index)?.get(&path)?;
        Ok(response.registrations)
    }

    /// Queries a node like `callring call KEY`.
    ///
    /// # Errors
    /// If it does not respond or does not know the call.
    pub fn call(&self, index: usize, key: &str) -> Result<CallResponse, ClientError> {
        self.client(index)?.get(&format!("/v1/calls/{key}"))
    }

    /// Hangs up a call through a node, like `callring hangup KEY`.
    ///
    /// # Errors
    /// If the node does not respond or rejects the request.
    pub fn hang_up(&self, index: usize, key: &str) -> Result<(), ClientError> {
        let path = format!("/v1/calls/{key}/hangup");
        let _: serde::de::IgnoredAny = self
            .client(index)?
            .post(&path, bytes::Bytes::from_static(b"{}"))?;
        Ok(())
    }

    /// Returns the cluster's directory, in which a test may put its own files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns a handle with which another thread can stop the cluster at any time.
    #[must_use]
    pub fn emergency(&self) -> EmergencyStop {
        EmergencyStop {
            processes: self.processes.clone(),
            dir: self.dir.path().to_owned(),
        }
    }

    /// Starts a node with the configuration `{file}.toml` and the log `{file}.log`.
    fn spawn(&self, file: &str, name: &str, pki: &Path) -> io::Result<NodeProcess> {
        let config = self.dir.path().join(format!("{file}.toml"));
        std::fs::write(&config, self.config(name, pki))?;
        let log = self.dir.path().join(format!("{file}.log"));
        let Plan {
            binary, log_level, ..
        } = &self.plan;

        let command = if self.plan.own_app {
            Command::new(binary)
        } else {
            callring_node(binary)
        };
        NodeProcess::start(
            &self.processes,
            command,
            &config,
            log_level,
            &log,
            READY_TIMEOUT,
        )
    }

    fn config(&self, name: &str, pki: &Path) -> String {
        let seeds: Vec<String> = self
            .running()
            .into_iter()
            .filter_map(|index| self.nodes[index].ready().cluster)
            .map(|address| format!("\"{address}\""))
            .collect();

        let Plan {
            copies,
            ack,
            role,
            shards,
            ring,
            ..
        } = &self.plan;

        let silence = self.plan.silence.map_or_else(String::new, |silence| {
            format!("silence_ms = {}\n", silence.as_millis())
        });
        let listener = |url| format!("[[sip.listener]]\nlisten = \"{url}\"\n");
        let listeners: String = self.plan.sip.iter().map(listener).collect();

        let mut text = format!(
            "[node]\nname = \"{name}\"\nrole = \"{role}\"\nshards = {shards}\n{listeners}\
             [cluster]\nlisten = \"127.0.0.1:0\"\nseeds = [{}]\npki = {:?}\n\
             [replication]\ncopies = {copies}\nack = \"{ack}\"\n{silence}\
             [admin]\nlisten = \"127.0.0.1:0\"\n",
            seeds.join(", "),
            pki.display().to_string(),
        );

        if let Some(app) = &self.plan.app {
            return text + app;
        }
        if self.plan.own_app {
            return text;
        }

        // Writing to a String never fails.
        let ring = ring.as_millis();
        let _ = writeln!(text, "[app]\nkind = \"answer\"\nring_ms = {ring}");
        if let Some(after) = self.plan.hangup_after_s {
            let _ = writeln!(text, "hangup_after_s = {after}");
        }
        text
    }
}

/// Waits until each of these nodes reports at least as many live members as there are nodes.
pub(super) fn await_members(nodes: &[ReadyLine]) -> io::Result<()> {
    let until = Instant::now() + FORMATION_TIMEOUT;
    for ReadyLine { name, admin, .. } in nodes {
        loop {
            let response = Client::new(admin).and_then(|client| client.get("/v1/members"));
            let states = response.map(|response: MembersResponse| {
                let members = response.members.into_iter();
                Vec::from_iter(members.map(|member| (member.name, member.state)))
            });
            let is_alive = |(_, state): &&(String, State)| *state == State::Alive;
            if let Ok(states) = &states
                && states.iter().filter(is_alive).count() >= nodes.len()
            {
                break;
            }

            if Instant::now() > until {
                let text = format!("{name} does not see all members: {states:?}");
                return Err(io::Error::other(text));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// A handle that stops a cluster from another thread.
#[derive(Clone, Debug)]
pub struct EmergencyStop {
    processes: ProcessSet,
    dir: PathBuf,
}

impl EmergencyStop {
    pub(super) fn new(processes: ProcessSet, dir: &Path) -> Self {
        Self {
            processes,
            dir: dir.to_owned(),
        }
    }

    /// Kills all processes and removes the directory.
    pub fn end(&self) {
        self.processes.end();
        // An error cannot be handled here.
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// A private directory under the system's temporary directory. It is removed on drop, unless
/// [`TempDir::keep`] has been called.
#[derive(Debug)]
pub struct TempDir {
    path: PathBuf,
    is_kept: bool,
}

impl TempDir {
    /// Creates a directory with a unique name.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn new() -> io::Result<Self> {
        use std::os::unix::fs::DirBuilderExt as _;

        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let stamp = since.unwrap_or_default().as_nanos();
        let name = format!("callring-{}-{stamp:x}", std::process::id());
        let path = std::env::temp_dir().join(name);

        std::fs::DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self {
            path,
            is_kept: false,
        })
    }

    /// Returns the directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory after the drop and returns its path.
    pub fn keep(&mut self) -> PathBuf {
        self.is_kept = true;
        self.path.clone()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if !self.is_kept {
            // An error cannot be handled here.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}
