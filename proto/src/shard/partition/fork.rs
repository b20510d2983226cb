//! Decides from which of two states of a call to continue, and merges what the endpoints have
//! negotiated with the other (PROTOCOL.md rule 22).
//!
//! During a partition, two owners may continue a call from the same record. Each resulting state is
//! a [`Branch`], which has nothing to do with a Via branch. A branch has *served* the call if it
//! has handled an endpoint's input that the other lacks. A branch that has only run timers may just
//! have been cut off.
//!
//! [`Branch::prevails_over`] selects the state that fits what the endpoints have seen: mainly by
//! its [`Progress`], and then by which has served. The `merge_` methods carry the other state's
//! SDP, targets and billing times over to it.
//!
//! Both branches send requests in the same dialogs, and an endpoint rejects one whose CSeq is out
//! of order (RFC 3261 12.2.2). A branch has *overtaken* a request of the other if it has used the
//! same or a higher CSeq.

use std::cmp::{Ordering, Reverse};

use callring_base::ids::Version;
use callring_base::reason::{EndedBy, Outcome, Reason};
use callring_cluster::wire::Ending;
use callring_sip::dialog::{Dialog, DialogState, Session, origin};
use callring_sip::effect::{EndCause, LegId};
use callring_sip::leg::Leg;

use crate::shard::call_state::{ActiveCall, MainLegEnd, dialog_hash, remote_party};

/// One of two states of a call.
pub(super) struct Branch {
    pub(super) call: ActiveCall,
    /// Whether the call has ended in this state, and whether an endpoint or only a timer has ended
    /// it.
    pub(super) end: Ending,
    /// The record version in which this branch last handled an endpoint's input, if the other
    /// branch lacks that version.
    pub(super) served_version: Option<Version>,
    /// Milliseconds from the start of the call to the last change of this state.
    pub(super) written_ms: u32,
    /// Whether its CDR has reached a sink (a file or a URL), or is on its way there.
    pub(super) has_sent_cdr: bool,
}

/// How far a call has come, in the order in which the states prevail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    /// It was answered, and no endpoint has requested or confirmed its end.
    TimedOut,
    /// It has no final response yet.
    Ringing,
    /// It has ended without an answer.
    Rejected,
    /// It is established.
    Answered,
    /// It was hung up or cancelled.
    HungUp,
}

/// Decides between two branches that have both served. The fields are compared in order, and the
/// greater rank prevails.
#[derive(PartialEq, PartialOrd)]
struct Rank {
    progress: Progress,
    /// See [`Branch::has_answered_leg_of`].
    has_answered_leg: bool,
    /// Of two answers, the caller uses the one that it has acknowledged, or else the first.
    is_acked: bool,
    answered_ms: Option<Reverse<u32>>,
    served_version: Option<Version>,
}

/// Decides between two branches that have both been hung up, or have both timed out. The fields are
/// compared in order, and the greater rank prevails.
#[derive(PartialEq, PartialOrd)]
struct EndRank {
    /// Whether the branch has served the call or sent its CDR.
    has_effect: bool,
    /// Whether the leg that counts for the CDR, normally the caller's, has ended for another reason
    /// than a lost dialog or a missing ACK. `None` if it has not ended yet.
    is_regular_end: Option<bool>,
    /// The first hang-up is the one that has really ended the call.
    ended_ms: Option<Reverse<u32>>,
}

/// A dialog that is confirmed and live in both branches.
struct CommonDialog<'a> {
    id: LegId,
    ours: Dialog,
    theirs: &'a Dialog,
}

impl CommonDialog<'_> {
    /// Compares the versions of the SDP that the endpoint has sent. `Greater` means that theirs is
    /// newer.
    fn remote_order(&self) -> Ordering {
        let theirs = origin::version(&self.theirs.session.remote);
        theirs.cmp(&origin::version(&self.ours.session.remote))
    }

    /// Like [`CommonDialog::remote_order`], for the SDP that the endpoint was sent.
    fn local_order(&self) -> Ordering {
        let theirs = origin::version(&self.theirs.session.local);
        theirs.cmp(&origin::version(&self.ours.session.local))
    }

    /// Returns their session if `order` is `Greater`, and otherwise ours.
    fn session(&self, order: Ordering) -> &Session {
        if order.is_gt() {
            &self.theirs.session
        } else {
            &self.ours.session
        }
    }

    /// Merges the two sessions. `content` selects the one whose local SDP is kept.
    fn merged_session(&self, content: Ordering) -> Session {
        // The local SDP continues from the higher version. If the versions are equal, the endpoint
        // may have seen either content under it. The SDP then continues from the content that is
        // not kept, so that any difference raises the version.
        let previous = self
            .local_order()
            .then(content.reverse())
            .then(Ordering::Greater);
        let local =
            origin::with_next_version(&self.session(previous).local, &self.session(content).local);

        let remote = self.session(self.remote_order()).remote.clone();
        Session { local, remote }
    }
}

