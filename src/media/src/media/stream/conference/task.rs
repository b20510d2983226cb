//! Runs one room at its host: reads the participants' sockets, mixes and sends every 20 ms.
//!
//! Each participant has its own socket, so a flood fills only its own buffer. The sockets are read
//! at the tick, which needs no wake-up per packet.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use callring_apps::conference::{Room, RoomBot, RoomEffects, RoomKey, Seat};
use callring_apps::media_commands::Release;
use callring_proto::base::ids::CallId;
use callring_stream::{Audience, FRAME_MS, Mixer, Route};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::client::rebalance;
use super::recording::RoomRecorder;
use crate::media::pcm::{RATE, tone};
use crate::media::prompt::display_name;
use crate::media::stream::Streams;
use crate::media::stream::host::{HostedStream, NewStream};
use crate::media::stream::reporter::Reporter;
use crate::media::stream::threads::Thread;
use crate::remote::RemoteApp;
use crate::util::{locked, spawn};

/// The most packets that are read from one socket per tick: 800 a second.
const PACKETS_PER_TICK: usize = 16;
/// The most slots that are mixed at once after the node has stalled.
const BURST_MAX: u64 = 5;
/// The most lists of prompts that wait for an earlier one to load.
const LOADS_MAX: usize = 32;
/// For how long a participant gets no packets from a room without audio, because its music is about
/// to start. baresip 1.0 can drop all packets of a source that follows only a few of another.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// The frequencies of the tone at an entry, and in reverse at an exit.
const TONE_HZ: [u32; 2] = [1_200, 1_600];

/// A bot's channel. Its stream exchanges RTP with `socket` as if that were an engine.
struct BotChannel {
    token: u64,
    socket: UdpSocket,
    route: Route,
}

/// A participant's socket and signalling.
pub(super) struct Member {
    stream: Arc<HostedStream>,
    socket: UdpSocket,
    reporter: Reporter,
    opened: Instant,
    route: Route,
    audience: Audience,
    last_packet_at: u64,
    /// The number of its bot, and the channel unless that could not be opened.
    bot: Option<(u32, Option<BotChannel>)>,
    /// Counts towards its thread's load.
    _thread: Thread,
}

/// Reads the packets of one channel. Returns whether any came from its source.
fn receive(mixer: &mut Mixer, id: u64, socket: &UdpSocket) -> bool {
    let (mut packet, mut has_rtp) = ([0; 1_500], false);
    for _ in 0..PACKETS_PER_TICK {
        let Ok((length, source)) = socket.recv_from(&mut packet) else {
            break;
        };
        has_rtp |= mixer.on_packet(id, source, &packet[..length]);
    }
    has_rtp
}

impl Member {
    pub(super) fn new(stream: Arc<HostedStream>, socket: UdpSocket, thread: Thread) -> Self {
        locked(&stream.app.stream_counters).participants += 1;
        Self {
            reporter: stream.reporter(stream.new.token),
            stream,
            socket,
            opened: Instant::now(),
            route: Route::default(),
            audience: Audience::Nobody,
            last_packet_at: 0,
            bot: None,
            _thread: thread,
        }
    }

    fn bot_channel(&self) -> Option<&BotChannel> {
        self.bot.as_ref()?.1.as_ref()
    }

    fn on_tick(&mut self, mixer: &mut Mixer) -> Result<(), Release> {
        let (token, now) = (
            self.stream.new.token,
            self.opened.elapsed().as_millis() as u64,
        );
        let mut state = locked(&self.stream.state);
        if let Some(route) = state.route.take() {
            mixer.set_channel(token, &route, self.audience);
            self.route = route;
        }
        self.reporter
            .check_rtp(&mut state.report, self.last_packet_at, now);
        drop(state);
        if receive(mixer, token, &self.socket) {
            self.reporter.state.on_rtp(now);
            self.last_packet_at = now;
        }
        if let Some(bot) = self.bot_channel() {
            receive(mixer, bot.token, &bot.socket);
        }
        self.reporter.on_tick(now)
    }

