//! The configured media engines as this member sees them, and the selection of an engine for a
//! call.
//!
//! An [`Engine`] has the connections to one engine, and the state that its background tasks share
//! with the calls. The module `list` starts those tasks.
//!
//! Calls are placed by rendezvous hashing of the call key (callring's ID of a call) and the
//! engine's ID. Members that agree on the state of the engines therefore select the same one,
//! without any coordination.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use callring_proto::base::ids::CallId;
use callring_runtime::quality::QualityLedger;
use callring_runtime::util::{Dscp, locked};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch::Sender;
use tokio::sync::{Notify, Semaphore};

use super::capacity::{self, Capacity};
use super::dtmf::DtmfBuffer;
use super::dtmf_path::{DtmfFault, DtmfPath};
use super::feeds::Feeds;
use super::list::{EngineList, Standing};
use super::ng::NgClient;
use super::segment_path::SegmentPath;
use super::{MediaError, hash, resolve};

/// The maximum number of commands in flight to one engine. More would overflow its socket and drop
/// pings too.
const COMMANDS_MAX: usize = 16;

/// Identifies an engine in call records. It is the same on every member, whatever the configured
/// order.
pub type EngineId = u32;

/// A validated `[[media]]` entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineConfig {
    /// The UDP address of the ng control protocol. With `ng_host`, its IP address is unspecified.
    pub ng: SocketAddr,
    /// The host name in `ng`, in lower case.
    pub ng_host: Option<String>,
    /// The TCP address on which the engine reports DTMF events. With `ng_tcp_host`, its IP address
    /// is unspecified. Its port is 0 if none is configured.
    pub ng_tcp: SocketAddr,
    /// The host name in `ng_tcp`, in lower case.
    pub ng_tcp_host: Option<String>,
    /// The engine is declared down after three missed pings within this time.
    pub dead: Duration,
    /// The interval between scans for orphaned sessions.
    pub sweep: Duration,
    /// The engine's recording directory, if this member mounts it at another path.
    pub recording_dir: Option<PathBuf>,
    /// The code point of the media packets that the engine sends; `None` uses its `--tos`.
    pub dscp: Option<Dscp>,
    /// Whether the node has an application that receives DTMF.
    pub needs_digits: bool,
}

impl EngineConfig {
    pub(crate) const fn has_ng_tcp(&self) -> bool {
        self.ng_tcp.port() != 0
    }

    /// Returns `ng` as configured. It identifies the engine, whatever a host name resolves to.
    #[must_use]
    pub fn name(&self) -> String {
        match &self.ng_host {
            Some(host) => format!("{host}:{}", self.ng.port()),
            None => self.ng.to_string(),
        }
    }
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
    /// Whether it accepts new sessions.
    pub capacity: Capacity,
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
    /// Whether a reload has removed it, so that it only serves its running calls.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// Why no DTMF arrives from it. This is not sent to other members.
    #[serde(skip)]
    pub dtmf_fault: Option<DtmfFault>,
}

