//! The IO of one seat in the task that mixes a conference room: its socket, its bot and its signals
//! (notifications) to the call.
//!
//! A seat has one channel in the mixer for the leg, and a second if the leg has a bot. There are
//! two kinds of bots:
//! - A *following* bot was connected before the leg entered. Its RTP comes from the call's media
//!   engine (rtpengine), to the seat's socket.
//! - A *hosted* bot is connected by the room's *host*, the member that mixes the room, and
//!   exchanges RTP with it over loopback.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Weak};
use std::time::Duration;

use callring_apps::conference::{Ringing, RoomBot, StepVersion};
use callring_apps::media_commands::Release;
use callring_runtime::util::locked;
use callring_stream::{Mixer, Route};
use tokio::time::Instant;

use super::roster::{SeatMix, bot_channel_id};
use crate::stream::Streams;
use crate::stream::host::{HostedStream, NewStream, SeatBot};
use crate::stream::reporter::Reporter;
use crate::stream::threads::Thread;

/// The most packets that are read from one socket per tick: 800 a second.
const PACKETS_PER_TICK: usize = 16;
/// For how long a new participant gets no packets from a room that has no audio yet, because its
/// waiting music is about to start. If baresip 1.0 gets only a few packets from one RTP source, it
/// can drop all packets of the next source.
const INITIAL_QUIET_TIME: Duration = Duration::from_secs(1);

/// A bot to which this host has connected. Its stream exchanges RTP with `socket` as if that were
/// an engine.
struct HostedBot {
    token: u64,
    socket: UdpSocket,
    route: Route,
}

/// A hosted bot that the seat has requested.
struct RequestedBot {
    /// Its [`RoomBot::number`].
    number: u32,
    /// It is `None` if its stream could not be opened.
    opened: Option<HostedBot>,
}

/// A participant's socket and signalling.
pub(super) struct SeatIo {
    stream: Arc<HostedStream>,
    socket: UdpSocket,
    reporter: Reporter,
    opened: Instant,
    /// The engine's addresses for this seat, from the call's last update.
    route: Route,
    mix: SeatMix,
    /// When the leg's last packet arrived, in milliseconds since `opened`.
    last_packet_at: u64,
    bot: Option<RequestedBot>,
    /// Counts towards its thread's load.
    _thread: Thread,
}

/// Reads the packets of one tick. Returns false if more may be waiting.
fn receive(socket: &UdpSocket, mut on_packet: impl FnMut(SocketAddr, &[u8])) -> bool {
    let mut packet = [0; 1_500];
    for _ in 0..PACKETS_PER_TICK {
        let Ok((length, source)) = socket.recv_from(&mut packet) else {
            return true;
        };
        on_packet(source, &packet[..length]);
    }
    false
}

/// Returns the route of a leg's channel. The call reports a leg that has not answered as muted, so
/// that is undone for a ringing leg, whose early media the room may mix.
fn leg_route(seat: &Route, is_ringing: bool) -> Route {
    let mut route = seat.clone();
    if is_ringing {
        route.muted = [false; 2];
        route.is_paused = false;
    }
    route
}

/// Returns the route of a following bot's channel. It receives from the seat's second source, and
/// is neither muted nor paused with the leg.
fn following_route(seat: &Route) -> Route {
    Route {
        sources: [seat.sources[1], None],
        muted: [false; 2],
        is_paused: false,
        ..seat.clone()
    }
}

impl SeatIo {
    pub(super) fn new(stream: Arc<HostedStream>, socket: UdpSocket, thread: Thread) -> Self {
        locked(&stream.app.stream_counters).participants += 1;
        Self {
            reporter: stream.reporter(stream.params.token),
            stream,
            socket,
            opened: Instant::now(),
            route: Route::default(),
            mix: SeatMix::SILENT,
            last_packet_at: 0,
            bot: None,
            _thread: thread,
        }
    }

    pub(super) fn token(&self) -> u64 {
        self.stream.params.token
    }

    fn now(&self) -> u64 {
        self.opened.elapsed().as_millis() as u64
    }

    /// Returns the ms since its call last used the seat.
    pub(super) fn unused_for(&self) -> u64 {
        self.reporter.state.unused_for(self.now())
    }

    pub(super) const fn signal_call(&mut self) {
        self.reporter.state.on_report();
    }

    /// Removes and returns the digits that its leg has sent.
    pub(super) fn take_digits(&self) -> String {
        std::mem::take(&mut locked(&self.stream.state).digits)
    }

    /// Returns the socket for its leg's mix, unless the leg gets no packets.
    pub(super) fn leg_socket(&self, room_has_audio: bool) -> Option<&UdpSocket> {
        let is_due = room_has_audio || self.opened.elapsed() > INITIAL_QUIET_TIME;
        (is_due && self.mix.ringing.is_none()).then_some(&self.socket)
    }

    pub(super) fn bot_socket(&self) -> &UdpSocket {
        self.hosted_bot().map_or(&self.socket, |bot| &bot.socket)
    }

    fn hosted_bot(&self) -> Option<&HostedBot> {
        self.bot.as_ref()?.opened.as_ref()
    }

    pub(super) fn set_mix(&mut self, streams: &Streams, mixer: &mut Mixer, mix: &SeatMix) {
        // The metric does not count a leg that is still ringing.
        let was_ringing = self.mix.ringing.is_some();
        if was_ringing != mix.ringing.is_some() {
            let mut counters = locked(&self.stream.app.stream_counters);
            if was_ringing {
                counters.participants += 1;
            } else {
                counters.participants -= 1;
            }
        }

        self.mix = mix.clone();
        self.set_hosted_bot(streams, mixer, mix.hosted_bot.as_ref());
        self.set_channels(mixer);
    }

