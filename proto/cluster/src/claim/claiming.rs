//! One claim of ours that is not decided: whom it asks, what they have said, and what follows from
//! that.
//!
//! PROTOCOL.md rules 10, 12, 13 and 14 are kept here.

use smallvec::SmallVec;

use crate::entry::{Brought, Copy, Queue};
use crate::ground::release::ENDED;
use crate::ground::{Ground, Wake};
use crate::owner::Won;
use crate::sabotage::Break;
use crate::wire::{Claim, Frame, Members, PromiseRecord, Record};
use callring_base::ids::{Ballot, MemberId, Version};
use callring_base::limits::CSEQ_LEASE;
use callring_base::time::{Duration, Instant};

/// A claim is repeated to those that have not answered after this long: an answer may be lost.
const REPEAT: Duration = Duration::from_millis(100);
/// The pause is that much longer for each so many calls that wait for members: answers are late
/// then, not lost, and repetitions would make them later still.
const REPEATS_MAX: usize = 256;
/// An invitation of an owner that has not promised for this long is void.
const INVITATION: Duration = Duration::from_millis(500);
/// A claim that could not be decided for this long is given up; whoever needs the call asks again.
const GIVE_UP: Duration = Duration::from_secs(4);

/// A claim of ours that is not decided.
#[derive(Debug)]
pub(crate) struct Claiming {
    ballot: Ballot,
    /// What lay here when the claim began; it lies here again if the claim fails.
    copy: Copy,
    /// The highest record heard of.
    best: Copy,
    asked: Members,
    again_at: Instant,
    granted: Members,
    /// Granted without a record, for copies up to this position were released (rule 13).
    lapsed: SmallVec<[(MemberId, (Ballot, Version)); 2]>,
    /// Granted with a record.
    holders: Members,
    /// Ask everybody: a ballot above our copy's is known, and whoever has its record may be
    /// anywhere.
    wide: bool,
    /// The owner that asked us to: it promises first, then the others are asked (rule 16).
    invited_by: Option<MemberId>,
    queue: Queue,
    since: Instant,
}

/// How a claim stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// Somebody's word is waited for.
    Open,
    /// Everybody that must have promised has.
    Won,
    /// It has come to nothing; whoever has this ballot owns the call.
    Lost(Ballot),
    /// Copies up to there were let go of, and ours is one.
    Obsolete((Ballot, Version)),
    /// A call of this key has been up to this epoch, and is no more: the next is born above it.
    Spent(u32),
}

impl Claiming {
    pub(super) fn new(
        copy: Copy,
        ballot: Ballot,
        wide: bool,
        (queue, invited_by): (Queue, Option<MemberId>),
        now: Instant,
    ) -> Self {
        Self {
            ballot,
            best: copy.clone(),
            copy,
            asked: Members::new(),
            again_at: now + REPEAT,
            granted: Members::new(),
            lapsed: SmallVec::new(),
            holders: Members::new(),
            wide,
            invited_by,
            queue,
            since: now,
        }
    }

    pub(crate) fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// What lay here when the claim began, or has come from the owner that invited us.
    pub(crate) fn copy(&self) -> &Copy {
        &self.copy
    }

    /// The highest record heard of.
    pub(crate) fn best(&self) -> &Record {
        &self.best.record
    }

    /// Whether the owner that asked us to claim has not promised yet. It goes on until then.
    pub(crate) fn is_invited(&self) -> bool {
        self.invited_by.is_some()
    }

    /// Something was brought for the call. Whether there was room.
    pub(crate) fn keep(&mut self, brought: Brought) -> bool {
        self.queue.push(brought)
    }

    /// A record of the owner that invited us: it is stored as by any replica.
    pub(crate) fn renew(&mut self, record: Record, now: Instant) {
        if record.rank() > self.copy.record.rank() {
            self.copy = Copy { record, at: now };
            self.best = self.copy.clone();
        }
    }

    /// [`Break::ResumeFenced`]: it is to go on at the ballot of its copy.
    pub(super) fn resume(&mut self) {
        self.ballot = self.copy.record.ballot;
    }

