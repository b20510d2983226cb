//! Lookup of the records that are created on demand.
//!
//! Any member can compute the key of a named record (NAMES.md), and of a call that an external
//! client asks the cluster to *originate* (PROTOCOL.md rule 30). Such a record may not exist yet,
//! and two members should not both create it. While no owner is known, its messages therefore go to
//! the first reachable member that the hash ring assigns to its key. That member either has the
//! record or creates it with a claim (N2). A read never creates one (N9).

use callring_base::ids::CallId;
use callring_base::time::Instant;

use super::LookupHandler;
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::wire::RelayPayload;

/// Returns whether this message creates the record if it does not exist.
pub(super) fn creates_missing_record(key: CallId, message: &RelayPayload) -> bool {
    if key.is_name() {
        match message {
            RelayPayload::Sip { .. } => true,
            RelayPayload::Signal { body, .. } => {
                body.starts_with(RelayPayload::SHARED_CHANGE)
                    || body.starts_with(RelayPayload::CREATE)
            }
        }
    } else {
        message.is_originate_request()
    }
}

impl<HeldOutput> LookupHandler<'_, HeldOutput> {
    /// Relays the queued messages to the first reachable member on the ring. If that is this
    /// member, it claims the record if a message creates it, and otherwise queries the others.
    pub(super) fn route_to_first_on_ring(&mut self, key: CallId, now: Instant) {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return;
        };

        let first = self.cx.first_reachable_on_ring(key, &lookup.excluded);
        match first.filter(|first| *first != self.cx.me()) {
            Some(first) => self.relay_all(key, first, now),
            None if self.has_creating_message(key) => self.claim_from_lookup(key),
            None => self.query_members(key, now),
        }
    }

    /// Returns whether the queued messages go to the first member on the ring while no owner is
    /// known.
    pub(super) fn routes_by_position(&self, key: CallId) -> bool {
        key.is_name() || self.has_creating_message(key)
    }

    /// Returns whether any queued message creates the record if it does not exist.
    fn has_creating_message(&self, key: CallId) -> bool {
        self.lookups.open.get(&key).is_some_and(|lookup| {
            lookup
                .queue
                .iter()
                .any(|routed| creates_missing_record(key, &routed.message))
        })
    }

    /// Ends the lookup, and claims the record for its messages.
    fn claim_from_lookup(&mut self, key: CallId) {
        let messages = self.lookups.close(key).take();
        self.claim_or_create(key, messages);
    }

    /// For a named record, queues a claim, which finds the record if any member has it and creates
    /// it otherwise. For a call, leaves that decision to the shard.
    pub(super) fn claim_or_create(&mut self, key: CallId, messages: Vec<RoutedMessage>) {
        if !key.is_name() {
            // A request to originate a call is reported as not found. The shard then decides
            // whether it has capacity for a new call, and claims it if so.
            let (originates, others): (Vec<_>, _) = messages
                .into_iter()
                .partition(|routed| creates_missing_record(key, &routed.message));
            self.cx.work.report_not_found(key, originates);
            return self.cx.work.route_all(key, others);
        }

        let mut queue = MessageQueue::default();
        for routed in messages {
            queue.push(routed);
        }
        self.cx.work.claim_with_messages(key, queue);
    }

    /// Handles a lookup that has found neither a reachable owner nor a replica that should take
    /// over. If any member has the record, even from an earlier owner, it still exists and this
    /// member claims it (N9).
    pub(super) fn on_named_not_found(&mut self, key: CallId) {
        let is_record_found = self
            .lookups
            .open
            .get(&key)
            .is_some_and(|lookup| lookup.is_record_found)
            || self.records.replica(key).is_some();
        if is_record_found || self.has_creating_message(key) {
            return self.claim_from_lookup(key);
        }

        self.cx
            .work
            .report_not_found(key, self.lookups.close(key).take());
    }
}
