//! Recovery of one call from stores that may be outdated or lost (PROTOCOL.md rule 31).
//!
//! Replication and claims are atomic here, because the main model covers them. Time advances in
//! periods, each longer than the lifetime of a tombstone. A store that is frozen ignores writes
//! until its node restarts, which stands both for a failed store and for a restored backup.
//!
//! It also stands for a slow store, whose node has stopped waiting for it (rule 31h). That store
//! applies its writes in order, and is read only after a crash. It then has the same contents as
//! one that froze at its last completed write, and a store can freeze in any state.

use std::collections::{HashSet, VecDeque};

use super::invariant::Invariants;

const NODES: usize = 3;
const PERIODS: u8 = 2;
const CRASHES: u8 = 2;

/// The parts of rule 31, each of which can be switched off.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) copies: usize,
    /// The call has a leg, so its endpoint can be probed.
    pub(crate) has_leg: bool,
    /// Each record is assessed separately. Otherwise a node drops its store if another is later.
    pub(crate) per_record: bool,
    /// The members are asked for an owner before a record is restored.
    pub(crate) query: bool,
    /// A record is outdated if a node that it lists has served since.
    pub(crate) detect_outdated: bool,
    /// An outdated record is probed. Otherwise it is dropped.
    pub(crate) probe: bool,
    /// An unresolved record keeps its own time when the store's head advances.
    pub(crate) pin: bool,
}

