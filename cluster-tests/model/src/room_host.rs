//! A model of where the participants of one room are mixed (SIP.md S15).
//!
//! Three members rank in the order of their numbers. Each member learns of a change by itself, so
//! their views differ. A member may crash and restart, drain, or be cut off until a heal.

use std::collections::HashSet;

use crate::invariant::Invariants;

const MEMBERS: usize = 3;
/// The owner of each call. A call whose owner crashes continues at the next member.
const OWNERS: [usize; 2] = [0, 2];
const FAULTS_MAX: u8 = 3;

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// All members rank the hosts of a room in the same order.
    pub(crate) same_order: bool,
    /// A host signals its participants' calls while a member before it would accept the room.
    pub(crate) rebalance: bool,
    /// Each step asks the members in order, even if the participant's host responds.
    pub(crate) in_order: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Member {
    is_down: bool,
    is_draining: bool,
    is_cut_off: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    members: [Member; MEMBERS],
    /// What each member knows of each.
    views: [[Member; MEMBERS]; MEMBERS],
    /// The host to which the engine sends each call's audio, unless that has crashed.
    hosts: [Option<usize>; 2],
    /// Whether each call has been signalled.
    is_signalled: [bool; 2],
    faults: u8,
}

impl State {
    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let [one, other] = [from, to].map(|at| self.members[at]);
        !one.is_down && !other.is_down && (from == to || !one.is_cut_off && !other.is_cut_off)
    }

    fn owner(&self, call: usize) -> usize {
        (OWNERS[call] + usize::from(self.members[OWNERS[call]].is_down)) % MEMBERS
    }

    /// A draining member accepts a room only from a member that knows of the drain.
    fn accepts(&self, from: usize, host: usize) -> bool {
        let is_known = self.views[from][host].is_draining;
        self.reaches(from, host) && (!self.members[host].is_draining || is_known)
    }
}

/// Explores all histories. Returns the number of states and the violated invariants.
pub(crate) fn search(rules: Rules) -> (usize, Invariants) {
    let mut open = vec![State {
        members: [Member::default(); MEMBERS],
        views: [[Member::default(); MEMBERS]; MEMBERS],
        hosts: [None; 2],
        is_signalled: [false; 2],
        faults: 0,
    }];
    let (mut seen, mut violated) = (HashSet::new(), Invariants::NONE);
    while let Some(state) = open.pop() {
        if seen.insert(state.clone()) {
            let is_whole = state.members.iter().all(|one| !one.is_cut_off);
            if is_whole && !rules.converges(&state) {
                violated.add(Invariants::STREAM_UNSETTLED);
            }
            open.extend(rules.steps(&state).into_iter().chain(faults(&state)));
        }
    }
    (seen.len(), violated)
}

impl Rules {
    /// Returns the members that `member` asks, in order.
    fn candidates(self, state: &State, member: usize) -> Vec<usize> {
        let view = state.views[member];
        let mut all = Vec::from_iter((0..MEMBERS).filter(|at| !view[*at].is_down));
        all.sort_by_key(|at| (view[*at].is_draining, !self.same_order && *at != member));
        all
    }

    /// Returns whether the calls come to rest at one host if no further fault happens.
    fn converges(self, state: &State) -> bool {
        let mut state = state.clone();
        for _ in 0..32 {
            match self.steps(&state).into_iter().find(|next| *next != state) {
                Some(next) => state = next,
                None => return state.hosts[0].is_some() && state.hosts[0] == state.hosts[1],
            }
        }
        false
    }

    /// Returns the states after each step that the members will make.
    fn steps(self, state: &State) -> Vec<State> {
        let mut next = Vec::new();
        for (member, other) in (0..MEMBERS * MEMBERS).map(|at| (at / MEMBERS, at % MEMBERS)) {
            next.push(state.with(|next| {
                next.views[member][other] = Member {
                    is_down: member != other && !state.reaches(member, other),
                    is_draining: state.members[other].is_draining,
                    is_cut_off: false,
                };
            }));
        }
        for call in 0..OWNERS.len() {
            let owner = state.owner(call);
            let host = state.hosts[call].filter(|host| state.reaches(owner, *host));
            if host.is_none() || state.is_signalled[call] {
                let mut candidates = self.candidates(state, owner).into_iter();
                let first = candidates.find(|one| state.accepts(owner, *one));
                let found = host.filter(|_| !self.in_order).or(first);
                next.push(state.with(|next| {
                    (next.hosts[call], next.is_signalled[call]) = (found, false);
                }));
            }
            if let Some(host) = host.filter(|_| self.rebalance) {
                let candidates = self.candidates(state, host).into_iter();
                let mut before = candidates.take_while(|one| *one != host);
                let is_due = before.any(|one| state.accepts(host, one));
                next.push(state.with(|next| next.is_signalled[call] |= is_due));
            }
        }
        next
    }
}

/// Returns the states after each fault and each repair. One member is down at a time.
fn faults(state: &State) -> Vec<State> {
    let mut next = Vec::new();
    for at in (0..MEMBERS).filter(|_| state.faults < FAULTS_MAX) {
        let mut changes = [state.members[at]; 3];
        changes[0].is_draining ^= true;
        changes[1].is_cut_off ^= true;
        changes[2].is_down = state.members.iter().all(|one| !one.is_down);
        next.extend(changes.map(|member| {
            state.with(|next| {
                (next.members[at], next.faults) = (member, state.faults + 1);
                next.hosts = state
                    .hosts
                    .map(|host| host.filter(|one| *one != at || !member.is_down));
            })
        }));
    }
    next
}
