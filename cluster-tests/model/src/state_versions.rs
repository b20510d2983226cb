//! A model of one call in a cluster whose members cannot all read its state (PROTOCOL.md rule 40).
//!
//! The rule only chooses replicas and successors, so the main model already covers its safety. This
//! one has time, and checks that the call reaches a member that can read it, and is hung up only if
//! there is none. Node 0 is the first owner, and the ring proposes the nodes in their order. A tick
//! is one claim, one change of replicas or one invitation.

use std::collections::HashSet;

use crate::invariant::Invariants;

const NODES: usize = 4;
/// The ticks after which an interim owner hangs up.
const WAIT: u8 = 10;
/// The ticks of the longest restart or pause that must lose no call.
const SHORT_ABSENCE: u8 = 4;
/// The ticks of a partition, which outlasts `WAIT`.
const PARTITION: u8 = WAIT + 2;
/// The tick by which the call must be running or hung up.
const HORIZON: u8 = PARTITION + 2 * WAIT;

/// The program that a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Build {
    /// It has version 1 of the state.
    Old,
    /// It has version 2, and upgrades version 1.
    New,
    /// It has version 2, and its upgrade of version 1 fails.
    NewWithoutUpgrade,
    /// It lacks the application.
    WithoutApp,
    /// It has version 1, advertises nothing and does not follow the rule, like release 0.1.2.
    Legacy,
}

impl Build {
    fn version(self) -> Option<u8> {
        match self {
            Self::Old | Self::Legacy => Some(1),
            Self::New | Self::NewWithoutUpgrade => Some(2),
            Self::WithoutApp => None,
        }
    }

    fn reads(self, version: u8) -> bool {
        self.version() == Some(version) || self == Self::New
    }

    fn advertises(self, version: u8) -> bool {
        self != Self::Legacy && self.version() >= Some(version)
    }
}

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// The builds that the nodes may run, in every combination.
    pub(crate) builds: &'static [Build],
    pub(crate) copies: usize,
    /// The owner lists a member that advertises the state's version first.
    pub(crate) reader_first: bool,
    /// An invited member declines a state that it cannot read.
    pub(crate) decline: bool,
    /// An owner that cannot read the state hands the call over.
    pub(crate) interim: bool,
    /// An owner adds a replica if no listed member takes the call.
    pub(crate) add_replica: bool,
    /// An interim owner waits for a reader that is absent.
    pub(crate) wait: bool,
    /// That wait ends.
    pub(crate) deadline: bool,
    /// Only time with the majority counts towards it.
    pub(crate) majority: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Fault {
    /// Node 0 crashes for good.
    Crash,
    /// Node 0 crashes, and returns without its records.
    Restart,
    Drain,
    /// The successor is cut off from all other nodes, and claims the call for a request.
    Partition,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    Running,
    /// The owner has looked for a reader for this many ticks.
    Interim(u8),
    /// The owner neither runs the call nor gives it up.
    Stuck,
    HungUp,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    builds: [Build; NODES],
    fault: Fault,
    ticks: u8,
    /// The nodes that are restarting or paused, and return within `SHORT_ABSENCE`.
    is_away: [bool; NODES],
    /// Whether node 0 has lost the call with which it began.
    is_taken_over: bool,
    owner: usize,
    phase: Phase,
    version: u8,
    replicas: Vec<usize>,
    has_declined: [bool; NODES],
}

impl State {
    fn is_running(&self, node: usize) -> bool {
        node != 0 || self.fault != Fault::Crash
    }

    fn is_partitioned(&self) -> bool {
        self.fault == Fault::Partition && self.ticks < PARTITION
    }

    /// Whether the owner could hand the call to `node`, as far as it knows.
    fn may_take(&self, node: usize) -> bool {
        let is_draining = node == 0 && self.fault == Fault::Drain;
        let is_present = self.is_running(node) && !self.is_away[node] && !self.is_partitioned();
        let build = self.builds[node];
        let may_read = build.advertises(self.version) || build == Build::Legacy;
        node != self.owner && is_present && !is_draining && may_read && !self.has_declined[node]
    }

    /// The first of `nodes` that may take the call. One that advertises its version is preferred.
    fn successor(&self, nodes: impl Iterator<Item = usize>) -> Option<usize> {
        let candidates = nodes.filter(|node| self.may_take(*node));
        candidates.min_by_key(|node| self.builds[*node] == Build::Legacy)
    }
}

/// Explores all histories. Returns the number of states and the violated invariants.
pub(crate) fn search(rules: Rules) -> (usize, Invariants) {
    let mut open = rules.starts();
    let mut seen = HashSet::new();
    let mut violated = Invariants::NONE;
    while let Some(state) = open.pop() {
        if !seen.insert(state.clone()) {
            continue;
        }

        violated.add(check(&state));
        let is_settled = state.is_taken_over && !matches!(state.phase, Phase::Interim(_));
        if !is_settled && state.ticks < HORIZON {
            open.extend(returns(rules.tick(state)));
        }
    }

    (seen.len(), violated)
}

