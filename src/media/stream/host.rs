//! The streams that this member hosts, and the requests with which their calls control them.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, Weak};

use callring_apps::media_commands::{
    LineId, StreamPhase, StreamReport, StreamSpec, StreamStatus, Tracks,
};
use callring_proto::base::ids::CallId;
use callring_stream::Route;
use serde::{Deserialize, Serialize};

use crate::remote::BotUrl;
use super::connect::Bots;
use super::reporter::Reporter;
use super::task::StreamTask;
use super::threads::Threads;
use super::Streams;
use crate::remote::RemoteApp;
use crate::util::{HandleExt as _, locked};

/// The prefix of a [`HostRequest`] in JSON, among the requests between members.
pub(super) const REQUEST_PREFIX: &[u8] = b"\0streams1";

/// The parameters with which a stream is opened.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct NewStream {
    pub(crate) app: String,
    pub(crate) call: CallId,
    pub(crate) line: LineId,
    /// A random number that identifies the stream at its host.
    pub(crate) token: u64,
    pub(crate) spec: StreamSpec,
    /// The URL that a previous host was connected to. It is empty if that is unknown.
    pub(crate) resumes: Option<String>,
}

/// A change that one media step makes to a stream.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StreamUpdate {
    /// The owner's epoch and the step's number. An update with a lower pair is ignored.
    pub(crate) version: (u32, u32),
    pub(crate) route: Route,
    pub(crate) digits: String,
}

/// A request to a host. The numbers are tokens, and the addresses are those of the engine.
#[derive(Serialize, Deserialize)]
pub(super) enum HostRequest {
    Open(NewStream, SocketAddr),
    Locate(u64, SocketAddr),
    Update(u64, StreamUpdate),
    Close(u64),
    Check(Vec<u64>),
    /// Asks how many more streams of this application the member accepts.
    Capacity(String),
}

/// All that a host knows of a stream. An earlier release sends and reads only `status`.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct HostStatus {
    #[serde(flatten)]
    pub(crate) status: StreamStatus,
    #[serde(default)]
    pub(crate) report: StreamReport,
}

#[derive(Serialize, Deserialize)]
pub(super) enum HostReply {
    /// The address at which the engine reaches the stream.
    Address(SocketAddr),
    Status(HostStatus),
    /// The requested streams that the host does not have.
    Missing(Vec<u64>),
    Capacity(usize),
    Refused(String),
}

/// One audio stream of a call, as the admin API lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamRow {
    /// The leg's name.
    pub leg: String,
    /// The member that hosts it.
    pub member: String,
    /// The URL of its latest connection, without the query. It is empty before the first.
    pub url: String,
    /// `connecting`, `connected` or `ending`.
    pub state: String,
    /// The tracks of a listen-only stream.
    pub listen: Option<Tracks>,
}

/// The state that a stream's task exchanges with its call. The task reads it at each tick.
#[derive(Default)]
pub(super) struct SharedState {
    pub(super) status: StreamStatus,
    pub(super) report: StreamReport,
    pub(super) route: Option<Route>,
    pub(super) digits: String,
    pub(super) is_closed: bool,
    /// The version of the last update.
    pub(super) version: Option<(u32, u32)>,
}

type Table = Arc<Mutex<HashMap<u64, Weak<HostedStream>>>>;

/// A stream at its host. It is listed for as long as its task runs.
pub(super) struct HostedStream {
    pub(super) new: NewStream,
    pub(super) app: Arc<RemoteApp>,
    pub(super) bots: Arc<Bots>,
    pub(super) urls: Vec<BotUrl>,
    pub(super) state: Mutex<SharedState>,
    /// The bytes in the queues of all this node's streams.
    pub(super) node_queues: Arc<AtomicUsize>,
    port: u16,
    table: Table,
}

impl Drop for HostedStream {
    fn drop(&mut self) {
        locked(&self.table).remove(&self.new.token);
        locked(&self.app.stream_counters).open -= 1;
    }
}

fn bind_for(engine: SocketAddr) -> io::Result<UdpSocket> {
    let any: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    UdpSocket::bind((any[usize::from(engine.is_ipv6())], 0))
}

/// Returns the source address of this host's packets to the engine.
fn address_towards(engine: SocketAddr, port: u16) -> io::Result<SocketAddr> {
    let socket = bind_for(engine)?;
    socket.connect(engine)?;
    Ok(SocketAddr::new(socket.local_addr()?.ip(), port))
}

impl HostedStream {
    fn update(&self, update: &StreamUpdate) -> HostStatus {
        let mut state = locked(&self.state);
        if Some(update.version) >= state.version {
            // A successor repeats a step under the same number.
            if state
                .version
                .is_none_or(|(_, step)| step != update.version.1)
            {
                state.digits += &update.digits;
            }
            (state.version, state.route) = (Some(update.version), Some(update.route.clone()));
        }
        HostStatus {
            status: state.status.clone(),
            report: state.report,
        }
    }

