//! Model configurations of the ownership protocol: as specified, with one rule disabled, with more
//! faults than it tolerates, and its known gaps. `healing` has those for the repair of replicas.

use super::table::{ALL, POLICIES, Policy, Table, all_events, ended, under, with};
use crate::invariant::Invariants;
use crate::rules::{Rules, Start};

/// The invariants to check with a rule disabled, unless late outputs matter.
const CORE: Invariants = ALL.without(Invariants::LATE_OUTPUT);
/// The policies under which a disabled rule is checked.
const MUTATION_POLICIES: [Policy; 3] = [(3, false, 1), (3, true, 2), (2, true, 1)];

pub(super) fn draft(table: &mut Table) {
    for (policy, rules) in under(&POLICIES[..3], Rules::draft()) {
        for (wanted, name) in [
            (Invariants::LOST_OR_FORKED, "G1"),
            (Invariants::TWO_IN_EPOCH, "G2"),
            (Invariants::CSEQ, "cseq"),
            (Invariants::LATE_OUTPUT, "G4"),
        ] {
            table.search(&format!("A draft {policy} {name}"), rules, wanted);
        }
    }

    for (policy, rules) in under(&POLICIES[1..3], ended(Rules::draft())) {
        let name = format!("A draft {policy} BYE G3");
        table.search(&name, rules, Invariants::RESURRECTION);
    }
}

fn change(base: Rules) -> Rules {
    with!(base, changes: 1, claims: 1)
}

fn handoff(base: Rules) -> Rules {
    with!(base, handovers: 1, claims: 1)
}

fn restart(base: Rules) -> Rules {
    with!(base, restarts: 1, version_max: 3)
}

fn change_missed(base: Rules) -> Rules {
    with!(base, start: Start::ChangeMissed, ring_moved: true, version_max: 3)
}

fn returning(base: Rules) -> Rules {
    with!(change(base), start: Start::Returning, version_max: 3)
}

/// This start state needs three copies. Only the fourth node is left to hold a replica, so it
/// allows one more fault.
fn takeover_missed(base: Rules) -> Option<Rules> {
    let rules = with!(base, start: Start::TakeoverMissed, version_max: 3);
    (base.copies == 3 && base.faults == 1).then_some(rules)
}

pub(super) fn specified(table: &mut Table) {
    for (policy, base) in under(&POLICIES, Rules::kept()) {
        let events = [
            ("", base),
            (" BYE+purge", ended(base)),
            (" change", change(base)),
            (" handoff", handoff(base)),
            (" restart", with!(restart(base), claims: 1)),
            (" change missed", change_missed(base)),
            (" returning", returning(base)),
            (
                " epoch skipped",
                with!(base, skips_epoch: true, claims: 3, epoch_max: 4),
            ),
        ];
        let takeover = takeover_missed(base).map(|rules| (" takeover missed", rules));
        for (event, rules) in events.into_iter().chain(takeover) {
            table.search(&format!("B kept {policy}{event}"), rules, ALL);
        }
    }
}

