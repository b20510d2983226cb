//! Mixes the audio of one conference room: each participant receives the sum of the others.
//!
//! A participant's RTP is its *channel*. Audio is *public* if it is for the whole room, and
//! *private* if it is for one or two channels, as a coach's is.
//!
//! To keep the cost linear, the public audio is summed once per slot. Each participant then gets
//! that sum plus a correction of its own, which subtracts its own voice and adds any private audio
//! for it. A noise gate keeps idle participants out of the sum, and a limiter prevents clipping.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::channel::Channel;
use crate::g711::to_ulaw;
use crate::limiter::Limiter;
use crate::noise_gate::{LoudestIdle, NoiseGate};
use crate::prompts::Prompts;
use crate::{Audience, Frame, Route, Samples, Sum};

/// A channel and its state in the mix.
struct Participant {
    channel: Channel,
    gate: NoiseGate,
    limiter: Limiter,
    /// What it contributes in this slot.
    input: Samples,
    /// What is added to the room's sum for it: private audio, minus its own contribution.
    correction: Sum,
}

/// The state of one room. Pass in the packets that have arrived, and call [`Mixer::mix`] once for
/// each 20 ms slot. Its cost is linear in the number of channels.
#[derive(Default)]
pub struct Mixer {
    participants: BTreeMap<u64, Participant>,
    prompts: Prompts,
    recording_limiter: Limiter,
    /// The private audio of this slot, by target. It is a field to reuse its memory.
    private: Vec<(u64, Samples)>,
}

fn add(sum: &mut Sum, samples: &Samples) {
    for (total, sample) in sum.iter_mut().zip(samples) {
        *total += i32::from(*sample);
    }
}

fn subtract(sum: &mut Sum, samples: &Samples) {
    for (total, sample) in sum.iter_mut().zip(samples) {
        *total -= i32::from(*sample);
    }
}

impl Mixer {
    /// Adds or changes a channel. Audio that was sent for another audience is discarded.
    pub fn set_channel(&mut self, id: u64, route: &Route, audience: Audience) {
        let participant = self.participants.entry(id).or_insert_with(|| Participant {
            channel: Channel::new(id as u32),
            gate: NoiseGate::default(),
            limiter: Limiter::default(),
            input: [0; _],
            correction: [0; _],
        });
        participant.channel.set_route(route, audience);
    }

    /// Removes a channel.
    pub fn remove_channel(&mut self, id: u64) {
        self.participants.remove(&id);
    }

    fn channel(&mut self, id: u64) -> Option<&mut Channel> {
        Some(&mut self.participants.get_mut(&id)?.channel)
    }

    /// Sets whether an existing channel contributes a ringback tone in place of its packets. Its
    /// audience receives the tone whatever its route is.
    pub fn set_ringback(&mut self, id: u64, is_on: bool) {
        if let Some(channel) = self.channel(id) {
            channel.set_ringback(is_on);
        }
    }

    /// Queues a digit for a channel. Sending a digit takes 300 ms. Returns false if it is no DTMF
    /// digit, if 64 are queued, or if the channel receives no audio or no telephone events.
    pub fn send_digit(&mut self, id: u64, digit: char) -> bool {
        self.channel(id)
            .is_some_and(|channel| channel.push_digit(digit))
    }

    /// Handles a datagram. Returns false, and ignores it, if its source is not in the route.
    pub fn on_packet(&mut self, id: u64, source: SocketAddr, bytes: &[u8]) -> bool {
        self.channel(id)
            .is_some_and(|channel| channel.on_packet(source, bytes))
    }

    /// Queues a prompt for all channels. Returns false if ten minutes would be queued.
    pub fn play(&mut self, samples: &[i16]) -> bool {
        self.play_to(Audience::Room, samples)
    }

    /// Queues a prompt behind the others for this audience. Returns false if ten minutes would be
    /// queued for all audiences together.
    pub fn play_to(&mut self, audience: Audience, samples: &[i16]) -> bool {
        self.prompts.push(audience, samples)
    }

    /// Plays a tone to all channels at once, unless one is playing to them.
    pub fn play_tone(&mut self, samples: &[i16]) {
        self.play_tone_to(Audience::Room, samples);
    }

    /// Plays a tone at once, unless one is playing to the same audience.
    pub fn play_tone_to(&mut self, audience: Audience, samples: &[i16]) {
        self.prompts.push_tone(audience, samples);
    }

    /// Mixes one slot, and passes each channel's packets to `send`. Returns the room's PCMU.
    pub fn mix(&mut self, slot: u64, mut send: impl FnMut(u64, SocketAddr, &[u8])) -> Frame {
        let mut room: Sum = [0; _];
        self.add_prompts(&mut room);
        self.add_channels(&mut room);
        for (target, samples) in self.private.drain(..) {
            if let Some(participant) = self.participants.get_mut(&target) {
                add(&mut participant.correction, &samples);
            }
        }

        for (id, participant) in &mut self.participants {
            let sum: Sum = std::array::from_fn(|index| room[index] + participant.correction[index]);
            let samples = participant.limiter.limit(&sum);
            let channel = &mut participant.channel;
            channel.send(slot, &samples, |to, packet| send(*id, to, packet));
        }

        self.recording_limiter.limit(&room).map(to_ulaw)
    }

    fn add_prompts(&mut self, room: &mut Sum) {
        self.prompts.pop(|audience, samples| {
            if audience == Audience::Room {
                add(room, samples);
            }
            let targets = audience.targets();
            self.private.extend(targets.map(|id| (id, *samples)));
        });
    }

    /// Takes each channel's input for this slot, and returns the loudest of the idle channels.
    fn read_channels(&mut self) -> LoudestIdle {
        let mut loudest = LoudestIdle::default();
        for (id, participant) in &mut self.participants {
            participant.input = participant.channel.pop();
            participant.gate.measure(&participant.input);

            let is_public = participant.channel.audience() == Audience::Room;
            if is_public && let Some(level) = participant.gate.idle_level() {
                loudest.offer(*id, level);
            }
        }
        loudest
    }

    /// Adds the public channels to `room`, and queues the audio of the private ones.
    fn add_channels(&mut self, room: &mut Sum) {
        let loudest = self.read_channels();
        for (id, participant) in &mut self.participants {
            participant.correction = [0; _];

            let audience = participant.channel.audience();
            let targets = audience.targets().filter(|target| target != id);
            self.private
                .extend(targets.map(|target| (target, participant.input)));
            if audience != Audience::Room {
                continue;
            }

            participant.gate.update(loudest.contains(*id));
            if participant.gate.is_open() {
                add(room, &participant.input);
                subtract(&mut participant.correction, &participant.input);
            }
        }
    }
}
