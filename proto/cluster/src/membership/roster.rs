//! The roster of known nodes, from which views are built. It only records states and never detects
//! them.
//!
//! foca, the SWIM library, decides who is alive, and `Membership::sync_from_foca` copies its
//! results here. The roster adds what foca lacks: metadata, the difference between Down and Left,
//! *revocable* verdicts, by which a member without the majority marks another as Down in its own
//! view only (PROTOCOL.md rule 37), and *absentees*, the nodes that are known only from other
//! members' reports that they are Down.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::identity::Identity;
use crate::context::stall::{ISOLATION_TIMEOUT, RECONNECT_TIME};
use crate::view::{MemberInfo, MemberState, Metadata, View};
use callring_base::ids::{Incarnation, MemberId, NodeId};
use callring_base::sort::DynSort as _;
use callring_base::time::{Duration, Instant};

/// How long a node that is gone, and its highest incarnation, are remembered.
const GONE_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum number of nodes remembered that are gone. The oldest is evicted.
const GONE_MAX: usize = 1_024;
/// The maximum number of names kept of forgotten nodes. The oldest is evicted.
const NAMES_MAX: usize = 1_024;
/// With metadata for this many nodes, that of unknown nodes is rejected.
const METADATA_MAX: usize = 4_096;
/// If no node has responded for longer than this, links may have been lost.
const LINK_LOSS_SILENCE: Duration = Duration::from_secs(1);
/// The maximum number of rejected names remembered. Beyond that their warnings are logged again.
const REFUSED_MAX: usize = 64;

/// The roster's entry for one node.
#[derive(Clone, Debug)]
struct RosterEntry {
    identity: Identity,
    state: MemberState,
    /// When `state` was reached.
    since: Instant,
    /// The newest incarnation that announced that it was leaving.
    leaving: Option<Incarnation>,
    /// When the last frame arrived on its link, if the runtime reports that.
    received: Option<Instant>,
    /// The node is Down only in this member's view (PROTOCOL.md rule 37).
    revocable: bool,
}

/// Every known node, in its newest incarnation and with its metadata. Nodes that are gone are kept
/// for a day.
#[derive(Clone, Debug)]
pub(super) struct Roster {
    me: NodeId,
    nodes: BTreeMap<NodeId, RosterEntry>,
    /// The nodes that are known only from reports that they are Down, and when each is forgotten.
    absentees: BTreeMap<NodeId, Instant>,
    /// The latest metadata of each node, and the incarnation that sent it.
    metadata: BTreeMap<NodeId, (Incarnation, Metadata)>,
    /// The names of forgotten nodes, and the order in which they were forgotten.
    names: Arc<BTreeMap<NodeId, Arc<str>>>,
    names_by_age: VecDeque<NodeId>,
    /// The names that were rejected because another name has the same ID.
    refused: BTreeSet<Arc<str>>,
    /// When any node last responded.
    last_contact: Option<Instant>,
    /// When a response last ended a long silence of all nodes.
    reconnected_at: Option<Instant>,
}

impl Roster {
    /// Creates a roster with only this node.
    pub(super) fn new(me: Identity, now: Instant) -> Self {
        let node = me.member().node;
        let mut roster = Self {
            me: node,
            nodes: BTreeMap::new(),
            absentees: BTreeMap::new(),
            metadata: BTreeMap::new(),
            names: Arc::default(),
            names_by_age: VecDeque::new(),
            refused: BTreeSet::new(),
            last_contact: None,
            reconnected_at: None,
        };
        roster.set(node, me, MemberState::Alive, now);
        roster
    }

    /// Sets this node's incarnation and state.
    pub(super) fn set_me(&mut self, me: Identity, state: MemberState, now: Instant) {
        self.set(self.me, me, state, now);
    }

    /// Applies a member's gossiped state. Returns whether anything has changed.
    ///
    /// # Errors
    /// Another name has the same node ID, so this one is rejected. Reported once per name.
    pub(super) fn observe(
        &mut self,
        identity: &Identity,
        state: MemberState,
        now: Instant,
    ) -> Result<bool, Collision> {
        let node = identity.member().node;
        let Some(existing) = self.nodes.get(&node) else {
            self.set(node, identity.clone(), state, now);
            return Ok(true);
        };

        if existing.identity.name != identity.name {
            if self.refused.len() >= REFUSED_MAX {
                self.refused.clear();
            }
            let is_new = self.refused.insert(identity.name.clone());
            return if is_new {
                Err(Collision(existing.identity.name.clone()))
            } else {
                Ok(false)
            };
        }

        let has_left = existing.leaving == Some(identity.incarnation);
        let state = if state == MemberState::Down && has_left {
            MemberState::Left
        } else {
            state
        };
        // In gossip, a node with a revocable verdict is still a suspect.
        let gossiped = if existing.revocable {
            MemberState::Suspect
        } else {
            existing.state
        };
        let is_unchanged = existing.identity == *identity && gossiped == state;
        if is_unchanged || identity.incarnation < existing.identity.incarnation {
            return Ok(false);
        }

        self.set(node, identity.clone(), state, now);
        Ok(true)
    }

