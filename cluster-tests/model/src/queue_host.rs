//! A model of two callers that wait for one agent (QUEUES.md Q1 to Q4).
//!
//! Each of two shards owns one call. The host of the first term is ready, and the shards enter a
//! second term one by one. That term either has both shards, or lacks the first, which keeps
//! running. The first call may move to the second shard, and the agent may miss one caller. An
//! order may arrive at any time after it was sent, also repeatedly.

use std::collections::{BTreeSet, HashSet};

use crate::invariant::Invariants;

/// The number of calls, of shards and of terms.
const TWO: usize = 2;

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// A call accepts an assignment only for its ticket's current revision (Q1).
    pub(crate) revision: bool,
    /// A shard ignores the orders of another term (Q2).
    pub(crate) term: bool,
    /// A shard reports a ticket only when it is committed (Q3).
    pub(crate) committed: bool,
    /// A shard is complete only when it has no orphan and no uncommitted ticket (Q3).
    pub(crate) settle: bool,
    /// A new host waits for the next owner of a call that has moved (Q3).
    pub(crate) moved: bool,
    /// The host ignores the report of a call's earlier owner (Q4).
    pub(crate) epoch: bool,
    /// A new host decides nothing until all shards are complete (Q4).
    pub(crate) barrier: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Ticket {
    revision: u8,
    /// Whether the agent rings for it. At the host, a reservation counts too.
    has_agent: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Call {
    owner: usize,
    epoch: u8,
    /// The ticket whose effects the agent has seen.
    committed: Ticket,
    uncommitted: Option<Ticket>,
}

impl Call {
    fn latest(self) -> Ticket {
        self.uncommitted.unwrap_or(self.committed)
    }

    fn change(&mut self, has_agent: bool) {
        self.uncommitted = Some(Ticket {
            revision: self.latest().revision + 1,
            has_agent,
        });
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Fact {
    epoch: u8,
    ticket: Ticket,
    has_moved: bool,
}

/// All that a shard has to report.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Report {
    term: usize,
    facts: [Option<Fact>; TWO],
    is_complete: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Host {
    facts: [Option<Fact>; TWO],
    is_complete: [bool; TWO],
    is_ready: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Order {
    term: usize,
    call: usize,
    revision: u8,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    calls: [Call; TWO],
    shards: [Report; TWO],
    in_flight: [Option<Report>; TWO],
    /// The host of each term.
    hosts: [Host; TWO],
    orders: BTreeSet<Order>,
    /// Whether the second term lacks the first shard.
    is_first_lost: bool,
    /// The first shard's copy of a call that has moved, until it learns of that.
    stale_copy: Option<Call>,
    has_missed: bool,
}

impl State {
    fn new(is_first_lost: bool) -> Self {
        let known = Some(Fact::default());
        let shard = |facts| Report {
            term: 0,
            facts,
            is_complete: true,
        };
        let first_host = Host {
            facts: [known; TWO],
            is_complete: [true; TWO],
            is_ready: true,
        };
        let second_host = Host {
            is_complete: [is_first_lost, false],
            ..Host::default()
        };

        Self {
            calls: [0, 1].map(|owner| Call {
                owner,
                epoch: 0,
                committed: Ticket::default(),
                uncommitted: None,
            }),
            shards: [shard([known, None]), shard([None, known])],
            in_flight: [None; TWO],
            hosts: [first_host, second_host],
            orders: BTreeSet::new(),
            is_first_lost,
            stale_copy: None,
            has_missed: false,
        }
    }

    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    fn is_settled(&self, shard: usize) -> bool {
        let has_orphan = self.is_first_lost && self.calls[0].owner == 0;
        let mut copies = self.calls.iter().chain(&self.stale_copy);
        !has_orphan && copies.all(|call| call.owner != shard || call.uncommitted.is_none())
    }
}

/// Explores all histories, up to the first violation. Returns the number of states and the
/// violated invariants.
pub(crate) fn search(rules: Rules) -> (usize, Invariants) {
    let mut open = vec![State::new(false), State::new(true)];
    let mut seen = HashSet::<State>::from_iter(open.clone());

    while let Some(state) = open.pop() {
        if state.calls.iter().all(|call| call.committed.has_agent) {
            return (seen.len(), Invariants::TWO_CALLERS);
        }

        let mut next = moves(&state);
        for index in 0..TWO {
            rules.add_call_steps(&state, index, &mut next);
            rules.add_shard_steps(&state, index, &mut next);
            next.extend(assignment(&state, index, 0));
            next.extend(assignment(&state, index, 1));
        }
        open.extend(next.into_iter().filter(|next| seen.insert(next.clone())));
    }
    (seen.len(), Invariants::NONE)
}

/// Returns the state in which the host of `term` has assigned the agent to `call`, if it may.
fn assignment(state: &State, term: usize, call: usize) -> Option<State> {
    let mut host = state.hosts[term];
    let is_free = host
        .facts
        .iter()
        .flatten()
        .all(|fact| !fact.ticket.has_agent);
    let fact = host.facts[call]
        .as_mut()
        .filter(|_| host.is_ready && is_free)?;
    fact.ticket.has_agent = true;

    let revision = fact.ticket.revision;
    Some(state.with(|next| {
        next.hosts[term] = host;
        next.orders.insert(Order {
            term,
            call,
            revision,
        });
    }))
}

/// Returns the states after the second shard has taken the first call over, with or without its
/// uncommitted change, and after the first shard has learned of that.
fn moves(state: &State) -> Vec<State> {
    let call = state.calls[0];
    if call.owner == 1 {
        return vec![state.with(|next| {
            next.stale_copy = None;
            if let Some(fact) = &mut next.shards[0].facts[0] {
                fact.has_moved = true;
            }
        })];
    }

    let take_over = |ticket: Ticket| {
        state.with(|next| {
            next.stale_copy = Some(call);
            next.calls[0] = Call {
                owner: 1,
                epoch: 1,
                uncommitted: Some(ticket),
                ..call
            };
            next.calls[0].change(ticket.has_agent);
        })
    };
    [call.committed, call.latest()].map(take_over).into()
}

impl Rules {
    /// Adds the states after a call has accepted an order, has given up its agent, or has committed
    /// either.
    fn add_call_steps(self, state: &State, index: usize, steps: &mut Vec<State>) {
        let call = state.calls[index];
        let ticket = call.latest();
        let is_valid = |order: &Order| {
            order.call == index
                && (!self.term || order.term == state.shards[call.owner].term)
                && (!self.revision || order.revision == ticket.revision)
        };
        if !ticket.has_agent && state.orders.iter().any(is_valid) {
            steps.push(state.with(|next| next.calls[index].change(true)));
        }

        if ticket.has_agent && !state.has_missed {
            steps.push(state.with(|next| {
                next.has_missed = true;
                next.calls[index].change(false);
            }));
        }

        let published = state.with(|next| {
            next.shards[call.owner].facts[index] = Some(Fact {
                epoch: call.epoch,
                ticket,
                has_moved: false,
            });
        });
        steps.push(published.with(|next| {
            next.calls[index].committed = ticket;
            next.calls[index].uncommitted = None;
        }));
        if !self.committed {
            steps.push(published);
        }
    }

    /// Adds the states after a shard has entered the second term, has become complete or has sent
    /// a report, and after its report has arrived.
    fn add_shard_steps(self, state: &State, index: usize, steps: &mut Vec<State>) {
        let shard = state.shards[index];
        if shard.term == 0 && !(index == 0 && state.is_first_lost) {
            steps.push(state.with(|next| {
                next.shards[index].term = 1;
                next.shards[index].is_complete = false;
            }));
        }
        if !self.settle || state.is_settled(index) {
            steps.push(state.with(|next| next.shards[index].is_complete = true));
        }

        // The host ignores a report that a later one has overtaken, so that counts as lost.
        steps.push(state.with(|next| next.in_flight[index] = Some(shard)));
        if let Some(report) = state.in_flight[index] {
            steps.push(state.with(|next| {
                next.in_flight[index] = None;
                self.merge(&mut next.hosts[report.term], index, report);
            }));
        }
    }

    fn merge(self, host: &mut Host, from: usize, report: Report) {
        for (known, fact) in host.facts.iter_mut().zip(report.facts) {
            let Some(mut fact) = fact else { continue };
            match *known {
                Some(known) if self.epoch && known.epoch > fact.epoch => continue,
                // With the same revision, the call may still accept the assignment.
                Some(known) if known.ticket.revision == fact.ticket.revision => {
                    fact.ticket = known.ticket;
                }
                _ => {}
            }
            *known = Some(fact);
        }

        host.is_complete[from] |= report.is_complete;
        let is_moving = self.moved && host.facts.iter().flatten().any(|fact| fact.has_moved);
        host.is_ready |= !self.barrier || (host.is_complete == [true; TWO] && !is_moving);
    }
}
