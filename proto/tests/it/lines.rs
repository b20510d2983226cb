//! Goal: whoever speaks over connections only is called over one of ours, and a connection that
//! fails is no call that fails, as long as there is another way (FLOWS.md F6). Method: an
//! application that joins a caller's leg to one of its own; this test is the caller, the peer, DNS,
//! and the shells that open connections.

use callring_proto::base::flow::{Flow, Transport};
use callring_proto::cluster::policy::{Replication, When};
use callring_proto::cluster::view::{Metadata, Role};
use callring_proto::io::{FlowEnd, Input};
use callring_proto::sip::{Message, Method, ResponseBuilder};

use super::resolve::Zone;
use super::world::{MS, SECOND, World, address, request, with_body};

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

/// Three nodes, each of which listens over TCP and TLS as well.
pub(super) fn world() -> World {
    with_listeners(|index, meta| {
        let host = address(index).replace(":5060", "");
        meta.sip.push(format!("tcp://{host}:5060").into());
        meta.sip.push(format!("tls://n{index}.example:5061").into());
    })
}

fn with_listeners(change: impl Fn(usize, &mut Metadata)) -> World {
    let replication = Replication {
        copies: 3,
        when: When::Early,
        ..Replication::default()
    };
    let mut world = World::new(3, &replication, change);
    world.zone = Zone::new(ZONE);
    world
}

/// A phone calls node 0, which calls `target`.
pub(super) fn call(world: &mut World, target: &str) -> Vec<String> {
    let extra = format!("X-Dial: {target}\n");
    let before = world.sent.len();
    world.datagram(0, &request("INVITE", "a", 1, "i", &extra));
    went(world, before, 20)
}

/// What has left since then, to whom, and by what.
pub(super) fn went(world: &mut World, before: usize, span: u32) -> Vec<String> {
    world.pass(MS * span);
    let lines = world.sent[before..].iter().map(|sent| {
        let by = sent.line.as_ref().map_or(Transport::Udp, Flow::transport);
        format!("{} to {} by {}", sent.line(), sent.to, by.uri_name())
    });
    lines.collect()
}

/// The newest request of ours over a connection, the node that sent it, and the connection.
pub(super) fn asked(world: &World, method: &Method) -> (Message, usize, Flow) {
    let mut sent = world.sent.iter().rev();
    let found = sent.find(|sent| {
        let message = &sent.message;
        sent.line.is_some() && message.is_request() && message.method() == method
    });
    let sent = found.expect("it was sent");
    let line = sent.line.clone().expect("by a connection");
    (sent.message.clone(), sent.node, line)
}

/// The peer answers it by the same connection. What leaves then.
pub(super) fn says(world: &mut World, method: &Method, status: u16) -> Vec<String> {
    let (to, node, flow) = asked(world, method);
    let contact = format!("<sip:b@{};transport=tcp>", flow.remote);
    let reply = ResponseBuilder::new(&to, status).to_tag("peer");
    let reply = reply.contact(contact.as_str());
    let reply = match status {
        200 => reply.body("application/sdp", b"v=0\r\n".as_slice()),
        _ => reply,
    };
    let bytes = reply.build().expect("a response");
    let before = world.sent.len();
    world.give(node, Input::Sip { flow, bytes });
    went(world, before, 50)
}

/// The connection by which that went has ended. What leaves within so many milliseconds.
pub(super) fn ends(world: &mut World, method: &Method, why: FlowEnd, span: u32) -> Vec<String> {
    let (_, node, flow) = asked(world, method);
    let before = world.sent.len();
    world.give(node, Input::Ended { flow, why });
    went(world, before, span)
}

const CALLER: &str = "to 192.0.2.9:5070 by udp";

