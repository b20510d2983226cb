//! Deterministic hash tables that resize incrementally. Hashes are keyed to resist hash flooding,
//! and the key comes from the node's seed so that iteration order is reproducible.
//!
//! Resizing a large table would stall the worker thread that owns it, so a table is split into
//! partitions that grow and shrink independently. The names in this module call a partition a
//! *part*.

use std::hash::{BuildHasher, Hash};
use std::marker::PhantomData;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use siphasher::sip::SipHasher13;

use super::ids::CallId;

/// A hash set whose order is a function of the node's seed.
pub type Set<K> = hashbrown::HashSet<K, KeyedState>;

/// The number of partitions per table, a power of two. With a million entries, one resize moves
/// 16,000.
pub const PARTS: usize = RING_SEGMENTS as usize;
/// The number of equal arcs into which the cluster's hash ring is divided. A table with call keys
/// has one partition per arc, and a scan over all calls proceeds one arc at a time.
pub const RING_SEGMENTS: u8 = 64;
/// A partition shrinks when its capacity exceeds its length by this factor.
const SHRINK_FACTOR: usize = 8;
/// Partitions up to this capacity never shrink.
const SHRINK_FLOOR: usize = 64;

/// The key of a table's hash.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyedState {
    keys: (u64, u64),
}

impl KeyedState {
    /// A state with the given key.
    #[must_use]
    pub const fn new(first: u64, second: u64) -> Self {
        Self {
            keys: (first, second),
        }
    }

    /// A cheap hash for keys that are random or already a keyed hash. An attacker cannot choose
    /// them, so mixing the bits is enough.
    fn spread(&self, first: u64, second: u64) -> u64 {
        let mixed = |bits: u64| {
            let product = bits.wrapping_mul(0x9E37_79B9_7F4A_7C15);
            product ^ (product >> 32)
        };
        mixed(mixed(mixed(first ^ self.keys.0) ^ second ^ self.keys.1))
    }
}

impl BuildHasher for KeyedState {
    type Hasher = SipHasher13;
    fn build_hasher(&self) -> SipHasher13 {
        SipHasher13::new_with_keys(self.keys.0, self.keys.1)
    }
}

/// A key of a [`Map`].
pub trait Key: Eq {
    /// Hashes the key with `state`.
    fn hash_in(&self, state: &KeyedState) -> u64;

    /// The index of the key's partition. It avoids the hash's lowest bits, which select the bucket,
    /// and its highest, which the table uses as a tag.
    fn part(&self, hash: u64) -> usize {
        usize::try_from(hash >> 48).unwrap_or_default() % PARTS
    }
}

/// Hashes an attacker-controlled key with `SipHash`.
pub fn hash_untrusted(key: &(impl Hash + ?Sized), state: &KeyedState) -> u64 {
    state.hash_one(key)
}

impl Key for CallId {
    fn hash_in(&self, state: &KeyedState) -> u64 {
        state.spread(self.nonce, self.position)
    }

    /// Keys that are adjacent on the ring share a partition.
    fn part(&self, _hash: u64) -> usize {
        // The highest six bits select one of the 64 partitions.
        usize::try_from(self.position >> 58).unwrap_or_default()
    }
}

/// Fingerprints, which are hashes with the cluster's secret key.
impl Key for u128 {
    fn hash_in(&self, state: &KeyedState) -> u64 {
        let CallId { position, nonce } = CallId::from_bytes(self.to_be_bytes());
        state.spread(nonce, position)
    }
}

/// Positions on the cluster's hash ring, which are keyed hashes.
impl Key for u64 {
    fn hash_in(&self, state: &KeyedState) -> u64 {
        state.spread(*self, 0)
    }
}

/// Pairs of keyed hashes.
impl Key for (u64, u64) {
    fn hash_in(&self, state: &KeyedState) -> u64 {
        state.spread(self.0, self.1)
    }
}

