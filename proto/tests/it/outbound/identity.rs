//! Requests to a peer leave from the listener of its identity (FLOWS.md F8.2).

use callring_proto::app::PeerRules;
use callring_proto::base::flow::Flow;
use callring_proto::cluster::policy::Replication;
use callring_proto::io::{Input, Output};
use callring_proto::shard::Scope;
use callring_testkit::{CALLER, MS, SECOND, World, assert_has, request};

use super::trunk::{PUBLIC, challenge, cluster, dial, header, name, ping_and_register, reply};

fn public(rules: &mut PeerRules) {
    rules.identity = Some(PUBLIC.to_owned());
}

#[track_caller]
fn assert_public(world: &World, method: &str, headers: &[&str]) {
    for name in headers {
        assert_has(&header(world, method, name), &[PUBLIC]);
    }
}

#[test]
fn register_and_options_use_the_identity() {
    let world = cluster(&[], |rules| {
        public(rules);
        ping_and_register(rules);
        rules.names.push(name("sip:carrier.example"));
    });
    assert_public(&world, "REGISTER", &["Via", "Contact"]);
    assert_public(&world, "OPTIONS", &["Via", "Contact"]);
}

#[test]
fn call_keeps_the_identity_through_a_takeover() {
    for target in [
        "sip:b@192.0.2.21",
        "sip:b@carrier.example",
        "sip:b@192.0.2.21;transport=tcp",
    ] {
        let mut world = cluster(&[target], public);
        dial(&mut world, 0, "a");
        assert_public(&world, "INVITE", &["Via", "Contact"]);
        challenge(&mut world, "INVITE", "");
        assert_public(&world, "INVITE", &["Via", "Contact"]);
        reply(&mut world, "INVITE", 200, "");
        assert_public(&world, "ACK", &["Via"]);
        assert_has(&header(&world, "200 INVITE", "Contact"), &["192.0.2.100"]);
        let tag = world.ack(0, "a", "k");
        world.advance(SECOND);
        world.remove(0);
        world.send(1, "BYE", "a", 2, "b", &tag);
        world.advance(SECOND);
        assert_public(&world, "BYE", &["Via"]);
    }
}

#[test]
fn message_uses_the_identity() {
    let mut world = cluster(&["sip:b@192.0.2.21"], public);
    world.send(0, "MESSAGE", "m", 1, "m", "");
    world.advance(20 * MS);
    assert_public(&world, "MESSAGE", &["Via"]);
}

// The second listener was the one on the public address before the node restarted.
#[test]
fn stored_flow_finds_its_listener_at_another_position() {
    let public = format!("{PUBLIC}:5070");
    let mut world = World::cluster(1, Scope::Node, &Replication::default(), |_, meta| {
        meta.sip.push("tls://192.0.2.1:5061".into());
        meta.sip.push(format!("udp://{public}").into());
    });
    let flow = Flow {
        listener: 1,
        advertise: public.as_str().into(),
        ..world.flow(0, CALLER)
    };
    let bytes = request("OPTIONS", "c", 1, "o", "").bytes();

    let now = world.now;
    let shard = &mut world.shards_mut(0)[0];
    shard.handle(now, Input::Sip { flow, bytes });
    let mut outputs = std::iter::from_fn(|| shard.poll_output(now));
    let listener = outputs.find_map(|output| match output {
        Output::Sip { flow, .. } => Some(flow.listener),
        _ => None,
    });
    assert_eq!(listener, Some(2));
}

// A phone behind NAT calls the second listener, which is a virtual IP or on a second network.
#[test]
fn successor_keeps_the_listener_of_a_phone() {
    for shared in [true, false] {
        let public = |index| format!("{PUBLIC}:507{}", if shared { 0 } else { index });
        let scope = if shared { Scope::Cluster } else { Scope::Node };
        let mut world = World::cluster(3, scope, &Replication::default(), |index, meta| {
            meta.sip.push(format!("udp://{}", public(index)).into());
        });
        for (method, to_tag) in [("INVITE", false), ("ACK", true)] {
            let flow = Flow {
                listener: 1,
                advertise: public(0).into(),
                ..world.flow(0, CALLER)
            };
            let tag = if to_tag {
                world.tag_line()
            } else {
                String::new()
            };
            let bytes = request(method, "c", 1, method, &tag)
                .contact("<sip:a@10.9.9.9>")
                .bytes();
            world.input(0, Input::Sip { flow, bytes });
            world.advance(100 * MS);
        }
        world.crash(0);
        world.advance(SECOND);
        let successor = world.owners()[0];
        world.signal(successor, "REFER");
        world.advance(SECOND);
        assert_public(&world, "REFER", &["Via"]);
    }
}
