//! Outbound TCP and TLS connections: a failed connection does not fail the call while another
//! target exists (FLOWS.md F6).
//!
//! The application bridges two legs. The test plays the caller, the peer, DNS and the runtime that
//! opens connections.

mod challenges;
mod connection_reset;
mod identity;
mod outbound_proxy;
mod registered_server;
mod retry_after;
mod trunk;
mod udp_max;

use callring_proto::base::flow::{Flow, Transport};
use callring_proto::base::tls_failure::TlsFailure;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::cluster::view::{Metadata, Role};
use callring_proto::io::{FlowEnd, Input};
use callring_proto::shard::Scope;
use callring_proto::sip::{Message, Method};
use callring_testkit::{MS, SECOND, UaConnection, World, Zone, address, replication, request};

const ZONE: &str = "\
_sip._tcp.trunk.example SRV 10 0 5081 one.example
_sip._tcp.trunk.example SRV 20 0 5082 two.example
one.example A 192.0.2.21
two.example A 192.0.2.22
_sip._udp.pair.example SRV 10 0 5070 caller.example
_sip._udp.pair.example SRV 10 0 5070 two.example
caller.example A 192.0.2.9
tls.example A 192.0.2.23
callee.example A 192.0.2.20";

/// Three nodes that also listen on TCP and TLS.
pub(super) fn world() -> World {
    with_listeners(|index, meta| {
        let host = address(index).replace(":5060", "");
        meta.sip.push(format!("tcp://{host}:5060").into());
        meta.sip.push(format!("tls://n{index}.example:5061").into());
    })
}

fn with_listeners(change: impl Fn(usize, &mut Metadata)) -> World {
    let policy = replication(3, ReplicateFrom::Early);
    let mut world = World::cluster(3, Scope::Cluster, &policy, change);
    world.zone = Zone::new(ZONE);
    world
}

/// Places a call at node 0, which dials `target`.
pub(super) fn call(world: &mut World, target: &str) -> Vec<String> {
    let extra = format!("X-Dial: {target}\n");
    let before = world.sent.len();
    world.send(0, "INVITE", "a", 1, "i", &extra);
    sent_since(world, before, 20)
}

/// Advances `span` ms and lists the messages from index `before`, with destination and transport.
pub(super) fn sent_since(world: &mut World, before: usize, span: u32) -> Vec<String> {
    world.advance(MS * span);
    let lines = world.sent[before..].iter().map(|sent| {
        let by = sent.conn.as_ref().map_or(Transport::Udp, Flow::transport);
        format!("{} to {} by {}", sent.label(), sent.to, by.uri_name())
    });
    lines.collect()
}

/// Our latest request of this method, with its node and connection.
pub(super) fn last_request(world: &World, method: &Method) -> (Message, usize, Flow) {
    let sent = world.latest(method.as_str());
    (sent.message, sent.node, sent.conn.expect("a connection"))
}

/// Responds to that request on the same connection, and returns what the nodes send.
pub(super) fn respond(world: &mut World, method: &Method, status: u16) -> Vec<String> {
    let (before, sent) = (world.sent.len(), world.latest(method.as_str()));
    assert!(sent.conn.is_some(), "sent on a connection");
    let extra = format!("To-tag: peer\nContact: <sip:b@{};transport=tcp>", sent.to);
    let body = if status == 200 { "v=0\r\n" } else { "" };
    world.respond_on_flow(&sent, status, &extra, body);
    sent_since(world, before, 50)
}

/// Ends that request's connection, and returns what the nodes send within `span` ms.
pub(super) fn end_flow(
    world: &mut World,
    method: &Method,
    cause: FlowEnd,
    span: u32,
) -> Vec<String> {
    let (_, node, flow) = last_request(world, method);
    let before = world.sent.len();
    world.input(node, Input::ConnectionClosed { flow, cause });
    sent_since(world, before, span)
}

/// Sends the caller's ACK and BYE, and returns what the nodes send.
pub(super) fn caller_hangs_up(world: &mut World) -> Vec<String> {
    let before = world.sent.len();
    let tag = world.ack(0, "a", "k");
    world.send(0, "BYE", "a", 2, "b", &tag);
    sent_since(world, before, 50)
}

const TO_CALLER: &str = "to 192.0.2.9:5070 by udp";

