//! Mixes the audio of one conference room: each participant receives the sum of the others.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use crate::g711::{PCMA, PCMU, from_alaw, from_ulaw, to_alaw, to_ulaw};
use crate::jitter_buffer::JitterBuffer;
use crate::rtp::{Datagram, Packet, Sender};
use crate::{FRAME_BYTES, Frame, Route, Samples};

/// The samples of the prompts that may be queued: ten minutes.
const PROMPTS_MAX: usize = 4_800_000;

type Sum = [i32; FRAME_BYTES];

/// The channels that receive a channel's audio.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// All others, and the recording.
    Room,
    /// Only the channel with this ID.
    One(u64),
    /// None.
    Nobody,
}

/// The audio of one participant.
struct Channel {
    route: Route,
    audience: Audience,
    buffer: JitterBuffer,
    sender: Sender,
    /// What it contributes to the room in this slot, less what others send only to it.
    own: Sum,
}

impl Channel {
    /// An endpoint that has put the call on hold may send its own music.
    fn effective_audience(&self) -> Audience {
        let is_silent = self.route.is_paused || self.route.muted.contains(&true);
        if is_silent {
            Audience::Nobody
        } else {
            self.audience
        }
    }
}

/// The state of one room. Pass in the packets that have arrived, and call [`Mixer::mix`] once for
/// each 20 ms slot. Its cost is linear in the number of channels.
#[derive(Default)]
pub struct Mixer {
    channels: BTreeMap<u64, Channel>,
    prompts: VecDeque<i16>,
    tone: VecDeque<i16>,
}

fn add(sum: &mut Sum, samples: impl IntoIterator<Item = i16>, sign: i32) {
    for (total, sample) in sum.iter_mut().zip(samples) {
        *total += sign * i32::from(sample);
    }
}

fn clip(sum: i32) -> i16 {
    sum.clamp(i16::MIN.into(), i16::MAX.into()) as i16
}

impl Mixer {
    /// Adds or changes a channel. Audio that was sent for another audience is discarded.
    pub fn set_channel(&mut self, id: u64, route: &Route, audience: Audience) {
        let channel = self.channels.entry(id).or_insert_with(|| Channel {
            route: Route::default(),
            audience,
            buffer: JitterBuffer::new(),
            sender: Sender::new(id as u32),
            own: [0; _],
        });
        let before = channel.effective_audience();
        channel.sender.set_destination(route.sources[0]);
        (channel.route, channel.audience) = (route.clone(), audience);
        if channel.effective_audience() != before {
            channel.buffer.clear();
        }
    }

    /// Removes a channel.
    pub fn remove_channel(&mut self, id: u64) {
        self.channels.remove(&id);
    }

    /// Handles a datagram. Returns false, and ignores it, if its source is not in the route.
    pub fn on_packet(&mut self, id: u64, source: SocketAddr, bytes: &[u8]) -> bool {
        let channel = self.channels.get_mut(&id);
        let Some(channel) = channel.filter(|one| one.route.sources[0] == Some(source)) else {
            return false;
        };
        if let Some(packet) = Packet::parse(bytes) {
            let (ssrc, timestamp, audio) = (packet.ssrc, packet.timestamp, packet.payload.iter());
            let buffer = &mut channel.buffer;
            match packet.payload_type {
                // An engine passes on the start of an in-band digit before it has detected it.
                events if events == channel.route.event_payload_type => buffer.clear(),
                PCMU => buffer.push(ssrc, timestamp, audio.map(|one| from_ulaw(*one))),
                PCMA => buffer.push(ssrc, timestamp, audio.map(|one| from_alaw(*one))),
                _ => {}
            }
        }
        true
    }

    /// Queues a prompt for all channels. Returns false if ten minutes would be queued.
    pub fn play(&mut self, samples: &[i16]) -> bool {
        let fits = self.prompts.len() + samples.len() <= PROMPTS_MAX;
        if fits {
            self.prompts.extend(samples);
        }
        fits
    }

    /// Plays a tone to all channels at once, unless one is playing.
    pub fn play_tone(&mut self, samples: &[i16]) {
        if self.tone.is_empty() {
            self.tone.extend(samples);
        }
    }

    /// Mixes one slot, and passes each channel's packet to `send`. Returns the room's PCMU.
    pub fn mix(&mut self, slot: u64, mut send: impl FnMut(u64, SocketAddr, &Datagram)) -> Frame {
        let mut room: Sum = [0; _];
        for queue in [&mut self.prompts, &mut self.tone] {
            add(&mut room, queue.drain(..queue.len().min(FRAME_BYTES)), 1);
            if queue.is_empty() {
                queue.shrink_to_fit();
            }
        }
        let mut private = Vec::<(u64, Samples)>::new();
        for channel in self.channels.values_mut() {
            let samples = channel.buffer.pop();
            channel.own = [0; _];
            match channel.effective_audience() {
                Audience::Room => {
                    add(&mut room, samples, 1);
                    add(&mut channel.own, samples, 1);
                }
                Audience::One(target) => private.push((target, samples)),
                Audience::Nobody => {}
            }
        }
        for (target, samples) in private {
            if let Some(channel) = self.channels.get_mut(&target) {
                add(&mut channel.own, samples, -1);
            }
        }
        for (id, channel) in &mut self.channels {
            let route = &channel.route;
            if let Some(to) = route.sources[0].filter(|_| !route.is_paused && !route.muted[1]) {
                let samples: Samples = std::array::from_fn(|at| clip(room[at] - channel.own[at]));
                let frame = if route.is_alaw {
                    samples.map(to_alaw)
                } else {
                    samples.map(to_ulaw)
                };
                send(*id, to, &channel.sender.build(slot, &frame, route.is_alaw));
            }
        }
        room.map(|sum| to_ulaw(clip(sum)))
    }
}
