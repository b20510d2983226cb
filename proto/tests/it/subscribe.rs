//! Standalone subscriptions keep their state, CSeq order and expiry, whichever nodes receive their
//! messages and whichever node dies (RFC 6665 4.2). The test plays the subscriber.

use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::shard::Scope;
use callring_proto::sip::{HeaderName, Message};
use callring_testkit::{MS, Request, SECOND, World, assert_has, replication, request};

const PRESENCE: &str = "Event: presence;id=7\nAccept: text/plain\n";

fn first(branch: &str, expires: &str) -> Request {
    let extra = format!("{PRESENCE}{expires}");
    request("SUBSCRIBE", "s", 1, branch, &extra)
}

/// A subscription at node 0 whose first NOTIFY has been accepted.
fn subscribed(nodes: usize, expires: &str) -> World {
    begun(World::with_copies(nodes, 2), expires)
}

fn begun(mut world: World, expires: &str) -> World {
    world.datagram(0, first("s", expires));
    assert_eq!(world.advance(100 * MS), "200 SUBSCRIBE, NOTIFY");
    respond(&mut world, 0, 200);
    world.advance(100 * MS);
    world
}

fn send(world: &mut World, node: usize, method: &str, cseq: u32, extra: &str) -> String {
    let extra = world.tag_line() + extra;
    world.send(node, method, "s", cseq, &format!("r{cseq}"), &extra);
    // The response leaves from the ingress and the NOTIFY from the owner, so either may be first
    // (RFC 6665 4.1.2.2).
    let sent = world.advance(100 * MS);
    let mut lines: Vec<&str> = sent.split(", ").collect();
    lines.sort_unstable();
    lines.join(", ")
}

fn notifies(world: &World) -> Vec<Message> {
    let sent = world.sent.iter().filter(|sent| sent.label() == "NOTIFY");
    sent.map(|sent| sent.message.clone()).collect()
}

/// Responds to the latest NOTIFY via `node` and returns that NOTIFY.
fn respond(world: &mut World, node: usize, status: u16) -> Message {
    let newest = notifies(world).pop().expect("a NOTIFY");
    world.respond(node, &newest, status, "", "");
    newest
}

fn field(message: &Message, name: HeaderName) -> &str {
    message.header(name).unwrap_or_default()
}

fn state(notify: &Message) -> &str {
    field(notify, HeaderName::SubscriptionState)
}

/// Kills the owner and declares it down.
fn lose_owner(world: &mut World) {
    let owner = world.owners()[0];
    world.crash(owner);
}

// Each owner sends one NOTIFY, with different state.
#[test]
fn successor_notifies_in_the_same_dialog() {
    let mut world = subscribed(3, "Expires: 600\n");
    let accepted = world.latest("200 SUBSCRIBE").message;
    assert_eq!(field(&accepted, HeaderName::Expires), "600");
    assert!(field(&accepted, HeaderName::Contact).starts_with("<sip:"));
    let before = notifies(&world).pop().expect("the first");
    assert_eq!(field(&before, HeaderName::Event), "presence;id=7");
    assert_eq!(state(&before), "active;expires=600");
    assert_eq!(before.body(), b"open");
    assert!(field(&before, HeaderName::Contact).starts_with("<sip:"));
    lose_owner(&mut world);
    assert_eq!(world.advance(SECOND), "", "a takeover sends nothing");
    let successor = world.owners()[0];
    world.signal(successor, "say closed");
    assert_eq!(world.advance(100 * MS), "NOTIFY");
    let after = respond(&mut world, successor, 200);
    assert_eq!(after.body(), b"closed");
    assert_eq!(state(&after), "active;expires=598");
    for name in [
        HeaderName::From,
        HeaderName::To,
        HeaderName::CallId,
        HeaderName::Event,
    ] {
        assert_eq!(field(&after, name), field(&before, name), "{name:?}");
    }
    assert_eq!(after.request_uri(), before.request_uri());
    assert!(after.cseq_number() > before.cseq_number());
    assert_eq!(world.advance(40 * SECOND), "", "answered");
    world.assert_conforms();
}