    fn row(&self) -> StreamRow {
        let StreamStatus {
            member, url, phase, ..
        } = locked(&self.state).status.clone();
        let state = match phase {
            StreamPhase::Connecting | StreamPhase::Waiting => "connecting",
            StreamPhase::Connected => "connected",
            StreamPhase::Closed | StreamPhase::Failed(_) => "ending",
        };
        let leg = self
            .new
            .spec
            .parameters
            .get("callring_leg")
            .cloned()
            .unwrap_or_default();
        StreamRow {
            leg,
            member,
            url,
            state: state.into(),
            listen: self.new.spec.listen,
        }
    }
}

/// The streams that this member hosts.
#[derive(Default)]
pub(crate) struct Host {
    table: Table,
    threads: Mutex<Threads>,
    queues: Arc<AtomicUsize>,
}

impl Host {
    pub(crate) fn count(&self) -> usize {
        locked(&self.table).len()
    }

    pub(crate) fn rows(&self) -> Vec<(CallId, StreamRow)> {
        let all = Vec::from_iter(locked(&self.table).values().filter_map(Weak::upgrade));
        all.iter().map(|one| (one.new.call, one.row())).collect()
    }

    /// Serves another member's request. Returns `None` if it is for another subsystem.
    pub(crate) fn on_request(&self, streams: &Streams, request: &[u8]) -> Option<Vec<u8>> {
        let reply = match serde_json::from_slice(request.strip_prefix(REQUEST_PREFIX)?) {
            Ok(request) => self.handle(streams, &request),
            Err(error) => HostReply::Refused(format!("cannot parse the request: {error}")),
        };
        serde_json::to_vec(&reply).ok()
    }

    pub(super) fn handle(&self, streams: &Streams, request: &HostRequest) -> HostReply {
        let find = |token: &u64| locked(&self.table).get(token).and_then(Weak::upgrade);
        let address = |result: io::Result<_>| {
            result.map_or_else(
                |error| HostReply::Refused(error.to_string()),
                HostReply::Address,
            )
        };
        match request {
            HostRequest::Open(new, engine) => match find(&new.token) {
                Some(stream) => address(address_towards(*engine, stream.port)),
                None => address(self.open(streams, new, *engine)),
            },
            HostRequest::Locate(token, engine) => match find(token) {
                Some(stream) => address(address_towards(*engine, stream.port)),
                None => HostReply::Missing(vec![*token]),
            },
            HostRequest::Update(token, update) => match find(token) {
                Some(stream) => HostReply::Status(stream.update(update)),
                None => HostReply::Missing(vec![*token]),
            },
            HostRequest::Capacity(app) => HostReply::Capacity(streams.apps.app(app).map_or(0, |app| {
                app.config
                    .streams
                    .max
                    .saturating_sub(locked(&app.stream_counters).open)
            })),
            HostRequest::Close(token) => {
                find(token).inspect(|stream| locked(&stream.state).is_closed = true);
                HostReply::Missing(vec![*token])
            }
            HostRequest::Check(tokens) => HostReply::Missing(
                tokens
                    .iter()
                    .copied()
                    .filter(|one| find(one).is_none())
                    .collect(),
            ),
        }
    }

    fn open(
        &self,
        streams: &Streams,
        new: &NewStream,
        engine: SocketAddr,
    ) -> io::Result<SocketAddr> {
        let found = streams.apps.app(&new.app).zip(streams.apps.node());
        let (app, node) =
            found.ok_or_else(|| io::Error::other("the node does not have the application"))?;
        let urls = app
            .config
            .stream_urls(&new.spec.urls)
            .map_err(io::Error::other)?;
        let socket = bind_for(engine)?;
        socket.set_nonblocking(true)?;
        let address = address_towards(engine, socket.local_addr()?.port())?;
        let runtime = locked(&self.threads).select()?;
        let _context = runtime.enter();
        let socket = tokio::net::UdpSocket::from_std(socket)?;
        // A full cluster must survive the loss of a host.
        let max = app.config.streams.max * (1 + usize::from(new.resumes.is_some()));
        match &mut locked(&app.stream_counters).open {
            open if *open < max => *open += 1,
            open => {
                return Err(io::Error::other(format!(
                    "the node has reached max_streams ({open})"
                )));
            }
        }
        let status = StreamStatus {
            token: new.token,
            member: node.name().to_owned(),
            ..StreamStatus::default()
        };
        let stream = Arc::new(HostedStream {
            new: new.clone(),
            app: app.clone(),
            bots: streams.bots.clone(),
            urls,
            state: Mutex::new(SharedState {
                status,
                ..SharedState::default()
            }),
            node_queues: self.queues.clone(),
            port: address.port(),
            table: self.table.clone(),
        });
        locked(&self.table).insert(new.token, Arc::downgrade(&stream));
        let reporter = Reporter::new(node.clone(), new.call, (new.line, new.token));
        let task = StreamTask::new(stream, socket, reporter);
        runtime.spawn_boxed(async move {
            let Err(_release) = task.run().await;
        });
        Ok(address)
    }
}