    fn set(&mut self, id: NodeId, identity: Identity, state: MemberState, now: Instant) {
        self.absentees.remove(&id);

        let existing = self.nodes.get(&id);
        let entry = RosterEntry {
            identity,
            state,
            since: now,
            leaving: existing.and_then(|node| node.leaving),
            received: existing.and_then(|node| node.received),
            revocable: false,
        };
        self.nodes.insert(id, entry);
    }

    /// Returns the members that have been suspect for at least `span`.
    pub(super) fn suspects(&self, span: Duration, now: Instant) -> Vec<Identity> {
        self.nodes
            .values()
            .filter(|node| node.state == MemberState::Suspect && now.since(node.since) >= span)
            .map(|node| node.identity.clone())
            .collect()
    }

    /// Restarts the suspicion of a node if it has lasted for `span`. Returns whether it has.
    pub(super) fn renew_suspicion(&mut self, node: NodeId, span: Duration, now: Instant) -> bool {
        let Some(node) = self.nodes.get_mut(&node) else {
            return false;
        };

        let is_overdue = node.state == MemberState::Suspect && now.since(node.since) >= span;
        if is_overdue {
            node.since = now;
        }
        is_overdue
    }

    /// Marks a live member as Down, revocably. Returns whether it was live.
    pub(super) fn mark_down(&mut self, identity: &Identity, now: Instant) -> bool {
        let Some(node) = self.nodes.get_mut(&identity.member().node) else {
            return false;
        };
        if node.identity != *identity || !node.state.is_live() {
            return false;
        }

        node.state = MemberState::Down;
        node.since = now;
        node.revocable = true;
        true
    }

