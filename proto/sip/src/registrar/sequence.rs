//! Classifies a REGISTER by its CSeq as new, retransmitted, delayed, or sent by a user agent that
//! has restarted with the same Call-ID (NAMES.md N12, N13).

use super::bindings::{Bindings, flow_hash};
use super::entry::{Entry, LastRequest, TOMBSTONE_MS};
use super::request::{ContactUpdate, RegisterRequest, same_uri, stable_hash};
use callring_base::flow::Flow;

/// The position of a REGISTER among those of its Call-ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RegisterOrder {
    /// Its CSeq is the highest so far, or its grant has expired while it is still retransmitted.
    Next,
    /// It has been applied already.
    Retransmission,
    /// A later request has been applied (RFC 3261 10.3 step 7).
    Delayed,
    /// The user agent has started a new sequence.
    Restart,
}

impl Bindings {
    /// The latest entry of the Call-ID whose hash is `first_id`. Each restart adds one to the ID.
    pub(super) fn latest_entry(&self, first_id: u64) -> Option<&Entry> {
        let restarts = |entry: &&Entry| u32::try_from(entry.id.wrapping_sub(first_id)).ok();
        self.entries
            .iter()
            .filter(|entry| restarts(entry).is_some())
            .max_by_key(restarts)
    }
}

/// What an entry stores of a REGISTER that has just been applied.
pub(super) fn last_request(register: &RegisterRequest, flow: &Flow) -> LastRequest {
    let contents = stable_hash(&(register.updates(), flow_hash(flow)));
    let short = |hash: u64| u32::try_from(hash >> 32).unwrap_or_default();
    LastRequest {
        from_tag: short(register.from_tag),
        contents: short(contents),
        recent_ms: TOMBSTONE_MS,
    }
}

impl RegisterOrder {
    pub(super) fn of(register: &RegisterRequest, flow: &Flow, entry: &Entry) -> Self {
        if register.cseq > entry.cseq || register.is_query() {
            return Self::Next;
        }

        // Compare the request with the entry's latest one.
        let current = last_request(register, flow);
        let recent = entry.last.is_none_or(|last| last.recent_ms > 0);
        let same_tag = entry
            .last
            .is_some_and(|last| last.from_tag == current.from_tag);

        let hash = flow_hash(flow);
        let registration = entry.registration.as_ref();
        let same_flow =
            registration.is_some_and(|registration| flow_hash(&registration.flow) == hash);
        let old_flow = registration.is_some_and(|registration| {
            registration.previous_flows.contains(&hash)
                || registration.previous_flows.contains(&!hash)
        });

        let updates = register.updates();
        let binds = |update: &ContactUpdate| update.expires != Some(0);
        let is_bound = |update: &ContactUpdate| {
            entry
                .live()
                .any(|(_, contact)| same_uri(&contact.value, &update.value))
        };

        if register.cseq == entry.cseq {
            let same_contents = entry
                .last
                .is_none_or(|last| last.contents == current.contents);
            let in_effect = updates
                .iter()
                .all(|update| binds(update) == is_bound(update));
            let has_expired = entry
                .contacts()
                .any(|contact| contact.cseq == entry.cseq && contact.remaining_ms == 0);
            let same_transaction = same_tag && recent;

            return if same_contents && same_transaction && has_expired {
                Self::Next
            } else if same_contents && (same_transaction || in_effect && (same_tag || recent)) {
                Self::Retransmission
            } else if recent && old_flow && !same_flow {
                Self::Delayed
            } else {
                Self::Restart
            };
        }

        // Some user agents change their From tag with each request, so a new tag alone must not
        // undo a recent registration.
        let removes = updates.is_empty() || !updates.iter().all(binds);
        let undoes = removes || (same_flow || old_flow) && updates.iter().any(is_bound);
        if recent && (same_tag || undoes) {
            Self::Delayed
        } else {
            Self::Restart
        }
    }
}
