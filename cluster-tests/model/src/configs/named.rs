//! The model checker's configurations for named records, such as registrations (NAMES.md).
//!
//! Group N searches the specified rules, the rules with one disabled, and a draft design without
//! creation claims or merging. NW and NX are random walks that end in a quiescent state.

use super::table::{MAIN_POLICIES, Table, under, with};
use crate::invariant::Invariants;
use crate::rules::{Rules, Start};

/// The invariants that hold within the faults that a policy tolerates.
const WITHIN_FAULTS: Invariants = Invariants::NAME_STALE
    .and(Invariants::NAME_LOST)
    .and(Invariants::NAME_HIDDEN);
/// The invariants that hold in a quiescent state, even after a partition or with differing views.
const QUIESCENT: Invariants = Invariants::TWO_OWNERS
    .and(Invariants::STRAY)
    .and(Invariants::NAME_UNMERGED)
    .and(Invariants::NAME_HELD)
    .and(Invariants::NAME_LOST);
const BOTH: Invariants = QUIESCENT.and(WITHIN_FAULTS);
/// The invariants of a duty (a cluster singleton), within the tolerated faults.
const SINGLETON: Invariants = Invariants::TWO_IN_EPOCH.and(Invariants::LATE_OUTPUT);

const LOST: Invariants = Invariants::NAME_LOST;
const STALE: Invariants = Invariants::NAME_STALE;
const TWO: Invariants = Invariants::TWO_OWNERS;

/// One UA, and a record that does not exist yet.
fn named() -> Rules {
    Rules {
        named: true,
        steps: false,
        start: Start::Uncreated,
        copies: 2,
        ack_all: true,
        faults: 0,
        patient: true,
        ..Rules::healing()
    }
}

/// The draft: a node that considers itself first owns the record, and the higher record wins.
fn draft() -> Rules {
    Rules {
        creation_claims: false,
        join_promises: false,
        join_stored: false,
        offers: false,
        contained: false,
        stones: false,
        follow_ring: false,
        settled_compares: false,
        fresh_reads: false,
        names_lapse: true,
        ..named()
    }
}

/// All events except faults: two UAs with three REGISTERs each, some of them late.
fn all_events(rules: Rules) -> Rules {
    Rules {
        uas: 2,
        registers: 3,
        lates: 2,
        expires: true,
        deletions: 1,
        claims: 8,
        epoch_max: 9,
        changes: 1,
        ..rules
    }
}

/// A partition after one UA has registered.
fn cut(rules: Rules) -> Rules {
    let rules = with!(rules, start: Start::Fresh, partitions: 1);
    with!(rules, claims: 2, epoch_max: 4, uas: 2, registers: 1)
}

/// Node 0 returns from a partition, during which the others deleted the record.
fn deleted_elsewhere() -> Rules {
    with!(cut(named()), start: Start::DeletedElsewhere, partitions: 0, claims: 3, epoch_max: 5)
}

/// An empty record is deleted and created again.
fn again() -> Rules {
    let rules = with!(named(), start: Start::Deleted, deletions: 1);
    with!(rules, uas: 2, registers: 3, claims: 4, epoch_max: 5)
}

/// Several nodes create the record concurrently.
fn race(rules: Rules) -> Rules {
    with!(rules, anybody_creates: true, claims: 4, epoch_max: 4)
}

/// The record exists, and its UA sends more REGISTERs.
fn later(rules: Rules) -> Rules {
    with!(rules, start: Start::Fresh, registers: 3)
}

fn views_apart(rules: Rules) -> Rules {
    with!(rules, start: Start::UncreatedSplitViews)
}

/// Node 0 is partitioned from all others, and then one of those crashes.
fn partition_then_crash(rules: Rules) -> Rules {
    let rules = with!(rules, start: Start::Fresh, partitions: 1);
    with!(rules, faults: 1, false_suspicions: false, others_die: true)
}

pub(super) fn specified(table: &mut Table) {
    let mut add =
        |label: &str, rules, wanted| table.search(&format!("N kept {label}"), rules, wanted);
    for (policy, base) in under(&MAIN_POLICIES, named()) {
        for (label, rules) in [
            ("creation", base),
            ("later", later(base)),
            ("late REGISTER", with!(later(base), lates: 1, registers: 2)),
        ] {
            add(&format!("{policy} {label}"), rules, WITHIN_FAULTS);
        }
    }

    add("race", race(named()), BOTH);
    let first_creates = with!(race(named()), anybody_creates: false);
    let rules = with!(first_creates, start: Start::UncreatedOneUnknown);
    add("race, one not seen", rules, BOTH);
    add("race, views apart", views_apart(first_creates), QUIESCENT);

    let rules = with!(cut(named()), claims: 3, epoch_max: 5);
    add("partition", rules, QUIESCENT);
    add("dissolved there", deleted_elsewhere(), QUIESCENT);
    add("again", again(), BOTH);
}