/// Returns whether a leg is confirmed and has not ended.
pub(super) fn is_confirmed_and_live(leg: &Leg) -> bool {
    leg.ended().is_none() && leg.dialog().stage == DialogState::Confirmed
}

impl Branch {
    /// Returns how far the call has come in this branch. `other` shows whether a BYE has taken
    /// effect.
    fn progress(&self, other: &Self) -> Progress {
        let accounting = &self.call.accounting;
        let is_unanswered = accounting.answered_ms.is_none();
        let outcome = accounting.end.map(|end| end.outcome);
        let is_ended_by_caller_or_operator = outcome
            .is_some_and(|outcome| matches!(outcome.ended_by, EndedBy::Caller | EndedBy::Operator));

        // A callee or a timeout cannot hang up an unanswered call, because the other branch may
        // have dialled another leg.
        let is_given_up =
            self.has_lost_caller() || (outcome.is_some() && !is_ended_by_caller_or_operator);
        if is_unanswered && is_given_up {
            return Progress::Rejected;
        }

        // The hang-up of a callee or of the application does not count if the caller has rejected
        // our BYE.
        let is_hung_up = outcome.is_some_and(|outcome| outcome.reason == Reason::Hangup)
            && (is_ended_by_caller_or_operator || !self.is_bye_rejected(other));

        // Whatever has caused our BYE, a caller that has accepted it is gone for both branches.
        let has_caller_left = !is_unanswered && self.has_caller_left(self);

        match self.end {
            Ending::ByEndpoint => Progress::HungUp,
            // An application may keep a lingering call after its legs have ended (rule 28). It ends
            // when the application lets it, some time after the hang-up.
            Ending::ByTime if (is_hung_up || has_caller_left) && self.has_sent_cdr => {
                Progress::HungUp
            }
            Ending::ByTime if is_unanswered => Progress::Rejected,
            Ending::ByTime => Progress::TimedOut,
            Ending::No if self.is_hanging_up() => Progress::HungUp,
            Ending::No if self.is_timing_out() => Progress::TimedOut,
            Ending::No if self.call.sip.is_confirmed() => Progress::Answered,
            Ending::No => Progress::Ringing,
        }
    }

    /// Returns whether this branch has given up a caller that it could not reach, and that may be
    /// connected to the other side (FLOWS.md F5.3).
    fn has_lost_caller(&self) -> bool {
        let end = self.call.accounting.end;
        end.is_some_and(|end| end.outcome.reason == Reason::ConnectionLost)
    }

    /// Returns whether the caller has probably rejected this branch's BYE for its CSeq, and has
    /// stayed with `other`.
    fn is_bye_rejected(&self, other: &Self) -> bool {
        let own = self.call.sip.first();
        if own.ended() != Some(EndCause::OwnBye) {
            return false;
        }
        let Some(theirs) = other.leg(own.dialog()) else {
            return false;
        };
        if theirs.ended() == Some(EndCause::Lost) {
            return false;
        }

        let bye_cseq = own.dialog().local_seq;
        let their_cseq = theirs.dialog().local_seq;
        if is_confirmed_and_live(theirs) {
            their_cseq >= bye_cseq
        } else {
            their_cseq > bye_cseq
        }
    }

    /// Describes for the log what decides between this branch and `other`.
    pub(super) fn summary(&self, other: &Self) -> String {
        let legs = self.legs().map(|leg| (leg.dialog().local_seq, leg.ended()));
        let progress = self.progress(other);
        let served_version = self.served_version;
        let has_sent_cdr = self.has_sent_cdr;
        format!(
            "{progress:?} {served_version:?} cdr={has_sent_cdr} {:?}",
            Vec::from_iter(legs)
        )
    }

