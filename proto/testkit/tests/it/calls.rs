//! Correct applications pass with the owner killed at every step.

use std::time::Duration;

use callring_proto::app::{
    App, BoxError, Call, Dial, EndedBy, Event, InDialogRequest, Method, OriginateError, Reason,
    Reply, Signal,
};
use callring_proto::cluster::policy::{ReplicateFrom, Replication};
use callring_proto::sip::sdp::Media;
use callring_testkit::testing::{Cluster, Endpoint, Invite, Setup, kill_owner_at_every_step};

use crate::apps::{Handler, URI, answer, bridge, digits};
use crate::assert_has;

const HOLD: &str = "v=0\r\no=phone 1 9 IN IP4 192.0.2.9\r\ns=-\r\nc=IN IP4 192.0.2.9\r\nt=0 0\r\n\
                    m=audio 4000 RTP/AVP 0\r\na=sendonly\r\n";

fn connect(cluster: &Cluster) -> (Endpoint, Endpoint) {
    let caller = cluster.call(URI);
    let callee = cluster.expect_call();
    callee.ring();
    caller.expect_response(180);
    callee.answer();
    caller.expect_response(200);
    (caller, callee)
}

#[test]
fn state_survives_a_kill_at_every_step() {
    let steps = kill_owner_at_every_step(digits, |cluster| {
        let caller = cluster.call(URI);
        caller.expect_response(200);
        caller.dtmf('1');
        assert_eq!(caller.reinvite(HOLD).status(), Some(200));
        caller.dtmf('2');
        assert_eq!(cluster.state::<u32>(&caller), 2);

        caller.hang_up();
        assert_eq!(cluster.expect_cdr(&caller).outcome.reason, Reason::Hangup);
    });

    let expected = [
        "before `dtmf` at proto/testkit/tests/it/calls.rs:",
        "has received INVITE sip:service@example.com",
        "has received INFO (CSeq 2) and changed the call without having replicated it",
        "has stored a replica of the call",
        "has sent 200 BYE",
    ];
    assert_has(&steps.join("\n"), &expected);
}

#[test]
fn call_survives_repeated_kills() {
    let cluster = Cluster::start(digits);
    let caller = cluster.call(URI);
    caller.expect_response(200);

    for count in 1..=10 {
        cluster.kill_owner(&caller);
        caller.dtmf('1');
        assert_eq!(cluster.state::<u32>(&caller), count);
    }

    caller.hang_up();
    assert!(cluster.expect_cdr(&caller).takeovers >= 10);
}

#[test]
fn invite_has_the_given_fields() {
    let cluster = Cluster::start(|| {
        Handler::<()>(|call, event| {
            if let Event::Request { id, message, .. } = event {
                let reply = Reply::new(603).body("text/plain", message.bytes().clone());
                call.respond(id, reply);
            }
        })
    });
    let invite = Invite::new(URI)
        .from("sip:alice@example.org")
        .to("sip:desk@example.com")
        .source("198.51.100.7:5070".parse().unwrap())
        .header("X-Account", "7")
        .sdp(HOLD);
    let caller = cluster.call(invite);

    let echo = caller.expect_response(603).body_bytes();
    assert_has(&String::from_utf8_lossy(&echo), &["X-Account: 7", HOLD]);

    let leg = cluster.expect_cdr(&caller).incoming.unwrap();
    assert_eq!(leg.from, "sip:alice@example.org");
    assert_eq!(leg.to, "sip:desk@example.com");
    assert_eq!(leg.address.unwrap().to_string(), "198.51.100.7:5070");
}

#[test]
fn bridged_call_survives_a_kill_at_every_step() {
    kill_owner_at_every_step(bridge, |cluster| {
        let (caller, callee) = connect(cluster);
        assert_eq!(caller.dtmf('7').status(), Some(200));
        assert_eq!(callee.expect_request(Method::Info).digit(), Some('7'));
        assert_eq!(caller.reinvite(HOLD).status(), Some(200));

        callee.hang_up();
        caller.expect_hang_up();
        assert_eq!(
            cluster.expect_cdr(&callee).outcome.ended_by,
            EndedBy::Callee
        );
    });
}

#[test]
fn cancel_survives_a_kill_at_every_step() {
    kill_owner_at_every_step(bridge, |cluster| {
        let caller = cluster.call(URI);
        let callee = cluster.expect_call();
        callee.ring();
        caller.cancel();
        assert_eq!(*callee.expect_hang_up().method(), Method::Cancel);
        assert_eq!(cluster.expect_cdr(&caller).status, 487);
    });
}

