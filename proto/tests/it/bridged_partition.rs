//! The link between two sites fails while an edge reaches both. Each call keeps one owner, and UAs
//! can use either site (PROTOCOL.md rule 35).

use callring_proto::cluster::view::Role;
use callring_proto::io::ControlResponse;
use callring_testkit::{CALLEE, MS, OFFER, SECOND, World, assert_has, request};

const WEST: [usize; 2] = [0, 1];
const EAST: [usize; 2] = [2, 3];

/// Two sites, and an edge in a third.
pub(super) fn sites() -> World {
    World::with_metadata(5, |index, meta| {
        meta.site = ["west", "east", "north"][index / 2].into();
        if index == 4 {
            meta.role = Role::Edge;
        }
    })
}

pub(super) fn cut_sites(world: &mut World) {
    for (west, east) in WEST
        .into_iter()
        .flat_map(|west| EAST.map(|east| (west, east)))
    {
        world.cut(west, east);
        world.cut(east, west);
    }
}

#[test]
fn response_leaves_from_the_node_that_received_the_request() {
    for delay in [0, 30, 70, 5_000] {
        let mut world = sites();
        let tag = world.establish("");
        cut_sites(&mut world);
        world.advance(MS * delay);
        for (cseq, ingress) in (2..).zip([2, 3, 4, 1]) {
            world.send(ingress, "INFO", "c", cseq, &format!("b{cseq}"), &tag);
            assert_eq!(world.advance(300 * MS), "200 INFO", "after {delay} ms");
            assert_eq!(world.last_sent().node, ingress);
        }
        assert_eq!(world.owners(), [0]);
        world.heal();
        world.send(2, "BYE", "c", 9, "bye", &tag);
        assert_eq!(world.advance(SECOND), "200 BYE");
        assert_eq!(world.total(|it| it.takeovers_total), 0);
    }
}

#[test]
fn call_that_began_after_the_cut_is_found_from_the_other_site() {
    let mut world = sites();
    cut_sites(&mut world);
    world.send(0, "INVITE", "first", 1, "first", "");
    assert_has(&world.advance(400 * MS), &["200 INVITE"]);
    world.ack(0, "first", "a");
    // The paths are known by now.
    world.send(0, "INVITE", "c", 1, "i", "");
    assert_eq!(world.advance(20 * MS), "200 INVITE");
    let tag = world.ack(2, "c", "a");
    assert_eq!(world.advance(2 * SECOND), "", "the ACK has arrived");
    world.send(3, "BYE", "c", 2, "b", &tag);
    assert_eq!(world.advance(300 * MS), "200 BYE");
    assert_eq!(world.last_sent().node, 3);
}

#[test]
fn callee_may_respond_to_the_other_site() {
    let mut world = sites();
    cut_sites(&mut world);
    let dial = format!("X-Dial: sip:b@{CALLEE}\n");
    world.datagram(0, request("INVITE", "c", 1, "i", &dial).sdp(OFFER));
    world.advance(400 * MS);
    let invite = world.latest("INVITE").message;
    let contact = format!("Contact: <sip:b@{CALLEE}>\n");
    let answer = callring_testkit::response(&invite, 200, &contact, OFFER);
    world.packet_from(CALLEE, 2, answer);
    assert_has(&world.advance(400 * MS), &["200 INVITE"]);
    assert_eq!(world.owners(), [0]);
}

#[test]
fn signal_from_the_other_site_gets_its_result() {
    let mut world = sites();
    world.establish("");
    cut_sites(&mut world);
    world.advance(SECOND);
    world.signal(3, "task 1 look 1");
    world.advance(100 * MS);
    let answer = world.answers.pop_back();
    assert!(matches!(answer, Some(ControlResponse::Signal(Ok(())))));
    assert_eq!((world.tasks.len(), world.owners()), (1, vec![0]));
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn one_invite_at_both_sites_starts_one_call() {
    for (n, delay) in (0..12).zip([0, 40, 2_000].into_iter().cycle()) {
        let mut world = sites();
        cut_sites(&mut world);
        world.advance(MS * delay);
        let call = format!("c{n}");
        world.send(0, "INVITE", &call, 1, &call, "X-Ring: 30000\n");
        world.send(2, "INVITE", &call, 1, &call, "X-Ring: 30000\n");
        // The arbiters in the other site must not conclude that the owner has died.
        let sent = world.advance(6 * SECOND);
        assert!(sent.contains("180") && !sent.contains("500"), "{sent}");
        assert_eq!((world.owners().len(), world.tag_count()), (1, 1), "{call}");
        world.send([1, 3][n % 2], "CANCEL", &call, 1, &call, "");
        assert_has(&world.advance(400 * MS), &["200 CANCEL", "487 INVITE"]);
    }
}

#[test]
fn other_site_takes_over_when_the_owners_site_fails_too() {
    let mut world = sites();
    let tag = world.establish("");
    cut_sites(&mut world);
    world.advance(SECOND);
    WEST.into_iter().for_each(|node| world.kill(node));
    world.send(2, "BYE", "c", 2, "b", &tag);
    assert_eq!(world.advance(450 * MS), "200 BYE");
}