/// How a table stores a value: inline or boxed.
pub trait Storage<V> {
    /// Stores `value`.
    fn put(value: V) -> Self;
    /// Borrows the value.
    fn value(&self) -> &V;
    /// Borrows the value mutably.
    fn value_mut(&mut self) -> &mut V;
    /// Returns the stored value.
    fn take(self) -> V;
}

/// A value stored inline, next to its key.
#[derive(Clone, Debug)]
pub struct Inline<V>(V);

impl<V> Storage<V> for Inline<V> {
    fn put(value: V) -> Self {
        Self(value)
    }
    fn value(&self) -> &V {
        &self.0
    }
    fn value_mut(&mut self) -> &mut V {
        &mut self.0
    }
    fn take(self) -> V {
        self.0
    }
}

impl<V> Storage<V> for Box<V> {
    fn put(value: V) -> Self {
        Self::new(value)
    }
    fn value(&self) -> &V {
        self
    }
    fn value_mut(&mut self) -> &mut V {
        self
    }
    fn take(self) -> V {
        *self
    }
}

/// A partitioned hash map whose iteration order depends only on the node's seed. A resize moves
/// only one partition.
#[derive(Clone, Debug)]
pub struct Map<K, V, P = Inline<V>> {
    state: KeyedState,
    parts: Box<[HashTable<(K, P)>]>,
    len: usize,
    values: PhantomData<V>,
}

/// A [`Map`] for large values: an empty slot costs a pointer, and a resize moves no values.
pub type BoxMap<K, V> = Map<K, V, Box<V>>;

impl<K: Key, V, P: Storage<V>> Map<K, V, P> {
    /// Creates an empty map.
    #[must_use]
    pub fn with_hasher(state: KeyedState) -> Self {
        Self {
            state,
            parts: (0..PARTS).map(|_| HashTable::new()).collect(),
            len: 0,
            values: PhantomData,
        }
    }

    /// The number of entries.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether the map has no entries.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value for `key`.
    #[must_use]
    pub fn get(&self, key: &K) -> Option<&V> {
        let hash = key.hash_in(&self.state);
        let part = self.parts.get(key.part(hash))?;
        let (_, stored) = part.find(hash, |(stored_key, _)| stored_key == key)?;
        Some(stored.value())
    }

