//! The simulated fabric. It delays frames, reorders and duplicates unordered ones, blocks a
//! direction, and loses frames in flight when a link is reset.
//!
//! Frames of a replication stream keep their order within a session. Nothing is lost without a
//! reset, because QUIC retransmits.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use callring_base::ids::MemberId;
use callring_base::rng::Rng;
use callring_base::time::{Duration, Instant};
use rand::RngExt as _;

use super::world::{World, key_of};
use crate::wire::{self, Address, Frame};

/// An encoded frame in flight.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub(super) from: MemberId,
    pub(super) to: MemberId,
    pub(super) session: u64,
    pub(super) bytes: Bytes,
}

/// The links between nodes, by index. An ordered pair is one direction.
#[derive(Debug, Default)]
pub(super) struct SimFabric {
    /// The current session of each pair, lower index first.
    sessions: BTreeMap<(usize, usize), u64>,
    next_session: u64,
    /// The earliest time at which the next ordered frame of each direction may arrive.
    last: BTreeMap<(usize, usize), Instant>,
    cuts: BTreeSet<(usize, usize)>,
    held: BTreeMap<(usize, usize), Vec<Packet>>,
    /// The longest normal delay.
    pub(super) delay_max: Duration,
    /// The time for which each byte of an ordered frame occupies its link.
    pub(super) byte_time: Duration,
    /// How many unordered frames per thousand are duplicated.
    twice_permille: u32,
}

fn pair(one: usize, other: usize) -> (usize, usize) {
    (one.min(other), one.max(other))
}

impl SimFabric {
    pub(super) fn new(delay_max: Duration, twice_permille: u32) -> Self {
        Self {
            delay_max,
            twice_permille,
            ..Self::default()
        }
    }

    pub(super) fn delay(&self, rng: &mut Rng) -> Duration {
        let most = u64::try_from(self.delay_max.as_micros())
            .unwrap_or(1)
            .max(2);
        // Skew the delay towards the minimum, as in real networks.
        let draw = rng.random_range(1..most).min(rng.random_range(1..most));
        Duration::from_micros(draw + 50)
    }

    pub(super) fn session(&self, one: usize, other: usize) -> Option<u64> {
        self.sessions.get(&pair(one, other)).copied()
    }

    /// Establishes a link and returns its session. Its ordered frames arrive after `from`.
    pub(super) fn establish(&mut self, one: usize, other: usize, from: Instant) -> u64 {
        self.next_session += 1;
        self.sessions.insert(pair(one, other), self.next_session);
        self.last.insert((one, other), from);
        self.last.insert((other, one), from);
        self.next_session
    }

    /// Drops a link and the frames blocked on it.
    pub(super) fn reset(&mut self, one: usize, other: usize) -> Option<u64> {
        self.held.remove(&(one, other));
        self.held.remove(&(other, one));
        self.sessions.remove(&pair(one, other))
    }

    pub(super) fn cut(&mut self, from: usize, to: usize) {
        self.cuts.insert((from, to));
    }

    /// Whether any direction is cut.
    pub(super) fn has_cuts(&self) -> bool {
        !self.cuts.is_empty()
    }

    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts.contains(&(from, to))
    }

    /// Unblocks a direction, and returns the frames that were blocked on the current link.
    pub(super) fn heal(&mut self, from: usize, to: usize) -> Vec<Packet> {
        self.cuts.remove(&(from, to));
        self.held.remove(&(from, to)).unwrap_or_default()
    }

    /// Returns the arrival times of `packet`: none if it is blocked, two if it is duplicated.
    pub(super) fn arrivals(
        &mut self,
        from: usize,
        to: usize,
        packet: &Packet,
        now: Instant,
        rng: &mut Rng,
    ) -> Vec<Instant> {
        if self.is_cut(from, to) {
            self.held
                .entry((from, to))
                .or_default()
                .push(packet.clone());
            return Vec::new();
        }
        let header = wire::peek(&packet.bytes).expect("a valid header");
        let mut at = now + self.delay(rng);
        let last = self.last.entry((from, to)).or_insert(now);
        if header.is_replication() {
            at = at.max(*last + Duration::from_nanos(1));
            at += self.byte_time * u32::try_from(packet.bytes.len()).expect("a small frame");
            *last = at;
            return vec![at];
        }
        // An unordered frame may overtake ordered ones, but not the link-up event.
        let mut at = vec![at];
        if rng.random_range(0..1_000) < self.twice_permille {
            at.push(now + self.delay(rng) * 3);
        }
        at
    }
}

impl World {
    /// Encodes and sends a frame, if there is a link.
    pub(super) fn send_frame(&mut self, nth: usize, to: MemberId, address: Address, frame: Frame) {
        let from = self.nodes[nth].member;
        assert_ne!(to, from, "a frame to itself: {frame:?}");
        let target = self.nodes.iter().position(|node| node.member == to);
        let session = self.nodes[nth].sessions.get(&to).copied();
        let (Some(target), Some(session)) = (target, session) else {
            let key = key_of(&frame);
            self.note(key, || {
                format!("node{nth} has no link to {to:?}: {frame:?} is lost")
            });
            return;
        };
        let bytes = wire::encode(address, &frame);
        assert_eq!(wire::decode(&bytes), Ok((address, frame)));
        let packet = Packet {
            from,
            to,
            session,
            bytes,
        };
        self.post(nth, target, packet);
    }
}
