//! The registration of one Call-ID, and how its replicas merge contact by contact, in CSeq order.
//!
//! Several cluster members keep a replica of each entry, and their owner applies REGISTER requests.
//! A REGISTER affects only the contacts that it lists. The owner carries the others over from its
//! own state, which may be stale. Each contact therefore has its own CSeq. Removals are recorded as
//! *tombstones*, so that a merge with an old replica cannot restore a contact (NAMES.md N6).
//!
//! A merge first combines the [`Removals`] of both replicas and drops every contact that they
//! cover. For each remaining contact, it keeps the version with the higher CSeq, or with the longer
//! lifetime if the CSeqs are equal. The flow and the Path come from the later replica that still
//! has contacts.

use std::collections::BTreeMap;

use callring_base::flow::Flow;
use callring_base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

use super::request::{same_uri, stable_hash, uri_of};

/// The maximum number of individual removals per entry. Beyond it, the oldest is folded into
/// [`Removals::below`].
const REMOVED_MAX: usize = 16;

/// Anything with less than this time left may already have expired on another member.
pub(super) const EXPIRY_SLACK_MS: u32 = 5_000;
/// The extra retention of a tombstone: 64*T1, during which a delayed request may still arrive.
pub(super) const TOMBSTONE_MS: u32 = 32_000;

/// One registered contact.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contact {
    /// The Contact value without its `expires` parameter.
    pub(super) value: String,
    /// `q` in thousandths.
    pub(super) weight: u16,
    /// The milliseconds left of the expiry that was granted to the user agent.
    pub(super) remaining_ms: u32,
    /// The contact's flow, if it differs from that of the latest REGISTER.
    pub(super) flow: Option<Box<Flow>>,
    /// The CSeq of the latest REGISTER that listed this contact.
    #[serde(skip)]
    pub(crate) cseq: u32,
}

/// The contacts and path registered under one Call-ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registered {
    pub(super) contacts: Vec<Contact>,
    /// The flow of the latest REGISTER.
    pub(super) flow: Flow,
    /// The Path values (RFC 3327).
    pub(super) path: Vec<String>,
    /// The `+sip.instance`, which with `reg_id` identifies a user agent's flow (RFC 5626).
    pub(super) instance: Option<String>,
    pub(super) reg_id: Option<u32>,
    /// The start of the User-Agent header.
    pub(super) agent: String,
    /// Hashes of the registration's previous flows, oldest first. The flows of registrations that
    /// it replaced are stored in their [`superseded`](super::bindings::superseded) form.
    pub(super) previous_flows: Vec<u64>,
}

/// The registration or tombstone for one Call-ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// A hash of the Call-ID and `reg-id`, plus the number of restarts with that Call-ID.
    pub(super) id: u64,
    /// CSeq of the latest REGISTER.
    pub(crate) cseq: u32,
    /// The milliseconds for which replicas retain the entry, longer than any granted expiry.
    pub(crate) retention_ms: u32,
    /// The registration, or `None` for a tombstone.
    pub(crate) registration: Option<Registered>,
    /// Removed contacts, which a merge must not restore.
    #[serde(skip)]
    pub(crate) removed: Removals,
    /// The latest REGISTER, unless the entry was stored without it.
    #[serde(skip)]
    pub(crate) last: Option<LastRequest>,
}

/// What distinguishes an entry's latest REGISTER from one sent after a restart (NAMES.md N13).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LastRequest {
    /// A hash of the From tag.
    pub(super) from_tag: u32,
    /// A hash of the contacts and the flow.
    pub(super) contents: u32,
    /// The milliseconds for which a copy of this request, or an earlier request, may still arrive.
    pub(super) recent_ms: u32,
}

/// The tombstones of an entry's removed contacts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removals {
    /// All contacts with a CSeq below this value are removed.
    pub(crate) below: u64,
    /// Individual removals: for each contact key, the highest CSeq that is removed.
    single: BTreeMap<u64, u32>,
}

impl Removals {
    /// Removes all contacts with a CSeq below `cseq`, and drops the individual removals that this
    /// makes redundant.
    pub(super) fn remove_below(&mut self, cseq: u64) {
        self.below = self.below.max(cseq);
        self.single.retain(|_, upto| u64::from(*upto) >= self.below);
    }

    /// Removes the versions of contact `key` up to and including the CSeq `upto`.
    fn add(&mut self, key: u64, upto: u32) {
        if !self.covers(key, upto) {
            self.single.insert(key, upto);
        }
    }

    /// Whether the version of contact `key` that was registered with `cseq` is removed.
    fn covers(&self, key: u64, cseq: u32) -> bool {
        u64::from(cseq) < self.below || self.single.get(&key).is_some_and(|upto| cseq <= *upto)
    }

