//! The owner's side of one call: what it tells, who must have it first, who holds copies.
//!
//! PROTOCOL.md rules 6, 7, 14, 17, 20 and 23 are kept here. An [`Owned`] borrows the ground and
//! nothing else: it knows no other call, and how a call comes to be owned here, or ceases to be, is
//! for `yields` and `claim` to say.
//!
//! | file | what |
//! |---|---|
//! | here | the call: born, taken over, changed, ended |
//! | `aside` | what it has only while copies move, or somebody claims it |
//! | `need` | who must have a version before an output that tells of it may leave |
//! | `gate` | outputs that wait for that |
//! | `repair` | who holds copies, and the change from one list to another |
//! | `named` | names: what others know of them, where they belong, when they end |
//! | `rest` | calls that nobody else need hear of |
//! | `yields` | acks, refusals, and losing a call to a higher ballot |
//! | `door` | what the shard asks of an owner |

mod aside;
mod door;
mod gate;
mod named;
mod need;
mod repair;
mod rest;
mod yields;

use bytes::Bytes;
use smallvec::SmallVec;

use self::aside::{Affairs, Aside};
use self::gate::Gate;
use super::calls::Calls;
use super::effect::Effect;
use super::entry::{Brought, Queue};
use super::ground::release::ENDED;
use super::ground::{Ground, Wake};
use super::sabotage::Break;
use super::work::Work;
use crate::wire::{Ending, Frame, Invite, Members, Record};
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::limits::{CSEQ_LEASE, T1_X64};
use callring_base::time::{Duration, Instant, millis};

/// An invitation stands for this long; a claim that comes later is refused.
const INVITED_FOR: Duration = Duration::from_secs(2);

/// A handover waits at most this long for the call's open requests and tasks.
const BUSY_WAIT: Duration = Duration::from_secs(2);

/// Names that begin to be owned here are looked at after this, whether they live.
const FADE: Duration = Duration::from_secs(30);

/// Where an owned call stands with its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Born here and not worth a copy yet.
    Early,
    /// Claimed: nothing leaves before all live listed members have the new ballot (rule 14).
    Activating,
    /// Running.
    Active,
}

/// A call owned here.
#[derive(Debug)]
pub(super) struct Owned<H> {
    record: Record,
    /// When `record.state` was written.
    at: Instant,
    stage: Stage,
    /// It is worth a copy, and nobody is there to hold one: it stays [`Stage::Early`] until then.
    unshared: bool,
    /// The call has an open request or task, which a successor would repeat.
    busy: bool,
    /// Latest version of this ballot that each member acknowledged, and our stamp that it echoed.
    acked: SmallVec<[(MemberId, Version, Instant); 2]>,
    /// Everything up to here may be told.
    committed: Version,
    gate: Gate<H>,
    aside: Aside,
    /// When something was told last.
    told_at: Instant,
    ended_at: Option<Instant>,
}

/// What the owner's side may touch: the ground and the calls.
#[derive(Debug)]
pub(super) struct Handler<'a, H> {
    pub(super) ground: &'a mut Ground<H>,
    pub(super) calls: &'a mut Calls<H>,
}

/// What a claimant has won.
#[derive(Debug)]
pub(super) struct Won {
    /// Of the new ballot. It lists those of before as old (rule 14).
    pub(super) record: Record,
    /// Whoever else may have a copy.
    pub(super) stray: Members,
    /// The owner of before, if it is silent.
    pub(super) taken_from: Option<MemberId>,
    /// What was brought meanwhile.
    pub(super) queue: Queue,
}

impl<H> Owned<H> {
    fn new(record: Record, stage: Stage, now: Instant) -> Self {
        Self {
            record,
            at: now,
            stage,
            unshared: false,
            busy: false,
            acked: SmallVec::new(),
            committed: 0,
            gate: Gate::default(),
            aside: Aside::default(),
            told_at: now,
            ended_at: None,
        }
    }

    /// A call is born here. It has no copies until it changes.
    fn born(key: CallId, ballot: Ballot, now: Instant) -> Self {
        let record = Record {
            key,
            ballot,
            version: 0,
            members: Members::new(),
            old: Members::new(),
            lease: CSEQ_LEASE,
            end: Ending::No,
            degraded: false,
            age_ms: 0,
            state: Bytes::new(),
        };
        Self::new(record, Stage::Early, now)
    }

    /// A claim was won.
    pub(super) fn won(won: Won, now: Instant) -> Self {
        let affairs = Affairs {
            change: Some(won.record.version + 1),
            stray: won.stray,
            taken_from: won.taken_from,
            queue: won.queue,
            ..Affairs::default()
        };
        Self {
            aside: affairs.into(),
            ..Self::new(won.record, Stage::Activating, now)
        }
    }

    /// The first record of a new ballot goes to old and new members before anything else.
    pub(super) fn begin(&mut self, ground: &mut Ground<H>, now: Instant) {
        self.bump(ground, now);
        self.advance(ground, now);
    }