/// Cluster singletons, with concurrent creation and with owners that crash or are falsely
/// suspected.
pub(super) fn duties(table: &mut Table) {
    for (policy, base) in under(&MAIN_POLICIES, with!(named(), duty: true)) {
        table.search(&format!("N duty {policy} race"), race(base), SINGLETON);
        table.search(&format!("N duty {policy} later"), later(base), SINGLETON);
        let name = format!("N -creation_claims duty {policy}");
        table.search(&name, with!(race(base), creation_claims: false), SINGLETON);
        let rules = with!(all_events(base), uas: 1, deletions: 0);
        let rules = with!(rules, restarts: 1, anybody_creates: true);
        table.walk(&format!("NW duty {policy} everything"), rules, SINGLETON);
    }
}

/// The shortest counterexamples for the draft.
pub(super) fn drafts(table: &mut Table) {
    let rules = with!(race(draft()), registers: 1, claims: 2);
    table.search("N draft race", rules, STALE);
    let rules = with!(views_apart(draft()), claims: 2);
    table.search("N draft views apart", rules, TWO);
    table.search(
        "N draft partition, acknowledged write is lost",
        cut(draft()),
        LOST,
    );
    table.search("N draft partition, two owners", cut(draft()), TWO);
}

/// Searches with one rule disabled, or with a rule for calls added.
pub(super) fn without_one(table: &mut Table) {
    let mut add = |label, rules, wanted| table.search(&format!("N {label}"), rules, wanted);
    let kept = named();
    let split = cut(named());
    let rules = with!(race(kept), creation_claims: false);
    add("-creation_claims race", rules, STALE);

    let rules = with!(split, join_stored: false);
    add("-join_stored partition", rules, LOST);
    let rules = with!(split, join_promises: false);
    add("-join_promises partition", rules, LOST);
    add("-offers partition", with!(split, offers: false), QUIESCENT);
    add("-contained partition", with!(split, contained: false), LOST);

    let rules = with!(kept, start: Start::Fresh, stones: false);
    add("-stones", rules, LOST);
    let rules = with!(split, follow_ring: false);
    add("-follow_ring partition", rules, TWO);

    let rules = with!(later(kept), faults: 1, crashes: false, claims: 1, fresh_reads: false);
    add("-fresh_reads false alarm", rules, STALE);
    let rules = with!(deleted_elsewhere(), names_lapse: true);
    add("+names_lapse dissolved there", rules, LOST);

    let rules = with!(again(), versions_rise: false);
    add("-versions_rise again", rules, BOTH);
    let rules = with!(again(), join_stored: false);
    add("-join_stored again", rules, BOTH);
}

pub(super) fn walks(table: &mut Table) {
    for (policy, faulty) in under(&MAIN_POLICIES, all_events(named())) {
        let whole = with!(faulty, faults: 0);
        let crash = partition_then_crash(whole);
        for (label, rules, wanted) in [
            ("everything", with!(faulty, restarts: 1), WITHIN_FAULTS),
            ("partition", with!(whole, partitions: 1), QUIESCENT),
            ("partition, then a crash", crash, QUIESCENT),
            ("views apart", views_apart(whole), QUIESCENT),
            ("race", with!(whole, anybody_creates: true), BOTH),
        ] {
            table.walk(&format!("NW kept {policy} {label}"), rules, wanted);
        }
    }
}

pub(super) fn walks_without_one(table: &mut Table) {
    // Each mix of events has its name, its rules and the invariants that hold under it.
    let whole = all_events(named());
    let one_fault_rules = with!(whole, faults: 1, restarts: 1);
    let one_fault = ("f=1", one_fault_rules, WITHIN_FAULTS);
    let two_faults = (
        "f=2",
        with!(one_fault_rules, copies: 3, faults: 2),
        WITHIN_FAULTS,
    );

    let split = ("partition", with!(whole, partitions: 1), QUIESCENT);
    let apart = ("views apart", views_apart(whole), QUIESCENT);
    let crash = (
        "partition, then a crash",
        partition_then_crash(whole),
        QUIESCENT,
    );
    let mut add = |label, (events, mut rules, wanted), change: fn(&mut Rules)| {
        change(&mut rules);
        table.walk(&format!("NX {label} {events}"), rules, wanted);
    };

    add("-join_promises", one_fault, |rules| {
        rules.join_promises = false;
    });
    add("-join_promises", crash, |rules| rules.join_promises = false);
    add("-join_stored", one_fault, |rules| rules.join_stored = false);
    add("-offers", one_fault, |rules| rules.offers = false);
    add("-contained", one_fault, |rules| rules.contained = false);
    add("-contained", split, |rules| rules.contained = false);
    add("-follow_ring", apart, |rules| rules.follow_ring = false);

    for events in [two_faults, crash] {
        add("-settled_compares", events, |rules| {
            rules.settled_compares = false;
        });
    }

    add("+names_lapse", crash, |rules| rules.names_lapse = true);
    add("-versions_rise", one_fault, |rules| {
        rules.versions_rise = false;
    });
    add("-versions_rise", split, |rules| rules.versions_rise = false);
    add("-fence", one_fault, |rules| rules.fence = false);
    add("-every_promise", one_fault, |rules| {
        rules.every_promise = false;
    });
}
