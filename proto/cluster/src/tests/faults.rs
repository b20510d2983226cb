//! Fault injection for the simulated cluster: starts, crashes, pauses, link cuts and drains. It
//! also counts faults against the budget of PROTOCOL.md section 1.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use callring_base::ids::{Incarnation, MemberId, NodeId};
use callring_base::rng::fork;
use callring_base::time::Duration;
use rand::RngExt as _;

use super::world::{Event, MS, Node, Scheduled, World, view_of};
use crate::Cluster;
use crate::context::MemberShard;
use crate::view::MemberState;

impl World {
    /// Starts a new incarnation of a node. The others learn of it within `max_delay`.
    pub(super) fn start(&mut self, nth: usize, max_delay: Duration) {
        let skew = Duration::from_micros(self.rng.random_range(0..50_000_000));
        let rng = fork(&mut self.rng);
        let boot = self.rng.random_range(1..u32::MAX);
        // The node has joined, so it knows the others, but its links are not up yet.
        let others: Vec<MemberId> = (0..self.nodes.len())
            .filter(|remote| *remote != nth && self.nodes[*remote].cluster.is_some())
            .map(|remote| self.nodes[remote].member)
            .collect();
        let node = &mut self.nodes[nth];
        node.member.incarnation = Incarnation {
            number: node.member.incarnation.number + 1,
            boot,
        };
        node.skew = skew;
        node.paused = false;
        node.members.clear();
        node.drains.clear();
        node.loads.clear();
        node.sessions.clear();
        node.met.clear();
        node.silent.clear();
        let member = node.member;
        node.members
            .insert(member.node, (member, MemberState::Alive));
        for other in others {
            node.members.insert(other.node, (other, MemberState::Alive));
        }
        let view = Arc::new(view_of(0, node));
        let mut cluster = Cluster::new(
            (view, 0),
            self.policy.clone(),
            &super::named_record::TestMerge,
            rng,
        );
        cluster.sabotage(self.sabotage);
        node.cluster = Some(cluster);
        self.note(None, || format!("node{nth} starts as {member:?}"));
        let most = u64::try_from(max_delay.as_micros()).unwrap_or(0) + 1_000;
        for remote in 0..self.nodes.len() {
            if remote == nth || self.nodes[remote].cluster.is_none() {
                continue;
            }
            let after = Duration::from_micros(self.rng.random_range(500..most));
            self.event(remote, after, Event::Learn(member, MemberState::Alive));
            let after = Duration::from_micros(self.rng.random_range(500..most));
            self.at(self.now + after + MS * 2, Scheduled::Link(nth, remote));
        }
    }

    /// Crashes a node. The others see it as Down after `down` to twice that time.
    pub(super) fn crash(&mut self, nth: usize, down: Duration) {
        let member = self.nodes[nth].member;
        if self.nodes[nth].cluster.take().is_none() {
            return;
        }
        self.fault(format!("crash {member:?}"));
        let node = &mut self.nodes[nth];
        node.logs.clear();
        node.backlog.clear();
        for remote in 0..self.nodes.len() {
            if remote == nth {
                continue;
            }
            let after = down + down.mul_f64(self.rng.random_range(0.0..1.0));
            self.event(remote, after, Event::Learn(member, MemberState::Down));
            if let Some(session) = self.net.reset(nth, remote) {
                let after = down.mul_f64(self.rng.random_range(0.0..1.0));
                self.event(remote, after, Event::LinkDown(member, session));
            }
        }
    }

    /// Pauses a node for `span`. Its inputs are queued.
    pub(super) fn pause(&mut self, nth: usize, span: Duration) {
        let member = self.nodes[nth].member;
        if self.nodes[nth].cluster.is_none() || self.nodes[nth].paused {
            return;
        }
        self.fault(format!("pause {member:?}"));
        self.nodes[nth].paused = true;
        self.nodes[nth].excused_until = self.now + span + MS * 400;
        self.nodes[nth].paused_at = self.now;
        self.at(self.now + span, Scheduled::Resume(nth, member, self.now));
    }

    pub(super) fn resume(&mut self, nth: usize) {
        let node = &mut self.nodes[nth];
        if !std::mem::take(&mut node.paused) {
            return;
        }
        let backlog = std::mem::take(&mut node.backlog);
        self.note(None, || format!("node{nth} resumes"));
        // The scheduler may run either timers or sockets first.
        if self.rng.random_range(0..2) == 0 {
            let now = self.node_now(nth);
            if let Some(cluster) = &mut self.nodes[nth].cluster {
                cluster.on_timeout(now);
            }
            self.drain(nth);
        }
        for event in backlog {
            self.deliver(nth, event);
        }
    }

    /// Resets a link. Both ends notice, and reconnect.
    pub(super) fn reset(&mut self, one: usize, other: usize) {
        let Some(session) = self.net.reset(one, other) else {
            return;
        };
        let mut latest = Duration::ZERO;
        for (at, remote) in [(one, other), (other, one)] {
            let after = self.net.delay(&mut self.rng);
            latest = latest.max(after);
            let member = self.nodes[remote].member;
            self.event(at, after, Event::LinkDown(member, session));
        }
        let after = latest + self.net.delay(&mut self.rng);
        self.at(self.now + after, Scheduled::Link(one, other));
        self.note(None, || format!("link {one}-{other} reset"));
    }

