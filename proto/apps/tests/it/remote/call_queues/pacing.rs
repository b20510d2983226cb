//! Originated calls wait for a free channel and rate of their trunk.

use callring_proto::app::{OriginateError, PeerRules, Signal};
use callring_proto::base::ids::CallId;
use callring_proto::io::{CallFilter, ControlRequest, ControlResponse};
use callring_proto::queues::limits::BACKLOG_MAX;
use callring_proto::shard::originate_once;
use callring_testkit::{Sent, sealer};
use serde_json::{Value, json};

use super::centre::{Centre, TRUNK};

fn with_channels(max_calls: u32) -> Centre {
    Centre::with_trunk(PeerRules {
        max_calls: Some(max_calls),
        ..PeerRules::default()
    })
}

fn request(number: usize, mut body: Value) -> ControlRequest {
    if body["to"].is_null() {
        body["to"] = format!("sip:{number}@{TRUNK}").into();
    }
    originate_once(
        &sealer(),
        "menu",
        &number.to_string(),
        body.to_string().into(),
    )
}

fn originate(centre: &mut Centre, number: usize, body: Value) -> Result<CallId, OriginateError> {
    match centre.control(request(number, body)) {
        ControlResponse::OriginatedOnce(result) => result.map(|(key, _)| key),
        other => panic!("{other:?}"),
    }
}

fn numbers(invites: &[Sent]) -> Vec<usize> {
    let number = |invite: &Sent| {
        invite
            .message
            .request_uri()
            .split([':', '@'])
            .nth(1)?
            .parse()
            .ok()
    };
    let mut numbers = Vec::from_iter(invites.iter().filter_map(number));
    numbers.sort_unstable();
    numbers
}

/// Answers the calls that ring, and returns them.
fn answer(centre: &mut Centre) -> Vec<Sent> {
    let invites = centre.ringing();
    for invite in &invites {
        centre.respond(invite, 200);
    }
    centre.pass_ms(100);
    invites
}

#[test]
fn calls_start_in_order_and_leave_channels_free_across_a_failure() {
    for node in 0..3 {
        let mut centre = with_channels(5);
        for number in 0..10 {
            originate(&mut centre, number, json!({})).unwrap();
        }
        centre.pass_ms(200);
        let mut running = answer(&mut centre);
        assert_eq!(numbers(&running), [0, 1, 2, 3]);

        centre.world.crash(node);
        centre.pass_ms(4_000);
        assert!(centre.ringing().is_empty());

        for number in 4..10 {
            centre.callee_hangs_up(&running.remove(0));
            centre.pass_ms(600);
            let started = answer(&mut centre);
            assert_eq!(numbers(&started), [number], "node {node}");
            running.extend(started);
        }
        assert!(centre.events.iter().all(|event| event["event"] != "failed"));
    }
}

#[test]
fn calls_keep_to_the_rate() {
    let mut centre = Centre::with_trunk(PeerRules {
        max_cps: Some(3),
        ..PeerRules::default()
    });
    for number in 0..7 {
        originate(&mut centre, number, json!({})).unwrap();
    }
    for expected in [&[0, 1, 2][..], &[3, 4, 5], &[6]] {
        centre.pass_ms(300);
        assert_eq!(numbers(&answer(&mut centre)), expected);
        centre.pass_ms(800);
    }
}

#[test]
fn waiting_call_is_listed_with_its_numbers_and_its_trunk() {
    let mut centre = with_channels(1);
    originate(&mut centre, 0, json!({})).unwrap();
    let key = originate(&mut centre, 1, json!({"from": "sip:100@example.com"})).unwrap();
    centre.pass_ms(200);
    answer(&mut centre);

    // The call is active at first, and then hibernates.
    for wait_ms in [0, 100_000] {
        centre.pass_ms(wait_ms);
        let filter = CallFilter {
            limit: 10,
            peer: Some("trunk".to_owned()),
            from: Some("sip:100@".to_owned()),
            to: Some(format!("sip:1@{TRUNK}")),
            ..CallFilter::default()
        };
        let mut keys = Vec::new();
        for node in 0..3 {
            match centre
                .world
                .control(node, ControlRequest::Calls(filter.clone().into()))
            {
                ControlResponse::Calls(calls) => keys.extend(calls.iter().map(|call| call.key)),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(keys, [key]);
    }
}

#[test]
fn waiting_call_is_cancelled_expires_or_takes_another_trunk() {
    let mut centre = with_channels(1);
    originate(&mut centre, 0, json!({})).unwrap();
    let cancelled = originate(&mut centre, 1, json!({})).unwrap();
    originate(&mut centre, 2, json!({"wait_s": 2})).unwrap();
    let targets = json!([format!("sip:3@{TRUNK}"), "sip:33@192.0.2.60"]);
    originate(&mut centre, 3, json!({"to": targets})).unwrap();
    originate(&mut centre, 4, json!({})).unwrap();
    centre.pass_ms(200);
    let running = answer(&mut centre);
    assert_eq!(numbers(&running), [0, 33]);

    let hang_up = std::str::from_utf8(Signal::HANG_UP).unwrap();
    centre.world.signal_call(0, cancelled, hang_up);
    // The last call waits for longer than `legless_s`.
    centre.pass_ms(700_000);
    assert_eq!(centre.last_event("failed")["status"], 503);
    assert_eq!(
        centre.last_event("over")["cdr"]["legs"][0]["queued_ms"],
        2_000
    );

    let first = running
        .iter()
        .find(|invite| invite.to.ip().to_string() == TRUNK);
    centre.callee_hangs_up(first.unwrap());
    centre.pass_ms(600);
    assert_eq!(numbers(&centre.ringing()), [4]);
}

#[test]
#[ignore = "slow: it starts 5,000 calls"]
fn full_backlog_refuses_further_calls() {
    let mut centre = with_channels(1);
    for number in 0..=BACKLOG_MAX {
        centre.world.ask(number % 3, request(number, json!({})));
        if number % 50 == 0 {
            centre.pass_ms(10);
        }
    }
    centre.pass_ms(500);
    let refusal = originate(&mut centre, BACKLOG_MAX + 1, json!({}));
    assert_eq!(refusal, Err(OriginateError::Backlog("trunk".to_owned())));

    let first = centre.ringing().remove(0);
    centre.finish(&first, 486);
    centre.pass_ms(700);
    originate(&mut centre, BACKLOG_MAX + 1, json!({})).unwrap();
}