// The subscriber's remote target dies with its node, so the successor sends one NOTIFY with its own
// Contact.
#[test]
fn s1_2_successor_refreshes_target_with_notify() {
    let policy = replication(2, ReplicateFrom::Confirmed);
    let scoped = World::cluster(3, Scope::Node, &policy, |_, _| {});
    let mut world = begun(scoped, "Expires: 600\n");
    let before = notifies(&world).pop().expect("the first");
    lose_owner(&mut world);
    assert_eq!(world.advance(400 * MS), "NOTIFY");
    let successor = world.owners()[0];
    let after = respond(&mut world, successor, 200);
    let contact = |message: &Message| field(message, HeaderName::Contact).to_owned();
    assert_ne!(contact(&after), contact(&before));
    assert_eq!(after.body(), b"open");
    assert_eq!(world.advance(40 * SECOND), "");
    world.assert_conforms();
}

#[test]
fn a_subscription_is_renewed_and_ended_at_any_node() {
    let mut world = subscribed(3, "Expires: 60\n");
    for (cseq, node) in [(2, 1), (3, 2)] {
        world.advance(50 * SECOND);
        let extra = format!("{PRESENCE}Expires: 60\n");
        let sent = send(&mut world, node, "SUBSCRIBE", cseq, &extra);
        assert_eq!(sent, "200 SUBSCRIBE, NOTIFY");
        assert_eq!(state(&respond(&mut world, node, 200)), "active;expires=60");
        world.advance(100 * MS);
    }
    lose_owner(&mut world);
    world.advance(SECOND);
    let node = world.owners()[0];
    let extra = format!("{PRESENCE}Expires: 0\n");
    let sent = send(&mut world, node, "SUBSCRIBE", 4, &extra);
    assert_eq!(sent, "200 SUBSCRIBE, NOTIFY");
    let last = respond(&mut world, node, 200);
    assert_eq!(state(&last), "terminated;reason=timeout");
    assert_eq!(last.body(), b"open");
    assert_eq!(world.advance(SECOND), "");
    let sent = send(&mut world, node, "SUBSCRIBE", 5, PRESENCE);
    assert_eq!(sent, "481 SUBSCRIBE", "it is over");
    world.advance(40 * SECOND);
    assert_eq!(world.owners(), [0; 0], "nothing is left");
    world.assert_conforms();
}

// The owner dies halfway through the subscription.
#[test]
fn unrefreshed_subscription_expires_once_and_on_time() {
    let mut world = subscribed(3, "Expires: 60\n");
    world.advance(30 * SECOND);
    lose_owner(&mut world);
    assert_eq!(world.advance(29 * SECOND), "");
    assert_eq!(world.advance(1_200 * MS), "NOTIFY");
    let owner = world.owners()[0];
    let last = respond(&mut world, owner, 200);
    assert_eq!(state(&last), "terminated;reason=timeout");
    assert_eq!(world.advance(100 * SECOND), "");
    assert_eq!(world.owners(), [0; 0]);
    world.assert_conforms();
}

#[test]
fn copies_of_one_subscribe_at_three_nodes_are_one_subscription() {
    for shift in 0..3 {
        let mut world = World::with_copies(3, 2);
        for step in 0..3 {
            world.datagram((shift + step) % 3, first("s", ""));
        }
        let sent = world.advance(SECOND);
        assert_has(&sent, &["200 SUBSCRIBE", "NOTIFY"]);
        assert_eq!(world.owners().len(), 1, "one owner");
        let mut tags: Vec<String> = notifies(&world)
            .iter()
            .map(|message| message.from_tag().unwrap_or_default().to_owned())
            .collect();
        tags.dedup();
        assert_eq!(tags.len(), 1, "{tags:?}");
        world.assert_conforms();
    }
}

// The owner dies shortly after the SUBSCRIBE, which the subscriber retransmits to another node.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn an_owner_may_die_at_any_step() {
    for at in 0..40 {
        let what = format!("killed after {at} quarters of a ms");
        let mut world = World::with_copies(3, 2);
        world.datagram(0, first("s", "Expires: 300\n"));
        world.advance(at * MS / 4);
        world.kill(0);
        world.datagram(1, first("s", "Expires: 300\n"));
        world.advance(500 * MS);
        world.declare_down(0);
        for _ in 0..6 {
            world.datagram(1, first("s", "Expires: 300\n"));
            world.advance(SECOND);
            if !notifies(&world).is_empty() {
                respond(&mut world, 1, 200);
            }
        }
        world.advance(SECOND);
        assert_eq!(world.owners().len(), 1, "{what}");
        let successor = world.owners()[0];
        world.signal(successor, "say closed");
        assert_eq!(world.advance(100 * MS), "NOTIFY", "{what}");
        assert_eq!(respond(&mut world, successor, 200).body(), b"closed");
        assert_eq!(world.advance(40 * SECOND), "");
        assert_eq!(world.violations(), [""; 0], "{what}");
    }
}

