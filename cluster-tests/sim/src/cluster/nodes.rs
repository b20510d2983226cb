//! The nodes of the simulated cluster, and queries of their state.

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_proto::base::ids::{Ballot, CallId, MemberId, Version};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::RecordStatus;
use callring_proto::cluster::view::Metadata;
use callring_proto::cluster::wire::{self, Frame};
use callring_proto::io::Input;
use callring_proto::sip::Message;

use super::store::Store;
use crate::invariants::reference::LegState;
use crate::node::NodeInstance;
use crate::plan::Plan;

/// How long after a crash the crashed node's in-flight acks may still be counted.
const CRASH_GRACE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Node {
    /// The number of the latest incarnation.
    pub(crate) incarnations: u32,
    pub(crate) instance: Option<NodeInstance>,
    /// What the latest incarnation publishes.
    pub(crate) metadata: Metadata,
    pub(crate) store: Option<Store>,
    /// The time of the latest scheduled restart.
    pub(crate) restarts_at: Option<Instant>,
}

pub(crate) struct Nodes {
    pub(crate) all: Vec<Node>,
    /// The crashed instances, each with its crash time.
    pub(crate) crashed: Vec<(Instant, NodeInstance)>,
    /// The rank of the latest record of each call that was replicated to a member.
    received: BTreeMap<(MemberId, CallId), (Ballot, Version)>,
    /// The number of the latest session between each pair of members.
    sessions: BTreeMap<(MemberId, MemberId), u64>,
}

impl Nodes {
    pub(crate) fn new(plan: &Plan) -> Self {
        let node = |node: usize| {
            let stores = plan.stores.as_ref().filter(|_| !plan.is_edge(node));
            let store = stores.map(|stores| {
                let mut store = Store::default();
                store.clock_offset_s = stores.clock_offsets_s.get(&node).copied().unwrap_or(0);
                store
            });
            Node {
                store,
                ..Node::default()
            }
        };

        Self {
            all: (0..plan.nodes).map(node).collect(),
            crashed: Vec::new(),
            received: BTreeMap::new(),
            sessions: BTreeMap::new(),
        }
    }

    pub(crate) fn get(&self, node: usize) -> Option<&NodeInstance> {
        self.all[node].instance.as_ref()
    }

    pub(crate) fn get_mut(&mut self, node: usize) -> Option<&mut NodeInstance> {
        self.all[node].instance.as_mut()
    }

    /// Returns the store and the instance of a running node that has a store.
    pub(super) fn store_mut(&mut self, node: usize) -> Option<(&mut Store, &mut NodeInstance)> {
        let slot = &mut self.all[node];
        slot.store.as_mut().zip(slot.instance.as_mut())
    }

    /// Returns the node's instance if it is still this member.
    pub(crate) fn member_mut(&mut self, node: usize, me: MemberId) -> Option<&mut NodeInstance> {
        self.get_mut(node).filter(|instance| instance.me == me)
    }

    pub(crate) fn member(&self, node: usize) -> Option<MemberId> {
        Some(self.get(node)?.me)
    }

    pub(crate) fn live(&self) -> impl Iterator<Item = (usize, MemberId)> {
        (0..self.all.len()).filter_map(|node| Some((node, self.member(node)?)))
    }

    /// Returns the live nodes other than `node`.
    pub(crate) fn others(&self, node: usize) -> Vec<(usize, MemberId)> {
        self.live().filter(|(other, _)| *other != node).collect()
    }

    pub(crate) fn node_of(&self, member: MemberId) -> Option<usize> {
        (0..self.all.len()).find(|node| self.member(*node) == Some(member))
    }

    /// Whether more than half of the nodes are alive. Otherwise no node takes over the dead nodes'
    /// calls (PROTOCOL.md section 4), and calls that only a timer can end wait for them.
    pub(crate) fn has_majority(&self) -> bool {
        self.live().count() * 2 > self.all.len()
    }

    /// Returns the session of the node's link to `member`.
    pub(crate) fn session(&self, node: usize, member: MemberId) -> Option<u64> {
        self.get(node)?.links.get(&member).copied()
    }

    pub(crate) fn new_session(&mut self, one: MemberId, other: MemberId) -> u64 {
        let pair = (one.min(other), one.max(other));
        let session = self.sessions.entry(pair).or_default();
        *session += 1;
        *session
    }

    /// Removes a link, and notifies the node's shards.
    pub(crate) fn end_link(&mut self, node: usize, member: MemberId, session: u64, now: Instant) {
        if let Some(instance) = self.get_mut(node) {
            instance
                .links
                .retain(|to, known| (*to, *known) != (member, session));
            instance.notify_shards(&Input::LinkDown { member, session }, now);
        }
    }

    pub(crate) fn holding(&self, node: usize, key: CallId) -> Option<RecordStatus> {
        self.get(node)?.shard_of(key).record_status(key)
    }

    /// Returns the live nodes that have a record of the call.
    pub(crate) fn holdings(&self, key: CallId) -> impl Iterator<Item = (usize, RecordStatus)> {
        (0..self.all.len()).filter_map(move |node| Some((node, self.holding(node, key)?)))
    }

    /// Returns whether some node has the call and does not regard it as ended. If its endpoints do,
    /// the endpoint checker judges that.
    pub(crate) fn has_live_call(&self, key: CallId) -> bool {
        self.holdings(key).any(|(_, holding)| !holding.ended)
    }

    /// Notes the records in a frame that `member` processes.
    pub(super) fn on_frame(&mut self, member: MemberId, bytes: &Bytes) {
        if wire::peek(bytes).is_ok_and(|header| header.is_replication())
            && let Ok((_, Frame::Batch(batch))) = wire::decode(bytes)
        {
            let ranks = batch
                .records
                .iter()
                .map(|record| ((member, record.key), record.rank()));
            self.received.extend(ranks);
        }
    }

    /// Returns a leg's state on all nodes other than `node`. A replica that acked just before
    /// it crashed still counts. That crash is the one tolerated fault, and the repair is in
    /// progress.
    pub(crate) fn probe_others(
        &self,
        node: usize,
        key: CallId,
        message: &Message,
        now: Instant,
    ) -> Vec<LegState> {
        let others = (0..self.all.len()).filter(|other| *other != node);
        let recent = self
            .crashed
            .iter()
            .filter(|(at, _)| now.since(*at) < CRASH_GRACE)
            .map(|(_, instance)| instance);
        let all = others.filter_map(|other| self.get(other)).chain(recent);
        let found = Vec::from_iter(all.filter_map(|instance| instance.probe_leg(key, message)));
        if !found.is_empty() {
            return found;
        }

        // A successor may send what a crashed owner had replicated to it, before it has a replica.
        let me = self.get(node).map(|own| own.me);
        let inherited = me.and_then(|me| self.received.get(&(me, key)));
        let is_inherited = |state: &LegState| {
            let former = &state.probe.status;
            former.owned && inherited == Some(&(former.ballot, former.version))
        };
        let crashed = self.crashed.iter();
        let former = crashed.filter_map(|(_, instance)| instance.probe_leg(key, message));
        former.filter(is_inherited).collect()
    }
}
