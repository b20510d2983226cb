//! The replicated state of a B2BUA call. Records hold it in postcard, so a change to the fields
//! needs a new `STATE_VERSION` and a conversion in `App::upgrade`.
//!
//! Later releases added fields without a new version, so that a cluster can be upgraded one member
//! at a time. Those fields are in [`StateTail`], which keeps the earlier encoding for as long as a
//! call uses none of them.
//!
//! A *mark* is a number that is attached to a request and returned with its response. callring
//! *executes* a REFER or a redirect if it dials the new target itself, instead of forwarding the
//! message. A *replacement* is another call taking the place of one of this call's parties.

use std::sync::LazyLock;

use callring_app::{EndedBy, LegId, Message, Reason, Reply, RequestId};
use callring_base::cdr::CdrTransfer;
use callring_base::extension::{ExtensionError, Extensions};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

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
use crate::routing::{FailoverPolicy, HeaderPolicy, Redirects};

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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The incoming leg.
    pub(super) caller: LegId,
    /// The outgoing leg that is being tried or has answered.
    pub(super) callee: Option<LegId>,
    /// Whether the callee has answered.
    pub(super) answered: bool,
    /// Targets that have not been tried.
    pub(super) targets: Vec<String>,
    /// The current target.
    pub(super) current_target: String,
    /// How often a target was dialled again because the call's owner failed.
    pub(super) takeover_retries: u8,
    /// The route's ring timeout. `ringing::timeout` derives that of each target.
    pub(super) ring_ms: u64,
    /// The best failure response so far (RFC 3261 16.7).
    pub(super) best_failure: Option<Reply>,
    /// Forwarded requests that await a response from the other leg.
    pub(super) pending: Vec<ForwardedRequest>,
    /// Which header fields are forwarded.
    pub(super) header_policy: HeaderPolicy,
    /// Whether the INVITE has passed through this cluster before (a loop or a spiral).
    pub(super) is_looped_back: bool,
    /// Accepted REFERs whose final outcome is not known yet.
    pub(super) accepted_refers: Vec<ForwardedRefer>,
    /// The latest mark. A mark pairs a request that we send with its response.
    pub(super) mark: u32,
    /// The latest mark at the last check for overdue requests.
    pub(super) checked_mark: u32,
    /// The number of times the call changed owner.
    pub adoptions: u32,
    /// A renegotiation that the B2BUA itself started.
    pub(super) renegotiation: Option<Renegotiation>,
    /// The progress of synchronising the two sides' SDP.
    pub(super) sdp_sync: SdpSync,
    /// The redirect policy and the targets tried so far.
    pub(super) redirect_history: RedirectHistory,
    /// Requests that refer to another call's dialog and wait for its lookup.
    pub(super) lookups: Vec<PendingLookup>,
    /// The dialog that this call replaces or joins. It has no target if the route's are dialled.
    pub(super) replaces: Option<DialogLocation>,
    /// The forking state while a registered user's contacts ring.
    pub(super) forking: Option<Forking<LegId>>,
    /// The trust level and privacy requests of each side.
    pub(super) parties: Parties,
    /// The fields that were added after the layout was fixed.
    pub(super) tail: StateTail,
}

/// The last fields of [`State`]. They are encoded as an [`EncodedTail`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "EncodedTail", into = "EncodedTail")]
pub(super) struct StateTail {
    /// Whether a UA of this call has just referred a third party to it.
    pub(super) expects_third_party: bool,
    /// Set if the route redials a lost server.
    pub(super) redial: Option<Box<RedialState>>,
    /// `None` while all its fields have their default, so that earlier releases can read the state.
    extension: Option<Box<StateExtension>>,
}

/// The fields that only calls with transfers or a failover policy need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StateExtension {
    /// The route's policy, until the call is answered.
    pub(super) failover: FailoverPolicy,
    /// Whether the current target has rung. It is set only if that rules out another target.
    pub(super) has_rung: bool,
    /// Whether a callee that has rung may ring again through another target.
    pub(super) rings_again: bool,
    /// Whether the route is for emergency calls.
    pub(super) is_emergency: bool,
    /// Whether the route executes the REFERs and redirects of both parties.
    pub(super) executes_transfers: bool,
    /// Whether the route has `transfers = "pass"`, so that only a peer's setting executes them.
    pub(super) passes_transfers: bool,
    /// Whether an executed transfer or redirect has chosen the callee.
    pub(super) is_rerouted: bool,
    /// The leg to which the other party has just referred a third party.
    pub(super) referred_leg: Option<LegId>,
    /// The number of REFERs that were executed or rejected.
    pub(super) transfers: u8,
    /// How often the call or its current transfer was forwarded, until it is answered.
    pub(super) forwards: u8,
    /// The registered user at the end of each leg whose user cannot be derived from its
    /// authentication or from `current_target`, such as a transferee.
    pub(super) users: Vec<(LegId, String)>,
    /// The user whose dialog the current transfer or the caller's INVITE replaces or joins.
    pub(super) replaced_user: Option<String>,
    /// The transfer that is in progress.
    pub(super) transfer: Option<Box<Transfer>>,
    /// The call that is dialled in place of the targets, until it sends a final response.
    pub(super) internal_target: Option<Box<InternalTarget>>,
    /// The replacement of a party by another call that is in progress.
    pub(super) replacement: Option<Replacement>,
    /// The codecs of the parties, if callring executes the transfers of one of them.
    pub(super) codecs: Vec<(LegId, Codecs)>,
}

static NO_EXTENSION: LazyLock<StateExtension> = LazyLock::new(StateExtension::default);