#[test]
fn a_peer_is_called_over_tcp() {
    let mut world = world();
    let to = "to 192.0.2.20:5070 by tcp";
    let sent = call(&mut world, "sip:b@192.0.2.20:5070;transport=tcp");
    assert_eq!(sent, [format!("INVITE {to}")]);
    let (invite, ..) = last_request(&world, &Method::Invite);
    let field = |name: &str| {
        invite
            .header_named(name)
            .expect("the header exists")
            .to_owned()
    };
    assert!(field("Via").starts_with("SIP/2.0/TCP 192.0.2.100:5060;"));
    assert_eq!(field("Contact"), "<sip:192.0.2.100:5060;transport=tcp>");
    let sent = respond(&mut world, &Method::Invite, 200);
    assert_eq!(
        sent,
        [format!("200 INVITE {TO_CALLER}"), format!("ACK {to}")]
    );

    let sent = caller_hangs_up(&mut world);
    assert!(sent.contains(&format!("BYE {to}")), "{sent:?}");
    respond(&mut world, &Method::Bye, 200);
    assert_eq!(world.advance(100 * SECOND), "", "nothing is sent twice");
    assert!(world.owners().is_empty());
}

#[test]
fn server_is_avoided_after_an_attempt_to_connect_has_timed_out() {
    let mut world = world();
    call(&mut world, "sip:b@trunk.example;transport=tcp");
    world.advance(SECOND * 3);
    end_flow(&mut world, &Method::Invite, FlowEnd::ConnectFailed, 20);
    respond(&mut world, &Method::Invite, 180);

    let before = world.sent.len();
    let extra = "X-Dial: sip:b@trunk.example;transport=tcp\n";
    world.send(0, "INVITE", "second", 1, "j", extra);
    let sent = sent_since(&mut world, before, 20);
    assert_eq!(sent, ["INVITE to 192.0.2.22:5082 by tcp"]);

    world.advance(SECOND * 5);
    let (_, _, flow) = last_request(&world, &Method::Options);
    assert_eq!(flow.remote.port(), 5081);
}

#[test]
fn failed_handshake_is_the_reason_only_for_its_own_target() {
    let refused = FlowEnd::TlsFailed(TlsFailure::Alert(48));
    for (causes, reason) in [
        ([FlowEnd::ConnectFailed, refused], "tls_failed"),
        ([refused, FlowEnd::ConnectFailed], "unreachable"),
    ] {
        let mut world = trunk::cluster(&["sip:b@trunk.example;transport=tcp"], |_| {});
        world.zone = Zone::new(ZONE);
        trunk::dial(&mut world, 0, "a");
        for cause in causes {
            end_flow(&mut world, &Method::Invite, cause, 20);
        }
        world.advance(SECOND * 40);
        assert_eq!(world.ended[0].outcome.reason.code(), reason);
    }
}

#[test]
fn connect_failure_fails_over_at_once() {
    let mut world = world();
    let sent = call(&mut world, "sip:b@trunk.example;transport=tcp");
    assert_eq!(sent, ["INVITE to 192.0.2.21:5081 by tcp"]);
    let sent = end_flow(&mut world, &Method::Invite, FlowEnd::ConnectFailed, 20);
    assert_eq!(sent, ["INVITE to 192.0.2.22:5082 by tcp"]);
    let sent = end_flow(&mut world, &Method::Invite, FlowEnd::ConnectFailed, 20);
    assert!(
        sent.len() == 1 && sent[0].ends_with(&format!(" INVITE {TO_CALLER}")),
        "{sent:?}"
    );
    let refused = world.last();
    assert!(refused.status() >= Some(400), "{refused:?}");
}

/// The INVITE may not have arrived, so it is re-sent to the same target.
#[test]
fn connection_closed_before_response_is_reopened() {
    let mut world = world();
    call(&mut world, "sip:b@192.0.2.20;transport=tcp");
    let (_, node, flow) = last_request(&world, &Method::Invite);
    world.input(node, Input::ConnectionOpened(flow));
    let sent = end_flow(&mut world, &Method::Invite, FlowEnd::Closed, 2_000);
    let again = ["INVITE to 192.0.2.20:5060 by tcp"];
    assert_eq!(sent[1..], again, "once, beside the caller's 100");
    assert_eq!(respond(&mut world, &Method::Invite, 200).len(), 2);
}

/// The BYE's connection breaks before the response.
#[test]
fn resent_request_still_terminates() {
    for answered in [true, false] {
        let mut world = world();
        call(&mut world, "sip:b@192.0.2.20;transport=tcp");
        respond(&mut world, &Method::Invite, 200);
        caller_hangs_up(&mut world);
        let sent = end_flow(&mut world, &Method::Bye, FlowEnd::Broken, 2_000);
        assert!(
            sent.contains(&"BYE to 192.0.2.20:5060 by tcp".to_owned()),
            "{sent:?}"
        );
        if answered {
            respond(&mut world, &Method::Bye, 200);
        }
        world.advance(100 * SECOND);
        assert!(world.owners().is_empty());
    }
}