    fn open_bot(
        &self,
        streams: &Streams,
        bot: &RoomBot,
    ) -> std::io::Result<(BotChannel, Weak<HostedStream>)> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_nonblocking(true)?;
        let new = NewStream {
            token: getrandom::u64().map_err(std::io::Error::other)?,
            spec: bot.spec.clone(),
            resumes: bot.has_connected.then(String::new),
            ..self.stream.new.clone()
        };
        let own = socket.local_addr()?;
        let stream = streams
            .host
            .open(streams, &new, own, self.stream.new.token)?;
        let route = |source| Route {
            sources: [Some(source), None],
            event_payload_type: 101,
            ..Route::default()
        };
        let mut state = locked(&stream.state);
        (state.route, state.version) = (Some(route(own)), Some((0, 0)));
        let route = route(stream.address_towards(own)?);
        Ok((
            BotChannel {
                token: new.token,
                socket,
                route,
            },
            Arc::downgrade(&stream),
        ))
    }

    fn close_bot(&mut self, streams: &Streams, mixer: &mut Mixer, why: Release) {
        if let Some((_, Some(bot))) = self.bot.take() {
            mixer.remove_channel(bot.token);
            streams.host.release(streams, bot.token, why);
        }
    }

    fn set_bot(&mut self, streams: &Streams, mixer: &mut Mixer, wanted: Option<&RoomBot>) {
        if self.bot.as_ref().map(|(number, _)| *number) == wanted.map(|one| one.number) {
            return;
        }
        self.close_bot(streams, mixer, Release::Ended);
        if let Some(bot) = wanted {
            let (channel, stream) = match self.open_bot(streams, bot) {
                Ok((channel, stream)) => (Some(channel), Ok(stream)),
                Err(error) => (None, Err(format!("cannot open the stream: {error}"))),
            };
            locked(&self.stream.state).bot = Some((bot.number, stream));
            self.bot = Some((bot.number, channel));
            self.reporter.state.on_report();
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        locked(&self.stream.app.stream_counters).participants -= 1;
    }
}

/// What the task needs of its room after a change.
struct Roster {
    /// The audience and the bot of each seat.
    seats: BTreeMap<u64, (Audience, Option<RoomBot>)>,
    is_mixed: bool,
    /// The room's ID, if it is recorded.
    recording: Option<(u64, CallId)>,
}

impl Roster {
    fn of(room: &Room) -> Self {
        let is_mixed = room.state.has_started && !room.is_closed;
        let audience = |token: u64, seat: &Seat| match seat.participant.coaches {
            _ if !is_mixed || seat.participant.is_muted || room.is_evicted(token) => {
                Audience::Nobody
            }
            Some(_) => room
                .coached_by(seat)
                .map_or(Audience::Nobody, Audience::One),
            None => Audience::Room,
        };
        let describe = |(token, seat): (&u64, &Seat)| {
            (
                *token,
                (audience(*token, seat), seat.participant.bot.clone()),
            )
        };
        let first = room
            .seats
            .values()
            .next()
            .filter(|_| is_mixed && room.state.is_recorded);
        Self {
            seats: room.seats.iter().map(describe).collect(),
            is_mixed,
            recording: first.map(|seat| (room.state.id, seat.call)),
        }
    }
}

pub(super) struct RoomTask {
    streams: Arc<Streams>,
    app: Arc<RemoteApp>,
    key: RoomKey,
    arrivals: mpsc::UnboundedReceiver<Member>,
    members: BTreeMap<u64, Member>,
    /// The token of the participant of each bot.
    bots: BTreeMap<u64, u64>,
    mixer: Mixer,
    /// Whether the room has started, or has had a prompt.
    has_audio: bool,
    recorder: Option<RoomRecorder>,
}

/// Loads the lists of prompts in order. A failure skips the rest of its list.
async fn load_prompts(
    (streams, app): (Arc<Streams>, Arc<RemoteApp>),
    mut lists: mpsc::Receiver<(CallId, Vec<String>)>,
    loaded: mpsc::Sender<(CallId, Vec<i16>)>,
) -> Option<()> {
    loop {
        let (call, prompts) = lists.recv().await?;
        for prompt in prompts {
            let name = display_name(&app.config, &prompt);
            match streams.prompts.samples(&app, &prompt).await {
                Ok(samples) => loaded.send((call, samples)).await.ok()?,
                Err(reason) => {
                    app.prompt_failed(call, &name, &reason);
                    break;
                }
            }
            app.prompt_started(&name);
        }
    }
}

impl RoomTask {
    pub(super) fn new(
        streams: Arc<Streams>,
        app: Arc<RemoteApp>,
        key: RoomKey,
        arrivals: mpsc::UnboundedReceiver<Member>,
    ) -> Self {
        let (members, bots, mixer) = Default::default();
        Self {
            streams,
            app,
            key,
            arrivals,
            members,
            bots,
            mixer,
            has_audio: false,
            recorder: None,
        }
    }