impl StateTail {
    /// Returns the extension, or its defaults if the call has none.
    pub(super) fn extension(&self) -> &StateExtension {
        self.extension.as_deref().unwrap_or(&NO_EXTENSION)
    }

    /// Changes the extension, and drops it if all its fields then have their default.
    pub(super) fn update<T>(&mut self, change: impl FnOnce(&mut StateExtension) -> T) -> T {
        let mut extension = self
            .extension
            .take()
            .map(|boxed| *boxed)
            .unwrap_or_default();
        let result = change(&mut extension);
        self.extension = (extension != *NO_EXTENSION).then(|| Box::new(extension));
        result
    }
}

/// Defines the encoding of [`StateExtension`], with the permanent tag of each field.
macro_rules! extension_fields {
    ($($tag:literal => $field:ident),*) => {
        impl StateExtension {
            fn encode(&self) -> Vec<u8> {
                let mut fields = Extensions::default();
                $(if self.$field != NO_EXTENSION.$field {
                    fields.set($tag, &self.$field);
                })*
                fields.encode()
            }

            fn decode(bytes: &[u8]) -> Result<Self, ExtensionError> {
                let fields = Extensions::decode(bytes)?;
                Ok(Self { $($field: fields.get($tag)?.unwrap_or_default()),* })
            }
        }
    };
}

extension_fields!(
    1 => failover, 2 => has_rung, 3 => executes_transfers, 4 => transfers, 5 => forwards,
    6 => users, 7 => replaced_user, 8 => transfer, 9 => internal_target, 10 => replacement,
    11 => codecs, 15 => passes_transfers, 16 => is_rerouted, 17 => referred_leg,
    20 => rings_again, 21 => is_emergency
);

/// The encoding of [`StateTail`]. The `bool` in each variant is `expects_third_party`. The first
/// two variants have the encoding of a plain `bool`, which release 3bb3eee reads here.
#[derive(Serialize, Deserialize)]
enum EncodedTail {
    False,
    True,
    WithRedial(bool, Box<RedialState>),
    Extended(bool, Option<Box<RedialState>>, ByteBuf),
}

impl TryFrom<EncodedTail> for StateTail {
    type Error = ExtensionError;

    fn try_from(encoded: EncodedTail) -> Result<Self, ExtensionError> {
        let (expects_third_party, redial, extension) = match encoded {
            EncodedTail::False => (false, None, None),
            EncodedTail::True => (true, None, None),
            EncodedTail::WithRedial(expects_third_party, redial) => {
                (expects_third_party, Some(redial), None)
            }
            EncodedTail::Extended(expects_third_party, redial, bytes) => (
                expects_third_party,
                redial,
                Some(StateExtension::decode(&bytes)?),
            ),
        };
        Ok(Self {
            expects_third_party,
            redial,
            extension: extension.map(Box::new),
        })
    }
}

impl From<StateTail> for EncodedTail {
    fn from(tail: StateTail) -> Self {
        match (tail.redial, tail.extension) {
            (redial, Some(extension)) => {
                Self::Extended(tail.expects_third_party, redial, extension.encode().into())
            }
            (Some(redial), None) => Self::WithRedial(tail.expects_third_party, redial),
            (None, None) if tail.expects_third_party => Self::True,
            (None, None) => Self::False,
        }
    }
}

/// What a call needs to replace its callee.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RedialState {
    /// The caller's INVITE, whose header fields each attempt repeats.
    pub(super) invite: Message,
    /// See [`crate::routing::FarmOptions::hold`].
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
        if self.tail.extension().is_emergency {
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
        if !self.tail.extension().failover.fails_over(status, is_user) {
            self.targets.clear();
        }
    }

    /// Makes the UA of a replaced or joined dialog the only target.
    pub(super) fn replace_dialog(&mut self, dialog: DialogLocation) {
        self.targets = vec![dialog.target.clone()];
        self.replaces = Some(dialog);
        self.tail.redial = None; // No other server has the dialog that is replaced.
        self.redirect_history.redirects = Redirects::Pass; // The route trusts only its own targets.
    }

    /// Keeps the targets of the route, and sends them the ID of this dialog.
    pub(super) fn pass_dialog_id(&mut self, name: DialogRef) {
        self.replaces = Some(DialogLocation {
            name,
            ..DialogLocation::default()
        });
        self.tail.redial = None;
    }

    /// Makes another call of this cluster the first to be dialled. The route's targets remain in
    /// case that call declines.
    pub(super) fn set_internal_target(&mut self, target: InternalTarget) {
        self.tail
            .update(|extension| extension.internal_target = Some(Box::new(target)));
        self.tail.redial = None;
    }

    pub(super) fn replacement(&self) -> Option<Replacement> {
        self.tail.extension().replacement
    }

    pub(super) fn set_replacement(&mut self, replacement: Option<Replacement>) {
        self.tail
            .update(|extension| extension.replacement = replacement);
    }

    pub(super) fn transfer(&self) -> Option<&Transfer> {
        self.tail.extension().transfer.as_deref()
    }

    /// Changes the transfer that is in progress, if there is one.
    pub(super) fn update_transfer(&mut self, change: impl FnOnce(&mut Transfer)) {
        self.tail
            .update(|extension| extension.transfer.as_deref_mut().map(change));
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
pub(super) struct Transfer {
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
pub(super) struct Replacement {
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
pub(super) struct ForwardedRequest {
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
pub(super) struct ForwardedRefer {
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
pub(super) struct Renegotiation {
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
pub(super) struct PendingLookup {
    pub(super) leg: LegId,
    pub(super) id: RequestId,
    /// The number by which the lookup's response is recognised.
    pub(super) mark: u32,
}