#[test]
fn next_target_is_dialled_after_a_rejection_or_silence() {
    for rejects in [true, false] {
        kill_owner_at_every_step(bridge, |cluster| {
            let caller = cluster.call(Invite::new(URI).without_sdp());
            let first = cluster.expect_call();
            if rejects {
                first.reject(503);
            }

            let second = cluster.expect_call();
            assert_eq!(second.invite().request_uri(), "sip:second@192.0.2.20");
            second.answer();
            caller.expect_response(200);
            assert!(caller.is_connected() && !first.is_connected());
        });
    }
}

#[test]
fn endpoints_accept_session_refreshes_for_hours() {
    let cluster = Cluster::start(bridge);
    let (caller, callee) = connect(&cluster);
    cluster.advance(Duration::from_hours(2));

    for endpoint in [&caller, &callee] {
        endpoint.expect_request(Method::Update);
        assert!(endpoint.is_connected());
        assert_eq!(endpoint.duration().as_secs(), 2 * 3_600);
    }
}

/// Rings for two seconds, and then answers.
fn slow_answer() -> Handler<()> {
    Handler(|call, event| match event {
        Event::Request { id, .. } => {
            call.respond(id, Reply::new(180));
            call.set_timer(1, Duration::from_secs(2));
        }
        Event::Timer(_) => answer(call),
        _ => {}
    })
}

#[test]
fn ringing_call_is_killed_only_where_the_policy_protects_it() {
    let scenario = |cluster: &Cluster| {
        let caller = cluster.call(URI);
        caller.expect_response(180);
        caller.expect_response(200);
    };
    let early = Setup::new(slow_answer).replication(Replication {
        when: ReplicateFrom::Early,
        ..Replication::default()
    });

    let kills_while_ringing = |setup: Setup| {
        let steps = kill_owner_at_every_step(setup, scenario);
        steps
            .iter()
            .any(|step| step.starts_with("before `expect_response`"))
    };
    assert!(!kills_while_ringing(Setup::new(slow_answer)));
    assert!(kills_while_ringing(early));
}

#[test]
fn ringing_call_without_a_replica_is_lost_with_its_owner() {
    let cluster = Cluster::start(slow_answer);
    let caller = cluster.call(URI);
    caller.expect_response(180);
    cluster.kill_owner(&caller);
    caller.expect_response(500);
}

/// Calls the target in the order, and forwards each new signal in a MESSAGE.
struct Notifier;

impl App for Notifier {
    type State = Vec<u8>;

    fn name(&self) -> &'static str {
        "notifier"
    }

    fn begin(&self, order: &[u8]) -> Result<(Dial, Vec<u8>), BoxError> {
        let dial = Dial::new(std::str::from_utf8(order)?, "<sip:notifier@example.com>");
        Ok((dial.offer(Media::silent().offer()), Vec::new()))
    }

    fn on_event(&self, call: &mut Call<'_, Vec<u8>>, event: Event) {
        match event {
            Event::Signal(text) if text != *call.state => {
                *call.state = text.to_vec();
                call.request(
                    Method::Message,
                    Vec::new(),
                    Some(("text/plain".into(), text)),
                );
            }
            Event::Request { id, message, .. } => {
                let subject = message.header_named("Subject").unwrap_or_default();
                call.respond(id, Reply::new(202).header("Subject", subject));
            }
            _ => {}
        }
    }
}

#[test]
fn originate_and_signal_survive_a_kill_at_every_step() {
    kill_owner_at_every_step(
        || Notifier,
        |cluster| {
            let key = cluster.originate("sip:bob@192.0.2.20").unwrap();
            let callee = cluster.expect_call();
            callee.answer();
            assert_eq!(callee.key(), key);

            cluster.signal(key, "hello").unwrap();
            assert_eq!(callee.expect_request(Method::Message).body(), b"hello");

            let reply = callee.send(InDialogRequest {
                method: Method::Message,
                headers: vec![("Subject".to_owned(), "thanks".to_owned())],
                body: None,
            });
            assert_eq!(reply.response().header_named("Subject"), Some("thanks"));

            cluster.signal(key, Signal::HANG_UP).unwrap();
            callee.expect_hang_up();
        },
    );
}

#[test]
fn rejected_originate_request_returns_its_error() {
    let result = Cluster::start(|| Notifier).originate(&b"\xff"[..]);
    assert!(matches!(result, Err(OriginateError::Rejected(_))));
}
