//! Classifies a REGISTER by its CSeq as new, retransmitted, delayed, or sent by a user agent that
//! has restarted with the same Call-ID (NAMES.md N12, N13).
//!
//! A higher CSeq is always new. Otherwise the CSeq alone is ambiguous: a delayed request must not
//! undo a later one, but a user agent that restarts its sequence must be able to register. The
//! *entry*, which stores the registration of one Call-ID, therefore keeps hashes of its latest
//! request's From tag, contacts and flow. That request is *recent* for 64*T1, during which it or an
//! earlier one may still arrive.
//!
//! | CSeq | Condition (the first match applies) | Result |
//! |---|---|---|
//! | same | It repeats the recent request, one of whose contacts has expired. | next |
//! | same | It is a copy of the latest request. | retransmission |
//! | same | The latest request is recent, and this one uses a previous flow. | delayed |
//! | lower | The latest request is recent, and this one has its tag or would undo it. | delayed |
//! | either | Otherwise. | restart |

use callring_base::flow::Flow;

use super::bindings::{Bindings, flow_hash, superseded};
use super::entry::{Entry, LastRequest, TOMBSTONE_MS};
use super::request::{ContactUpdate, RegisterRequest, same_uri, stable_hash};

/// The position of a REGISTER among those of its Call-ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RegisterOrder {
    /// Its CSeq is the highest so far. Or it is a retransmission, but the expiry granted to the
    /// first copy has already passed, so it must be applied again.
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
        // IDs are 64-bit hashes, so an entry less than 2^32 above `first_id` has the same Call-ID.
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
        recent_ms: TOMBSTONE_MS, // 64*T1
    }
}

impl RegisterOrder {
    /// Classifies `register`, which arrived on `flow`, against the latest entry of its Call-ID.
    pub(super) fn of(register: &RegisterRequest, flow: &Flow, entry: &Entry) -> Self {
        if register.cseq > entry.cseq || register.is_query() {
            return Self::Next;
        }

        let comparison = Comparison::new(register, flow, entry);
        if register.cseq == entry.cseq {
            Self::with_same_cseq(register.updates(), entry, &comparison)
        } else {
            Self::with_lower_cseq(register.updates(), entry, &comparison)
        }
    }

    fn with_same_cseq(updates: &[ContactUpdate], entry: &Entry, comparison: &Comparison) -> Self {
        let Comparison {
            recent,
            same_tag,
            same_contents,
            same_flow,
            previous_flow,
        } = *comparison;
        let same_transaction = same_tag && recent;
        let in_effect = updates
            .iter()
            .all(|update| adds_contact(update) == is_bound(entry, update));
        let has_expired = entry
            .contacts()
            .any(|contact| contact.cseq == entry.cseq && contact.remaining_ms == 0);

        // With the same contents, any two of `same_tag`, `recent` and `in_effect` identify a copy
        // of the latest request. `in_effect` means that the bindings already are as the request
        // asks.
        let is_copy = same_contents && (same_transaction || (in_effect && (same_tag || recent)));

        if same_contents && same_transaction && has_expired {
            Self::Next
        } else if is_copy {
            Self::Retransmission
        } else if recent && previous_flow && !same_flow {
            Self::Delayed
        } else {
            Self::Restart
        }
    }

    fn with_lower_cseq(updates: &[ContactUpdate], entry: &Entry, comparison: &Comparison) -> Self {
        // Some user agents change their From tag with each request, so a new tag alone must not
        // undo a recent registration.
        let removes = updates.is_empty() || !updates.iter().all(adds_contact);
        let on_known_flow = comparison.same_flow || comparison.previous_flow;
        let undoes =
            removes || (on_known_flow && updates.iter().any(|update| is_bound(entry, update)));

        if comparison.recent && (comparison.same_tag || undoes) {
            Self::Delayed
        } else {
            Self::Restart
        }
    }
}

/// How a REGISTER compares with the latest one that its entry has applied.
#[derive(Clone, Copy)]
struct Comparison {
    /// The latest request was applied less than 64*T1 ago, or its age is unknown.
    recent: bool,
    /// Both have the same From tag.
    same_tag: bool,
    /// Both have the same contacts and flow, or the entry has no hash of them.
    same_contents: bool,
    /// The REGISTER arrived on the registration's current flow.
    same_flow: bool,
    /// The REGISTER arrived on one of the registration's previous flows.
    previous_flow: bool,
}

impl Comparison {
    fn new(register: &RegisterRequest, flow: &Flow, entry: &Entry) -> Self {
        let current = last_request(register, flow);
        let hash = flow_hash(flow);
        let registration = entry.registration.as_ref();

        Self {
            recent: entry.last.is_none_or(|last| last.recent_ms > 0),
            same_tag: entry
                .last
                .is_some_and(|last| last.from_tag == current.from_tag),
            same_contents: entry
                .last
                .is_none_or(|last| last.contents == current.contents),
            same_flow: registration
                .is_some_and(|registration| flow_hash(&registration.flow) == hash),
            previous_flow: registration.is_some_and(|registration| {
                registration.previous_flows.contains(&hash)
                    || registration.previous_flows.contains(&superseded(hash))
            }),
        }
    }
}

/// Whether the update adds or refreshes its contact, as opposed to removing it.
fn adds_contact(update: &ContactUpdate) -> bool {
    update.expires != Some(0)
}

/// Whether the entry has an unexpired binding for the update's contact.
fn is_bound(entry: &Entry, update: &ContactUpdate) -> bool {
    entry
        .live()
        .any(|(_, contact)| same_uri(&contact.value, &update.value))
}