    /// Returns whether an endpoint has hung up, and the other legs are only waiting to end.
    pub(super) fn is_hanging_up(&self) -> bool {
        let hung_up =
            |leg: &Leg| matches!(leg.ended(), Some(EndCause::PeerBye | EndCause::Cancelled));
        self.call.lingering.is_none()
            && self.legs().any(hung_up)
            && self.legs().all(|leg| leg.is_ending() || leg.is_cancelled())
    }

    /// Returns whether a BYE is due because an ACK or a session refresh is missing.
    fn is_timing_out(&self) -> bool {
        self.legs().any(|leg| leg.missed_message().is_some())
    }

    /// Returns whether the caller has acknowledged the answer, and has kept the dialog.
    fn is_answer_accepted(&self, other: &Self) -> bool {
        let caller = self.call.sip.first();
        let end = self.call.accounting.end;
        let is_hung_up = end.is_some_and(|end| end.outcome.reason == Reason::Hangup);
        !caller.is_unacked()
            && (is_hung_up
                || (is_confirmed_and_live(caller) && self.progress(other) == Progress::Answered))
    }

    /// Returns whether the caller got this branch's rejection before the answer of `other`.
    fn has_rejected_before_answer_of(&self, other: &Self) -> bool {
        let (Some(end), Some(answered_ms)) =
            (self.call.accounting.end, other.call.accounting.answered_ms)
        else {
            return false;
        };

        // Only a member that reaches endpoints sends its CDR, so the rejection has then been sent
        // too.
        let has_reached_caller = self.has_sent_cdr && !self.has_lost_caller();
        // A caller that has accepted the other answer must have missed the rejection.
        self.progress(other) == Progress::Rejected
            && has_reached_caller
            && end.at_ms < answered_ms
            && !other.is_answer_accepted(self)
    }

    pub(super) fn legs(&self) -> impl Iterator<Item = &Leg> {
        self.call.sip.legs().map(|(_, leg)| leg)
    }

    /// Returns the leg that has this dialog.
    pub(super) fn leg(&self, dialog: &Dialog) -> Option<&Leg> {
        self.legs().find(|leg| {
            let own = leg.dialog();
            own.call_id == dialog.call_id && own.remote_tag.eq_ignore_ascii_case(&dialog.remote_tag)
        })
    }

    /// Returns whether a leg with this Call-ID passes the `test`.
    pub(super) fn has_leg(&self, call_id: &str, test: impl Fn(&Leg) -> bool) -> bool {
        self.legs()
            .any(|leg| leg.dialog().call_id == call_id && test(leg))
    }

    /// Returns whether a leg with this Call-ID has been neither answered nor cancelled.
    pub(super) fn is_ringing(&self, call_id: &str) -> bool {
        self.has_leg(call_id, |leg| {
            leg.ended().is_none() && !is_confirmed_and_live(leg) && !leg.is_cancelled()
        })
    }

    /// Returns whether this branch of a lingering call knows that the caller of `branch` has left.
    fn has_caller_left(&self, branch: &Self) -> bool {
        let first = branch.call.sip.first();
        !first.is_outgoing() && self.has_endpoint_ended(first.dialog())
    }

    /// Returns whether an endpoint has ended this dialog of a lingering call.
    pub(super) fn has_endpoint_ended(&self, dialog: &Dialog) -> bool {
        let lingering = self.call.lingering.as_ref();
        lingering.is_some_and(|lingering| lingering.ended_dialogs.contains(&dialog_hash(dialog)))
    }

    /// Returns whether the UA of this branch's `leg` has sent a BYE that `other` does not know of.
    pub(super) fn has_received_bye_unknown_to(&self, leg: &Leg, other: &Self) -> bool {
        let is_known = |own: &Leg| own.ended() == Some(EndCause::PeerBye);
        leg.ended() == Some(EndCause::PeerBye)
            && other.leg(leg.dialog()).is_some_and(|own| !is_known(own))
    }

    /// Returns whether this branch may have sent a BYE or a rejection on a leg that `other` uses.
    pub(super) fn has_ended_leg_of(&self, other: &Self) -> bool {
        let is_used = |leg: &Leg| is_confirmed_and_live(leg) && !leg.is_ending();
        self.legs()
            .filter(|leg| leg.is_ending())
            .any(|leg| other.leg(leg.dialog()).is_some_and(is_used))
    }