    /// Returns the value for `key` mutably.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let hash = key.hash_in(&self.state);
        let part = self.parts.get_mut(key.part(hash))?;
        let (_, stored) = part.find_mut(hash, |(stored_key, _)| stored_key == key)?;
        Some(stored.value_mut())
    }

    /// Whether the map contains `key`.
    #[must_use]
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Inserts a value and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        // The closure takes the value if the key is new. Otherwise the value replaces the old one.
        let mut value = Some(value);
        let stored = self.get_or_insert_with(key, || value.take().expect("the closure runs once"));
        value.map(|value| std::mem::replace(stored, value))
    }

    /// Returns the value for `key`, first inserting `make()` if there is none.
    pub fn get_or_insert_with(&mut self, key: K, make: impl FnOnce() -> V) -> &mut V {
        let state = self.state;
        let hash = key.hash_in(&state);
        let index = key.part(hash);
        #[expect(clippy::indexing_slicing, reason = "the index is less than PARTS")]
        let part = &mut self.parts[index];

        let entry = part.entry(
            hash,
            |(stored_key, _)| *stored_key == key,
            |(stored_key, _)| stored_key.hash_in(&state),
        );
        let entry = match entry {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => {
                self.len = self.len.saturating_add(1);
                entry.insert((key, P::put(make())))
            }
        };
        let (_, stored) = entry.into_mut();
        stored.value_mut()
    }

    /// Removes and returns the value for `key`.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let state = self.state;
        let hash = key.hash_in(&state);
        let part = self.parts.get_mut(key.part(hash))?;
        let found = part
            .find_entry(hash, |(stored_key, _)| stored_key == key)
            .ok()?;
        let ((_, stored), _) = found.remove();
        self.len = self.len.saturating_sub(1);

        let capacity = part.capacity();
        if capacity > SHRINK_FLOOR && part.len().saturating_mul(SHRINK_FACTOR) < capacity {
            let new_capacity = part.len().saturating_mul(2);
            part.shrink_to(new_capacity, |(stored_key, _)| stored_key.hash_in(&state));
        }

        Some(stored.take())
    }

    /// All keys and values.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        self.parts
            .iter()
            .flat_map(HashTable::iter)
            .map(|(key, stored)| (key, stored.value()))
    }

    /// Iterates over the `number`-th of `segments` equal groups of partitions. For call keys, this
    /// is one segment of the ring. `segments` must be a power of two no greater than [`PARTS`].
    pub fn segment(&self, number: u8, segments: u8) -> impl Iterator<Item = (&K, &V)> + Clone {
        let parts = PARTS / usize::from(segments.max(1));
        let skipped = parts.saturating_mul(usize::from(number));
        self.parts
            .iter()
            .skip(skipped)
            .take(parts)
            .flat_map(HashTable::iter)
            .map(|(key, stored)| (key, stored.value()))
    }

    /// All keys and values, with the values borrowed mutably.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.parts
            .iter_mut()
            .flat_map(HashTable::iter_mut)
            .map(|(key, stored)| (&*key, stored.value_mut()))
    }

    /// Keeps only the entries for which the predicate returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        for part in &mut self.parts {
            part.retain(|(key, stored)| keep(key, stored.value_mut()));
        }
        self.len = self.parts.iter().map(HashTable::len).sum();
    }

    /// All keys.
    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// All values, borrowed mutably.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    /// All values.
    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> CallId {
        CallId {
            position: number.wrapping_mul(0x9E37_79B9_7F4A_7C15),
            nonce: number,
        }
    }

    #[test]
    fn behaves_like_btree_map() {
        let mut map: BoxMap<CallId, u64> = Map::with_hasher(KeyedState::new(3, 4));
        let mut reference = std::collections::BTreeMap::new();
        let mut random = 1_u64;
        for _ in 0..200_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let key = id((random >> 33) % 5_000);
            match random >> 62 {
                0 | 1 => assert_eq!(map.insert(key, random), reference.insert(key, random)),
                2 => assert_eq!(map.remove(&key), reference.remove(&key)),
                _ => {
                    *map.get_or_insert_with(key, || 1) += 1;
                    *reference.entry(key).or_insert(1) += 1;
                }
            }
            assert_eq!(
                (map.len(), map.get(&key)),
                (reference.len(), reference.get(&key))
            );
        }
        let all: std::collections::BTreeMap<CallId, u64> =
            map.iter().map(|(key, value)| (*key, *value)).collect();
        assert_eq!(all, reference);
    }

    #[test]
    fn parts_grow_one_by_one_and_shrink() {
        let mut map: Map<CallId, u64> = Map::with_hasher(KeyedState::new(3, 4));
        let capacity =
            |map: &Map<CallId, u64>| -> usize { map.parts.iter().map(HashTable::capacity).sum() };
        let (mut before, mut max) = (0, 0);
        for number in 0..300_000 {
            map.insert(id(number), number);
            let now = capacity(&map);
            max = max.max(now - before);
            before = now;
        }
        let largest = map.parts.iter().map(HashTable::len).max().unwrap();
        assert!(
            largest < 300_000 / PARTS * 12 / 10,
            "evenly spread: {largest}"
        );
        assert!(max <= 8_192, "{max} at once");
        for number in 0..300_000 {
            assert_eq!(map.remove(&id(number)), Some(number));
        }
        assert!(
            map.is_empty() && capacity(&map) <= PARTS * SHRINK_FLOOR * 2,
            "{}",
            capacity(&map)
        );
    }
}
