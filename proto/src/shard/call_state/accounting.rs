//! Determines why a call ended and who ended it, and collects the data of its CDR.
//!
//! The call's *main leg* is its incoming leg or, if callring originated the call, the outgoing leg
//! that answered first. The call counts as answered and as ended when that leg is. Anything that
//! may end that leg is noted as a *cause*, and the cause that fits becomes the outcome when the leg
//! ends.
//!
//! A cause with a status explains only a rejection with that status: a busy callee explains the 486
//! that the caller gets. A cause without one, such as a hang-up on another leg, explains any end.

use callring_app::{Dial, Event};
use callring_base::cdr::{CdrLeg, CdrTransfer};
use callring_base::limits::LEGS_PER_CALL_MAX;
use callring_base::reason::{EndedBy, Outcome, Reason};
use callring_base::time::{Duration, millis};
use callring_sip::call::SipCall;
use callring_sip::effect::{EndCause, LegId};
use callring_sip::leg::Leg;
use callring_sip::message::Message;
use callring_sip::method::Method;
use serde::{Deserialize, Serialize};

use super::{from_and_to, uri_of};
use crate::shard::common::truncate_text;

/// The maximum number of causes that are remembered.
const CAUSES_MAX: usize = 8;
/// The maximum number of transfers in a CDR.
const TRANSFERS_MAX: usize = 32;

/// If an answer waits this many milliseconds for replication, the call counts as answered only from
/// the time at which the answer is sent.
const ANSWER_HOLD_MS: u32 = 100;

/// Milliseconds from the start of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallAges {
    pub(crate) now_ms: u32,
    /// The call's age when the cluster received the input that is being processed. A callee's 2xx
    /// starts the billed time at that age and a BYE ends it, even if it has waited for a takeover.
    pub(crate) input_ms: u32,
}

/// The accounting state of one call. Its serialised fields are part of the call's record, so a new
/// field is skipped here and added in [`crate::shard::stored`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Accounting {
    /// The causes so far, oldest first.
    causes: Vec<Cause>,
    /// The main leg, once it is known.
    pub(crate) main: Option<LegId>,
    /// Milliseconds from the start of the call to the answer.
    pub(crate) answered_ms: Option<u32>,
    /// This owner has answered the caller, and has not sent that response yet.
    #[serde(skip)]
    pub(crate) is_answer_held: bool,
    /// Set between a failed TLS handshake and the event of the leg that it has ended.
    #[serde(skip)]
    pub(crate) has_tls_failure: bool,
    /// Set once the main leg has ended. Later causes are ignored.
    pub(crate) end: Option<MainLegEnd>,
    /// Set if CDRs are enabled.
    pub(crate) cdr: Option<Box<CdrState>>,
    /// The legs that were lost and redialled, if CDRs are enabled.
    #[serde(skip)]
    pub(crate) lost_legs: Vec<CdrLeg>,
    /// Set if CDRs are enabled and the call was transferred.
    #[serde(skip)]
    pub(crate) transfers: Option<Box<Transfers>>,
    /// How long the call has waited in queues and for a trunk.
    #[serde(skip)]
    pub(crate) queued_ms: Option<u32>,
    /// The legs that lead to agents of queues, each with the agent's identity.
    #[serde(skip)]
    pub(crate) agent_legs: Vec<(LegId, String)>,
}

/// Something that may end the main leg.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Cause {
    /// If set, the cause explains only a rejection with this status.
    status: Option<u16>,
    outcome: Outcome,
}

/// The transfers of a call, for its CDR.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Transfers {
    /// The outgoing leg before the first transfer, which the CDR keeps reporting.
    pub(crate) original: Option<CdrLeg>,
    pub(crate) list: Vec<CdrTransfer>,
}

/// How and when the main leg ended.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MainLegEnd {
    pub(crate) outcome: Outcome,
    /// The final status of its INVITE, or 0.
    pub(crate) status: u16,
    /// Milliseconds from the start of the call.
    pub(crate) at_ms: u32,
}

/// How much of a call its CDR can cover.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CdrCoverage {
    /// The call is new.
    Complete,
    /// An earlier owner has collected no data for a CDR.
    Partial,
}