/// The client for one rtpengine instance.
#[derive(Debug)]
pub struct Engine {
    /// A reload replaces it, but keeps `ng`.
    config: Mutex<Arc<EngineConfig>>,
    pub(super) standing: Sender<Standing>,
    id: EngineId,
    /// Prefixed to the call key in the engine's call IDs, since other clusters may share the
    /// engine.
    pub(crate) call_id_prefix: String,
    pub(crate) ng: NgClient,
    /// The current address of `ng_tcp`.
    pub(crate) ng_tcp: Sender<SocketAddr>,
    pub(crate) capacity: Sender<Capacity>,
    /// Limits the commands in flight to [`COMMANDS_MAX`].
    permits: Semaphore,
    /// Whether the engine responds to pings. Pending requests fail when this becomes false.
    pub(crate) up: Sender<bool>,
    /// Whether the TCP connection for DTMF events is established.
    pub(crate) connected: AtomicBool,
    /// Notified when the engine goes down, comes up or gets a new TCP connection. It may then have
    /// lost all its calls.
    pub(crate) connectivity_changed: Notify,
    drain: Mutex<Drain>,
    /// The calls for which this member has sent commands to the engine. They are notified if the
    /// engine loses them.
    pub(crate) tracked_calls: Mutex<BTreeSet<CallId>>,
    /// Those of `tracked_calls` that are signalled even if no other engine can take them, because
    /// they may continue with direct media.
    pub(crate) optional_calls: Mutex<BTreeSet<CallId>>,
    /// Those of `tracked_calls` that may be redialled, and so are queried every second.
    pub(crate) inactivity_checked_calls: Mutex<BTreeSet<CallId>>,
    /// The calls of all members, from the engine's last listing.
    pub(crate) last_listed_calls: Mutex<HashSet<CallId>>,
    pub(crate) dtmf: DtmfBuffer,
    pub(super) dtmf_path: DtmfPath,
    /// Receives the counters of the calls' endpoints.
    pub(crate) quality: Arc<OnceLock<QualityLedger>>,
    /// A long prompt is sent in several segments. These tasks send the segments after the first.
    pub(crate) feeds: Feeds,
    /// The pacing and the size of the datagrams that carry prompt segments.
    pub(crate) segment_path: SegmentPath,
    /// The counters for [`EngineReport`]: `deaths`, `swept` and `refused`.
    pub(crate) deaths: AtomicU64,
    pub(crate) swept: AtomicU64,
    rejected: AtomicU64,
}

impl Engine {
    /// Opens the client. An engine whose host name does not resolve starts as down.
    pub(crate) async fn open(config: &EngineConfig, cluster: &str) -> io::Result<Self> {
        let resolved = resolve::resolve(config).await;
        let current = resolved.as_ref().unwrap_or(config);

        Ok(Self {
            config: Mutex::new(Arc::new(config.clone())),
            standing: Sender::new(Standing::Configured),
            id: (hash(&[config.name().as_bytes()]) >> 32) as EngineId,
            call_id_prefix: format!("{cluster}-"),
            ng: NgClient::open(current.ng).await?,
            ng_tcp: Sender::new(current.ng_tcp),
            capacity: Sender::default(),
            permits: Semaphore::new(COMMANDS_MAX),
            up: Sender::new(resolved.is_ok()),
            connected: AtomicBool::default(),
            connectivity_changed: Notify::new(),
            drain: Mutex::default(),
            tracked_calls: Mutex::default(),
            optional_calls: Mutex::default(),
            inactivity_checked_calls: Mutex::default(),
            last_listed_calls: Mutex::default(),
            dtmf: DtmfBuffer::default(),
            dtmf_path: DtmfPath::default(),
            quality: Arc::default(),
            feeds: Feeds::default(),
            segment_path: SegmentPath::default(),
            deaths: AtomicU64::default(),
            swept: AtomicU64::default(),
            rejected: AtomicU64::default(),
        })
    }

    /// Returns the ID that call records use for this engine.
    #[must_use]
    pub const fn id(&self) -> EngineId {
        self.id
    }

    /// Returns the configuration, whose host names are not resolved.
    pub(crate) fn config(&self) -> Arc<EngineConfig> {
        locked(&self.config).clone()
    }

    /// Installs the configuration of a reload, whose `ng_tcp` resolves to this address.
    pub(super) fn set_config(&self, config: EngineConfig, ng_tcp: SocketAddr) {
        *locked(&self.config) = Arc::new(config);
        self.ng_tcp.send_replace(ng_tcp);
        self.dtmf_path.check_again();
    }

