//! The replicated state of a B2BUA call. `stored::b2bua` defines its encoding, in which the order
//! of the fields and variants of the other types here is fixed.

use std::collections::VecDeque;
use std::time::Duration;

use callring_app::inactivity::MediaEndpoint;
use callring_app::{EndedBy, LegId, Message, Reason, Reply, RequestId};
use callring_base::cdr::CdrTransfer;
use serde::{Deserialize, Serialize};

use super::offer_answer::SdpSync;
use super::redirect::RedirectHistory;
use crate::media::codecs::Codecs;
use crate::media::relay_session::CallSide;
use crate::redial::Redial;
use crate::routing::dialler::forking::Forking;
use crate::routing::dialler::internal::InternalTarget;
use crate::routing::dialler::is_better;
use crate::routing::dialler::rights::Priority;
use crate::routing::dialog_id::{DialogLocation, DialogRef};
use crate::routing::identity::{Parties, Party};
use crate::routing::{EarlyMedia, FailoverPolicy, HeaderPolicy, Redirects};

/// The handle on a B2BUA call.
pub(super) type Call<'a> = callring_app::Call<'a, State>;

/// Reports to the core that callring itself has generated the failure response with `status`, and
/// for which reason.
pub(super) fn set_failure_reason(call: &mut Call<'_>, status: u16, reason: Reason) {
    call.explain_failure(status, reason.by(EndedBy::Callring));
}

/// The per-call state of `B2bua`.
///
/// Until the call is answered, it holds the targets that are left and the best failure so far.
/// Afterwards it holds the two bridged legs and the requests that are in progress between them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The incoming leg.
    pub(crate) caller: LegId,
    /// The outgoing leg that is being tried or has answered.
    pub(crate) callee: Option<LegId>,
    /// Whether the callee has answered.
    pub(crate) answered: bool,
    /// Targets that have not been tried.
    pub(crate) targets: Vec<String>,
    /// The current target.
    pub(crate) current_target: String,
    /// How often a target was dialled again because the call's owner failed.
    pub(crate) takeover_retries: u8,
    /// The route's ring timeout. `ringing::timeout` derives that of each target.
    pub(crate) ring_ms: u64,
    /// The limit on the call's duration, until the answer starts its timer.
    pub(crate) max_duration: Option<Duration>,
    /// The best failure response so far (RFC 3261 16.7).
    pub(crate) best_failure: Option<Reply>,
    /// Forwarded requests that await a response from the other leg.
    pub(crate) pending: Vec<ForwardedRequest>,
    /// Which header fields are forwarded.
    pub(crate) header_policy: HeaderPolicy,
    /// Whether the INVITE has passed through this cluster before (a loop or a spiral).
    pub(crate) is_looped_back: bool,
    /// Accepted REFERs whose final outcome is not known yet.
    pub(crate) accepted_refers: Vec<ForwardedRefer>,
    /// The latest mark. A mark pairs a request that we send with its response.
    pub(crate) mark: u32,
    /// The latest mark at the last check for overdue requests.
    pub(crate) checked_mark: u32,
    /// The number of times the call changed owner.
    pub adoptions: u32,
    /// A renegotiation that the B2BUA itself started.
    pub(crate) renegotiation: Option<Renegotiation>,
    /// The progress of synchronising the two sides' SDP.
    pub(crate) sdp_sync: SdpSync,
    /// The redirect policy and the targets tried so far.
    pub(crate) redirect_history: RedirectHistory,
    /// Requests that refer to another call's dialog and wait for its lookup.
    pub(crate) lookups: Vec<PendingLookup>,
    /// The dialog that this call replaces or joins. It has no target if the route's are dialled.
    pub(crate) replaces: Option<DialogLocation>,
    /// The forking state while a registered user's contacts ring.
    pub(crate) forking: Option<Forking<LegId>>,
    /// The trust level and privacy requests of each side.
    pub(crate) parties: Parties,
    /// Whether a UA of this call has just referred a third party to it.
    pub(crate) expects_third_party: bool,
    /// Set if the route redials a lost server.
    pub(crate) redial: Option<Box<RedialState>>,
    /// The route's failover policy, until the call is answered.
    pub(crate) failover: FailoverPolicy,
    /// Whether the current target has rung. It is set only if that rules out another target.
    pub(crate) has_rung: bool,
    /// Whether a callee that has rung may ring again through another target.
    pub(crate) rings_again: bool,
    /// Whether the route is for emergency calls.
    pub(crate) is_emergency: bool,
    /// Whether the route *executes* the REFERs and redirects of both parties: callring dials the
    /// new target itself, instead of forwarding the message.
    pub(crate) executes_transfers: bool,
    /// Whether the route has `transfers = "pass"`, so that only a peer's setting executes them.
    pub(crate) passes_transfers: bool,
    /// Whether an executed transfer or redirect has chosen the callee.
    pub(crate) is_rerouted: bool,
    /// The leg to which the other party has just referred a third party.
    pub(crate) referred_leg: Option<LegId>,
    /// The number of REFERs that were executed or rejected.
    pub(crate) transfers: u8,
    /// How often the call or its current transfer was forwarded, until it is answered.
    pub(crate) forwards: u8,
    /// The registered user at the end of each leg whose user cannot be derived from its
    /// authentication or from `current_target`, such as a transferee.
    pub(crate) users: Vec<(LegId, String)>,
    /// The user whose dialog the current transfer or the caller's INVITE replaces or joins.
    pub(crate) replaced_user: Option<String>,
    /// The transfer that is in progress.
    pub(crate) transfer: Option<Box<Transfer>>,
    /// The call that is dialled in place of the targets, until it sends a final response.
    pub(crate) internal_target: Option<Box<InternalTarget>>,
    /// The replacement of a party by another call that is in progress.
    pub(crate) replacement: Option<Replacement>,
    /// The codecs of the parties, if callring executes the transfers of one of them.
    pub(crate) codecs: Vec<(LegId, Codecs)>,
    /// Whether the caller gets early media, until the call is answered.
    pub(crate) early_media: EarlyMedia,
    /// Where the transferee of a relayed call is played a ringback tone once the target rings.
    pub(crate) ringback: Option<RingbackSession>,
    /// Set once the media engine has had to send a digit that has arrived in an INFO.
    pub(crate) converted_digits: Option<ConvertedDigits>,
}

