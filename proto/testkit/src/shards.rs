//! The shards of a node, with a cache of their next deadline.
//!
//! A world reads every node's deadline before each event, although an event changes only one node.

use std::cell::OnceCell;
use std::ops::{Deref, DerefMut};

use callring_proto::base::time::Instant;
use callring_proto::shard::{Shard, ShardConfig};

pub(crate) struct Shards {
    shards: Vec<Shard>,
    /// Any mutable access clears this.
    deadline: OnceCell<Option<Instant>>,
}

impl Shards {
    pub(crate) fn new(configs: Vec<ShardConfig>) -> Self {
        Self {
            shards: configs.into_iter().map(Shard::new).collect(),
            deadline: OnceCell::new(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let earliest = || self.shards.iter().filter_map(Shard::next_deadline).min();
        *self.deadline.get_or_init(earliest)
    }
}

impl Deref for Shards {
    type Target = [Shard];

    fn deref(&self) -> &[Shard] {
        &self.shards
    }
}

impl DerefMut for Shards {
    fn deref_mut(&mut self) -> &mut [Shard] {
        self.deadline.take();
        &mut self.shards
    }
}
