//! Every member sends a trunk's calls to the server that has its registration (NAMES.md N24).

use std::sync::Arc;

use callring_proto::base::peer::merge_reports;
use callring_proto::io::Input;
use callring_testkit::{SECOND, World, Zone};

use super::trunk::{TO_FIRST, TO_SECOND, cluster, dial, name, ping_and_register, reply};

/// Gives the carrier's servers these SRV priorities. `None` removes a server.
fn publish(world: &mut World, priorities: [Option<u16>; 2]) {
    let mut zone = "one.example A 192.0.2.21\ntwo.example A 192.0.2.22".to_owned();
    for (host, priority) in ["one", "two"].into_iter().zip(priorities) {
        if let Some(priority) = priority {
            zone += &format!("\n_sip._udp.carrier.example SRV {priority} 50 5060 {host}.example");
        }
    }
    world.zone = Zone::new(&zone);
}

/// Gives each live member the reports of the others.
fn gossip(world: &mut World) {
    world.advance(SECOND / 5);
    let live = world.live();
    for node in &live {
        let others = world.peer_reports.iter();
        let others = others.filter(|(other, _)| *other != node && live.contains(other));
        let merged = merge_reports(others.map(|(_, report)| report));
        world.input(*node, Input::Peers(Arc::new(merged)));
    }
    world.advance(SECOND / 5);
}

fn registrations(world: &World) -> usize {
    let sent = world.sent.iter();
    sent.filter(|sent| sent.label() == "REGISTER").count()
}

/// Accepts the latest REGISTER for this many seconds, and returns its server.
fn accept(world: &mut World, seconds: u32) -> String {
    let register = world.latest("REGISTER");
    world.respond_on_flow(&register, 200, &format!("Expires: {seconds}"), "");
    gossip(world);
    register.to.ip().to_string()
}

/// Returns a cluster that is registered at the first server for this many seconds.
fn registered(seconds: u32) -> World {
    let mut world = cluster(&["sip:b@carrier.example"], |rules| {
        rules.names = vec![name("sip:carrier.example")];
        ping_and_register(rules);
        rules.options_interval = None;
    });
    assert_eq!(accept(&mut world, seconds), "192.0.2.21");
    world
}

#[test]
fn calls_stay_at_the_registered_server_when_dns_changes() {
    for priorities in [[Some(20), Some(10)], [None, Some(10)]] {
        let mut world = registered(3_600);
        publish(&mut world, priorities);
        world.advance(400 * SECOND);

        for node in 0..3 {
            assert_eq!(dial(&mut world, node, &format!("a{node}")), [TO_FIRST]);
            assert_eq!(reply(&mut world, "INVITE", 503, ""), [TO_SECOND]);
            reply(&mut world, "INVITE", 486, "");
        }
    }
}

#[test]
fn rejected_call_starts_one_new_registration() {
    for node in 0..3 {
        let mut world = registered(3_600);
        publish(&mut world, [Some(20), Some(10)]);
        world.advance(400 * SECOND);

        dial(&mut world, node, "a");
        reply(&mut world, "INVITE", 403, "");
        gossip(&mut world);
        assert_eq!(accept(&mut world, 3_600), "192.0.2.22");
        assert_eq!(dial(&mut world, node, "b"), [TO_SECOND]);

        let before = registrations(&world);
        reply(&mut world, "INVITE", 403, "");
        gossip(&mut world);
        assert_eq!(registrations(&world), before, "the number may be barred");
    }
}

#[test]
fn refresh_moves_only_if_dns_prefers_another_server() {
    let refresh = |world: &mut World| {
        let before = registrations(world);
        while registrations(world) == before {
            world.advance(SECOND);
        }
        accept(world, 60)
    };

    let mut world = registered(60);
    publish(&mut world, [Some(10), Some(10)]);
    for _ in 0..12 {
        assert_eq!(refresh(&mut world), "192.0.2.21");
    }

    publish(&mut world, [Some(20), Some(10)]);
    assert!((0..10).any(|_| refresh(&mut world) == "192.0.2.22"));
    assert_eq!(dial(&mut world, 0, "a"), [TO_SECOND]);
}
