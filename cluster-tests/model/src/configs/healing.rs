//! Configurations for healing: convergence to one owner without stray replicas, and which status
//! reports permit a claim.

use super::table::{ALL, MAIN_POLICIES, POLICIES, QUIESCENT, Table, all_events, under, with};
use crate::rules::{Evidence, Followers, Rules, Start, Strays};

/// Two owners meet, with no further faults.
fn two_owners() -> Rules {
    Rules {
        copies: 2,
        ack_all: true,
        start: Start::Split,
        changes: 1,
        faults: 0,
        claims: 4,
        epoch_max: 6,
        patient: true,
        steps: false,
        version_max: 4,
        ..Rules::healing()
    }
}

/// Two owners meet. One has rejoined as a new incarnation and claims what it owned.
fn one_rejoined() -> Rules {
    with!(two_owners(), start: Start::SplitRejoined, changes: 0, epoch_max: 4)
}

/// Node 2 has missed the takeover and claims.
fn takeover_missed() -> Rules {
    with!(Rules::healing(), start: Start::TakeoverMissed, faults: 0, claims: 2, version_max: 3)
}

/// One node suspects the owner while another receives an old status report from it.
fn old_report(start: Start) -> Rules {
    with!(Rules::healing(), start: start, claims: 1, epoch_max: 4, version_max: 3)
}

/// A member returns as a new incarnation, and then a fault occurs.
fn restarted() -> Rules {
    Rules {
        copies: 2,
        ack_all: true,
        start: Start::ReturningRestarted,
        changes: 1,
        claims: 1,
        version_max: 3,
        ..Rules::healing()
    }
}

/// Searches with the rules as specified.
pub(super) fn specified(table: &mut Table) {
    let mut add =
        |label: &str, rules, wanted| table.search(&format!("B healing {label}"), rules, wanted);
    for (policy, base) in under(&MAIN_POLICIES, Rules::healing()) {
        let any_promise = with!(base, own_evidence: false);
        let missed = with!(any_promise, start: Start::ChangeMissed, version_max: 3);
        for (event, rules) in [
            ("any promise, change", with!(any_promise, changes: 1)),
            ("change missed", missed),
            ("handoff", with!(base, handovers: 1, status_reports: 1)),
            ("renamed", with!(base, rejoins: 1)),
            ("restart", with!(base, restarts: 1, version_max: 3)),
        ] {
            add(&format!("{policy} {event}"), rules, ALL);
        }
    }

    add("two owners meet", two_owners(), QUIESCENT);
    add("two owners meet, one renamed", one_rejoined(), QUIESCENT);
    add("takeover missed", takeover_missed(), QUIESCENT.and(ALL));
    let rules = with!(takeover_missed(), faults: 1, own_evidence: false);
    add("takeover missed, one more fault", rules, ALL);
    add("word of before", old_report(Start::HandedOver), ALL);
    let rules = old_report(Start::HandedOverAgain);
    add("word of before, after a copy was let go", rules, ALL);
    add("returning restarted", restarted(), ALL);
}

/// Random walks with all events enabled.
pub(super) fn walks(table: &mut Table) {
    let base =
        with!(all_events(Rules::healing()), rejoins: 1, status_reports: 1, own_evidence: false);
    for (policy, rules) in under(&POLICIES, base) {
        table.walk(&format!("W healing {policy} everything"), rules, ALL);
    }
}

/// Searches with one rule disabled or replaced by an unsafe variant.
pub(super) fn without_one(table: &mut Table) {
    let mut add = |label: &str, rules, wanted| table.search(&format!("C {label}"), rules, wanted);
    let split = two_owners();
    let missed = takeover_missed();
    let healing = Rules::healing();
    let no_digests = with!(split, digests: false);

    for (label, rules) in [
        ("-standing_fences", with!(split, standing_fences: false)),
        ("-followers", with!(split, followers: Followers::Kept)),
        (
            "-followers -digests",
            with!(no_digests, followers: Followers::Kept),
        ),
        ("-digests", no_digests),
        ("-strays", with!(split, strays: Strays::Kept)),
    ] {
        add(&format!("{label} two owners meet"), rules, QUIESCENT);
    }

    let rules = with!(one_rejoined(), later_life: false);
    add("-later_life two owners meet, one renamed", rules, QUIESCENT);
    let rules = with!(missed, strays: Strays::Kept);
    add("-strays takeover missed", rules, QUIESCENT);

    let rules = with!(missed, strays: Strays::Always, faults: 1, version_max: 4);
    add("+strays always takeover missed", rules, ALL);
    for (policy, rules) in under(&MAIN_POLICIES[1..], with!(healing, strays: Strays::Always)) {
        add(&format!("+strays always {policy}"), rules, ALL);
    }

    for (label, start, evidence) in [
        ("any let go", Start::HandedOverAgain, Evidence::AnyLetGo),
        ("who has nothing", Start::HandedOver, Evidence::Nothing),
        ("anybody", Start::HandedOver, Evidence::Anybody),
    ] {
        let rules = with!(old_report(start), evidence: evidence);
        add(&format!("+word of {label}, word of before"), rules, ALL);
    }

    let rules = with!(restarted(), release_below: false);
    add("-release_below returning restarted", rules, ALL);
    let at_once = with!(healing, followers: Followers::ByFence);
    for (policy, rules) in under(&MAIN_POLICIES[1..], at_once) {
        add(&format!("+followers go at once {policy}"), rules, ALL);
    }
}
