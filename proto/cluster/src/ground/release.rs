//! Releases: telling members that their copies may go, until they have heard it.
//!
//! PROTOCOL.md rules 17, 18 and 20. A release that is lost leaves a copy that nobody updates; when
//! everybody it names is gone it would be claimed, and an ended call would rise. So a release is
//! said in every session until a later stamp of ours comes back: lanes keep their order.

use std::collections::{BTreeMap, BTreeSet};

use super::Ground;
use super::liveness::Seat;
use crate::view::{MemberInfo, MemberState};
use crate::wire::{Frame, Record, Release};
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::time::Instant;

/// The version that a purged end is released up to: nothing of its ballot comes after it, and
/// whoever meets the mark knows that the call is over.
pub(crate) const ENDED: Version = Version::MAX;

/// Releases that one shard of a member is told before it has heard the first of them. A member may
/// come back to find a hundred thousand: more than a link takes at once.
const UNHEARD_MAX: usize = 1_024;

/// Up to where a copy may go.
type Mark = (Ballot, Version);

/// What one shard of a member is to hear.
#[derive(Debug, Default)]
struct Due {
    /// Not said in the present session.
    unsaid: BTreeMap<CallId, Mark>,
    /// Said in this session, and when.
    said: BTreeMap<CallId, (Mark, Instant)>,
    session: u64,
}

impl Due {
    fn is_empty(&self) -> bool {
        self.unsaid.is_empty() && self.said.is_empty()
    }

    /// Everything is due again.
    fn begin_again(&mut self) {
        let said = std::mem::take(&mut self.said).into_iter();
        for (key, (mark, _)) in said {
            self.unsaid.entry(key).or_insert(mark);
        }
    }

    /// The next one to be said in `session`.
    fn next(&mut self, session: u64, now: Instant) -> Option<(CallId, Mark)> {
        if self.session != session {
            self.begin_again();
            self.session = session;
        }
        if self.said.len() >= UNHEARD_MAX {
            return None;
        }
        let (key, mark) = self.unsaid.pop_first()?;
        self.said.insert(key, (mark, now));
        Some((key, mark))
    }
}

/// Releases that have not been heard for sure.
#[derive(Debug, Default)]
pub(super) struct Releases(BTreeMap<Seat, Due>);

impl Releases {
    /// A member is gone, and its copies with it, unless it lives on under a new name.
    pub(super) fn forget(&mut self, member: MemberId, later: Option<MemberId>) {
        let of_member = |seat: &Seat| seat.member == member;
        let gone: Vec<Seat> = self.0.keys().copied().filter(of_member).collect();
        for seat in gone {
            let mut due = self.0.remove(&seat).unwrap_or_default();
            let Some(member) = later else { continue };
            due.begin_again();
            let known = self.0.entry(Seat { member, ..seat }).or_default();
            for (key, mark) in due.unsaid {
                if !known.said.contains_key(&key) {
                    known.unsaid.entry(key).or_insert(mark);
                }
            }
        }
    }

    /// The members that have not confirmed a release of `key`.
    pub(super) fn awaiting(&self, key: CallId) -> impl Iterator<Item = MemberId> + '_ {
        let has = move |due: &Due| due.unsaid.contains_key(&key) || due.said.contains_key(&key);
        let seats = self.0.iter().filter(move |(_, due)| has(due));
        seats.map(|(seat, _)| seat.member)
    }

    /// Everything said in this session before `echo` has been heard.
    fn echoed(&mut self, seat: Seat, session: u64, echo: Instant) {
        let Some(due) = self.0.get_mut(&seat) else {
            return;
        };
        if due.session == session {
            due.said.retain(|_, (_, at)| *at >= echo);
        }
        if due.is_empty() {
            self.0.remove(&seat);
        }
    }
}

impl<H> Ground<H> {
    /// `member` may drop its copy of `key`, up to this position.
    pub(crate) fn release_copy(&mut self, member: MemberId, key: CallId, mark: Mark, now: Instant) {
        // Who is declared down may go on under a new name, with its copy: it is told then.
        let member = self.life_of(member).unwrap_or(member);
        if member == self.me || !self.may_come_back(member) {
            return;
        }
        let seat = self.seat(member, key);
        let due = self.releases.0.entry(seat).or_default();
        due.said.remove(&key);
        due.unsaid.insert(key, mark);
        self.say_releases(seat, now);
    }

    /// The member, or the life that its node goes on in: that one may have kept what the former
    /// had.
    pub(crate) fn life_of(&self, member: MemberId) -> Option<MemberId> {
        if !self.view.is_gone(member) {
            return Some(member);
        }
        let known = self.view.node(member.node)?;
        (known.state.is_live() && known.id != member).then_some(known.id)
    }

    /// Whether a member is there, or was given up and may be there nevertheless.
    fn may_come_back(&self, member: MemberId) -> bool {
        let known = self.view.node(member.node);
        let down = |known: &MemberInfo| known.id == member && known.state == MemberState::Down;
        !self.view.is_gone(member) || known.is_some_and(down)
    }

    /// Whether a member that is gone, or a later life of its node, may have the copies it had.
    pub(crate) fn may_hold_on(&self, member: MemberId) -> bool {
        self.life_of(member).is_some() || self.may_come_back(member)
    }

    /// The view has changed: what is due to members that are gone is due to their later lives.
    pub(crate) fn releases_in_view(&mut self, now: Instant) {
        let members = self.releases.0.keys().map(|seat| seat.member);
        let unknown = |member: &MemberId| self.view.node(member.node).is_none();
        let lost = |member: &MemberId| self.view.is_gone(*member) || unknown(member);
        let members: BTreeSet<MemberId> = members.filter(lost).collect();
        for member in members {
            let unknown = self.view.node(member.node).is_none();
            let later = self.life_of(member).filter(|later| *later != member);
            if later.is_none() && !unknown && self.may_come_back(member) {
                continue;
            }
            self.releases.forget(member, later);
            let of_later = |seat: &&Seat| Some(seat.member) == later;
            let seats: Vec<Seat> = self.releases.0.keys().filter(of_later).copied().collect();
            for seat in seats {
                self.say_releases(seat, now);
            }
        }
    }

    /// How many members have yet to hear a release, and can.
    pub(crate) fn releases_due(&self) -> usize {
        let members = self.releases.0.keys();
        members
            .filter(|seat| !self.view.is_gone(seat.member))
            .count()
    }

    /// What we owned goes on above us, by somebody who had not heard of all that we listed: they
    /// hold copies that nobody else knows of.
    pub(crate) fn release_followers(&mut self, former: &Record, now: Instant) {
        if former.ballot.owner.node != self.me.node {
            return;
        }
        for member in former.listed() {
            self.release_copy(member, former.key, former.rank(), now);
        }
    }

    /// Says what has not been said in the present session, as much as may be on its way.
    pub(super) fn say_releases(&mut self, seat: Seat, now: Instant) {
        let (Some(lane), Some(due)) = (self.lanes.get_mut(&seat), self.releases.0.get_mut(&seat))
        else {
            return;
        };
        let Some(session) = lane.session() else {
            return;
        };
        while let Some((key, (ballot, version))) = due.next(session, now) {
            lane.say(Frame::Release(Release {
                key,
                ballot,
                version,
            }));
        }
    }

    /// What was said in this session before `echo` has been heard: there is room for more.
    pub(super) fn heard_releases(&mut self, seat: Seat, session: u64, echo: Instant, now: Instant) {
        self.releases.echoed(seat, session, echo);
        self.say_releases(seat, now);
    }
}