    // ---- what others may know of it -------------------------------------------------------

    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    /// The record with its age brought up to date (rule 24).
    pub(super) fn aged(&self, now: Instant) -> Record {
        Record {
            age_ms: self.age_ms(now),
            ..self.record.clone()
        }
    }

    /// Milliseconds since its state was written.
    pub(super) fn age_ms(&self, now: Instant) -> u32 {
        let written = self.record.age_ms;
        written.saturating_add(millis(now.since(self.at)))
    }

    /// Born here and not worth a copy yet.
    pub(super) fn is_early(&self) -> bool {
        self.stage == Stage::Early
    }

    /// It has copies, if it can, and speaks.
    pub(super) fn is_active(&self) -> bool {
        self.stage == Stage::Active
    }

    /// It speaks, or could.
    pub(super) fn is_running(&self) -> bool {
        self.stage != Stage::Activating
    }

    /// Whether nothing of the call is under way: it costs nobody anything to move it now.
    pub(super) fn is_at_rest(&self) -> bool {
        self.stage == Stage::Active
            && self.gate.is_empty()
            && self.record.old.is_empty()
            && self.committed >= self.record.version
    }

    /// Up to where it may be told.
    pub(super) fn committed(&self) -> Version {
        self.committed
    }

    /// How many outputs are held.
    pub(super) fn held(&self) -> usize {
        self.gate.len()
    }

    /// The latest version that a member has acknowledged.
    pub(super) fn acked(&self, member: MemberId) -> Option<Version> {
        self.acked_at(member).map(|(version, _)| version)
    }

    /// Whether a member has acknowledged the present version.
    pub(super) fn is_known_to(&self, member: MemberId) -> bool {
        self.acked(member) == Some(self.record.version)
    }

    #[cfg(test)]
    pub(super) fn is_changing(&self) -> bool {
        self.aside.change.is_some()
    }

    // ---- what happens to it ---------------------------------------------------------------

    /// The call's state changed to `state`. Outputs held from now on wait for this version.
    fn change(&mut self, ground: &mut Ground<H>, state: Bytes, end: Ending, now: Instant) {
        self.keep_state(state, now);
        if end != Ending::No {
            self.ended_at.get_or_insert(now);
        }
        self.record.end = self.record.end.max(end);
        let key = self.record.key;
        self.share(ground);
        if end != Ending::No {
            let early = ground.breaks(Break::PurgeEarly);
            let after = if early { T1_X64 / 32 } else { T1_X64 };
            ground.wake_at(now + after, Wake::Purge(key));
        }
        let may_linger = end == Ending::No && self.is_at_rest();
        self.tell_all(ground, may_linger, now);
        self.advance(ground, now);
    }

    /// A new version: it goes to everybody listed, at once.
    fn bump(&mut self, ground: &mut Ground<H>, now: Instant) {
        self.tell_all(ground, false, now);
    }

    /// The same, if it need not be at once.
    fn tell_all(&mut self, ground: &mut Ground<H>, may_linger: bool, now: Instant) {
        let key = self.record.key;
        self.record.version += 1;
        let listed: Members = self.record.listed().collect();
        let present = listed.iter().filter(|one| !ground.is_absent(**one, key));
        self.record.degraded = present.count() + 1 < ground.policy().copies;
        for member in listed {
            ground.replicate(member, key, may_linger, now);
        }
    }

    /// Looks again at what may leave, and at what follows from being committed.
    pub(super) fn advance(&mut self, ground: &mut Ground<H>, now: Instant) {
        if self.stage == Stage::Early {
            let alone = self.unshared && ground.policy().copies > 1;
            return self.release(ground, 0, alone, now);
        }
        if self.lacks_a_present_member(ground) {
            self.repair(ground, now);
        }
        // Each further turn has ended a change of replicas, and another begins only for somebody
        // who is there and not listed.
        while self.tell(ground, now) && self.finish_change(ground, now) {
            self.repair(ground, now);
        }
    }

    /// Something was brought for it while it may not speak. Whether there was room.
    pub(super) fn keep(&mut self, brought: Brought) -> bool {
        self.aside.queue.push(brought)
    }

    /// Rule 14: the new ballot stands with all live listed members; now it may speak.
    fn activated(&mut self, ground: &mut Ground<H>, now: Instant) {
        let key = self.record.key;
        self.stage = Stage::Active;
        let asked = self.aside.queue.oldest();
        let floor = self.record.lease.saturating_sub(CSEQ_LEASE);
        let mut record = Box::new(self.aged(now));
        if record.has_ended() {
            self.ended_at = Some(now);
            ground.wake_at(now + T1_X64, Wake::Purge(key));
        }
        let taken_from = self.aside.taken_from.take();
        if let Some(owner) = taken_from.filter(|owner| *owner != MemberId::DARK) {
            ground.note_taken(owner, now);
        }
        if key.is_name() {
            ground.arm(now + FADE, Wake::Fade);
        }
        ground.then(Work::Heir(key));
        if ground.breaks(Break::TimersRestart) {
            record.age_ms = 0;
        }
        let no_floor = ground.breaks(Break::NoLeaseFloor);
        ground.effect(Effect::Activated {
            key,
            record,
            cseq_floor: if no_floor { 0 } else { floor },
            asked,
            taken_from,
        });
        for brought in self.aside.queue.take() {
            let message = brought.message;
            ground.effect(Effect::Deliver { key, message });
        }
    }

