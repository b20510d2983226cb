//! Sends a stream's queued audio and digits to the endpoint, as RTP through the media engine.

use std::net::SocketAddr;

use crate::digit_queue::DigitQueue;
use crate::g711::{from_ulaw, to_alaw};
use crate::playout::Playout;
use crate::rtp::{Datagram, END_PACKETS, Sender};
use crate::session::Route;
use crate::{FRAME_MS, INBOUND, OUTBOUND};

/// The half of a stream that leads towards the endpoint. Times are in ms.
///
/// A *position* counts the samples of all audio that has been queued.
#[derive(Default)]
pub struct Output {
    pub(crate) playout: Playout,
    digits: DigitQueue,
    /// The first slot in which no digit has been sent.
    next_digit_slot: u64,
    sender: Sender,
    route: Route,
    /// Whether the stream never sends.
    pub(crate) is_disabled: bool,
    /// See [`Self::set_suspended`].
    pub(crate) is_suspended: bool,
}

impl Output {
    /// Creates an output whose RTP stream is identified by `ssrc`.
    #[must_use]
    pub fn new(ssrc: u32) -> Self {
        Self {
            sender: Sender::new(ssrc),
            ..Self::default()
        }
    }

    /// Returns the latest route.
    #[must_use]
    pub const fn route(&self) -> &Route {
        &self.route
    }

    /// Replaces the route.
    pub fn set_route(&mut self, route: Route) {
        self.sender.set_destination(route.sources[INBOUND]);
        self.route = route;
    }

    /// Queues again the audio that was sent since the engine's last packet. Call it when the engine
    /// is found dead, before a packet from its successor. It repeats at most 3 s, and nothing from
    /// before a returned mark or a `clear`. A second call changes nothing.
    pub fn rewind(&mut self) {
        self.playout.rewind();
    }

    /// Suspends or resumes playback, as while the call has no engine. During a suspension, the
    /// audio stays queued, and so do the marks behind unconfirmed audio. An inbound packet from the
    /// engine also ends the suspension.
    pub const fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
    }

    /// Notes inbound RTP, which shows that the engine is alive and has received the audio so far.
    pub fn on_engine_packet(&mut self) {
        self.is_suspended = false;
        self.playout.confirm();
    }

    /// Queues PCMU, of which nothing is dropped to catch up after a pause.
    pub fn push_audio(&mut self, audio: &[u8]) {
        self.playout.push_whole(audio);
    }

    /// Queues a digit, which interrupts the audio. Returns false if it is none, or too many wait.
    pub fn push_digit(&mut self, digit: char) -> bool {
        self.digits.push(digit)
    }

    /// Returns whether a digit, or the gap after it, has yet to be sent.
    #[must_use]
    pub fn has_digits(&self) -> bool {
        !self.digits.is_empty()
    }

    /// Discards the queued audio. A digit is completed, because the endpoint waits for its end.
    pub fn clear(&mut self) {
        self.playout.clear();
    }

    /// Returns the positions of the audio that has not been sent yet.
    #[must_use]
    pub fn queue(&self) -> std::ops::Range<u64> {
        self.playout.queue()
    }

    /// Returns the position up to which the endpoint has had time to play the audio.
    #[must_use]
    pub const fn played(&self) -> u64 {
        self.playout.played()
    }

    /// Advances the clock. Call it at each multiple of [`FRAME_MS`].
    pub fn on_tick(&mut self, now: u64) {
        self.playout.on_slot(now / FRAME_MS);
    }

    /// Returns whether queued audio is sent at this moment.
    #[must_use]
    pub const fn is_sending(&self) -> bool {
        !self.is_disabled
            && !self.route.is_paused
            && !self.route.muted[OUTBOUND]
            && !self.is_suspended
    }

    /// Returns whether audio is being sent, or the endpoint may still be playing it.
    #[must_use]
    pub fn is_playing(&self) -> bool {
        self.playout.has_audio() && self.is_sending()
    }

    /// Passes each RTP packet that is due to `send`, with its destination.
    pub fn send_packets(&mut self, now: u64, mut send: impl FnMut(SocketAddr, &[u8])) {
        let slot = now / FRAME_MS;
        if let Some(destination) = self.destination()
            && slot >= self.next_digit_slot
        {
            self.next_digit_slot = slot + 1;
            if let Some(event) = self.digits.pop(slot) {
                self.playout.skip(slot);
                let payload_type = self.route.event_payload_type;
                for _ in 0..if event.is_end { END_PACKETS } else { 1 } {
                    send(destination, &self.sender.build_event(&event, payload_type));
                }
            }
        }

        while let Some((destination, packet)) = self.poll_audio(now) {
            send(destination, &packet);
        }
    }

    fn destination(&self) -> Option<SocketAddr> {
        self.route.sources[INBOUND].filter(|_| self.is_sending())
    }

    /// Returns the next packet of audio that is due, and its destination.
    pub fn poll_audio(&mut self, now: u64) -> Option<(SocketAddr, Datagram)> {
        let Some(destination) = self.destination() else {
            self.playout.skip(now / FRAME_MS);
            return None;
        };

        let (slot, frame) = self.playout.pop_frame(now / FRAME_MS)?;
        let frame = if self.route.is_alaw {
            frame.map(|sample| to_alaw(from_ulaw(sample)))
        } else {
            frame
        };

        let packet = self.sender.build(slot, &frame, self.route.is_alaw);
        Some((destination, packet))
    }
}
