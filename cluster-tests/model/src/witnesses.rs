//! A model of one call while links fail between members that others still reach (PROTOCOL.md rule
//! 35).
//!
//! Node 0 is the owner, nodes 1 and 2 have replicas, and node 3 is an edge. Any set of links is
//! cut, at most one of them in one direction only. The edge may be stalled, and the owner may crash
//! at any time. A tick is a quarter of `silence`.

use std::collections::HashSet;

use crate::invariant::Invariants;

const NODES: usize = 4;
const OWNER: usize = 0;
const REPLICAS: [usize; 2] = [1, 2];
const EDGE: usize = 3;
/// The ticks without a sign of life after which a node is silent.
const SILENCE: u8 = 4;
/// The ticks that a search takes.
const SEARCH: u8 = 3;
/// The ticks for which a path outlives its last echo.
const PATIENCE: u8 = 3;

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// A node searches for an indirect path. If off, a silent node is unreachable.
    pub(crate) search: bool,
    /// The search starts when a reply is overdue. If off, it starts with the silence.
    pub(crate) early: bool,
    /// The search ends on time. If off, it waits for every witness.
    pub(crate) deadline: bool,
    /// A node sends through a witness to a node that finds it silent.
    pub(crate) reverse: bool,
    /// It then ignores that node's direct frames as signs of life.
    pub(crate) one_way: bool,
    /// A claim waits for the promises of nodes that have an indirect path.
    pub(crate) claims: bool,
}

/// What one node knows about another.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Contact {
    /// The ticks since the last sign of life.
    waited: u8,
    /// The ticks since the search began.
    searched: u8,
    /// The ticks for which an indirect path remains proven.
    proven: u8,
    /// The other node has reported, through a witness, that it finds this one silent.
    requested: bool,
}

impl Contact {
    fn is_silent(self) -> bool {
        self.waited >= SILENCE
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    /// For each node, the bit set of the nodes that its frames do not reach.
    cuts: [u8; NODES],
    edge_stalled: bool,
    crashed: bool,
    contacts: [[Contact; NODES]; NODES],
    /// The nodes that have missed the latest released version.
    stale: [bool; NODES],
}

impl State {
    fn runs(&self, node: usize) -> bool {
        !(node == OWNER && self.crashed || node == EDGE && self.edge_stalled)
    }

    fn delivers(&self, from: usize, to: usize) -> bool {
        self.runs(from) && self.runs(to) && self.cuts[from] >> to & 1 == 0
    }

    fn is_linked(&self, one: usize, other: usize) -> bool {
        self.delivers(one, other) && self.delivers(other, one)
    }

    fn has_witness(&self, one: usize, other: usize) -> bool {
        let mut third = (0..NODES).filter(|node| *node != one && *node != other);
        third.any(|node| self.is_linked(one, node) && self.is_linked(node, other))
    }

    fn is_connected(&self, one: usize, other: usize) -> bool {
        self.is_linked(one, other) || self.has_witness(one, other)
    }
}

fn pairs() -> impl Iterator<Item = (usize, usize)> {
    (0..NODES).flat_map(|from| {
        (0..NODES)
            .filter(move |to| *to != from)
            .map(move |to| (from, to))
    })
}

fn initial_states() -> Vec<State> {
    let links = Vec::from_iter(pairs().filter(|(one, other)| one < other));
    let mut states = Vec::new();
    for (set, edge_stalled) in (0..1 << links.len()).flat_map(|set| [(set, false), (set, true)]) {
        let mut state = State {
            edge_stalled,
            ..State::default()
        };
        for (_, (one, other)) in (0..).zip(&links).filter(|(nth, _)| set >> nth & 1 == 1) {
            state.cuts[*one] |= 1 << other;
            state.cuts[*other] |= 1 << one;
        }

        states.push(state);
        for (from, to) in pairs() {
            let mut one_way = state;
            one_way.cuts[from] |= 1 << to;
            states.push(one_way);
        }
    }

    states
}

/// Explores all histories. Returns the number of states and the violated invariants.
pub(crate) fn search(rules: Rules) -> (usize, Invariants) {
    let mut open = initial_states();
    let mut seen = HashSet::new();
    let mut violated = Invariants::NONE;
    while let Some(state) = open.pop() {
        if !seen.insert(state) {
            continue;
        }

        let next = rules.tick(&state);
        for replica in REPLICAS {
            violated.add(rules.check_claim(&state, replica));
        }

        if next == state {
            violated.add(rules.check_service(&state));
        }
        open.push(next);
        open.push(State {
            crashed: true,
            ..state
        });

        if Rules::may_release(&state) {
            let mut stepped = state;
            for replica in REPLICAS {
                stepped.stale[replica] = !state.is_linked(OWNER, replica);
            }
            open.push(stepped);
        }
    }

    (seen.len(), violated)
}

impl Rules {
    fn tick(self, state: &State) -> State {
        let mut next = *state;
        for (node, other) in pairs().filter(|(node, _)| state.runs(*node)) {
            let contact = &mut next.contacts[node][other];
            let has_witness = self.search && state.has_witness(node, other);
            contact.requested |=
                self.reverse && has_witness && state.contacts[other][node].is_silent();

            let is_ignored = self.one_way && contact.requested && contact.proven > 0;
            let is_alive = state.delivers(other, node) && !is_ignored;
            contact.waited = match is_alive || state.is_linked(node, other) {
                true => 0,
                false => SILENCE.min(contact.waited + 1),
            };

            let start = if self.early { 1 } else { SILENCE };
            if contact.waited >= start || contact.requested {
                contact.searched = SEARCH.min(contact.searched + 1);
            }

            contact.proven = match has_witness && contact.searched == SEARCH {
                true => PATIENCE,
                false => contact.proven.saturating_sub(1),
            };
        }

        next
    }