    /// Whether every removal in `other` is also recorded here.
    fn includes(&self, other: &Self) -> bool {
        self.below >= other.below
            && other
                .single
                .iter()
                .all(|(key, upto)| self.covers(*key, *upto))
    }

    /// Adds the removals of another replica.
    fn merge(&mut self, other: Self) {
        self.remove_below(other.below);
        for (key, upto) in other.single {
            self.add(key, upto);
        }
    }

    /// Drops the removed contacts from a registration. Returns `None` if none remains.
    fn apply_to(&self, registration: Option<Registered>) -> Option<Registered> {
        let mut registration = registration?;
        registration
            .contacts
            .retain(|contact| !self.covers(contact.key(), contact.cseq));
        (!registration.contacts.is_empty()).then_some(registration)
    }

    /// Records a REGISTER's removals: contacts with a zero expiry, even if unknown here, and old
    /// contacts that are different spellings of listed ones.
    pub(super) fn record(&mut self, requested: &[Contact], old: Option<&Registered>, cseq: u32) {
        // The request removes earlier versions, but not one that it registers itself.
        let upto = cseq.saturating_sub(1);
        for contact in requested {
            if contact.remaining_ms == 0 {
                self.add(contact.key(), upto);
            }
        }

        let Some(old) = old else {
            return;
        };
        for contact in &old.contacts {
            let is_respelt = requested
                .iter()
                .any(|new| new.value != contact.value && same_uri(&new.value, &contact.value));
            if is_respelt {
                self.add(contact.key(), upto);
            }
        }
    }

    /// Bounds the number of individual removals, by replacing the oldest ones with a higher
    /// `below`, which never exceeds `cseq`. That would also remove the `remaining` contacts with a
    /// lower CSeq, so their CSeqs are raised to `below`.
    pub(super) fn trim(&mut self, cseq: u32, remaining: &mut [Contact]) {
        while self.single.len() > REMOVED_MAX
            && let Some((&key, &upto)) = self.single.iter().min_by_key(|(_, upto)| **upto)
        {
            let below = upto.saturating_add(1).min(cseq);
            self.single.remove(&key);
            self.remove_below(below.into());
            for contact in &mut *remaining {
                contact.cseq = contact.cseq.max(below);
            }
        }
    }
}

impl Contact {
    /// Identifies the contact within its entry.
    fn key(&self) -> u64 {
        stable_hash(&uri_of(&self.value))
    }

    /// Whether this version of a contact has a higher CSeq than `other`, or the same CSeq and a
    /// lifetime that is at most [`EXPIRY_SLACK_MS`] shorter. The lifetimes matter because both
    /// sides of a network partition can have granted the same REGISTER, with different expiries.
    fn is_as_recent_as(&self, other: &Self) -> bool {
        if self.cseq != other.cseq {
            return self.cseq > other.cseq;
        }
        self.remaining_ms.saturating_add(EXPIRY_SLACK_MS) >= other.remaining_ms
    }
}

impl Registered {
    /// Merges in the contacts of an earlier registration.
    fn merge_earlier(&mut self, earlier: Self) {
        let keys: Vec<u64> = self.contacts.iter().map(Contact::key).collect();
        for mut other in earlier.contacts {
            // A contact stores its flow only if that differs from its registration's flow.
            let flow = other.flow.unwrap_or_else(|| Box::new(earlier.flow.clone()));
            other.flow = Some(flow).filter(|flow| **flow != self.flow);

            let key = other.key();
            let same_contact = self
                .contacts
                .iter_mut()
                .zip(&keys)
                .find_map(|(own, own_key)| (*own_key == key).then_some(own));
            match same_contact {
                Some(own) if own.cseq > other.cseq => {}
                Some(own) if own.cseq < other.cseq => *own = other,
                Some(own) => own.remaining_ms = own.remaining_ms.max(other.remaining_ms),
                None => self.contacts.push(other),
            }
        }

        self.contacts.dyn_sort_by_key(|contact| contact.cseq);
    }
}

impl Entry {
    /// Creates an empty entry.
    pub(super) fn new(id: u64) -> Self {
        Self {
            id,
            cseq: 0,
            retention_ms: 0,
            registration: None,
            removed: Removals::default(),
            last: None,
        }
    }

    pub(crate) fn contacts(&self) -> impl Iterator<Item = &Contact> {
        self.registration
            .iter()
            .flat_map(|registration| &registration.contacts)
    }

    pub(crate) fn contacts_mut(&mut self) -> impl Iterator<Item = &mut Contact> {
        self.registration
            .iter_mut()
            .flat_map(|registration| &mut registration.contacts)
    }

