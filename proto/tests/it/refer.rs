//! REFER and its implicit subscription (RFC 3515, RFC 6665), including across takeovers. The test
//! plays the UA.

use callring_proto::sip::{HeaderName, Message};
use callring_testkit::{MS, SECOND, World};

/// A call on a three-node cluster, established at node 0.
fn call() -> World {
    let mut world = World::new(3);
    world.establish("");
    world
}

fn send(world: &mut World, node: usize, method: &str, cseq: u32, extra: &str) -> String {
    let extra = format!("{}{extra}", world.tag_line());
    world.send(node, method, "c", cseq, &format!("r{cseq}"), &extra);
    world.advance(100 * MS)
}

/// Responds to all NOTIFYs with `status` and returns the latest.
fn notified(world: &mut World, node: usize, status: u16) -> Message {
    let notifies = world.sent.iter().filter(|sent| sent.label() == "NOTIFY");
    let notifies: Vec<Message> = notifies.map(|sent| sent.message.clone()).collect();
    for notify in &notifies {
        world.respond(node, notify, status, "", "");
    }
    notifies.last().expect("a NOTIFY").clone()
}

fn state(notify: &Message) -> &str {
    notify
        .header(HeaderName::SubscriptionState)
        .unwrap_or_default()
}

const REFER_TO: &str = "Refer-To: <sip:c@192.0.2.7>\n";

// The owner dies between the first NOTIFY and the last.
#[test]
fn refer_outcome_is_notified_across_takeover() {
    let mut world = call();
    let output = send(&mut world, 0, "REFER", 2, REFER_TO);
    assert_eq!(output, "202 REFER, NOTIFY, NOTIFY");
    let ringing = notified(&mut world, 0, 200);
    assert_eq!(ringing.header(HeaderName::Event), Some("refer;id=2"));
    assert!(
        state(&ringing).starts_with("active;expires=1"),
        "{ringing:?}"
    );
    let kind = ringing.content_type().unwrap_or_default();
    assert!(kind.starts_with("message/sipfrag"));
    let mut lines: Vec<Message> = world.sent.iter().map(|sent| sent.message.clone()).collect();
    lines.retain(|message| message.is_request() && message.method().as_str() == "NOTIFY");
    let mut bodies: Vec<&[u8]> = lines.iter().map(Message::body).collect();
    bodies.sort_unstable();
    assert_eq!(
        bodies,
        [&b"SIP/2.0 100 Trying\r\n"[..], b"SIP/2.0 180 Ringing\r\n"]
    );
    world.advance(SECOND);
    world.crash(0);
    world.advance(SECOND);
    let successor = world.owners()[0];
    world.signal(successor, "done 2 SIP/2.0 200 OK");
    assert_eq!(world.advance(100 * MS), "NOTIFY");
    let last = notified(&mut world, successor, 200);
    assert_eq!(last.body(), b"SIP/2.0 200 OK\r\n");
    assert_eq!(state(&last), "terminated;reason=noresource");
    // The subscription has ended: no more NOTIFYs, and it cannot be refreshed.
    world.signal(successor, "done 2 SIP/2.0 200 OK");
    assert_eq!(world.advance(SECOND * 200), "");
    let output = send(&mut world, successor, "SUBSCRIBE", 3, "Event: refer;id=2\n");
    assert_eq!(output, "481 SUBSCRIBE");
    world.assert_conforms();
}

// One subscription expires across a takeover. Another is refreshed and ended by SUBSCRIBE.
#[test]
fn subscription_expires_or_is_unsubscribed() {
    let mut world = call();
    send(&mut world, 0, "REFER", 2, REFER_TO);
    notified(&mut world, 0, 200);
    world.advance(SECOND * 100);
    world.crash(0);
    assert_eq!(world.advance(SECOND * 79), "");
    assert_eq!(world.advance(SECOND * 2), "NOTIFY, NOTIFY");
    let last = notified(&mut world, 1, 200);
    assert_eq!(state(&last), "terminated;reason=timeout");
    let node = world.owners()[0];
    let sent = send(&mut world, node, "REFER", 3, REFER_TO);
    assert_eq!(sent, "202 REFER, NOTIFY, NOTIFY");
    notified(&mut world, node, 200);
    let extra = "Event: refer;id=3\nExpires: 60\n";
    let sent = send(&mut world, node, "SUBSCRIBE", 4, extra);
    assert_eq!(sent, "200 SUBSCRIBE, NOTIFY");
    assert!(state(&notified(&mut world, node, 200)).starts_with("active;expires="));
    let extra = "Event: refer;id=3\nExpires: 0\n";
    let sent = send(&mut world, node, "SUBSCRIBE", 5, extra);
    assert_eq!(sent, "200 SUBSCRIBE, NOTIFY");
    assert_eq!(
        state(&notified(&mut world, node, 200)),
        "terminated;reason=timeout"
    );
}

