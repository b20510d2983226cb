//! Configurations with members that are isolated, or that stall and resume without links.

use super::table::{ALL, POLICIES, QUIESCENT, Table, all_events, ended, under, with};
use crate::invariant::Invariants;
use crate::rules::{Rules, StallPolicy, Start};

fn one_stall() -> Rules {
    with!(Rules::healing(), stalls: 1)
}

fn two_members() -> Rules {
    with!(one_stall(), start: Start::Pair, copies: 2, ack_all: true)
}

fn isolated(rules: Rules) -> Rules {
    with!(rules, isolation: true)
}

fn for_walks(rules: Rules) -> Rules {
    with!(all_events(rules), status_reports: 1, epoch_max: 5)
}

/// Searches with the rules as specified.
pub(super) fn specified(table: &mut Table) {
    let mut add =
        |label: &str, rules, wanted| table.search(&format!("B waking {label}"), rules, wanted);
    for (policy, base) in under(&POLICIES, one_stall()) {
        let late = with!(base, start: Start::AfterStall, version_max: 3, epoch_max: 4);
        for (event, rules) in [
            ("stalls", base),
            ("stalls or is isolated", isolated(base)),
            ("stalls, BYE+purge", ended(base)),
            ("stalls, buffers", with!(base, buffers: true)),
            ("overslept", with!(late, stalls: 0)),
            ("overslept, another stalls", late),
        ] {
            add(&format!("{policy} {event}"), rules, ALL);
        }
    }

    add("two members, stalls", two_members(), ALL);
    add("two members, isolated", isolated(two_members()), ALL);
    // Starts after a stall and runs to a quiescent state, with no further faults.
    let settles = Rules {
        start: Start::AfterStall,
        faults: 0,
        claims: 3,
        epoch_max: 5,
        patient: true,
        steps: false,
        version_max: 4,
        ..Rules::healing()
    };
    let two_copies = with!(settles, copies: 2, ack_all: true);
    add("at rest copies=2 ack=all", two_copies, QUIESCENT.and(ALL));
    add("at rest copies=3 ack=one", settles, QUIESCENT.and(ALL));
}

/// Random walks with all events enabled.
pub(super) fn walks(table: &mut Table) {
    for (policy, base) in under(&POLICIES, for_walks(one_stall())) {
        for (event, rules) in [("stalls", base), ("stalls or is isolated", isolated(base))] {
            let name = format!("W waking {policy} {event}, everything");
            table.walk(&name, rules, ALL);
        }
    }
}

/// Checks each variant of rule 26: disabled, partly disabled or replaced.
pub(super) fn without_one(table: &mut Table) {
    use StallPolicy::{AnyFrame, Quorum, StallOnly, Unlinked};
    for (policy, base) in under(&POLICIES, one_stall()) {
        let on_stall = |policy| with!(base, on_stall: policy);
        for (label, rules) in [
            ("-grace", on_stall(Unlinked)),
            ("-grace isolated", isolated(on_stall(Unlinked))),
            (
                "+any frame, buffers",
                with!(on_stall(AnyFrame), buffers: true),
            ),
            ("-grace_claims", with!(base, grace_claims: false)),
            ("-grace_promises", with!(base, grace_promises: false)),
            ("-grace_outputs", with!(base, grace_outputs: false)),
            (
                "+grace after stall only, isolated",
                isolated(on_stall(StallOnly)),
            ),
            ("+who hears half", on_stall(Quorum(2))),
            ("+who hears all", isolated(on_stall(Quorum(4)))),
            ("+who hears most", on_stall(Quorum(3))),
            (
                "+renamed waits to be asked",
                with!(on_stall(Unlinked), rejoined_claims: false),
            ),
        ] {
            table.search(&format!("C {label} {policy}"), rules, ALL);
            // Add random walks where a search finds no violation.
            if matches!(rules.on_stall, Quorum(_)) || !rules.grace_promises {
                table.walk(&format!("X {label} {policy}"), for_walks(rules), ALL);
            }
        }
    }
    let alone = Rules {
        on_stall: Unlinked,
        crashes: false,
        false_suspicions: false,
        version_max: 1,
        ..one_stall()
    };
    table.search("C -grace, two owners", alone, Invariants::TWO_IN_EPOCH);
    let rules = with!(alone, ends: true);
    table.search("C -grace, ended", rules, Invariants::RESURRECTION);
    let rules = with!(isolated(two_members()), on_stall: StallOnly);
    let name = "C +grace after stall only, two members, isolated";
    table.search(name, rules, ALL);
}
