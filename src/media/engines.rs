//! The configured media engines (rtpengine) as this member sees them, and the selection of an
//! engine for a call.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::ids::CallId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch::Sender;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;

use super::dtmf::{self, DtmfBuffer};
use super::ng::NgClient;
use super::{MediaError, hash, health, locked, orphan_cleanup};
use crate::node::Node;
use crate::util::{Dscp, JoinSetExt as _};

/// The maximum number of commands in flight to one engine. More would overflow its socket and drop
/// pings too.
const COMMANDS_MAX: usize = 16;

/// Identifies an engine in call records. It is the same on every member, whatever the configured
/// order.
pub type EngineId = u32;

/// A validated `[[media]]` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineConfig {
    /// The UDP address of the ng control protocol.
    pub ng: SocketAddr,
    /// The TCP address on which the engine reports DTMF events.
    pub ng_tcp: SocketAddr,
    /// The engine is declared down after three missed pings within this time.
    pub dead: Duration,
    /// The interval between scans for orphaned sessions.
    pub sweep: Duration,
    /// The port on which this member serves prompts to the engine. 0 means any.
    pub sounds_port: u16,
    /// The engine's recording directory, if this member mounts it at another path.
    pub recording_dir: Option<PathBuf>,
    /// The code point of the media packets that the engine sends; `None` uses its `--tos`.
    pub dscp: Option<Dscp>,
}

/// The operator's latest drain setting for an engine. Of two values, the greater wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Drain {
    /// A version number that increases with each change.
    pub number: u64,
    /// Whether its calls move to other engines.
    pub draining: bool,
}

/// One member's report on an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineReport {
    /// Its `ng` address.
    pub engine: String,
    /// Whether it responds to pings.
    pub up: bool,
    /// Whether the TCP connection for DTMF events is established.
    pub connected: bool,
    /// Its drain setting.
    pub drain: Drain,
    /// The number of this member's calls on it.
    pub calls: u64,
    /// How often it was declared down.
    pub deaths: u64,
    /// The number of commands that it rejected.
    pub refused: u64,
    /// The number of DTMF digits that it reported.
    pub keys: u64,
    /// The number of orphaned sessions that were deleted from it.
    pub swept: u64,
}

/// The client for one rtpengine instance.
#[derive(Debug)]
pub struct Engine {
    pub(super) config: EngineConfig,
    /// Prefixed to the call key in the engine's call IDs, since other clusters may share the
    /// engine.
    pub(super) prefix: String,
    pub(super) ng: NgClient,
    permits: Semaphore,
    pub(super) up: Sender<bool>,
    pub(super) connected: AtomicBool,
    /// Notified when the engine may have lost all its calls.
    pub(super) alarm: Notify,
    drain: Mutex<Drain>,
    /// The calls for which this member has sent commands to the engine.
    pub(super) own_calls: Mutex<BTreeSet<CallId>>,
    /// The calls of all members, from the engine's last listing.
    pub(super) listed: Mutex<HashSet<CallId>>,
    pub(super) dtmf: DtmfBuffer,
    pub(super) deaths: AtomicU64,
    pub(super) swept: AtomicU64,
    rejected: AtomicU64,
}

impl Engine {
    /// Returns the ID that call records use for this engine.
    #[must_use]
    pub fn id(&self) -> EngineId {
        (hash(&[self.config.ng.to_string().as_bytes()]) >> 32) as EngineId
    }

    pub(super) fn is_up(&self) -> bool {
        *self.up.borrow()
    }

    pub(super) fn accepts_calls(&self) -> bool {
        self.is_up() && !locked(&self.drain).draining
    }

    /// Returns the call key in an engine's call ID, if the call belongs to this cluster.
    pub(super) fn call_of(&self, name: &Value) -> Option<CallId> {
        name.as_str()?.strip_prefix(&self.prefix)?.parse().ok()
    }

    /// Sends a command and retransmits it until the engine responds or is declared down.
    pub(super) async fn request(&self, cookie: &str, command: &Value) -> Result<Value, MediaError> {
        let mut up = self.up.subscribe();
        let request = async {
            let _permit = self.permits.acquire().await;
            self.ng.request(cookie, command).await
        };
        let answer = tokio::select! {
            biased;
            _ = up.wait_for(|up| !up) => return Err(MediaError::Lost),
            answer = request => answer,
        };
        if answer["result"] == "ok" {
            return Ok(answer);
        }
        let reason = answer["error-reason"]
            .as_str()
            .or(answer["message"].as_str());
        let reason = reason.unwrap_or("no reason given");
        if reason.eq_ignore_ascii_case("unknown call-id") {
            return Err(MediaError::Lost);
        }
        self.rejected.fetch_add(1, Relaxed);
        Err(MediaError::Refused(format!(
            "the media engine returned an error: {reason}"
        )))
    }

    /// Sends a command about a call with a fresh cookie, so that the response is not a cached one.
    pub(super) async fn request_uncached(
        &self,
        key: CallId,
        mut command: Value,
    ) -> Result<Value, MediaError> {
        command["call-id"] = format!("{}{key}", self.prefix).into();
        self.request(&self.ng.new_cookie(), &command).await
    }

