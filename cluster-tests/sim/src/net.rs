//! The simulated networks: datagrams between UAs and nodes, and links between nodes.
//!
//! A link behaves like QUIC. Frames sent in a session arrive, late after a cut. Those on the
//! replication stream keep their order; others may be reordered or duplicated. A cut longer than
//! [`IDLE`] ends the session and loses the frames in flight.

use std::collections::BTreeMap;
use std::time::Duration;

use callring_proto::base::ids::MemberId;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::Instant;
use rand::RngExt as _;

use super::plan::Plan;

/// The idle timeout of a link.
pub(super) const IDLE: Duration = Duration::from_secs(8);

/// QUIC's default `max_ack_delay`.
const MAX_ACK_DELAY: Duration = Duration::from_millis(25);

/// A one-way cut or delay between two sets of nodes. Bit i of a mask stands for node i.
#[derive(Clone, Copy, Debug)]
struct Impairment {
    from: u32,
    to: u32,
    until: Instant,
    /// The maximum extra delay of a frame, or `None` for a cut.
    delay_us: Option<u64>,
}

impl Impairment {
    fn covers(&self, from: usize, to: usize, now: Instant) -> bool {
        self.from >> from & 1 == 1 && self.to >> to & 1 == 1 && from != to && now < self.until
    }
}

/// Delays, losses and cuts.
#[derive(Debug)]
pub(super) struct Net {
    loss: u32,
    duplication: u32,
    delay_us: u64,
    gossip_loss: u32,
    frame_loss: u32,
    frame_duplication: u32,
    /// The arrival time of the last ordered frame, for each sender and receiver.
    last_ordered: BTreeMap<(usize, usize), Instant>,
    /// The same for unordered frames.
    last_unordered: BTreeMap<(usize, usize), Instant>,
    /// The number of frames that overtook others.
    pub(super) swapped: u64,
    impairments: Vec<Impairment>,
    /// The nodes whose links lose packets, the loss per mille and its end.
    lossy: Option<(u32, u32, Instant)>,
    /// When each unplugged node reaches the UAs again.
    unplugged: BTreeMap<usize, Instant>,
    /// For each crashed member and receiver, the time after which none of its frames arrive.
    crash_cutoffs: BTreeMap<(MemberId, usize), Instant>,
}

/// The arrival time of a frame, and of its duplicate if it has one.
pub(super) type Arrivals = (Instant, Option<Instant>);

