//! A call's lookup of a user meets a partition (PROTOCOL.md rule 36).

use callring_apps::b2bua::B2bua;
use callring_apps::routing::Plan;
use callring_proto::app::{Apps, Message, RegistrationLimits, Source};
use callring_proto::cluster::policy::ReplicateFrom;
use callring_testkit::{MS, OFFER, SECOND, World, replication, request, users};

use super::device::Device;
use super::{DESK, Ua, owner};

/// Five members that route every call to alice, who has registered.
fn cluster() -> World {
    let route = |_: &Message, _: Source<'_>| {
        Ok(Plan {
            targets: vec!["registered:alice@example.com".to_owned()],
            ring_timeout: 60 * SECOND,
            ..Plan::default()
        })
    };
    let apps = Apps::from(B2bua::new(route)).users(users());
    let apps = apps.registrar(RegistrationLimits::default());
    let mut world = World::new(5);
    world.start_with(&apps, &replication(5, ReplicateFrom::Early));
    world.advance(40 * SECOND);
    Ua::new(&mut world).register(&mut world, 0, DESK);
    world.advance(SECOND);
    world
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn bindings_make_no_minority_take_a_call_over() {
    for delay in 0..12 {
        let mut world = cluster();
        let registrar = owner(&mut world);
        let minority = [registrar, (registrar + 1) % 5];
        let invite = request("INVITE", "c", 1, "i", "").sdp(OFFER);
        world.datagram((registrar + 2) % 5, invite);
        world.advance(delay * MS);
        world.split(&minority);
        // The owner may have sent its INVITE through the member at which alice has registered.
        world.sent.clear();
        world.advance(10 * SECOND);
        let invites = world.sent.iter().filter(|sent| sent.label() == "INVITE");
        let senders = Vec::from_iter(invites.map(|sent| sent.node));
        assert!(!senders.is_empty(), "{delay} ms: {:?}", world.labels());
        let has_dialled = minority.iter().any(|node| senders.contains(node));
        assert!(!has_dialled, "{delay} ms: {senders:?}");
    }
}

/// The majority's state still rings, and learns of the new binding at the heal.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn binding_from_the_other_side_does_not_ring_for_an_answered_call() {
    for owner in 0..5 {
        let mut world = cluster();
        let (minority, other) = ([owner, (owner + 1) % 5], (owner + 1) % 5);
        world.datagram(owner, request("INVITE", "c", 1, "i", "").sdp(OFFER));
        world.advance(100 * MS);
        let invite = world.latest("INVITE").message;
        world.respond(owner, &invite, 180, "To-tag: b\n", "");
        world.advance(100 * MS);
        world.split(&minority);
        world.advance(3 * SECOND);
        world.respond(owner, &invite, 200, "To-tag: b\n", OFFER);
        world.advance(100 * MS);
        let tag = format!("To-tag: {}\n", world.tag_of("c"));
        world.send(owner, "ACK", "c", 1, "a", &tag);
        let mut mobile = Device::new("mobile", 7_000, other);
        mobile.register(&mut world);
        world.advance(SECOND);
        assert_eq!(world.latest("200 REGISTER").node, other);
        world.sent.clear();
        world.freeze(owner);
        world.heal();
        world.advance(500 * MS);
        world.thaw(owner, (0, 1), |_| {});
        world.advance(5 * SECOND);
        assert!(
            mobile.received(&world).is_empty(),
            "{owner}: {:?}",
            world.labels()
        );
    }
}
