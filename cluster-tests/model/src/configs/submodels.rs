//! Configurations of the separate models, with all of their rules and with single ones disabled.

use super::table::{ALL, Method, Table, with};
use crate::invariant::Invariants;
use crate::rules::Rules;
use crate::{
    divergence, duplicate_invite, early_adoption, first_record, queue_host, room_host, setup,
    state_versions, step_aside, stores, stream_host, witnesses,
};

pub(super) fn setups(table: &mut Table) {
    let mut add = |label, rules| {
        let name = format!("S {label}");
        let method = Method::Setup(rules);
        table.add(&name, method, Rules::kept(), Invariants::ENDED_TOO);
    };
    let of = setup::Rules::kept;
    let two = of(2, 2, 1);
    let three = of(3, 3, 1);
    let young = with!(three, young: 1 << 2);
    let [four_split, five_split] = [4, 5].map(|nodes| with!(of(nodes, 3, 0), partition: true));

    add("kept nodes=2 copies=2 f=1", two);
    add("kept nodes=3 copies=2 f=1", of(3, 2, 1));
    add("kept nodes=3 copies=3 f=1", three);
    add("kept nodes=4 copies=3 f=2", of(4, 3, 2));
    add("kept nodes=3 copies=3 f=1, one has just started", young);
    add("kept nodes=4 copies=3 partition", four_split);
    add("kept nodes=5 copies=3 partition", five_split);
    add("kept nodes=5 copies=3 f=2", of(5, 3, 2));

    let caller = with!(three, caller: true);
    add(
        "kept nodes=2 copies=2 f=1, caller",
        with!(two, caller: true),
    );
    add("kept nodes=3 copies=3 f=1, caller", caller);
    add(
        "-await_caller nodes=3 copies=3 f=1",
        with!(caller, await_caller: false),
    );
    add(
        "-late_fallback nodes=3 copies=3 f=1",
        with!(caller, late_fallback: false),
    );
    add("-vouch nodes=3 copies=3 f=1", with!(three, vouch: false));
    add(
        "-young_is_mute nodes=3 copies=3 f=1, one has just started",
        with!(young, young_is_mute: false),
    );
    add(
        "-majority nodes=4 copies=3 partition",
        with!(four_split, majority: false),
    );
    add("-look_up nodes=2 copies=2 f=1", with!(two, look_up: false));
    add(
        "-look_up nodes=3 copies=3 f=1",
        with!(three, look_up: false),
    );
    add("over nodes=3 copies=3 f=2", of(3, 3, 2));
    add("over nodes=4 copies=3 f=3", of(4, 3, 3));
    add(
        "over nodes=5 copies=3 partition, owner where few are",
        with!(five_split, anywhere: true),
    );
}

/// One INVITE reaches two members, one of which stalls.
pub(super) fn duplicate_invites(table: &mut Table) {
    for (nodes, copies) in [(3, 2), (3, 3), (4, 2), (4, 3)] {
        for (length, short) in [("short", true), ("long", false)] {
            let kept = duplicate_invite::Rules {
                nodes,
                copies,
                short,
                grace: true,
                mute: true,
                asks_only: false,
                alone: false,
                drop_held: true,
            };
            let not_mute = with!(kept, mute: false);

            for (label, rules) in [
                ("kept", kept),
                ("-grace -mute", with!(not_mute, grace: false)),
                ("-mute", not_mute),
                ("-grace", with!(kept, grace: false)),
                ("-mute +asks the next", with!(not_mute, asks_only: true)),
            ] {
                let name = format!("F {label} nodes={nodes} copies={copies} {length} stall");
                let method = Method::Fork(rules);
                table.add(&name, method, Rules::kept(), Invariants::ENDED_TOO);
            }

            if !short && nodes == 3 {
                for (label, drop_held) in [("kept", true), ("-drop_held", false)] {
                    let name = format!("F {label} nodes={nodes} copies={copies} continues alone");
                    let method = Method::Fork(with!(kept, alone: true, drop_held: drop_held));
                    table.add(&name, method, Rules::kept(), Invariants::ENDED_TOO);
                }
            }
        }
    }
}

