//! Keeps the requests that this node has forwarded, and submits them again if their member fails
//! (SIP.md S3.6).
//!
//! Until a call has a record, it exists only on its owner. The node that received the INVITE
//! therefore keeps a copy until the final response has passed through it. If the member that got
//! the request is silent or gone, the copy is routed to the call's next owner, or a member is
//! chosen again to serve it as a new call.
//!
//! The table in `context/mod.rs` defines `is_present` and `is_unreachable`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::limits::RESUBMITTABLE_MAX;
use callring_base::map::{KeyedState, Map};
use callring_base::time::{Duration, Instant};

use super::placement::{PlacementConstraint, place};
use super::transaction_lookup::placeholder_key;
use super::{SetupHandler, TransactionKey};
use crate::context::{ClusterContext, MemberShard};
use crate::effect::Effect;
use crate::message_queue::RoutedMessage;
use crate::wire::{Frame, RelayPayload, Submit};

/// How long a request is kept: longer than an INVITE may ring (Timer C, RFC 3261 16.6).
const RETENTION: Duration = Duration::from_mins(4);
/// How long an unanswered request may be resubmitted. It may have been answered through another
/// node, and the members remember that only for 64*T1 from its first arrival anywhere. A caller
/// that rings for longer gets a failure response from the members that arbitrate its INVITE (SIP.md
/// S3.3).
const RESUBMIT_WITHIN: Duration = Duration::from_secs(24);
/// The maximum number of requests resubmitted per tick.
const RESUBMITS_PER_TICK: usize = 256;

/// Where a new call is submitted to.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(crate) member: MemberId,
    /// The hash of the Call-ID, which is the call's position on the ring.
    pub(crate) position: u64,
    /// The label that the serving member must have.
    pub(crate) label: Option<Box<str>>,
}

/// A forwarded request that has no final response yet.
#[derive(Debug)]
pub(crate) struct KeptRequest {
    /// The shard that it was forwarded to.
    pub(super) to: MemberShard,
    /// The call that it was routed to, or `None` if it was submitted to start a new call.
    key: Option<CallId>,
    position: u64,
    /// The label that the serving member must have.
    label: Option<Box<str>>,
    flow: Flow,
    bytes: Bytes,
    /// When it was forwarded.
    pub(super) since: Instant,
}

/// A kept request, and its place in [`KeptRequests::order`].
#[derive(Debug)]
struct KeptEntry {
    sequence: u64,
    request: KeptRequest,
}

/// The forwarded requests, by transaction, with indexes by receiver and by age.
#[derive(Debug)]
pub(crate) struct KeptRequests {
    all: Map<TransactionKey, KeptEntry>,
    /// The transactions that were forwarded to each member shard.
    members: BTreeMap<MemberShard, BTreeSet<TransactionKey>>,
    /// The transactions by sequence number, and so oldest first.
    order: BTreeMap<u64, TransactionKey>,
    next_sequence: u64,
    /// The transactions whose member is silent or gone.
    to_resubmit: BTreeSet<TransactionKey>,
}

impl KeptRequests {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            all: Map::with_hasher(hasher),
            members: BTreeMap::new(),
            order: BTreeMap::new(),
            next_sequence: 0,
            to_resubmit: BTreeSet::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns whether requests await resubmission.
    pub(super) fn is_busy(&self) -> bool {
        !self.to_resubmit.is_empty()
    }

    fn get(&self, transaction: TransactionKey) -> Option<&KeptRequest> {
        self.all.get(&transaction).map(|entry| &entry.request)
    }

    /// Keeps a request, replacing any other of its transaction. Evicts the oldest if there are too
    /// many.
    fn insert(&mut self, transaction: TransactionKey, kept: KeptRequest) {
        self.remove(transaction);
        if self.all.len() >= RESUBMITTABLE_MAX
            && let Some((_, oldest)) = self.order.first_key_value()
        {
            self.remove(*oldest);
        }

        let sequence = self.next_sequence;
        self.next_sequence = sequence.wrapping_add(1);
        self.order.insert(sequence, transaction);
        self.members.entry(kept.to).or_default().insert(transaction);
        self.all.insert(
            transaction,
            KeptEntry {
                sequence,
                request: kept,
            },
        );
    }

    /// Drops the requests that are older than [`RETENTION`].
    fn expire(&mut self, now: Instant) {
        while let Some((_, &oldest)) = self.order.first_key_value()
            && self
                .get(oldest)
                .is_some_and(|kept| now.since(kept.since) >= RETENTION)
        {
            self.remove(oldest);
        }
    }

    /// Returns the call that a request was routed to, and its owner at that time.
    pub(super) fn call(&self, transaction: TransactionKey) -> Option<(CallId, MemberId)> {
        let kept = self.get(transaction)?;
        Some((kept.key?, kept.to.member))
    }

    /// Returns the member that this transaction was submitted to, if it is still present.
    pub(crate) fn submitted_to<HeldOutput>(
        &self,
        transaction: TransactionKey,
        position: u64,
        cx: &ClusterContext<HeldOutput>,
    ) -> Option<MemberId> {
        let kept = self.get(transaction)?;
        let member = kept.to.member;
        (kept.key.is_none() && cx.is_present(member, placeholder_key(position))).then_some(member)
    }