    /// Sends the claim to everybody it concerns and has not been asked; to all that have not
    /// granted, if `again`.
    pub(super) fn ask<H>(&mut self, ground: &mut Ground<H>, again: bool, now: Instant) {
        let (key, ballot) = (self.copy.record.key, self.ballot);
        let mut whom: Members = self.best.record.listed().collect();
        // As many again as there are copies: a replacement lies behind those that were silent then.
        let mut reach = ground.policy().copies * 2;
        if ground.breaks(Break::AskTheRing) {
            whom.clear();
            reach = ground.policy().copies;
        }
        whom.extend(self.owner());
        whom.extend(ground.view().holders(key.position, reach));
        whom.extend(ground.previous().holders(key.position, reach));
        whom.extend(ground.unplaced(key));
        if self.wide {
            whom.extend(ground.view().live().map(|info| info.id));
        }
        whom.sort_unstable();
        whom.dedup();
        whom.retain(|member| *member != ground.me() && !ground.view().is_gone(*member));
        // Rule 16: until the owner has promised, nobody else would.
        let inviter = self.invited_by;
        whom.retain(|member| inviter.is_none_or(|inviter| *member == inviter));
        whom.retain(|member| {
            let asked = self.asked.contains(member);
            !asked || (again && !self.granted.contains(member))
        });
        for member in whom {
            ground.ask_life(member, key, now);
            ground.send(member, key, Frame::Claim(Claim { key, ballot }));
            if !self.asked.contains(&member) {
                self.asked.push(member);
            }
        }
        let pauses = u32::try_from(ground.under_way() / REPEATS_MAX + 1).unwrap_or(u32::MAX);
        self.again_at = now + (REPEAT * pauses).min(GIVE_UP);
        ground.wake_at(self.again_at, Wake::Key(key));
    }

    /// Who owns it, as far as is known: a name may be nobody's.
    fn owner(&self) -> Option<MemberId> {
        let best = &self.best.record;
        (!best.is_nothing()).then_some(best.ballot.owner)
    }

    /// Somebody promises.
    pub(super) fn grant<H>(
        &mut self,
        ground: &mut Ground<H>,
        from: MemberId,
        record: PromiseRecord,
        now: Instant,
    ) {
        if !self.granted.contains(&from) {
            self.granted.push(from);
        }
        match record {
            PromiseRecord::Known(record) => {
                self.holders.push(from);
                let best = &self.best.record;
                // Rule 31: a stored record no longer names its owner, so its version decides.
                let is_stored = [record.ballot.owner, best.ballot.owner].contains(&MemberId::DARK);
                let newer = if is_stored && record.ballot.epoch == best.ballot.epoch {
                    record.version > best.version
                } else {
                    ground.is_newer(record.rank(), best.rank())
                };
                let other = Copy { record, at: now };
                if self.copy.record.key.is_name() {
                    // NAMES.md N3: all that is promised together.
                    let state = ground.join_copies(&self.best, &other, now);
                    let higher = if newer { &other } else { &self.best };
                    self.best = higher.clone().with(state, now);
                } else if newer {
                    self.best = other;
                }
                if newer {
                    self.ask(ground, false, now);
                }
            }
            PromiseRecord::Released { ballot, version } => {
                self.lapsed.push((from, (ballot, version)));
            }
            PromiseRecord::Unknown => {}
        }
    }

    /// Rule 16: the owner that invited us has promised; now the others are to be asked. Whether it
    /// was that one.
    pub(super) fn keep_invitation(&mut self, from: MemberId) -> bool {
        let kept = self.invited_by == Some(from);
        if kept {
            self.invited_by = None;
        }
        kept
    }

    /// Rule 12: looks whether everybody that must have promised has.
    pub(super) fn look<H>(&mut self, ground: &mut Ground<H>, now: Instant) -> Standing {
        let (key, since) = (self.copy.record.key, self.since);
        let best = self.best.record.ballot;
        if best.epoch >= self.ballot.epoch {
            return Standing::Lost(best);
        }
        if let Some(mark) = self.lapsed_at()
            && !ground.breaks(Break::ClaimObsolete)
        {
            return Standing::Obsolete(mark);
        }
        let must = self.missing(ground);
        let granted = !self.granted.is_empty();
        let first = ground.breaks(Break::FirstPromiseWins) && granted;
        let all = must.is_empty() && (granted || ground.is_answered_since(since, key, now));
        if all && self.best.record.is_nothing() && !key.is_name() {
            return self.birth(ground);
        }
        if first || all {
            return Standing::Won;
        }
        // Such an owner has gone on by itself, or it is silent, and then a claim of the ordinary
        // kind will do.
        let void = self.is_invited() && now.since(since) >= INVITATION;
        if void || now.since(since) >= GIVE_UP {
            return Standing::Lost(self.copy.record.ballot);
        }
        for member in must {
            ground.watch(member, key);
        }
        if now >= self.again_at {
            self.ask(ground, true, now);
        }
        Standing::Open
    }