/// Recovery from stores.
pub(super) fn recoveries(table: &mut Table) {
    let kept = stores::Rules::KEPT;
    let no_leg = with!(kept, has_leg: false);
    for (name, rules) in [
        ("R kept copies=2", kept),
        ("R kept copies=3", with!(kept, copies: 3)),
        ("R kept copies=2 without a leg", no_leg),
        ("R kept copies=3 without a leg", with!(no_leg, copies: 3)),
        ("R -per_record", with!(kept, per_record: false)),
        ("R -query", with!(kept, query: false)),
        ("R -detect_outdated", with!(kept, detect_outdated: false)),
        ("R -probe", with!(kept, probe: false)),
        ("R -pin", with!(kept, pin: false)),
    ] {
        table.add(name, Method::Stores(rules), Rules::kept(), ALL);
    }
}

pub(super) fn early_adoptions(table: &mut Table) {
    let mut add = |label: &str, rules| {
        let wanted = Invariants::NEEDLESS_ADOPTION.and(Invariants::LATE_ADOPTION);
        table.add(
            &format!("E {label}"),
            Method::Adoption(rules),
            Rules::kept(),
            wanted,
        );
    };

    let of = early_adoption::Rules::kept;
    for nodes in 2..=5 {
        add(&format!("kept nodes={nodes}"), of(nodes));
    }

    add("-wait", with!(of(3), wait: false));
    add("-majority", with!(of(3), majority: false));
    add("-closed_port", with!(of(3), closed_port: false));
    add("-own_silence", with!(of(3), own_silence: false));
}

pub(super) fn indirect_paths(table: &mut Table) {
    let kept = witnesses::Rules {
        search: true,
        early: true,
        deadline: true,
        reverse: true,
        one_way: true,
        claims: true,
    };

    for (name, rules) in [
        ("G kept", kept),
        ("G -search", with!(kept, search: false)),
        ("G -early", with!(kept, early: false)),
        ("G -deadline", with!(kept, deadline: false)),
        ("G -reverse", with!(kept, reverse: false)),
        ("G -one_way", with!(kept, one_way: false)),
        ("G -claims", with!(kept, claims: false)),
    ] {
        let wanted = Invariants::TWO_OWNERS.and(Invariants::LOST_OR_FORKED);
        let wanted = wanted.and(Invariants::LATE_ADOPTION.and(Invariants::UNSERVED));
        table.add(name, Method::Witnesses(rules), Rules::kept(), wanted);
    }
}

pub(super) fn stepping_aside(table: &mut Table) {
    let kept = step_aside::Rules {
        unready: true,
        drop_held: true,
        retransmission: true,
        returns: true,
        is_anycast: false,
        forgets: false,
    };
    let anycast = with!(kept, is_anycast: true, returns: false, forgets: true);

    for (name, rules) in [
        ("Y kept", kept),
        ("Y -unready", with!(kept, unready: false)),
        ("Y -drop_held", with!(kept, drop_held: false)),
        ("Y -retransmission", with!(kept, retransmission: false)),
        ("Y -returns", with!(kept, returns: false)),
        ("Y kept anycast", anycast),
        ("Y -waits", with!(anycast, returns: true)),
        ("Y -forgets", with!(anycast, forgets: false)),
    ] {
        let wanted = Invariants::TWO_OWNERS.and(Invariants::UNSERVED);
        table.add(name, Method::StepAside(rules), Rules::kept(), wanted);
    }
}

pub(super) fn first_records(table: &mut Table) {
    let kept = first_record::Rules {
        contact: true,
        arbitrate: true,
        expire: true,
    };

    for (name, rules) in [
        ("U kept", kept),
        ("U -contact", with!(kept, contact: false)),
        ("U -arbitrate", with!(kept, arbitrate: false)),
        ("U -expire", with!(kept, expire: false)),
    ] {
        let method = Method::FirstRecord(rules);
        table.add(name, method, Rules::kept(), Invariants::RINGS_AGAIN);
    }
}

pub(super) fn room_hosts(table: &mut Table) {
    let kept = room_host::Rules {
        same_order: true,
        rebalance: true,
        in_order: true,
        stays: true,
        in_use: true,
    };

    for (name, rules) in [
        ("V room kept", kept),
        ("V room -same_order", with!(kept, same_order: false)),
        ("V room -rebalance", with!(kept, rebalance: false)),
        ("V room -in_order", with!(kept, in_order: false)),
        ("V room -stays", with!(kept, stays: false)),
        ("V room -in_use", with!(kept, in_use: false)),
    ] {
        table.add(
            name,
            Method::RoomHost(rules),
            Rules::kept(),
            Invariants::STREAM_UNSETTLED.and(Invariants::NEEDLESS_MOVE),
        );
    }
}

