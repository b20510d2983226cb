//! Queues serve their callers in order, give each agent one caller at a time, and survive the
//! failure of any node.

mod centre;
mod pacing;

use callring_apps::remote::agent_of;
use callring_proto::queues::AgentState::{
    Available, Paused, Ringing, Talking, Unreachable, WrappingUp,
};
use callring_proto::queues::{Login, QueueError, Request, Status};
use callring_testkit::Sent;
use serde_json::json;

use self::centre::{Centre, agent, queue};

fn set_login(centre: &mut Centre, name: &str, number: u16, login: Login) {
    let request = Request::SetLogin(queue(name), agent_of(&agent(number)).unwrap(), login);
    assert_eq!(centre.request(request), Ok(Status::Changed));
    centre.pass_ms(100);
}

fn with_agents(count: u16) -> Centre {
    let mut centre = Centre::new();
    for number in 1..=count {
        set_login(&mut centre, "support", number, Login::Available);
    }
    centre
}

#[test]
fn callers_are_served_by_priority_and_then_by_arrival() {
    let mut centre = Centre::new();
    centre.enqueue("a", 0, json!({}));
    centre.enqueue("b", 1, json!({}));
    centre.enqueue("c", 2, json!({"priority": 5}));
    centre.pass_ms(500);
    assert_eq!(centre.story("b"), ["queued 2", "queue_position 3"]);
    assert_eq!(centre.story("c"), ["queued 1"]);

    set_login(&mut centre, "support", 1, Login::Available);
    for caller in ["c", "a", "b"] {
        let invite = centre.expect_ring(1, caller);
        assert_eq!(centre.agent_states(), [Ringing]);
        centre.finish(&invite, 200);
        centre.pass_ms(1_000);
        assert_eq!(centre.agent_states(), [Talking]);
        assert!(centre.ringing().is_empty());
        centre.callee_hangs_up(&invite);
        assert!(centre.has_sent(caller, "BYE"));
    }

    let story = [
        "queued 1",
        "dequeued connected",
        "answered 200",
        "left agent",
        "left caller",
        "over",
    ];
    assert_eq!(centre.story("c"), story);
    assert!(centre.last_event("queue_position")["expected_wait_s"].is_u64());
    assert!(centre.last_event("over")["cdr"]["legs"][0]["queued_ms"].as_u64() > Some(2_000));
    assert_eq!(centre.show("support").queue.totals.connected, 3);
}

#[test]
fn positions_behind_the_front_are_updated_at_a_limited_rate() {
    let mut centre = Centre::new();
    centre.enqueue("first", 0, json!({}));
    for number in 0..80 {
        let commands = json!([{"enqueue": {"name": "support"}}]);
        centre.invite(&format!("c{number}"), number % 3, &commands);
    }
    centre.pass_ms(11_000);
    let positions = |centre: &Centre| {
        let events = centre.events.iter();
        let updates = events.filter(|event| event["event"] == "queue_position");
        let mut all = Vec::from_iter(updates.filter_map(|event| event["position"].as_u64()));
        all.sort_unstable();
        all
    };

    centre.hang_up("first");
    centre.pass_ms(300);
    let early = positions(&centre);
    assert!((32..=44).contains(&early.len()), "{early:?}");
    assert!(
        early.iter().copied().eq(1..=early.len() as u64),
        "{early:?}"
    );

    centre.pass_ms(1_500);
    assert!(positions(&centre).into_iter().eq(1..=80));
}

#[test]
fn longest_idle_agent_rings_and_a_miss_passes_the_caller_on() {
    let mut centre = with_agents(3);
    centre.enqueue("a", 0, json!({"ring_s": 2}));
    let first = centre.expect_ring(1, "a");
    centre.pass_ms(2_200);
    assert!(centre.has_sent(first.message.call_id(), "CANCEL"));

    let second = centre.expect_ring(2, "a");
    centre.finish(&second, 486);
    let third = centre.expect_ring(3, "a");
    centre.finish(&third, 200);
    assert_eq!(centre.agent_states(), [WrappingUp, WrappingUp, Talking]);
    assert_eq!(
        centre.story("a"),
        ["queued 1", "dequeued connected", "answered 200"]
    );

    centre.hang_up("a");
    centre.pass_ms(5_000);
    centre.enqueue("b", 1, json!({}));
    centre.expect_ring(1, "b");
}

