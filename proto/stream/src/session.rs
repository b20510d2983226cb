//! The audio of one stream, across all its connections to bots.
//!
//! A *stream* connects a call's audio to a bot that implements Twilio's Media Streams protocol. The
//! RTP comes from the call's media engine.
//!
//! Towards the bot, the RTP of each track (direction of the endpoint's audio) is put in order, cut
//! into frames and encoded as messages. What the endpoint sends before the first bot connects is
//! kept in a backlog. Towards the endpoint, the bot's audio is queued in an [`Output`].

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::encoder::{Encoder, Start};
use crate::output::Output;
use crate::parser::{BotMessage, parse};
use crate::playout::MarkCondition;
use crate::receiver::Receiver;
use crate::rtp::Packet;
use crate::timeline::is_quiet;
use crate::{FRAME_MS, Frame, INBOUND, SAMPLES_PER_MS, SILENCE};

/// The maximum number of marks returned per tick, which limits the output after a `clear`.
const MARKS_PER_TICK: usize = 64;
/// The maximum number of frames and digits kept for the first bot: 10 s of one track.
const BACKLOG_MAX: usize = 500;
/// While the age of the engine's last packet is in this range, the engine may have failed without
/// that being detected yet, which takes up to 800 ms. At a greater age, the endpoint is assumed to
/// suppress silence.
const ENGINE_IN_DOUBT_MS: Range<u64> = 100..1_500;
/// A shorter time between two inbound frames is jitter or the length of a packet, and not a gap.
const GAP_MIN_MS: u64 = 100;

/// What an endpoint has sent.
enum Input {
    Audio {
        track: usize,
        time: u64,
        frame: Frame,
    },
    Digit(char),
}

/// How a stream exchanges RTP with the call's media engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The addresses from which the inbound and the outbound track arrive. A two-way stream sends
    /// to the first.
    pub sources: [Option<SocketAddr>; 2],
    /// Whether each track is replaced with silence. For a two-way stream, the second is whether the
    /// endpoint receives no audio. The bot's audio then stays queued.
    pub muted: [bool; 2],
    /// Whether the engine expects PCMA rather than PCMU.
    pub is_alaw: bool,
    /// The payload type of telephone-event.
    pub event_payload_type: u8,
    /// Whether audio is interrupted in both directions. The bot's audio stays queued.
    pub is_paused: bool,
}

/// The state of one stream.
///
/// Call [`on_tick`](Self::on_tick) at each multiple of [`FRAME_MS`], and pass in the packets and
/// messages that arrive. After each input, drain [`output`](Self::output) and
/// [`poll_message`](Self::poll_message). Times are in ms since the session was created.
#[derive(Default)]
pub struct Session {
    /// For a listen-only stream, whether it has the inbound and the outbound track.
    listens_to: Option<[bool; 2]>,
    /// The receivers of the inbound and the outbound track.
    receivers: [Receiver; 2],
    /// When the latest inbound frame was complete.
    last_frame_at: u64,
    /// The bot's audio and marks that are queued for the endpoint.
    pub output: Output,
    /// The current connection to a bot.
    encoder: Option<Encoder>,
    /// The input since the first sound. It becomes `None` once the first bot has received it.
    backlog: Option<VecDeque<Input>>,
}

impl Session {
    /// Creates a two-way stream, or one that only `listens_to` the inbound or outbound track.
    #[must_use]
    pub fn new(listens_to: Option<[bool; 2]>, ssrc: u32) -> Self {
        let mut output = Output::new(ssrc);
        output.is_disabled = listens_to.is_some();
        Self {
            listens_to,
            output,
            backlog: Some(VecDeque::new()),
            ..Self::default()
        }
    }

    /// Returns for each track whether the bot receives it.
    fn tracks(&self) -> [bool; 2] {
        self.listens_to.unwrap_or([true, false])
    }

    /// Replaces the route.
    pub fn set_route(&mut self, route: Route) {
        self.output.set_route(route);
        self.flush_backlog();
    }

    /// Sends the backlog to the bot, once one can receive it.
    fn flush_backlog(&mut self) {
        if self.encoder.is_none() || self.output.route().is_paused {
            return;
        }

        for input in self.backlog.take().unwrap_or_default() {
            self.deliver(input);
        }
    }

    /// Adds an input to the backlog while there is one, and otherwise sends it to the bot.
    fn deliver(&mut self, input: Input) {
        if let Some(backlog) = &mut self.backlog {
            // The backlog starts with the first sound.
            if backlog.is_empty() && matches!(&input, Input::Audio { frame, .. } if is_quiet(frame))
            {
                return;
            }
            backlog.drain(..(backlog.len() + 1).saturating_sub(BACKLOG_MAX));
            backlog.push_back(input);
            return;
        }

        // Between two connections, the input is dropped.
        let Some(encoder) = &mut self.encoder else {
            return;
        };
        match input {
            Input::Digit(digit) => encoder.dtmf(digit),
            Input::Audio { .. } if self.output.route().is_paused => {}
            Input::Audio { track, time, frame } => encoder.media(track, &frame, time),
        }
    }

    /// Starts a connection, and queues its `connected` and `start` messages.
    pub fn on_connected(&mut self, start: Start, now: u64) {
        // The connection's timestamps start with the backlog, if that has audio.
        let first = self.backlog.iter().flatten().find_map(|input| match input {
            Input::Audio { time, .. } => Some(*time),
            Input::Digit(_) => None,
        });

        self.encoder = Some(Encoder::new(start, self.tracks(), first.unwrap_or(now)));
        self.flush_backlog();
    }

