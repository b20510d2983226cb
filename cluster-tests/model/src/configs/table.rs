//! The table of configurations, and the ack policies and event budgets that its groups share.

use crate::invariant::Invariants;
use crate::rules::Rules;
use crate::{
    divergence, duplicate_invite, early_adoption, first_record, queue_host, room_host, setup,
    state_versions, step_aside, stores, stream_host, witnesses,
};

/// Copies a set of rules and changes some of its fields.
macro_rules! with {
    ($base:expr, $($field:ident: $value:expr),+) => {{
        let mut rules = $base;
        $(rules.$field = $value;)+
        rules
    }};
}
pub(super) use with;

/// The way in which a configuration is explored.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Method {
    Search,
    Walk,
    /// A search of the call setup model.
    Setup(setup::Rules),
    /// A search of the model of one INVITE that reaches two members.
    Fork(duplicate_invite::Rules),
    /// A search of recovery from stores.
    Stores(stores::Rules),
    /// A search of the start of early adoption.
    Adoption(early_adoption::Rules),
    /// A search of indirect paths.
    Witnesses(witnesses::Rules),
    /// The model of a first record whose owner is unplugged.
    FirstRecord(first_record::Rules),
    /// The model of a member that is cut off from the cluster alone.
    StepAside(step_aside::Rules),
    /// A search of the audio streams of one call.
    StreamHost(stream_host::Rules),
    /// A search of the hosts of one conference room.
    RoomHost(room_host::Rules),
    /// A search of the hosts of a queue.
    QueueHost(queue_host::Rules),
    /// The model of a call across a partition.
    Divergence(divergence::Rules),
    /// The model of members that cannot read a call's state.
    StateVersions(state_versions::Rules),
}

/// A named set of rules, with the invariants to check under it.
pub(crate) struct Configuration {
    pub(crate) name: String,
    pub(crate) method: Method,
    pub(crate) rules: Rules,
    pub(crate) wanted: Invariants,
}

#[derive(Default)]
pub(super) struct Table(pub(super) Vec<Configuration>);

impl Table {
    pub(super) fn search(&mut self, name: &str, rules: Rules, wanted: Invariants) {
        self.add(name, Method::Search, rules, wanted);
    }

    pub(super) fn walk(&mut self, name: &str, rules: Rules, wanted: Invariants) {
        self.add(name, Method::Walk, rules, wanted);
    }

    pub(super) fn add(&mut self, name: &str, method: Method, rules: Rules, wanted: Invariants) {
        self.0.push(Configuration {
            name: name.to_owned(),
            method,
            rules,
            wanted,
        });
    }
}

pub(super) const ALL: Invariants = Invariants::ALL;
/// The invariants of a call that hold in a quiescent state.
pub(super) const QUIESCENT: Invariants = Invariants::TWO_OWNERS.and(Invariants::STRAY);

/// An ack policy and a number of faults, as `(copies, ack_all, faults)`.
pub(super) type Policy = (usize, bool, u8);

/// The ack policies with the most faults that each tolerates.
pub(super) const POLICIES: [Policy; 4] = [(2, true, 1), (3, false, 1), (3, true, 1), (3, true, 2)];
/// The same without `copies=3 ack=all f=1`.
pub(super) const MAIN_POLICIES: [Policy; 3] = [(2, true, 1), (3, false, 1), (3, true, 2)];

/// Returns the name of each policy, and `base` under that policy.
pub(super) fn under(policies: &[Policy], base: Rules) -> impl Iterator<Item = (String, Rules)> {
    policies.iter().map(move |&(copies, ack_all, faults)| {
        let ack = if ack_all { "all" } else { "one" };
        let rules = with!(base, copies: copies, ack_all: ack_all, faults: faults);
        (format!("copies={copies} ack={ack} f={faults}"), rules)
    })
}

/// Lets the call end, and its tombstone be purged.
pub(super) fn ended(rules: Rules) -> Rules {
    with!(rules, ends: true, purges: true)
}

/// Enables all events of a call.
pub(super) fn all_events(rules: Rules) -> Rules {
    with!(ended(rules), restarts: 1, changes: 1, handovers: 1, version_max: 5, claims: 3)
}
