//! Runs a few combined seeds of the workloads with media, streams, rooms, TwiML, redials and a PBX.

use std::ops::Range;

use callring_proto::cluster::Sabotage;
use callring_sim::combined::{FaultKind, Selection, Topology, WorkloadKind};
use callring_sim::{Exercise, Scenario, run_scenario};

/// Runs seeds with three nodes that must have no violations. Returns the sum of their counters.
fn run_clean(workload: WorkloadKind, more: &[(FaultKind, Range<u64>)]) -> Exercise {
    let mut total = Exercise::default();
    let common = [(FaultKind::Kill, 0..4), (FaultKind::Unplug, 4..16)];
    for (fault, seeds) in [&common, more].concat() {
        let scenario = Scenario::Combined(Selection {
            workload: Some(workload),
            topology: Some(Topology::Three),
            fault: Some(fault),
            ..Selection::default()
        });
        for seed in seeds {
            let outcome = run_scenario(scenario, seed, Sabotage::default(), false);
            let violations = outcome.violations;
            assert!(violations.is_empty(), "{fault:?} {seed}: {violations:?}");
            total.add(&outcome.exercise);
        }
    }
    assert!(
        total.audio_paths > 60 && total.takeovers > 20 || workload == WorkloadKind::Pbx,
        "{total}"
    );
    total
}

#[test]
fn webhook_calls_keep_their_media() {
    let total = run_clean(WorkloadKind::Media, &[]);
    assert!(
        total.media_steps > 2_000 && total.media_moves > 20 && total.detections > 20,
        "{total}"
    );
}

#[test]
fn bot_has_one_stream_of_each_call() {
    let total = run_clean(WorkloadKind::Streams, &[(FaultKind::Partition, 0..6)]);
    assert!(
        total.streams_resumed > 20 && total.replaced_ends > 0,
        "{total}"
    );
}

#[test]
fn split_rooms_merge_with_their_options() {
    let total = run_clean(WorkloadKind::Rooms, &[(FaultKind::Partition, 0..6)]);
    assert!(
        total.streams_resumed > 50 && total.split_rooms > 0,
        "{total}"
    );
}

#[test]
fn twiml_application_gets_each_request_with_one_token_and_loses_no_update() {
    let total = run_clean(WorkloadKind::Twiml, &[(FaultKind::Kill, 0..6)]);
    assert!(total.questions > 500 && total.updates > 50, "{total}");
}

#[test]
fn application_gets_whole_sentences_and_each_transcript() {
    let total = run_clean(WorkloadKind::Speech, &[(FaultKind::Unplug, 0..6)]);
    let has_results = total.utterances > 500 && total.transcripts > 50;
    assert!(has_results && total.listeners_replaced > 20, "{total}");
    assert!(
        total.spooled_uploads > 20 && total.recorders_replaced > 0,
        "{total}"
    );
}

#[test]
fn caller_of_a_farm_stays_connected_to_one_server() {
    let total = run_clean(WorkloadKind::Redial, &[]);
    assert!(total.redials > 20 && total.media_steps > 100, "{total}");
}

#[test]
fn phones_keep_their_registrations_and_subscriptions_at_a_pbx() {
    let more = [(FaultKind::Partition, 0..6), (FaultKind::Restart, 0..4)];
    let total = run_clean(WorkloadKind::Pbx, &more);
    assert!(
        total.pbx_registrations > 800 && total.pbx_resubscriptions > 50,
        "{total}"
    );
}

#[track_caller]
fn assert_passes(selection: Selection, seed: u64, history: &str) {
    let scenario = Scenario::Combined(selection);
    let violations = run_scenario(scenario, seed, Sabotage::default(), false).violations;
    assert!(violations.is_empty(), "{seed}, {history}: {violations:?}");
}

#[test]
fn rare_histories_pass() {
    for (seed, history) in [
        (214, "power fails just after a PBX has accepted a SUBSCRIBE"),
        (514, "a phone that the spare has refused is still blocked"),
        (574, "a spare sends a NOTIFY while all members are down"),
        (586, "both sides grant one REGISTER, with other expiries"),
        (1_145, "a partition heals while a stored record is pending"),
        (2_110, "a cut withholds the report that a stall has ended"),
        (2_567, "a fenced owner takes its call over again"),
        (2_856, "an owner that has answered gets the ACK for a 500"),
        (2_923, "a removed leg sends BYE after a holder's return"),
        (3_028, "a leg rings just after its CANCEL"),
        (3_154, "phones return late from a needless spare"),
        (3_226, "three turns of the spare fail"),
        (3_946, "a spare's NOTIFY precedes the record on its side"),
        (
            4_072,
            "both sides of a partition start a call from its first record",
        ),
        (4_402, "a spare accepts a phone while all members are down"),
        (4_690, "a REGISTER is retransmitted until its grant expires"),
        (4_889, "a replaced server's leg gets two BYEs after a pause"),
        (
            4_891,
            "a resumed owner gets the 2xx of a leg that its successor has dialled",
        ),
        (5_165, "a resumed node rejects an old copy of an INFO"),
        (5_397, "the losing side disconnects a stream in the engine"),
        (5_495, "a task is released just before a reconciliation"),
        (5_710, "a node returns, and has found all servers down"),
        (5_791, "one side answers after the hang-up at the other"),
        (6_382, "each refresh of a PBX's phone reaches another node"),
        (6_596, "a caller misses one side's 487, and gets a 200"),
        (6_688, "a server rejects a re-INVITE, and is replaced later"),
        (7_075, "the claim that follows a merge is rejected"),
        (7_151, "an owner reconciles before it learns of a third"),
        (7_164, "a virtual IP moves to a node that has just returned"),
        (7_707, "a spare leg answers after the caller has hung up"),
        (8_180, "two nodes acknowledge one 2xx differently"),
        (8_184, "an owner is fenced before its 200 to a re-INVITE"),
        (8_504, "a paused owner has a re-INVITE of an ended call"),
        (8_891, "a callee's re-INVITE follows the ring timeout"),
        (9_244, "a callee of an ended call retransmits its 2xx"),
        (
            9_886,
            "a successor responds to a REGISTER that a PBX has accepted",
        ),
        (9_971, "a callee's ACKs reach the other side for 32 s"),
    ] {
        assert_passes(Selection::default(), seed, history);
    }
}

#[test]
fn rare_histories_of_rooms_pass() {
    for (seed, history) in [
        (20, "a discarded state never responds to a host's signal"),
        (
            1_870,
            "a ringing call awaits a claim when its arbiters return",
        ),
    ] {
        let selection = Selection {
            workload: Some(WorkloadKind::Rooms),
            ..Selection::default()
        };
        assert_passes(selection, seed, history);
    }
}

#[test]
fn rare_histories_of_one_way_links_pass() {
    let selection = Selection {
        fault: Some(FaultKind::OneWay),
        ..Selection::default()
    };
    for (seed, history) in [
        (78, "a former owner asks for a seat before it is fenced"),
        (83, "the 180 of a spare leg reaches only the other side"),
        (198, "the majority rejects a call that a minority has"),
    ] {
        assert_passes(selection, seed, history);
    }
}

#[test]
fn rare_histories_of_restarts_pass() {
    let selection = Selection {
        fault: Some(FaultKind::Restart),
        ..Selection::default()
    };
    for seed in [51, 96, 155] {
        assert_passes(selection, seed, "a request is for the other side's call");
    }
    assert_passes(selection, 340, "a lost server returns as the owner dies");
}
