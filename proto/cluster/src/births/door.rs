//! What the shard asks of births.

use super::seek::of;
use super::{Handler, place};
use crate::Cluster;
#[cfg(doc)]
use crate::effect::Effect;
use crate::policy::MergedPolicy;
use crate::view::{MemberInfo, Role};
use crate::wire::{Birth, Frame, Message, Outcome, Submit};
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

impl<H> Cluster<H> {
    pub(crate) fn births(&mut self) -> Handler<'_, H> {
        Handler {
            ground: &mut self.ground,
            births: &mut self.births,
        }
    }

    // ---- births here ----------------------------------------------------------------------

    /// A call was born here. [`Effect::Judged`] will say whether it stands; until then nothing that
    /// carries its tag may leave.
    pub fn post_birth(&mut self, birth: Birth, now: Instant) {
        self.births().post_birth(birth, now);
        self.settle(now);
    }

    /// How far the INVITE's transaction of a call that we own has come.
    pub fn settle_birth(&mut self, key: CallId, outcome: Outcome, now: Instant) {
        self.births().settle_birth(key, outcome, now);
        self.settle(now);
    }

    // ---- notices --------------------------------------------------------------------------

    /// Whether a notice at `position` would lie with another member.
    #[must_use]
    pub fn has_other_holders(&self, position: u64) -> bool {
        let holders = self
            .ground
            .view()
            .holders(position, self.ground.policy().copies);
        holders.iter().any(|member| *member != self.ground.me())
    }

    /// Whose a transaction is, by the notices that lie here.
    #[must_use]
    pub fn birth_of(&self, transaction: u128) -> Option<(CallId, MemberId)> {
        self.births.birth_of(transaction)
    }

    /// Notices that lie here.
    #[must_use]
    pub fn births_held(&self) -> u64 {
        self.births.register.len() as u64
    }

    /// Whether the same request by another way is being served here (RFC 3261 8.2.2.2).
    #[must_use]
    pub fn is_merged_here(&self, birth: &Birth) -> bool {
        let rival = self.births.register.rival(birth);
        self.ground.policy().merged == MergedPolicy::Reject
            && rival.is_some_and(|rival| {
                rival.owner.member == self.ground.me() && rival.outcome != Some(Outcome::Refused)
            })
    }

    // ---- requests that others serve -------------------------------------------------------

    /// The member that serves a new call at `position`; none if nobody takes such calls.
    #[must_use]
    pub fn place(&self, position: u64, wanted: place::Wanted<'_>) -> Option<MemberId> {
        place::place(&self.ground, position, wanted)
    }

    /// Whether this member, which drains, serves what it can't place: others take calls, and none
    /// of them can be given this one (in version 1 there is no word for it).
    #[must_use]
    pub fn must_serve(&self) -> bool {
        let (view, me) = (self.ground.view(), self.ground.me());
        let drains = view
            .member(me)
            .is_some_and(|info| info.meta.role == Role::Member);
        let mut others = view.live().filter(|info| info.id != me);
        drains && others.any(MemberInfo::takes_calls)
    }

    /// Gives a request to a member that is to serve it, and keeps it with the label it wants.
    pub fn submit(
        &mut self,
        transaction: u128,
        wish: (u64, Option<Box<str>>),
        to: MemberId,
        submit: Submit,
        now: Instant,
    ) {
        self.births().submit(transaction, wish, to, submit, now);
    }

    /// Gives a member what belongs to a request that was submitted to it.
    pub fn pass_on(&mut self, position: u64, to: MemberId, submit: Submit) {
        self.ground.send(to, of(position), Frame::Submit(submit));
    }

    /// Where a request of this transaction was submitted, if that member is still there.
    #[must_use]
    pub fn submitted_to(&self, transaction: u128, position: u64) -> Option<MemberId> {
        let kept = &self.births.kept;
        kept.submitted_to(transaction, position, &self.ground)
    }

    /// Whether a new call was given to a member that is silent but not gone, while nobody else
    /// takes it: silence may be taken back, a 503 may not, and two finals must not be.
    #[must_use]
    pub fn may_still_answer(&self, transaction: u128) -> bool {
        self.births.kept.may_still_answer(transaction, &self.ground)
    }

    /// Brings an INVITE to the owner of its transaction, and keeps it.
    pub fn bring_invite(
        &mut self,
        transaction: u128,
        call: (CallId, MemberId),
        message: (Flow, bytes::Bytes),
        now: Instant,
    ) {
        self.births().bring_invite(transaction, call, message, now);
        self.settle(now);
    }

    /// The final response of a transaction has passed.
    pub fn kept_answered(&mut self, transaction: u128) {
        self.births.kept.remove(transaction);
    }

    /// As [`Cluster::bring`], of what may begin another call if this one is lost. Its owner is
    /// known for sure.
    pub fn bring_towards(&mut self, key: CallId, owner: MemberId, message: Message, now: Instant) {
        self.births().bring_towards(key, owner, message, now);
        self.settle(now);
    }

    /// Brings a request to the owner of its INVITE transaction; [`Effect::Nowhere`] if nobody has a
    /// notice of it.
    pub fn seek(&mut self, position: u64, transaction: u128, message: Message, now: Instant) {
        self.births().seek(position, transaction, message, now);
        self.settle(now);
    }
}