#[test]
fn a_peer_is_called_over_tcp() {
    let mut world = world();
    let to = "to 192.0.2.20:5070 by tcp";
    let said = call(&mut world, "sip:b@192.0.2.20:5070;transport=tcp");
    assert_eq!(said, [format!("INVITE {to}")]);
    let (invite, ..) = asked(&world, &Method::Invite);
    let field = |name: &str| invite.header_named(name).expect("it has one").to_owned();
    assert!(field("Via").starts_with("SIP/2.0/TCP 192.0.2.100:5060;"));
    assert_eq!(field("Contact"), "<sip:192.0.2.100:5060;transport=tcp>");
    let said = says(&mut world, &Method::Invite, 200);
    assert_eq!(said, [format!("200 INVITE {CALLER}"), format!("ACK {to}")]);

    let tag = format!("To-tag: {}\n", world.tag_of("a"));
    let before = world.sent.len();
    world.datagram(0, &request("ACK", "a", 1, "k", &tag));
    world.datagram(0, &request("BYE", "a", 2, "b", &tag));
    let said = went(&mut world, before, 50);
    assert!(said.contains(&format!("BYE {to}")), "{said:?}");
    says(&mut world, &Method::Bye, 200);
    assert_eq!(world.pass(100 * SECOND), "", "nothing is said twice");
    assert!(world.owners().is_empty());
}

#[test]
fn who_cannot_be_connected_to_loses_its_turn_at_once() {
    let mut world = world();
    let said = call(&mut world, "sip:b@trunk.example;transport=tcp");
    assert_eq!(said, ["INVITE to 192.0.2.21:5081 by tcp"]);
    let said = ends(&mut world, &Method::Invite, FlowEnd::Unreached, 20);
    assert_eq!(said, ["INVITE to 192.0.2.22:5082 by tcp"]);
    let said = ends(&mut world, &Method::Invite, FlowEnd::Unreached, 20);
    assert!(
        said.len() == 1 && said[0].ends_with(&format!(" INVITE {CALLER}")),
        "{said:?}"
    );
    let refused = &world.sent.last().expect("just now").message;
    assert!(refused.status() >= Some(400), "{refused:?}");
}

/// The INVITE was written, and nobody knows whether it was heard: it goes there again.
#[test]
fn a_connection_that_ends_without_a_word_is_opened_again() {
    let mut world = world();
    call(&mut world, "sip:b@192.0.2.20;transport=tcp");
    let (_, node, flow) = asked(&world, &Method::Invite);
    world.give(node, Input::Opened(flow));
    let said = ends(&mut world, &Method::Invite, FlowEnd::Closed, 2_000);
    let again = ["INVITE to 192.0.2.20:5060 by tcp"];
    assert_eq!(said[1..], again, "once, beside the caller's 100");
    assert_eq!(says(&mut world, &Method::Invite, 200).len(), 2);
}

/// Goal: what is said again over a new connection is forgotten in its time, as all else. Method: a
/// BYE whose connection breaks before the answer.
#[test]
fn a_request_that_was_said_anew_is_forgotten_in_its_time() {
    for answered in [true, false] {
        let mut world = world();
        call(&mut world, "sip:b@192.0.2.20;transport=tcp");
        says(&mut world, &Method::Invite, 200);
        let tag = format!("To-tag: {}\n", world.tag_of("a"));
        world.datagram(0, &request("ACK", "a", 1, "k", &tag));
        world.datagram(0, &request("BYE", "a", 2, "b", &tag));
        world.pass(50 * MS);
        let said = ends(&mut world, &Method::Bye, FlowEnd::Broken, 2_000);
        assert!(
            said.contains(&"BYE to 192.0.2.20:5060 by tcp".to_owned()),
            "{said:?}"
        );
        if answered {
            says(&mut world, &Method::Bye, 200);
        }
        world.pass(100 * SECOND);
        assert!(world.owners().is_empty());
    }
}

/// Goal: a target that has rung and then died holds nobody up. Method: its connection ends; it is
/// connected to again without a word, and nobody is there.
#[test]
fn a_target_that_dies_while_it_rings_loses_its_turn() {
    let mut world = world();
    call(&mut world, "sip:b@trunk.example;transport=tcp");
    says(&mut world, &Method::Invite, 180);
    let said = ends(&mut world, &Method::Invite, FlowEnd::Broken, 2_000);
    assert!(
        said.is_empty(),
        "an INVITE that was heard is not said again: {said:?}"
    );
    let (_, node, flow) = asked(&world, &Method::Invite);
    assert_eq!(world.opened, std::slice::from_ref(&flow));
    let before = world.sent.len();
    let why = FlowEnd::Unreached;
    world.give(node, Input::Ended { flow, why });
    let said = went(&mut world, before, 50);
    assert_eq!(said, ["INVITE to 192.0.2.22:5082 by tcp"]);
}