    fn is_unreachable(self, state: &State, node: usize, other: usize) -> bool {
        let contact = state.contacts[node][other];
        let is_over = contact.searched == SEARCH && (self.deadline || !state.edge_stalled);
        contact.is_silent() && (!self.search || is_over && contact.proven == 0)
    }

    /// Returns whether a frame that `from` sends to `to` arrives.
    fn arrives(state: &State, from: usize, to: usize) -> bool {
        let contact = state.contacts[from][to];
        match contact.proven > 0 && (contact.is_silent() || contact.requested) {
            true => state.has_witness(from, to),
            false => state.delivers(from, to),
        }
    }

    /// Rules 6 and 7 under `ack = all`: each replica has acknowledged or is silent.
    fn may_release(state: &State) -> bool {
        let is_settled = |replica: &usize| {
            state.is_linked(OWNER, *replica) || state.contacts[OWNER][*replica].is_silent()
        };
        !state.crashed && REPLICAS.iter().all(is_settled)
    }

    /// Checks the claim that `replica` makes if a request arrives now.
    fn check_claim(self, state: &State, replica: usize) -> Invariants {
        let contact = state.contacts[replica][OWNER];
        if !self.is_unreachable(state, replica, OWNER) {
            let is_late = state.crashed && contact.is_silent() && contact.proven == 0;
            return match is_late && !contact.requested {
                true => Invariants::LATE_ADOPTION,
                false => Invariants::NONE,
            };
        }

        let other = REPLICAS[0] + REPLICAS[1] - replica;
        let is_skipped = match self.claims {
            true => self.is_unreachable(state, replica, other),
            false => state.contacts[replica][other].is_silent(),
        };
        let promises = Self::arrives(state, replica, other)
            && Self::arrives(state, other, replica)
            && self.is_unreachable(state, other, OWNER);
        let misses_state = is_skipped && state.stale[replica] && !state.stale[other];

        if !is_skipped && !promises {
            Invariants::NONE
        } else if state.is_connected(replica, OWNER) {
            Invariants::TWO_OWNERS
        } else if misses_state && state.is_connected(replica, other) {
            Invariants::LOST_OR_FORKED
        } else {
            Invariants::NONE
        }
    }

    /// Checks, once nothing changes any more, that an owner that keeps its call also serves it.
    fn check_service(self, state: &State) -> Invariants {
        let is_connected = |node: &usize| state.is_connected(*node, OWNER);
        let is_kept = |node: &usize| !self.is_unreachable(state, *node, OWNER);
        let is_served =
            |node| Self::arrives(state, node, OWNER) && Self::arrives(state, OWNER, node);
        let mut ingresses = (1..NODES).filter(is_connected).filter(is_kept);
        let is_held = REPLICAS.iter().all(is_connected) && !Self::may_release(state);
        match is_held || !ingresses.all(is_served) {
            true => Invariants::UNSERVED,
            false => Invariants::NONE,
        }
    }
}