    /// Returns the end of the call in this branch, if that is a hang-up which `kept` does not know
    /// of. `kept` is the branch from which the call continues.
    fn hangup_unknown_to(&self, kept: &Self) -> Option<MainLegEnd> {
        let end = self.call.accounting.end;
        if kept.call.lingering.is_none()
            && let Some(leg) = self
                .legs()
                .find(|leg| self.has_received_bye_unknown_to(leg, kept))
        {
            // This branch may have taken the BYE for the end of an early dialog, and continued. Its
            // own end may then be missing, or be an earlier ring timeout.
            let at_ms = match end {
                Some(end) if end.outcome.reason == Reason::Hangup => end.at_ms,
                _ => self.written_ms,
            };
            let is_answered = kept.call.accounting.answered_ms.is_some();
            return is_answered.then(|| MainLegEnd {
                outcome: Reason::Hangup.by(remote_party(leg)),
                status: 200,
                at_ms,
            });
        }

        end.filter(|end| self.is_hangup_of(kept, end.outcome))
    }

    /// Returns whether the `outcome` of this branch is a hang-up that also applies to `kept`.
    fn is_hangup_of(&self, kept: &Self, outcome: Outcome) -> bool {
        // A caller that this branch could not reach may be connected to the other side.
        if outcome.reason == Reason::ConnectionLost {
            return false;
        }

        // A lingering call may continue without its callee, but not without its caller.
        if self.has_caller_left(kept) {
            return true;
        }

        let is_kept_lingering = kept.call.lingering.is_some();
        let has_kept_ended = kept.call.accounting.end.is_some();
        match outcome.ended_by {
            EndedBy::Caller if !has_kept_ended => is_kept_lingering,
            // The caller has stayed with `kept`, although this branch's callee has left.
            EndedBy::Callee if is_kept_lingering && self.is_bye_rejected(kept) => false,
            // Both branches have ended, and this one's hang-up may be the earlier.
            EndedBy::Caller | EndedBy::Callee => outcome.reason == Reason::Hangup && has_kept_ended,
            _ => false,
        }
    }

    /// Returns whether this branch has the answer of a callee that `other` still rings or has
    /// dialled again.
    fn has_answered_leg_of(&self, other: &Self) -> bool {
        // A successor cancels a callee that was dialled from a lost address, and dials it again.
        let is_redialled = |call_id: &str| {
            other
                .legs()
                .filter(|leg| leg.dialog().call_id == call_id)
                .any(|leg| leg.ended() == Some(EndCause::Lost))
                && other.has_leg_unknown_to(self)
        };

        self.legs()
            .filter(|leg| is_confirmed_and_live(leg))
            .map(|leg| &leg.dialog().call_id)
            .any(|call_id| other.is_ringing(call_id) || is_redialled(call_id))
    }

    fn end_rank(&self) -> EndRank {
        let end = self.call.accounting.end;
        let is_regular = |end: MainLegEnd| match end.outcome.reason {
            Reason::DialogLost | Reason::NoAck => false,
            // After the answer, this is a missing ACK too.
            Reason::ConnectionLost => self.call.accounting.answered_ms.is_none(),
            _ => true,
        };
        EndRank {
            has_effect: self.served_version.is_some() || self.has_sent_cdr,
            is_regular_end: end.map(is_regular),
            ended_ms: end.map(|end| Reverse(end.at_ms)),
        }
    }

    fn rank(&self, other: &Self) -> Rank {
        Rank {
            progress: self.progress(other),
            has_answered_leg: self.has_answered_leg_of(other),
            is_acked: !self.call.sip.first().is_unacked(),
            answered_ms: self.call.accounting.answered_ms.map(Reverse),
            served_version: self.served_version,
        }
    }

    /// Returns whether this branch has ended without serving anything, while `other` has served.
    fn has_ended_without_serving(&self, other: &Self) -> bool {
        self.served_version.is_none()
            && !self.has_sent_cdr
            && other.served_version.is_some()
            && self.progress(other) == Progress::HungUp
    }

    /// Returns whether this branch has received a CANCEL but never committed that step, so that it
    /// has sent no 487, and `other` has sent its CDR.
    fn is_cancelled_too_late(&self, other: &Self) -> bool {
        self.has_ended_without_serving(other)
            && self.call.accounting.answered_ms.is_none()
            && other.has_sent_cdr
            && !other.has_lost_caller()
    }