    pub(super) fn is_revocable(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.revocable)
    }

    /// Returns whether `identity` belongs to the same process as a member that is Down only in this
    /// view.
    pub(super) fn has_returned(&self, identity: &Identity) -> bool {
        self.nodes.get(&identity.member().node).is_some_and(|node| {
            node.revocable && node.identity.incarnation.boot == identity.incarnation.boot
        })
    }

    /// Turns every revocable Down into a suspicion. Returns whether there was one.
    pub(super) fn revoke(&mut self, now: Instant) -> bool {
        let mut has_revoked = false;
        for node in self.nodes.values_mut().filter(|node| node.revocable) {
            node.state = MemberState::Suspect;
            node.since = now;
            node.revocable = false;
            has_revoked = true;
        }
        has_revoked
    }

    /// Notes that a member is leaving, possibly after it was reported Down. Returns whether the
    /// identity is known.
    pub(super) fn set_leaving(&mut self, identity: &Identity) -> bool {
        match self.nodes.get_mut(&identity.member().node) {
            Some(node) if node.identity == *identity => {
                node.leaving = Some(identity.incarnation);
                true
            }
            _ => false,
        }
    }

    /// Notes a frame from a node.
    pub(super) fn set_received(&mut self, node: NodeId, at: Instant) {
        self.note_contact(at);
        if let Some(node) = self.nodes.get_mut(&node) {
            node.received = Some(at);
        }
    }

    /// Returns when the last frame from a node arrived.
    pub(super) fn received(&self, node: NodeId) -> Option<Instant> {
        self.nodes.get(&node)?.received
    }

    /// Notes that some node has responded.
    pub(super) fn note_contact(&mut self, at: Instant) {
        if self
            .last_contact
            .is_some_and(|last| at.since(last) > LINK_LOSS_SILENCE)
        {
            self.reconnected_at = Some(at);
        }
        self.last_contact = self.last_contact.max(Some(at));
    }

    /// Returns whether none of several other members has responded within `window`. That points to
    /// a local fault, unless it persists (PROTOCOL.md rule 26).
    pub(super) fn seems_isolated(&self, window: Duration, now: Instant) -> bool {
        let since = |at: Option<Instant>| at.map(|at| now.since(at));
        let is_silent =
            since(self.last_contact).is_some_and(|span| span > window && span < ISOLATION_TIMEOUT);
        // Links to the other members reconnect one by one.
        let is_reconnecting = since(self.reconnected_at).is_some_and(|span| span < RECONNECT_TIME);
        (is_silent || is_reconnecting) && self.live_others().count() >= 2
    }

    /// Stores a member's metadata. Returns whether the view changes.
    pub(super) fn set_metadata(&mut self, id: MemberId, meta: Metadata) -> bool {
        match self.metadata.get_mut(&id.node) {
            Some((incarnation, _)) if *incarnation > id.incarnation => return false,
            Some((incarnation, known)) => {
                if *incarnation == id.incarnation && *known == meta {
                    return false;
                }
                *incarnation = id.incarnation;
                *known = meta;
            }
            None => {
                let known = self.nodes.contains_key(&id.node);
                if !known && self.metadata.len() >= METADATA_MAX {
                    return false;
                }
                self.metadata.insert(id.node, (id.incarnation, meta));
            }
        }
        self.nodes.contains_key(&id.node)
    }

    /// Returns the highest incarnation number known for `name`, or 0.
    pub(super) fn highest_incarnation(&self, name: &str) -> u32 {
        let node = self
            .nodes
            .get(&NodeId::of(name))
            .filter(|node| &*node.identity.name == name);
        node.map_or(0, |node| node.identity.incarnation.number)
    }

    /// Returns a node's newest identity.
    pub(super) fn identity(&self, node: NodeId) -> Option<&Identity> {
        self.nodes.get(&node).map(|node| &node.identity)
    }

    /// Returns the number of known nodes, including those that are gone.
    pub(super) fn count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the live members other than this node.
    pub(super) fn live_others(&self) -> impl Iterator<Item = &Identity> {
        self.nodes
            .iter()
            .filter(|(id, _)| **id != self.me)
            .filter(|(_, node)| node.state.is_live())
            .map(|(_, node)| &node.identity)
    }

    /// Returns the Down members, most recent first.
    pub(super) fn down_latest_first(&self) -> Vec<Identity> {
        let mut down: Vec<&RosterEntry> = self
            .nodes
            .values()
            .filter(|node| node.state == MemberState::Down)
            .collect();
        down.dyn_sort_by_key(|node| std::cmp::Reverse(node.since));
        down.into_iter().map(|node| node.identity.clone()).collect()
    }

    /// Returns the nodes that are finally Down or reported so, and when each is forgotten.
    pub(super) fn absentees(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.nodes
            .iter()
            .filter(|(_, node)| node.state == MemberState::Down && !node.revocable)
            .map(|(id, node)| (*id, node.since + GONE_RETENTION))
            .chain(self.absentees.iter().map(|(id, until)| (*id, *until)))
    }

    /// Remembers an unknown node as Down for the `remaining` time. Returns whether it was added.
    pub(super) fn add_absentee(&mut self, node: NodeId, remaining: Duration, now: Instant) -> bool {
        let is_known = self.nodes.contains_key(&node) || self.absentees.contains_key(&node);
        let is_added = !is_known && !remaining.is_zero() && self.absentees.len() < GONE_MAX;
        if is_added {
            self.absentees
                .insert(node, now + remaining.min(GONE_RETENTION));
        }
        is_added
    }

    /// Forgets a node that is known only from reports. Returns whether it was.
    pub(super) fn remove_absentee(&mut self, node: NodeId) -> bool {
        self.absentees.remove(&node).is_some()
    }

    /// Removes and returns the nodes that have been gone too long or exceed the limit.
    pub(super) fn forget(&mut self, now: Instant) -> Vec<Identity> {
        self.absentees.retain(|_, until| *until > now);
        let mut gone: Vec<(Instant, NodeId)> = self
            .nodes
            .iter()
            .filter(|(id, node)| **id != self.me && !node.state.is_live())
            .map(|(id, node)| (node.since, *id))
            .collect();
        gone.dyn_sort();

        // `gone` is sorted oldest first, so both the surplus and the expired nodes are a prefix.
        let surplus = gone.len().saturating_sub(GONE_MAX);
        let expired = gone
            .iter()
            .take_while(|(since, _)| now.since(*since) >= GONE_RETENTION)
            .count();
        gone.into_iter()
            .take(surplus.max(expired))
            .filter_map(|(_, id)| self.remove(id))
            .collect()
    }

    fn remove(&mut self, id: NodeId) -> Option<Identity> {
        self.metadata.remove(&id);
        let node = self.nodes.remove(&id)?;

        let names = Arc::make_mut(&mut self.names);
        if names.insert(id, node.identity.name.clone()).is_none() {
            self.names_by_age.push_back(id);
        }
        if names.len() > NAMES_MAX
            && let Some(oldest) = self.names_by_age.pop_front()
        {
            names.remove(&oldest);
        }
        Some(node.identity)
    }

    /// Builds the current view.
    pub(super) fn view(&self, epoch: u64) -> View {
        let members: Vec<MemberInfo> = self
            .nodes
            .iter()
            .map(|(id, node)| self.info(*id, node))
            .collect();
        let me = self.nodes[&self.me].identity.member();
        let revocable = self.nodes.values().filter(|node| node.revocable);
        View::new(epoch, me, members)
            .with_names(self.names.clone())
            .with_absentees(self.absentees.keys().copied().collect())
            .with_revocable(revocable.map(|node| node.identity.member()).collect())
    }

    fn info(&self, id: NodeId, node: &RosterEntry) -> MemberInfo {
        let incarnation = node.identity.incarnation;
        let (meta, known) = match self.metadata.get(&id) {
            // The metadata is current if the node's present process sent it. The same boot ID means
            // the same process, even under a new incarnation number.
            Some((sender, meta)) => (meta.clone(), sender.boot == incarnation.boot),
            None => (Metadata::unknown(), false),
        };
        MemberInfo {
            id: MemberId {
                node: id,
                incarnation,
            },
            name: node.identity.name.clone(),
            state: node.state,
            cluster_addr: node.identity.addr,
            meta,
            known,
        }
    }
}

