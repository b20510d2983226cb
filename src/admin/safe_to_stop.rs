//! Decides whether stopping a node, even by SIGKILL, would lose an answered call, or registrations
//! that another member could hold.
//!
//! A record is *uncovered* if no other live member has its latest state. An uncovered answered call
//! always makes stopping unsafe. So does one that no other member can read, and an ended call whose
//! tasks would be lost. Uncovered registrations and shared records do so only if they can still get
//! a replica. Other losses, such as calls in setup, are only listed as notes.

use super::diagnosis::pluralize;

/// The state that a node could lose by stopping.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StateAtRisk {
    /// Whether the node is in a cluster.
    pub(crate) clustered: bool,
    /// Whether the node has stopped serving SIP, because it cannot reach a majority.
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
    /// Answered calls whose state no other live member can read.
    pub(crate) without_reader: u64,
    /// Ended calls with unfinished tasks that no other member would run.
    pub(crate) final_tasks_uncovered: u64,
    /// Users whose latest bindings no other live member has.
    pub(crate) users_uncovered: u64,
    /// Shared records whose latest state no other live member has.
    pub(crate) shared_uncovered: u64,
    /// Whether uncovered registrations and shared records can get a replica. If not, they do not
    /// make stopping unsafe: UAs never stop registering, so waiting for them would be pointless.
    pub(crate) can_replicate: bool,
    /// Whether the node has a store (disk or Redis), from which it restores its records at a
    /// restart.
    pub(crate) has_store: bool,
    /// Whether the store is failing.
    pub(crate) store_failing: bool,
}

/// The consequences of stopping a node.
pub(crate) struct Assessment {
    /// Whether stopping loses nothing that another member could hold.
    pub(crate) safe: bool,
    /// Why stopping is safe or not, in one line.
    pub(crate) reason: String,
    /// The other consequences.
    pub(crate) notes: Vec<String>,
}

pub(crate) fn assess(state: &StateAtRisk) -> Assessment {
    let risk = state.risk();
    let answered = state.owned.saturating_sub(state.in_setup);
    Assessment {
        safe: risk.is_none(),
        reason: risk.unwrap_or_else(|| safe_reason(answered)),
        notes: state.notes(),
    }
}

impl StateAtRisk {
    /// Returns the reason why stopping is not safe, or `None` if it is safe.
    fn risk(&self) -> Option<String> {
        if self.unresponsive_shards > 0 {
            let count = self.unresponsive_shards;
            return Some(format!(
                "unresponsive shards: {count}; the state of their calls is unknown"
            ));
        }
        if self.uncovered > 0 {
            return Some(self.risk_to_calls());
        }
        if self.without_reader > 0 {
            let calls = pluralize(self.without_reader, "call", "calls");
            return Some(format!(
                "{calls} would be hung up: no other live member can read the application's state; \
                 see `callring status`"
            ));
        }
        if self.final_tasks_uncovered > 0 && !self.is_stored() {
            let calls = pluralize(self.final_tasks_uncovered, "ended call", "ended calls");
            return Some(format!(
                "the unfinished tasks of {calls} would be lost: no other member would run them"
            ));
        }

        if self.can_replicate && self.users_uncovered > 0 {
            let users = self.uncovered_users();
            return Some(format!(
                "the registrations of {users} have no replica on another live member"
            ));
        }
        if self.can_replicate && self.shared_uncovered > 0 {
            let records = self.uncovered_records();
            return Some(format!(
                "{records} would be lost: no other live member has a replica"
            ));
        }
        None
    }

    /// Describes what would happen to the answered calls that no other live member has.
    fn risk_to_calls(&self) -> String {
        let calls = pluralize(self.uncovered, "call", "calls");
        let alone = match self.clustered {
            true => "this is the only live member",
            false => "this node is standalone",
        };

        if self.is_cut_off {
            format!(
                "this node is cut off, and cannot tell whether other members have taken over \
                 {calls}; check `callring status` on another node"
            )
        } else if self.others > 0 {
            let have = if self.uncovered == 1 { "has" } else { "have" };
            format!("{calls} {have} no up-to-date replica on another live member")
        } else if !self.has_store {
            format!("{alone}: {calls} would end with it")
        } else if self.store_failing {
            format!("{alone}, and its store is failing: {calls} may be lost")
        } else {
            format!("{alone}: its store keeps {calls} until a restart")
        }
    }

    /// Lists the losses that do not make stopping unsafe.
    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.in_setup > 0 {
            let calls = pluralize(self.in_setup, "call", "calls");
            notes.push(format!("{calls} in setup would be dropped"));
        }

        if self.can_replicate || self.is_stored() {
            return notes;
        }

        if self.users_uncovered > 0 {
            let users = self.uncovered_users();
            notes.push(format!(
                "the endpoints of {users} would have to register again"
            ));
        }
        if self.shared_uncovered > 0 {
            notes.push(format!("{} would be lost", self.uncovered_records()));
        }
        notes
    }

    fn is_stored(&self) -> bool {
        self.has_store && !self.store_failing
    }

    fn uncovered_users(&self) -> String {
        pluralize(self.users_uncovered, "user", "users")
    }

    fn uncovered_records(&self) -> String {
        pluralize(self.shared_uncovered, "shared record", "shared records")
    }
}

/// Returns the reason why a node with this many answered calls is safe to stop.
fn safe_reason(answered: u64) -> String {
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
    use callring_testkit::text::assert_starts_with;

    use super::*;

    #[test]
    fn unreplicated_records_block_only_if_replicable() {
        for can_replicate in [false, true] {
            let Assessment {
                safe,
                reason,
                notes,
            } = assess(&StateAtRisk {
                users_uncovered: 2,
                can_replicate,
                ..StateAtRisk::default()
            });
            assert_eq!(safe, !can_replicate);
            assert!(notes.first().unwrap_or(&reason).contains("of 2 users"));
            let Assessment {
                safe,
                reason,
                notes,
            } = assess(&StateAtRisk {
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
            let Assessment {
                safe: found,
                reason,
                notes,
            } = assess(&state);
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
        let text = "2 calls would be hung up";
        check(|it| it.without_reader = 2, false, text);
        let text = "the unfinished tasks of 5 ended calls would be lost";
        check(|it| it.final_tasks_uncovered = 5, false, text);
        let stored = |it: &mut StateAtRisk| (it.final_tasks_uncovered, it.has_store) = (5, true);
        check(stored, true, "all 5 answered calls have");
        let text = "this node is cut off";
        check(|it| (it.uncovered, it.is_cut_off) = (3, true), false, text);
        let alone = |it: &mut StateAtRisk| (it.uncovered, it.others, it.clustered) = (3, 0, false);
        check(alone, false, "this node is standalone: 3 calls");
        let text = "unresponsive shards: 1";
        check(|it| it.unresponsive_shards = 1, false, text);
    }
}