    /// Returns whether a new call was submitted to a member that is not gone, and no other member
    /// accepts it. A 503 is unsafe then: the member may recover and send a second final response.
    pub(crate) fn may_still_answer<HeldOutput>(
        &self,
        transaction: TransactionKey,
        cx: &ClusterContext<HeldOutput>,
    ) -> bool {
        self.get(transaction).is_some_and(|kept| {
            let is_live = !cx.view().is_gone(kept.to.member);
            let constraint = PlacementConstraint {
                label: kept.label.as_deref(),
                affinity: None,
            };
            kept.key.is_none() && is_live && place(cx, kept.position, constraint).is_none()
        })
    }

    /// Removes the request of a transaction from the table and its indexes.
    pub(crate) fn remove(&mut self, transaction: TransactionKey) -> Option<KeptRequest> {
        let KeptEntry {
            sequence,
            request: kept,
        } = self.all.remove(&transaction)?;
        self.order.remove(&sequence);
        self.to_resubmit.remove(&transaction);
        if let Some(of_member) = self.members.get_mut(&kept.to) {
            of_member.remove(&transaction);
            if of_member.is_empty() {
                self.members.remove(&kept.to);
            }
        }
        Some(kept)
    }
}

impl<HeldOutput> SetupHandler<'_, HeldOutput> {
    /// Submits a request to the member that is to serve it, and keeps it for resubmission.
    pub(crate) fn submit(
        &mut self,
        transaction: TransactionKey,
        destination: Destination,
        submit: Submit,
        now: Instant,
    ) {
        let Destination {
            member,
            position,
            label,
        } = destination;
        let placeholder = placeholder_key(position);
        let kept = KeptRequest {
            to: self.cx.topology.shard_of(member, placeholder),
            key: None,
            position,
            label,
            flow: submit.flow.clone(),
            bytes: submit.bytes.clone(),
            since: now,
        };
        self.keep(transaction, kept, now);

        self.cx.stats.submitted += 1;
        self.cx.send(member, placeholder, Frame::Submit(submit));
    }

    /// Routes an INVITE to the owner of its transaction, and keeps it for resubmission.
    pub(crate) fn route_invite(
        &mut self,
        transaction: TransactionKey,
        key: CallId,
        owner: MemberId,
        flow: Flow,
        bytes: Bytes,
        now: Instant,
    ) {
        // The copy guards against a later failure of the owner. If that is unreachable already, the
        // lookup takes the request to a successor or reports that there is no record.
        if owner != self.cx.me() && !self.cx.is_unreachable(owner, key) {
            let kept = KeptRequest {
                to: self.cx.topology.shard_of(owner, key),
                key: Some(key),
                position: key.position,
                label: None,
                flow: flow.clone(),
                bytes: bytes.clone(),
                since: now,
            };
            self.keep(transaction, kept, now);
        }

        self.route_to_owner(key, owner, RelayPayload::Sip { flow, bytes }, now);
    }

    /// Keeps a forwarded request, and starts the tick that checks its receiver.
    fn keep(&mut self, transaction: TransactionKey, kept: KeptRequest, now: Instant) {
        self.setup.kept.insert(transaction, kept);
        self.start_ticking(now);
    }

    /// Resubmits requests whose member is silent or gone (SIP.md S3.6), and drops expired ones.
    pub(crate) fn resubmit_requests(&mut self, now: Instant) {
        let kept = &mut self.setup.kept;
        for (shard, transactions) in &kept.members {
            if self.cx.view().is_gone(shard.member) || self.cx.detector.is_silent(*shard) {
                kept.to_resubmit.extend(transactions);
            }
        }

        let due: Vec<TransactionKey> = kept
            .to_resubmit
            .iter()
            .take(RESUBMITS_PER_TICK)
            .copied()
            .collect();
        for transaction in due {
            self.resubmit(transaction, now);
        }

        self.setup.kept.expire(now);
    }

    /// Resubmits one request, unless it is too old or its member may yet serve it.
    fn resubmit(&mut self, transaction: TransactionKey, now: Instant) {
        // No other member can take the call, so the request stays until this one responds or is
        // gone.
        if self.setup.kept.may_still_answer(transaction, self.cx) {
            self.setup.kept.to_resubmit.remove(&transaction);
            return;
        }
        let Some(kept) = self.setup.kept.remove(transaction) else {
            return;
        };
        if now.since(kept.since) >= RESUBMIT_WITHIN {
            return;
        }

        let may_be_served = self.may_be_served_across_partition(&kept);
        let KeptRequest {
            key,
            flow,
            bytes,
            since,
            ..
        } = kept;
        if may_be_served {
            // SIP.md S3.8: a second call would ring the callee twice, so the request is given up.
            // The shard rejects it if it came on a connection to this node.
            self.cx.stats.dropped += 1;
            let message = RelayPayload::Sip { flow, bytes };
            return self.cx.effects.push(Effect::Unroutable { message });
        }

        self.cx.stats.resubmitted += 1;
        match key {
            // The lookup finds the successor if there is a record, and reports failure otherwise.
            Some(key) => {
                let routed =
                    RoutedMessage::for_call_setup(RelayPayload::Sip { flow, bytes }, since);
                self.cx.work.route_all(key, vec![routed]);
            }
            // No call is known for the request, so the shard places it again.
            None => self.cx.effects.push(Effect::Resubmit { flow, bytes }),
        }
    }
}