/// What a CDR needs and the legs do not keep.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CdrState {
    pub(crate) incoming: Option<CdrLeg>,
    /// The outgoing legs that the CDR may yet report.
    outgoing: Vec<OutgoingLeg>,
    pub(crate) route: Option<String>,
    /// See [`callring_base::cdr::Cdr::partial`].
    pub(crate) partial: bool,
    /// Set when the call has ended, or has no leg left after `is_released`.
    pub(crate) delivery: Option<Delivery>,
    /// Whether this owner has queued the CDR as an output, which is delivered once it is
    /// replicated.
    #[serde(skip)]
    pub(crate) submitted: bool,
    /// Whether the application has sent this owner [`callring_app::Command::ReleaseCdr`].
    #[serde(skip)]
    pub(crate) is_released: bool,
}

/// The delivery state of an ended call's CDR.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Delivery {
    /// One bit for each sink that has not confirmed the CDR.
    pub(crate) pending: u8,
    /// The owner at the end, and its number of takeovers. They are stored so that a successor
    /// repeats exactly the same CDR.
    pub(crate) node: String,
    pub(crate) takeovers: u32,
}

/// An outgoing leg as the CDR reports it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct OutgoingLeg {
    id: LegId,
    answered: bool,
    ended: bool,
    parties: CdrLeg,
}

/// Copies what the dialog knows about the parties.
fn read_dialog(parties: &mut CdrLeg, leg: &Leg) {
    let dialog = leg.dialog();
    let (from, to) = from_and_to(dialog);
    parties.call_id = truncate_text(&dialog.call_id);
    parties.from = truncate_text(&uri_of(from));
    parties.to = truncate_text(&uri_of(to));

    // An incoming leg keeps its first address.
    if leg.is_outgoing() || parties.address.is_none() {
        parties.address = leg.remote_address();
    }
}

/// Returns the party at the remote end of a leg.
pub(crate) fn remote_party(leg: &Leg) -> EndedBy {
    if leg.is_outgoing() {
        EndedBy::Callee
    } else {
        EndedBy::Caller
    }
}

/// Returns the leg of the caller, unless callring has originated the call.
fn incoming_leg(sip: &SipCall) -> Option<LegId> {
    let first = sip.first();
    let is_incoming = !first.is_outgoing() && !first.dialog().call_id.is_empty();
    is_incoming.then(|| sip.first_id())
}

fn is_answered(leg: &Leg) -> bool {
    leg.has_received_2xx() || leg.status().is_some_and(|status| status < 300)
}

/// Returns the status and the outcome of an outgoing INVITE that failed. Without a `response`, it
/// timed out.
fn dial_failure(leg: Option<&Leg>, response: Option<&Message>) -> (u16, Outcome) {
    let Some(status) = response.and_then(Message::status) else {
        let rang = leg.is_some_and(|leg| !leg.dialog().remote_tag.is_empty());
        let reason = if rang {
            Reason::NoAnswer
        } else {
            Reason::NoResponse
        };
        return (408, reason.by(EndedBy::Callring));
    };

    // The leg turns a rejection of our credentials into a 500 with this header.
    let cause = response.and_then(|response| response.header_named("Reason"));
    let reason = match status {
        401 | 407 => Reason::PeerAuthFailed,
        500 if matches!(cause, Some("SIP;cause=401" | "SIP;cause=407")) => Reason::PeerAuthFailed,
        482 | 483 => Reason::Loop,
        486 | 600 => Reason::Busy,
        603 => Reason::Declined,
        _ => Reason::Rejected,
    };
    (status, reason.by(EndedBy::Callee))
}

impl CdrState {
    /// Returns the outgoing leg that answered, or else the last one.
    pub(crate) fn outgoing(&self) -> Option<&CdrLeg> {
        let leg = self.outgoing.iter().max_by_key(|leg| leg.answered);
        leg.map(|leg| &leg.parties)
    }

