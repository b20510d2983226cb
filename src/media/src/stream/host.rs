//! The audio streams that this member hosts, and the requests with which their calls control them.
//!
//! A stream stays at its host when its call moves to another owner, so the owner addresses it by a
//! random *token* in a [`HostRequest`]. A request never waits for the stream's task. It changes the
//! stream's [`SharedState`], which the task reads at its next tick, every 20 ms.
//!
//! Updates carry a version, so that a late update from a former owner cannot undo an update from
//! the current owner.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, Weak};

use callring_apps::conference::{Participant, StepVersion};
use callring_apps::conversation::ConversationOptions;
use callring_apps::detection::DetectionOptions;
use callring_apps::media_commands::{
    LineId, Release, StreamPhase, StreamReport, StreamSpec, StreamStatus, Tracks,
};
use callring_apps::speech::{NO_RECOGNISER, SpeechOptions, SpeechStage};
use callring_proto::base::ids::CallId;
use callring_runtime::node::Node;
use callring_runtime::util::{HandleExt as _, locked};
use callring_stream::{Route, Session};
use callring_webhooks::speech::synthesis::NO_SYNTHESISER;
use callring_webhooks::{BotUrl, RemoteApp};
use futures_util::FutureExt as _;
use serde::{Deserialize, Serialize};

use super::Streams;
use super::attachment::has_detached;
use super::connect::Bots;
use super::conversation::Conversation;
use super::detection;
use super::protocol::BotProtocol;
use super::recognition::RecognitionTask;
use super::recorder::{RecorderStatus, RecorderUpdate};
use super::reporter::Reporter;
use super::task::StreamTask;
use super::threads::{Thread, Threads};
use crate::conference::host::{RoomHost, RoomReply, RoomRequest};
use crate::engine::Engines;

/// The prefix of a [`HostRequest`] in JSON, among the requests between members.
pub(crate) const REQUEST_PREFIX: &[u8] = b"\0streams1";
pub(super) const NO_APP: &str = "the node does not have the application";

/// The parameters with which a stream is opened.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct NewStream {
    pub(crate) app: String,
    pub(crate) call: CallId,
    pub(crate) line: LineId,
    /// A random number that identifies the stream at its host.
    pub(crate) token: u64,
    pub(crate) spec: StreamSpec,
    /// Set if the stream continues one that was lost. It has the URL that the previous host was
    /// connected to, or is empty if that is unknown.
    pub(crate) resumes: Option<String>,
    /// Set if the host sends the stream's audio to a speech recogniser, in place of connecting to a
    /// bot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) speech: Option<SpeechOptions>,
    /// Set if the host exchanges text with the bot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) conversation: Option<Box<ConversationOptions>>,
    /// Set if the host detects a machine, in place of connecting to a bot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) detection: Option<DetectionOptions>,
}

impl NewStream {
    /// Returns the URLs of its bots, or why the application cannot have this stream.
    fn urls(&self, app: &RemoteApp) -> Result<Vec<BotUrl>, String> {
        let config = &app.config;
        let is_conversation = self.conversation.is_some();
        if (is_conversation || self.speech.is_some()) && !config.speech.has_recogniser() {
            Err(NO_RECOGNISER.to_owned())
        } else if is_conversation && config.tts_url.is_none() {
            Err(NO_SYNTHESISER.to_owned())
        } else if self.speech.is_some() || self.detection.is_some() {
            Ok(Vec::new())
        } else {
            config.stream_urls(&self.spec.urls)
        }
    }
}

/// A change that one media step makes to a stream.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StreamUpdate {
    pub(crate) version: StepVersion,
    pub(crate) route: Route,
    pub(crate) digits: String,
    /// The participant's settings, for a stream to a conference room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) participant: Option<Participant>,
    /// Whether the call's engine has failed, so that the last audio has not reached the endpoint.
    #[serde(default)]
    pub(crate) has_lost_engine: bool,
    /// The options of the current `collect` command, for a stream that recognises speech.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) speech: Option<SpeechOptions>,
}