/// Goal: nobody's phone rings for a call that was taken back before it was heard of. Method: a
/// target that is silent, restarts, and would be given the INVITE anew.
#[test]
fn what_was_given_up_is_not_said_by_the_next_connection() {
    let mut world = world();
    call(&mut world, "sip:b@192.0.2.20;transport=tcp");
    world.datagram(0, &request("CANCEL", "a", 1, "i", ""));
    world.pass(50 * MS);
    let said = ends(&mut world, &Method::Invite, FlowEnd::Broken, 40_000);
    assert!(
        !said.iter().any(|line| line.starts_with("INVITE")),
        "{said:?}"
    );
}

/// A connection that ends a second time without a word is no way to that target.
#[test]
fn an_invite_is_written_twice_at_most() {
    let mut world = world();
    call(&mut world, "sip:b@trunk.example;transport=tcp");
    let again = "INVITE to 192.0.2.21:5081 by tcp";
    assert_eq!(
        ends(&mut world, &Method::Invite, FlowEnd::Broken, 600)[1..],
        [again]
    );
    let said = ends(&mut world, &Method::Invite, FlowEnd::Broken, 50);
    assert_eq!(said, ["INVITE to 192.0.2.22:5082 by tcp"]);
}

/// Over TLS the domain has to be shown, and each member is known by its own name.
#[test]
fn an_heir_goes_on_by_a_connection_of_its_own() {
    let mut world = world();
    let said = call(&mut world, "sip:b@tls.example;transport=tls");
    assert_eq!(said, ["INVITE to 192.0.2.23:5061 by tls"]);
    let (invite, _, flow) = asked(&world, &Method::Invite);
    let connection = flow.connection.as_ref().expect("a connection");
    assert_eq!(connection.proven.tls_names, ["tls.example"]);
    let contact = invite.header_named("Contact");
    assert_eq!(contact, Some("<sip:n0.example:5061;transport=tls>"));
    says(&mut world, &Method::Invite, 200);
    let tag = format!("To-tag: {}\n", world.tag_of("a"));
    world.datagram(0, &request("ACK", "a", 1, "k", &tag));
    world.pass(SECOND);
    world.kill(0);
    world.pass(SECOND);
    let before = world.sent.len();
    world.datagram(1, &request("BYE", "a", 2, "b", &tag));
    let said = went(&mut world, before, 3_000);
    assert!(
        said.contains(&"BYE to 192.0.2.23:5061 by tls".to_owned()),
        "{said:?}"
    );
    let (_, node, _) = asked(&world, &Method::Bye);
    assert_ne!(node, 0);
}

/// Members need no way to the world where an edge has one.
#[test]
fn an_edge_connects_for_the_members_behind_it() {
    let mut world = with_listeners(|index, meta| {
        if index == 2 {
            meta.role = Role::Edge;
            meta.sip.push("tcp://203.0.113.1:5060".into());
        }
    });
    let said = call(&mut world, "sip:b@192.0.2.20;transport=tcp");
    assert_eq!(said, ["INVITE to 192.0.2.20:5060 by tcp"]);
    let (invite, node, _) = asked(&world, &Method::Invite);
    assert_eq!(node, 2, "the edge");
    let contact = invite.header_named("Contact");
    assert_eq!(contact, Some("<sip:203.0.113.1:5060;transport=tcp>"));
    let said = says(&mut world, &Method::Invite, 200);
    assert!(said.contains(&format!("200 INVITE {CALLER}")), "{said:?}");
}

