//! The replicated state of a B2BUA call. Records hold it in postcard, so a change to the fields
//! needs a new `STATE_VERSION` and a conversion in `state_migration`.

use callring_app::{EndedBy, LegId, Message, Reason, Reply, RequestId};
use serde::{Deserialize, Serialize};

use super::dialog_id::DialogLocation;
use super::header_policy::HeaderPolicy;
use super::identity::Parties;
use super::offer_answer::SdpSync;
use super::redirect::RedirectHistory;
use crate::redial::Redial;

/// The handle on a B2BUA call.
pub(super) type Call<'a> = callring_app::Call<'a, State>;

/// Gives callring's own reason for an attempt that failed with `status`.
pub(super) fn explain(call: &mut Call<'_>, status: u16, reason: Reason) {
    call.explain_failure(status, reason.by(EndedBy::Callring));
}

/// The per-call state of `B2bua`.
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
    pub(super) trying: String,
    /// The number of redials after an owner failure.
    pub(super) again: u8,
    pub(super) ring_ms: u64,
    /// The best failure response so far (RFC 3261 16.7).
    pub(super) refusal: Option<Reply>,
    /// Forwarded requests that await a response from the other leg.
    pub(super) pending: Vec<ForwardedRequest>,
    /// Which header fields are forwarded.
    pub(super) rules: HeaderPolicy,
    /// Whether the INVITE has passed through this cluster before (a loop or a spiral).
    pub(super) came_back: bool,
    /// Accepted REFERs whose final outcome is not known yet.
    pub(super) referred: Vec<ForwardedRefer>,
    /// The latest mark. A mark pairs a request that we send with its response.
    pub(super) mark: u32,
    /// The latest mark at the last check for overdue requests.
    pub(super) seen: u32,
    /// The number of times the call changed owner.
    pub adoptions: u32,
    /// A renegotiation that the B2BUA itself started.
    pub(super) renewal: Option<Renegotiation>,
    /// The progress of synchronising the two sides' SDP.
    pub(super) conversation: SdpSync,
    /// The redirect policy and the targets tried so far.
    pub(super) trail: RedirectHistory,
    /// Requests that refer to another call's dialog and wait for its lookup.
    pub(super) asked: Vec<PendingLookup>,
    /// The dialog that this call replaces or joins.
    pub(super) replaces: Option<DialogLocation>,
    /// The forking state while a registered user's contacts ring.
    pub(super) ringing: Option<ForkState>,
    /// The trust level and privacy requests of each side.
    pub(super) parties: Parties,
    pub(super) tail: StateTail,
}

/// The last fields of [`State`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedTail", into = "EncodedTail")]
pub(super) struct StateTail {
    /// Whether a UA of this call has just referred a third party to it.
    pub(super) expects: bool,
    /// Set if the route redials a lost server.
    pub(super) redial: Option<Box<RedialState>>,
}

/// The first two variants have the encoding of a `bool`, which release 3bb3eee reads here.
#[derive(Serialize, Deserialize)]
enum EncodedTail {
    False,
    True,
    WithRedial(bool, Box<RedialState>),
}

impl From<EncodedTail> for StateTail {
    fn from(encoded: EncodedTail) -> Self {
        let (expects, redial) = match encoded {
            EncodedTail::False => (false, None),
            EncodedTail::True => (true, None),
            EncodedTail::WithRedial(expects, redial) => (expects, Some(redial)),
        };
        Self { expects, redial }
    }
}

impl From<StateTail> for EncodedTail {
    fn from(tail: StateTail) -> Self {
        match tail.redial {
            Some(redial) => Self::WithRedial(tail.expects, redial),
            None if tail.expects => Self::True,
            None => Self::False,
        }
    }
}

/// What a call needs to replace its callee.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RedialState {
    /// The caller's INVITE, whose header fields each attempt repeats.
    pub(super) invite: Message,
    /// See [`super::FarmOptions::hold`].
    pub(super) hold: Option<String>,
    /// Whether the media engine has been asked to play `hold`.
    pub(super) is_holding: bool,
    pub(super) schedule: Redial,
    /// The attempt that has no final response yet.
    pub(super) leg: Option<LegId>,
}