/// A node ID collision, with the name that already has the ID.
#[derive(Debug)]
pub(super) struct Collision(pub(super) Arc<str>);

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(name: &str, number: u32) -> Identity {
        Identity {
            name: name.into(),
            addr: ([127, 0, 0, 1], 7000).into(),
            incarnation: Incarnation {
                number,
                boot: 10 * number,
            },
        }
    }

    fn roster() -> Roster {
        Roster::new(identity("me", 1), Instant::START)
    }

    /// An earlier boot's metadata is used, but marked as not known. A new number of the same boot
    /// keeps it known. Without any metadata a node is not on the ring.
    #[test]
    fn earlier_metadata_is_used_until_replaced() {
        let mut roster = roster();
        let (node, now) = (identity("other", 2), Instant::START);
        roster.observe(&node, MemberState::Alive, now).unwrap();
        let weight = |roster: &Roster| {
            let view = roster.view(1);
            let info = view.node(NodeId::of("other")).unwrap();
            (info.meta.weight, info.known)
        };
        assert_eq!(weight(&roster), (0, false));
        let meta = Metadata {
            weight: 30,
            ..Metadata::default()
        };
        assert!(roster.set_metadata(node.member(), meta.clone()));
        assert!(!roster.set_metadata(node.member(), meta.clone()));
        assert_eq!(weight(&roster), (30, true));
        roster
            .observe(&node.raised_to(3), MemberState::Alive, now)
            .unwrap();
        assert_eq!(weight(&roster), (30, true));
        roster
            .observe(&identity("other", 4), MemberState::Alive, now)
            .unwrap();
        assert_eq!(weight(&roster), (30, false));
        assert!(!roster.set_metadata(identity("other", 1).member(), Metadata::default()));
    }

    /// Nodes that are gone are kept for a day, up to the limit. Their names are kept longer.
    #[test]
    fn departed_nodes_are_remembered_within_bounds() {
        let mut roster = roster();
        let at = |second| Instant::START + Duration::from_secs(second);
        for nth in 0..1_030_u32 {
            let node = identity(&format!("node{nth}"), nth + 1);
            roster
                .observe(&node, MemberState::Down, at(u64::from(nth)))
                .unwrap();
        }
        assert_eq!(roster.highest_incarnation("node0"), 1);
        let forgotten = roster.forget(at(1_030));
        assert_eq!(forgotten.len(), 1_030 - GONE_MAX);
        assert_eq!(roster.highest_incarnation("node0"), 0);
        assert_eq!(roster.highest_incarnation("node1029"), 1_030);
        assert_eq!(&*roster.view(1).name(NodeId::of("node0")), "node0");
        assert_eq!(roster.forget(at(86_400 + 1_030)).len(), GONE_MAX);
        assert_eq!(roster.view(1).members().len(), 1);
        assert_eq!(roster.names.len(), NAMES_MAX);
    }

    /// An older incarnation never replaces a newer one, and a leave message turns Down into Left.
    #[test]
    fn incarnations_only_increase() {
        let (mut roster, now) = (roster(), Instant::START);
        assert!(
            roster
                .observe(&identity("other", 2), MemberState::Alive, now)
                .unwrap()
        );
        assert!(
            !roster
                .observe(&identity("other", 1), MemberState::Alive, now)
                .unwrap()
        );
        assert!(!roster.set_leaving(&identity("other", 1)));
        assert!(roster.set_leaving(&identity("other", 2)));
        assert!(
            roster
                .observe(&identity("other", 2), MemberState::Down, now)
                .unwrap()
        );
        let state = |roster: &Roster| roster.view(1).node(NodeId::of("other")).unwrap().state;
        assert_eq!(state(&roster), MemberState::Left);
        assert!(
            !roster
                .observe(&identity("other", 2), MemberState::Down, now)
                .unwrap()
        );
        assert!(
            roster
                .observe(&identity("other", 3), MemberState::Down, now)
                .unwrap()
        );
        assert_eq!(state(&roster), MemberState::Down);
    }
}
