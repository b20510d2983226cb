//! The owner dies during its re-INVITE, and the UA responds only to the dead address.

use callring_proto::shard::Scope;
use callring_proto::sip::{Message, Method};
use callring_testkit::{MS, SECOND, Sent, World};

use super::{ALLOW_UPDATE, CONTACT, established};

/// Kills the owner after the 100 to the re-INVITE that `signal` causes. Returns that INVITE's CSeq.
fn interrupted(mut world: World, signal: &str) -> (World, u32) {
    world.signal(0, signal);
    assert_eq!(world.advance(100 * MS), "INVITE");
    let invite = world.last().clone();
    world.respond(0, &invite, 100, "", "");
    world.advance(100 * MS);
    world.crash(0);
    (world, invite.cseq_number())
}

/// Responds to the successor's next refresh, which must be a re-INVITE. Returns the ACKs for the
/// INVITE `lost` that follow.
fn acks_after(world: &mut World, lost: u32, status: u16) -> Vec<Message> {
    let (before, until) = (world.sent.len(), world.now + SECOND * 60);
    let is_refresh = |sent: &&Sent| sent.message.cseq_number() > lost;
    let refresh = loop {
        assert!(world.now < until, "there is no refresh");
        world.advance(50 * MS);
        if let Some(refresh) = world.sent[before..].iter().find(is_refresh) {
            break refresh.clone();
        }
    };
    assert_eq!(*refresh.message.method(), Method::Invite);
    world.respond(refresh.node, &refresh.message, status, CONTACT, "");
    world.advance(9 * MS);
    let sent = world.sent[before..].iter().map(|sent| sent.message.clone());
    sent.filter(|message| *message.method() == Method::Ack && message.cseq_number() == lost)
        .collect()
}

#[test]
fn ack_is_repeated_until_the_ua_accepts_a_refresh() {
    let (mut world, lost) = interrupted(established(Scope::Node, ""), "INVITE a=sendonly");
    for (status, count) in [(500, 1), (491, 1), (200, 1), (200, 0)] {
        let acks = acks_after(&mut world, lost, status);
        assert_eq!(acks.len(), count, "after {status}");
        assert!(acks.iter().all(|ack| ack.body().is_empty()));
    }
}

#[test]
fn ua_that_allows_update_gets_a_reinvite_and_the_ack() {
    let (mut world, lost) =
        interrupted(established(Scope::Node, ALLOW_UPDATE), "INVITE a=sendonly");
    assert_eq!(acks_after(&mut world, lost, 200).len(), 1);
}

#[test]
fn ack_of_a_reinvite_without_an_offer_has_the_last_sdp() {
    let (mut world, lost) = interrupted(established(Scope::Node, ""), "INVITE");
    assert_eq!(acks_after(&mut world, lost, 491)[0].body(), b"v=0\r\n");
}

#[test]
fn successor_at_a_shared_address_waits_for_the_2xx() {
    let mut world =
        World::with_metadata(3, |_, meta| meta.sip = vec!["udp://192.0.2.1:5060".into()]);
    world.establish("");
    let (mut world, lost) = interrupted(world, "INVITE a=sendonly");
    assert!(acks_after(&mut world, lost, 500).is_empty());
}
