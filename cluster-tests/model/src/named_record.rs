//! The model of named records, whose key any node can compute, as from an address-of-record. Two
//! nodes may create one concurrently, it may be deleted and recreated, and updates from both sides
//! of a partition are merged.
//!
//! Rules N2 to N9 of `NAMES.md` are switches in `Rules`; everything else is the ownership protocol
//! of calls. Each UA's REGISTERs are numbered, and a merge keeps the later one.

use super::action::Action;
use super::invariant::Invariants;
use super::model::Model;
use super::rules::Strays;
use super::state::{Ballot, Body, Content, Members, NODES, Node, Nodes, Record, Role, State};

/// The number of versions that fit in a node's history.
const VERSIONS: u8 = 15;

impl State {
    /// Whether a partition separates two nodes.
    pub(crate) fn is_partitioned(&self, one: usize, other: usize) -> bool {
        self.side.has(one) != self.side.has(other)
    }

    /// Returns a UA's entry in `content`, or 0 if it has expired or is the tombstone of an expired
    /// binding.
    fn live_entry(&self, content: Content, ua: usize) -> u8 {
        let value = content.of(ua);
        let expired = self.expired.of(ua);
        let tombstone = value == Content::REMOVED && expired + 1 >= value;
        if value <= expired || tombstone {
            0
        } else {
            value
        }
    }

    fn is_empty(&self, content: Content) -> bool {
        (0..Content::UAS).all(|ua| self.live_entry(content, ua) == 0)
    }

    /// Whether `content` reflects every update acknowledged to a UA.
    fn includes_acknowledged(&self, content: Content) -> bool {
        (0..Content::UAS).all(|ua| {
            let acknowledged = self.acknowledged.of(ua);
            let expired = self.expired.of(ua);
            let known = self.live_entry(content, ua);
            // If the binding is removed or about to be, a missing entry is as good as a tombstone.
            let unbinds = acknowledged <= Content::REMOVED && self.sent.of(ua) >= Content::REMOVED;
            acknowledged <= expired || known >= acknowledged || (unbinds && known == 0)
        })
    }
}

impl Model {
    /// Adds the actions that are specific to named records.
    pub(crate) fn named_actions(&self, state: &State, at: usize, actions: &mut Vec<Action>) {
        let rules = &self.rules;
        let node = &state.nodes[at];
        let below_max = node.own.version + 1 < VERSIONS;
        if !node.unknown.is_none() {
            actions.push(Action::Learn(at));
        }

        if node.role == Role::Owner && below_max {
            for ua in 0..rules.uas {
                let sent = state.sent.of(ua);
                if sent < rules.registers {
                    actions.push(Action::Register(at, ua, sent + 1));
                }

                let known = node.own.content.of(ua).max(state.expired.of(ua));
                if state.lates < rules.lates {
                    let late = (known + 1..=sent).map(|nth| Action::Register(at, ua, nth));
                    actions.extend(late);
                }
            }

            let list = self.ring_members(state, at);
            if rules.follow_ring
                && node.previous.is_empty()
                && node.released >= 0
                && list != node.own.members
            {
                actions.push(Action::FollowRing(at, list));
            }

            let acknowledged = node.released == node.own.version as i8 && node.previous.is_empty();
            let empty = state.is_empty(node.own.content);
            if state.deletions < rules.deletions
                && acknowledged
                && empty
                && state.sent != Content::default()
            {
                actions.push(Action::DeleteRecord(at));
            }
        }

        if !rules.creation_claims
            && node.record.is_none()
            && self.is_first(state, at)
            && node.role == Role::Replica
            && state.claims < rules.claims
        {
            actions.push(Action::Create(at));
        }

        let quiet = |node: &Node| !node.up || node.role == Role::Replica;
        let bare = node.record.is_none() && !node.promised.is_none();
        if rules.deletions > 0 && bare && state.nodes.iter().all(quiet) {
            actions.push(Action::Forget(at));
        }
    }

    /// Adds the actions that affect all nodes: partitions and expiry.
    pub(crate) fn global_actions(&self, state: &State, actions: &mut Vec<Action>) {
        if !state.side.is_none() {
            actions.push(Action::HealPartition);
        } else if state.partitions < self.rules.partitions {
            // By symmetry, only the sides that contain node 0.
            let sides = [0b0001, 0b0011, 0b0101, 0b0111, 0b1001, 0b1011, 0b1101];
            let sides = sides
                .iter()
                .filter(|&&side| !self.rules.others_die || side == 1);
            actions.extend(sides.map(|&side| Action::Partition(Nodes(side))));
        }

        for ua in 0..self.rules.uas {
            let sent = state.sent.of(ua);
            let bound = if sent == Content::REMOVED { 1 } else { sent };
            if self.rules.expires && state.expired.of(ua) < bound {
                actions.push(Action::Expire(ua, bound));
            }
        }
    }

    /// N2: whether the node considers itself the first responsive member at the position.
    pub(crate) fn is_first(&self, state: &State, node: usize) -> bool {
        self.rules.anybody_creates || (0..node).all(|earlier| self.is_silent(state, node, earlier))
    }