    /// Returns whether this branch has dialled a leg that `other` does not know.
    pub(super) fn has_leg_unknown_to(&self, other: &Self) -> bool {
        let is_known = |leg: &Leg| other.has_leg(&leg.dialog().call_id, |_| true);
        self.legs().any(|leg| {
            leg.is_outgoing()
                && !is_confirmed_and_live(leg)
                && leg.ended().is_none()
                && !is_known(leg)
        })
    }

    /// Returns whether the call continues from this branch instead of the owner's. The first case
    /// that applies decides, as under "Decision" in PROTOCOL.md rule 22.
    pub(super) fn prevails_over(&self, owner_branch: &Self) -> bool {
        // A caller that has received a rejection ignores a later answer.
        if self.has_rejected_before_answer_of(owner_branch) {
            return true;
        }
        if owner_branch.has_rejected_before_answer_of(self) {
            return false;
        }

        match (self.progress(owner_branch), owner_branch.progress(self)) {
            (Progress::HungUp, Progress::HungUp) | (Progress::TimedOut, Progress::TimedOut) => {
                self.end_rank() > owner_branch.end_rank()
            }
            // One branch has a hang-up that was never committed. The call continues from the branch
            // that has served, and the hang-up is applied to that.
            (Progress::HungUp, Progress::Answered) | (Progress::Answered, Progress::HungUp)
                if self.has_ended_without_serving(owner_branch)
                    || owner_branch.has_ended_without_serving(self) =>
            {
                self.served_version.is_some()
            }
            // The caller has a final response, and the other branch has never sent its 487.
            (Progress::HungUp, Progress::Rejected) if self.is_cancelled_too_late(owner_branch) => {
                false
            }
            (Progress::Rejected, Progress::HungUp) if owner_branch.is_cancelled_too_late(self) => {
                true
            }
            // Any other hang-up is final.
            (Progress::HungUp, _) => true,
            (_, Progress::HungUp) => false,
            // The BYE has had no response. This does not apply to a lingering call, whose end is
            // recorded as a timeout even if its endpoints have confirmed it (rule 29).
            (Progress::TimedOut, Progress::Answered) if self.call.lingering.is_none() => false,
            // An answer prevails over an owner that has only kept ringing.
            (Progress::Answered, Progress::Ringing) if owner_branch.served_version.is_none() => {
                true
            }
            // Otherwise a branch that has served prevails over one that has not.
            _ if self.served_version.is_none() || owner_branch.served_version.is_none() => {
                self.served_version.is_some()
            }
            _ => self.rank(owner_branch) > owner_branch.rank(self),
        }
    }

    /// Returns the fields in which the CDRs of two branches can differ, for comparison. Returns
    /// `None` if the branch has no finished CDR.
    pub(super) fn cdr(&self) -> Option<impl PartialEq + use<>> {
        let accounting = &self.call.accounting;
        let delivery = accounting.cdr.as_ref()?.delivery.as_ref()?;
        let times = (accounting.answered_ms, accounting.end);
        Some((times, delivery.node.clone(), delivery.takeovers))
    }

    /// Returns whether a sink has a CDR from this branch that is not the one of `kept`.
    pub(super) fn has_sent_other_cdr(&self, kept: &Self) -> bool {
        self.has_sent_cdr && self.cdr() != kept.cdr()
    }

    /// Copies the CDR and its delivery state from `other`, if `other` has already sent a CDR with
    /// the same answer and end. The sinks then get no second one.
    pub(super) fn adopt_delivery(&mut self, other: &Self) {
        let own = &mut self.call.accounting;
        let theirs = &other.call.accounting;
        let is_same = (own.answered_ms, own.end) == (theirs.answered_ms, theirs.end);
        if let Some((own, theirs)) = own.cdr.as_mut().zip(theirs.cdr.as_ref())
            && is_same
            && other.has_sent_cdr
            && !self.has_sent_cdr
        {
            own.clone_from(theirs);
        }
    }

