//! Originated calls: the INVITE waits for replication, any node can continue the call, and a
//! rejected request leaves no state. The test plays the callee.

use callring_proto::base::ids::CallId;
use callring_proto::cluster::policy::{AlonePolicy, Replication};
use callring_proto::io::{ControlRequest, ControlResponse, Input};
use callring_proto::sip::{Message, Method};
use callring_testkit::{ANSWER, MS, Request, SECOND, World, sealer};

const CALLEE: &str = "sip:b@192.0.2.20:5080";

/// Asks a node to originate a call.
pub(super) fn originate(world: &mut World, node: usize, order: &str) {
    let order = order.to_owned().into();
    world.ask(node, ControlRequest::Originate { order });
}

/// Takes the response to an originate request.
pub(super) fn originated(world: &mut World) -> Option<Result<CallId, String>> {
    world.answers.pop_front().map(|answer| match answer {
        ControlResponse::Originated(begun) => begun.map_err(|why| why.to_string()),
        other => panic!("{other:?}"),
    })
}

/// An originated call that is ringing, with its INVITE.
fn ringing() -> (World, CallId, Message) {
    let mut world = World::new(3);
    originate(&mut world, 0, CALLEE);
    assert_eq!(world.advance(20 * MS), "INVITE");
    let key = originated(&mut world)
        .expect("an originate result")
        .expect("begun");
    let invite = world.sent[0].message.clone();
    callee(&mut world, 0, &invite, 180);
    (world, key, invite)
}

fn callee(world: &mut World, node: usize, to: &Message, status: u16) -> String {
    let extra = "To-tag: b\nContact: <sip:b@192.0.2.20:5090>\n";
    let body = if status == 200 { ANSWER } else { "" };
    world.respond(node, to, status, extra, body);
    world.advance(50 * MS)
}

fn callee_hangs_up(world: &mut World, node: usize, invite: &Message) -> String {
    let bye = Request::from_callee("192.0.2.20:5090", invite, "BYE", 1);
    world.datagram(node, bye.contact(""));
    world.advance(50 * MS)
}

#[test]
fn originate_waits_for_replication() {
    let mut world = World::new(3);
    world.freeze(1);
    world.freeze(2);
    originate(&mut world, 0, CALLEE);
    assert_eq!(world.advance(20 * MS), "", "not replicated yet");
    assert_eq!(originated(&mut world), None);
    world.thaw(1, (0, 1), |_| {});
    world.thaw(2, (0, 1), |_| {});
    assert_eq!(world.advance(20 * MS), "INVITE");
    let key = originated(&mut world).expect("answered").expect("begun");
    let invite = &world.sent[0].message;
    assert_eq!(invite.request_uri(), CALLEE);
    assert_eq!(invite.header_named("To"), Some("<sip:b@192.0.2.20:5080>"));
    assert!(invite.body().starts_with(b"v=0"));
    let tag = invite.from_tag().expect("our tag");
    let located = sealer().open_tag(invite.call_id().as_bytes(), tag);
    assert_eq!(located.expect("it is ours").call, key);
}

#[test]
fn lost_replication_reports_unknown_outcome() {
    let small = |input: &Input| !matches!(input, Input::Frame { bytes, .. } if bytes.len() > 200);
    let mut world = World::new(3);
    originate(&mut world, 0, CALLEE);
    for _ in 0..120 {
        world.freeze(1);
        world.freeze(2);
        assert_eq!(world.advance(50 * MS), "");
        world.thaw(1, (0, 1), |waiting| waiting.retain(small));
        world.thaw(2, (0, 1), |waiting| waiting.retain(small));
    }
    let error = originated(&mut world)
        .expect("an answer")
        .expect_err("not sure");
    assert!(error.contains("may still start"), "{error}");
}

#[test]
fn originated_call_continues_at_any_node() {
    for dies in ["never", "ringing", "answered"] {
        let (mut world, key, invite) = ringing();
        if dies == "ringing" {
            world.kill(0);
            world.advance(4 * SECOND);
        }
        let node = usize::from(dies == "ringing");
        let output = callee(&mut world, node, &invite, 200);
        assert!(output.contains("ACK"), "{dies}: {output}");
        if dies == "answered" {
            world.kill(0);
            world.advance(4 * SECOND);
        }
        world.signal_call(1, key, "INFO");
        let output = world.advance(2 * SECOND);
        // A successor cannot know whether the recorded ACK was sent.
        let req = output.trim_start_matches("ACK, ");
        assert!(req.starts_with("INFO"), "{dies}: {output}");
        let info = world.latest("INFO").message;
        assert_eq!((info.to_tag(), info.method()), (Some("b"), &Method::Info));
        callee(&mut world, 2, &info, 200);
        assert_eq!(callee_hangs_up(&mut world, 2, &invite), "200 BYE", "{dies}");
        world.assert_conforms();
        world.assert_no_state();
    }
}

#[test]
fn rejected_originated_call_leaves_no_state() {
    let (mut world, _, invite) = ringing();
    assert_eq!(callee(&mut world, 0, &invite, 486), "ACK");
    world.assert_no_state();
}

#[test]
fn rejection_is_acknowledged_only_when_a_successor_would_know_of_it() {
    let (mut world, _, invite) = ringing();
    world.cut_off(&[0]);
    for _ in 0..2 {
        let sent = callee(&mut world, 0, &invite, 486);
        assert!(!sent.contains("ACK"), "{sent}");
    }

    world.kill(0);
    callee(&mut world, 1, &invite, 486);
    world.advance(SECOND);
    assert_eq!(world.latest("ACK").message.call_id(), invite.call_id());
    assert_eq!(world.total(|summary| summary.calls_owned), 0);
}

#[test]
fn invalid_originate_is_rejected() {
    let rejected = |world: &mut World, order: &str, why: &str| {
        originate(world, 0, order);
        let error = originated(world).expect("at once").expect_err("refused");
        assert!(error.contains(why), "{error}");
        world.assert_no_state();
    };
    let mut world = World::new(3);
    for (order, why) in [
        ("nobody", "what is nobody?"),
        ("sip:b@example.com;transport=tcp", "is not supported"),
        ("sip:b@[2001:db8::1]", "no SIP listener can reach"),
        ("panic", "panicked"),
    ] {
        rejected(&mut world, order, why);
    }
    world.set_draining(0, true);
    rejected(&mut world, CALLEE, "takes no calls");

    let alone = Replication {
        alone: AlonePolicy::Refuse,
        ..Replication::default()
    };
    let mut world = World::with_policy(1, &alone);
    originate(&mut world, 0, CALLEE);
    let error = originated(&mut world)
        .expect("at once")
        .expect_err("refused");
    assert!(error.contains("no other member"), "{error}");
}
