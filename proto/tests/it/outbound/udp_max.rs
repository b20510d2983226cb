//! A request is measured against its peer's UDP limit whenever it is built (RFC 3261 18.1.1).

use callring_proto::io::FlowEnd;
use callring_proto::sip::Method;
use callring_testkit::{MS, OFFER, World, assert_has, request};

use super::end_flow;
use super::trunk::{TO_FIRST, challenge, cluster, dial, header, reply};

const BY_TCP: &str = "INVITE to 192.0.2.21:5060 by tcp";

fn dialled(udp_max: usize) -> World {
    let mut world = cluster(&["sip:b@192.0.2.21"], |rules| {
        rules.udp_max = udp_max.try_into().ok();
    });
    dial(&mut world, 0, "a");
    world
}

/// Sends a challenge whose credentials make the INVITE exceed 1,300 bytes.
fn enlarge(world: &mut World) {
    assert_eq!(world.latest("INVITE").conn, None);
    let opaque = format!(", opaque=\"{}\"", "x".repeat(700));
    assert_eq!(challenge(world, "INVITE", &opaque), [BY_TCP]);
    assert_has(&header(world, "INVITE", "Via"), &["/TCP "]);
}

fn assert_falls_back(world: &mut World) {
    assert_eq!(
        end_flow(world, &Method::Invite, FlowEnd::ConnectFailed, 20),
        [TO_FIRST]
    );
    assert_has(&header(world, "INVITE", "Via"), &["/UDP "]);
    assert_ne!(header(world, "INVITE", "Proxy-Authorization"), "");
}

#[test]
fn the_limit_is_exact() {
    let size = dialled(1_300).latest("INVITE").message.bytes().len();
    assert!(dialled(size).latest("INVITE").conn.is_none());
    assert!(dialled(size - 1).latest("INVITE").conn.is_some());
}

#[test]
fn invite_with_credentials_moves_to_tcp_and_falls_back() {
    let mut world = dialled(1_300);
    enlarge(&mut world);
    assert_falls_back(&mut world);
}

#[test]
fn cancel_follows_the_invite_but_the_next_call_does_not() {
    let mut world = dialled(1_300);
    enlarge(&mut world);
    reply(&mut world, "INVITE", 180, "");
    world.send(0, "CANCEL", "a", 1, "a", "");
    world.advance(20 * MS);
    assert_eq!(world.latest("CANCEL").conn, world.latest("INVITE").conn);
    assert_eq!(dial(&mut world, 0, "b"), [TO_FIRST]);
}

#[test]
fn oversized_reinvite_moves_to_tcp_without_its_dialog() {
    for connects in [true, false] {
        let mut world = dialled(1_300);
        reply(&mut world, "INVITE", 200, "");
        let tag = world.ack(0, "a", "k");
        let hold = OFFER.replace("- 1 1", "- 1 2") + "a=sendonly\r\n";
        world.datagram(0, request("INVITE", "a", 2, "r", &tag).sdp(&hold));
        world.advance(20 * MS);
        enlarge(&mut world);
        if !connects {
            assert_falls_back(&mut world);
        }
        let sent = reply(&mut world, "INVITE", 200, "");
        assert_eq!(sent, ["200 INVITE to 192.0.2.9:5070 by udp"]);
        assert_eq!(world.latest("ACK").conn.is_some(), connects);
        world.send(0, "ACK", "a", 2, "l", &tag);
        world.send(0, "BYE", "a", 3, "b", &tag);
        world.advance(20 * MS);
        assert_eq!(world.latest("BYE").conn, None);
    }
}
