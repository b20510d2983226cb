//! A call to a host name tries each server in turn and never becomes two calls, even across a
//! takeover (RFC 3263 4.3). The test plays the caller, three servers and DNS.

use callring_proto::base::flow::Transport;
use callring_proto::base::rng::from_seed;
use callring_proto::base::time::Instant;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::shard::Scope;
use callring_proto::sip::leg::{Dial, Leg};
use callring_proto::sip::resolve::{Resolver, SupportedTransports};
use callring_proto::sip::{Message, Uri};
use callring_testkit::{MS, SECOND, Sent, World, Zone, assert_has, response, udp_flow};

use super::originate::{originate, originated};

const ZONE: &str = "\
_sip._udp.trunk.example SRV 10 0 5081 one.example
_sip._udp.trunk.example SRV 20 0 5082 two.example
_sip._udp.trunk.example SRV 30 0 5083 three.example
one.example A 192.0.2.21
two.example A 192.0.2.22
three.example A 192.0.2.23
slow.example lost";

fn world(scope: Scope, extra: &str) -> World {
    let mut world = World::with_scope(scope, ReplicateFrom::Early);
    world.zone = Zone::new(ZONE);
    world.send(0, "INVITE", "a", 1, "i", extra);
    world
}

/// A call whose INVITE has just been sent to the first server.
fn dialled(scope: Scope, extra: &str) -> World {
    let extra = format!("X-Dial: sip:b@trunk.example\n{extra}");
    let mut world = world(scope, &extra);
    assert_eq!(sent_in(&mut world, 20), "INVITE to one");
    world
}

/// Advances `span` ms and lists the messages sent to the servers and the caller.
fn sent_in(world: &mut World, span: u32) -> String {
    let before = world.sent.len();
    sent_since(world, before, span)
}

/// Like `sent_in`, but lists messages from index `before`.
fn sent_since(world: &mut World, before: usize, span: u32) -> String {
    world.advance(MS * span);
    let lines = world.sent[before..].iter().map(|sent| {
        let who = match sent.to.port() {
            5081 => "one",
            5082 => "two",
            5083 => "three",
            _ => "caller",
        };
        format!("{} to {who}", sent.label())
    });
    lines.collect::<Vec<_>>().join(", ")
}

/// Our latest request of this method to the server at `port`.
fn last_request(world: &World, port: u16, method: &str) -> Message {
    let fits = |sent: &&Sent| sent.to.port() == port && sent.label() == method;
    let found = world.sent.iter().rfind(fits);
    found.expect("the message was sent").message.clone()
}

/// Delivers a server's response to `node`.
fn respond(world: &mut World, node: usize, port: u16, method: &str, status: u16) -> String {
    let to = last_request(world, port, method);
    let (before, from) = (world.sent.len(), format!("192.0.2.20:{port}"));
    let extra = format!("To-tag: t{port}\nContact: <sip:b@{from}>\n");
    let has_answer = status == 200 && !to.body().is_empty();
    let body = if has_answer { "v=0\r\n" } else { "" };
    world.packet_from(&from, node, response(&to, status, &extra, body));
    sent_since(world, before, 50)
}

/// Checks that no more messages are sent, no state remains and no rule was violated.
fn assert_no_state(world: &mut World) {
    world.assert_no_state();
    world.assert_conforms();
}

/// Hangs up from the caller's side and checks that the call ends cleanly.
fn assert_clean_hangup(world: &mut World, node: usize, port: u16) {
    let tag = format!("To-tag: {}\n", world.tag_of("a"));
    let before = world.sent.len();
    world.send(node, "ACK", "a", 1, "k", &tag);
    world.send(node, "BYE", "a", 2, "b", &tag);
    let sent = sent_since(world, before, 50);
    assert_has(&sent, &["BYE to ", "200 BYE to caller"]);
    respond(world, node, port, "BYE", 200);
    assert_no_state(world);
}

#[test]
fn invite_goes_to_first_srv_target() {
    let mut world = dialled(Scope::Cluster, "");
    let invite = last_request(&world, 5081, "INVITE");
    assert_eq!(invite.request_uri(), "sip:b@trunk.example");
    let sent = respond(&mut world, 0, 5081, "INVITE", 180);
    assert_eq!(sent, "180 INVITE to caller");
    let sent = respond(&mut world, 0, 5081, "INVITE", 200);
    assert_eq!(sent, "ACK to one, 200 INVITE to caller");
    assert_clean_hangup(&mut world, 0, 5081);
}

