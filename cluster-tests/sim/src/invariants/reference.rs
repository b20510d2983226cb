//! The reference model: what was sent to each UA, and therefore what every later owner of its call
//! must know. It is independent of how nodes work.

use std::collections::{BTreeMap, BTreeSet};

use callring_proto::base::ids::{Ballot, MemberId, NodeId, Version};
use callring_proto::base::time::Instant;
use callring_proto::cluster::RecordStatus;
use callring_proto::shard::RecordProbe;
use callring_proto::sip::{Message, Method};

/// The state of one leg in a node's record.
#[derive(Clone, Debug)]
pub(crate) struct LegState {
    pub(crate) probe: RecordProbe,
    pub(crate) has_ended: bool,
}

/// Returns the tag of the party that receives a message. An initial request has none.
pub(crate) fn remote_tag(message: &Message) -> Option<&str> {
    match message.is_request() {
        true => message.to_tag(),
        false => message.from_tag(),
    }
}

fn dialog_of(message: &Message) -> (String, String) {
    let tag = remote_tag(message).unwrap_or_default();
    (message.call_id().to_owned(), tag.to_owned())
}

/// A SIP message that a node emits for a call.
pub(super) struct Emission<'a> {
    pub(super) at: Instant,
    pub(super) message: &'a Message,
    /// The call's record on the emitting node.
    pub(super) emitter: Option<&'a RecordStatus>,
    /// The message's leg in that record.
    pub(super) leg: Option<&'a LegState>,
    /// Whether this is the message's first transmission.
    pub(super) fresh: bool,
    /// Whether the message was sent without any available replica.
    pub(super) degraded: bool,
}

impl Emission<'_> {
    /// Returns the emitter's record if it owns the call.
    pub(super) fn owner(&self) -> Option<&RecordStatus> {
        self.emitter.filter(|holding| holding.owned)
    }

    /// Returns the state change that the message reveals, which must not be lost afterwards.
    pub(super) fn event(&self) -> Option<VisibleEvent> {
        let message = self.message;
        let number = message.cseq_number();
        if message.is_request() {
            return (*message.method() != Method::Ack).then(|| VisibleEvent::Request {
                number,
                ends: *message.method() == Method::Bye,
            });
        }

        match (message.status().unwrap_or(0), message.method()) {
            (200..300, Method::Bye) => Some(VisibleEvent::Ended),
            (200..300, Method::Cancel) => None,
            (200..300, method) => Some(VisibleEvent::Answered {
                number,
                confirms: *method == Method::Invite,
            }),
            _ => None,
        }
    }
}

/// A change of call state that a message reveals to a UA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VisibleEvent {
    /// The UA's request with this CSeq succeeded.
    Answered { number: u32, confirms: bool },
    /// The UA's BYE was accepted.
    Ended,
    /// The call sent a request of its own.
    Request { number: u32, ends: bool },
}

impl VisibleEvent {
    /// Whether a record contains the event.
    pub(super) fn is_in(self, LegState { probe, has_ended }: &LegState) -> bool {
        match self {
            Self::Answered { number, confirms } => {
                (probe.confirmed || !confirms) && probe.remote_seq >= Some(number)
            }
            Self::Ended => *has_ended,
            // The BYE for a late 2xx is stateless, because its leg has ended before.
            Self::Request { ends: true, .. } => *has_ended,
            Self::Request { number, .. } => probe.local_seq >= number,
        }
    }
}

/// A request that the call sent, as of its first transmission.
#[derive(Clone, Debug)]
pub(crate) struct SentRequest {
    pub(crate) branch: String,
    pub(crate) epoch: u32,
    pub(crate) bye: bool,
    pub(crate) at: Instant,
}

/// The history of one call's outputs.
#[derive(Debug, Default)]
pub(crate) struct CallHistory {
    /// The first emitter of each epoch, and the time of its first output.
    pub(crate) emitters: BTreeMap<u32, (MemberId, Instant)>,
    /// The hashes of all emitted messages.
    pub(crate) emitted: BTreeSet<u64>,
    /// The dialogs by Call-ID and remote tag.
    pub(crate) legs: BTreeMap<(String, String), LegHistory>,
    /// The highest position that was committed at the time of an output.
    pub(crate) committed: (Ballot, Version),
    /// Whether an output was sent without a replica, and marked as degraded. That voids the
    /// guarantees.
    pub(crate) degraded: bool,
    /// The nodes that have emitted as the owner since the first fault.
    pub(super) served_by: BTreeSet<NodeId>,
}

/// The history of one leg's outputs.
#[derive(Debug, Default)]
pub(crate) struct LegHistory {
    /// Whether the INVITE got a 2xx.
    pub(crate) confirmed: bool,
    /// The highest CSeq of a UA's request that got a 2xx.
    pub(crate) answered: u32,
    /// Whether a BYE, or a 2xx to one, was sent.
    pub(crate) ended: bool,
    /// The branch of the last CANCEL that was sent.
    pub(super) cancelled: Option<String>,
    /// The call's own requests by CSeq.
    pub(crate) requests: BTreeMap<u32, SentRequest>,
}

impl CallHistory {
    /// Returns the highest epoch that has emitted.
    pub(super) fn epoch(&self) -> u32 {
        self.emitters.keys().next_back().copied().unwrap_or(0)
    }

    /// Returns the history of the emission's leg.
    pub(super) fn leg(&self, emission: &Emission<'_>) -> Option<&LegHistory> {
        self.legs.get(&dialog_of(emission.message))
    }

    /// Whether the end of a leg was sent.
    pub(crate) fn has_ended_leg(&self) -> bool {
        self.legs.values().any(|leg| leg.ended)
    }

    /// Records an emission after it has been checked.
    pub(super) fn record(&mut self, emission: &Emission<'_>) {
        let Some(owner) = emission.owner() else {
            return;
        };

        let ballot = owner.ballot;
        let event = emission.event();
        let emitter = (ballot.owner, emission.at);
        self.emitters.entry(ballot.epoch).or_insert(emitter);
        self.degraded |= emission.degraded;
        self.committed = self.committed.max((ballot, owner.committed));

        let leg = self.legs.entry(dialog_of(emission.message)).or_default();
        match event {
            Some(VisibleEvent::Answered { number, confirms }) => {
                leg.confirmed |= confirms;
                leg.answered = leg.answered.max(number);
            }
            Some(VisibleEvent::Ended) => leg.ended = true,
            Some(VisibleEvent::Request { number, ends }) => {
                leg.ended |= ends;
                if *emission.message.method() == Method::Cancel {
                    leg.cancelled = emission.message.branch().map(str::to_owned);
                }

                leg.requests.entry(number).or_insert_with(|| SentRequest {
                    at: emission.at,
                    branch: emission.message.branch().unwrap_or_default().to_owned(),
                    epoch: ballot.epoch,
                    bye: ends,
                });
            }
            None => {}
        }
    }
}