#[test]
fn first_of_all_agents_to_answer_gets_the_caller() {
    let mut centre = with_agents(3);
    centre.enqueue("a", 0, json!({"strategy": "all"}));
    centre.enqueue("b", 1, json!({"strategy": "all"}));
    let invites = centre.ringing();
    assert_eq!(invites.len(), 3);

    centre.finish(&invites[1], 200);
    let cancelled = invites
        .iter()
        .map(|invite| centre.has_sent(invite.message.call_id(), "CANCEL"));
    assert_eq!(Vec::from_iter(cancelled), [true, false, true]);
    assert_eq!(centre.last_event("answered")["leg"], "agent");
    assert_eq!(centre.ringing().len(), 2);
}

#[test]
fn unknown_user_can_only_log_out() {
    let mut centre = Centre::new();
    for (login, expected) in [
        (Login::Available, Err(QueueError::UnknownUser)),
        (Login::Paused, Err(QueueError::UnknownUser)),
        (Login::LoggedOut, Ok(Status::Changed)),
    ] {
        let agent = agent_of("registered:220@example.com").unwrap();
        let request = Request::SetLogin(queue("support"), agent, login);
        assert_eq!(centre.request(request), expected);
    }
}

#[test]
fn agent_wraps_up_before_the_next_caller() {
    let mut centre = with_agents(1);
    centre.enqueue("a", 0, json!({"wrap_up_s": 3, "keep": true}));
    centre.enqueue("b", 1, json!({}));
    let invite = centre.expect_ring(1, "a");
    centre.finish(&invite, 200);
    centre.callee_hangs_up(&invite);
    assert!(!centre.has_sent("a", "BYE"));

    centre.pass_ms(2_500);
    assert_eq!(centre.agent_states(), [WrappingUp]);
    centre.pass_ms(500);
    centre.expect_ring(1, "b");
}

#[test]
fn agent_in_another_call_is_not_rung() {
    for logs_in_first in [true, false] {
        let mut centre = with_agents(u16::from(logs_in_first));
        centre.invite(
            "direct",
            1,
            &json!([{"dial": {"to": agent(1), "join": "caller"}}]),
        );
        centre.pass_ms(100);
        let direct = centre.expect_ring(1, "direct");
        centre.finish(&direct, 200);
        // The call hibernates meanwhile.
        centre.pass_ms(40_000);

        set_login(&mut centre, "support", 1, Login::Available);
        centre.enqueue("a", 0, json!({}));
        assert_eq!(centre.agent_states(), [Talking]);
        centre.callee_hangs_up(&direct);
        centre.expect_ring(1, "a");
    }
}

#[test]
fn agent_of_two_queues_gets_the_earliest_caller_of_either() {
    let mut centre = Centre::new();
    let agents = json!([agent(1)]);
    centre.enqueue("a", 0, json!({"agents": agents}));
    centre.enqueue("b", 1, json!({"agents": agents, "name": "sales"}));
    centre.enqueue("c", 2, json!({"agents": agents}));

    for caller in ["a", "b", "c"] {
        let invite = centre.expect_ring(1, caller);
        centre.finish(&invite, 200);
        centre.hang_up(caller);
    }
}

#[test]
fn caller_leaves_when_it_hangs_up_is_stopped_or_has_waited_too_long() {
    let mut centre = Centre::new();
    centre.enqueue("a", 0, json!({"agents": agent(1)}));
    centre.enqueue("b", 1, json!({}));
    centre.enqueue("c", 2, json!({"max_wait_s": 3}));
    centre.enqueue("d", 0, json!({"max": 3}));
    assert_eq!(centre.story("d"), ["dequeued full"]);

    let invite = centre.expect_ring(1, "a");
    centre.command("b", &json!([{"stop": {"what": "queue"}}]));
    assert_eq!(centre.story("b"), ["queued 2", "dequeued stopped"]);
    centre.pass_ms(3_000);
    assert_eq!(centre.story("c").last().unwrap(), "dequeued timeout");

    centre.hang_up("a");
    assert_eq!(
        centre.story("a"),
        ["queued 1", "dequeued left", "left caller", "over"]
    );
    assert!(centre.has_sent(invite.message.call_id(), "CANCEL"));
    let status = centre.show("support").queue;
    assert_eq!(
        (status.callers, status.totals.left, status.totals.refused),
        (0, 3, 1)
    );
    assert_eq!(centre.agent_states(), [Available]);
}