    /// Adds an outgoing leg, and forgets the earlier ones that have failed.
    fn add_outgoing(&mut self, id: LegId, parties: CdrLeg) {
        self.outgoing.retain(|leg| leg.answered || !leg.ended);
        if self.outgoing.len() < LEGS_PER_CALL_MAX {
            self.outgoing.push(OutgoingLeg {
                id,
                answered: false,
                ended: false,
                parties,
            });
        }
    }

    /// Updates an outgoing leg that has been answered, and forgets the others.
    fn on_answered(&mut self, sip: &SipCall, id: LegId) {
        // Of the dialogs of a forked INVITE, only the one that answers replaces the first.
        let root = sip.root(id).unwrap_or(id);
        if let Some(entry) = self.refresh_outgoing(root, sip.leg(id)) {
            entry.id = id;
            entry.answered = true;
            self.outgoing.retain(|leg| leg.id == id);
        }
    }

    /// Updates an outgoing leg that has ended.
    fn on_ended(&mut self, sip: &SipCall, id: LegId) {
        if let Some(entry) = self.refresh_outgoing(id, sip.leg(id)) {
            entry.ended = true;
        }
    }

    /// Returns the entry of the leg `id`. Unless the entry is marked as answered, first copies the
    /// parties from `leg` into it.
    fn refresh_outgoing(&mut self, id: LegId, leg: Option<&Leg>) -> Option<&mut OutgoingLeg> {
        let entry = self.outgoing.iter_mut().find(|entry| entry.id == id)?;
        if !entry.answered
            && let Some(leg) = leg
        {
            read_dialog(&mut entry.parties, leg);
        }
        Some(entry)
    }
}

impl Accounting {
    /// Creates the accounting of a call from its legs, without a CDR.
    pub(crate) fn new(sip: &SipCall) -> Self {
        let answered = sip.legs().find(|(_, leg)| is_answered(leg));
        let main = incoming_leg(sip).or(answered.map(|(id, _)| id));
        Self {
            main,
            answered_ms: main.and_then(|id| is_answered(sip.leg(id)?).then_some(0)),
            ..Self::default()
        }
    }

    /// Starts to collect the data of a CDR, unless the call is a subscription.
    pub(crate) fn enable_cdr(&mut self, sip: &SipCall, coverage: CdrCoverage) {
        if sip.is_subscription() {
            return;
        }

        let incoming = incoming_leg(sip);
        let mut cdr = Box::<CdrState>::default();
        cdr.partial = coverage == CdrCoverage::Partial;
        for (id, leg) in sip.legs() {
            let mut parties = CdrLeg::default();
            read_dialog(&mut parties, leg);
            if leg.is_outgoing() {
                if coverage == CdrCoverage::Complete {
                    parties.uri = Some(truncate_text(&leg.dialog().remote_target));
                }
                cdr.add_outgoing(id, parties);
            } else if Some(id) == incoming {
                let invite = leg.open_invite();
                parties.uri = invite.map(|(_, invite)| truncate_text(invite.request_uri()));
                cdr.incoming = Some(parties);
            }
        }

        if let Some(id) = sip.find(Leg::has_received_2xx) {
            cdr.on_answered(sip, id);
        }
        self.cdr = Some(cdr);
    }

    /// Returns whether a successor could derive all that it needs from the legs.
    pub(crate) fn is_derivable(&self, sip: &SipCall) -> bool {
        let has_outcome = self.end.is_some() || !self.causes.is_empty();
        self.cdr.is_none() && (!has_outcome || sip.ended().is_some())
    }

    /// Notes a cause. With a `status`, it replaces an earlier one for that status.
    pub(crate) fn note_cause(&mut self, status: Option<u16>, outcome: Outcome) {
        // Without a status, the first cause stands: the others are its consequences.
        let is_later = status.is_none() && self.cause(None).is_some();
        if self.end.is_some() || is_later {
            return;
        }

        self.causes.retain(|cause| cause.status != status);
        if self.causes.len() >= CAUSES_MAX {
            self.causes.remove(0);
        }
        self.causes.push(Cause { status, outcome });
    }

    /// Returns the cause that was noted for exactly this `status`.
    fn cause(&self, status: Option<u16>) -> Option<Outcome> {
        let found = self.causes.iter().find(|cause| cause.status == status);
        found.map(|cause| cause.outcome)
    }