/// The engine's session from which a transferee receives audio until the transfer has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RingbackSession {
    pub(super) memo: Vec<u8>,
    /// The transferee's side in that session.
    pub(super) side: CallSide,
}

/// The digits that the media engine has yet to send, oldest first, each with its recipient.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConvertedDigits(pub(super) VecDeque<(CallSide, char)>);

/// What a call needs to replace its callee.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RedialState {
    /// The caller's INVITE, whose header fields each attempt repeats.
    pub(super) invite: Message,
    /// See [`crate::routing::Plan::hold`].
    pub(super) hold: Option<String>,
    /// Whether the media engine has been asked to play `hold`.
    pub(super) is_holding: bool,
    pub(super) schedule: Redial,
    /// The attempt that has no final response yet.
    pub(super) leg: Option<LegId>,
}

impl State {
    /// Returns a new mark. It is never [`NO_MARK`](super::mark::NO_MARK).
    pub(super) fn next_mark(&mut self) -> u32 {
        self.mark = self.mark.wrapping_add(1).max(1);
        self.mark
    }

    /// Returns the priority of the legs that are dialled for the route.
    pub(super) fn priority(&self) -> Priority {
        if self.is_emergency {
            Priority::Emergency
        } else {
            Priority::NewCall
        }
    }

