//! The audio streams of all nodes, and the owners' requests to their hosts. It models
//! `src/media/src/stream/client.rs`. A stream to a bot is always opened at the owner.

use std::collections::BTreeMap;

use callring_apps::conference::Seat;
use callring_apps::media_commands::{
    LineId, Release, StreamReport, StreamSignal, StreamSpec, StreamStatus, signal_body,
};
use callring_proto::app::{SignalError, SignalRejection};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};
use callring_testkit::StreamHosts;

use super::bot::Bot;
use super::process::Process;
use super::rooms::RoomHosts;
use super::speech::Listener;
use super::stream_host::{HostedStream, Leg};
use crate::cluster::env::Env;

/// A host has failed after this long without a reply.
const SILENT_AFTER: Duration = Duration::from_millis(700);

/// What identifies a stream, besides its token.
#[derive(Clone, Copy)]
struct Handle {
    call: CallId,
    line: LineId,
    host: Process,
}

/// What an owner does about a stream that it has updated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Watch {
    Checking,
    /// The stream is lost, and the call is signalled by this control request, or at the next tick.
    Reporting(Option<u64>),
}

#[derive(Default)]
pub(crate) struct Streams {
    /// Every stream that was ever opened, by token.
    handles: BTreeMap<u64, Handle>,
    hosted: BTreeMap<u64, HostedStream>,
    /// By owner and token.
    watches: BTreeMap<(Process, u64), Watch>,
    /// When a request of the first node to the second would last have had a reply.
    replied_at: BTreeMap<(usize, usize), Instant>,
    pub(super) bot: Bot,
    pub(super) rooms: RoomHosts,
    /// What a host has reported in the current step.
    pub(super) report: StreamReport,
    /// The ticks that remain of each caller's sentence.
    sentences: BTreeMap<CallId, u32>,
}

/// Whether the node `host` replies to a request now, directly or through a third node. A closed
/// port is a reply too.
pub(super) fn replies(env: &Env, owner: usize, host: usize) -> bool {
    let is_paused = env
        .nodes
        .get(host)
        .is_some_and(|instance| instance.paused.is_some());
    let is_linked = |from, to| !env.net.is_cut(from, to, env.now);
    let is_witness = |node| {
        Process::at(env, node).is_some_and(|process| process.is_running(env))
            && is_linked(owner, node)
            && is_linked(node, host)
    };
    owner == host || !is_paused && (is_linked(owner, host) || (0..env.plan.nodes).any(is_witness))
}

impl Streams {
    /// Whether a request to this host is still waiting for a reply or its timeout.
    fn is_waiting(&self, env: &Env, owner: Process, host: Process) -> bool {
        let last = self.replied_at.get(&(owner.node, host.node));
        !replies(env, owner.node, host.node) && last.is_some_and(|at| env.now < *at + SILENT_AFTER)
    }

    /// Whether a step of the call must wait for the host of one of its streams.
    pub(super) fn awaits_host(&self, env: &Env, owner: Process, call: CallId) -> bool {
        self.hosted
            .values()
            .filter(|stream| stream.call == call)
            .any(|stream| self.is_waiting(env, owner, stream.host))
    }

    fn is_located(&self, env: &Env, owner: Process, token: u64) -> bool {
        let host = self.hosted.get(&token).map(|stream| stream.host);
        host.is_some_and(|host| host.is_alive(env) && replies(env, owner.node, host.node))
    }

