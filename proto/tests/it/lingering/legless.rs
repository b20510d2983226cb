//! Rule 28: a call lives while it has a leg, a timer or a task; and what such a call is given.

use callring_proto::io::CallState;

use super::*;

fn legless(world: &mut World) -> CallId {
    let key = answered(world);
    assert_eq!(caller(world, 0, "BYE", 2), "200 BYE");
    key
}

#[test]
fn it_rests_is_handed_over_inherited_and_hung_up() {
    let world = &mut world_with(|_| {});
    let key = legless(world);
    assert_eq!(world.pass(100 * SECOND), "");
    let line = detail(world, key).summary;
    assert_eq!((line.state, line.legs), (CallState::Legless, 0));
    assert_eq!(line.app_version.as_deref(), Some("7"));
    assert_eq!(caller(world, 1, "INFO", 3), "481 INFO");
    world.change(0, |info| info.meta.draining = true);
    world.pass(SECOND);
    world.change(0, |info| info.meta.draining = false);
    let heir = owner(world);
    bury(world, heir);
    assert_eq!(world.pass(5 * SECOND), "");
    say(world, 0, key, "age");
    let diary = detail(world, key).app_state;
    assert_eq!(diary, r#"["PeerBye", "adopted", "adopted", "107 s"]"#);
    assert!(world.ended.is_empty());
    say(world, 0, key, r#"{"hangup":{}}"#);
    assert_eq!((world.owners(), world.ended.len()), (vec![], 1));
}

#[test]
fn one_that_was_never_answered_lives_on() {
    for cause in ["Cancelled", "Refused"] {
        let world = &mut world_with(|_| {});
        let key = ringing(world);
        match cause {
            "Cancelled" => world.datagram(0, &request("CANCEL", "c", 1, "i", "")),
            _ => drop(say(world, 0, key, "486")),
        }
        world.pass(80 * SECOND);
        bury(world, 0);
        assert_eq!(say(world, 1, key, "dial"), "INVITE");
        assert!(detail(world, key).app_state.contains(cause));
    }
}

#[test]
fn its_open_invite_is_answered_by_the_heir() {
    let world = &mut world_with(|_| {});
    let key = ringing(world);
    bury(world, 0);
    assert!(say(world, 1, key, "200").ends_with("200 INVITE"));
}

#[test]
fn it_dials_again_and_again_stays_small_and_counts_for_its_source() {
    let world = &mut world_with(|shares| shares.calls_per_source = Some(1));
    let key = legless(world);
    say(world, 0, key, "dial");
    for _ in 0..30 {
        assert_eq!(callee(world, 0, "INVITE", 486), "ACK");
        assert_eq!(world.pass(30 * SECOND), "INVITE");
        assert!(detail(world, key).legs.len() <= 3);
    }
    callee(world, 0, "INVITE", 486);
    let tag = format!("To-tag: {}\n", world.tag_of("c"));
    let late = request("INFO", "c", 3, "late", &tag).replace('\n', "\r\n");
    world.packet_from("192.0.2.77:5070", 0, late.into());
    assert_eq!(world.pass(SECOND), "481 INFO");
    bury(world, 0);
    world.pass(5 * SECOND);
    let heir = owner(world);
    world.datagram(heir, &request("INVITE", "d", 1, "d", ""));
    assert_eq!(world.pass(50 * MS), "503 INVITE");
    assert_eq!(world.pass(24 * SECOND), "INVITE");
}

#[test]
fn too_many_of_them_turn_new_calls_away() {
    let world = &mut world_with(|shares| shares.legless_calls = 1);
    let key = legless(world);
    world.pass(60 * SECOND);
    world.datagram(0, &request("INVITE", "d", 1, "d", ""));
    assert_eq!(world.pass(50 * MS), "503 INVITE");
    say(world, 0, key, r#"{"hangup":{}}"#);
    world.datagram(0, &request("INVITE", "e", 1, "e", ""));
    assert_eq!(world.pass(50 * MS), "180 INVITE");
}

#[test]
fn a_task_is_made_of_the_state_by_each_owner() {
    let world = &mut world_with(|_| {});
    let key = legless(world);
    say(world, 0, key, "task huge");
    assert!(detail(world, key).record_bytes < 3_000);
    bury(world, 0);
    world.pass(2 * SECOND);
    let runs = world.tasks.clone();
    let made = runs
        .iter()
        .map(|(_, run)| (run.task.name.as_str(), run.task.payload.len()));
    assert_eq!(Vec::from_iter(made), [("large", 60_000); 2]);
    world.task_done(&runs[1], Ok(runs[1].1.task.payload.clone()));
    let diary = detail(world, key).app_state;
    assert_eq!(
        diary,
        r#"["PeerBye", "Err(TooLarge)", "adopted", "Ok(60000)"]"#
    );
}

#[test]
fn signals_and_requests_are_answered_when_others_know() {
    let world = &mut world_with(|_| {});
    let key = answered(world);
    world.freeze(1);
    world.freeze(2);
    let tag = format!("To-tag: {}\n", world.tag());
    world.datagram(0, &request("INFO", "c", 2, "key", &tag));
    world.signal_call(0, key, "nothing");
    assert_eq!((world.pass(20 * MS).as_str(), taken(world)), ("", None));
    world.thaw(1, (0, 1), |_| {});
    world.thaw(2, (0, 1), |_| {});
    assert_eq!(world.pass(20 * MS), "200 INFO");
    assert_eq!(taken(world), Some(Ok(())));
    say(world, 1, key, &"x".repeat(5 * 1_024));
    for (words, why) in [("full", Refusal::Full), ("\0order", Refusal::Forbidden)] {
        world.signal_call(1, key, words);
        world.pass(20 * MS);
        assert_eq!(taken(world), Some(Err(SignalError::Refused(why))));
    }
}