/// A request to a host. Each `u64` is a stream's token, and each address is that of the engine.
#[derive(Serialize, Deserialize)]
pub(crate) enum HostRequest {
    /// Opens a stream, unless a repeated request has already done so.
    Open(NewStream, SocketAddr),
    /// Asks for the address at which this engine reaches the stream.
    Locate(u64, SocketAddr),
    Update(u64, Box<StreamUpdate>),
    /// Ends a stream.
    Close(u64),
    /// Asks which of these streams or recorders the host does not have.
    Check(Vec<u64>),
    /// Asks how many more streams of this application the member accepts.
    Capacity(String),
    /// Drops a stream that continues at another host.
    Release(u64),
    Room(RoomRequest),
    /// Opens, changes or closes the recorder of a call.
    Record(Box<RecorderUpdate>),
}

/// All that a host knows of a stream.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct HostStatus {
    #[serde(flatten)]
    pub(crate) status: StreamStatus,
    #[serde(default)]
    pub(crate) report: StreamReport,
}

impl HostStatus {
    /// Builds a status locally, for a stream whose host has reported none.
    pub(crate) fn in_phase(phase: StreamPhase, token: u64) -> Self {
        let status = StreamStatus {
            token,
            phase,
            ..StreamStatus::default()
        };
        let report = StreamReport::default();
        Self { status, report }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum HostReply {
    /// The address at which the engine reaches the stream.
    Address(SocketAddr),
    Status(Box<HostStatus>),
    /// The requested streams that the host does not have.
    Missing(Vec<u64>),
    Capacity(usize),
    Refused(String),
    Room(RoomReply),
    Recorder(RecorderStatus),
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
pub(crate) struct SharedState {
    pub(crate) status: StreamStatus,
    pub(crate) report: StreamReport,
    /// A new route that the task has not applied yet.
    pub(crate) route: Option<Route>,
    /// The DTMF digits that the task has not passed on yet.
    pub(crate) digits: String,
    /// The options of the `collect` command that the status belongs to.
    pub(crate) speech: SpeechOptions,
    /// Whether the last update has reported a failed engine.
    pub(crate) lacks_engine: bool,
    /// Whether any update since the last tick has reported a failed engine. The last audio must
    /// then be sent again.
    pub(crate) must_rewind: bool,
    /// Set when the call no longer uses the stream.
    pub(crate) release: Option<Release>,
    /// The bot that this host has connected for a participant of a room.
    pub(crate) bot: Option<SeatBot>,
    /// The version of the last update.
    pub(crate) version: Option<StepVersion>,
    /// Whether the last update has connected the stream to an engine.
    is_attached: bool,
}

/// The bot of a participant, whose status is reported with that of the participant.
#[derive(Clone)]
pub(crate) struct SeatBot {
    /// Identifies the bot within its call.
    pub(crate) number: u32,
    /// The bot's own stream, or why that could not be opened.
    pub(crate) stream: Result<Weak<HostedStream>, String>,
}

/// The streams of a host, by token. Their tasks own them, and each removes itself when dropped.
type Table = Arc<Mutex<HashMap<u64, Weak<HostedStream>>>>;

/// A stream at its host. It is listed for as long as its task runs.
pub(crate) struct HostedStream {
    /// The parameters with which it was opened.
    pub(crate) params: NewStream,
    pub(crate) app: Arc<RemoteApp>,
    pub(crate) bots: Arc<Bots>,
    pub(crate) urls: Vec<BotUrl>,
    pub(crate) state: Mutex<SharedState>,
    /// The bytes in the queues of all this node's streams.
    pub(crate) node_queues: Arc<AtomicUsize>,
    pub(crate) node: Node,
    engines: Engines,
    /// The port of its RTP socket.
    port: u16,
    table: Table,
}

impl Drop for HostedStream {
    fn drop(&mut self) {
        locked(&self.table).remove(&self.params.token);
        locked(&self.app.stream_counters).open -= 1;
    }
}

pub(super) fn bind_for(engine: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = match engine {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    UdpSocket::bind((any, 0))
}

/// Returns the source address of the packets from this port to the engine.
pub(super) fn source_address(engine: SocketAddr, port: u16) -> io::Result<SocketAddr> {
    // Connecting a UDP socket sends nothing, but makes the kernel select the source address.
    let socket = bind_for(engine)?;
    socket.connect(engine)?;
    Ok(SocketAddr::new(socket.local_addr()?.ip(), port))
}

impl HostedStream {
    /// Returns the source address of its packets to the engine.
    pub(crate) fn address_towards(&self, engine: SocketAddr) -> io::Result<SocketAddr> {
        source_address(engine, self.port)
    }

    /// Returns a reporter that notifies this stream's call of changes, and names the stream by
    /// `token`.
    pub(crate) fn reporter(self: &Arc<Self>, token: u64) -> Reporter {
        Reporter::new(self.clone(), token)
    }

    fn bot_protocol(self: &Arc<Self>, streams: &Streams) -> Box<dyn BotProtocol> {
        let new = &self.params;
        match new.conversation.clone() {
            Some(options) => {
                let prompts = streams.prompts.clone();
                Box::new(Conversation::new(self.clone(), prompts, *options))
            }
            None => {
                let tracks = new.spec.listen.map(Tracks::flags);
                Box::new(Session::new(tracks, new.token as u32))
            }
        }
    }

    /// Asks the engines whether another owner of the call has replaced or ended the stream.
    pub(crate) fn is_replaced(&self) -> impl Future<Output = bool> + use<> {
        let engines = self.engines.clone();
        let call = self.params.call;
        let port = self.port;
        let is_attached = locked(&self.state).is_attached;
        async move { is_attached && has_detached(&engines, call, port).await }
    }

    /// Applies an update to a conference participant. Returns `None` if it has lost its seat.
    fn update_seat(
        &self,
        rooms: &RoomHost,
        update: &StreamUpdate,
        participant: &Participant,
    ) -> Option<()> {
        let (phase, mut report) = rooms.with_rooms(|rooms, _| {
            rooms.update(self.params.token, update.version, participant);
            rooms.status(self.params.token)
        })?;

        let bot = locked(&self.state).bot.clone();
        report.bot = bot.map(|SeatBot { number, stream }| {
            let phase = match stream.map(|stream| stream.upgrade()) {
                Ok(Some(stream)) => locked(&stream.state).status.phase.clone(),
                Ok(None) => StreamPhase::Failed("the stream was dropped".into()),
                Err(reason) => StreamPhase::Failed(reason),
            };
            (number, phase)
        });

        let mut state = locked(&self.state);
        state.status.phase = phase;
        state.status.connections = 1;
        state.status.url = self.params.spec.urls.concat();
        state.report.room = Some(report);
        Some(())
    }

    /// Applies an update unless it is outdated, and returns the status. Returns `None` for a
    /// participant that has lost its seat.
    fn update(&self, rooms: &RoomHost, update: &StreamUpdate) -> Option<HostStatus> {
        if let Some(participant) = &update.participant {
            self.update_seat(rooms, update, participant)?;
        }

        let mut state = locked(&self.state);
        let is_outdated = state.version.is_some_and(|last| update.version < last);
        if !is_outdated {
            // A new owner repeats an unfinished step under the same number, and its digits must not
            // be sent twice.
            let is_repeated = state
                .version
                .is_some_and(|last| last.step == update.version.step);
            if !is_repeated {
                state.digits += &update.digits;
            }

            state.version = Some(update.version);
            state.route = Some(update.route.clone());
            state.lacks_engine = update.has_lost_engine;
            state.must_rewind |= update.has_lost_engine;
            state.is_attached = update.route.sources.iter().any(Option::is_some);

            if let Some(next) = &update.speech {
                let previous = std::mem::replace(&mut state.speech, next.clone());
                // Another `collect` has started, so the result of the previous one is cleared.
                if previous.number != next.number {
                    state.status.phase = StreamPhase::Connected;
                    state.report.speech = Some(SpeechStage::Waiting);
                }
            }
        }

        Some(HostStatus {
            status: state.status.clone(),
            report: state.report.clone(),
        })
    }

    fn admin_row(&self) -> StreamRow {
        let StreamStatus {
            member, url, phase, ..
        } = locked(&self.state).status.clone();
        let state = match phase {
            // A stream without URLs has no bot to wait for.
            StreamPhase::Waiting if self.urls.is_empty() => "connected",
            StreamPhase::Connecting | StreamPhase::Waiting => "connecting",
            StreamPhase::Connected => "connected",
            StreamPhase::Closed | StreamPhase::Failed(_) => "ending",
        };

        let leg = self
            .params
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
            listen: self.params.spec.listen,
        }
    }
}

/// The streams that this member hosts.
#[derive(Default)]
pub struct Host {
    table: Table,
    threads: Mutex<Threads>,
    /// The bytes in the queues of all streams.
    queues: Arc<AtomicUsize>,
}

impl Host {
    pub fn count(&self) -> usize {
        locked(&self.table).len()
    }

    pub fn rows(&self) -> Vec<(CallId, StreamRow)> {
        let all = Vec::from_iter(locked(&self.table).values().filter_map(Weak::upgrade));
        all.iter()
            .map(|stream| (stream.params.call, stream.admin_row()))
            .collect()
    }

    /// Serves another member's request. Returns `None` if it is for another subsystem.
    pub fn on_request(&self, streams: &Streams, request: &[u8]) -> Option<Vec<u8>> {
        let reply = match serde_json::from_slice(request.strip_prefix(REQUEST_PREFIX)?) {
            Ok(request) => self.handle(streams, &request),
            Err(error) => HostReply::Refused(format!("cannot parse the request: {error}")),
        };
        serde_json::to_vec(&reply).ok()
    }

    pub(crate) fn find(&self, token: u64) -> Option<Arc<HostedStream>> {
        locked(&self.table).get(&token).and_then(Weak::upgrade)
    }

    /// Makes a stream's task drop it.
    pub(crate) fn release(&self, streams: &Streams, token: u64, reason: Release) {
        if let Some(stream) = self.find(token) {
            locked(&stream.state).release.get_or_insert(reason);
            streams
                .rooms
                .with_rooms(|rooms, now| rooms.remove(token, reason == Release::Ended, now));
        }
    }

    pub(crate) fn handle(&self, streams: &Streams, request: &HostRequest) -> HostReply {
        let address = |stream: io::Result<Arc<HostedStream>>, engine: &SocketAddr| {
            let address = stream.and_then(|stream| stream.address_towards(*engine));
            address.map_or_else(
                |error| HostReply::Refused(error.to_string()),
                HostReply::Address,
            )
        };
        let missing = |token: &u64| HostReply::Missing(vec![*token]);

        match request {
            HostRequest::Open(new, engine) => {
                let open = || self.open(streams, new, *engine, new.token);
                address(self.find(new.token).map_or_else(open, Ok), engine)
            }
            HostRequest::Locate(token, engine) => match self.find(*token) {
                Some(stream) => address(Ok(stream), engine),
                None => missing(token),
            },
            HostRequest::Update(token, update) => {
                let stream = self.find(*token);
                match stream.and_then(|stream| stream.update(&streams.rooms, update)) {
                    Some(status) => HostReply::Status(Box::new(status)),
                    None => missing(token),
                }
            }
            HostRequest::Capacity(app) => {
                let free = streams.apps.app(app).map_or(0, |app| {
                    let open = locked(&app.stream_counters).open;
                    app.config.streams.max.saturating_sub(open)
                });
                HostReply::Capacity(free)
            }
            HostRequest::Close(token) => {
                self.release(streams, *token, Release::Ended);
                missing(token)
            }
            HostRequest::Release(token) => {
                self.release(streams, *token, Release::Superseded);
                missing(token)
            }
            HostRequest::Check(tokens) => {
                let is_missing =
                    |token: &u64| self.find(*token).is_none() && !streams.recorders.check(*token);
                HostReply::Missing(tokens.iter().copied().filter(is_missing).collect())
            }
            HostRequest::Room(request) => streams.rooms.handle(streams, request),
            HostRequest::Record(update) => streams.recorders.update(streams, update),
        }
    }

    pub(crate) fn select_thread(&self) -> io::Result<Thread> {
        locked(&self.threads).select()
    }

    /// Creates a stream and its socket. It is listed and counted until it is dropped.
    pub(crate) fn create(
        &self,
        streams: &Streams,
        new: &NewStream,
        engine: SocketAddr,
        urls: Vec<BotUrl>,
    ) -> io::Result<(Arc<HostedStream>, UdpSocket)> {
        let app = streams.apps.app(&new.app);
        let found = app.as_ref().zip(streams.apps.node());
        let (app, node) = found.ok_or_else(|| io::Error::other(NO_APP))?;

        let socket = bind_for(engine)?;
        socket.set_nonblocking(true)?;
        let port = socket.local_addr()?.port();

        let status = StreamStatus {
            token: new.token,
            member: node.name().to_owned(),
            ..StreamStatus::default()
        };

        locked(&app.stream_counters).open += 1;
        let stream = Arc::new(HostedStream {
            params: new.clone(),
            app: app.clone(),
            bots: streams.bots.clone(),
            urls,
            state: Mutex::new(SharedState {
                status,
                ..SharedState::default()
            }),
            node_queues: self.queues.clone(),
            node: node.clone(),
            engines: streams.engines.clone(),
            port,
            table: self.table.clone(),
        });

        locked(&self.table).insert(new.token, Arc::downgrade(&stream));
        Ok((stream, socket))
    }

    /// Opens a stream to a bot or a recogniser, and starts its task. A bot's stream names itself to
    /// the call by the token `reports_as`. That is its own token or, for a bot in a room, the token
    /// of the participant's seat.
    pub(crate) fn open(
        &self,
        streams: &Streams,
        new: &NewStream,
        engine: SocketAddr,
        reports_as: u64,
    ) -> io::Result<Arc<HostedStream>> {
        let app = &streams
            .apps
            .app(&new.app)
            .ok_or_else(|| io::Error::other(NO_APP))?;

        let urls = new.urls(app).map_err(io::Error::other)?;
        let (stream, socket) = self.create(streams, new, engine, urls)?;
        // A resumed stream may exceed the limit, because a full cluster must survive the loss of a
        // host.
        let factor = if new.resumes.is_some() { 2 } else { 1 };
        let max = app.config.streams.max * factor;
        if locked(&app.stream_counters).open > max {
            return Err(io::Error::other(format!(
                "the node has reached max_streams ({max})"
            )));
        }

        let thread = self.select_thread()?;
        let _context = thread.runtime.enter();
        let ticks = thread.schedule.ticks();
        let task = match (new.speech.clone(), new.detection) {
            (Some(options), _) => RecognitionTask::new(stream.clone(), socket, options)
                .run(ticks)
                .boxed(),
            (None, Some(options)) => {
                locked(&stream.state).status.phase = StreamPhase::Connected;
                detection::run(stream.clone(), socket, options, ticks).boxed()
            }
            (None, None) => {
                let protocol = stream.bot_protocol(streams);
                let socket = tokio::net::UdpSocket::from_std(socket)?;
                let reporter = stream.reporter(reports_as);
                let engines = streams.engines.clone();
                StreamTask::new(stream.clone(), protocol, socket, reporter, ticks, engines)
                    .run()
                    .boxed()
            }
        };

        // The clone counts towards the thread's load until the task ends.
        let load = thread.clone();
        thread.runtime.spawn_boxed(async move {
            let Err(_release) = task.await;
            drop(load);
        });
        Ok(stream)
    }
}

#[cfg(test)]
#[path = "../../../../tests/it/compat/json.rs"]
mod golden_json;

#[cfg(test)]
mod compat {
    //! Stream and conference requests between members, compared with those of earlier releases.

    use super::golden_json::assert_round_trip;
    use super::{HostReply, HostRequest};

    /// Drops `Probe` and its reply. Release 0.1.2 sends it only after its `Locate` was refused, and
    /// it is then refused too.
    fn without_probes(golden: &str) -> String {
        let is_probe =
            |line: &str| line.contains(r#"{"Probe":"#) || line.contains(r#"{"Accepts":"#);
        let lines = golden.split_inclusive('\n');
        lines.filter(|line| !is_probe(line)).collect()
    }

    #[test]
    fn host_requests_round_trip() {
        let golden =
            include_str!("../../../../tests/golden/237f7e7f/members/stream-requests.jsonl");
        assert_round_trip::<HostRequest>("stream-requests.jsonl", &without_probes(golden));
    }

    #[test]
    fn host_replies_round_trip() {
        let golden =
            include_str!("../../../../tests/golden/237f7e7f/members/stream-responses.jsonl");
        assert_round_trip::<HostReply>("stream-responses.jsonl", &without_probes(golden));
    }
}