/// The connection breaks after the 180, and reconnecting fails.
#[test]
fn target_that_dies_while_ringing_is_skipped() {
    let mut world = world();
    call(&mut world, "sip:b@trunk.example;transport=tcp");
    respond(&mut world, &Method::Invite, 180);
    let sent = end_flow(&mut world, &Method::Invite, FlowEnd::Broken, 2_000);
    assert!(sent.is_empty(), "not re-sent after a 180: {sent:?}");
    assert_eq!(world.opened, [last_request(&world, &Method::Invite).2]);
    let sent = end_flow(&mut world, &Method::Invite, FlowEnd::ConnectFailed, 50);
    assert_eq!(sent, ["INVITE to 192.0.2.22:5082 by tcp"]);
}

/// Otherwise a target that restarts would ring for a call that was already cancelled.
#[test]
fn cancelled_invite_is_not_resent() {
    let mut world = world();
    call(&mut world, "sip:b@192.0.2.20;transport=tcp");
    world.send(0, "CANCEL", "a", 1, "i", "");
    world.advance(50 * MS);
    let sent = end_flow(&mut world, &Method::Invite, FlowEnd::Broken, 40_000);
    assert!(
        !sent.iter().any(|line| line.starts_with("INVITE")),
        "{sent:?}"
    );
}

/// A target whose connection breaks twice without a response is skipped.
#[test]
fn an_invite_is_written_twice_at_most() {
    let mut world = world();
    call(&mut world, "sip:b@trunk.example;transport=tcp");
    let again = "INVITE to 192.0.2.21:5081 by tcp";
    assert_eq!(
        end_flow(&mut world, &Method::Invite, FlowEnd::Broken, 600)[1..],
        [again]
    );
    let sent = end_flow(&mut world, &Method::Invite, FlowEnd::Broken, 50);
    assert_eq!(sent, ["INVITE to 192.0.2.22:5082 by tcp"]);
}

/// TLS must verify the domain, and each member advertises its own name.
#[test]
fn successor_opens_its_own_connection() {
    let mut world = world();
    let sent = call(&mut world, "sip:b@tls.example;transport=tls");
    assert_eq!(sent, ["INVITE to 192.0.2.23:5061 by tls"]);
    let (invite, _, flow) = last_request(&world, &Method::Invite);
    let connection = flow.connection.as_ref().expect("a connection");
    assert_eq!(connection.proven.tls_names, ["tls.example"]);
    let contact = invite.header_named("Contact");
    assert_eq!(contact, Some("<sip:n0.example:5061;transport=tls>"));
    respond(&mut world, &Method::Invite, 200);
    let tag = format!("To-tag: {}\n", world.tag_of("a"));
    world.send(0, "ACK", "a", 1, "k", &tag);
    world.advance(SECOND);
    world.kill(0);
    world.advance(SECOND);
    let before = world.sent.len();
    world.send(1, "BYE", "a", 2, "b", &tag);
    let sent = sent_since(&mut world, before, 3_000);
    assert!(
        sent.contains(&"BYE to 192.0.2.23:5061 by tls".to_owned()),
        "{sent:?}"
    );
    let (_, node, _) = last_request(&world, &Method::Bye);
    assert_ne!(node, 0);
}

/// Members need no external connectivity if an edge has it.
#[test]
fn an_edge_connects_for_the_members_behind_it() {
    let mut world = with_listeners(|index, meta| {
        if index == 2 {
            meta.role = Role::Edge;
            meta.sip.push("tcp://203.0.113.1:5060".into());
        }
    });
    let sent = call(&mut world, "sip:b@192.0.2.20;transport=tcp");
    assert_eq!(sent, ["INVITE to 192.0.2.20:5060 by tcp"]);
    let (invite, node, _) = last_request(&world, &Method::Invite);
    assert_eq!(node, 2, "the edge");
    let contact = invite.header_named("Contact");
    assert_eq!(contact, Some("<sip:203.0.113.1:5060;transport=tcp>"));
    let sent = respond(&mut world, &Method::Invite, 200);
    assert!(
        sent.contains(&format!("200 INVITE {TO_CALLER}")),
        "{sent:?}"
    );
}

