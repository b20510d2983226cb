//! A Contact that names the cluster itself is not used as a next hop (SIP.md S6).

use callring_testkit::{CALLER, MS, SECOND, World, Zone, address, request};

use super::{CALLEE, callee_hangs_up, callee_responds};
use crate::outbound::{call, caller_hangs_up, sent_since};

/// A cluster whose domain resolves to a load balancer, and whose alias to a member.
fn world() -> World {
    let mut world = crate::outbound::world();
    world.zone = Zone::new("example.com A 192.0.2.77\nalias.example A 192.0.2.101");
    world
}

#[test]
fn callee_with_our_address_is_reached_where_it_was_called() {
    for host in [&address(0), &address(2), "example.com", "alias.example"] {
        let mut world = world();
        call(&mut world, CALLEE);
        let sent = callee_responds(&mut world, 200, &format!("sip:b@{host}"));
        assert_eq!(sent[1..], ["ACK to 192.0.2.20:5060 by udp"], "{host}");
        let sent = caller_hangs_up(&mut world);
        let bye = "BYE to 192.0.2.20:5060 by udp".to_owned();
        assert!(sent.contains(&bye), "{host}: {sent:?}");
    }
}

#[test]
fn caller_with_our_address_is_reached_at_its_source() {
    let mut world = world();
    let invite = request("INVITE", "a", 1, "i", &format!("X-Dial: {CALLEE}\n"));
    world.datagram(0, invite.contact(&format!("<sip:a@{}>", address(1))));
    world.advance(50 * MS);
    callee_responds(&mut world, 200, CALLEE);
    world.ack(0, "a", "ack");
    world.advance(SECOND);
    let sent = callee_hangs_up(&mut world);
    assert!(
        sent.contains(&format!("BYE to {CALLER} by udp")),
        "{sent:?}"
    );
}

/// A listener may advertise the address of a proxy in front of it.
#[test]
fn target_and_route_set_may_name_the_cluster() {
    let (mut world, own) = (world(), address(1));
    let sent = call(&mut world, &format!("sip:b@{own}"));
    assert!(
        sent.contains(&format!("INVITE to {own} by udp")),
        "{sent:?}"
    );
    let (before, route) = (world.sent.len(), address(2));
    let extra = format!("To-tag: b\nContact: <{CALLEE}>\nRecord-Route: <sip:{route};lr>");
    world.respond_on_flow(&world.latest("INVITE"), 200, &extra, "v=0\r\n");
    let sent = sent_since(&mut world, before, 50);
    assert!(sent.contains(&format!("ACK to {route} by udp")), "{sent:?}");
}
