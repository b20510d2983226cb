//! Which word on a contact is the latest. A REGISTER speaks only of the contacts that it names; the
//! others its owner carries over from what it knows, which may be out of date. So each contact has
//! a CSeq of its own, its removal is state (NAMES.md N6), and entries are joined contact by
//! contact.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::book::{Bound, Contact, Entry, FADING_MS, STONE_MS};
use super::register::{print_of, uri_of};
use super::take::same;

/// Single removals that an entry keeps. Above: the oldest stands for all that is older.
const REMOVED_MAX: usize = 16;

/// What has been removed from an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Removed {
    /// Every contact with a lower CSeq.
    below: u64,
    /// Single contacts by their key, each up to a CSeq.
    single: BTreeMap<u64, u32>,
}

impl Removed {
    pub(super) fn all_below(&mut self, order: u64) {
        self.below = self.below.max(order);
        self.single.retain(|_, upto| u64::from(*upto) >= self.below);
    }

    fn add(&mut self, key: u64, upto: u32) {
        if !self.has(key, upto) {
            self.single.insert(key, upto);
        }
    }

    fn has(&self, key: u64, order: u32) -> bool {
        u64::from(order) < self.below || self.single.get(&key) >= Some(&order)
    }

    /// What a REGISTER removes: what it says so of, whether that is known here or not, and other
    /// spellings of what it names.
    pub(super) fn note(&mut self, asked: &[Contact], old: Option<&Bound>, order: u32) {
        let old = old.into_iter().flat_map(|old| &old.contacts);
        let respelt = old.filter(|old| {
            let mut asked = asked.iter();
            asked.any(|one| one.value != old.value && same(&one.value, &old.value))
        });
        for one in asked.iter().filter(|one| one.left_ms == 0).chain(respelt) {
            self.add(one.key(), order.saturating_sub(1));
        }
    }

    /// Forgets the oldest single removals, at a REGISTER of this CSeq. Contacts that stay and are
    /// older still count as named then.
    pub(super) fn trim(&mut self, order: u32, stay: &mut [Contact]) {
        while self.single.len() > REMOVED_MAX
            && let Some((&key, &upto)) = self.single.iter().min_by_key(|(_, upto)| **upto)
        {
            let below = upto.saturating_add(1).min(order);
            self.single.remove(&key);
            self.all_below(below.into());
            for one in &mut *stay {
                one.order = one.order.max(below);
            }
        }
    }
}

impl Contact {
    /// Names it within its entry.
    fn key(&self) -> u64 {
        print_of(&uri_of(&self.value))
    }
}

impl Bound {
    /// Takes in the contacts of an earlier word.
    fn take_in(&mut self, earlier: Self) {
        let keys: Vec<u64> = self.contacts.iter().map(Contact::key).collect();
        for mut other in earlier.contacts {
            let by = other.flow.unwrap_or_else(|| Box::new(earlier.flow.clone()));
            other.flow = Some(by).filter(|by| **by != self.flow);
            let key = other.key();
            let mut own = self.contacts.iter_mut().zip(&keys);
            match own.find_map(|(own, known)| (*known == key).then_some(own)) {
                Some(own) if own.order > other.order => {}
                Some(own) if own.order < other.order => *own = other,
                Some(own) => own.left_ms = own.left_ms.max(other.left_ms),
                None => self.contacts.push(other),
            }
        }
        self.contacts.sort_by_key(|one| one.order);
    }
}

impl Entry {
    /// One that nothing is known of.
    pub(super) fn new(id: u64) -> Self {
        Self {
            id,
            order: 0,
            kept_ms: 0,
            bound: None,
            removed: Removed::default(),
        }
    }

    fn contacts(&self) -> impl Iterator<Item = &Contact> {
        self.bound.iter().flat_map(|bound| &bound.contacts)
    }

    /// All of it is unbound. The stone outlives every copy of what it was.
    pub(super) fn turn_to_stone(&mut self, kept_ms: u32) {
        self.removed
            .all_below(u64::from(self.order).saturating_add(1));
        self.bound = None;
        self.kept_ms = kept_ms.saturating_add(STONE_MS);
    }

