//! 100 Trying stops the UA's retransmissions, so it is sent only once a successor could respond to
//! the request (SIP.md S3.5). The application leaves a re-INVITE pending.

use callring_proto::cluster::policy::Replication;
use callring_testkit::{MS, SECOND, World, request};

#[test]
fn no_100_before_request_is_replicated() {
    let mut world = World::new(3);
    let tag = world.establish("");
    for other in [1, 2] {
        world.cut(0, other);
    }
    let hold = request("INVITE", "c", 2, "hold", &format!("{tag}X-Slow: 1\n"));
    world.datagram(0, &hold);
    assert_eq!(world.advance(400 * MS), "", "not replicated yet");
    world.kill(0);
    world.advance(SECOND);
    world.datagram(1, &hold);
    let sent = world.advance(SECOND);
    assert_eq!(sent, "100 INVITE", "another node accepts it");
}

#[test]
fn successor_responds_after_100() {
    let mut world = World::new(3);
    let tag = world.establish("");
    let hold = request("INVITE", "c", 2, "hold", &format!("{tag}X-Slow: 1\n"));
    world.datagram(0, &hold);
    assert_eq!(world.advance(400 * MS), "100 INVITE");
    world.kill(0);
    world.advance(SECOND);
    world.send(1, "INFO", "c", 3, "info", &tag);
    let sent = world.advance(SECOND);
    assert!(sent.contains("491 INVITE"), "{sent}");
}

/// A caller that had a 100 would wait for ever, because no other member knows of its INVITE.
#[test]
fn no_100_before_an_arbiter_has_the_reservation() {
    let policy = Replication {
        silence: SECOND,
        ..Replication::default()
    };
    let mut world = World::with_policy(3, &policy);
    for other in [1, 2] {
        world.cut(0, other);
    }
    world.send(0, "INVITE", "c", 1, "i", "");
    assert_eq!(world.advance(400 * MS), "");
    world.remove(0);
    world.send(1, "INVITE", "c", 1, "i", "");
    assert!(world.advance(SECOND).contains("200 INVITE"));
}