#[test]
fn invalid_subscribe_is_rejected() {
    let mut world = World::with_copies(2, 2);
    let refused = |world: &mut World, text: Request| {
        world.datagram(0, &text);
        world.advance(100 * MS)
    };
    let other = request("SUBSCRIBE", "o", 1, "o", "Event: dialog\n");
    assert_eq!(refused(&mut world, other), "489 SUBSCRIBE");
    let allowed = world.last().clone();
    assert_eq!(
        allowed.header_named("Allow-Events"),
        Some("refer, presence")
    );
    let nothing = request("SUBSCRIBE", "n", 1, "n", "");
    assert_eq!(refused(&mut world, nothing), "489 SUBSCRIBE");
    let nowhere = first("w", "").contact("");
    assert_eq!(refused(&mut world, nowhere), "400 SUBSCRIBE");
    let sent = refused(&mut world, first("r", "X-Refuse: 403\n"));
    assert_eq!(sent, "403 SUBSCRIBE");
    assert_eq!(world.advance(40 * SECOND), "");
    assert_eq!(world.owners(), [0; 0]);
}

#[test]
fn unanswered_subscribe_leaves_no_state() {
    let mut world = World::with_copies(3, 2);
    world.datagram(0, first("s", "X-Slow: yes\n"));
    assert_eq!(world.advance(100 * SECOND), "");
    assert_eq!(world.owners(), [0; 0]);
}

#[test]
fn notify_481_ends_subscription() {
    let mut world = subscribed(3, "");
    let owner = world.owners()[0];
    world.signal(owner, "say closed");
    assert_eq!(world.advance(100 * MS), "NOTIFY");
    respond(&mut world, 0, 481);
    assert_eq!(world.advance(100 * MS), "");
    let sent = send(&mut world, 0, "SUBSCRIBE", 2, PRESENCE);
    assert_eq!(sent, "481 SUBSCRIBE");
    world.advance(100 * SECOND);
    assert_eq!(world.owners(), [0; 0]);
}

#[test]
fn subscription_dialog_rejects_other_usages() {
    let mut world = subscribed(3, "");
    for (cseq, method, extra, expected) in [
        (2, "BYE", "", "405 BYE"),
        (3, "INVITE", "", "405 INVITE"),
        (4, "SUBSCRIBE", "Event: presence\n", "481 SUBSCRIBE"),
        (5, "SUBSCRIBE", "Event: dialog\n", "489 SUBSCRIBE"),
        (6, "OPTIONS", "", "200 OPTIONS"),
        (7, "SUBSCRIBE", PRESENCE, "200 SUBSCRIBE, NOTIFY"),
    ] {
        assert_eq!(send(&mut world, 1, method, cseq, extra), expected);
    }
}

#[test]
fn fetch_gets_one_notify() {
    let mut world = World::with_copies(3, 2);
    world.datagram(0, first("s", "Expires: 0\n"));
    assert_eq!(world.advance(100 * MS), "200 SUBSCRIBE, NOTIFY");
    let only = respond(&mut world, 0, 200);
    assert_eq!(state(&only), "terminated;reason=timeout");
    assert_eq!(only.body(), b"open");
    assert_eq!(world.advance(100 * SECOND), "");
    assert_eq!(world.owners(), [0; 0]);
}

// Three changes occur while a NOTIFY is in flight, and then the application ends the subscription.
#[test]
fn changes_during_notify_are_coalesced() {
    let mut world = subscribed(3, "");
    let owner = world.owners()[0];
    for state in ["say one", "say two", "say three"] {
        world.signal(owner, state);
    }
    assert_eq!(world.advance(100 * MS), "NOTIFY");
    assert_eq!(respond(&mut world, 0, 200).body(), b"one");
    assert_eq!(world.advance(100 * MS), "NOTIFY");
    assert_eq!(respond(&mut world, 0, 200).body(), b"three");
    world.signal(owner, "end");
    assert_eq!(world.advance(100 * MS), "NOTIFY");
    let last = respond(&mut world, 0, 200);
    assert_eq!(state(&last), "terminated;reason=noresource");
    assert_eq!(world.advance(100 * SECOND), "");
    assert_eq!(world.owners(), [0; 0]);
    world.assert_conforms();
}
