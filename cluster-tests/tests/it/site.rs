//! Scenes in which each node has a host of its own, by `tests/site/play.py`: the recipes of
//! `docs/trunks.md`, and the table of `docs/connections.md`.

use std::path::Path;
use std::process::Command;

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
fn an_overheard_proof_begins_no_call() {
    play(&["c18-"]);
}

#[test]
fn a_bye_waits_for_linphone_at_a_virtual_address() {
    play(&["c2-linphone"]);
}

#[test]
#[ignore = "takes twenty minutes: cargo test -p cluster-tests --test it site:: -- --ignored"]
fn connections_die_in_every_way() {
    play(&["c"]);
}
