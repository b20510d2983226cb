//! The members' replies to an admin query, and the merging of the lists in them.

use std::collections::BTreeMap;
use std::sync::Arc;

use callring_proto::base::ids::{CallId, NodeId, Version};
use callring_proto::cluster::view::View;

/// The replies of the live members, and the names of those that did not reply.
pub struct Replies<T> {
    /// The membership view when the query was sent.
    pub view: Arc<View>,
    /// The reply of each member that replied.
    pub by_node: BTreeMap<NodeId, T>,
    /// The names of the other live members.
    pub unreachable: Vec<String>,
}

impl<T> Replies<T> {
    /// This node's reply.
    pub fn own(&self) -> Option<&T> {
        self.by_node.get(&self.view.me.node)
    }

    /// Converts the replies, and drops those for which `pick` returns `None`.
    pub fn select<U>(self, pick: impl Fn(T) -> Option<U>) -> Replies<U> {
        let picked = self
            .by_node
            .into_iter()
            .filter_map(|(node, reply)| Some((node, pick(reply)?)));
        Replies {
            view: self.view,
            by_node: picked.collect(),
            unreachable: self.unreachable,
        }
    }
}

/// Keeps the newest record for each key. The same call or user can be listed twice: by the member
/// that owns it, and by a member with a replica that gets no response from the owner. `recency`
/// returns an item's key, its epoch (which rises with each change of owner) and its version.
pub fn newest<T>(
    items: impl IntoIterator<Item = T>,
    recency: impl Fn(&T) -> (CallId, (u32, Version)),
) -> Vec<T> {
    let mut newest: BTreeMap<CallId, T> = BTreeMap::new();
    for item in items {
        let (key, item_recency) = recency(&item);
        let known = newest.get(&key).map(|known| recency(known).1);
        if known.is_none_or(|known| known < item_recency) {
            newest.insert(key, item);
        }
    }
    newest.into_values().collect()
}
