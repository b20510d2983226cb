//! Goal: what `events_url` has taken last of a user is how he stands, whichever member dies and
//! however long the URL is down; phones that sleep are reminded. Method: the test is the URL.

use callring_proto::app::RegistrarUrls;

use super::device::{Device, URL, owner, serve};
use crate::world::{SECOND, World};

fn world() -> World {
    let events = Some(URL.to_owned());
    World::posting(
        3,
        &RegistrarUrls {
            events,
            ..RegistrarUrls::default()
        },
    )
}

/// What the URL takes in so many seconds: events, with the number of phones.
fn taken(world: &mut World, seconds: u32) -> String {
    let mut all = Vec::new();
    for _ in 0..seconds {
        for one in serve(world, Some("")) {
            assert_eq!(one["aor"], "sip:alice@example.com");
            let phones = one["contacts"].as_array().unwrap().len();
            all.push(format!("{} {phones}", one["event"].as_str().unwrap()));
        }
        world.pass(SECOND);
    }
    all.join(", ")
}

#[test]
fn phones_come_go_and_run_out() {
    let mut world = world();
    let (mut desk, mut mobile) = (
        Device::new("desk", 4_000, 0),
        Device::new("mobile", 4_001, 1),
    );
    desk.fields += "Expires: 60\n";
    assert_eq!(desk.registers(&mut world), "200 REGISTER");
    mobile.registers(&mut world);
    assert_eq!(world.tasks.len(), 1, "one at a time");
    assert_eq!(taken(&mut world, 30), "registered 1, registered 2");
    desk.registers(&mut world);
    assert_eq!(taken(&mut world, 58), "", "a refresh is no change");
    assert_eq!(taken(&mut world, 5), "registered 1");
    mobile.fields += "Expires: 0\n";
    mobile.registers(&mut world);
    assert_eq!(taken(&mut world, 700), "unregistered 0");
}

#[test]
fn an_heir_tells_what_is_untold_and_nothing_else() {
    for told in [false, true] {
        let mut world = world();
        Device::new("desk", 4_000, 0).registers(&mut world);
        let mut tries = 0;
        for _ in 0..20 {
            tries += serve(&mut world, told.then_some("")).len();
            world.pass(SECOND);
        }
        assert!(
            if told {
                tries == 1
            } else {
                (5..=10).contains(&tries)
            },
            "{tries}"
        );
        let dead = owner(&mut world);
        world.kill(dead);
        world.tasks.clear();
        world.declare_down(dead);
        assert_eq!(
            taken(&mut world, 60),
            if told { "" } else { "registered 1" }
        );
        assert_eq!(taken(&mut world, 1_200), "unregistered 0");
    }
}

#[test]
fn a_phone_that_sleeps_is_reminded_before_its_registration_ends() {
    let push = Some(URL.to_owned());
    let mut world = World::posting(
        3,
        &RegistrarUrls {
            push,
            ..RegistrarUrls::default()
        },
    );
    let mut mobile = Device::new("mobile", 4_001, 1);
    mobile.fields = "Contact: <sip:m@10.0.0.7;pn-provider=fcm;pn-prid=a%3Ab>\n".to_owned();
    mobile.registers(&mut world);
    let granted = &world.sent.last().unwrap().message;
    assert_eq!(
        granted.header_named("Feature-Caps"),
        Some("*;+sip.pns=\"fcm\"")
    );
    Device::new("desk", 4_000, 0).registers(&mut world);
    let others = super::bound(&world.sent.last().unwrap().message);
    assert!(
        others.contains(&"sip:m@10.0.0.7".to_owned()),
        "no token: {others:?}"
    );
    world.pass(475 * SECOND);
    assert!(world.tasks.is_empty());
    world.pass(10 * SECOND);
    let [notice] = &serve(&mut world, Some(""))[..] else {
        panic!("one phone sleeps")
    };
    assert_eq!([&notice["reason"], &notice["prid"]], ["refresh", "a:b"]);
    mobile.registers(&mut world);
    world.pass(400 * SECOND);
    assert!(world.tasks.is_empty(), "it has refreshed");
    world.pass(2_000 * SECOND);
    assert_eq!(world.tasks.len(), 2, "then it is given up");
}