    /// Returns the configuration with the engine's current addresses.
    pub(crate) fn resolved_config(&self) -> EngineConfig {
        EngineConfig {
            ng: self.ng.address(),
            ng_tcp: *self.ng_tcp.borrow(),
            ..EngineConfig::clone(&self.config())
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connected.load(Relaxed)
    }

    fn has_capacity(&self) -> bool {
        *self.capacity.borrow() == Capacity::Available
    }

    pub(crate) fn is_up(&self) -> bool {
        *self.up.borrow()
    }

    pub(super) fn is_configured(&self) -> bool {
        *self.standing.borrow() == Standing::Configured
    }

    /// Returns whether the engine is configured, or else still has calls of this cluster.
    pub(super) fn is_in_use(&self) -> bool {
        self.is_configured()
            || !locked(&self.tracked_calls).is_empty()
            || (self.is_up() && !locked(&self.last_listed_calls).is_empty())
    }

    pub(crate) fn accepts_calls(&self) -> bool {
        self.is_up() && !locked(&self.drain).draining
    }

    /// Returns the call key in an engine's call ID, if the call belongs to this cluster.
    pub(crate) fn parse_call_key(&self, name: &Value) -> Option<CallId> {
        name.as_str()?
            .strip_prefix(&self.call_id_prefix)?
            .parse()
            .ok()
    }

    /// Sends a command with this cookie (its transaction ID), and retransmits it until the engine
    /// responds or is declared down.
    pub(crate) async fn request(&self, cookie: &str, command: &Value) -> Result<Value, MediaError> {
        let request = async {
            let _permit = self.permits.acquire().await;
            self.ng.request(cookie, command).await
        };
        self.await_response(request).await
    }

    /// Awaits the response to a request for as long as the engine is up, and interprets it.
    pub(crate) async fn await_response(
        &self,
        request: impl Future<Output = Value>,
    ) -> Result<Value, MediaError> {
        let mut up = self.up.subscribe();
        let response = tokio::select! {
            biased;
            _ = up.wait_for(|up| !up) => return Err(MediaError::Lost),
            response = request => response,
        };

        if response["result"] == "ok" {
            return Ok(response);
        }

        let reason = response["error-reason"]
            .as_str()
            .or(response["message"].as_str())
            .unwrap_or("no reason given");
        if reason.eq_ignore_ascii_case("unknown call-id") {
            return Err(MediaError::Lost);
        }

        if capacity::is_exhausted(&response, reason) {
            capacity::mark_full(self, reason);
            return Err(MediaError::Full(reason.to_owned()));
        }

        self.rejected.fetch_add(1, Relaxed);
        Err(MediaError::Refused(format!(
            "the media engine returned an error: {reason}"
        )))
    }

    /// Sends a command about a call with a fresh cookie, so that the response is not a cached one.
    pub(crate) async fn request_uncached(
        &self,
        key: CallId,
        mut command: Value,
    ) -> Result<Value, MediaError> {
        command["call-id"] = format!("{}{key}", self.call_id_prefix).into();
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
            engine: self.config().name(),
            up: self.is_up(),
            connected: self.is_connected(),
            capacity: *self.capacity.borrow(),
            drain: *locked(&self.drain),
            calls: locked(&self.tracked_calls).len() as u64,
            deaths: self.deaths.load(Relaxed),
            refused: self.rejected.load(Relaxed),
            keys: self.dtmf.received.load(Relaxed),
            swept: self.swept.load(Relaxed),
            removed: !self.is_configured(),
            dtmf_fault: self.dtmf_path.fault(),
        }
    }
}

/// A node's media engines. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Engines(pub(super) Arc<EngineList>);

