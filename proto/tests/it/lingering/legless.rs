//! Calls without legs: a call lives while it has a leg, a timer or a task (PROTOCOL.md rule 28).

use callring_proto::io::CallState;

use super::*;

fn legless(world: &mut World) -> CallId {
    let key = answered(world);
    assert_eq!(caller(world, 0, "BYE", 2), "200 BYE");
    key
}

#[test]
fn survives_hibernation_handover_and_takeover() {
    let world = &mut world_with(|_| {});
    let key = legless(world);
    assert_eq!(world.advance(100 * SECOND), "");
    let line = detail(world, key).summary;
    assert_eq!((line.state, line.legs), (CallState::Legless, 0));
    assert_eq!(line.app_version.as_deref(), Some("7"));
    assert_eq!(caller(world, 1, "INFO", 3), "481 INFO");
    world.set_draining(0, true);
    world.advance(SECOND);
    world.set_draining(0, false);
    let successor = owner(world);
    world.remove(successor);
    assert_eq!(world.advance(5 * SECOND), "");
    signal(world, 0, key, "age");
    let log = detail(world, key).app_state;
    assert_eq!(log, r#"["PeerBye", "adopted", "adopted", "107 s"]"#);
    assert!(world.ended.is_empty());
    signal(world, 0, key, r#"{"hangup":{}}"#);
    assert_eq!((world.owners(), world.ended.len()), (vec![], 1));
}

#[test]
fn unanswered_call_can_linger() {
    for cause in ["Cancelled", "Refused"] {
        let world = &mut world_with(|_| {});
        let key = ringing(world);
        match cause {
            "Cancelled" => world.send(0, "CANCEL", "c", 1, "i", ""),
            _ => drop(signal(world, 0, key, "486")),
        }
        world.advance(80 * SECOND);
        world.remove(0);
        assert_eq!(signal(world, 1, key, "dial"), "INVITE");
        assert!(detail(world, key).app_state.contains(cause));
    }
}

#[test]
fn successor_answers_pending_invite() {
    let world = &mut world_with(|_| {});
    let key = ringing(world);
    world.remove(0);
    assert!(signal(world, 1, key, "200").ends_with("200 INVITE"));
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn redialling_call_stays_small_and_counts_against_quota() {
    let world = &mut world_with(|quotas| quotas.calls_per_source = Some(1));
    let key = legless(world);
    signal(world, 0, key, "dial");
    for _ in 0..30 {
        assert_eq!(callee(world, 0, "INVITE", 486), "ACK");
        assert_eq!(world.advance(30 * SECOND), "INVITE");
        assert!(detail(world, key).legs.len() <= 3);
    }
    callee(world, 0, "INVITE", 486);
    let tag = format!("To-tag: {}\n", world.tag_of("c"));
    let late = request("INFO", "c", 3, "late", &tag);
    world.packet_from("192.0.2.77:5070", 0, late.bytes());
    assert_eq!(world.advance(SECOND), "481 INFO");
    world.remove(0);
    world.advance(5 * SECOND);
    let successor = owner(world);
    world.send(successor, "INVITE", "d", 1, "d", "");
    assert_eq!(world.advance(50 * MS), "503 INVITE");
    assert_eq!(world.advance(24 * SECOND), "INVITE");
}

#[test]
fn legless_limit_rejects_new_calls() {
    let world = &mut world_with(|quotas| quotas.legless_calls = 1);
    let key = legless(world);
    world.advance(60 * SECOND);
    world.send(0, "INVITE", "d", 1, "d", "");
    assert_eq!(world.advance(50 * MS), "503 INVITE");
    signal(world, 0, key, r#"{"hangup":{}}"#);
    world.send(0, "INVITE", "e", 1, "e", "");
    assert_eq!(world.advance(50 * MS), "180 INVITE");
}

#[test]
fn each_owner_builds_task_payload_from_state() {
    let world = &mut world_with(|_| {});
    let key = legless(world);
    signal(world, 0, key, "task huge");
    assert!(detail(world, key).record_bytes < 3_000);
    world.remove(0);
    world.advance(2 * SECOND);
    let runs = world.tasks.clone();
    let made = runs
        .iter()
        .map(|(_, run)| (run.task.name.as_str(), run.task.payload.len()));
    assert_eq!(Vec::from_iter(made), [("large", 60_000); 2]);
    world.task_done(&runs[1], Ok(runs[1].1.task.payload.clone()));
    let log = detail(world, key).app_state;
    assert_eq!(
        log,
        r#"["PeerBye", "Err(TooLarge)", "adopted", "Ok(60000)"]"#
    );
}

#[test]
fn signals_and_requests_wait_for_replication() {
    let world = &mut world_with(|_| {});
    let key = answered(world);
    world.freeze(1);
    world.freeze(2);
    let tag = world.tag_line();
    world.send(0, "INFO", "c", 2, "key", &tag);
    world.signal_call(0, key, "nothing");
    assert_eq!(
        (world.advance(20 * MS).as_str(), signal_result(world)),
        ("", None)
    );
    world.thaw(1, (0, 1), |_| {});
    world.thaw(2, (0, 1), |_| {});
    assert_eq!(world.advance(20 * MS), "200 INFO");
    assert_eq!(signal_result(world), Some(Ok(())));
    signal(world, 1, key, &"x".repeat(5 * 1_024));
    for (words, why) in [
        ("full", SignalRejection::Full),
        ("\0order", SignalRejection::Forbidden),
    ] {
        world.signal_call(1, key, words);
        world.advance(20 * MS);
        assert_eq!(signal_result(world), Some(Err(SignalError::Refused(why))));
    }
}