    /// Returns whether the engine is up and has the call.
    pub async fn has(&self, key: CallId) -> bool {
        // A nonexistent tag keeps the response short.
        let query = json!({"command": "query", "from-tag": "-"});
        self.request_uncached(key, query).await != Err(MediaError::Lost)
    }

    fn report(&self) -> EngineReport {
        EngineReport {
            engine: self.config.ng.to_string(),
            up: self.is_up(),
            connected: self.connected.load(Relaxed),
            drain: *locked(&self.drain),
            calls: locked(&self.own_calls).len() as u64,
            deaths: self.deaths.load(Relaxed),
            refused: self.rejected.load(Relaxed),
            keys: self.dtmf.received.load(Relaxed),
            swept: self.swept.load(Relaxed),
        }
    }
}

/// All configured media engines. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Engines(pub(super) Arc<[Arc<Engine>]>);

impl Engines {
    /// Rejects media addresses that are an engine's control port. A caller could otherwise make an
    /// engine relay crafted packets to it.
    pub(super) fn may_send_to(
        &self,
        targets: impl IntoIterator<Item = SocketAddr>,
    ) -> Result<(), MediaError> {
        let is_control_port = |to: SocketAddr| {
            let host = to.ip().to_canonical();
            let mut all = self.0.iter().map(|engine| engine.config.ng);
            all.any(|ng| ng.port() == to.port() && (ng.ip() == host || host.is_loopback()))
        };
        match targets.into_iter().any(is_control_port) {
            true => Err(MediaError::Refused(
                "the endpoint's SDP points at a media engine's control port".into(),
            )),
            false => Ok(()),
        }
    }

    /// Opens the engines for a member of the named cluster. They count as up until found down.
    ///
    /// # Errors
    /// If a socket cannot be opened.
    pub async fn open(configs: &[EngineConfig], cluster: &str) -> io::Result<Self> {
        let mut all = Vec::new();
        for config in configs {
            all.push(Arc::new(Engine {
                config: config.clone(),
                prefix: format!("{cluster}-"),
                ng: NgClient::open(config.ng).await?,
                permits: Semaphore::new(COMMANDS_MAX),
                up: Sender::new(true),
                connected: AtomicBool::default(),
                alarm: Notify::new(),
                drain: Mutex::default(),
                own_calls: Mutex::default(),
                listed: Mutex::default(),
                dtmf: DtmfBuffer::default(),
                deaths: AtomicU64::default(),
                swept: AtomicU64::default(),
                rejected: AtomicU64::default(),
            }));
        }
        Ok(Self(all.into()))
    }

    /// Monitors the engines and signals the node's calls, until the returned set is dropped.
    #[must_use]
    pub fn watch(&self, node: &Node) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for engine in self.0.iter() {
            let one = engine.clone();
            tasks.spawn_boxed(async move { one.ng.listen().await });
            tasks.spawn_boxed(health::ping_loop(engine.clone()));
            tasks.spawn_boxed(health::monitor_calls(
                self.clone(),
                engine.clone(),
                node.clone(),
            ));
            tasks.spawn_boxed(dtmf::listen(engine.clone(), node.clone()));
            tasks.spawn_boxed(orphan_cleanup::sweep(engine.clone(), node.clone()));
        }
        tasks
    }

    /// Returns the engine with this ID, if it is still configured.
    #[must_use]
    pub fn by_id(&self, id: EngineId) -> Option<&Engine> {
        self.0.iter().map(Arc::as_ref).find(|one| one.id() == id)
    }

    /// Selects an engine for a call by rendezvous hashing among those that are up. One that is
    /// draining or has no DTMF connection is a last resort.
    #[must_use]
    pub fn choose(&self, key: CallId) -> Option<&Engine> {
        let up = self.0.iter().map(Arc::as_ref).filter(|one| one.is_up());
        up.max_by_key(|one| {
            let score = hash(&[&key.to_bytes(), &one.id().to_be_bytes()]);
            (one.accepts_calls(), one.connected.load(Relaxed), score)
        })
    }

    /// Returns whether a better engine is available for this one's calls.
    pub(super) fn should_evacuate(&self, engine: &Engine) -> bool {
        let rank = |one: &Engine| (one.is_up(), one.accepts_calls());
        self.0.iter().any(|other| rank(other) > rank(engine))
    }

    /// Returns whether the call can stay on `engine`.
    pub async fn keeps(&self, engine: &Engine, key: CallId) -> bool {
        !self.should_evacuate(engine) && engine.has(key).await
    }

    /// Stops tracking the call on every engine except this one.
    pub(super) fn track_only(&self, key: CallId, id: Option<EngineId>) {
        for other in self.0.iter().filter(|one| Some(one.id()) != id) {
            locked(&other.own_calls).remove(&key);
        }
    }

    /// Returns a report on each engine.
    #[must_use]
    pub fn report(&self) -> Vec<EngineReport> {
        self.0.iter().map(|one| one.report()).collect()
    }

    /// Adopts newer drain settings from another member's reports.
    pub fn learn(&self, reports: &[EngineReport]) {
        for one in self.0.iter() {
            let name = one.config.ng.to_string();
            if let Some(report) = reports.iter().find(|report| report.engine == name) {
                let mut drain = locked(&one.drain);
                *drain = report.drain.max(*drain);
            }
        }
    }
}