    /// N8: returns the replica set that the ring proposes in the owner's view.
    fn ring_members(&self, state: &State, owner: usize) -> Members {
        self.propose(state, owner, Members::NONE, owner)
    }

    pub(crate) fn apply_named(&self, state: &mut State, action: Action) {
        match action {
            Action::Register(owner, ua, nth) => {
                let before = state.sent.of(ua);
                state.lates += u8::from(nth <= before);
                state.sent = state.sent.with(ua, before.max(nth));
                let content = state.nodes[owner].own.content.with(ua, nth);
                self.write_version(state, owner, content);
            }
            Action::Create(node) => {
                state.claims += 1;
                let record = Record {
                    ballot: Ballot::new(1, node),
                    members: self.propose(state, node, Members::NONE, node),
                    ..Record::default()
                };
                self.become_owner(state, node, record, Members::NONE);
            }
            Action::Learn(node) => state.nodes[node].unknown = Nodes::default(),
            Action::Partition(side) => {
                state.partitions += 1;
                state.side = side;
            }
            Action::HealPartition => state.side = Nodes::default(),
            Action::Expire(ua, upto) => state.expired = state.expired.with(ua, upto),
            Action::FollowRing(owner, list) => self.change(state, owner, list),
            Action::DeleteRecord(owner) => self.delete_record(state, owner),
            Action::Forget(node) => {
                let node = &mut state.nodes[node];
                (node.promised, node.mark, node.had) = Default::default();
                node.stepped_down = Ballot::default();
            }
            _ => {}
        }
    }

    /// Replicates a new version with this content to all listed members.
    fn write_version(&self, state: &mut State, owner: usize, content: Content) {
        let node = &mut state.nodes[owner];
        node.own.content = content;
        node.own.version += 1;
        record_history(node);

        if !self.rules.stones {
            node.own.content = content.without_tombstones();
        }
        node.record = node.own;
        self.broadcast(state, owner);
        self.try_release(state, owner);
    }

    /// N7: deletes a record without live entries from all members. It can then be created again.
    fn delete_record(&self, state: &mut State, owner: usize) {
        state.deletions += 1;
        let own = state.nodes[owner].own;
        for member in (0..NODES).filter(|&member| member != owner && own.members.has(member)) {
            if state.nodes[member].up {
                self.send_release(state, owner, member, own);
            }
        }

        let node = &mut state.nodes[owner];
        node.mark = node.mark.max(own.position());
        node.record = Record::default();
        self.step_down(state, owner);
    }

    /// Rule 4 for named records: merges the replicas (N3), and sends the result back if the sender
    /// lacks part of it (N4).
    pub(crate) fn on_replicate_named(
        &self,
        state: &mut State,
        to: usize,
        from: usize,
        record: Record,
    ) {
        let node = state.nodes[to];
        let held = node.record;
        if record.ballot < node.promised {
            let ballot = node.promised;
            self.send(state, to, from, Body::Fenced { ballot });
            return;
        }
        if self.rules.names_mark && held.is_none() && record.position() <= node.mark {
            return;
        }

        if node.role == Role::Owner && node.ballot == record.ballot {
            return;
        }

        let ack = Body::Ack {
            ballot: record.ballot,
            version: record.version,
        };
        let newer = held.is_none() || record.position() > held.position();
        if !newer && !self.rules.join_stored {
            self.send(state, to, from, ack);
            return;
        }

        if node.role != Role::Replica {
            self.step_down(state, to);
        }
        let content = if self.rules.join_stored {
            held.content.join(record.content)
        } else {
            record.content
        };
        let node = &mut state.nodes[to];

        node.record = Record {
            content,
            ..if newer { record } else { held }
        };
        node.had = true;
        node.promised = node.promised.max(record.ballot);
        self.send(state, to, from, ack);

        if content != record.content && self.rules.offers {
            self.send(state, to, from, Body::Merge(content));
        }
        if held.ballot < record.ballot {
            self.release_followers(state, to, &held, record.ballot);
            self.notify_superseded(state, to, &held);
        }
    }

    /// N4: a node that steps down sends its content to the new owner.
    pub(crate) fn send_merge(&self, state: &mut State, index: usize, to: usize) {
        let record = state.nodes[index].record;
        let relevant = self.rules.named && self.rules.offers && !record.is_none();
        if relevant && index != to && state.nodes[to].up {
            self.send(state, index, to, Body::Merge(record.content));
        }
    }