    /// Forgets the causes that did not end the main leg. A failed attempt may still explain its
    /// rejection, which can wait for a media engine or for the application.
    pub(crate) fn forget_causes(&mut self) {
        if self.main.is_some() {
            let is_ringing = self.answered_ms.is_none();
            self.causes
                .retain(|cause| is_ringing && cause.status.is_some());
        }
    }

    /// Notes an outgoing leg that the application is about to start.
    pub(crate) fn on_dial(&mut self, id: LegId, dial: &Dial) {
        // The call continues, so an earlier hang-up of another leg has not ended it.
        self.causes.retain(|cause| cause.status.is_some());
        if let Some(cdr) = &mut self.cdr {
            let parties = CdrLeg {
                from: truncate_text(&uri_of(&dial.from)),
                uri: Some(truncate_text(&dial.target)),
                ..CdrLeg::default()
            };
            cdr.add_outgoing(id, parties);
        }
    }

    /// Notes a target that is not dialled. The CDR reports it until a leg is started.
    pub(crate) fn on_skipped_target(&mut self, dial: &Dial, peer: &str) {
        if let Some(cdr) = &mut self.cdr {
            let parties = CdrLeg {
                from: truncate_text(&uri_of(&dial.from)),
                to: truncate_text(&uri_of(&dial.to)),
                uri: Some(truncate_text(&dial.target)),
                peer: Some(truncate_text(peer)),
                ..CdrLeg::default()
            };
            cdr.outgoing = vec![OutgoingLeg {
                id: LegId::NONE,
                answered: false,
                ended: true,
                parties,
            }];
        }
    }

    /// Notes that a failed TLS handshake has ended a leg. That leg's event follows at once.
    pub(crate) fn on_tls_failure(&mut self) {
        self.has_tls_failure = true;
    }

    /// Notes that the call continues after the loss of the leg `id`.
    pub(crate) fn on_redial(&mut self, id: LegId) {
        self.causes.clear();
        if self.lost_legs.len() < LEGS_PER_CALL_MAX {
            let lost = self
                .cdr
                .iter()
                .flat_map(|cdr| &cdr.outgoing)
                .find(|leg| leg.id == id);
            self.lost_legs.extend(lost.map(|leg| leg.parties.clone()));
        }
    }

    /// Makes `id` the main leg, because a transfer continues the call without another leg.
    pub(crate) fn continue_on(&mut self, id: LegId) {
        if self.end.is_some() {
            return;
        }

        self.main = Some(id);
        self.causes.clear();
        if self.answered_ms.is_some()
            && let Some(cdr) = &self.cdr
        {
            let original = &mut self.transfers.get_or_insert_default().original;
            *original = original.take().or_else(|| cdr.outgoing().cloned());
        }
    }

    /// Notes the outcome of a transfer.
    pub(crate) fn on_transfer(&mut self, mut transfer: CdrTransfer, age: Duration) {
        let Some(cdr) = &self.cdr else {
            return;
        };

        transfer.by = truncate_text(&transfer.by);
        transfer.to = truncate_text(&transfer.to);
        transfer.at_ms = millis(age);
        transfer.leg = if transfer.status < 300 {
            cdr.outgoing().cloned()
        } else {
            None
        };
        let list = &mut self.transfers.get_or_insert_default().list;
        if list.len() < TRANSFERS_MAX {
            list.push(transfer);
        }
    }

    /// Notes the peer at the remote end of a leg.
    pub(crate) fn on_peer(&mut self, id: LegId, peer: &str) {
        let Some(cdr) = &mut self.cdr else {
            return;
        };

        let parties = match cdr.outgoing.iter_mut().find(|leg| leg.id == id) {
            Some(leg) => Some(&mut leg.parties),
            None if self.main == Some(id) => cdr.incoming.as_mut(),
            None => None,
        };
        if let Some(parties) = parties {
            parties.peer = Some(truncate_text(peer));
        }
    }