    /// Ends the connection. The queued audio is played only if the bot has closed it normally.
    pub fn on_disconnected(&mut self, is_normal: bool) {
        self.encoder = None;
        if !is_normal {
            self.output.playout.clear();
            while self
                .output
                .playout
                .pop_mark(MarkCondition::Played)
                .is_some()
            {}
        }
    }

    /// Queues the `stop` message.
    pub fn stop(&mut self) {
        if let Some(encoder) = &mut self.encoder {
            encoder.stop();
        }
    }

    /// Handles a datagram. Returns false, and ignores it, if its source is not in the route.
    pub fn on_packet(&mut self, source: SocketAddr, bytes: &[u8], now: u64) -> bool {
        let Some(track) = self
            .output
            .route()
            .sources
            .iter()
            .position(|address| *address == Some(source))
        else {
            return false;
        };

        if track == INBOUND && Packet::parse(bytes).is_some() {
            self.output.on_engine_packet();
        }

        let digit =
            self.receivers[track].on_packet(bytes, self.output.route().event_payload_type, now);
        if let Some(digit) = digit
            && !self.output.route().muted[track]
        {
            self.on_digit(digit);
        }
        self.deliver_frames(track, now);
        true
    }

    /// Sends a digit to the bot of a two-way stream.
    pub fn on_digit(&mut self, digit: char) {
        if self.listens_to.is_none() {
            match &mut self.encoder {
                // The route is paused during an application's prompt, but digits still pass.
                Some(encoder) => encoder.dtmf(digit),
                None => self.deliver(Input::Digit(digit)),
            }
        }
    }

    /// Passes on the complete frames of a track.
    fn deliver_frames(&mut self, track: usize, now: u64) {
        while let Some((time, mut frame)) = self.receivers[track].timeline.pop_frame() {
            if track == INBOUND {
                self.note_gap(now);
            }

            if self.output.route().muted[track] {
                frame.fill(SILENCE);
            }
            if self.tracks()[track] {
                self.deliver(Input::Audio { track, time, frame });
            }
        }
    }

    /// Notes an inbound frame, and notifies the playout if it follows a gap. The gap lasts while
    /// generated silence takes the place of packets, because that silence lags behind the clock.
    fn note_gap(&mut self, now: u64) {
        let waited = now.saturating_sub(self.last_frame_at);
        self.last_frame_at = now;

        let last_packet_at = self.receivers[INBOUND].arrived_at.unwrap_or(0);
        if waited >= GAP_MIN_MS {
            self.output
                .playout
                .on_gap((waited - FRAME_MS) * SAMPLES_PER_MS);
        } else if now >= last_packet_at + GAP_MIN_MS {
            self.output.playout.on_gap(0);
        }
    }

    /// Handles a message from the bot. It may fill the queue up to `queue_max` bytes.
    ///
    /// # Errors
    /// Why the message is ignored, beginning with the field.
    pub fn on_message(&mut self, text: &str, queue_max: usize) -> Result<(), String> {
        let Some(encoder) = &self.encoder else {
            return Ok(());
        };

        let free = queue_max.saturating_sub(self.output.playout.bytes());
        let full = |field| {
            let seconds = queue_max / 8_000;
            Err(format!(
                "{field}: the queue would exceed its limit of {seconds} s of audio"
            ))
        };

        match parse(text, &encoder.start.stream_sid)? {
            _ if self.listens_to.is_some() => {
                return Err("event: a listen-only stream accepts no messages".into());
            }
            BotMessage::Media(audio) if audio.len() > free => return full("media.payload"),
            BotMessage::Mark(name) if name.len() >= free => return full("mark"),
            BotMessage::Media(audio) => self.output.playout.push_audio(&audio),
            BotMessage::Mark(name) => self.output.playout.push_mark(name),
            BotMessage::Clear => self.output.playout.clear(),
        }

        Ok(())
    }

    /// Generates silence for the tracks that receive no packets, and queues the marks that are due
    /// as messages to the bot.
    pub fn on_tick(&mut self, now: u64) {
        for track in 0..self.receivers.len() {
            self.receivers[track].on_tick(now);
            self.deliver_frames(track, now);
        }

        self.output.on_tick(now);
        // A bot places marks in its audio, and gets each back when the audio before it has been
        // played. If the engine has failed, the audio that was sent to it is lost. So while it is
        // unclear whether the engine is alive, a mark is returned only if a packet from the engine
        // has arrived after that audio was sent.
        let silent_for = self.receivers[INBOUND]
            .arrived_at
            .map(|arrived_at| now.saturating_sub(arrived_at));
        let may_engine_have_failed = self.output.is_suspended
            || silent_for.is_some_and(|ms| ENGINE_IN_DOUBT_MS.contains(&ms));

        let condition = if may_engine_have_failed {
            MarkCondition::Confirmed
        } else {
            MarkCondition::Played
        };

        if let Some(encoder) = &mut self.encoder {
            let due = std::iter::from_fn(|| self.output.playout.pop_mark(condition));
            for name in due.take(MARKS_PER_TICK) {
                encoder.mark(&name);
            }
        }
    }

    /// Returns when the endpoint's latest packet arrived, if the stream gets its packets.
    #[must_use]
    pub fn last_packet_at(&self) -> Option<u64> {
        let is_receiving = self.output.route().sources[INBOUND].is_some() && self.tracks()[INBOUND];
        is_receiving.then(|| self.receivers[INBOUND].arrived_at.unwrap_or(0))
    }

    /// Returns the next message for the bot.
    pub fn poll_message(&mut self) -> Option<String> {
        self.encoder.as_mut()?.messages.pop_front()
    }

    /// Returns the size of the queued audio and marks.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.output.playout.bytes()
    }
}