// The second INVITE differs only in its branch, so a UA behind both servers can detect the
// duplicate.
#[test]
fn fails_over_after_503() {
    let mut world = dialled(Scope::Cluster, "");
    let first = last_request(&world, 5081, "INVITE");
    respond(&mut world, 0, 5081, "INVITE", 180);
    let sent = respond(&mut world, 0, 5081, "INVITE", 503);
    assert_eq!(sent, "ACK to one, INVITE to two");
    let second = last_request(&world, 5082, "INVITE");
    assert_ne!(first.branch(), second.branch());
    for name in ["From", "To", "Call-ID", "CSeq", "Contact"] {
        assert_eq!(first.header_named(name), second.header_named(name));
    }
    // The first server retransmits its 503, and one of its forks answers.
    assert_eq!(respond(&mut world, 0, 5081, "INVITE", 503), "ACK to one");
    let sent = respond(&mut world, 0, 5081, "INVITE", 200);
    assert_eq!(sent, "ACK to one, BYE to one");
    respond(&mut world, 0, 5081, "BYE", 200);
    let sent = respond(&mut world, 0, 5082, "INVITE", 200);
    assert_eq!(sent, "ACK to two, 200 INVITE to caller");
    assert_clean_hangup(&mut world, 0, 5082);
}

#[test]
fn silent_server_is_skipped_and_its_late_dialog_ended() {
    let mut world = dialled(Scope::Cluster, "");
    let sent = sent_in(&mut world, 3_970);
    assert_eq!(
        sent,
        "100 INVITE to caller, INVITE to one, INVITE to one, INVITE to one"
    );
    assert_eq!(sent_in(&mut world, 30), "INVITE to two");
    // The first server rings late and is cancelled. The second one rings too.
    assert_eq!(respond(&mut world, 0, 5081, "INVITE", 180), "CANCEL to one");
    let cancel = last_request(&world, 5081, "CANCEL");
    assert_eq!(
        cancel.branch(),
        last_request(&world, 5081, "INVITE").branch()
    );
    let sent = respond(&mut world, 0, 5082, "INVITE", 180);
    assert_eq!(sent, "180 INVITE to caller");
    // A 200 from the first server crosses the CANCEL.
    let sent = respond(&mut world, 0, 5081, "INVITE", 200);
    assert_eq!(sent, "ACK to one, BYE to one");
    respond(&mut world, 0, 5081, "BYE", 200);
    let sent = respond(&mut world, 0, 5082, "INVITE", 200);
    assert_eq!(sent, "ACK to two, 200 INVITE to caller");
    // The late responses have come from another address, so the first server is still probed.
    world.advance(SECOND * 5);
    respond(&mut world, 0, 5081, "OPTIONS", 200);
    assert_clean_hangup(&mut world, 0, 5082);
}

#[test]
fn caller_gets_last_servers_response() {
    let mut world = dialled(Scope::Cluster, "");
    respond(&mut world, 0, 5081, "INVITE", 503);
    respond(&mut world, 0, 5082, "INVITE", 503);
    let sent = respond(&mut world, 0, 5083, "INVITE", 503);
    assert_eq!(sent, "ACK to three, 503 INVITE to caller");
    world.ack(0, "a", "i");
    assert_no_state(&mut world);
}

#[test]
fn rejection_causes_no_failover() {
    let mut world = dialled(Scope::Cluster, "");
    let sent = respond(&mut world, 0, 5081, "INVITE", 486);
    assert_eq!(sent, "ACK to one, 486 INVITE to caller");
}

#[test]
fn cancel_does_not_wait_for_dns() {
    let mut world = world(Scope::Cluster, "X-Dial: sip:b@slow.example\n");
    assert_eq!(sent_in(&mut world, 500), "100 INVITE to caller");
    world.send(0, "CANCEL", "a", 1, "i", "");
    let sent = sent_in(&mut world, 50);
    assert_eq!(sent, "200 CANCEL to caller, 487 INVITE to caller");
    world.ack(0, "a", "i");
    assert_no_state(&mut world);
}

#[test]
fn unresolvable_host_ends_leg() {
    for host in ["slow.example", "nobody.example"] {
        let mut world = world(Scope::Cluster, &format!("X-Dial: sip:b@{host}\n"));
        let sent = sent_in(&mut world, 8_000);
        assert!(sent.ends_with("480 INVITE to caller"), "{host}: {sent}");
        assert!(!sent.contains("INVITE to one"), "{host}: {sent}");
    }
}

