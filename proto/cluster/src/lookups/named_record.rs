//! Lookup of named records, and of originated calls (PROTOCOL.md rule 30).
//!
//! The first member at the ring position either has the record or creates it with a claim (NAMES.md
//! N2). A read never creates one (N9).

use super::LookupHandler;
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::wire::RelayPayload;
use callring_base::ids::CallId;
use callring_base::time::Instant;

/// Returns whether this message creates the record if it does not exist.
pub(super) fn creates(key: CallId, message: &RelayPayload) -> bool {
    if key.is_name() {
        match message {
            RelayPayload::Sip { .. } => true,
            RelayPayload::Signal { body, .. } => {
                body.starts_with(RelayPayload::SHARED_CHANGE)
                    || body.starts_with(RelayPayload::CREATE)
            }
        }
    } else {
        message.order().is_some()
    }
}

impl<H> LookupHandler<'_, H> {
    /// Relays the queued messages to the first present member at the position. If that is this
    /// member, it claims the record or queries the others.
    pub(super) fn route_to_first(&mut self, key: CallId, now: Instant) {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return;
        };

        let first = self.cx.first_at(key, &lookup.excluded);
        match first.filter(|first| *first != self.cx.me()) {
            Some(first) => self.relay_all(key, first, None, now),
            None if self.creates(key) => self.create(key),
            None => self.query_members(key, now),
        }
    }

    /// Returns whether the queued messages go to the first member at the position while no owner is
    /// known.
    pub(super) fn routes_by_position(&self, key: CallId) -> bool {
        key.is_name() || self.creates(key)
    }

    /// Returns whether any queued message creates the record if it does not exist.
    fn creates(&self, key: CallId) -> bool {
        self.lookups.open.get(&key).is_some_and(|lookup| {
            lookup
                .queue
                .iter()
                .any(|routed| creates(key, &routed.message))
        })
    }

    fn create(&mut self, key: CallId) {
        let messages = self.lookups.close(key).take();
        self.claim_for(key, messages);
    }

    /// Starts a claim, which finds the record if any member has it and creates it otherwise.
    pub(super) fn claim_for(&mut self, key: CallId, messages: Vec<RoutedMessage>) {
        // This is a request to originate a call.
        if !key.is_name() {
            // The shard decides whether it has capacity for a new call.
            let (originates, others): (Vec<_>, _) = messages
                .into_iter()
                .partition(|routed| creates(key, &routed.message));
            self.cx.work.not_found(key, originates);
            return self.cx.work.route_all(key, others);
        }

        let mut queue = MessageQueue::default();
        for routed in messages {
            queue.push(routed);
        }
        self.cx.work.claim_for(key, queue);
    }

    /// Handles a lookup that has found neither an owner nor a successor. The record still exists if
    /// any member has it, even under a lower ballot or without being listed (N9).
    pub(super) fn on_named_not_found(&mut self, key: CallId) {
        let is_held = self
            .lookups
            .open
            .get(&key)
            .is_some_and(|lookup| lookup.has_holder)
            || self.records.replica(key).is_some();
        if is_held || self.creates(key) {
            return self.create(key);
        }

        self.cx.work.not_found(key, self.lookups.close(key).take());
    }
}