    /// Runs until the room has no participant.
    pub(super) async fn run(mut self) {
        locked(&self.app.stream_counters).rooms += 1;
        let ((lists, to_load), (sender, mut loaded)) = (mpsc::channel(LOADS_MAX), mpsc::channel(1));
        spawn(load_prompts(
            (self.streams.clone(), self.app.clone()),
            to_load,
            sender,
        ));
        let mut rebalancing = pin!(rebalance(self.streams.clone(), self.key.clone()));
        let (started, mut next_slot) = (Instant::now(), 0);
        let mut ticks = interval_at(started, Duration::from_millis(FRAME_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                never = &mut rebalancing => match never {},
            }
            let effects = self.update();
            self.has_audio |= !effects.prompts.is_empty();
            if self.members.is_empty() && self.arrivals.is_closed() {
                break;
            }
            let lists = effects
                .prompts
                .into_iter()
                .map(|list| (list.0, lists.try_send(list).is_ok()));
            let mut queued = Vec::from_iter(lists);
            queued.extend(
                loaded
                    .try_recv()
                    .map(|(call, samples)| (call, self.mixer.play(&samples))),
            );
            for (call, _) in queued.into_iter().filter(|(_, is_queued)| !is_queued) {
                self.app
                    .prompt_failed(call, "a room", &"too many prompts are waiting in the room");
            }
            let slot = started.elapsed().as_millis() as u64 / FRAME_MS;
            self.receive();
            (next_slot.max(slot.saturating_sub(BURST_MAX - 1))..=slot)
                .for_each(|one| self.send(one));
            next_slot = slot + 1;
        }
        locked(&self.app.stream_counters).rooms -= 1;
    }

    /// Applies the changes of the room since the last tick.
    fn update(&mut self) -> RoomEffects {
        let mut table = locked(&self.streams.rooms.table);
        while let Ok(member) = self.arrivals.try_recv() {
            self.members.insert(member.stream.new.token, member);
        }
        let mut removed = Room::default();
        let room = table.rooms.get(&self.key).unwrap_or(&mut removed);
        let (effects, is_empty) = (std::mem::take(&mut room.effects), room.seats.is_empty());
        let roster = (effects.has_changed || is_empty).then(|| Roster::of(room));
        if is_empty {
            table.tasks.remove(&self.key);
        }
        drop(table);
        if let Some(roster) = roster {
            self.set_roster(&roster);
        }
        for member in self.members.values_mut().filter(|_| effects.signals) {
            member.reporter.state.on_report();
        }
        if let Some(is_entry) = effects.tone {
            let order = [!is_entry, is_entry].map(|at| TONE_HZ[usize::from(at)]);
            self.mixer
                .play_tone(&order.map(|hz| tone(hz, RATE / 10)).concat());
        }
        effects
    }

    fn set_roster(&mut self, roster: &Roster) {
        let (streams, mixer) = (&*self.streams, &mut self.mixer);
        self.bots.clear();
        self.has_audio |= roster.is_mixed;
        self.members.retain(|token, member| {
            let Some((audience, bot)) = roster.seats.get(token) else {
                let why = locked(&member.stream.state).release;
                member.close_bot(streams, mixer, why.unwrap_or(Release::Superseded));
                mixer.remove_channel(*token);
                return false;
            };
            member.audience = *audience;
            mixer.set_channel(*token, &member.route, *audience);
            member.set_bot(streams, mixer, bot.as_ref());
            if let Some(bot) = member.bot_channel() {
                let audience = if roster.is_mixed {
                    Audience::Room
                } else {
                    Audience::Nobody
                };
                mixer.set_channel(bot.token, &bot.route, audience);
                self.bots.insert(bot.token, *token);
            }
            true
        });
        let start =
            |of| RoomRecorder::start(streams.rooms.recording_dir.clone(), self.app.clone(), of);
        self.recorder = roster
            .recording
            .map(|of| self.recorder.take().unwrap_or_else(|| start(of)));
    }

    fn receive(&mut self) {
        for (token, member) in &mut self.members {
            if let Err(why) = member.on_tick(&mut self.mixer) {
                self.streams.host.release(&self.streams, *token, why);
            }
        }
    }

    fn send(&mut self, slot: u64) {
        let (members, bots) = (&self.members, &self.bots);
        let frame = self.mixer.mix(slot, |id, to, packet| {
            let of_bot = || Some(&members.get(bots.get(&id)?)?.bot_channel()?.socket);
            let is_due = |one: &&Member| self.has_audio || one.opened.elapsed() > QUIET_TIME;
            if let Some(socket) = members
                .get(&id)
                .filter(is_due)
                .map(|one| &one.socket)
                .or_else(of_bot)
            {
                // The call detects a failed engine itself.
                let _ = socket.send_to(packet, to);
            }
        });
        if let Some(recorder) = &mut self.recorder {
            recorder.push(&frame);
        }
    }
}
