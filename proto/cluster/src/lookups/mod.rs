//! Lookups: route a message to its call's owner when this member is not the owner.
//!
//! A lookup never changes ownership. If the owner is unreachable and this member is its successor,
//! the lookup queues a claim to take the call over.
//!
//! Each call with waiting messages has one [`Lookup`]. It takes the owner from a local replica, or
//! else queries the members that the hash ring assigns to the call, and then all members (`query`).
//! It relays the messages and keeps them until their receipt is confirmed (`route`). It then stays
//! for a while as a cached route.
//!
//! A *named record* (`is_name`, NAMES.md), such as a user's registrations, has a key that any
//! member can compute. Its messages are routed by lookups too (`named_record`).

mod batching;
mod lookup;
mod named_record;
mod query;
mod route;

use std::collections::VecDeque;

use callring_base::ids::{CallId, MemberId};
use callring_base::map::{KeyedState, Map};
use callring_base::time::Instant;

use self::batching::{NotFoundCache, QueryBatcher};
use self::lookup::{KnownOwner, Lookup, LookupPhase};
use crate::context::ClusterContext;
use crate::message_queue::MessageQueue;
use crate::records::RecordTable;
use crate::recovery::PendingRecords;
use crate::wire::RelayPayload;

/// How many of the latest messages for named records are tracked. If the oldest of them still waits
/// for its owner, there is a backlog.
const NAMED_MESSAGES_WINDOW: usize = 512;

/// All lookups of one shard.
#[derive(Debug)]
pub(super) struct Lookups {
    /// The lookups in progress, and the finished ones that are cached as routes.
    open: Map<CallId, Lookup>,
    not_found: NotFoundCache,
    batcher: QueryBatcher,
    /// The keys of the latest messages for named records, oldest first.
    recent_named_keys: VecDeque<CallId>,
}

impl Lookups {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            open: Map::with_hasher(hasher),
            not_found: NotFoundCache::default(),
            batcher: QueryBatcher::default(),
            recent_named_keys: VecDeque::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    /// Returns whether there is a lookup or a cached route for `key`.
    pub(super) fn has(&self, key: CallId) -> bool {
        self.open.contains_key(&key)
    }

    /// Clears the negative cache, for example because a new member may have the calls.
    pub(super) fn clear_not_found(&mut self) {
        self.not_found = NotFoundCache::default();
    }

    /// Notes a local message for a named record.
    pub(super) fn note_named_message(&mut self, key: CallId) {
        if self.recent_named_keys.len() >= NAMED_MESSAGES_WINDOW {
            self.recent_named_keys.pop_front();
        }
        self.recent_named_keys.push_back(key);
    }

    /// Returns whether the oldest of the last [`NAMED_MESSAGES_WINDOW`] messages for named records
    /// still waits for an owner.
    pub(super) fn has_named_backlog<HeldOutput>(&self, records: &RecordTable<HeldOutput>) -> bool {
        let is_unserved =
            |key: &CallId| records.claiming(*key).is_some() || self.has_messages(*key);
        self.recent_named_keys.len() >= NAMED_MESSAGES_WINDOW
            && self.recent_named_keys.front().is_some_and(is_unserved)
    }

    /// Drops the queued messages for `key` that match.
    pub(super) fn drop_messages(&mut self, key: CallId, matches: impl Fn(&RelayPayload) -> bool) {
        if let Some(lookup) = self.open.get_mut(&key) {
            lookup.queue.remove(matches);
        }
    }

    /// Drops the matching messages of all lookups, and returns their number.
    pub(super) fn drop_messages_of_all_keys(
        &mut self,
        matches: fn(CallId, &RelayPayload) -> bool,
    ) -> u64 {
        self.open
            .iter_mut()
            .map(|(key, lookup)| lookup.queue.remove(|message| matches(*key, message)))
            .sum()
    }

    fn has_messages(&self, key: CallId) -> bool {
        self.open
            .get(&key)
            .is_some_and(|lookup| !lookup.has_no_messages())
    }

    /// Returns whether an earlier copy of `report` has been relayed, and will be resent if it is
    /// lost. A report carries a record that this member has discarded to the call's owner, and is
    /// repeated until the owner confirms it (rule 22).
    pub(crate) fn is_relaying_report(&self, key: CallId, report: &RelayPayload) -> bool {
        self.open.get(&key).is_some_and(|lookup| {
            matches!(lookup.phase, LookupPhase::Relayed(_))
                && lookup
                    .queue
                    .iter()
                    .any(|routed| routed.is_same_report(report))
        })
    }

    /// Removes a lookup, and returns its messages.
    fn close(&mut self, key: CallId) -> MessageQueue {
        self.open
            .remove(&key)
            .map(|lookup| lookup.queue)
            .unwrap_or_default()
    }

    /// Returns the lookup of `key`, starting one if necessary.
    fn entry(&mut self, key: CallId, hint: Option<MemberId>, now: Instant) -> &mut Lookup {
        self.open.get_or_insert_with(key, || Lookup::new(hint, now))
    }

    /// Returns the last known owner of a call.
    fn known_owner(&self, key: CallId) -> Option<&KnownOwner> {
        self.open.get(&key)?.known_owner.as_ref()
    }
}

/// Handles lookups, with access to the context and the tables of records and lookups.
#[derive(Debug)]
pub(super) struct LookupHandler<'a, HeldOutput> {
    pub(super) cx: &'a mut ClusterContext<HeldOutput>,
    pub(super) records: &'a mut RecordTable<HeldOutput>,
    pub(super) lookups: &'a mut Lookups,
    /// The records that were loaded from the store, and are not restored or dropped yet.
    pub(super) recovering: &'a mut PendingRecords,
}
