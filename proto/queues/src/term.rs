//! Selects the host from the members (QUEUES.md Q2).

use std::hash::Hasher as _;

use callring_base::ids::{MemberId, NodeId};
use siphasher::sip::SipHasher13;

/// One shard of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardAddress {
    /// The member.
    pub member: MemberId,
    /// The index of the shard.
    pub shard: u16,
}

/// A set of members, with the host that they all derive from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Term {
    /// Differs between any two sets of members.
    pub(crate) id: u64,
    pub(crate) host: ShardAddress,
    /// Each member with its number of shards, in ascending order.
    members: Vec<(MemberId, u16)>,
}

impl Term {
    /// Returns the term of these members, each with its number of shards. `None` if there are none.
    #[must_use]
    pub fn of(mut members: Vec<(MemberId, u16)>) -> Option<Self> {
        members.sort_unstable();
        let rank = |member: &MemberId| NodeId::of(&format!("queues/{}", member.node.0));
        let member = members.iter().map(|(member, _)| *member).min_by_key(rank)?;

        let mut hasher = SipHasher13::new();
        hasher.write(&postcard::to_vec(&members).expect("writing to a Vec cannot fail"));
        Some(Self {
            id: hasher.finish(),
            host: ShardAddress { member, shard: 0 },
            members,
        })
    }

    /// Returns the member that hosts the queues.
    #[must_use]
    pub const fn host(&self) -> MemberId {
        self.host.member
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = ShardAddress> {
        self.members.iter().flat_map(|&(member, shards)| {
            (0..shards).map(move |shard| ShardAddress { member, shard })
        })
    }
}