#[test]
fn caller_that_loses_its_agent_returns_to_the_front() {
    let mut centre = with_agents(1);
    centre.enqueue("a", 0, json!({}));
    centre.enqueue("b", 1, json!({"priority": 100}));
    let invite = centre.expect_ring(1, "a");
    centre.finish(&invite, 200);

    // The agent's phone has restarted, and no longer knows the dialog.
    centre.forgets = Some(invite.message.call_id().to_owned());
    centre.command(
        "a",
        &json!([{"request": {"method": "OPTIONS"}, "leg": "agent"}]),
    );
    centre.pass_ms(300);
    assert_eq!(centre.last_event("left")["cause"], "lost");
    assert_eq!(centre.story("a").last().unwrap(), "queued 1");
    assert_eq!(centre.agent_states(), [Unreachable]);

    set_login(&mut centre, "support", 2, Login::Available);
    centre.expect_ring(2, "a");
    assert!(!centre.has_sent("a", "BYE"));
}

#[test]
fn leg_that_dials_the_queue_gets_the_first_caller() {
    let mut centre = Centre::new();
    let take = json!([{"dial": {"to": "queue:support", "join": "caller", "ring_s": 2}}]);
    centre.invite("early", 0, &take);
    centre.pass_ms(2_200);
    assert_eq!(centre.last_event("failed")["status"], 408);

    centre.enqueue("a", 1, json!({}));
    centre.enqueue("b", 2, json!({}));
    centre.invite("taker", 0, &take);
    centre.pass_ms(500);
    assert_eq!(
        centre.story("a"),
        ["queued 1", "dequeued connected", "answered 200"]
    );
    assert_eq!(centre.story("b"), ["queued 2", "queue_position 1"]);
    let caller = centre.world.key_of("a").to_string();
    assert!(
        centre
            .events
            .iter()
            .any(|event| event["queued_call"] == caller)
    );

    centre.hang_up("taker");
    assert!(centre.has_sent("a", "BYE") && !centre.has_sent("b", "BYE"));
}

#[test]
fn caller_that_loses_its_taker_returns_to_the_front() {
    let mut centre = Centre::new();
    centre.enqueue("a", 0, json!({}));
    centre.enqueue("b", 1, json!({}));
    let take = json!([{"dial": {"to": "queue:support", "join": "caller"}}]);
    centre.invite("taker", 2, &take);
    centre.pass_ms(500);
    centre.enqueue("c", 2, json!({"priority": 100}));

    centre.forgets = Some("taker".to_owned());
    let probe = json!([{"request": {"method": "OPTIONS"}, "leg": "caller"}]);
    centre.command("taker", &probe);
    centre.pass_ms(300);
    assert!(!centre.has_sent("a", "BYE"));
    assert_eq!(centre.story("a")[3..], ["left agent", "queued 1"]);

    set_login(&mut centre, "support", 1, Login::Available);
    centre.expect_ring(1, "a");
}

/// Starts the call `a`, whose caller waits while its leg `desk` is with agent 1.
fn with_parked_caller() -> (Centre, Sent) {
    let mut centre = Centre::new();
    let park = json!([{"enqueue": {"name": "support"}}, {"dial": {"to": agent(1), "as": "desk"}}]);
    centre.invite("a", 0, &park);
    centre.pass_ms(150);
    let desk = centre.ringing().remove(0);
    centre.finish(&desk, 200);
    (centre, desk)
}

#[test]
fn leg_takes_a_caller_of_its_own_call() {
    for keep in ["callee", "desk"] {
        let (mut centre, desk) = with_parked_caller();
        centre.enqueue("b", 1, json!({}));
        let take = json!([{"dial": {"to": "queue:support", "join": "desk", "keep": keep}}]);
        centre.command("a", &take);
        centre.pass_ms(500);
        let key = centre.world.key_of("a").to_string();
        assert_eq!(centre.last_event("dequeued")["taker_call"], key);
        assert_eq!(centre.last_event("dequeued")["bridged"]["desk"], "caller");
        assert_eq!(centre.story("a").last().unwrap(), "dequeued connected");
        assert_eq!(centre.story("b"), ["queued 2", "queue_position 1"]);

        centre.hang_up("a");
        let is_hung_up = centre.has_sent(desk.message.call_id(), "BYE");
        assert_eq!(is_hung_up, keep != "desk");
    }
}

