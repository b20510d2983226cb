//! Decides whether stopping a node, even by SIGKILL, would lose an answered call, or registrations
//! that another member could hold.

use super::diagnosis::pluralize;

/// The state that a node could lose by stopping.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StateAtRisk {
    /// Whether the node is in a cluster.
    pub(crate) clustered: bool,
    /// Whether the node has stepped aside.
    pub(crate) is_cut_off: bool,
    /// Other live members.
    pub(crate) others: usize,
    /// Shards that did not respond.
    pub(crate) unresponsive_shards: usize,
    /// Calls it owns.
    pub(crate) owned: u64,
    /// Owned calls that are not answered yet.
    pub(crate) in_setup: u64,
    /// Answered calls whose latest state no other live member has.
    pub(crate) uncovered: u64,
    /// Users whose latest bindings no other live member has.
    pub(crate) users_uncovered: u64,
    /// Shared records whose latest state no other live member has.
    pub(crate) shared_uncovered: u64,
    /// Whether those records can get a replica. If not, waiting is pointless, because UAs never
    /// stop registering.
    pub(crate) can_replicate: bool,
    /// Whether the node has a store.
    pub(crate) has_store: bool,
    /// Whether the store is failing.
    pub(crate) store_failing: bool,
}

/// Returns whether stopping is safe, the reason, and notes on other consequences.
pub(crate) fn assess(state: &StateAtRisk) -> (bool, String, Vec<String>) {
    let lost = pluralize(state.uncovered, "call", "calls");
    let users = pluralize(state.users_uncovered, "user", "users");
    let shared = pluralize(state.shared_uncovered, "shared record", "shared records");
    let is_stored = state.has_store && !state.store_failing;
    let (safe, reason) = if state.unresponsive_shards > 0 {
        let count = state.unresponsive_shards;
        let why = format!("unresponsive shards: {count}; the state of their calls is unknown");
        (false, why)
    } else if state.uncovered == 0 && state.users_uncovered > 0 && state.can_replicate {
        let why = format!("the registrations of {users} have no replica on another live member");
        (false, why)
    } else if state.uncovered == 0 && state.shared_uncovered > 0 && state.can_replicate {
        let why = format!("{shared} would be lost: no other live member has a replica");
        (false, why)
    } else if state.uncovered == 0 {
        (true, covered(state.owned.saturating_sub(state.in_setup)))
    } else if !state.clustered {
        let why = format!("this node is standalone: {lost} would end with it");
        (false, why)
    } else if state.is_cut_off {
        let why = format!(
            "this node is cut off, and cannot tell whether other members have taken over {lost}; \
             check `callring status` on another node"
        );
        (false, why)
    } else if state.others == 0 && state.has_store {
        let why = match is_stored {
            true => format!("this is the only live member: its store keeps {lost} until a restart"),
            false => format!(
                "this is the only live member, and its store is failing: {lost} may be lost"
            ),
        };
        (false, why)
    } else if state.others == 0 {
        let why = format!("this is the only live member: {lost} would end with it");
        (false, why)
    } else {
        let have = if state.uncovered == 1 { "has" } else { "have" };
        let why = format!("{lost} {have} no up-to-date replica on another live member");
        (false, why)
    };
    let dropped = pluralize(state.in_setup, "call", "calls");
    let mut notes = match state.in_setup {
        0 => Vec::new(),
        _ => vec![format!("{dropped} in setup would be dropped")],
    };
    if state.users_uncovered > 0 && !state.can_replicate && !is_stored {
        notes.push(format!(
            "the endpoints of {users} would have to register again"
        ));
    }
    if state.shared_uncovered > 0 && !state.can_replicate && !is_stored {
        notes.push(format!("{shared} would be lost"));
    }
    (safe, reason, notes)
}

fn covered(answered: u64) -> String {
    match answered {
        0 => "it owns no answered call".into(),
        1 => "its answered call has an up-to-date replica on another live member".into(),
        calls => {
            format!("all {calls} answered calls have up-to-date replicas on other live members")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use callring_testkit::text::assert_starts_with;

    #[test]
    fn unreplicated_records_block_only_if_replicable() {
        for can_replicate in [false, true] {
            let (safe, reason, notes) = assess(&StateAtRisk {
                users_uncovered: 2,
                can_replicate,
                ..StateAtRisk::default()
            });
            assert_eq!(safe, !can_replicate);
            assert!(notes.first().unwrap_or(&reason).contains("of 2 users"));
            let (safe, reason, notes) = assess(&StateAtRisk {
                shared_uncovered: 2,
                can_replicate,
                ..StateAtRisk::default()
            });
            assert_eq!(safe, !can_replicate);
            let text = notes.first().unwrap_or(&reason);
            assert!(text.contains("2 shared records"));
        }
    }

    /// Calls in setup add a note, but never make stopping unsafe.
    #[test]
    fn each_case_has_its_verdict_and_reason() {
        let check = |change: fn(&mut StateAtRisk), safe, begins| {
            let mut state = StateAtRisk {
                clustered: true,
                others: 2,
                owned: 5,
                ..StateAtRisk::default()
            };
            change(&mut state);
            let (found, reason, notes) = assess(&state);
            assert_eq!(found, safe, "{reason}");
            assert_starts_with(&reason, begins);
            assert_eq!(notes.len(), usize::from(state.in_setup > 0));
        };
        check(|_| {}, true, "all 5 answered calls have");
        check(|it| it.owned = 1, true, "its answered call has");
        let text = "it owns no answered call";
        check(|it| (it.owned, it.in_setup) = (2, 2), true, text);
        let text = "1 call has no up-to-date replica";
        check(|it| it.uncovered = 1, false, text);
        let text = "3 calls have no up-to-date replica";
        check(|it| it.uncovered = 3, false, text);
        let text = "this is the only live member: 3 calls";
        check(|it| (it.uncovered, it.others) = (3, 0), false, text);
        let text = "this node is cut off";
        check(|it| (it.uncovered, it.is_cut_off) = (3, true), false, text);
        let alone = |it: &mut StateAtRisk| (it.uncovered, it.others, it.clustered) = (3, 0, false);
        check(alone, false, "this node is standalone: 3 calls");
        let text = "unresponsive shards: 1";
        check(|it| it.unresponsive_shards = 1, false, text);
    }
}
