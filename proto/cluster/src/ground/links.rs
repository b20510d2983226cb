//! Links to other members come and go; what is said on one belongs to its session (PROTOCOL.md rule
//! 18).

use super::Ground;
use super::lane::{Applied, InFlight, Lane};
use super::liveness::Seat;
use super::{Duration, Wake};
use crate::sabotage::Break;
use crate::wire::{Ack, Batch, Frame, Ping, Pong};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

impl<H> Ground<H> {
    /// A link to `member` stands.
    pub(crate) fn link_up(&mut self, member: MemberId, session: u64, shards: u16, now: Instant) {
        if self.shards.insert(member, shards) != Some(shards) {
            self.lanes
                .retain(|seat, _| seat.member != member || seat.shard < shards);
        }
        for shard in 0..shards {
            let seat = Seat { member, shard };
            self.lanes.entry(seat).or_default().up(session);
            self.applied.insert(seat, Applied::default());
            self.say_missed(seat);
            self.say_releases(seat, now);
            // Whatever was due from it got lost before there was a link: ask now.
            self.liveness.stamped(seat, now);
            self.say_ping(seat, now);
        }
        self.arm(now, Wake::Pings);
    }

    /// The link of `session` ended.
    pub(crate) fn link_down(&mut self, member: MemberId, session: u64, now: Instant) {
        let of_member = self
            .lanes
            .iter_mut()
            .filter(|(seat, _)| seat.member == member);
        for (seat, lane) in of_member {
            if lane.session() == Some(session) {
                lane.down();
                self.liveness.lost_link();
                // A broken link proves nothing about its other end, but an answer is due now.
                self.liveness.ask(*seat, now);
            }
        }
    }

    /// A member is gone for good.
    pub(crate) fn forget(&mut self, member: MemberId) {
        self.lanes.retain(|seat, _| seat.member != member);
        self.applied.retain(|seat, _| seat.member != member);
        self.trusts.retain(|seat, _| seat.member != member);
        self.liveness.forget(member);
        self.shards.remove(&member);
    }

    /// The session of the link to `seat`, while there is one.
    pub(crate) fn session_with(&self, seat: Seat) -> Option<u64> {
        self.lanes.get(&seat).and_then(Lane::session)
    }

    /// The same of the shard that has to do with `key`.
    pub(crate) fn session(&self, member: MemberId, key: CallId) -> Option<u64> {
        self.session_with(self.seat(member, key))
    }

    /// The shards that are linked.
    pub(crate) fn linked(&self) -> impl Iterator<Item = Seat> + '_ {
        let linked = self
            .lanes
            .iter()
            .filter(|(_, lane)| lane.session().is_some());
        linked.map(|(seat, _)| *seat)
    }

    /// Says something that belongs to the session. Without a link it is dropped.
    pub(crate) fn say(&mut self, seat: Seat, frame: Frame) {
        self.lanes.entry(seat).or_default().say(frame);
    }

    /// A ping of the present session: our own thread answers it.
    pub(crate) fn answer(&mut self, seat: Seat, ping: &Ping) {
        let (session, echo) = (ping.session, ping.stamp);
        self.say(seat, Frame::Pong(Pong { session, echo }));
    }

    /// `seat` is to get the latest version of `key`.
    pub(crate) fn want(&mut self, seat: Seat, key: CallId) {
        self.lanes.entry(seat).or_default().want(key);
    }

    /// The same, and the call waits for the member's word; no output does if it `may_linger`.
    pub(crate) fn replicate(
        &mut self,
        member: MemberId,
        key: CallId,
        may_linger: bool,
        now: Instant,
    ) {
        let seat = self.seat(member, key);
        let lane = self.lanes.entry(seat).or_default();
        if may_linger {
            lane.want_some_time(key, now);
        } else {
            lane.want(key);
        }
        if lane.session().is_none() {
            // An ack is due all the same: no link for `silence` is silence.
            self.liveness.ask(seat, now);
        }
        self.watch(member, key);
    }

    /// What waits for this member is to go at once: somebody waits for its word on `key`.
    pub(crate) fn hurry(&mut self, member: MemberId, key: CallId) {
        let seat = self.seat(member, key);
        if let Some(lane) = self.lanes.get_mut(&seat) {
            lane.hurry();
        }
    }

    /// What an ack of the present session covers.
    pub(crate) fn acked(&mut self, seat: Seat, ack: &Ack) -> Vec<InFlight> {
        let lane = self.lanes.get_mut(&seat);
        let lane = lane.filter(|lane| lane.session() == Some(ack.session));
        lane.map_or_else(Vec::new, |lane| lane.acked(ack.upto))
    }

    /// Whether a batch is what this session has next, and then up to where it reaches. Else it is a
    /// leftover, and nothing is acknowledged.
    pub(crate) fn accept(&mut self, seat: Seat, session: u64, batch: &Batch) -> Option<u64> {
        let any = self.breaks(Break::AnySession);
        let applied = self.applied.entry(seat).or_default();
        if any {
            applied.next = batch.first;
        } else if batch.session != session || batch.first != applied.next {
            return None;
        }
        applied.next += batch.records.len() as u64;
        Some(applied.next)
    }

    /// Smoothed round-trip times of those that have lanes.
    pub(crate) fn round_trips(&self) -> impl Iterator<Item = (MemberId, Duration)> + '_ {
        let trips = self.lanes.keys();
        trips.filter_map(|seat| Some((seat.member, self.liveness.rtt(*seat)?)))
    }
}