    /// [`Break::ResumeFenced`]: it goes on as if nobody had fenced us off.
    pub(super) fn resume_fenced(&mut self, ground: &mut Ground<H>, now: Instant) {
        self.committed = self.record.version;
        self.activated(ground, now);
        self.advance(ground, now);
    }

    /// This member has another name now, and nobody has been told of the call: it goes on.
    pub(super) fn rename(&mut self, me: MemberId) {
        self.record.ballot.owner = me;
    }

    /// Rule 20: the end of an ended call, once everybody has it and nobody can ask any more.
    /// Returns up to where it is over; none if it is not time.
    pub(super) fn purge(
        &mut self,
        ground: &mut Ground<H>,
        now: Instant,
    ) -> Option<(Ballot, Version)> {
        // Whoever has put it off has seen to the next look.
        let ended_at = self.ended_at.filter(|at| *at <= now)?;
        let key = self.record.key;
        let everybody = self
            .record
            .listed()
            .all(|member| ground.view().is_gone(member) || self.is_known_to(member));
        let due = now.since(ended_at) >= T1_X64 && everybody;
        if !due && !ground.breaks(Break::PurgeEarly) {
            ground.wake_at(now + T1_X64 / 8, Wake::Purge(key));
            return None;
        }
        if self.record.end == Ending::ByPhone {
            let holders = self.record.listed().chain(self.aside.stray.iter().copied());
            ground.keep_end(key, holders, now);
        }
        let mark = (self.record.ballot, ENDED);
        for member in self.record.listed() {
            ground.release_copy(member, key, mark, now);
        }
        ground.held = ground.held.saturating_sub(self.gate.len());
        ground.effect(Effect::Yielded { key });
        Some(mark)
    }

    // ---- invitations (rule 16) ------------------------------------------------------------

    pub(super) fn is_busy(&self) -> bool {
        self.busy
    }

    /// Whether the call is idle, or a handover has waited long enough for that.
    pub(super) fn may_hand_over(&mut self, now: Instant) -> bool {
        !self.busy || now.since(*self.aside.handover_since.get_or_insert(now)) >= BUSY_WAIT
    }

    /// Asks `heir` to claim the call.
    pub(super) fn invite(&mut self, ground: &mut Ground<H>, heir: MemberId, now: Instant) {
        self.aside.invited = Some((heir, now));
        let key = self.record.key;
        let invite = Invite {
            key,
            ballot: self.record.ballot,
            version: self.record.version,
        };
        ground.stats.invited += 1;
        ground.send(heir, key, Frame::Invite(invite));
    }

    /// An invitation counts no longer.
    pub(super) fn take_invitation_back(&mut self) {
        if self.aside.invited.is_some() {
            self.aside.invited = None;
        }
    }

    /// Rule 11: whether a claim of `claimant` is one that we have asked for.
    pub(super) fn has_invited(&self, claimant: MemberId, now: Instant) -> bool {
        self.aside
            .invited
            .is_some_and(|(heir, at)| heir == claimant && now.since(at) < INVITED_FOR)
    }

    // ---- claims made in vain --------------------------------------------------------------

    /// A member that claims our call in vain takes no record of ours any more (rule 4). It may be
    /// that the claim is old news, and we are the ones to hear something soon.
    pub(super) fn claimed_in_vain(
        &mut self,
        ground: &mut Ground<H>,
        from: MemberId,
        ballot: Ballot,
        now: Instant,
    ) {
        let key = self.record.key;
        let listed = self.record.lists(from);
        let settled = self.stage == Stage::Active && self.record.old.is_empty();
        if ballot > self.record.ballot {
            // Whoever claims again and again does not put it off.
            let until = now + ground.orphan_after();
            let (before, first) = self.aside.contested.unwrap_or((ballot, until));
            self.aside.contested = Some((before.max(ballot), first));
            ground.wake_at(until, Wake::Key(key));
        }
        // It holds a copy that nobody meant it to keep: it missed our coming.
        if !listed && !settled && !self.aside.stray.contains(&from) {
            self.aside.stray.push(from);
        }
        if !listed && settled {
            ground.release_copy(from, key, self.record.rank(), now);
        }
    }

    /// Rule 15, beforehand: the ballot of a claim made in vain that we can rise above now, for
    /// nothing waits for the call.
    pub(super) fn to_outbid(&self, now: Instant) -> Option<Ballot> {
        let (ballot, until) = self.aside.contested?;
        let quiet = self.is_at_rest() && self.told_at < now;
        (now >= until && quiet && ballot > self.record.ballot).then_some(ballot)
    }
}