/// An INVITE that might be fragmented uses TCP if the peer accepts it (RFC 3261 18.1.1). The peer's
/// limit is 1,300 bytes.
#[test]
fn oversized_invite_uses_tcp() {
    for (body, transport) in [(100, "udp"), (500, "udp"), (1_000, "tcp")] {
        let mut world = world();
        let body = format!("v=0\r\ns={}\r\n", "x".repeat(body));
        let invite = request("INVITE", "a", 1, "i", "X-Dial: sip:b@192.0.2.30:5080\n");
        let before = world.sent.len();
        world.datagram(0, invite.sdp(&body));
        let output = sent_since(&mut world, before, 20);
        let sent = format!("INVITE to 192.0.2.30:5080 by {transport}");
        assert_eq!(output, [sent], "{}", body.len());
        let size = world.sent[before].message.bytes().len();
        assert_eq!(size > 1_300, transport == "tcp", "{size}");
        if transport == "tcp" {
            let output = end_flow(&mut world, &Method::Invite, FlowEnd::ConnectFailed, 20);
            assert_eq!(output, ["INVITE to 192.0.2.30:5080 by udp"]);
        }
    }
}

/// A peer that allows one connection gets one, from a single member. Another takes over when that
/// member dies.
#[test]
fn one_member_connects_for_all() {
    let mut world = world();
    let mut senders = Vec::new();
    let mut all = |world: &mut World, calls: &[(usize, &str)]| {
        for (node, call) in calls {
            let dial = "X-Dial: sip:b@192.0.2.24;transport=tcp\n";
            let before = world.sent.len();
            world.send(*node, "INVITE", call, 1, call, dial);
            let sent = sent_since(world, before, 50);
            assert_eq!(sent, ["INVITE to 192.0.2.24:5060 by tcp"], "{node}");
            senders.push(last_request(world, &Method::Invite).1);
        }
        std::mem::take(&mut senders)
    };
    let first = all(&mut world, &[(0, "a"), (1, "b"), (2, "c")]);
    assert!(first.iter().all(|node| *node == first[0]), "{first:?}");
    let sent = respond(&mut world, &Method::Invite, 200);
    assert_eq!(sent[1], "ACK to 192.0.2.24:5060 by tcp");
    assert_eq!(last_request(&world, &Method::Ack).1, first[0]);
    let tag = format!("To-tag: {}\n", world.tag_of("c"));
    let before = world.sent.len();
    world.send(2, "ACK", "c", 1, "ck", &tag);
    world.send(2, "BYE", "c", 2, "cb", &tag);
    sent_since(&mut world, before, 50);
    assert_eq!(
        last_request(&world, &Method::Bye).1,
        first[0],
        "by the same connection"
    );

    world.kill(first[0]);
    world.advance(10 * SECOND);
    let others: Vec<usize> = (0..3).filter(|node| *node != first[0]).collect();
    let later = all(&mut world, &[(others[0], "d"), (others[1], "e")]);
    assert_eq!(later[0], later[1]);
    assert_ne!(later[0], first[0]);
}

/// Only the member with the sender's connection can deliver the response.
#[test]
fn message_response_at_any_member_reaches_the_senders_connection() {
    for holder in 0..3 {
        let (mut world, to) = (world(), "192.0.2.20:5070");
        let mut conn = UaConnection::tcp(&mut world, 0, 7);
        let pass = format!("X-Pass: sip:b@{to}\n");
        conn.write(&mut world, request("MESSAGE", "a", 1, "m", &pass));
        assert_eq!(world.advance(20 * MS), "MESSAGE");
        let mut sent = world.latest("MESSAGE");
        sent.node = holder;
        world.respond_on_flow(&sent, 200, "To-tag: b", "");
        assert_eq!(world.advance(10 * SECOND), "200 MESSAGE", "{holder}");
        assert_eq!(world.last_sent().conn, Some(conn.flow));
    }
}

/// An out-of-dialog MESSAGE and its response cross between UDP and TCP.
#[test]
fn a_message_passes_between_transports() {
    for (inbound_tcp, outbound) in [(false, "tcp"), (true, "udp"), (true, "tcp")] {
        let mut world = world();
        let to = "192.0.2.20:5070";
        let message = format!("X-Pass: sip:b@{to};transport={outbound}\n");
        let message = request("MESSAGE", "a", 1, "m", &message);
        let before = world.sent.len();
        let mut conn = UaConnection::tcp(&mut world, 0, 7);
        if inbound_tcp {
            conn.write(&mut world, message);
        } else {
            world.datagram(0, &message);
        }
        let sent = sent_since(&mut world, before, 20);
        assert_eq!(
            sent,
            [format!("MESSAGE to {to} by {outbound}")],
            "{inbound_tcp}"
        );
        let before = world.sent.len();
        world.respond_on_flow(&world.latest("MESSAGE"), 200, "To-tag: b", "");
        let back = if inbound_tcp { "tcp" } else { "udp" };
        let sent = sent_since(&mut world, before, 10_000);
        assert_eq!(sent, [format!("200 MESSAGE to 192.0.2.9:5070 by {back}")]);
        let answer = world.last();
        assert_eq!(answer.branch(), Some("z9hG4bKm"));
    }
}