#[test]
fn dial_without_a_join_cannot_take_a_caller_of_its_own_call() {
    let (mut centre, _) = with_parked_caller();
    centre.command("a", &json!([{"dial": {"to": "queue:support"}}]));
    centre.pass_ms(300);
    assert_eq!(centre.story("a").last().unwrap(), "failed 482");
    assert_eq!(centre.show("support").queue.callers, 1);
}

#[test]
fn caller_that_dials_its_own_queue_takes_the_next_caller() {
    let mut centre = Centre::new();
    centre.enqueue("a", 0, json!({}));
    centre.enqueue("b", 1, json!({}));
    let take = json!([{"dial": {"to": "queue:support", "join": "caller"}}]);
    centre.command("a", &take);
    centre.pass_ms(500);

    let story = ["queued 1", "dequeued stopped", "answered 200"];
    assert_eq!(centre.story("a"), story);
    centre.hang_up("a");
    assert!(centre.has_sent("b", "BYE"));
}

#[test]
fn dead_phone_is_unreachable_from_its_ring_timeout() {
    let mut centre = with_agents(1);
    centre.enqueue("a", 0, json!({"ring_s": 2}));
    assert_eq!(centre.take_invites().len(), 1);
    assert_eq!(centre.agent_states(), [Ringing]);
    centre.pass_ms(2_200);
    assert_eq!(centre.agent_states(), [Unreachable]);

    centre.pass_ms(5_300);
    centre.expect_ring(1, "a");
}

#[test]
fn phone_that_has_not_responded_yet_gets_no_second_caller() {
    let mut centre = with_agents(1);
    centre.enqueue("a", 0, json!({}));
    centre.enqueue("b", 1, json!({}));
    let invite = centre.take_invites().remove(0);
    centre.hang_up("a");
    assert!(centre.take_invites().is_empty());

    centre.finish(&invite, 180);
    centre.expect_ring(1, "b");
}

#[test]
fn caller_is_connected_while_the_application_is_down() {
    let mut centre = with_agents(1);
    centre.enqueue("a", 0, json!({"ring_s": 1}));
    centre.is_app_down = true;
    centre.enqueue("b", 0, json!({}));
    centre.command("a", &json!([]));

    // More attempts fail than the call could hold legs or events.
    for _ in 0..100 {
        let invite = centre.expect_ring(1, "a");
        centre.finish(&invite, 486);
        centre.pass_ms(5_000);
    }
    let invite = centre.expect_ring(1, "a");
    centre.finish(&invite, 200);
    assert_eq!(centre.agent_states(), [Talking]);
    assert!(!centre.has_sent("a", "BYE"));
}

#[test]
fn places_conversations_and_logins_survive_each_node() {
    for node in 0..3 {
        let mut centre = with_agents(2);
        set_login(&mut centre, "support", 2, Login::Paused);
        let callers = ["a", "b", "c", "d", "e", "f"];
        for (index, caller) in callers.into_iter().enumerate() {
            centre.enqueue(caller, (node + index) % 3, json!({}));
        }
        let mut invite = centre.expect_ring(1, "a");
        centre.finish(&invite, 200);

        centre.world.crash(node);
        centre.pass_ms(4_000);
        assert!(centre.ringing().is_empty(), "node {node}");
        assert_eq!(centre.agent_states(), [Talking, Paused]);

        for caller in &callers[1..] {
            centre.callee_hangs_up(&invite);
            invite = centre.expect_ring(1, caller);
            centre.finish(&invite, 200);
        }
    }
}

#[test]
fn stored_queue_limits_its_callers_and_is_removed_only_when_empty() {
    let mut centre = with_agents(1);
    set_login(&mut centre, "support", 1, Login::LoggedOut);
    assert_eq!(
        centre.request(Request::Store(queue("support"), 1)),
        Ok(Status::Changed)
    );
    centre.enqueue("a", 0, json!({"agents": agent(1)}));
    centre.enqueue("b", 1, json!({}));
    assert_eq!(centre.story("b"), ["dequeued full"]);
    assert!(centre.ringing().is_empty());

    let remove = Request::Remove(queue("support"));
    assert_eq!(centre.request(remove.clone()), Err(QueueError::NotEmpty));
    centre.hang_up("a");
    assert_eq!(centre.request(remove.clone()), Ok(Status::Changed));
    assert_eq!(centre.request(remove), Err(QueueError::NoQueue));
}