impl State {
    pub(super) fn next_mark(&mut self) -> u32 {
        self.mark = self.mark.wrapping_add(1).max(1);
        self.mark
    }

    /// Keeps the best failure (RFC 3261 16.7): a 6xx, or else the latest of the lowest class.
    pub(super) fn record_failure(&mut self, failure: Reply) {
        let (status, best) = (failure.status, self.refusal.as_ref());
        if best.is_none_or(|best| status / 100 <= best.status / 100 || status >= 600) {
            self.refusal = Some(failure);
        }
    }

    /// Returns the leg that is bridged to `leg`, if there is one.
    pub(super) fn other_leg(&self, leg: LegId) -> Option<LegId> {
        let callee = self.callee?;
        match leg == self.caller {
            true => Some(callee),
            false => (leg == callee).then_some(self.caller),
        }
    }

    /// Returns whether `leg` is a ringing fork.
    pub(super) fn is_fork(&self, leg: LegId) -> bool {
        self.forks().any(|one| one.leg == leg)
    }

    pub(super) fn forks(&self) -> impl Iterator<Item = &Fork> {
        self.ringing.iter().flat_map(|ringing| &ringing.legs)
    }

    /// Removes and returns the first forwarded request that matches.
    pub(super) fn take_pending(
        &mut self,
        matches: impl Fn(&ForwardedRequest) -> bool,
    ) -> Option<ForwardedRequest> {
        let at = self.pending.iter().position(matches)?;
        Some(self.pending.remove(at))
    }
}

/// A request from one leg that was forwarded to the other and awaits its response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ForwardedRequest {
    pub(super) mark: u32,
    pub(super) from: LegId,
    pub(super) id: RequestId,
    /// The CSeq number, if the request is a REFER.
    pub(super) refer: Option<u32>,
    /// Whether it is an INVITE, whose sender waits without a timeout.
    pub(super) invite: bool,
    /// Whether it is an INVITE without an offer (delayed offer).
    pub(super) delayed: bool,
    /// For a REFER, an outcome whose NOTIFY arrived before the response.
    pub(super) early: Option<ReferProgress>,
}

/// A forwarded REFER that was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ForwardedRefer {
    /// The leg on which it arrived, and its CSeq number there.
    pub(super) from: LegId,
    pub(super) number: u32,
    /// The leg on which it was forwarded, and its CSeq number there.
    pub(super) to: LegId,
    pub(super) asked: u32,
}

/// The sipfrag status line of a NOTIFY, and whether it ends the subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReferProgress {
    pub(super) line: String,
    pub(super) last: bool,
}

/// A renegotiation that is in progress or waits for its next attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Renegotiation {
    /// The mark of the outstanding request, or 0 if there is none.
    pub(super) mark: u32,
    /// During the second re-INVITE, the leg that made the offer and whose ACK will carry the
    /// answer.
    pub(super) offered: Option<LegId>,
    pub(super) tries: u8,
}

/// A request that waits for a dialog lookup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingLookup {
    pub(super) leg: LegId,
    pub(super) id: RequestId,
    pub(super) mark: u32,
}

/// The state of a call that is forked to a registered user's bindings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ForkState {
    pub(super) user: String,
    pub(super) legs: Vec<Fork>,
    /// The bindings that have been dialled.
    pub(super) called: Vec<u64>,
    /// The dialled bindings that were unreachable. The call waits for them to register again.
    pub(super) gone: Vec<u64>,
    /// Whether a UA has rejected the call. If so, the call does not wait for unreachable ones.
    pub(super) refused: bool,
    /// The lowest weight (q-value) that currently rings.
    pub(super) level: u16,
    /// The number of polls since `level` last changed.
    pub(super) asked: u8,
    /// The leg whose early media the caller receives.
    pub(super) heard: Option<LegId>,
    /// The dialled devices that support push notifications.
    pub(super) sleepers: Vec<u64>,
    /// The devices for which a push notification was sent.
    pub(super) woken: Vec<u64>,
    /// Legs sent directly to the Contact of a binding whose flow is lost, including ended ones.
    pub(super) sought: Vec<(LegId, u64)>,
}

/// One ringing leg of a forked call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fork {
    pub(super) leg: LegId,
    /// The binding that it was dialled for.
    pub(super) by: u64,
    pub(super) phone: u64,
}