    /// Keeps a failure if it is the best so far.
    pub(super) fn record_failure(&mut self, failure: Reply) {
        let best_status = self.best_failure.as_ref().map(|best| best.status);
        if is_better(failure.status, best_status) {
            self.best_failure = Some(failure);
        }
    }

    /// Drops the remaining targets unless this response leads to the next one.
    pub(super) fn on_rejected(&mut self, status: u16, target: TargetKind) {
        let is_user = target == TargetKind::User;
        if !self.failover.fails_over(status, is_user) {
            self.targets.clear();
        }
    }

    /// Makes the UA of a replaced or joined dialog the only target.
    pub(super) fn replace_dialog(&mut self, dialog: DialogLocation) {
        self.targets = vec![dialog.target.clone()];
        self.replaces = Some(dialog);
        self.internal_target = None;
        self.redial = None; // No other server has the dialog that is replaced.
        self.redirect_history.redirects = Redirects::Pass; // The route trusts only its own targets.
    }

    /// Keeps the targets of the route, and sends them the ID of this dialog.
    pub(super) fn pass_dialog_id(&mut self, name: DialogRef) {
        self.replaces = Some(DialogLocation {
            name,
            ..DialogLocation::default()
        });
        self.redial = None;
    }

    /// Makes another call of this cluster the first to be dialled. The route's targets remain in
    /// case that call declines.
    pub(super) fn set_internal_target(&mut self, target: InternalTarget) {
        self.internal_target = Some(Box::new(target));
        self.redial = None;
    }

    /// See [`callring_app::App::leg_of_media`].
    pub(super) fn leg_of_media(&self, endpoint: MediaEndpoint) -> Option<LegId> {
        match endpoint {
            MediaEndpoint::Caller => Some(self.caller),
            MediaEndpoint::Callee => self.callee,
            MediaEndpoint::Line(_) => None,
        }
    }

    /// See [`callring_app::App::redial_targets`].
    pub(super) fn redial_targets(&self, leg: LegId) -> Option<&[String]> {
        let redial = self.redial.as_ref().filter(|_| leg != self.caller)?;
        Some(redial.schedule.remaining_targets())
    }

    pub(super) fn transfer(&self) -> Option<&Transfer> {
        self.transfer.as_deref()
    }

    /// Changes the transfer that is in progress, if there is one.
    pub(super) fn update_transfer(&mut self, change: impl FnOnce(&mut Transfer)) {
        if let Some(transfer) = &mut self.transfer {
            change(transfer);
        }
    }

    /// Returns the side of `leg`. Every leg but the caller's is on the callee's side.
    pub(super) fn side_of(&self, leg: LegId) -> CallSide {
        if leg == self.caller {
            CallSide::Caller
        } else {
            CallSide::Callee
        }
    }

    /// Returns the leg that is bridged to `leg`, if there is one. While forks ring, that is the
    /// caller for each of them, and for the caller the one that its early dialog stands for.
    pub(super) fn other_leg(&self, leg: LegId) -> Option<LegId> {
        if self.transfer().is_some() {
            return None; // The transferee has no early dialog with the target.
        }

        if leg == self.caller {
            self.callee.or_else(|| self.forking.as_ref()?.early_fork())
        } else if self.is_callee(leg) {
            Some(self.caller)
        } else {
            None
        }
    }

    /// Returns whether `leg` is the callee or a ringing fork.
    pub(super) fn is_callee(&self, leg: LegId) -> bool {
        self.callee == Some(leg) || self.is_fork(leg)
    }

    /// Returns whether `leg` is a ringing fork.
    pub(super) fn is_fork(&self, leg: LegId) -> bool {
        self.forks().any(|fork| fork == leg)
    }

    pub(super) fn forks(&self) -> impl Iterator<Item = LegId> {
        self.forking.iter().flat_map(Forking::forks)
    }

    /// Removes and returns the first forwarded request that matches.
    pub(super) fn take_pending(
        &mut self,
        matches: impl Fn(&ForwardedRequest) -> bool,
    ) -> Option<ForwardedRequest> {
        let index = self.pending.iter().position(matches)?;
        Some(self.pending.remove(index))
    }
}