    /// Rule 30: nobody who is heard has the call that was ordered.
    fn birth<H>(&self, ground: &Ground<H>) -> Standing {
        let spent = self
            .lapsed
            .iter()
            .map(|(_, (ballot, _))| ballot.epoch)
            .max();
        match spent.filter(|epoch| *epoch >= self.ballot.epoch) {
            Some(epoch) => Standing::Spent(epoch),
            None if ground.holds_majority(self.best.record.key) => Standing::Won,
            None => Standing::Lost(Ballot::default()),
        }
    }

    /// Rule 13: a copy whose listed holder had it released is obsolete, and so is one of a call
    /// whose end somebody has purged.
    fn lapsed_at(&self) -> Option<(Ballot, Version)> {
        let best = &self.best.record;
        if best.key.is_name() || best.is_nothing() {
            return None; // NAMES.md N6, rule 30
        }
        let lapsed = self.lapsed.iter().find(|(member, mark)| {
            let named = best.members.contains(member) || best.ballot.owner == *member;
            let purged = mark.1 == ENDED && mark.0 >= best.ballot;
            // Rule 31: the holders of the later versions may have lost them.
            let is_stored = best.ballot.owner == MemberId::DARK;
            (named && !is_stored && *mark >= best.rank()) || purged
        });
        lapsed.map(|(_, mark)| *mark)
    }

    /// Whose promise is missing. Everybody asked, not only everybody listed: a copy left behind by
    /// changes it has not heard of lists the wrong members, and only the ring leads to the right
    /// ones.
    fn missing<H>(&self, ground: &Ground<H>) -> Members {
        let best = &self.best.record;
        let of_ring = ground.breaks(Break::AskTheRing);
        best.listed()
            .filter(|_| !of_ring)
            .chain(self.owner())
            .chain(self.asked.iter().copied())
            .filter(|member| *member != ground.me() && !self.granted.contains(member))
            .filter(|member| !ground.is_absent(*member, best.key))
            .collect()
    }

    /// The call is ours. Rule 14: its first record names those of before as old.
    pub(super) fn win<H>(self, ground: &Ground<H>, now: Instant) -> Won {
        let owner = self.owner();
        let granted = owner.is_none_or(|owner| self.granted.contains(&owner));
        let mut best = self.best.aged(now);
        let me = ground.me();
        if best.is_nothing() && best.key.is_name() {
            // NAMES.md N2: no version of this member's comes twice.
            best.version = now.as_nanos();
        } else if best.key.is_name() && !granted {
            (best.state, best.age_ms) = (ground.inherit(&self.best, now), 0);
        }
        let listed: Members = best.listed().filter(|member| *member != me).collect();
        let members = ground.propose(best.key, &listed);
        // A later life of one that is gone may have kept its copy.
        let (gone, old): (Members, Members) = listed
            .into_iter()
            .partition(|old| ground.view().is_gone(*old));
        let mut stray = self.holders;
        stray.extend(gone);
        stray.extend(owner);
        if !self.copy.is_nothing() {
            stray.push(self.copy.record.ballot.owner);
        }
        stray.retain(|one| *one != MemberId::DARK);
        let silent = owner.filter(|owner| *owner != me && !granted);
        Won {
            record: Record {
                ballot: self.ballot,
                members,
                old,
                lease: best.lease.saturating_add(CSEQ_LEASE),
                ..best
            },
            stray,
            taken_from: silent,
            queue: self.queue,
        }
    }

    /// The claim is off: what lay here, and what was brought meanwhile.
    pub(super) fn give_up(mut self) -> (Copy, Vec<Brought>) {
        let queue = self.queue.take();
        (self.copy, queue)
    }
}