    /// Notes the application's request to hang up one leg, or with `None` all legs.
    pub(crate) fn on_hang_up(&mut self, id: Option<LegId>) {
        if id.is_none() || self.main.is_none_or(|main| Some(main) == id) {
            self.note_cause(None, Reason::Hangup.by(EndedBy::Application));
        }
    }

    /// Observes an event before the application receives it.
    pub(crate) fn on_event(&mut self, sip: &SipCall, id: LegId, event: &Event, ages: CallAges) {
        let leg = sip.leg(id);
        match event {
            // `mark` is the application's number for a request. 0 identifies the response to the
            // leg's initial INVITE.
            Event::Response {
                mark: 0,
                method: Method::Invite,
                message,
            } if leg.is_some_and(Leg::is_outgoing) => {
                if !leg.is_some_and(Leg::has_received_2xx) {
                    let (status, outcome) = dial_failure(leg, message.as_ref());
                    return self.note_cause(Some(status), outcome);
                }

                self.main.get_or_insert(id);
                if let Some(cdr) = &mut self.cdr {
                    cdr.on_answered(sip, id);
                }
            }
            Event::Ended { cause, message } => {
                self.update_answer(sip, ages);
                if let Some(cdr) = &mut self.cdr {
                    cdr.on_ended(sip, id);
                }
                let by_request = message.is_some();
                self.on_leg_end(id, leg, *cause, by_request, ages.input_ms);
            }
            _ => {}
        }
    }

    /// Handles the end of a leg. `by_request` is true if its UA sent BYE or CANCEL.
    fn on_leg_end(
        &mut self,
        id: LegId,
        leg: Option<&Leg>,
        cause: EndCause,
        by_request: bool,
        age_ms: u32,
    ) {
        let party = leg.map_or(EndedBy::Callee, remote_party);
        let answered = leg.is_some_and(is_answered);
        let status = leg.and_then(Leg::status);

        // `None` if the leg's end does not explain itself, as after our own BYE or a rejection.
        let leg_outcome = match cause {
            EndCause::PeerBye if !by_request => Some(Reason::EndedElsewhere.by(party)),
            EndCause::PeerBye if answered => Some(Reason::Hangup.by(party)),
            EndCause::Unsubscribed => Some(Reason::Hangup.by(party)),
            EndCause::PeerBye | EndCause::Cancelled if by_request => {
                Some(Reason::Cancelled.by(party))
            }
            EndCause::Cancelled => Some(Reason::ConnectionLost.by(party)),
            EndCause::Lost if answered || self.main == Some(id) => {
                Some(Reason::DialogLost.by(party))
            }
            EndCause::NoAck => Some(Reason::NoAck.by(EndedBy::Callring)),
            EndCause::Expired => Some(Reason::SessionExpired.by(EndedBy::Callring)),
            _ => None,
        };

        let is_transport_failure =
            cause == EndCause::Rejected && status.is_none() && !leg.is_some_and(Leg::is_cancelled);
        if self.main == Some(id) {
            self.finish(leg_outcome, status.unwrap_or(0), age_ms);
        } else if answered && let Some(outcome) = leg_outcome {
            self.note_cause(None, outcome);
        } else if is_transport_failure {
            let reason = if std::mem::take(&mut self.has_tls_failure) {
                Reason::TlsFailed
            } else {
                Reason::Unreachable
            };
            // RFC 3261 8.1.3.1: a transport failure counts as a 503.
            self.note_cause(Some(503), reason.by(EndedBy::Callring));
        }
    }

    /// Records the answer of the main leg.
    pub(crate) fn update_answer(&mut self, sip: &SipCall, ages: CallAges) {
        let leg = self.main.and_then(|id| sip.leg(id));
        if self.answered_ms.is_none() && self.end.is_none() && leg.is_some_and(is_answered) {
            let is_outgoing = leg.is_some_and(Leg::is_outgoing);
            self.answered_ms = Some(if is_outgoing {
                ages.input_ms
            } else {
                ages.now_ms
            });
            self.is_answer_held = !is_outgoing;
            self.causes.retain(|cause| cause.status.is_none());
        }
    }