pub(super) fn without_one(table: &mut Table) {
    for (policy, base) in under(&MUTATION_POLICIES, Rules::kept()) {
        let mut add =
            |label, rules, wanted| table.search(&format!("C {label} {policy}"), rules, wanted);
        add("-every_promise", with!(base, every_promise: false), CORE);
        let rules = with!(change(base), follow_lists: false);
        add("-follow_lists change", rules, CORE);
        add("-fence", with!(base, fence: false), CORE);
        add("-ballot_first", with!(base, ballot_first: false), CORE);
        add("-yield_drops", with!(base, yield_drops: false), ALL);

        let rules = with!(base, yield_drops: false, ack_names_ballot: false);
        add("-yield_drops -ack_names_ballot", rules, ALL);
        add("-lives restart", with!(restart(base), lives: false), CORE);
        add(
            "-obsolete BYE+purge",
            with!(ended(base), obsolete: false),
            CORE,
        );
        add("-mark BYE+purge", with!(ended(base), mark: false), CORE);

        let rules = with!(base, activate_with_old: false);
        add("-activate_with_old", rules, CORE);
        add("-activate_with_old handoff", handoff(rules), CORE);
        let rules = with!(base, record_names_old: false, restarts: 1, changes: 1);
        add("-record_names_old change restart", rules, CORE);
        add("-promise_aborts", with!(base, promise_aborts: false), CORE);

        let rules = with!(change(base), joint_change: false);
        add("-joint_change change", rules, CORE);
        add("-fresh_acks", with!(base, fresh_acks: false), ALL);
        add("-epoch_below", with!(base, epoch_below: false), CORE);

        let rules = with!(handoff(base), handoff_fences: false, invitation: false);
        add("-handoff_fences handoff", rules, CORE);
        add("+timeout_sends", with!(base, timeout_sends: true), CORE);
        add("-lease", with!(base, lease: false), ALL);
        add("-unbroken", with!(base, unbroken: false), ALL);
        add(
            "-claim_from_copy",
            with!(base, claim_from_copy: false),
            CORE,
        );

        let rules = with!(change_missed(base), await_asked: false);
        add("-await_asked change missed", rules, CORE);
        let rules = with!(returning(base), positional: false);
        add("-positional returning", rules, CORE);
        if let Some(rules) = takeover_missed(with!(base, ask_wide: false)) {
            add("-ask_wide takeover missed", rules, CORE);
        }
    }
}

pub(super) fn over_budget(table: &mut Table) {
    for (policy, rules) in under(&[(3, false, 2), (2, true, 2)], Rules::kept()) {
        table.search(&format!("D {policy}"), rules, CORE);
    }
    let rules = with!(Rules::kept(), faults: 2, false_suspicions: false, restarts: 1);
    table.search("D copies=3 ack=one two crashes, one restart", rules, CORE);
}

/// Known gaps: node 1 has missed both its replacement and its release, and then node 0 crashes.
pub(super) fn known_gaps(table: &mut Table) {
    let moved = with!(change_missed(Rules::kept()), copies: 2, ack_all: true);
    let unmoved = with!(moved, ring_moved: false);
    let fixed = with!(unmoved, ask_everybody: true);
    table.search("H change missed, ring unmoved", unmoved, ALL);
    table.search("H change missed, BYE+purge", ended(moved), ALL);
    table.search("H fixed: change missed, all queried", fixed, ALL);
    let name = "H fixed: change missed, BYE+purge, all queried, end marks";
    table.search(name, with!(ended(fixed), end_marks: true), ALL);
}

pub(super) fn walks(table: &mut Table) {
    for (policy, rules) in under(&POLICIES, all_events(Rules::kept())) {
        table.walk(&format!("W kept {policy} everything"), rules, ALL);
    }
}

/// Random walks for the rules whose absence a search does not expose.
pub(super) fn walks_without_one(table: &mut Table) {
    for (policy, base) in under(&MUTATION_POLICIES, all_events(Rules::kept())) {
        let keeps_held = with!(base, yield_drops: false);
        for (label, rules) in [
            ("-ballot_first", with!(base, ballot_first: false)),
            (
                "-yield_drops -ack_names_ballot",
                with!(keeps_held, ack_names_ballot: false),
            ),
            (
                "-yield_drops -fresh_acks",
                with!(keeps_held, fresh_acks: false),
            ),
            ("-lives", with!(base, lives: false)),
            ("-activate_with_old", with!(base, activate_with_old: false)),
            ("-record_names_old", with!(base, record_names_old: false)),
            ("-promise_aborts", with!(base, promise_aborts: false)),
            ("-epoch_below", with!(base, epoch_below: false)),
            ("-lease", with!(base, lease: false)),
            ("-claim_from_copy", with!(base, claim_from_copy: false)),
        ] {
            // Without fresh acks, repeated CSeqs and late outputs appear early. Look for other
            // violations.
            let others = CORE.without(Invariants::CSEQ);
            let wanted = if rules.fresh_acks { ALL } else { others };
            table.walk(&format!("X {label} {policy}"), rules, wanted);
        }
    }
}
