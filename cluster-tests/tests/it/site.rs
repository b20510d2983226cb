//! Scenes in which each node has a host of its own, by `tests/site/play.py`: the recipes of
//! `docs/trunks.md`, the table of `docs/connections.md`, and the sound of `docs/media.md`.

use std::path::Path;
use std::process::Command;

use cluster_tests::browser::jssip_library;
use cluster_tests::{arena, binary};

/// Plays those whose names begin so.
fn play(names: &[&str]) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/site/play.py");
    let binary = binary::callring();
    let _turn = arena::turn();
    let played = Command::new("python3")
        .arg(script)
        .arg(binary)
        .args(names)
        .status();
    assert!(played.expect("python3 runs").success());
}

#[test]
fn trunks_are_served_as_their_recipes_are_printed() {
    play(&["recipe-"]);
}

#[test]
fn calls_outlive_their_application() {
    play(&["app-examples", "app-killed", "app-gone", "app-callback"]);
}

#[test]
fn a_new_version_is_deployed_under_calls() {
    play(&["app-rolled-"]);
}

#[test]
fn applications_are_asked_by_http() {
    play(&["app-responses", "app-probes", "app-trust", "app-slow"]);
}

#[test]
fn workers_hang_and_die() {
    play(&["app-workers-"]);
}

#[test]
fn calls_are_begun_signalled_and_watched_from_outside() {
    play(&["app-orders", "app-signals", "app-strangers", "app-pages"]);
}

#[test]
fn the_page_the_dashboard_and_the_alerts_show_a_death() {
    play(&["screen-"]);
}

#[test]
fn an_overheard_proof_begins_no_call() {
    play(&["c18-"]);
}

#[test]
fn a_member_takes_the_answer_to_a_dead_members_challenge() {
    play(&["c18_repeated"]);
}

#[test]
fn the_torture_messages_come_over_connections() {
    play(&["torture-"]);
}

#[test]
fn phones_on_ipv6_and_on_slow_lines_keep_their_calls() {
    play(&["corner-"]);
}

#[test]
fn the_configuration_is_read_anew_under_calls() {
    play(&["reload-"]);
}

#[test]
fn calls_are_traced_and_explained_over_their_owners() {
    play(&["trace-"]);
}

#[test]
fn what_is_captured_is_masked_and_happens_again_in_the_simulator() {
    // The scenes find it beside the program.
    let _built = env!("CARGO_BIN_EXE_sim");
    play(&["capture-"]);
}

#[test]
fn nodes_join_by_token_and_keys_rotate_under_calls() {
    play(&["join-"]);
}

#[test]
fn new_calls_begin_where_routes_and_members_say() {
    play(&["place-"]);
}

#[test]
fn calls_go_on_after_all_members_were_down() {
    play(&["dark-"]);
}

#[test]
fn a_bye_waits_for_linphone_at_a_virtual_address() {
    play(&["c2-linphone"]);
}

#[test]
fn phones_with_nothing_in_common_hear_each_other() {
    play(&["sound-phones"]);
}

#[test]
fn a_recorded_call_goes_from_engine_to_engine() {
    play(&["sound-moves"]);
}

#[test]
fn callers_hear_hold_and_then_the_fallback() {
    play(&["sound-waits"]);
}

#[test]
fn menus_outlive_engine_and_owner_and_lose_no_key() {
    play(&["sound-crowd"]);
}

#[test]
fn the_examples_run_and_a_browser_outlives_node_application_and_engine() {
    if jssip_library(Path::new(env!("CARGO_TARGET_TMPDIR"))).is_some() {
        play(&["sound-examples"]);
    }
}

#[test]
#[ignore = "takes twenty minutes: cargo test -p cluster-tests --test it site:: -- --ignored"]
fn connections_die_in_every_way() {
    play(&["c", "idle"]);
}
