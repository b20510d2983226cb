//! Evidence: members are asked for signs of life, and calls that wait for them are woken when they
//! are heard or fall silent. What counts as silence is `liveness`' to say.

use std::collections::BTreeSet;

use super::liveness::{Expired, Seat};
use super::waiting::{GO_ON, Waiting};
use super::{Ground, Wake};
use crate::wire::{Deaf, Frame, Ping};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// Pings per second that one shard sends at most to keep its evidence warm.
const PINGS_PER_SECOND: u32 = 40;
/// Calls that wait for members, above which upkeep slows down.
const WAITING_MAX: usize = 2_048;
/// The same, above which REGISTERs and invitations wait: some milliseconds of work.
const CONGESTED: usize = 1_024;
/// How many are asked at once whether this member hears anybody.
const ASKED: usize = 4;

impl<H> Ground<H> {
    /// Makes something due from `member`, and wakes `key` when it is heard or falls silent. Returns
    /// the stamp whose echo proves life.
    pub(crate) fn ask_life(&mut self, member: MemberId, key: CallId, now: Instant) -> Instant {
        let seat = self.seat(member, key);
        self.watch.insert(seat, key);
        self.ping(seat, now)
    }

    /// Whether anybody has answered what was asked since then, or nobody is left who could. Those
    /// that are asked do not fall silent all at once to a member that has gone deaf: until the last
    /// has, it takes their silence for theirs (rule 12).
    pub(crate) fn is_answered_since(&mut self, since: Instant, key: CallId, now: Instant) -> bool {
        let others = self.view.live().map(|info| info.id);
        let others = others.filter(|one| *one != self.me && !self.is_absent(*one, key));
        let others: Vec<MemberId> = others.collect();
        let answered = |one: &MemberId| self.liveness.echoed_since(self.seat(*one, key), since);
        if others.is_empty() || others.iter().any(answered) {
            return true;
        }
        for one in others.into_iter().take(ASKED) {
            self.ask_life(one, key, now);
        }
        false
    }

    /// Wakes `key` when `member` is heard or falls silent. One that is gone does neither any more.
    pub(crate) fn watch(&mut self, member: MemberId, key: CallId) {
        if self.view.is_gone(member) {
            return;
        }
        let seat = self.seat(member, key);
        self.watch.insert(seat, key);
    }

    /// The calls that are to be looked at now, for `seat` was heard or has fallen silent.
    pub(crate) fn rouse(&mut self, seat: Seat, now: Instant) -> BTreeSet<CallId> {
        let roused = self.watch.rouse(seat);
        if self.watch.is_roused() {
            self.arm(now + GO_ON, Wake::Roused);
        }
        roused
    }

    /// Some of those that were too many for that.
    pub(crate) fn roused(&mut self, now: Instant) -> Vec<CallId> {
        let some = self.watch.some();
        if self.watch.is_roused() {
            self.arm(now + GO_ON, Wake::Roused);
        }
        some
    }

    /// The shards of a member that calls wait for.
    pub(crate) fn watched(&self, member: MemberId) -> Vec<Seat> {
        self.watch.seats(member)
    }

    /// How many of `most` calls upkeep may begin with now: every word of a member has all looked at
    /// that wait for it, so few wait at a time. Who is silent says none. Some always may, for
    /// whoever is waited for may never answer.
    pub(crate) fn room_for(&self, most: usize) -> usize {
        if self.under_way() < WAITING_MAX {
            most
        } else {
            most / 16
        }
    }

    /// How many calls wait for members that are not silent.
    pub(crate) fn under_way(&self) -> usize {
        self.watch.count(|seat| !self.liveness.is_silent(seat))
    }

    /// Whether that is so many that nothing should be begun which can wait.
    pub(crate) fn is_congested(&self) -> bool {
        self.under_way() >= CONGESTED
    }

    /// There is nothing that could wait, and no word is asked for that would clear the list.
    pub(crate) fn forget_waits(&mut self) {
        self.watch = Waiting::default();
    }

    /// How many calls wait for members.
    pub(crate) fn waits(&self) -> usize {
        self.watch.count(|_| true)
    }

    /// The calls that wait for one of its shards.
    pub(crate) fn awaiting(&self, member: MemberId) -> Vec<(Seat, CallId)> {
        self.watch.calls(member)
    }

    pub(crate) fn ping(&mut self, seat: Seat, now: Instant) -> Instant {
        let (stamp, send) = self.liveness.ask(seat, now);
        if send {
            self.say_ping(seat, stamp);
        }
        stamp
    }

    pub(super) fn say_ping(&mut self, seat: Seat, stamp: Instant) {
        let lane = self.lanes.entry(seat).or_default();
        let Some(session) = lane.session() else {
            return;
        };
        if self.liveness.is_deaf() {
            return self.send_anyway(seat, Frame::Deaf(Deaf { session }));
        }
        let stamp = stamp.as_nanos();
        lane.say(Frame::Ping(Ping { session, stamp }));
    }

    pub(super) fn ping_everybody(&mut self, now: Instant) {
        let linked: Vec<Seat> = self.lanes.keys().copied().collect();
        for seat in linked {
            self.liveness.stamped(seat, now);
            self.say_ping(seat, now);
        }
    }

    /// Nobody listens at a member's address. Returns what is silent for that.
    pub(crate) fn refused(&mut self, member: MemberId, now: Instant) -> Vec<Seat> {
        self.port_closed.insert(member);
        self.settle_view();
        self.liveness.refused(member, now)
    }

    /// A frame came. Whether its sender was silent.
    pub(crate) fn hear(&mut self, seat: Seat, now: Instant) -> bool {
        self.port_closed.remove(&seat.member);
        let was_deaf = self.liveness.is_deaf();
        let heard = self.liveness.heard(seat, now);
        if was_deaf {
            self.ping_everybody(now);
        }
        heard.was_silent
    }

    /// A stamp of ours came back, given in this session: what was said before it has been heard.
    pub(crate) fn echoed(&mut self, seat: Seat, session: u64, echo: u64, now: Instant) {
        let echo = Instant::from_nanos(echo);
        self.liveness.echoed(seat, echo, now);
        self.note_echo(seat, now);
        self.heard_releases(seat, session, echo, now);
    }

    /// What time says of the others. `stalled`: we have not run for a while.
    pub(crate) fn expire(&mut self, stalled: bool, now: Instant) -> Expired {
        self.liveness.expire(stalled, now)
    }

    /// Asks again whose time ran out while we stood still.
    pub(crate) fn ask_again(&mut self, seats: Vec<Seat>, now: Instant) {
        for seat in seats {
            self.say_ping(seat, now);
        }
    }

    /// Pings every linked shard that nothing was asked of for a while, so that silence is known
    /// before a phone asks (PROTOCOL.md hole 22); not while this member has `nothing` to lose. The
    /// rate is capped, so the pause grows with the number of members.
    pub(crate) fn keep_warm(&mut self, nothing: bool, now: Instant) {
        let linked: Vec<Seat> = self.linked().collect();
        let seats = u32::try_from(linked.len()).unwrap_or(u32::MAX);
        let every = self
            .policy
            .silence
            .max(Duration::from_secs(1) * seats / PINGS_PER_SECOND);
        if !nothing || self.releases_due() > 0 {
            for seat in linked {
                let fresh = self
                    .liveness
                    .pinged(seat)
                    .is_some_and(|at| now.since(at) < every / 2);
                if !fresh {
                    self.ping(seat, now);
                }
            }
        }
        self.settle_view();
        self.arm(now + every, Wake::Pings);
    }
}
