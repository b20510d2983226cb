//! New requests wait until the shard has time, and are shed if that takes too long (SIP.md S3.10).

use callring_proto::shard::Pace;

use super::*;

const PHONE: &str = "198.51.100.7:5070";

fn busy_world() -> World {
    let mut world = world(1, |_| {});
    world.shards_mut(0)[0].set_pace(Pace::Queue);
    world
}

fn invite(world: &mut World, from: &str, name: &str, headers: &str) {
    send(world, (from, 0), request("INVITE", name, 1, name, headers));
}

/// Acts as a runtime that needs 10 ms for a request, and serves one if `has_time`.
fn turn(world: &mut World, has_time: bool) {
    let now = world.now;
    let shard = &mut world.shards_mut(0)[0];
    while shard.shed_overdue_request(now) {}
    if has_time {
        shard.serve_queued_request(now);
    }
    world.drain(0);
    world.advance(10 * MS);
}

fn serve_all(world: &mut World) {
    while world.shards(0)[0].has_queued_requests() {
        turn(world, true);
    }
}

#[test]
fn dialogs_and_pings_overtake_queued_requests() {
    let mut world = world(1, |_| {});
    assert!(try_call(&mut world, (CARRIER, 0), "before"));
    world.shards_mut(0)[0].set_pace(Pace::Queue);

    for method in ["INVITE", "SUBSCRIBE", "MESSAGE"] {
        let new = request(method, method, 1, method, "");
        assert_eq!(exchange(&mut world, (CARRIER, 0), new), "");
    }
    let ping = request("OPTIONS", "ping", 1, "ping", "");
    assert_eq!(exchange(&mut world, (CARRIER, 0), ping), "200 OPTIONS");
    hang_up(&mut world, (CARRIER, 0), "before");
}

#[test]
fn only_the_source_that_exceeds_its_share_is_shed() {
    for (heavy, light) in [(ATTACKER, PHONE), (CARRIER, PHONE), (ATTACKER, CARRIER)] {
        let mut world = busy_world();
        let rejected_by_app = "X-Turned-Away: 486\n";
        for round in 0..200 {
            for nth in 0..3 {
                invite(
                    &mut world,
                    heavy,
                    &format!("h{round}-{nth}"),
                    rejected_by_app,
                );
            }
            if round % 10 == 0 {
                invite(&mut world, light, &format!("l{round}"), rejected_by_app);
            }
            turn(&mut world, true);
        }
        serve_all(&mut world);

        assert_eq!(count_responses(&world, light, 486), 20);
        let [served, shed] = [486, 503].map(|status| count_responses(&world, heavy, status));
        assert!(served >= 170 && served + shed == 600, "{served} {shed}");
    }
}

#[test]
fn rush_of_calls_is_reported_and_does_not_get_its_source_banned() {
    let mut world = busy_world();
    for round in 0..500 {
        for nth in 0..5 {
            invite(&mut world, PHONE, &format!("r{round}-{nth}"), "");
        }
        turn(&mut world, round % 10 == 0);
    }
    serve_all(&mut world);
    assert!(count_responses(&world, PHONE, 503) > 2_000);
    assert_eq!(world.summary(0).overloaded, 1);

    world.shards_mut(0)[0].set_pace(Pace::Unlimited);
    world.advance(40 * SECOND);
    assert_eq!(world.summary(0).overloaded, 0);
    assert!(try_call(&mut world, (PHONE, 0), "after"));
}

#[test]
fn emergency_call_is_not_shed_with_the_other_calls_of_its_source() {
    let mut world = busy_world();
    invite(&mut world, CARRIER, "ordinary", "");
    invite(&mut world, CARRIER, "urgent", "Priority: emergency\n");
    for _ in 0..100 {
        turn(&mut world, false);
    }
    turn(&mut world, true);

    let responses = [200, 503].map(|status| count_responses(&world, CARRIER, status));
    assert_eq!(responses, [1, 1]);
    assert!(!world.tag_of("urgent").is_empty());
}

#[test]
fn queued_invite_absorbs_its_retransmission_and_keeps_its_cancel() {
    let mut world = busy_world();
    for _ in 0..2 {
        invite(&mut world, CALLER, "call", "X-Ring: 1\n");
    }
    let cancel = request("CANCEL", "call", 1, "call", "");
    assert_eq!(exchange(&mut world, (CALLER, 0), cancel), "");

    turn(&mut world, true);
    assert!(!world.shards(0)[0].has_queued_requests());
    assert_eq!(count_responses(&world, CALLER, 487), 1);
}

#[test]
fn short_stall_sheds_no_request_and_long_stall_drops_it() {
    for (stall, answered) in [(SECOND, 1), (3 * SECOND, 0)] {
        let mut world = busy_world();
        invite(&mut world, CALLER, "call", "");
        world.advance(stall);
        serve_all(&mut world);

        let responses = [200, 503].map(|status| count_responses(&world, CALLER, status));
        assert_eq!(responses, [answered, 0]);
    }
}

#[test]
fn shard_that_cannot_read_its_input_drops_only_new_requests_of_the_busiest_source() {
    let mut world = world(1, |_| {});
    assert!(try_call(&mut world, (CARRIER, 0), "before"));
    world.shards_mut(0)[0].set_behind(true);
    for nth in 0..100 {
        invite(&mut world, CARRIER, &format!("excess{nth}"), "");
    }
    assert_eq!(world.advance(MS), "");

    invite(&mut world, CARRIER, "urgent", "Priority: emergency\n");
    assert_eq!(world.advance(MS), "200 INVITE");
    assert!(try_call(&mut world, (PHONE, 0), "light"));
    hang_up(&mut world, (CARRIER, 0), "before");

    world.shards_mut(0)[0].set_behind(false);
    assert!(try_call(&mut world, (CARRIER, 0), "after"));
}

#[test]
fn throttled_source_can_make_an_emergency_call() {
    let mut world = world(1, |_| {});
    world.input(0, Input::Overloaded(true));
    assert!(!try_call(&mut world, (PHONE, 0), "ordinary"));

    invite(&mut world, PHONE, "urgent", "Priority: emergency\n");
    assert_eq!(world.advance(MS), "200 INVITE");
}
