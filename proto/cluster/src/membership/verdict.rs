//! Decides whether Down is declared for the whole cluster or only in this member's view
//! (PROTOCOL.md rule 37).
//!
//! Declaring a member Down is called a *verdict* here. A member that reaches half of the members or
//! fewer may itself be the one that is cut off. Its verdicts are *revocable*: foca, the SWIM
//! library, keeps the member as a suspect and goes on probing it, so no other member learns of them
//! and the suspect keeps its incarnation.
//!
//! `sabotage.breaks(..)` is fault injection by tests, and is always false in a release.

use callring_base::ids::NodeId;
use callring_base::time::{Duration, Instant};
use foca::{Member, State};

use super::{Identity, Membership};
use crate::sabotage::Break;

/// Linked members exchange frames more often than this, even without calls.
const QUIET_MAX: Duration = Duration::from_secs(3);

impl Membership {
    /// Returns whether more than half of the members respond, counting this one. In a large
    /// cluster, most of those that are cut off have not been probed yet, so frames count too.
    pub(super) fn has_majority(&self, now: Instant) -> bool {
        let window = self.config.suspicion_applied().max(QUIET_MAX);
        let responds = |member: &&Member<Identity>| {
            let received = self.roster.received(member.id().member().node);
            member.state() == State::Alive && received.is_none_or(|at| now.since(at) <= window)
        };

        let responding = self.foca.iter_members().filter(responds).count() + 1;
        responding * 2 > self.foca.num_members() + 1
            || self.sabotage.breaks(Break::MinorityDeclaresDown)
    }

    /// Returns whether verdicts were revoked so recently that a suspect may yet refute.
    pub(super) fn has_just_revoked(&self, now: Instant) -> bool {
        let is_recent = |at| now.since(at) < self.config.suspicion_applied();
        self.revoked_at.is_some_and(is_recent)
    }

    /// Marks a suspect as Down in this member's view, and with it all that have been suspect for as
    /// long. foca starts its timer for a suspect only when this member has probed it, which would
    /// delay those verdicts.
    pub(super) fn mark_down(&mut self, suspect: &Identity, now: Instant) {
        let overdue = self.roster.suspects(self.config.suspicion_applied(), now);
        let mut changed = false;
        for member in overdue.iter().chain([suspect]) {
            if !self.may_be_alive(member, now) {
                changed |= self.roster.mark_down(member, now);
            }
        }

        if changed {
            self.publish();
        }
    }

    /// Revokes all revocable verdicts if `node` has one, because it has responded. The others are
    /// probably back too, and a takeover must not skip them.
    pub(super) fn revoke_if_marked_down(&mut self, node: NodeId, now: Instant) {
        if self.roster.is_revocable(node) {
            self.revoke_verdicts(now);
            self.publish();
        }
    }

    /// Gossips a suspicion again if its subject sends messages but has not refuted it. foca sends
    /// each update a limited number of times, and all of them may have been lost in a partition.
    pub(super) fn renew_suspicion(&mut self, node: NodeId, now: Instant) {
        let is_suspect = |member: &&Member<Identity>| {
            member.state() == State::Suspect && member.id().member().node == node
        };
        let Some(suspect) = self.foca.iter_members().find(is_suspect).cloned() else {
            return;
        };

        if self
            .roster
            .renew_suspicion(node, self.config.probe_period * 2, now)
        {
            let number = suspect.incarnation().saturating_add(1);
            let renewed = Member::new(suspect.id().clone(), number, State::Suspect);
            self.gossip_state(renewed);
        }
    }

    /// Makes every member with a revocable verdict a suspect again.
    pub(super) fn revoke_verdicts(&mut self, now: Instant) {
        if self.roster.revoke(now) {
            self.revoked_at = Some(now);
            self.last_compared.clear();
        }
    }

    /// Makes a verdict final without announcing it.
    pub(super) fn finalise_down(&mut self, member: Identity) {
        let down = std::iter::once(Member::down(member));
        let broadcast = false;
        let result = self.foca.apply_many(down, broadcast, &mut self.outbox);
        self.note_fault(result);
    }
}