    /// Takes these contacts away. How many.
    pub(super) fn remove(&mut self, mut goes: impl FnMut(&Contact) -> bool) -> usize {
        let Some(bound) = &mut self.bound else {
            return 0;
        };
        let gone: Vec<Contact> = bound.contacts.extract_if(.., |one| goes(one)).collect();
        for one in &gone {
            self.removed.add(one.key(), self.order);
        }
        if bound.contacts.is_empty() {
            self.turn_to_stone(self.kept_ms);
        }
        gone.len()
    }

    /// It has the contacts and the CSeqs of `old` again, each with the longer of its lifetimes.
    pub(super) fn only_prolong(&mut self, old: &Self) {
        let longer = old.contacts().map(|old| {
            let new = self.contacts().find(|one| same(&one.value, &old.value));
            Contact {
                left_ms: old.left_ms.max(new.map_or(0, |new| new.left_ms)),
                flow: new.unwrap_or(old).flow.clone(),
                ..old.clone()
            }
        });
        let contacts = longer.collect();
        self.bound = self.bound.take().map(|bound| Bound { contacts, ..bound });
        (self.order, self.removed) = (old.order, old.removed.clone());
    }

    /// All that two copies of an entry say.
    pub(super) fn join(self, other: Self) -> Self {
        fn rank(entry: &Entry) -> (u32, Vec<&str>) {
            (
                entry.order,
                entry.contacts().map(|one| &*one.value).collect(),
            )
        }
        let (mut later, earlier) = if rank(&self) >= rank(&other) {
            (self, other)
        } else {
            (other, self)
        };
        later.kept_ms = later.kept_ms.max(earlier.kept_ms);
        let removed = &mut later.removed;
        removed.all_below(earlier.removed.below);
        for (key, upto) in earlier.removed.single {
            removed.add(key, upto);
        }
        let both = later.bound.take().into_iter().chain(earlier.bound);
        let left = both.filter_map(|mut bound| {
            bound
                .contacts
                .retain(|one| !removed.has(one.key(), one.order));
            (!bound.contacts.is_empty()).then_some(bound)
        });
        later.bound = left.reduce(|mut later, earlier| {
            later.take_in(earlier);
            later
        });
        later
    }

    /// Whether it says all that another copy does, but for contacts that are over in a moment.
    pub(super) fn has_all(&self, other: &Self) -> bool {
        let removed = &self.removed;
        if self.order >= other.order && removed.below > u64::from(other.order) {
            return true;
        }
        let own: Vec<_> = self.contacts().map(|one| (one.key(), one.order)).collect();
        let knows = |one: &Contact| {
            let (key, order) = (one.key(), one.order);
            removed.has(key, order) || own.iter().any(|own| own.0 == key && own.1 >= order)
        };
        self.order >= other.order
            && removed.below >= other.removed.below
            && (other.removed.single.iter()).all(|(key, upto)| removed.has(*key, *upto))
            && other
                .contacts()
                .all(|one| one.left_ms <= FADING_MS || knows(one))
    }
}

/// The CSeqs of an entry's contacts, and its removals. They follow the book, where earlier builds
/// do not read.
#[derive(Serialize, Deserialize)]
pub(super) struct Orders(Vec<u32>, Removed);

impl Orders {
    pub(super) fn write(entries: &[Entry], out: Vec<u8>) -> Vec<u8> {
        entries.iter().fold(out, |out, entry| {
            let orders = entry.contacts().map(|one| one.order).collect();
            postcard::to_extend(&Self(orders, entry.removed.clone()), out).unwrap_or_default()
        })
    }

    /// In the book of an earlier build the latest REGISTER speaks for all of its entry.
    pub(super) fn read(mut bytes: &[u8], entries: &mut [Entry]) {
        for entry in entries {
            let mut orders = Vec::new();
            if let Ok(read) = postcard::take_from_bytes(bytes) {
                (Self(orders, entry.removed), bytes) = read;
            } else {
                let stone = u64::from(entry.bound.is_none());
                entry.removed.below = stone.saturating_add(entry.order.into());
            }
            let contacts = entry.bound.iter_mut().flat_map(|bound| &mut bound.contacts);
            for (nth, one) in contacts.enumerate() {
                one.order = orders.get(nth).copied().unwrap_or(entry.order);
            }
        }
    }
}
