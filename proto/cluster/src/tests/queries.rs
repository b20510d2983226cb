//! Queries on the state of the simulated cluster.

use super::checker::TestOutput;
use super::world::{Node, World};
use crate::Cluster;
use crate::owner::OwnedCall;
use crate::records::Role;
use callring_base::ids::{CallId, MemberId};

impl World {
    pub(super) fn note(&mut self, key: Option<CallId>, line: impl FnOnce() -> String) {
        if self.verbose {
            self.trace.push((self.now, key, line()));
        }
    }

    pub(super) fn is_up(&self, nth: usize) -> bool {
        self.nodes[nth].cluster.is_some() && !self.nodes[nth].paused
    }

    pub(super) fn up(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|nth| self.is_up(*nth))
            .collect()
    }

    pub(super) fn cluster(&mut self, nth: usize) -> &mut Cluster<TestOutput> {
        self.nodes[nth].cluster.as_mut().expect("the node is up")
    }

    /// Returns the nodes on which the call is running.
    pub(super) fn owners(&self, key: CallId) -> Vec<usize> {
        let active = |nth: &usize| {
            let cluster = self.nodes[*nth].cluster.as_ref();
            cluster
                .and_then(|cluster| cluster.records.owned(key))
                .is_some_and(OwnedCall::is_running)
        };
        (0..self.nodes.len()).filter(active).collect()
    }

    /// Returns the nodes that the owner's record lists, in their current incarnations.
    pub(super) fn replicas(&self, key: CallId) -> Vec<usize> {
        let owner = self.owners(key);
        let owned = owner
            .first()
            .and_then(|nth| self.nodes[*nth].cluster.as_ref()?.records.owned(key));
        let members = owned.map(|owned| owned.record().members.clone());
        members
            .unwrap_or_default()
            .iter()
            .filter_map(|member| self.nodes.iter().position(|node| node.member == *member))
            .collect()
    }

    /// Returns whether the call has one owner and a full, up-to-date replica set.
    pub(super) fn is_settled(&self, key: CallId) -> bool {
        let owners = self.owners(key);
        let [owner] = owners[..] else { return false };
        let Some(cluster) = self.nodes[owner].cluster.as_ref() else {
            return false;
        };
        let Some(owned) = cluster.records.owned(key) else {
            return false;
        };
        let up = |member: &MemberId| {
            let mut nodes = self.nodes.iter();
            nodes.any(|node| node.member == *member && node.cluster.is_some() && !node.paused)
        };
        !owned.is_changing()
            && self.holders(key) == owned.record().members.len() + 1
            && owned.record().old.is_empty()
            && owned.record().members.len() + 1 == self.policy.copies.min(self.nodes.len())
            && owned.record().members.iter().all(up)
            && owned
                .record()
                .members
                .iter()
                .all(|member| owned.is_acked_by(*member))
    }

    /// Describes each node's role for the call.
    pub(super) fn describe(&self, key: CallId) -> String {
        let nodes = self.nodes.iter().enumerate();
        let lines = nodes.map(|(nth, node)| {
            let Some(cluster) = &node.cluster else {
                return format!("node{nth} is down");
            };
            let entry = cluster.records.get(key);
            let what = match entry.map(|entry| &entry.role) {
                None => "has no entry".into(),
                Some(Role::None) => "holds a promise".into(),
                Some(Role::Replica(replica)) => format!("holds a replica of {:?}", replica.record),
                Some(Role::Claiming(claim)) => format!("claims {claim:?}"),
                Some(Role::Owned(owned)) => format!("owns {owned:?}"),
            };
            format!(
                "node{nth} {:?} {what}; silent to it: {:?}",
                node.member, node.silent
            )
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Returns whether all faults are over, and every live call is owned and fully replicated.
    pub(super) fn is_repaired(&self) -> bool {
        !self.net.has_cuts()
            && self
                .nodes
                .iter()
                .all(|node| node.cluster.is_some() && !node.paused)
            && self.nodes.iter().all(|node| node.silent.is_empty())
            && self
                .checker
                .established()
                .iter()
                .all(|key| self.is_settled(*key))
    }

    /// Returns how many nodes have a record of the call.
    pub(super) fn holders(&self, key: CallId) -> usize {
        let holds = |node: &&Node| {
            let cluster = node.cluster.as_ref();
            cluster
                .and_then(|cluster| cluster.records.get(key))
                .is_some_and(|entry| !matches!(entry.role, Role::None))
        };
        self.nodes.iter().filter(holds).count()
    }

    /// Returns the trace, restricted to `key` if given.
    pub(super) fn trace_of(&self, key: Option<CallId>) -> String {
        let lines = self
            .trace
            .iter()
            .filter(|(_, about, _)| key.is_none() || about.is_none() || *about == key);
        lines
            .map(|(at, _, line)| format!("{at:?} {line}\n"))
            .collect()
    }
}
