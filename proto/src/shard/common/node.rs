//! A shard's knowledge of its own node: its identity, its shards, the membership view and the links
//! to other members.

use std::collections::BTreeSet;
use std::sync::Arc;

use callring_base::flow::Flow;
use callring_base::ids::{MemberId, shard_of};
use callring_base::time::Instant;
use callring_cluster::view::{MemberInfo, MemberState, View};

use crate::shard::config::ShardConfig;

/// This shard's place in its node, and the node's place in the cluster.
pub(crate) struct LocalNode {
    /// This shard's index within the node.
    pub(crate) shard: u16,
    /// The node's number of shards.
    pub(crate) shards: u16,
    pub(crate) view: Arc<View>,
    /// When another member last ceased to be alive.
    pub(crate) member_failed_at: Option<Instant>,
    /// The members to which there has been a link, until they are gone for good.
    linked: BTreeSet<MemberId>,
}

impl LocalNode {
    pub(crate) fn new(config: &ShardConfig) -> Self {
        Self {
            shard: config.shard,
            shards: config.shards.max(1),
            view: Arc::clone(&config.view),
            member_failed_at: None,
            linked: BTreeSet::new(),
        }
    }

    pub(crate) fn me(&self) -> MemberId {
        self.view.me
    }

    /// Returns the shard that is responsible for a ring position, unless it is this one.
    pub(crate) fn other_shard(&self, position: u64) -> Option<u16> {
        Some(shard_of(position, self.shards)).filter(|shard| *shard != self.shard)
    }

    /// Returns whether this shard runs the cluster singleton at this ring position, such as the
    /// pings to a peer. That is so if the position selects this shard, and this member comes first
    /// there.
    pub(crate) fn runs_singleton_at(&self, position: u64) -> bool {
        let first = self.view.holders(position, 1).first().copied();
        self.other_shard(position).is_none() && first == Some(self.view.me)
    }

    /// Returns the shard of this node that holds a connection. `None` for UDP, for another member's
    /// connection and for one from before a restart.
    pub(crate) fn connection_shard(&self, flow: &Flow) -> Option<u16> {
        let connection = flow.connection.as_ref()?;
        let is_local = flow.ingress == self.view.me.node && !self.is_connection_lost(flow);
        is_local.then(|| connection.shard(self.shards))
    }

    /// Returns whether this shard holds the flow's connection.
    pub(crate) fn holds_connection(&self, flow: &Flow) -> bool {
        self.connection_shard(flow) == Some(self.shard)
    }

    /// Returns whether an inbound connection was lost with its process. A restart loses all
    /// connections, but a node that rejoins after it was wrongly declared down keeps them.
    pub(crate) fn is_connection_lost(&self, flow: &Flow) -> bool {
        // `is_ours` marks an outbound connection. It is reopened on demand, and does not count as
        // lost.
        let Some(connection) = flow
            .connection
            .as_ref()
            .filter(|connection| !connection.is_ours())
        else {
            return false;
        };

        let member = if flow.ingress == self.view.me.node {
            Some(self.view.me)
        } else {
            self.view
                .node(flow.ingress)
                .filter(|info| info.state.is_live())
                .map(|info| info.id)
        };
        // `boot` identifies one run of a process. The connection names the run that accepted it.
        member.is_none_or(|member| member.incarnation.boot != connection.incarnation.boot)
    }

    /// Installs a new membership view. Returns the previous one.
    pub(crate) fn set_view(&mut self, view: Arc<View>, now: Instant) -> Arc<View> {
        let is_alive = |info: &&MemberInfo| info.state == MemberState::Alive;
        let has_member_failed = self
            .view
            .members()
            .iter()
            .filter(is_alive)
            .any(|info| view.member(info.id).filter(is_alive).is_none());
        if has_member_failed {
            self.member_failed_at = Some(now);
        }

        self.linked.retain(|member| !view.is_finally_gone(*member));
        std::mem::replace(&mut self.view, view)
    }

    /// Records a new link to `member`.
    pub(crate) fn link_up(&mut self, member: MemberId) {
        self.linked.insert(member);
    }

    /// Returns whether there has ever been a link to this incarnation of a member.
    pub(crate) fn has_had_link_to(&self, member: MemberId) -> bool {
        self.linked.contains(&member)
    }

    /// Returns whether to close the UAs' connections: this member is draining, and another live
    /// member is not (`View::has_other_serving_member`), so the UAs can reconnect there.
    pub(crate) fn should_shed_connections(&self) -> bool {
        let me = self.view.node(self.view.me.node);
        me.is_some_and(|info| info.meta.draining) && self.view.has_other_serving_member()
    }

    /// Returns whether this member accepts new calls: it is neither draining nor an edge node,
    /// which only receives SIP for the other members.
    pub(crate) fn takes_calls(&self) -> bool {
        let me = self.view.node(self.view.me.node);
        me.is_none_or(MemberInfo::takes_calls)
    }
}