    pub(super) fn client<'a>(
        &'a mut self,
        env: &'a mut Env,
        owner: Process,
        call: CallId,
    ) -> Client<'a> {
        Client {
            streams: self,
            env,
            owner,
            call,
        }
    }

    /// Returns the call and the token of each stream that a host has.
    pub(super) fn hosted(&self) -> impl Iterator<Item = (CallId, u64)> {
        self.hosted
            .iter()
            .map(|(token, stream)| (stream.call, *token))
    }

    /// Runs the hosts, the bot and the owners' checks. `leg` describes a call's leg to a stream.
    pub(super) fn on_tick(&mut self, env: &mut Env, leg: impl Fn(CallId, u64) -> Leg) {
        self.hosted.retain(|_, stream| stream.host.is_alive(env));
        let signalled = self.rooms.on_tick(env);
        self.hosted.retain(|token, stream| {
            !stream.is_seat || self.rooms.status(stream.host, *token).is_some()
        });

        for remaining in self.sentences.values_mut() {
            *remaining = remaining.saturating_sub(1);
        }
        for (token, stream) in &mut self.hosted {
            let leg = leg(stream.call, *token);
            match stream.is_seat {
                _ if stream.listener.is_some() => {
                    let sentence = self.sentences.entry(stream.call).or_default();
                    stream.on_speech_tick(env, &leg, sentence);
                }
                _ if !stream.host.is_running(env) => {}
                _ if stream.is_detector => stream.on_detection_tick(env),
                true => {
                    stream.on_tick_without_bot(env, leg.has_rtp, signalled.contains(token));
                    self.rooms
                        .on_use(env, stream.host, *token, stream.unused_for(env.now));
                }
                false => stream.on_tick(env, &mut self.bot, leg),
            }
        }

        let plugged = Vec::from_iter((0..env.plan.nodes).map(|node| env.reaches_endpoints(node)));
        self.bot.close_if(env, |number, connection| {
            let stream = self.hosted.get(&connection.token);
            plugged[connection.node]
                && stream.is_none_or(|stream| stream.connection != Some(number))
        });

        for owner in 0..env.plan.nodes {
            // A stall of the owner does not count against a host.
            let is_stalled =
                !Process::at(env, owner).is_some_and(|process| process.is_running(env));
            for host in (0..env.plan.nodes).filter(|host| is_stalled || replies(env, owner, *host))
            {
                self.replied_at.insert((owner, host), env.now);
            }
        }
        self.check_hosts(env);
    }

    /// Signals the calls whose streams are lost.
    fn check_hosts(&mut self, env: &mut Env) {
        self.watches.retain(|(owner, _), _| owner.is_alive(env));
        for ((owner, token), watch) in self.watches.clone() {
            let Handle { call, line, host } = self.handles[&token];
            let is_lost =
                || !self.is_located(env, owner, token) && !self.is_waiting(env, owner, host);
            let is_due = watch == Watch::Reporting(None) || watch == Watch::Checking && is_lost();
            if is_due && owner.is_running(env) {
                let signal = StreamSignal {
                    media_stream: (line, token),
                    has_changed: true,
                };
                let ask = owner.signal(env, call, signal_body(signal, false));
                self.watches
                    .insert((owner, token), Watch::Reporting(Some(ask)));
            }
        }
    }

    pub(super) fn on_signal_outcome(
        &mut self,
        env: &Env,
        ask: u64,
        outcome: &Result<(), SignalError>,
    ) {
        self.hosted.retain(|token, stream| {
            let release = (stream.ask == Some(ask)).then(|| stream.on_outcome(outcome, env.now));
            let release = release.and_then(Result::err);
            release.inspect(|reason| env.log(|| format!("stream {token} is dropped: {reason:?}")));
            if let Some(reason) = release {
                self.rooms
                    .remove(env, stream.host, *token, reason == Release::Ended);
            }
            release.is_none()
        });

        let is_final = matches!(
            outcome,
            Ok(())
                | Err(SignalError::NoCall
                    | SignalError::Ended
                    | SignalError::Refused(SignalRejection::Forbidden))
        );

        self.watches.retain(|_, watch| {
            let is_response = *watch == Watch::Reporting(Some(ask));
            if is_response {
                *watch = Watch::Reporting(None);
            }
            !(is_response && is_final)
        });
    }
}

/// The hosts as the owner of a call reaches them during one step.
pub(super) struct Client<'a> {
    streams: &'a mut Streams,
    env: &'a mut Env,
    owner: Process,
    call: CallId,
}

impl StreamHosts for Client<'_> {
    fn open(&mut self, line: LineId, _: &StreamSpec) -> u64 {
        let streams = &mut *self.streams;
        let call = self.call;
        let host = self.owner;
        let is_resumed = streams.handles.values().any(|handle| handle.call == call);
        self.env.exercise.streams_resumed += u64::from(is_resumed);

        let token = streams.handles.len() as u64 + 1;
        streams.handles.insert(token, Handle { call, line, host });
        let stream = HostedStream::new(call, line, token, host, self.env.now);
        streams.hosted.insert(token, stream);
        token
    }

    fn recognise(&mut self, token: u64, collect: u32, is_replacement: bool) {
        let stream = self
            .streams
            .hosted
            .get_mut(&token)
            .expect("a located stream");

        if stream
            .listener
            .iter()
            .all(|(current, _)| current.collect != collect)
        {
            let listener = Listener::new(collect, is_replacement);
            let stage = listener.stage.clone();
            stream.listener = Some((listener, stage));
            self.env.exercise.listeners_replaced += u64::from(is_replacement);
        }
    }

    fn detect(&mut self, token: u64) {
        let stream = self.streams.hosted.get_mut(&token);
        stream.expect("a located stream").is_detector = true;
    }

    fn has(&self, token: u64) -> bool {
        self.streams.is_located(self.env, self.owner, token)
    }

    fn update(&mut self, token: u64) -> Option<StreamStatus> {
        self.streams
            .watches
            .insert((self.owner, token), Watch::Checking);
        let stream = self.streams.hosted.get_mut(&token)?;
        stream.is_started = true;
        self.streams.report.speech = stream.listener.as_ref().map(|(_, stage)| stage.clone());
        self.streams.report.detection = stream.detection();

        if stream.is_seat {
            let (phase, report) = self.streams.rooms.status(stream.host, token)?;
            stream.status.phase = phase;
            self.streams.report.room = Some(report);
        }
        Some(stream.status.clone())
    }

    fn close(&mut self, token: u64) {
        self.drop_stream(token, true);
    }

    fn join(&mut self, seat: Seat, kept: Option<u64>) -> Result<u64, &'static str> {
        let streams = &mut *self.streams;
        let call = self.call;
        let line = seat.line;
        let new = streams.handles.len() as u64 + 1;
        let (host, token) = streams.rooms.join(self.env, self.owner, &seat, new, kept)?;

        if token == new {
            self.env.exercise.streams_resumed += u64::from(seat.participant.state.id != 0);
            streams.handles.insert(token, Handle { call, line, host });
            let mut stream = HostedStream::new(call, line, token, host, self.env.now);
            stream.is_seat = true;
            streams.hosted.insert(token, stream);
        }

        Ok(token)
    }

    fn release(&mut self, token: u64) {
        self.drop_stream(token, false);
    }
}

impl Client<'_> {
    fn drop_stream(&mut self, token: u64, has_left: bool) {
        self.streams.watches.remove(&(self.owner, token));
        if self.has(token)
            && let Some(stream) = self.streams.hosted.remove(&token)
        {
            self.streams
                .rooms
                .remove(self.env, stream.host, token, has_left);
        }
    }
}