    /// Notes that a final response leaves on leg `id`. The answer counts from then if it was held
    /// for long, as during a stall. The next version of the record contains the correction.
    /// Returns whether the response answers the caller.
    pub(crate) fn on_response_sent(&mut self, id: LegId, age_ms: u32) -> bool {
        let is_answer = self.main == Some(id) && std::mem::take(&mut self.is_answer_held);
        if let Some(answered_ms) = &mut self.answered_ms
            && is_answer
            && self.end.is_none()
            && age_ms.saturating_sub(*answered_ms) >= ANSWER_HOLD_MS
        {
            *answered_ms = age_ms;
        }
        is_answer
    }

    /// Adopts the time of an answer that another owner of the call has sent during a partition, if
    /// it is earlier than the answer or end that is recorded here (PROTOCOL.md rule 22).
    pub(crate) fn note_earlier_answer(&mut self, age_ms: u32) {
        let first = self.answered_ms.or(self.end.map(|end| end.at_ms));
        if first.is_some_and(|first| age_ms < first) {
            self.answered_ms = Some(age_ms);
            if let Some(end) = self.end.as_mut().filter(|end| end.status != 200) {
                end.status = 200;
                end.outcome.reason = Reason::Hangup;
            }
        }
    }

    /// Ends the billed time if a party has hung up and the main leg's BYE only waits for an ACK.
    pub(crate) fn update_hangup(&mut self, sip: &SipCall, age_ms: u32) {
        let has_hung_up = self
            .cause(None)
            .is_some_and(|cause| cause.reason == Reason::Hangup);
        let main = self.main.and_then(|id| sip.leg(id));
        if has_hung_up && self.answered_ms.is_some() && main.is_some_and(Leg::is_ending) {
            self.finish(None, main.and_then(Leg::status).unwrap_or(0), age_ms);
        }
    }

    /// Records the end of the main leg, unless it is already known. The outcome is an earlier cause
    /// without a status or the leg's own `leg_outcome`, or else the cause for its final `status`.
    fn finish(&mut self, leg_outcome: Option<Outcome>, status: u16, at_ms: u32) {
        if self.end.is_some() {
            return;
        }

        let is_answered = self.answered_ms.is_some();
        let fallback = if is_answered {
            Reason::Hangup
        } else {
            Reason::Rejected
        };
        // Our BYE may have been waiting for an ACK when the UA sent its own. What made us hang up
        // has then ended the call. In an unanswered call, the leg's own outcome comes first.
        let earlier = if is_answered || leg_outcome.is_none() {
            self.cause(None)
        } else {
            None
        };
        let mut outcome = earlier
            .or(leg_outcome)
            .or(self.cause(Some(status)))
            .unwrap_or(fallback.by(EndedBy::Application));
        // A hang-up that has made the INVITE fail is reported as a cancellation.
        if outcome.reason == Reason::Hangup && !is_answered && status != 0 {
            outcome.reason = Reason::Cancelled;
        }

        self.causes = Vec::new();
        self.end = Some(MainLegEnd {
            outcome,
            status,
            at_ms: at_ms.max(self.answered_ms.unwrap_or(0)),
        });
    }

    /// Completes the accounting of a call that has ended, and returns its end.
    pub(crate) fn close(&mut self, sip: &SipCall, age_ms: u32) -> MainLegEnd {
        if self.end.is_none() {
            // No leg of an originated call was answered, or the main leg ended under an owner that
            // kept no accounting.
            let main_status = self.main.and_then(|id| sip.leg(id)).and_then(Leg::status);
            let failure_status = self.causes.iter().rev().find_map(|cause| cause.status);
            if self.main.is_none() && failure_status.is_some() {
                // The failed INVITE explains the end better than the application's hang-up.
                self.causes.retain(|cause| {
                    cause.status.is_some() || cause.outcome.ended_by != EndedBy::Application
                });
            }

            let outcome = if self.main.is_some() {
                Some(Reason::Other.by(EndedBy::Callring))
            } else if self.causes.is_empty() {
                Some(Reason::Hangup.by(EndedBy::Application))
            } else {
                None
            };
            self.finish(outcome, main_status.or(failure_status).unwrap_or(0), age_ms);
        }
        self.end.expect("`finish` sets the end")
    }
}
