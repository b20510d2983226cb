//! A model of INVITE arbitration when two members receive the same INVITE and one of them stalls
//! (SIP.md S3.1).
//!
//! Node 0 may stall once; node 1 receives the retransmission. Each owner sends a reservation to the
//! replicas at the position, and the first responsive one arbitrates. If that is the owner itself,
//! the next replica acts as a witness. Crashes and time are not modelled.
//!
//! With `alone`, node 0 may give up waiting for its links and continue as the only member (S3.8).
//! Only two answers are a violation from then on. If both calls yield, a retransmission replaces
//! the lost call, which is not modelled.

use std::collections::HashSet;

const NODES: usize = 4;
const STALLING_NODE: usize = 0;

type Set = u8;

fn has(set: Set, node: usize) -> bool {
    set >> node & 1 == 1
}

/// The cluster size and the rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) nodes: usize,
    pub(crate) copies: usize,
    /// The stall is short enough for the links to survive.
    pub(crate) short: bool,
    /// Rule 26: after a stall, the node skips no member until it has received from it.
    pub(crate) grace: bool,
    /// Rule 26: a node that has stalled does not arbitrate. It queries the next replica and
    /// redirects others there.
    pub(crate) mute: bool,
    /// Half of `mute`: the node queries the next replica, but still arbitrates for others.
    pub(crate) asks_only: bool,
    /// A node without links may conclude that it is alone.
    pub(crate) alone: bool,
    /// It then drops the INVITE that it has held, and serves only a later copy.
    pub(crate) drop_held: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
enum CallOutcome {
    #[default]
    Open,
    Answered,
    Yielded,
}

/// An arbiter's response to a reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Decision {
    Granted = 0,
    Rejected = 1,
    Deferred = 2,
}

/// One of the two calls that the INVITE created.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Call {
    invited: bool,
    /// The index of the queried arbiter plus one, or 0 for none.
    arbiter: u8,
    granted_locally: bool,
    /// This call's owner rejected the other call's reservation.
    rejected_rival: bool,
    /// The replicas that declined to arbitrate.
    deferred: Set,
    outcome: CallOutcome,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct State {
    calls: [Call; 2],
    /// For each node, the owner of the reservation that it holds plus one, or 0 for none.
    reservation: [u8; NODES],
    stalled: bool,
    has_stalled: bool,
    /// Node 0 has concluded that it is alone, and skips the nodes to which it has no link.
    alone: bool,
    /// The nodes to which the stalled node has had no link since it resumed.
    unlinked: Set,
    /// The nodes that consider the stalled node silent.
    silent: Set,
    requests: u32,
    responses: u32,
    /// Withdrawals in flight, from an owner that yielded to the replicas of its reservation.
    withdrawals: u32,
}

/// The result of a search, summed over all orders of replicas.
pub(crate) struct SearchResult {
    pub(crate) states: usize,
    pub(crate) answered_twice: bool,
    pub(crate) unanswered: bool,
    pub(crate) traces: Vec<String>,
}

/// Searches every order of replicas for an INVITE that is answered twice or not at all.
pub(crate) fn search(rules: &Rules) -> SearchResult {
    let mut found = SearchResult {
        states: 0,
        answered_twice: false,
        unanswered: false,
        traces: Vec::new(),
    };
    for order in orders(rules.nodes, rules.copies) {
        Search { rules, order }.run(&mut found);
    }

    found
}

fn orders(nodes: usize, length: usize) -> Vec<Vec<usize>> {
    if length == 0 {
        return vec![Vec::new()];
    }

    let shorter = orders(nodes, length - 1);
    let longer = |order: Vec<usize>| {
        let free: Vec<usize> = (0..nodes).filter(|node| !order.contains(node)).collect();
        free.into_iter()
            .map(move |node| [order.clone(), vec![node]].concat())
    };
    shorter.into_iter().flat_map(longer).collect()
}

/// A state and its labelled successor states.
struct Transitions {
    before: State,
    successors: Vec<(String, State)>,
}

impl Transitions {
    /// Adds the state that `change` leads to, unless it is the same state.
    fn push_with(&mut self, label: String, change: impl FnOnce(&mut State)) {
        let mut state = self.before;
        change(&mut state);
        if state != self.before {
            self.successors.push((label, state));
        }
    }
}

struct Search<'a> {
    rules: &'a Rules,
    order: Vec<usize>,
}