impl Rules {
    /// The rule as specified, for a call with a leg and two copies.
    pub(crate) const KEPT: Self = Self {
        copies: 2,
        has_leg: true,
        per_record: true,
        query: true,
        detect_outdated: true,
        probe: true,
        pin: true,
    };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Record {
    ended: bool,
    version: u8,
    /// The owner and the replicas, one bit per node.
    listed: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Store {
    record: Option<Record>,
    /// The last period in which the contents were complete.
    current_at: u8,
    /// The record's own `current_at`, and whether it was outdated when it was loaded.
    pinned: Option<(u8, bool)>,
    /// The last period through which each node was seen to serve.
    served: [u8; NODES],
    frozen: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Role {
    Down,
    Waiting,
    Empty,
    Pending { record: Record, outdated: bool },
    Replica(Record),
    Owner(Record),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Node {
    role: Role,
    store: Store,
    served: [u8; NODES],
}

impl Node {
    fn serves(&self) -> bool {
        !matches!(self.role, Role::Down | Role::Waiting)
    }

    fn record(&self) -> Option<Record> {
        match self.role {
            Role::Pending { record, .. } | Role::Replica(record) | Role::Owner(record) => {
                Some(record)
            }
            Role::Down | Role::Waiting | Role::Empty => None,
        }
    }

    /// Changes the role, and writes the record to the store.
    fn set(&mut self, role: Role) {
        self.role = role;
        if !self.store.frozen {
            self.store.record = self.record();
            self.store.pinned = None;
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; NODES],
    period: u8,
    /// What the endpoint and the application have seen.
    version: u8,
    ended: bool,
    crashes: u8,
    store_faults: u8,
    /// An owner has served without a replica.
    degraded: bool,
    /// A node has stopped waiting for one that is down.
    stopped_waiting: bool,
}

impl State {
    fn owner(&self) -> Option<usize> {
        (0..NODES).find(|node| matches!(self.nodes[*node].role, Role::Owner(_)))
    }

    fn is_loading(&self) -> bool {
        self.nodes.iter().any(|node| node.role == Role::Waiting)
    }

    fn has_copy(&self) -> bool {
        let has = |node: &Node| [node.record(), node.store.record];
        self.nodes
            .iter()
            .flat_map(has)
            .flatten()
            .any(|record| !record.ended)
    }

    /// Whether the nodes can know that the call has progressed.
    fn has_evidence(&self) -> bool {
        !self.stopped_waiting && self.store_faults + u8::from(self.degraded) <= 1
    }

    /// The owner replicates `record` to nodes that serve, and releases all other copies.
    fn replicate(&mut self, rules: &Rules, owner: usize, mut record: Record) {
        let others = (0..NODES).filter(|node| *node != owner && self.nodes[*node].serves());
        let replicas = others.take(rules.copies - 1);
        record.listed = replicas.fold(1 << owner, |listed, node| listed | 1 << node);
        self.degraded |= record.listed.count_ones() == 1;

        for (index, node) in self.nodes.iter_mut().enumerate() {
            if index == owner {
                node.set(Role::Owner(record));
            } else if record.listed >> index & 1 == 1 {
                node.set(Role::Replica(record));
            } else if matches!(node.role, Role::Replica(_)) {
                node.set(Role::Empty);
            }
        }
    }

    /// A period passes: tombstones are purged, and every node that serves writes its head.
    fn advance(&mut self) {
        self.period += 1;
        let serving = self.nodes.map(|node| node.serves());
        let purge = self.owner().is_some() && self.ended;
        for node in self.nodes.iter_mut().filter(|node| node.serves()) {
            if purge && matches!(node.role, Role::Replica(_) | Role::Owner(_)) {
                node.set(Role::Empty);
            }
            for other in (0..NODES).filter(|other| serving[*other]) {
                node.served[other] = self.period;
            }

            if !node.store.frozen {
                node.store.current_at = self.period;
                node.store.served = node.served;
            }
        }
    }

    /// The node compares its store with what the running nodes report, and starts to serve.
    fn load(&mut self, rules: &Rules, index: usize) {
        let running = || self.nodes.iter().filter(|node| node.role != Role::Down);
        let store = self.nodes[index].store;
        let (current_at, was_outdated) = store.pinned.unwrap_or((store.current_at, false));
        let served_since = |node: usize| running().any(|peer| peer.served[node] > current_at);
        let role = match store.record {
            Some(_) if !rules.per_record && (0..NODES).any(served_since) => Role::Empty,
            Some(record) => {
                let listed = (0..NODES).filter(|node| record.listed >> node & 1 == 1);
                let mut listed = listed.filter(|node| store.pinned.is_none() || *node != index);
                let outdated = rules.detect_outdated && (was_outdated || listed.any(served_since));
                Role::Pending { record, outdated }
            }
            None => Role::Empty,
        };

        let reported = |other: usize| running().map(|peer| peer.served[other]).max();
        let served = std::array::from_fn(|other| reported(other).unwrap_or_default());
        let node = &mut self.nodes[index];
        if store.record.is_some() {
            node.served = served;
            node.store.served = served;
        }

        node.set(role);
        if rules.pin
            && let Role::Pending { outdated, .. } = role
        {
            node.store.pinned = Some((current_at, outdated));
        }
        node.store.current_at = self.period;
    }

    /// Returns the role that a pending record resolves to, or `None` if that cannot be decided yet.
    fn resolve(&self, rules: &Rules, record: Record, outdated: bool) -> Option<Role> {
        if rules.query && self.owner().is_some() {
            return Some(Role::Empty);
        }
        if self.is_loading() {
            return None;
        }

        let current = |role| {
            matches!(
                role,
                Role::Replica(_)
                    | Role::Pending {
                        outdated: false,
                        ..
                    }
            )
        };

        let confirmed = rules.probe && rules.has_leg && !record.ended && !self.ended;
        let restore = !outdated || self.nodes.iter().any(|node| current(node.role)) || confirmed;
        Some(if restore {
            Role::Replica(record)
        } else {
            Role::Empty
        })
    }
}

type Successor = (String, State, Invariants);

/// The steps of the call and of time.
fn progress(rules: &Rules, state: &State, next: &mut Vec<Successor>) {
    if let Some(owner) = state.owner()
        && let Role::Owner(record) = state.nodes[owner].role
        && !record.ended
    {
        for ended in [false, true]
            .into_iter()
            .filter(|end| *end || state.version == 0)
        {
            let mut after = *state;
            after.version = state.version + 1;
            after.ended = ended;
            let version = after.version;
            let record = Record {
                ended,
                version,
                ..record
            };

            after.replicate(rules, owner, record);
            next.push((
                format!("version {version}, ended: {ended}"),
                after,
                Invariants::NONE,
            ));
        }
    }

    // Queries and claims take far less than a period.
    let is_due = |node: &Node| match node.role {
        Role::Pending { .. } => state.owner().is_some() || state.nodes.iter().all(Node::serves),
        Role::Replica(_) => state.owner().is_none(),
        _ => false,
    };
    let is_due = state.nodes.iter().any(is_due);
    if state.period < PERIODS && !is_due && state.nodes.iter().any(Node::serves) {
        let mut after = *state;
        after.advance();
        next.push(("a period passes".into(), after, Invariants::NONE));
    }
}

fn faults(state: &State, next: &mut Vec<Successor>) {
    let mut push = |label, after| next.push((label, after, Invariants::NONE));
    if state.crashes < CRASHES {
        for set in 1..1 << NODES {
            let mut after = *state;
            after.crashes += 1;
            for node in (0..NODES).filter(|node| set >> node & 1 == 1) {
                after.nodes[node].role = Role::Down;
                after.nodes[node].served = [0; NODES];
            }
            push(format!("nodes {set:03b} crash"), after);
        }
    }

    if state.store_faults >= 2 {
        return;
    }

    for index in 0..NODES {
        let mut after = *state;
        after.store_faults += 1;
        let node = &mut after.nodes[index];
        if node.role == Role::Down {
            node.store = Store::default();
            push(format!("store {index} is lost"), after);
        } else if node.serves() && !node.store.frozen {
            node.store.frozen = true;
            push(format!("store {index} freezes"), after);
        }
    }
}

/// Returns the next recovery step of one node, with the invariants that it violates.
fn recovery(rules: &Rules, state: &State, index: usize) -> Option<Successor> {
    let mut after = *state;
    let mut violated = Invariants::NONE;
    let node = state.nodes[index];
    let any_down = state.nodes.iter().any(|node| node.role == Role::Down);
    let impatient = any_down && node.role != Role::Down;
    let label = match node.role {
        Role::Down => {
            let started = &mut after.nodes[index];
            started.role = Role::Waiting;
            started.served = node.store.served;
            started.store.frozen = false;
            "starts"
        }
        Role::Waiting => {
            after.load(rules, index);
            "loads its store"
        }
        Role::Pending { record, outdated } => {
            let role = state.resolve(rules, record, outdated)?;
            if role != Role::Empty && state.owner().is_some() {
                violated = Invariants::STRAY;
            }

            after.nodes[index].set(role);
            if rules.query
                && let Some(owner) = state.owner()
            {
                // Rule 17: the owner replaces the copy that was lost in the restart.
                after.replicate(rules, owner, state.nodes[owner].record()?);
            }
            "resolves its record"
        }
        Role::Replica(_) if state.owner().is_none() && !state.is_loading() => {
            let best = state.nodes.iter().filter_map(Node::record).max()?;
            if state.has_evidence() && !impatient && best.version < state.version {
                violated = Invariants::RESURRECTION;
            }
            // Without evidence the call continues from this state.
            after.version = best.version;
            after.replicate(rules, index, best);
            "claims the call"
        }
        Role::Replica(_) | Role::Owner(_) | Role::Empty => return None,
    };

    after.stopped_waiting |= impatient;
    // Once a period has passed, a call without a leg is indistinguishable from one that has ended.
    let must_keep = !state.ended && (rules.has_leg || state.period == 0);
    if must_keep && state.has_copy() && !after.has_copy() {
        violated = Invariants::UNKNOWN;
    }

    Some((format!("node {index} {label}"), after, violated))
}

/// The result of a search.
pub(crate) struct SearchResult {
    pub(crate) states: usize,
    pub(crate) exhausted: bool,
    pub(crate) violated: Invariants,
    /// The steps that lead to the violation.
    pub(crate) steps: Vec<String>,
}

/// Searches breadth-first for a lost call, a repeated effect, or a stored record that is restored
/// beside a running call.
pub(crate) fn search(rules: &Rules, states_max: usize) -> SearchResult {
    let node = Node {
        role: Role::Empty,
        store: Store::default(),
        served: [0; NODES],
    };
    let mut first = State {
        nodes: [node; NODES],
        period: 0,
        version: 0,
        ended: false,
        crashes: 0,
        store_faults: 0,
        degraded: false,
        stopped_waiting: false,
    };

    let record = Record {
        ended: false,
        version: 0,
        listed: 0,
    };
    first.replicate(rules, 0, record);

    let mut seen = HashSet::from([first]);
    let mut queue = VecDeque::from([(0, first)]);
    let mut parents = vec![(0, String::new())];
    let mut violated = Invariants::NONE;
    let mut steps = Vec::new();

    while violated.is_empty()
        && seen.len() < states_max
        && let Some((number, state)) = queue.pop_front()
    {
        let mut next = Vec::from_iter((0..NODES).filter_map(|node| recovery(rules, &state, node)));
        progress(rules, &state, &mut next);
        faults(&state, &mut next);
        for (label, after, violations) in next {
            if !violations.is_empty() {
                let chain = std::iter::successors(Some(number), |at| Some(parents[*at].0));
                let chain = chain
                    .take_while(|at| *at != 0)
                    .map(|at| parents[at].1.clone());
                violated = violations;
                steps = std::iter::once(label).chain(chain).collect();
                steps.reverse();
                break;
            }

            // Nothing is promised for a call that has ended without a trace.
            if (!after.ended || after.has_evidence()) && seen.insert(after) {
                queue.push_back((parents.len(), after));
                parents.push((number, label));
            }
        }
    }

    SearchResult {
        states: seen.len(),
        exhausted: queue.is_empty(),
        violated,
        steps,
    }
}