    /// Takes an earlier answer and an earlier hang-up from a branch that has served the call.
    pub(super) fn merge_accounting(&mut self, other: &Self) {
        let hangup = other.hangup_unknown_to(self);
        let own = &mut self.call.accounting;
        let theirs = &other.call.accounting;
        if own.cdr.is_none() {
            return;
        }

        // An answer without an ACK may have waited for replication, and never reached the caller.
        let is_acked = !other.call.sip.first().is_unacked() && !other.is_timing_out();
        let is_answer_certain =
            other.served_version.is_some() && (own.answered_ms.is_none() || is_acked);
        let their_answer = if is_answer_certain {
            theirs.answered_ms
        } else {
            None
        };
        if let Some(end) = hangup {
            // Only a branch that has served may replace an end that this one already has.
            let replaces_own_end = match own.end {
                Some(own_end) => other.served_version.is_some() && end.at_ms < own_end.at_ms,
                None => true,
            };
            // The call must not end before its answer, which the other branch may still correct.
            let follows_answer = own.answered_ms <= Some(end.at_ms) || their_answer.is_some();
            if replaces_own_end && follows_answer {
                own.end = Some(end);
            }
        }

        if let Some(answered_ms) = their_answer {
            own.note_earlier_answer(answered_ms);
        }
    }

    /// Returns whether this branch has used a CSeq number that makes an endpoint reject a request
    /// of `other`: its BYE, or its next one, which is above `cseq_floor`.
    pub(super) fn has_overtaken(&self, other: &Self, cseq_floor: u32) -> bool {
        // A request in an early dialog uses a number as well.
        self.legs().filter(|leg| leg.ended().is_none()).any(|leg| {
            let used = leg.dialog().local_seq;
            other
                .leg(leg.dialog())
                .is_some_and(|other_leg| match other_leg.ended() {
                    None => used > other_leg.dialog().local_seq.max(cseq_floor),
                    Some(EndCause::OwnBye) => used >= other_leg.dialog().local_seq,
                    Some(_) => false,
                })
        })
    }

    /// Returns whether this branch, which has not seen the answer, has overtaken the BYE that
    /// another branch has sent on its leg `other_leg`.
    pub(super) fn has_overtaken_in_early_dialog(&self, other_leg: &Leg) -> bool {
        other_leg.ended() == Some(EndCause::OwnBye)
            && self.leg(other_leg.dialog()).is_some_and(|leg| {
                !is_confirmed_and_live(leg)
                    && !matches!(leg.ended(), Some(EndCause::OwnBye | EndCause::PeerBye))
                    && leg.dialog().local_seq >= other_leg.dialog().local_seq
            })
    }

    /// Stops retransmitting each BYE that `other` may have overtaken. `DialogRepair` sends another,
    /// whose CSeq is above all that either branch may have used.
    pub(super) fn drop_overtaken_byes(&mut self, other: &Self) {
        let is_overtaken = |own: &Dialog| {
            other.leg(own).is_some_and(|leg| match leg.ended() {
                Some(EndCause::OwnBye) => leg.dialog().local_seq > own.local_seq,
                _ => is_confirmed_and_live(leg),
            })
        };
        let legs = self.call.sip.legs().filter(|(_, leg)| {
            is_overtaken(leg.dialog()) || other.has_overtaken_in_early_dialog(leg)
        });
        for id in legs.map(|(id, _)| id).collect::<Vec<_>>() {
            if let Some(leg) = self.call.sip.leg_mut(id) {
                leg.clients_mut().remove_bye();
            }
        }
    }

    /// Takes the newer SDP and target of each dialog from a branch that has also served the call.
    pub(super) fn merge_dialogs(&mut self, other: &Self) {
        let mut dialogs = Vec::new();
        for (id, leg) in self.call.sip.legs() {
            if is_confirmed_and_live(leg)
                && let Some(theirs) = other.leg(leg.dialog())
                && is_confirmed_and_live(theirs)
            {
                dialogs.push(CommonDialog {
                    id,
                    ours: leg.dialog().clone(),
                    theirs: theirs.dialog(),
                });
            }
        }

        for dialog in &dialogs {
            let content = if self.call.lingering.is_some() {
                // An application that lingers writes the SDP itself, for the session that it knows.
                Ordering::Less
            } else {
                // A leg is sent the SDP of the other legs, so its local SDP comes from the branch
                // that has their newer SDP.
                dialogs
                    .iter()
                    .filter(|other| other.id != dialog.id)
                    .map(CommonDialog::remote_order)
                    .find(|order| order.is_ne())
                    .unwrap_or_else(|| dialog.local_order())
            };

            // The branch that has received the endpoint's latest request knows its current target.
            let has_newer_target = dialog.theirs.remote_seq > dialog.ours.remote_seq;
            let target = has_newer_target.then_some(dialog.theirs);
            if let Some(leg) = self.call.sip.leg_mut(dialog.id) {
                leg.merge_dialog(dialog.merged_session(content), target);
            }
        }
    }
}