/// The kind of target that has rejected a call. Their default failover policies differ.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetKind {
    Server,
    /// The phones of a registered user.
    User,
}

/// A transfer whose target has not answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(super) stage: TransferStage,
    /// The INVITE that each attempt repeats. It has the transferee's SDP.
    pub(super) invite: Message,
    /// Whether the route's webhook has yet to respond.
    pub(super) awaits_route: bool,
    /// The transferor's leg, and the CSeq number of its REFER.
    pub(super) transferor: (LegId, u32),
    /// Whether the transferor has been notified of a provisional response.
    pub(super) is_ringing: bool,
    /// The status with which the last target has failed.
    pub(super) failure: Option<u16>,
    /// The entry for the call's CDR, which is written once the outcome is known.
    pub(super) record: CdrTransfer,
    /// The state that is restored if the transfer fails.
    pub(super) previous: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TransferStage {
    /// The REFER has been accepted, and nothing else has happened yet.
    Accepted,
    /// The media engine is rewriting the transferee's SDP.
    Offering,
    /// The targets are being dialled.
    Dialling,
}

/// The replacement of a party by another call, whose two parties have yet to agree on a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replacement {
    /// The leg whose initial INVITE waits for an SDP answer.
    pub(super) waiting: LegId,
    /// The replaced party, if it has answered. It gets the call back if the replacement fails.
    pub(super) replaced: Option<(LegId, Party)>,
    pub(super) stage: ReplacementStage,
    /// The number of re-INVITEs sent.
    pub(super) tries: u8,
}

impl Replacement {
    pub(super) fn replaced_leg(self) -> Option<LegId> {
        self.replaced.map(|(leg, _)| leg)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ReplacementStage {
    /// The re-INVITE is due as soon as the call is answered.
    Due,
    /// The re-INVITE with this mark is outstanding.
    Sent(u32),
    /// The retry timer is running.
    Paused,
}

/// A request from one leg that was forwarded to the other and awaits its response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForwardedRequest {
    /// The mark of the forwarded copy.
    pub(super) mark: u32,
    /// The leg on which the request arrived.
    pub(super) from: LegId,
    /// Its ID on that leg.
    pub(super) id: RequestId,
    /// The CSeq number, if the request is a REFER.
    pub(super) refer_cseq: Option<u32>,
    /// Whether it is an INVITE, whose sender waits without a timeout.
    pub(super) is_invite: bool,
    /// Whether it is an INVITE without an offer (delayed offer).
    pub(super) is_delayed_offer: bool,
    /// For a REFER, an outcome whose NOTIFY arrived before the response.
    pub(super) early_outcome: Option<ReferProgress>,
}

/// A forwarded REFER that was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForwardedRefer {
    /// The leg on which it arrived, and its CSeq number there.
    pub(super) from: LegId,
    pub(super) received_cseq: u32,
    /// The leg on which it was forwarded, and its CSeq number there.
    pub(super) to: LegId,
    pub(super) sent_cseq: u32,
}

/// The sipfrag status line of a NOTIFY, and whether it ends the subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReferProgress {
    pub(super) line: String,
    pub(super) is_final: bool,
}

/// A renegotiation that is in progress or waits for its next attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Renegotiation {
    /// The mark of the outstanding request, or [`NO_MARK`](super::mark::NO_MARK).
    pub(super) mark: u32,
    /// During the second re-INVITE, the leg that made the offer and whose ACK will carry the
    /// answer.
    pub(super) offerer_leg: Option<LegId>,
    /// The number of attempts that have started.
    pub(super) tries: u8,
}

/// A request that waits for a dialog lookup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingLookup {
    pub(super) leg: LegId,
    pub(super) id: RequestId,
    /// The number by which the lookup's response is recognised.
    pub(super) mark: u32,
}