    /// Subtracts the time that has passed since the entry was serialised from all lifetimes.
    pub(crate) fn age_by(&mut self, ms: u32) {
        self.retention_ms = self.retention_ms.saturating_sub(ms);
        if let Some(last) = &mut self.last {
            last.recent_ms = last.recent_ms.saturating_sub(ms);
        }
        for contact in self.contacts_mut() {
            contact.remaining_ms = contact.remaining_ms.saturating_sub(ms);
        }
    }

    /// The contacts that have not expired.
    pub(super) fn live(&self) -> impl Iterator<Item = (&Registered, &Contact)> {
        self.registration
            .iter()
            .flat_map(|registration| {
                registration
                    .contacts
                    .iter()
                    .map(move |contact| (registration, contact))
            })
            .filter(|(_, contact)| contact.remaining_ms > 0)
    }

    /// Removes all contacts, leaving a tombstone that outlives every replica of the entry.
    pub(super) fn make_tombstone(&mut self, retention_ms: u32) {
        self.removed
            .remove_below(u64::from(self.cseq).saturating_add(1));
        self.registration = None;
        self.retention_ms = retention_ms.saturating_add(TOMBSTONE_MS);
    }

    /// Removes the matching contacts and returns how many there were.
    pub(super) fn remove(&mut self, mut matches: impl FnMut(&Contact) -> bool) -> usize {
        let Some(registration) = &mut self.registration else {
            return 0;
        };

        let removed: Vec<Contact> = registration
            .contacts
            .extract_if(.., |contact| matches(contact))
            .collect();
        for contact in &removed {
            self.removed.add(contact.key(), self.cseq);
        }

        if registration.contacts.is_empty() {
            self.make_tombstone(self.retention_ms);
        }
        removed.len()
    }

    /// Undoes a REGISTER except for the lifetimes that it extended, and the contacts' flows.
    /// Restores the contacts and CSeqs of `old`, keeping the longer of the two lifetimes for each
    /// contact.
    pub(super) fn keep_only_longer_expiries(&mut self, old: &Self) {
        let contacts = old
            .contacts()
            .map(|old| {
                let new = self.contacts().find(|new| same_uri(&new.value, &old.value));
                Contact {
                    remaining_ms: old.remaining_ms.max(new.map_or(0, |new| new.remaining_ms)),
                    flow: new.unwrap_or(old).flow.clone(),
                    ..old.clone()
                }
            })
            .collect();

        if let Some(registration) = &mut self.registration {
            registration.contacts = contacts;
        }
        self.cseq = old.cseq;
        self.removed = old.removed.clone();
        self.last = old.last;
    }

    /// Merges two replicas of an entry.
    pub(super) fn merge(self, other: Self) -> Self {
        // The contacts break a tie, so that the result does not depend on the argument order.
        fn rank(entry: &Entry) -> (u32, Vec<&str>) {
            (
                entry.cseq,
                entry.contacts().map(|contact| &*contact.value).collect(),
            )
        }

        let (mut later, earlier) = if rank(&self) >= rank(&other) {
            (self, other)
        } else {
            (other, self)
        };

        if later.cseq == earlier.cseq {
            later.last = later.last.max(earlier.last);
        }
        later.retention_ms = later.retention_ms.max(earlier.retention_ms);

        // Drop the removed contacts from both registrations, and merge what remains.
        later.removed.merge(earlier.removed);
        later.registration = later.removed.apply_to(later.registration.take());
        if let Some(remaining) = later.removed.apply_to(earlier.registration) {
            match &mut later.registration {
                Some(registration) => registration.merge_earlier(remaining),
                None => later.registration = Some(remaining),
            }
        }
        later
    }

    /// Whether merging `other` would add nothing, ignoring contacts that are about to expire.
    pub(super) fn subsumes(&self, other: &Self) -> bool {
        if self.cseq < other.cseq {
            return false;
        }
        if self.removed.below > u64::from(other.cseq) {
            // Every contact that `other` can have is already removed here.
            return true;
        }
        if !self.removed.includes(&other.removed) {
            return false;
        }

        let own_by_key: Vec<_> = self.contacts().map(|own| (own.key(), own)).collect();
        let is_subsumed = |contact: &Contact| {
            let key = contact.key();
            self.removed.covers(key, contact.cseq)
                || own_by_key
                    .iter()
                    .any(|(own_key, own)| *own_key == key && own.is_as_recent_as(contact))
        };

        other
            .contacts()
            .all(|contact| contact.remaining_ms <= EXPIRY_SLACK_MS || is_subsumed(contact))
    }
}