// Covers a subscriber that responds 481, `Refer-Sub: false`, and requests for unknown
// subscriptions.
#[test]
fn failed_subscription_does_not_end_call() {
    let mut world = call();
    send(&mut world, 0, "REFER", 2, REFER_TO);
    notified(&mut world, 0, 481);
    let sent = world.advance(SECOND * 200);
    assert_eq!(sent, "", "it is over, the call is not");
    let none = format!("{REFER_TO}Refer-Sub: false\n");
    assert_eq!(send(&mut world, 0, "REFER", 3, &none), "202 REFER");
    for (cseq, method, extra, answer) in [
        (4, "REFER", "", "400 REFER"),
        (5, "SUBSCRIBE", "Event: presence\n", "489 SUBSCRIBE"),
        (6, "SUBSCRIBE", "Event: refer;id=9\n", "481 SUBSCRIBE"),
        (7, "NOTIFY", "Event: dialog\n", "489 NOTIFY"),
        (8, "NOTIFY", "Event: refer\n", "481 NOTIFY"),
        (9, "BYE", "", "200 BYE"),
    ] {
        assert_eq!(send(&mut world, 0, method, cseq, extra), answer);
    }
}

// The application sends a REFER, and the UA reports its progress.
#[test]
fn notify_for_our_refer_reaches_application() {
    let mut world = call();
    world.signal(0, "REFER");
    assert_eq!(world.advance(100 * MS), "REFER");
    let refer = world.last().clone();
    let event = format!("Event: refer;id={}\n", refer.cseq_number());
    let early = format!("{event}Subscription-State: active;expires=60\n");
    let sent = send(&mut world, 0, "NOTIFY", 2, &early);
    assert_eq!(sent, "200 NOTIFY", "before the 202");
    world.respond(0, &refer, 202, "", "");
    world.advance(100 * MS);
    let last = format!("{event}Subscription-State: terminated;reason=noresource\n");
    assert_eq!(send(&mut world, 0, "NOTIFY", 3, &last), "200 NOTIFY");
    assert_eq!(send(&mut world, 0, "NOTIFY", 4, &last), "481 NOTIFY");
}

// linphone rejects a NOTIFY during a re-INVITE, but must still get the outcome.
#[test]
fn notify_is_retried_after_491() {
    let mut world = call();
    send(&mut world, 0, "REFER", 2, REFER_TO);
    notified(&mut world, 0, 491);
    assert_eq!(world.advance(100 * MS), "");
    world.signal(0, "done 2 SIP/2.0 200 OK");
    assert_eq!(world.advance(SECOND), "NOTIFY", "the latest state only");
    let last = notified(&mut world, 0, 491);
    assert_eq!(last.body(), b"SIP/2.0 200 OK\r\n");
    assert_eq!(world.advance(1_100 * MS), "NOTIFY");
    let again = notified(&mut world, 0, 200);
    assert_eq!(again.body(), last.body());
    assert_eq!(state(&again), "terminated;reason=noresource");
    assert_ne!(again.cseq_number(), last.cseq_number());
    assert_eq!(world.advance(SECOND * 200), "");
    // Retries are limited.
    send(&mut world, 0, "REFER", 3, REFER_TO);
    let mut times = 0;
    while times < 30 {
        notified(&mut world, 0, 491);
        match world.advance(1_100 * MS).as_str() {
            "" => break,
            _ => times += 1,
        }
    }
    assert!((5..20).contains(&times), "{times}");
}

// The call ends and its owner dies while the transfer target rings.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn subscription_outlives_bye_and_owner() {
    for owner_dies in [false, true] {
        let mut world = call();
        world.signal(0, "REFER");
        assert_eq!(world.advance(100 * MS), "REFER");
        world.respond(0, &world.last().clone(), 202, "", "");
        assert_eq!(send(&mut world, 1, "BYE", 2, ""), "200 BYE");
        if owner_dies {
            world.crash(0);
        }
        assert_eq!(world.advance(SECOND * 20), "");
        let active = "Event: refer\nSubscription-State: active\n";
        assert_eq!(send(&mut world, 1, "NOTIFY", 3, active), "200 NOTIFY");
        assert_eq!(send(&mut world, 1, "INFO", 4, ""), "481 INFO");
        assert_eq!(world.advance(SECOND * 100), "");
        let last = "Event: refer\nSubscription-State: terminated\n";
        assert_eq!(send(&mut world, 2, "NOTIFY", 5, last), "200 NOTIFY");
        assert_eq!(send(&mut world, 2, "NOTIFY", 6, last), "481 NOTIFY");
        assert_eq!(world.advance(SECOND * 100), "");
        world.assert_no_state();
    }
}