impl Net {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            loss: plan.loss,
            duplication: plan.duplication,
            delay_us: plan.delay_us,
            gossip_loss: if plan.is_replay { 0 } else { 10 },
            frame_loss: plan.frame_loss,
            frame_duplication: plan.frame_duplication,
            last_ordered: BTreeMap::new(),
            last_unordered: BTreeMap::new(),
            swapped: 0,
            impairments: Vec::new(),
            lossy: None,
            unplugged: BTreeMap::new(),
            crash_cutoffs: BTreeMap::new(),
        }
    }

    /// Delays all traffic from one set of nodes to another by up to `delay_us`, or blocks it.
    pub(super) fn impair(&mut self, from: u32, to: u32, delay_us: Option<u64>, until: Instant) {
        self.impairments.push(Impairment {
            from,
            to,
            until,
            delay_us,
        });
    }

    /// Makes the links of these nodes lose packets.
    pub(super) fn lose(&mut self, nodes: u32, permille: u32, until: Instant) {
        self.lossy = Some((nodes, permille, until));
    }

    /// Cuts a node off from the UAs.
    pub(super) fn unplug(&mut self, node: usize, until: Instant) {
        self.unplugged.insert(node, until);
    }

    pub(super) fn is_unplugged(&self, node: usize, now: Instant) -> bool {
        self.unplugged.get(&node).is_some_and(|until| now < *until)
    }

    /// Decides whether a lossy link loses a packet.
    fn is_lost(&self, from: usize, to: usize, now: Instant, rng: &mut Rng) -> bool {
        self.lossy.is_some_and(|(nodes, permille, until)| {
            now < until
                && nodes & (1 << from | 1 << to) != 0
                && rng.random_range(0..1_000) < permille
        })
    }

    /// Whether gossip can travel from one node to another, directly or through a third.
    pub(super) fn has_path(&self, from: usize, to: usize, nodes: usize, now: Instant) -> bool {
        (0..nodes).any(|via| !self.is_cut(from, via, now) && !self.is_cut(via, to, now))
    }

    /// Returns the groups of nodes that are connected by links which work in both directions.
    pub(super) fn sides(&self, nodes: usize, now: Instant) -> Vec<Vec<usize>> {
        let mut sides: Vec<Vec<usize>> = Vec::new();
        for node in 0..nodes {
            let is_linked =
                |side: &mut Vec<_>| side.iter().any(|other| !self.is_cut(node, *other, now));
            let mut side = Vec::from_iter(sides.extract_if(.., is_linked).flatten());
            side.push(node);
            sides.push(side);
        }

        sides
    }

    /// Removes all cuts and delays.
    pub(super) fn heal(&mut self) {
        self.impairments.clear();
    }

    /// When the cut from one node to another heals, if there is one.
    fn cut_until(&self, from: usize, to: usize, now: Instant) -> Option<Instant> {
        self.impairments
            .iter()
            .filter(|impairment| impairment.delay_us.is_none() && impairment.covers(from, to, now))
            .map(|cut| cut.until)
            .max()
    }

    /// Whether either direction is cut.
    pub(super) fn is_cut(&self, one: usize, other: usize, now: Instant) -> bool {
        self.cut_until(one, other, now).is_some() || self.cut_until(other, one, now).is_some()
    }

    /// Whether some pair of nodes is cut off in both directions.
    pub(super) fn is_split(&self, nodes: usize, now: Instant) -> bool {
        let cut = |one, other| self.cut_until(one, other, now).is_some();
        (0..nodes).any(|one| (0..one).any(|other| cut(one, other) && cut(other, one)))
    }

    /// Records the crash of `member`. Only some of its frames in flight arrive, since it no longer
    /// retransmits.
    pub(super) fn on_crash(&mut self, member: MemberId, nodes: usize, now: Instant, rng: &mut Rng) {
        for node in 0..nodes {
            let last = now + micros(rng.random_range(0..=self.delay_us * 2));
            self.crash_cutoffs.insert((member, node), last);
        }
    }

    /// Whether a frame of `member` still reaches `node`.
    pub(super) fn reaches(&self, member: MemberId, node: usize, now: Instant) -> bool {
        let last = self.crash_cutoffs.get(&(member, node));
        last.is_none_or(|last| now <= *last)
    }

    /// Returns the arrival times of a SIP datagram: none, one or two.
    pub(super) fn datagram(&self, now: Instant, rng: &mut Rng) -> Vec<Instant> {
        let mut arrivals = Vec::new();
        if rng.random_range(0..1_000) >= self.loss {
            arrivals.push(now + micros(rng.random_range(50..3_000)));
        }
        if rng.random_range(0..1_000) < self.duplication {
            arrivals.push(now + micros(rng.random_range(50..40_000)));
        }
        arrivals
    }

    /// Returns the arrival time of a gossip datagram, or `None` if it is lost.
    pub(super) fn gossip(
        &self,
        from: usize,
        to: usize,
        now: Instant,
        rng: &mut Rng,
    ) -> Option<Instant> {
        let lost = self.cut_until(from, to, now).is_some()
            || rng.random_range(0..1_000) < self.gossip_loss;
        let lost = lost || self.is_lost(from, to, now, rng);
        (!lost).then(|| now + self.delay(from, to, now, rng))
    }

    /// Returns the arrival times of a frame.
    pub(super) fn frame(
        &mut self,
        from: usize,
        to: usize,
        ordered: bool,
        now: Instant,
        rng: &mut Rng,
    ) -> Arrivals {
        let mut at = now + self.delay(from, to, now, rng);
        // A lost packet is retransmitted after the probe timeout.
        if rng.random_range(0..1_000) < self.frame_loss {
            at += micros(self.delay_us * 3 + 2_000);
        }

        // The probe timeout includes the peer's ack delay, and doubles with each loss.
        let mut timeout = micros(self.delay_us * 3) + MAX_ACK_DELAY;
        while timeout < IDLE / 2 && self.is_lost(from, to, now, rng) {
            at += timeout;
            timeout *= 2;
        }

        if let Some(heals) = self.cut_until(from, to, now) {
            at = heals + self.delay(from, to, heals, rng);
        }
        if ordered {
            let last = self.last_ordered.entry((from, to)).or_insert(at);
            at = at.max(*last);
            *last = at;
            return (at, None);
        }

        let last = self.last_unordered.entry((from, to)).or_insert(at);
        let overtakes = at < *last;
        *last = at.max(*last);
        self.swapped += u64::from(overtakes);
        let twice = rng.random_range(0..1_000) < self.frame_duplication;
        let duplicate = twice.then(|| at + micros(rng.random_range(0..60_000)));
        (at, duplicate)
    }

    fn delay(&self, from: usize, to: usize, now: Instant, rng: &mut Rng) -> Duration {
        let usual = rng.random_range(self.delay_us / 2..=self.delay_us * 3 / 2);
        let slow = self
            .impairments
            .iter()
            .filter(|impairment| impairment.covers(from, to, now));
        let more = slow
            .filter_map(|impairment| impairment.delay_us)
            .max()
            .unwrap_or(0);
        micros(usual + rng.random_range(0..=more))
    }
}

fn micros(us: u64) -> Duration {
    Duration::from_micros(us)
}