    /// N4: the owner merges the content. Once that is committed, it releases the sender's replica
    /// if the sender is not listed.
    pub(crate) fn on_merge(&self, state: &mut State, to: usize, from: usize, content: Content) {
        let node = state.nodes[to];
        if node.role != Role::Owner {
            let known = node.record.ballot.max(node.promised);
            let next = known.owner();
            if node.role == Role::Replica && !known.is_none() && next != to && next != from {
                self.send(state, to, next, Body::Merge(content));
            }
            return;
        }

        let joined = node.own.content.join(content);
        let listed = node.own.members.has(from) || node.previous.has(from);
        if joined != node.own.content && node.own.version + 1 < VERSIONS {
            self.write_version(state, to, joined);
        }

        // A merge request can be redelivered indefinitely, so it is answered only once.
        let own = state.nodes[to].own;
        let release = Body::Release {
            ballot: own.ballot,
            version: own.version,
            content: own.content,
        };
        let release = self.message(state, to, from, release);
        let answered = !state.nodes[from].up || state.messages.binary_search(&release).is_ok();
        let node = &mut state.nodes[to];

        if !listed && !answered && self.rules.strays != Strays::Kept {
            node.strays = node.strays.with(from);
            node.change = node.change.max(node.own.version);
        }
    }

    /// N5: whether a release may drop the replica, which requires that the sender's content
    /// includes it. If not, sends a merge request.
    pub(crate) fn may_drop(
        &self,
        state: &mut State,
        index: usize,
        from: usize,
        has: Content,
    ) -> bool {
        let held = state.nodes[index].record.content;
        if !self.rules.named || !self.rules.contained || held.join(has) == has {
            return true;
        }
        if state.is_empty(held) {
            return true;
        }

        self.send_merge(state, index, from);
        false
    }

    /// Checks that the output of `version` reflects all updates acknowledged earlier.
    pub(crate) fn check_named_output(&self, state: &mut State, owner: usize, version: u8) {
        let content = Content((state.nodes[owner].history >> (4 * version) & 15) as u8);
        if !state.includes_acknowledged(content) {
            state.violated.add(Invariants::NAME_STALE);
        }
        state.acknowledged = state.acknowledged.join(content);
    }

    /// Checks that every acknowledged update is stored on some node, and where a lookup finds it.
    pub(crate) fn check_named_durability(&self, state: &mut State) {
        let live = || state.nodes.iter().enumerate().filter(|(_, node)| node.up);
        let join = |all: Content, node: &Node| all.join(node.record.content);
        let all = live().fold(Content::default(), |all, (_, node)| join(all, node));
        let best = live().map(|(_, node)| node.record);
        let best = best.max_by_key(Record::position).unwrap_or_default();
        let named = live().filter(|(at, _)| {
            best.members.has(*at) || best.old.has(*at) || best.ballot.owner() == *at
        });
        let found = named.fold(Content::default(), |all, (_, node)| join(all, node));
        let reads = |(at, node): &(usize, &Node)| {
            let answers = node.role == Role::Owner && self.may_serve_lookup(state, *at);
            answers && !state.includes_acknowledged(node.own.content)
        };
        let stale = live().any(|entry| reads(&entry));
        let lost = !state.includes_acknowledged(all);
        let hidden = !state.includes_acknowledged(found);

        if stale {
            state.violated.add(Invariants::NAME_STALE);
        }
        if lost {
            state.violated.add(Invariants::NAME_LOST);
        }

        if hidden {
            state.violated.add(Invariants::NAME_HIDDEN);
        }
    }

    /// N9: whether the owner may serve a lookup from its own state. The replicas that acked its
    /// last output must still be in contact.
    fn may_serve_lookup(&self, state: &State, owner: usize) -> bool {
        let node = &state.nodes[owner];
        let covers = |list: Members| {
            let others = (0..NODES).filter(|&index| index != owner && list.has(index));
            let mut present = others.filter(|&index| !self.is_absent(state, owner, index, list));
            let near = |index: usize| {
                node.acked[index] as i8 > node.released && !node.out_of_contact.has(index)
            };
            if self.rules.ack_all || present.clone().next().is_none() {
                present.all(near)
            } else {
                present.any(near)
            }
        };
        node.released >= 0
            && covers(node.own.members)
            && (node.previous.is_empty() || covers(node.previous))
    }

    /// Returns the invariants of named records that a quiescent state violates.
    pub(crate) fn check_named_quiescent(&self, state: &State) -> Invariants {
        let owns = |node: &&Node| node.up && node.role == Role::Owner;
        let mut owners = state.nodes.iter().filter(owns);
        let Some(owner) = owners.next() else {
            return Invariants::NONE;
        };
        if owners.next().is_some() {
            return Invariants::TWO_OWNERS;
        }
        if !state.includes_acknowledged(owner.own.content) {
            return Invariants::NAME_UNMERGED;
        }

        if owner.released < owner.own.version as i8 {
            return Invariants::NAME_HELD;
        }

        let stray = |(at, node): (usize, &Node)| {
            let relevant = node.up && !state.is_empty(node.record.content);
            relevant && !owner.own.members.has(at) && !owner.previous.has(at)
        };
        if state.nodes.iter().enumerate().any(stray) {
            Invariants::STRAY
        } else {
            Invariants::NONE
        }
    }
}

/// Records the content of the current version in the node's history.
pub(crate) fn record_history(node: &mut Node) {
    node.next_version = node.next_version.max(node.own.version + 1);
    let at = 4 * node.own.version.min(VERSIONS);
    node.history = node.history & !(15 << at) | u64::from(node.own.content.0) << at;
}