    /// Blocks one direction of a link for `span`.
    pub(super) fn cut(&mut self, from: usize, to: usize, span: Duration) {
        self.net.cut(from, to);
        self.note(None, || format!("cut {from}->{to} for {span:?}"));
        self.at(self.now + span, Scheduled::Heal(from, to));
    }

    pub(super) fn heal(&mut self, from: usize, to: usize) {
        self.note(None, || format!("heal {from}->{to}"));
        for packet in self.net.heal(from, to) {
            if self.nodes[to].member == packet.to {
                self.post(from, to, packet);
            }
        }
    }

    fn fault(&mut self, what: String) {
        self.note(None, || format!("FAULT {what}"));
        self.faults.insert(what);
        if self.faults.len() > self.budget() && !self.checker.over_budget {
            self.checker.over_budget = true;
            self.note(None, || "over budget".into());
        }
    }

    /// Counts each false suspicion of a live node as a fault.
    pub(super) fn count_suspicions(&mut self, nth: usize) {
        let Some(cluster) = &self.nodes[nth].cluster else {
            return;
        };
        let silent: BTreeSet<MemberShard> = cluster.cx.detector.silent().collect();
        if silent == self.nodes[nth].silent {
            return;
        }
        let fresh: Vec<MemberShard> = silent
            .difference(&self.nodes[nth].silent)
            .copied()
            .collect();
        let node = &mut self.nodes[nth];
        node.silent = silent;
        for shard in fresh {
            if !self.nodes[nth].met.contains(&shard.member) {
                continue; // Links come up one by one, which is not a fault.
            }
            self.note(None, || {
                format!("node{nth} finds {:?} silent", shard.member)
            });
            let other = self
                .nodes
                .iter()
                .position(|node| node.member == shard.member);
            let Some(other) = other.filter(|other| self.is_up(*other)) else {
                continue;
            };
            // Suspicions of or by a recently paused node are part of the pause, and cost no budget.
            // A cut link does.
            let cut = self.net.is_cut(other, nth) || self.net.is_cut(nth, other);
            let excused_until = self.nodes[other]
                .excused_until
                .max(self.nodes[nth].excused_until);
            if cut || excused_until < self.now {
                let by = self.nodes[nth].member;
                self.fault(format!("{by:?} finds {:?} silent", shard.member));
            }
        }
    }

    /// Sets whether a node is draining. The others learn of it a little later.
    pub(super) fn drain_node(&mut self, nth: usize, on: bool) {
        let member = self.nodes[nth].member;
        self.note(None, || format!("node{nth} drains: {on}"));
        for remote in 0..self.nodes.len() {
            let after = if remote == nth {
                Duration::ZERO
            } else {
                Duration::from_micros(self.rng.random_range(500..50_000))
            };
            self.event(remote, after, Event::Drains(member.node, on));
        }
    }

    /// Publishes every node's load in its metadata.
    pub(super) fn publish_loads(&mut self) {
        let load = |node: &Node| {
            let owned = node.cluster.as_ref()?.records().recount().owned;
            Some((node.member.node, u32::try_from(owned).ok()?))
        };
        let loads: BTreeMap<NodeId, u32> = self.nodes.iter().filter_map(load).collect();
        for node in &mut self.nodes {
            node.loads.clone_from(&loads);
        }
        self.refresh_views();
    }

    /// Gives every node a new view with the same members.
    pub(super) fn refresh_views(&mut self) {
        for nth in 0..self.nodes.len() {
            let now = self.node_now(nth);
            let node = &mut self.nodes[nth];
            if !node.paused {
                node.publish_view(now);
                self.drain(nth);
            }
        }
    }

    /// Partitions `side` from the other nodes for `span`.
    pub(super) fn partition(&mut self, side: &[usize], span: Duration) {
        for one in 0..self.nodes.len() {
            for other in 0..self.nodes.len() {
                if side.contains(&one) != side.contains(&other) {
                    self.cut(one, other, span);
                }
            }
        }
    }

    /// Makes each side of a partition declare the other Down.
    pub(super) fn declare_down(&mut self, side: &[usize]) {
        for one in 0..self.nodes.len() {
            for other in 0..self.nodes.len() {
                if side.contains(&one) != side.contains(&other) {
                    let member = self.nodes[other].member;
                    let after = Duration::from_micros(self.rng.random_range(200_000..800_000));
                    self.event(one, after, Event::Learn(member, MemberState::Down));
                }
            }
        }
    }

    /// Makes a node claim a call, regardless of the owner's state.
    pub(super) fn claim(&mut self, nth: usize, key: callring_base::ids::CallId) {
        let now = self.node_now(nth);
        let cluster = self.cluster(nth);
        cluster.cx.work.claim_without_messages(key, None);
        cluster.run_pending(now);
        self.drain(nth);
    }
}
