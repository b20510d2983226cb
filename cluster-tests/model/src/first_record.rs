//! A model of a call whose owner is unplugged while its first record is on the way (SIP.md S3.9,
//! PROTOCOL.md rule 36).
//!
//! The owner holds an INVITE to the callee at the gate. The other members are one arbiter, which is
//! also the replica. The owner may be unplugged twice, and reaches the endpoints again before it
//! reaches the arbiter. The callee must be dialled by one call only.

use std::collections::HashSet;

use crate::invariant::Invariants;

/// The rule switches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// A member that no other responds to commits only with contact to endpoints.
    pub(crate) contact: bool,
    /// A first record that is committed late needs a new verdict.
    pub(crate) arbitrate: bool,
    /// After a long time, the owner gives the call up whatever the verdict is.
    pub(crate) expire: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Network {
    #[default]
    Linked,
    Unplugged,
    /// The owner reaches the endpoints, and its link is not back yet.
    Reconnecting,
}

/// The time since the first record was written.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Age {
    /// The arbiter cannot have found the owner silent.
    #[default]
    Fresh,
    Late,
    /// The arbiter has forgotten the INVITE transaction.
    Forgotten,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Invite {
    #[default]
    Held,
    /// It has been released, and is retransmitted until it arrives.
    Released,
    Dropped,
}

/// What the arbiter has done.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Arbiter {
    #[default]
    Reserved,
    HasRecord,
    TookOver,
    /// It has started another call for the same INVITE.
    Replaced,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    network: Network,
    unpluggings: u8,
    age: Age,
    invite: Invite,
    arbiter: Arbiter,
    /// The arbiter has stored the record after it replaced the call.
    has_stale_record: bool,
    /// The callee has received the owner's INVITE.
    has_rung: bool,
}

/// Explores all histories. Returns the number of states and the violated invariants.
pub(crate) fn search(rules: Rules) -> (usize, Invariants) {
    let mut open = vec![State::default()];
    let mut seen = HashSet::new();
    let mut violated = Invariants::NONE;
    while let Some(state) = open.pop() {
        if seen.insert(state) {
            if state.has_rung && matches!(state.arbiter, Arbiter::TookOver | Arbiter::Replaced) {
                violated.add(Invariants::RINGS_AGAIN);
            }
            open.extend(state.environment().chain(rules.commit(state)));
        }
    }

    (seen.len(), violated)
}

impl State {
    /// Returns the states after a step of the network, the clock or the arbiter.
    fn environment(self) -> impl Iterator<Item = Self> {
        let change = |is_possible: bool, apply: fn(&mut Self)| {
            let mut next = self;
            apply(&mut next);
            is_possible.then_some(next)
        };
        let is_linked = self.network == Network::Linked;

        // A successor knows of an INVITE that was released with the arbiter's acknowledgement.
        let is_overdue = !is_linked && self.age == Age::Late && !self.is_acknowledged();
        [
            change(self.unpluggings < 2, |state| {
                state.network = Network::Unplugged;
                state.unpluggings += 1;
            }),
            change(self.network == Network::Unplugged, |state| {
                state.network = Network::Reconnecting;
            }),
            change(true, |state| state.network = Network::Linked),
            change(true, |state| state.age = state.age.max(Age::Late)),
            change(true, |state| state.age = Age::Forgotten),
            change(is_linked, |state| match state.arbiter {
                Arbiter::Reserved => state.arbiter = Arbiter::HasRecord,
                Arbiter::Replaced => state.has_stale_record = true,
                Arbiter::HasRecord | Arbiter::TookOver => {}
            }),
            change(is_overdue, |state| match state.arbiter {
                Arbiter::Reserved => state.arbiter = Arbiter::Replaced,
                Arbiter::HasRecord => state.arbiter = Arbiter::TookOver,
                Arbiter::TookOver | Arbiter::Replaced => {}
            }),
            change(
                self.invite == Invite::Released && self.network != Network::Unplugged,
                |state| state.has_rung = true,
            ),
        ]
        .into_iter()
        .flatten()
    }

    fn is_acknowledged(self) -> bool {
        self.invite == Invite::Released && self.arbiter == Arbiter::HasRecord
    }
}

impl Rules {
    /// Returns the state after the owner has tried to commit its first record.
    fn commit(self, state: State) -> Option<State> {
        let may_commit = match state.network {
            Network::Linked => state.arbiter == Arbiter::HasRecord || state.has_stale_record,
            Network::Unplugged => !self.contact,
            // Without a link, the arbiter is skipped only after it could have found the owner
            // silent.
            Network::Reconnecting => state.age > Age::Fresh,
        };
        let is_denied = match (state.age, state.network) {
            _ if !self.arbitrate => false,
            (Age::Fresh, _) => false,
            (Age::Late, Network::Linked) => state.arbiter == Arbiter::Replaced,
            (Age::Forgotten, Network::Linked) => self.expire,
            (_, Network::Unplugged | Network::Reconnecting) => true,
        };
        let invite = match is_denied {
            true => Invite::Dropped,
            false => Invite::Released,
        };
        (may_commit && state.invite == Invite::Held).then_some(State { invite, ..state })
    }
}
