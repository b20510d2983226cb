//! The checks of the invariants. They use the outputs sent to UAs, not the nodes' own views.

use std::ops::Range;

use super::invariant::Invariants;
use super::model::Model;
use super::state::{Ballot, Emitted, Log, Node, Role, State, StepKind};

impl Model {
    /// Checks an output against all earlier outputs.
    pub(crate) fn check_output(&self, state: &mut State, now: Emitted) {
        for before in state.emitted.clone() {
            if before.ballot == now.ballot {
                continue;
            }

            let same_epoch = before.ballot.epoch() == now.ballot.epoch();
            if same_epoch && before.ballot.owner() != now.ballot.owner() {
                state.violated.add(Invariants::TWO_IN_EPOCH);
            }

            let (lower, higher) = if before.ballot < now.ballot {
                (before, now)
            } else {
                (now, before)
            };
            let forked = higher.log.prefix(lower.version) != lower.log;
            if lower.version > higher.version || forked {
                state.violated.add(Invariants::LOST_OR_FORKED);
            }

            if before.has_end() && !now.has_end() {
                state.violated.add(Invariants::RESURRECTION);
            }
            let new = now.version > before.version || self.rules.duty;
            if before.ballot > now.ballot && new {
                state.violated.add(Invariants::LATE_OUTPUT);
            }
        }
    }

    /// Checks the CSeq numbers of the owner's requests in this range of versions.
    pub(crate) fn check_cseq(
        &self,
        state: &mut State,
        owner: usize,
        ballot: Ballot,
        versions: Range<u8>,
    ) {
        let own = state.nodes[owner].own;
        for at in versions {
            if !own.log.is(at, StepKind::Request) || !own.log.taken_at(at, ballot) {
                continue;
            }

            let block = if self.rules.lease { own.lease * 8 } else { 0 };
            let number = block + own.log.requests(at + 1);
            if number <= state.cseq {
                state.violated.add(Invariants::CSEQ);
            } else {
                state.cseq = number;
            }
        }
    }

    /// Checks that some live node stores every released output. The check stops once the call's end
    /// is released, since replicas may then be purged.
    pub(crate) fn check_durability(&self, state: &mut State) {
        if self.rules.named {
            return self.check_named_durability(state);
        }
        if state.is_end_released() {
            return;
        }

        let known = |emitted: &Emitted| {
            state.nodes.iter().any(|node| {
                let record = &node.record;
                node.up
                    && !record.is_none()
                    && record.version >= emitted.version
                    && record.log.prefix(emitted.version) == emitted.log
            })
        };
        if !state.emitted.iter().all(known) {
            state.violated.add(Invariants::UNKNOWN);
        }
    }

    /// Returns the invariants that a quiescent state violates.
    pub(crate) fn check_quiescent(&self, state: &State) -> Invariants {
        if self.rules.named {
            return self.check_named_quiescent(state);
        }

        let owns = |node: &&Node| node.up && node.role == Role::Owner;
        let mut owners = state.nodes.iter().filter(owns);
        let Some(owner) = owners.next() else {
            return Invariants::NONE;
        };
        if owners.next().is_some() {
            return Invariants::TWO_OWNERS;
        }

        let listed = |at: usize| owner.own.members.has(at) || owner.previous.has(at);
        let stray = |(at, node): (usize, &Node)| node.up && !node.record.is_none() && !listed(at);
        if state.nodes.iter().enumerate().any(stray) {
            Invariants::STRAY
        } else {
            Invariants::NONE
        }
    }

    /// Records the version up to which a ballot has released outputs.
    pub(crate) fn record_output(&self, state: &mut State, ballot: Ballot, version: u8, log: Log) {
        let now = Emitted {
            ballot,
            version,
            log,
        };

        match state
            .emitted
            .iter_mut()
            .find(|emitted| emitted.ballot == ballot)
        {
            Some(known) => *known = now,
            None => {
                state.emitted.push(now);
                state.emitted.sort();
            }
        }
    }
}
