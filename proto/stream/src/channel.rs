//! Receives and sends the RTP of one participant of a room.
//!
//! Received audio passes through a jitter buffer, from which the mixer takes one frame per 20 ms
//! slot. In the other direction, the channel encodes the participant's mix, or sends a queued DTMF
//! digit in its place. It sends to the address from which its audio arrives.
//!
//! The RTP is exchanged with a media engine. A [`Route`] has the engine's address and payload
//! types.

use std::net::SocketAddr;

use crate::digit_queue::DigitQueue;
use crate::g711::{PCMA, PCMU, from_alaw, from_ulaw, to_alaw, to_ulaw};
use crate::jitter_buffer::JitterBuffer;
use crate::ringback::Ringback;
use crate::rtp::{END_PACKETS, Packet, Sender};
use crate::{Audience, INBOUND, OUTBOUND, Route, Samples};

pub(crate) struct Channel {
    route: Route,
    audience: Audience,
    buffer: JitterBuffer,
    /// The tone that the channel contributes in place of its received audio, while that is on.
    ringback: Option<Ringback>,
    sender: Sender,
    digits: DigitQueue,
}

impl Channel {
    pub(crate) fn new(ssrc: u32) -> Self {
        Self {
            route: Route::default(),
            audience: Audience::Nobody,
            buffer: JitterBuffer::new(),
            ringback: None,
            sender: Sender::new(ssrc),
            digits: DigitQueue::default(),
        }
    }

    /// Returns the channels that receive the result of [`Self::pop`].
    pub(crate) fn audience(&self) -> Audience {
        // A channel that is paused or muted in either direction contributes nothing, because an
        // endpoint that has put the call on hold may send its own music.
        let is_silent = self.route.is_paused || self.route.muted.contains(&true);
        if is_silent && self.ringback.is_none() {
            Audience::Nobody
        } else {
            self.audience
        }
    }

    /// Returns the address to which the channel sends, or `None` while the participant is to
    /// receive no audio.
    fn destination(&self) -> Option<SocketAddr> {
        if self.route.is_paused || self.route.muted[OUTBOUND] {
            return None;
        }
        self.route.sources[INBOUND]
    }

    pub(crate) fn set_route(&mut self, route: &Route, audience: Audience) {
        let before = self.audience();
        self.sender.set_destination(route.sources[INBOUND]);
        self.route = route.clone();
        self.audience = audience.normalised();

        // Audio that was spoken to one audience must not reach another.
        if self.audience() != before {
            self.buffer.clear();
        }
        if self.destination().is_none() {
            self.digits.clear();
        }
    }

    pub(crate) fn set_ringback(&mut self, is_on: bool) {
        if is_on != self.ringback.is_some() {
            self.ringback = is_on.then(Ringback::default);
            self.buffer.clear();
        }
    }

    /// Queues a digit. Returns false if the channel cannot send it.
    pub(crate) fn push_digit(&mut self, digit: char) -> bool {
        // The route has telephone events only if their payload type is valid and not that of audio.
        let has_events = !matches!(self.route.event_payload_type, PCMU | PCMA | 128..);
        has_events && self.destination().is_some() && self.digits.push(digit)
    }

    /// Returns false, and ignores the datagram, if its source is not in the route.
    pub(crate) fn on_packet(&mut self, source: SocketAddr, bytes: &[u8]) -> bool {
        if self.route.sources[INBOUND] != Some(source) {
            return false;
        }
        let Some(packet) = Packet::parse(bytes) else {
            return true;
        };

        let buffer = &mut self.buffer;
        let codes = packet.payload.iter().copied();
        match packet.payload_type {
            // A digit has started. If the endpoint has sent it as a tone, the engine has forwarded
            // the start of that tone as audio before detecting the digit. The buffered audio is
            // discarded, so that the tone does not reach the room.
            events if events == self.route.event_payload_type => buffer.clear(),
            PCMU => buffer.push(packet.ssrc, packet.timestamp, codes.map(from_ulaw)),
            PCMA => buffer.push(packet.ssrc, packet.timestamp, codes.map(from_alaw)),
            _ => {}
        }
        true
    }

    /// Returns what the channel contributes in the next slot.
    pub(crate) fn pop(&mut self) -> Samples {
        let received = self.buffer.pop();
        self.ringback.as_mut().map_or(received, Ringback::pop)
    }

    /// Passes the packets of a slot to `send`: these samples, or a digit in their place.
    pub(crate) fn send(
        &mut self,
        slot: u64,
        samples: &Samples,
        mut send: impl FnMut(SocketAddr, &[u8]),
    ) {
        let Some(to) = self.destination() else {
            return;
        };

        if let Some(event) = self.digits.pop(slot) {
            let payload_type = self.route.event_payload_type;
            let copies = if event.is_end { END_PACKETS } else { 1 };
            for _ in 0..copies {
                send(to, &self.sender.build_event(&event, payload_type));
            }
            return;
        }

        let frame = if self.route.is_alaw {
            samples.map(to_alaw)
        } else {
            samples.map(to_ulaw)
        };
        send(to, &self.sender.build(slot, &frame, self.route.is_alaw));
    }
}