/// Goal: an INVITE that a path may cut to pieces goes by a connection, if anybody takes that (RFC
/// 3261 18.1.1). Method: a peer that takes datagrams of 1,300 bytes; what one is called large that
/// is not, by 200 bytes at most.
#[test]
fn what_is_too_large_for_a_datagram_goes_over_tcp() {
    for (body, transport) in [(100, "udp"), (500, "udp"), (1_000, "tcp")] {
        let mut world = world();
        let body = format!("v=0\r\ns={}\r\n", "x".repeat(body));
        let invite = request("INVITE", "a", 1, "i", "X-Dial: sip:b@192.0.2.30:5080\n");
        let before = world.sent.len();
        world.datagram(0, &with_body(&invite, &body));
        let said = went(&mut world, before, 20);
        let sent = format!("INVITE to 192.0.2.30:5080 by {transport}");
        assert_eq!(said, [sent], "{}", body.len());
        let size = world.sent[before].message.bytes().len();
        assert_eq!(size > 1_300, transport == "tcp", "{size}");
        if transport == "tcp" {
            let said = ends(&mut world, &Method::Invite, FlowEnd::Unreached, 20);
            assert_eq!(said, ["INVITE to 192.0.2.30:5080 by udp"]);
        }
    }
}

/// Goal: a peer that allows one connection has one, whoever calls it; when its member dies, another
/// one's. Method: calls at all members.
#[test]
fn one_member_connects_for_all() {
    let mut world = world();
    let mut keepers = Vec::new();
    let mut all = |world: &mut World, calls: &[(usize, &str)]| {
        for (node, call) in calls {
            let dial = "X-Dial: sip:b@192.0.2.24;transport=tcp\n";
            let before = world.sent.len();
            world.datagram(*node, &request("INVITE", call, 1, call, dial));
            let said = went(world, before, 50);
            assert_eq!(said, ["INVITE to 192.0.2.24:5060 by tcp"], "{node}");
            keepers.push(asked(world, &Method::Invite).1);
        }
        std::mem::take(&mut keepers)
    };
    let first = all(&mut world, &[(0, "a"), (1, "b"), (2, "c")]);
    assert!(first.iter().all(|one| *one == first[0]), "{first:?}");
    let said = says(&mut world, &Method::Invite, 200);
    assert_eq!(said[1], "ACK to 192.0.2.24:5060 by tcp");
    assert_eq!(asked(&world, &Method::Ack).1, first[0]);
    let tag = format!("To-tag: {}\n", world.tag_of("c"));
    let before = world.sent.len();
    world.datagram(2, &request("ACK", "c", 1, "ck", &tag));
    world.datagram(2, &request("BYE", "c", 2, "cb", &tag));
    went(&mut world, before, 50);
    assert_eq!(
        asked(&world, &Method::Bye).1,
        first[0],
        "by the same connection"
    );

    world.kill(first[0]);
    world.pass(10 * SECOND);
    let others: Vec<usize> = (0..3).filter(|one| *one != first[0]).collect();
    let later = all(&mut world, &[(others[0], "d"), (others[1], "e")]);
    assert_eq!(later[0], later[1]);
    assert_ne!(later[0], first[0]);
}

/// Goal: a MESSAGE outside a call passes whatever either phone speaks, and its answer finds back.
/// Method: each of two transports on either side.
#[test]
fn a_message_passes_between_transports() {
    for (comes, goes) in [(false, "tcp"), (true, "udp"), (true, "tcp")] {
        let mut world = world();
        let to = "192.0.2.20:5070";
        let message = format!("X-Pass: sip:b@{to};transport={goes}\n");
        let message = request("MESSAGE", "a", 1, "m", &message);
        let before = world.sent.len();
        let mut line = world.connect(0, 7);
        if comes {
            let message = message.replace("SIP/2.0/UDP", "SIP/2.0/TCP");
            world.write(&mut line, &message);
        } else {
            world.datagram(0, &message);
        }
        let said = went(&mut world, before, 20);
        assert_eq!(said, [format!("MESSAGE to {to} by {goes}")], "{comes}");
        let asked = world.sent.last().expect("it was sent");
        let reply = ResponseBuilder::new(&asked.message, 200).to_tag("b");
        let bytes = reply.build().expect("a response");
        let before = world.sent.len();
        match asked.line.clone() {
            Some(flow) => world.give(0, Input::Sip { flow, bytes }),
            None => world.packet_from(to, 0, bytes),
        }
        let back = if comes { "tcp" } else { "udp" };
        let said = went(&mut world, before, 10_000);
        assert_eq!(said, [format!("200 MESSAGE to 192.0.2.9:5070 by {back}")]);
        let answer = &world.sent.last().expect("it was sent").message;
        assert_eq!(answer.branch(), Some("z9hG4bKm"));
    }
}