// The owner dies while DNS is unresponsive. DNS then responds to the successor.
#[test]
fn successor_repeats_pending_lookup() {
    for scope in [Scope::Cluster, Scope::Node] {
        let mut world = world(scope, "X-Dial: sip:b@slow.example\n");
        sent_in(&mut world, 300);
        world.kill(0);
        world.zone = Zone::new(
            "slow.example A 192.0.2.21\n_sip._udp.slow.example SRV 1 1 5081 slow.example",
        );
        world.send(1, "INVITE", "a", 1, "i", "X-Dial: sip:b@slow.example\n");
        let sent = sent_in(&mut world, 4_000);
        assert!(sent.contains("INVITE to one"), "{scope:?}: {sent}");
        let sent = respond(&mut world, 1, 5081, "INVITE", 200);
        assert!(sent.contains("200 INVITE to caller"), "{scope:?}: {sent}");
    }
}

// The owner dies while the second server rings. Its address survives, so the successor waits for
// the response and then continues with the third.
#[test]
fn successor_keeps_target_order() {
    let mut world = dialled(Scope::Cluster, "");
    respond(&mut world, 0, 5081, "INVITE", 503);
    respond(&mut world, 0, 5082, "INVITE", 180);
    world.kill(0);
    sent_in(&mut world, 4_000);
    let sent = respond(&mut world, 1, 5082, "INVITE", 503);
    assert_eq!(sent, "ACK to two, INVITE to three");
    let sent = respond(&mut world, 1, 5083, "INVITE", 200);
    assert!(sent.contains("ACK to three") && sent.contains("200 INVITE to caller"));
    assert_clean_hangup(&mut world, 1, 5083);
}

// The owner's address dies with it, so the successor cancels and redials the same server.
#[test]
fn redial_uses_the_same_server() {
    let mut world = dialled(Scope::Node, "X-Again: yes\n");
    respond(&mut world, 0, 5081, "INVITE", 503);
    respond(&mut world, 0, 5082, "INVITE", 180);
    world.kill(0);
    world.zone = Zone::new("");
    let again = "X-Dial: sip:b@trunk.example\nX-Again: yes\n";
    world.send(1, "INVITE", "a", 1, "i", again);
    let sent = sent_in(&mut world, 4_000);
    assert_has(&sent, &["CANCEL to two", "INVITE to two"]);
    assert!(!sent.contains("to one"), "{sent}");
    let sent = respond(&mut world, 1, 5082, "INVITE", 503);
    assert_eq!(sent, "ACK to two, INVITE to three");
}

#[test]
fn originate_resolves_host_name() {
    let mut world = World::new(3);
    world.zone = Zone::new(ZONE);
    originate(&mut world, 0, "sip:b@trunk.example");
    assert_eq!(sent_in(&mut world, 50), "INVITE to one");
    assert!(originated(&mut world).expect("an originate result").is_ok());
    respond(&mut world, 0, 5081, "INVITE", 503);
    assert_eq!(respond(&mut world, 0, 5082, "INVITE", 200), "ACK to two");
    world.advance(SECOND);
    assert_eq!(world.summary(0).calls_owned, 1);
}

// Compares the target set in a record with its golden file.
#[test]
fn target_set_matches_golden_file() {
    let mut resolver = Resolver::new(from_seed([1; 32]));
    let (uri, supported) = (Uri::parse("sip:trunk.example").unwrap(), udp_only());
    resolver.begin(&uri, &supported, Instant::START);
    while let Some(query) = resolver.poll_question() {
        let reply = Zone::new(ZONE).reply(&query).expect("a DNS reply");
        resolver.on_reply(&query, reply, Instant::START);
    }
    let (_, found) = resolver.poll_end().expect("a lookup result");
    let flow = udp_flow("192.0.2.9:5060");
    let dial = Dial::new("sip:b@trunk.example", "<sip:a@192.0.2.9>").offer("v=0\r\n");
    let mut leg = Leg::outgoing_unresolved(&dial, ["c", "t"], &flow).expect("a target");
    leg.set_targets(found.expect("three servers").target_set());
    let made = postcard::to_vec(&leg.dial_snapshot()).expect("writing to a Vec cannot fail");
    let text: String = made.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(text, include_str!("../golden/course.txt").trim_end());
}

fn udp_only() -> SupportedTransports {
    SupportedTransports {
        transports: vec![Transport::Udp],
        ipv4: true,
        ipv6: false,
    }
}