    fn set_channels(&self, mixer: &mut Mixer) {
        let token = self.token();
        let mix = &self.mix;
        let route = leg_route(&self.route, mix.ringing.is_some());
        mixer.set_channel(token, &route, mix.audience);
        mixer.set_ringback(token, mix.ringing == Some(Ringing::Ringback));

        let hosted = self.hosted_bot().map(|bot| bot.route.clone());
        let following = || mix.has_following_bot.then(|| following_route(&self.route));
        match hosted.or_else(following) {
            Some(route) => mixer.set_channel(bot_channel_id(token), &route, mix.bot_audience),
            None => mixer.remove_channel(bot_channel_id(token)),
        }
    }

    /// Removes its channels, after its seat has been removed.
    pub(super) fn close(&mut self, streams: &Streams, mixer: &mut Mixer) {
        let release = locked(&self.stream.state).release;
        self.close_hosted_bot(streams, release.unwrap_or(Release::Superseded));
        mixer.remove_channel(self.token());
        mixer.remove_channel(bot_channel_id(self.token()));
    }

    /// Applies a new route and reads the sockets. An error means that the seat must be released.
    pub(super) fn on_tick(&mut self, mixer: &mut Mixer) -> Result<(), Release> {
        let token = self.token();
        let now = self.now();
        let mut state = locked(&self.stream.state);
        let route = state.route.take();
        if self.mix.ringing.is_none() {
            self.reporter
                .check_rtp(&mut state.report, self.last_packet_at, now);
        }
        drop(state);

        if let Some(route) = route {
            self.route = route;
            self.set_channels(mixer);
        }

        let mut has_rtp = false;
        let is_drained = receive(&self.socket, |source, packet| {
            if mixer.on_packet(token, source, packet) {
                has_rtp = true;
            } else if self.mix.has_following_bot {
                mixer.on_packet(bot_channel_id(token), source, packet);
            }
        });
        if has_rtp {
            self.last_packet_at = now;
        }
        // After a long stall of this node, the socket may hold old packets. Those do not show that
        // the call still uses the seat, so RTP counts only once the socket is empty.
        if has_rtp && is_drained {
            self.reporter.state.on_rtp(now);
        }

        if let Some(bot) = self.hosted_bot() {
            receive(&bot.socket, |source, packet| {
                mixer.on_packet(bot_channel_id(token), source, packet);
            });
        }
        self.reporter.on_tick(now)
    }

    fn open_hosted_bot(
        &self,
        streams: &Streams,
        bot: &RoomBot,
    ) -> io::Result<(HostedBot, Weak<HostedStream>)> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_nonblocking(true)?;

        let new = NewStream {
            token: getrandom::u64().map_err(io::Error::other)?,
            spec: bot.spec.clone(),
            resumes: bot.has_connected.then(String::new),
            ..self.stream.params.clone()
        };
        let mixer_address = socket.local_addr()?;
        let stream = streams
            .host
            .open(streams, &new, mixer_address, self.token())?;

        let route = |source| Route {
            sources: [Some(source), None],
            event_payload_type: 101,
            ..Route::default()
        };
        let mut state = locked(&stream.state);
        state.route = Some(route(mixer_address));
        // A stream's task waits for its first update, and no call sends one to this stream.
        state.version = Some(StepVersion::default());
        let hosted = HostedBot {
            token: new.token,
            socket,
            route: route(stream.address_towards(mixer_address)?),
        };
        Ok((hosted, Arc::downgrade(&stream)))
    }

    fn close_hosted_bot(&mut self, streams: &Streams, release: Release) {
        if let Some(bot) = self.bot.take().and_then(|bot| bot.opened) {
            streams.host.release(streams, bot.token, release);
        }
    }

    fn set_hosted_bot(&mut self, streams: &Streams, mixer: &mut Mixer, wanted: Option<&RoomBot>) {
        if self.bot.as_ref().map(|bot| bot.number) == wanted.map(|bot| bot.number) {
            return;
        }

        // The call must not take the end of a removed bot's stream for a failure.
        locked(&self.stream.state).bot = None;
        self.close_hosted_bot(streams, Release::Ended);
        mixer.remove_channel(bot_channel_id(self.token()));

        if let Some(bot) = wanted {
            let (hosted, stream) = match self.open_hosted_bot(streams, bot) {
                Ok((hosted, stream)) => (Some(hosted), Ok(stream)),
                Err(error) => (None, Err(format!("cannot open the stream: {error}"))),
            };
            locked(&self.stream.state).bot = Some(SeatBot {
                number: bot.number,
                stream,
            });
            self.bot = Some(RequestedBot {
                number: bot.number,
                opened: hosted,
            });
            self.signal_call();
        }
    }
}

impl Drop for SeatIo {
    fn drop(&mut self) {
        if self.mix.ringing.is_none() {
            locked(&self.stream.app.stream_counters).participants -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interruptions_of_a_seat_affect_neither_its_bot_nor_early_media() {
        let [leg, bot] = [1, 2].map(|port| Some(SocketAddr::from(([192, 0, 2, 1], port))));
        let open = |sources| Route {
            sources,
            is_alaw: true,
            ..Route::default()
        };
        let seat = Route {
            muted: [true; 2],
            is_paused: true,
            ..open([leg, bot])
        };

        assert_eq!(leg_route(&seat, false), seat);
        assert_eq!(leg_route(&seat, true), open([leg, bot]));
        assert_eq!(following_route(&seat), open([bot, None]));
    }
}
