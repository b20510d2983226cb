//! A model of when the idle calls of a silent member are adopted (PROTOCOL.md rule 34).
//!
//! The main model lets a replica claim whenever it suspects the owner, so it already covers the
//! safety of an early claim. This one has time, and checks that the claims start when they should.
//! Node 0 is the owner. A tick is one round of queries, and each history has one fault.

use std::collections::HashSet;

use crate::invariant::Invariants;

const NODES: usize = 5;
/// The ticks of silence before a node queries the others.
const WAIT: u8 = 8;
/// The ticks of the longest pause that must move no call.
const PAUSE: u8 = 7;

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) nodes: usize,
    /// A node queries the others only after `WAIT`.
    pub(crate) wait: bool,
    /// More than half of the nodes must find the owner silent. If off, one is enough.
    pub(crate) majority: bool,
    /// A closed port replaces the wait and the queries.
    pub(crate) closed_port: bool,
    /// A closed port counts only if the owner is also silent.
    pub(crate) own_silence: bool,
}

impl Rules {
    pub(crate) fn kept(nodes: usize) -> Self {
        Self {
            nodes,
            wait: true,
            majority: true,
            closed_port: true,
            own_silence: true,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Fault {
    ProcessKilled,
    HostLost,
    /// The owner is paused for this many further ticks.
    Pause(u8),
    /// The nodes in this bit set, at most half of all, receive nothing from the owner.
    LinksLost(u8),
    ForgedIcmp,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    fault: Fault,
    ticks: u8,
    /// For how many ticks the owner has been silent to each node.
    silent: [u8; NODES],
    /// Whether a node has reported the owner to the others.
    reported: bool,
    adopts: [bool; NODES],
}

/// Explores all histories. Returns the number of states and the violated invariants.
pub(crate) fn search(rules: &Rules) -> (usize, Invariants) {
    let sets = (0..1_u8 << rules.nodes).step_by(2);
    let minorities = sets.filter(|set| set.count_ones() as usize * 2 <= rules.nodes);
    let faults = [Fault::ProcessKilled, Fault::HostLost, Fault::ForgedIcmp].into_iter();
    let faults = faults.chain((1..=PAUSE).map(Fault::Pause));
    let faults = faults.chain(minorities.map(Fault::LinksLost));
    let mut open = Vec::from_iter(faults.map(|fault| State {
        fault,
        ticks: 0,
        silent: [0; NODES],
        reported: false,
        adopts: [false; NODES],
    }));

    let mut seen = HashSet::new();
    let mut violated = Invariants::NONE;
    while let Some(state) = open.pop() {
        if seen.insert(state) && state.ticks <= 2 * WAIT {
            violated.add(rules.check(&state));
            // Any set of nodes notices the silence one tick late.
            let late = 0..if state.ticks == 0 {
                1 << rules.nodes
            } else {
                1
            };
            open.extend(late.map(|late| rules.tick(state, late)));
        }
    }

    (seen.len(), violated)
}

impl Rules {
    fn tick(&self, mut state: State, late: u8) -> State {
        for node in (1..self.nodes).filter(|node| late >> node & 1 == 0) {
            let receives = match state.fault {
                Fault::ProcessKilled | Fault::HostLost => false,
                Fault::Pause(remaining) => remaining == 0,
                Fault::LinksLost(set) => set >> node & 1 == 0,
                Fault::ForgedIcmp => true,
            };
            state.silent[node] = if receives { 0 } else { state.silent[node] + 1 };
        }

        let witnesses = state.silent.iter().filter(|ticks| **ticks > 0).count();
        let is_majority = witnesses * 2 > self.nodes || !self.majority;
        let has_icmp = matches!(state.fault, Fault::ProcessKilled | Fault::ForgedIcmp);
        for node in 1..self.nodes {
            let is_silent = state.silent[node] > 0;
            let is_confirmed = is_majority && (state.silent[node] >= WAIT || !self.wait);
            state.adopts[node] |= is_silent && (is_confirmed || state.reported)
                || self.closed_port && has_icmp && (is_silent || !self.own_silence);
        }

        state.reported = state.adopts.contains(&true);
        if let Fault::Pause(remaining) = &mut state.fault {
            *remaining = remaining.saturating_sub(1);
        }
        state.ticks += 1;
        state
    }

    fn check(&self, state: &State) -> Invariants {
        let deadline = match state.fault {
            Fault::ProcessKilled => 2,
            // One of two nodes cannot distinguish this from a lost link.
            Fault::HostLost if self.nodes > 2 => WAIT + 1,
            _ if state.reported => return Invariants::NEEDLESS_ADOPTION,
            _ => return Invariants::NONE,
        };
        match state.ticks >= deadline && state.adopts[1..self.nodes].contains(&false) {
            true => Invariants::LATE_ADOPTION,
            false => Invariants::NONE,
        }
    }
}