impl Engines {
    /// Returns whether the node has had no engine since it started.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().next().is_none()
    }

    /// Returns the configured engines, and the removed ones that may still have calls.
    pub(crate) fn monitored(&self) -> impl Iterator<Item = &Arc<Engine>> {
        let all = self.0.iter();
        all.filter(|engine| *engine.standing.borrow() != Standing::Closed)
    }

    fn configured(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.0.iter().filter(|engine| engine.is_configured())
    }

    /// Returns the directory in which release 0.1 records conference rooms: the first
    /// `recording_dir` of any engine.
    pub(crate) fn recording_dir(&self) -> Option<PathBuf> {
        self.monitored()
            .find_map(|engine| engine.config().recording_dir.clone())
    }

    /// Rejects media addresses that are an engine's control port. A caller could otherwise make an
    /// engine relay crafted packets to it.
    pub(crate) fn reject_control_ports(
        &self,
        targets: impl IntoIterator<Item = SocketAddr>,
    ) -> Result<(), MediaError> {
        let is_control_port = |to: SocketAddr| {
            let host = to.ip().to_canonical();
            self.0
                .iter()
                .map(|engine| engine.ng.address())
                .any(|ng| ng.port() == to.port() && (ng.ip() == host || host.is_loopback()))
        };

        if targets.into_iter().any(is_control_port) {
            Err(MediaError::Refused(
                "the endpoint's SDP points at a media engine's control port".into(),
            ))
        } else {
            Ok(())
        }
    }

    /// Returns the engine with this ID, if it is monitored.
    #[must_use]
    pub fn by_id(&self, id: EngineId) -> Option<&Engine> {
        self.arc_by_id(id).map(Arc::as_ref)
    }

    pub(crate) fn arc_by_id(&self, id: EngineId) -> Option<&Arc<Engine>> {
        self.monitored().find(|engine| engine.id() == id)
    }

    /// Selects an engine for a call by rendezvous hashing among those that are up. One that is
    /// full, is draining or has no DTMF connection is a last resort.
    #[must_use]
    pub fn choose(&self, key: CallId) -> Option<&Engine> {
        self.candidates(key, &[]).first().copied()
    }

    /// Returns the engines that are up and not `excluded`, in the order in which a call tries them.
    /// A removed engine is among them only for a call that it has.
    pub(crate) fn candidates(&self, key: CallId, excluded: &[EngineId]) -> Vec<&Engine> {
        let mut up: Vec<_> = self
            .monitored()
            .map(Arc::as_ref)
            .filter(|engine| engine.is_configured() || locked(&engine.tracked_calls).contains(&key))
            .filter(|engine| engine.is_up() && !excluded.contains(&engine.id))
            .collect();

        // The state may change during the sort, so each key is computed once.
        up.sort_by_cached_key(|engine| {
            let score = hash(&[&key.to_bytes(), &engine.id.to_be_bytes()]);
            Reverse((
                engine.accepts_calls(),
                engine.has_capacity(),
                engine.is_configured(),
                engine.is_connected(),
                score,
            ))
        });

        up
    }

    /// Returns whether there are engines, and none of them is up.
    pub(crate) fn are_all_down(&self) -> bool {
        !self.is_empty() && !self.monitored().any(|engine| engine.is_up())
    }

    /// Returns whether this engine is down or draining, and another can take its calls.
    pub(crate) fn should_evacuate(&self, engine: &Engine) -> bool {
        let mut all = self.configured();
        if !engine.is_up() {
            return all.any(|other| other.is_up());
        }

        // A draining engine loses its calls only to one that accepts calls and has capacity.
        let is_draining = !engine.accepts_calls();
        is_draining && all.any(|other| other.accepts_calls() && other.has_capacity())
    }

    /// Returns whether the call can stay on `engine`: the engine still has the call, and its calls
    /// are not being moved elsewhere.
    pub async fn keeps(&self, engine: &Engine, key: CallId) -> bool {
        !self.should_evacuate(engine) && engine.has(key).await
    }

    /// Stops tracking the call on every engine except the one with this ID.
    pub(crate) fn untrack_on_other_engines(&self, key: CallId, id: Option<EngineId>) {
        for other in self.0.iter().filter(|engine| Some(engine.id()) != id) {
            locked(&other.tracked_calls).remove(&key);
        }
    }

    /// Returns a report on each engine that is configured or still has calls.
    #[must_use]
    pub fn report(&self) -> Vec<EngineReport> {
        let in_use = self.monitored().filter(|engine| engine.is_in_use());
        in_use.map(|engine| engine.report()).collect()
    }

    /// Adopts newer drain settings from another member's reports.
    pub fn learn(&self, reports: &[EngineReport]) {
        for engine in self.0.iter() {
            let name = engine.config().name();
            if let Some(report) = reports.iter().find(|report| report.engine == name) {
                let mut drain = locked(&engine.drain);
                *drain = report.drain.max(*drain);
            }
        }
    }
}