impl Search<'_> {
    fn run(&self, found: &mut SearchResult) {
        let first = State {
            calls: [Call::default(); 2],
            reservation: [0; NODES],
            stalled: false,
            has_stalled: false,
            alone: false,
            unlinked: 0,
            silent: 0,
            requests: 0,
            responses: 0,
            withdrawals: 0,
        };
        let mut seen = HashSet::from([first]);
        let mut all = vec![(first, 0, String::new())];
        let mut at = 0;

        while at < all.len() {
            let state = all[at].0;
            let next = self.transitions(&state);
            // Deadlock: no action is enabled and the INVITE is unanswered.
            let answered = state
                .calls
                .iter()
                .any(|call| call.outcome == CallOutcome::Answered);

            if next.is_empty() && !answered && !state.alone && !found.unanswered {
                found.unanswered = true;
                found
                    .traces
                    .push(format!("stuck, holders {:?}: {state:?}", self.order));
            }

            for (label, after) in next {
                if !seen.insert(after) {
                    continue;
                }

                all.push((after, at, label));
                let ends = after.calls.map(|call| call.outcome);
                let answered_twice = ends == [CallOutcome::Answered; 2];
                let unanswered = ends == [CallOutcome::Yielded; 2] && !after.alone;
                if (answered_twice && !found.answered_twice) || (unanswered && !found.unanswered) {
                    let mut trace = Vec::new();
                    let mut back = all.len() - 1;
                    while back != 0 {
                        trace.push(all[back].2.clone());
                        back = all[back].1;
                    }

                    trace.reverse();
                    let violation = if answered_twice {
                        "two answers"
                    } else {
                        "no answer"
                    };
                    let text = trace.join("; ");
                    found
                        .traces
                        .push(format!("{violation}, holders {:?}: {text}", self.order));
                }
                found.answered_twice |= answered_twice;
                found.unanswered |= unanswered;
            }
            at += 1;
        }
        found.states += all.len();
    }

    fn transitions(&self, before: &State) -> Vec<(String, State)> {
        let mut found = Transitions {
            before: *before,
            successors: Vec::new(),
        };
        for owner in 0..2 {
            if owner == STALLING_NODE && before.stalled {
                continue;
            }

            if !before.calls[owner].invited {
                // Both sides serve now. Copies are at least T1 apart, so the next one is sent only
                // if the previous one has had its chance and caused no response.
                let other = before.calls[1 - owner];
                if before.alone && other.invited && other.outcome != CallOutcome::Yielded {
                    continue;
                }

                found.push_with(format!("{owner} gets INVITE"), |state| {
                    self.invite(state, owner);
                });
            } else {
                found.push_with(format!("{owner} looks again"), |state| {
                    self.advance(state, owner);
                });
            }
        }

        self.stall_transitions(before, &mut found);
        for owner in 0..2 {
            for node in 0..self.rules.nodes {
                self.deliveries(before, owner, node, &mut found);
            }
        }

        found.successors
    }

    /// Adds the transitions of the stall: its start and end, restored links, and changes of
    /// suspicion.
    fn stall_transitions(&self, before: &State, found: &mut Transitions) {
        if !before.has_stalled {
            found.push_with("0 stalls".into(), |state| {
                state.stalled = true;
                state.has_stalled = true;
            });
        }

        let others = ((1 << self.rules.nodes) - 1) & !1;
        if self.rules.alone && !before.alone && !before.stalled && before.unlinked == others {
            found.push_with("0 continues alone".into(), |state| {
                state.alone = true;
                if self.rules.drop_held && state.calls[0].outcome == CallOutcome::Open {
                    state.calls[0] = Call::default();
                    Self::forget(state, 0, 0);
                    // The next call has another key, so these messages do not concern it.
                    state.requests &= u32::MAX << Self::request_bit(1, 0, false);
                    state.responses &= u32::MAX << Self::response_bit(1, 0, Decision::Granted);
                }
            });
        }

        let unnoticed = self.rules.short && before.silent == 0;
        let noticed = (self.rules.short || before.silent == others) && self.is_quiet(before);
        if before.stalled && (unnoticed || noticed) {
            found.push_with("0 wakes".into(), |state| {
                state.stalled = false;
                if !self.rules.short {
                    state.unlinked = others;
                    state.silent = state.unlinked;
                }
            });
        }

        for node in 1..self.rules.nodes {
            if before.stalled && Self::is_in_flight(before, node) {
                continue;
            }

            if before.stalled {
                found.push_with(format!("{node} finds 0 silent"), |state| {
                    state.silent |= 1 << node;
                });
            } else if has(before.unlinked, node) {
                found.push_with(format!("0-{node} linked"), |state| {
                    state.unlinked &= !(1 << node);
                    state.silent &= !(1 << node);
                });
            } else {
                found.push_with(format!("{node} hears 0"), |state| {
                    state.silent &= !(1 << node);
                });
            }
        }
    }

    /// Adds the deliveries of the messages in flight between an owner and a node.
    fn deliveries(&self, before: &State, owner: usize, node: usize, found: &mut Transitions) {
        if self.may_arrive(before, owner, node) {
            let requested = before.requests >> Self::request_bit(owner, node, false) & 3 != 0;
            if !requested && before.withdrawals >> (owner * 4 + node) & 1 == 1 {
                found.push_with(format!("{owner}->{node} over"), |state| {
                    state.withdrawals &= !(1 << (owner * 4 + node));
                    Self::forget(state, owner, node);
                });
            }

            for is_query in [false, true] {
                // A link delivers in order.
                let answered =
                    before.responses >> Self::response_bit(owner, node, Decision::Granted) & 7 != 0;
                let requested =
                    before.requests >> Self::request_bit(owner, node, is_query) & 1 == 1;

                if requested && (!answered || before.stalled) {
                    found.push_with(format!("{owner}->{node} notice"), |state| {
                        state.requests &= !(1 << Self::request_bit(owner, node, is_query));
                        self.on_request(state, owner, node, is_query);
                    });
                }
            }
        }

        if self.may_arrive(before, node, owner) {
            for decision in [Decision::Granted, Decision::Rejected, Decision::Deferred] {
                if before.responses >> Self::response_bit(owner, node, decision) & 1 == 1 {
                    found.push_with(format!("{node}->{owner} {decision:?}"), |state| {
                        state.responses &= !(1 << Self::response_bit(owner, node, decision));
                        self.on_response(state, owner, node, decision);
                    });
                }
            }
        }
    }

    fn may_arrive(&self, state: &State, from: usize, to: usize) -> bool {
        let cut = (from == STALLING_NODE && has(state.unlinked, to))
            || (to == STALLING_NODE && has(state.unlinked, from));
        !cut && (to != STALLING_NODE || !state.stalled)
    }

    fn request_bit(owner: usize, to: usize, is_query: bool) -> usize {
        owner * 8 + to * 2 + usize::from(is_query)
    }

    fn response_bit(owner: usize, from: usize, decision: Decision) -> usize {
        owner * 12 + from * 3 + decision as usize
    }

    /// Whether `other` is linked to `node` and not silent to it.
    fn is_present(state: &State, node: usize, other: usize) -> bool {
        match (node, other) {
            (STALLING_NODE, other) => !has(state.unlinked, other),
            (node, STALLING_NODE) => !has(state.silent, node),
            _ => true,
        }
    }

    fn arbitrate(state: &mut State, replica: usize, owner: usize) -> Decision {
        let reservation = &mut state.reservation[replica];
        if *reservation == 0 {
            *reservation = owner as u8 + 1;
        }

        if usize::from(*reservation) == owner + 1 {
            Decision::Granted
        } else {
            Decision::Rejected
        }
    }

    fn invite(&self, state: &mut State, owner: usize) {
        state.calls[owner].invited = true;
        self.advance(state, owner);
        if state.calls[owner].outcome == CallOutcome::Yielded {
            return;
        }

        if !self.order.contains(&owner) {
            Self::arbitrate(state, owner, owner);
        }
        for &replica in &self.order {
            let call = state.calls[owner];
            if replica == owner {
                if call.outcome == CallOutcome::Open {
                    Self::arbitrate(state, owner, owner);
                }
            } else if usize::from(call.arbiter) != replica + 1
                && Self::is_present(state, owner, replica)
            {
                state.requests |= 1 << Self::request_bit(owner, replica, false);
            }
        }
    }

    /// Advances a reservation. The first responsive replica arbitrates.
    fn advance(&self, state: &mut State, owner: usize) {
        let call = state.calls[owner];
        if call.outcome != CallOutcome::Open {
            return;
        }

        let has_stalled = owner == STALLING_NODE && state.has_stalled;
        let defers = has_stalled && (self.rules.mute || self.rules.asks_only);
        let others = || self.order.iter().copied().filter(|&node| node != owner);
        let present =
            |node: usize| Self::is_present(state, owner, node) && !has(call.deferred, node);
        let in_grace = self.rules.grace && has_stalled && !state.alone;
        let unsure = |node: usize| in_grace && has(state.unlinked, node);

        // Where the stalled node would arbitrate, its stored reservation may reject its own call
        // but never grant it.
        let rival = usize::from(state.reservation[owner]) == 2 - owner;
        let arbiter = self
            .order
            .iter()
            .copied()
            .find(|&node| node == owner || present(node) || unsure(node));
        if defers && rival && arbiter == Some(owner) {
            return self.conclude(state, owner, Decision::Rejected);
        }

        let first = self.order.iter().copied().find(|&node| {
            (node == owner && !defers) || (node != owner && (present(node) || unsure(node)))
        });
        match first {
            Some(node) if node != owner => {
                if !unsure(node) {
                    Self::query(state, owner, node);
                }
            }
            Some(_) => {
                let witness = others().find(|&node| present(node) || unsure(node));
                if witness.is_some_and(unsure) {
                    return;
                }

                let decision = Self::arbitrate(state, owner, owner);
                match witness.filter(|_| decision == Decision::Granted) {
                    Some(witness) => {
                        state.calls[owner].granted_locally = true;
                        Self::query(state, owner, witness);
                    }
                    None => self.conclude(state, owner, decision),
                }
            }
            None => self.conclude(state, owner, Decision::Granted),
        }
    }

    fn query(state: &mut State, owner: usize, replica: usize) {
        state.calls[owner].arbiter = replica as u8 + 1;
        state.requests |= 1 << Self::request_bit(owner, replica, true);
    }

    fn forget(state: &mut State, owner: usize, replica: usize) {
        if usize::from(state.reservation[replica]) == owner + 1 {
            state.reservation[replica] = 0;
        }
    }

    /// Whether the other nodes have processed all of their messages. Detecting a stall takes longer
    /// than that.
    fn is_quiet(&self, state: &State) -> bool {
        let mut advanced = *state;
        if state.calls[1].invited {
            self.advance(&mut advanced, 1);
        }

        let in_flight = |node: usize| {
            state.requests >> Self::request_bit(1, node, false) & 3 != 0
                || state.withdrawals >> (4 + node) & 1 == 1
                || state.responses >> Self::response_bit(1, node, Decision::Granted) & 7 != 0
        };
        advanced == *state && !(1..self.rules.nodes).any(in_flight)
    }

    /// Whether a message from the stalled node to `node` is in flight. Delivery is faster than the
    /// silence timeout.
    fn is_in_flight(state: &State, node: usize) -> bool {
        let requested = state.requests >> Self::request_bit(STALLING_NODE, node, false) & 3 != 0;
        let withdrawn = state.withdrawals >> node & 1 == 1;
        let decision = node == 1
            && state.responses >> Self::response_bit(1, STALLING_NODE, Decision::Granted) & 7 != 0;
        requested || withdrawn || decision
    }

    fn conclude(&self, state: &mut State, owner: usize, decision: Decision) {
        let is_granted = decision == Decision::Granted;
        if !is_granted {
            Self::forget(state, owner, owner);
            for &replica in self.order.iter().filter(|&&node| node != owner) {
                if Self::is_present(state, owner, replica) {
                    state.withdrawals |= 1 << (owner * 4 + replica);
                }
            }
        }

        state.calls[owner].outcome = if is_granted {
            CallOutcome::Answered
        } else {
            CallOutcome::Yielded
        };
    }

    fn on_request(&self, state: &mut State, owner: usize, replica: usize, is_query: bool) {
        let defers = self.rules.mute && replica == STALLING_NODE && state.has_stalled;
        if defers && is_query {
            state.responses |= 1 << Self::response_bit(owner, replica, Decision::Deferred);
            return;
        }

        let decision = Self::arbitrate(state, replica, owner);
        if is_query && decision == Decision::Rejected && replica < 2 && state.calls[replica].invited
        {
            state.calls[replica].rejected_rival = true;
        }

        if is_query {
            state.responses |= 1 << Self::response_bit(owner, replica, decision);
        }
    }

    fn on_response(&self, state: &mut State, owner: usize, from: usize, decision: Decision) {
        let call = &mut state.calls[owner];
        if call.outcome != CallOutcome::Open || usize::from(call.arbiter) != from + 1 {
            return;
        }
        if decision == Decision::Deferred {
            call.deferred |= 1 << from;
            call.arbiter = 0;
            return self.advance(state, owner);
        }

        let kept = call.granted_locally && call.rejected_rival;
        let decision = if kept { Decision::Granted } else { decision };
        self.conclude(state, owner, decision);
    }
}