/// Returns the states in which any of the absent nodes have returned.
fn returns(state: State) -> Vec<State> {
    let mut states = vec![state];
    for node in 0..NODES {
        if !states[0].is_away[node] {
            continue;
        }

        let mut returned = states.clone();
        for state in &mut returned {
            state.is_away[node] = false;
        }
        if states[0].ticks >= SHORT_ABSENCE {
            states.clear();
        }
        states.extend(returned);
    }
    states
}

fn check(state: &State) -> Invariants {
    let mut readers = (0..NODES)
        .filter(|node| state.is_running(*node) && state.builds[*node].reads(state.version));

    match state.phase {
        Phase::HungUp if readers.next().is_some() => Invariants::NEEDLESS_HANG_UP,
        // Only another reader can keep the call from a member that does not follow the rule.
        Phase::Stuck if state.builds[state.owner] == Build::Legacy => {
            match readers.any(|node| node != 0) {
                true => Invariants::UNSERVED,
                false => Invariants::NONE,
            }
        }
        Phase::Stuck => Invariants::UNSERVED,
        Phase::Interim(_) if state.ticks == HORIZON => Invariants::UNSERVED,
        _ => Invariants::NONE,
    }
}

impl Rules {
    fn starts(&self) -> Vec<State> {
        let kinds = self.builds.len();
        let mut starts = Vec::new();
        for number in 0..kinds.pow(NODES as u32) {
            let builds: [Build; NODES] =
                std::array::from_fn(|node| self.builds[number / kinds.pow(node as u32) % kinds]);
            let Some(version) = builds[0].version() else {
                continue;
            };

            for fault in [Fault::Crash, Fault::Restart, Fault::Drain, Fault::Partition] {
                let mut state = State {
                    builds,
                    fault,
                    ticks: 0,
                    is_away: std::array::from_fn(|node| node == 0 && fault == Fault::Restart),
                    is_taken_over: false,
                    owner: 0,
                    phase: Phase::Running,
                    version,
                    replicas: self.replicas(builds, version),
                    has_declined: [false; NODES],
                };
                starts.push(state.clone());

                // A pause of the first replica leaves the call to the next, whatever its build.
                if fault != Fault::Partition && !builds.contains(&Build::Legacy) {
                    for paused in 1..NODES {
                        state.is_away[paused] = true;
                        starts.push(state.clone());
                        state.is_away[paused] = false;
                    }
                }
            }
        }
        starts
    }

    /// Returns the replicas that node 0 lists.
    fn replicas(&self, builds: [Build; NODES], version: u8) -> Vec<usize> {
        let mut replicas = Vec::from_iter(1..NODES);
        let reader = (1..NODES).find(|node| builds[*node].advertises(version));
        if self.reader_first
            && builds[0] != Build::Legacy
            && let Some(reader) = reader
        {
            replicas.retain(|node| *node != reader);
            replicas.insert(0, reader);
        }
        replicas.truncate(self.copies - 1);
        replicas
    }

    fn tick(&self, mut state: State) -> State {
        match state.phase {
            Phase::Interim(waited) => self.seek_reader(&mut state, waited),
            _ if state.fault == Fault::Drain => self.hand_over(&mut state),
            _ => {
                let successor = state.replicas.iter().find(|node| !state.is_away[**node]);
                if let Some(&successor) = successor {
                    self.take_over(&mut state, successor);
                }
            }
        }

        state.ticks += 1;
        state
    }

    fn seek_reader(&self, state: &mut State, waited: u8) {
        let has_candidate = state.successor(0..NODES).is_some();
        let is_over = waited >= WAIT || !self.wait && !has_candidate;
        if is_over && self.deadline {
            state.phase = Phase::HungUp;
            return;
        }

        let restarts_wait = state.is_partitioned() && self.majority;
        state.phase = Phase::Interim(if restarts_wait { 0 } else { waited + 1 });
        self.hand_over(state);
    }

    fn hand_over(&self, state: &mut State) {
        let Some(successor) = state.successor(state.replicas.iter().copied()) else {
            if self.add_replica {
                state.replicas.extend(state.successor(0..NODES));
            }
            return;
        };

        let build = state.builds[successor];
        if self.decline && build != Build::Legacy && !build.reads(state.version) {
            state.has_declined[successor] = true;
        } else {
            self.take_over(state, successor);
        }
    }

    fn take_over(&self, state: &mut State, successor: usize) {
        state.replicas.retain(|node| *node != successor);
        state.owner = successor;
        state.is_taken_over = true;
        state.has_declined = [false; NODES];

        let build = state.builds[successor];
        state.phase = if build.reads(state.version) {
            Phase::Running
        } else if self.interim && build != Build::Legacy {
            Phase::Interim(0)
        } else {
            Phase::Stuck
        };
    }
}
