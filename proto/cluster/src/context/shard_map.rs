//! An ordered map with an entry for each shard of each member.
//!
//! Every frame and every ack looks its sender up in several such maps. A shard exchanges nearly all
//! frames with one shard per member, and usually runs with cold caches. A lookup here reads only
//! that entry and the list of members, however many shards they have.

use callring_base::ids::MemberId;
use smallvec::SmallVec;

use super::topology::MemberShard;

/// The entries of one member, in the order of their shards.
#[derive(Debug)]
struct MemberEntries<V> {
    member: MemberId,
    entries: Vec<(u16, V)>,
}

impl<V> MemberEntries<V> {
    /// Returns the index of the entry of `shard`, or else where it belongs.
    fn search(&self, shard: u16) -> Result<usize, usize> {
        // A link adds all shards of its member, so each is usually at its own index.
        let index = usize::from(shard);
        match self.entries.get(index) {
            Some((found, _)) if *found == shard => Ok(index),
            _ => self
                .entries
                .binary_search_by_key(&shard, |(shard, _)| *shard),
        }
    }
}

/// A map from [`MemberShard`] to `V`, which iterates in the order of its keys.
#[derive(Debug)]
pub(crate) struct ShardMap<V>(SmallVec<MemberEntries<V>, 2>);

impl<V> Default for ShardMap<V> {
    fn default() -> Self {
        Self(SmallVec::new())
    }
}

impl<V> ShardMap<V> {
    /// Returns the index of the entries of `member`, or else where they belong.
    fn search(&self, member: MemberId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&member, |of| of.member)
    }

    pub(crate) fn get(&self, key: MemberShard) -> Option<&V> {
        let of = &self.0[self.search(key.member).ok()?];
        Some(&of.entries[of.search(key.shard).ok()?].1)
    }

    pub(crate) fn get_mut(&mut self, key: MemberShard) -> Option<&mut V> {
        let index = self.search(key.member).ok()?;
        let of = &mut self.0[index];
        let index = of.search(key.shard).ok()?;
        Some(&mut of.entries[index].1)
    }

    pub(crate) fn get_or_insert_with(
        &mut self,
        key: MemberShard,
        value: impl FnOnce() -> V,
    ) -> &mut V {
        let MemberShard { member, shard } = key;
        let index = self.search(member).unwrap_or_else(|index| {
            let entries = Vec::new();
            self.0.insert(index, MemberEntries { member, entries });
            index
        });

        let of = &mut self.0[index];
        let index = of.search(shard).unwrap_or_else(|index| {
            of.entries.insert(index, (shard, value()));
            index
        });
        &mut of.entries[index].1
    }

    pub(crate) fn get_or_default(&mut self, key: MemberShard) -> &mut V
    where
        V: Default,
    {
        self.get_or_insert_with(key, V::default)
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(MemberShard) -> bool) {
        for &mut MemberEntries {
            member,
            ref mut entries,
        } in &mut self.0
        {
            entries.retain(|&(shard, _)| keeps(MemberShard { member, shard }));
        }
        self.0.retain(|of| !of.entries.is_empty());
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (MemberShard, &V)> {
        self.0.iter().flat_map(|of| {
            let (member, entries) = (of.member, of.entries.iter());
            entries.map(move |&(shard, ref value)| (MemberShard { member, shard }, value))
        })
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (MemberShard, &mut V)> {
        self.0.iter_mut().flat_map(|of| {
            let (member, entries) = (of.member, of.entries.iter_mut());
            entries.map(move |&mut (shard, ref mut value)| (MemberShard { member, shard }, value))
        })
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = MemberShard> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use callring_base::ids::NodeId;
    use callring_base::rng;
    use rand::Rng as _;

    use super::*;

    #[test]
    fn map_behaves_like_an_ordered_map() {
        let mut rng = rng::from_seed([1; 32]);
        let mut map = ShardMap::<u32>::default();
        let mut reference = BTreeMap::new();

        for _ in 0..2_000 {
            let member = MemberId {
                node: NodeId(rng.next_u64() % 4),
                ..MemberId::default()
            };
            let shard = u16::try_from(rng.next_u64() % 8).unwrap();
            let key = MemberShard { member, shard };
            assert_eq!(map.get(key), reference.get(&key));
            assert_eq!(map.get_mut(key), reference.get_mut(&key));

            if rng.next_u64().is_multiple_of(16) {
                let keeps = |key: MemberShard| key.member != member || key.shard < shard;
                map.retain(keeps);
                reference.retain(|key, _| keeps(*key));
            } else {
                *map.get_or_default(key) += 1;
                *reference.entry(key).or_default() += 1;
            }
            let expected = reference.iter().map(|(key, value)| (*key, value));
            assert!(map.iter().eq(expected));
        }
    }
}
