//! A call's lookup of a user meets a partition (PROTOCOL.md rule 36).

use callring_apps::b2bua::{B2bua, Plan};
use callring_proto::app::{Apps, Message, RegistrarRules, Source};
use callring_proto::cluster::policy::ReplicateFrom;
use callring_testkit::{MS, OFFER, SECOND, World, replication, request, users};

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
    let apps = apps.registrar(RegistrarRules::default());
    let mut world = World::new(5);
    world.start_with(&apps, &replication(5, ReplicateFrom::Early));
    world.advance(40 * SECOND);
    Ua::new(&mut world).register(&mut world, 0, DESK);
    world.advance(SECOND);
    world
}

#[test]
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
        let invites = world.sent.iter().filter(|one| one.label() == "INVITE");
        let senders = Vec::from_iter(invites.map(|one| one.node));
        assert!(!senders.is_empty(), "{delay} ms: {:?}", world.labels());
        let has_dialled = minority.iter().any(|node| senders.contains(node));
        assert!(!has_dialled, "{delay} ms: {senders:?}");
    }
}