pub(super) fn queue_hosts(table: &mut Table) {
    let kept = queue_host::Rules {
        revision: true,
        term: true,
        committed: true,
        settle: true,
        moved: true,
        epoch: true,
        barrier: true,
    };

    for (name, rules) in [
        ("Q kept", kept),
        ("Q -revision", with!(kept, revision: false)),
        ("Q -term", with!(kept, term: false)),
        ("Q -committed", with!(kept, committed: false)),
        ("Q -settle", with!(kept, settle: false)),
        ("Q -moved", with!(kept, moved: false)),
        ("Q -epoch", with!(kept, epoch: false)),
        ("Q -barrier", with!(kept, barrier: false)),
    ] {
        let method = Method::QueueHost(rules);
        table.add(name, method, Rules::kept(), Invariants::TWO_CALLERS);
    }
}

pub(super) fn stream_hosts(table: &mut Table) {
    let kept = stream_host::Rules {
        verify_end: true,
        after_takeover: true,
        after_rejection: true,
        only_then: true,
        periodic: true,
        early_end: true,
    };

    for (name, rules) in [
        ("V kept", kept),
        ("V -verify_end", with!(kept, verify_end: false)),
        ("V -after_takeover", with!(kept, after_takeover: false)),
        ("V -after_rejection", with!(kept, after_rejection: false)),
        ("V -only_then", with!(kept, only_then: false)),
        ("V -periodic", with!(kept, periodic: false)),
        ("V -early_end", with!(kept, early_end: false)),
    ] {
        let wanted = Invariants::STALE_HANG_UP.and(Invariants::STREAM_UNSETTLED);
        let wanted = wanted.and(Invariants::RESURRECTION);
        table.add(name, Method::StreamHost(rules), Rules::kept(), wanted);
    }
}

pub(super) fn divergences(table: &mut Table) {
    let kept = divergence::Rules {
        initiative: true,
        contact: true,
        lineage: true,
        progress: true,
        committed: true,
        lease: true,
        keep_ends: true,
        rejection: true,
        acknowledged: true,
        held_cancel: true,
        own_report: true,
        queued_request: true,
    };

    for (name, rules) in [
        ("P kept", kept),
        ("P -initiative", with!(kept, initiative: false)),
        ("P -contact", with!(kept, contact: false)),
        ("P -lineage", with!(kept, lineage: false)),
        ("P -progress", with!(kept, progress: false)),
        ("P -committed", with!(kept, committed: false)),
        ("P -lease", with!(kept, lease: false)),
        ("P -keep_ends", with!(kept, keep_ends: false)),
        ("P -rejection", with!(kept, rejection: false)),
        ("P -acknowledged", with!(kept, acknowledged: false)),
        ("P -held_cancel", with!(kept, held_cancel: false)),
        ("P -own_report", with!(kept, own_report: false)),
        ("P -queued_request", with!(kept, queued_request: false)),
    ] {
        let wanted = ALL.and(Invariants::ROLLED_BACK).and(Invariants::FALSE_CDR);
        table.add(name, Method::Divergence(rules), Rules::kept(), wanted);
    }
}

pub(super) fn mixed_versions(table: &mut Table) {
    use state_versions::Build::{Legacy, New, NewWithoutUpgrade, Old, WithoutApp};

    let kept = state_versions::Rules {
        builds: &[Old, New, NewWithoutUpgrade, WithoutApp],
        copies: 2,
        reader_first: true,
        decline: true,
        interim: true,
        add_replica: true,
        wait: true,
        deadline: true,
        majority: true,
    };
    let legacy = with!(kept, builds: &[Legacy, New]);

    for (name, rules) in [
        ("M kept copies=2", kept),
        ("M kept copies=3", with!(kept, copies: 3)),
        ("M kept copies=2 with 0.1.2", legacy),
        ("M kept copies=3 with 0.1.2", with!(legacy, copies: 3)),
        ("M -reader_first", with!(legacy, reader_first: false)),
        ("M -decline", with!(kept, decline: false)),
        ("M -interim", with!(kept, interim: false)),
        ("M -add_replica", with!(kept, add_replica: false)),
        ("M -wait", with!(kept, wait: false)),
        ("M -deadline", with!(kept, deadline: false)),
        ("M -majority", with!(kept, majority: false)),
    ] {
        let wanted = Invariants::UNSERVED.and(Invariants::NEEDLESS_HANG_UP);
        table.add(name, Method::StateVersions(rules), Rules::kept(), wanted);
    }
}
