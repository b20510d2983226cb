//! A model of a member that loses the others while SIP still reaches it (PROTOCOL.md rule 39).
//!
//! The member holds an address that follows its readiness: a virtual IP, or one that leads to every
//! ready member. The other members are either running or dead. An endpoint retransmits one request
//! to the address until it is served. The request must be served, once, and by the majority if that
//! is running.

use std::collections::HashSet;

use crate::invariant::Invariants;

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// The member reports that it is not ready.
    pub(crate) unready: bool,
    /// It drops the requests that wait for a claim.
    pub(crate) drop_held: bool,
    /// After its return, the outputs at the gate wait for a further message of their call.
    pub(crate) retransmission: bool,
    /// It becomes ready again without the majority.
    pub(crate) returns: bool,
    /// Traffic returns to any member that is ready, as with anycast, DNS SRV or a proxy.
    pub(crate) is_anycast: bool,
    /// An operator forgets the other members if they are dead.
    pub(crate) forgets: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Unaware,
    Aside,
    Alone,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Holder {
    #[default]
    Member,
    Others,
    Nobody,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    are_others_running: bool,
    /// An owner holds the request's outputs at its gate, and any other member holds the request.
    is_owner: bool,
    phase: Phase,
    holder: Holder,
    holds_request: bool,
    /// A copy of the request has arrived since the member's return.
    is_repeated: bool,
    has_contact: bool,
    is_served_here: bool,
    is_served_by_others: bool,
}

/// Explores all histories. Returns the number of states and the violated invariants.
pub(crate) fn search(rules: Rules) -> (usize, Invariants) {
    let mut open = Vec::new();
    for are_others_running in [false, true] {
        open.extend([false, true].map(|is_owner| State {
            are_others_running,
            is_owner,
            ..State::default()
        }));
    }

    let mut seen = HashSet::new();
    let mut violated = Invariants::NONE;
    while let Some(state) = open.pop() {
        if !seen.insert(state) {
            continue;
        }

        let next = rules.next(state);
        if state.is_served_here && state.are_others_running {
            violated.add(Invariants::TWO_OWNERS);
        }

        if next.is_empty() && !state.is_served_here && !state.is_served_by_others {
            violated.add(Invariants::UNSERVED);
        }
        open.extend(next);
    }

    (seen.len(), violated)
}

impl Rules {
    /// Returns the states that differ from `state` by one step.
    fn next(self, state: State) -> Vec<State> {
        let mut all = Vec::new();
        let mut step = |is_possible: bool, apply: &dyn Fn(&mut State)| {
            let mut next = state;
            apply(&mut next);
            all.extend((is_possible && next != state).then_some(next));
        };
        let is_aside = state.phase == Phase::Aside;
        let is_alone = state.phase == Phase::Alone;

        let is_waiting = !state.is_served_here && !state.is_served_by_others;
        step(is_waiting, &|next| match next.holder {
            Holder::Member if is_aside => next.has_contact = true,
            Holder::Member => {
                next.holds_request = true;
                next.has_contact = true;
                next.is_repeated = is_alone;
            }
            Holder::Others => next.is_served_by_others = true,
            Holder::Nobody => {}
        });

        // The address moves before the member returns. A virtual IP is not taken from a ready
        // holder.
        let is_moving = is_aside && self.unready && state.holder == Holder::Member;
        step(is_moving, &|next| {
            next.holder = match next.are_others_running {
                true => Holder::Others,
                false => Holder::Nobody,
            };
        });
        let is_free = state.holder == Holder::Nobody || self.is_anycast;
        step(is_alone && is_free, &|next| next.holder = Holder::Member);

        step(state.phase == Phase::Unaware, &|next| {
            next.phase = Phase::Aside;
            next.holds_request &= next.is_owner || !self.drop_held;
        });
        let may_return = self.returns || (self.forgets && !state.are_others_running);
        step(is_aside && !is_moving && may_return, &|next| {
            next.phase = Phase::Alone;
            next.has_contact = false;
        });

        // A request for another call reaches the member's own address.
        step(is_alone, &|next| next.has_contact = true);
        let is_withheld = state.is_owner && self.retransmission && !state.is_repeated;
        step(is_alone && state.has_contact && !is_withheld, &|next| {
            next.is_served_here |= next.holds_request;
        });
        all
    }
}
