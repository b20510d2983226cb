//! Registrar webhooks: the last event that `events_url` accepts reflects the user's current
//! bindings, despite member or webhook failures. Sleeping UAs get a push reminder. The test plays
//! the webhook.

use callring_testkit::{SECOND, World};

use super::device::{Device, serve};

fn world() -> World {
    super::with_webhook(|urls| &mut urls.events)
}

/// Accepts events for this many seconds and lists each with its number of contacts.
fn accept_events(world: &mut World, seconds: u32) -> String {
    let mut all = Vec::new();
    for _ in 0..seconds {
        for one in serve(world, Some("")) {
            assert_eq!(one["aor"], "sip:alice@example.com");
            let contacts = one["contacts"].as_array().unwrap().len();
            all.push(format!("{} {contacts}", one["event"].as_str().unwrap()));
        }
        world.advance(SECOND);
    }
    all.join(", ")
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn binding_changes_and_expiry_are_posted() {
    let mut world = world();
    let mut desk = Device::new("desk", 4_000, 0);
    let mut mobile = Device::new("mobile", 4_001, 1);
    desk.fields += "Expires: 60\n";
    assert_eq!(desk.register(&mut world), "200 REGISTER");
    mobile.register(&mut world);
    assert_eq!(world.tasks.len(), 1, "one at a time");
    assert_eq!(accept_events(&mut world, 30), "registered 1, registered 2");
    desk.register(&mut world);
    assert_eq!(accept_events(&mut world, 58), "", "a refresh is no change");
    assert_eq!(accept_events(&mut world, 5), "registered 1");
    mobile.fields += "Expires: 0\n";
    mobile.register(&mut world);
    assert_eq!(accept_events(&mut world, 700), "unregistered 0");
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn successor_posts_only_undelivered_events() {
    for delivered in [false, true] {
        let mut world = world();
        Device::new("desk", 4_000, 0).register(&mut world);
        let mut tries = 0;
        for _ in 0..20 {
            tries += serve(&mut world, delivered.then_some("")).len();
            world.advance(SECOND);
        }
        let expected = if delivered { 1..=1 } else { 5..=10 };
        assert!(expected.contains(&tries), "{tries}");
        let dead = super::owner(&mut world);
        world.kill(dead);
        world.tasks.clear();
        world.declare_down(dead);
        assert_eq!(
            accept_events(&mut world, 60),
            if delivered { "" } else { "registered 1" }
        );
        assert_eq!(accept_events(&mut world, 1_200), "unregistered 0");
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn push_reminder_precedes_expiry() {
    let mut world = super::with_webhook(|urls| &mut urls.push);
    let mut mobile = Device::new("mobile", 4_001, 1);
    mobile.fields = "Contact: <sip:m@10.0.0.7;pn-provider=fcm;pn-prid=a%3Ab>\n".to_owned();
    mobile.register(&mut world);
    let granted = world.last();
    assert_eq!(
        granted.header_named("Feature-Caps"),
        Some("*;+sip.pns=\"fcm\"")
    );
    Device::new("desk", 4_000, 0).register(&mut world);
    let others = super::bindings(world.last());
    assert!(
        others.contains(&"sip:m@10.0.0.7".to_owned()),
        "no token: {others:?}"
    );
    world.advance(475 * SECOND);
    assert!(world.tasks.is_empty());
    world.advance(10 * SECOND);
    let [notice] = &serve(&mut world, Some(""))[..] else {
        panic!("one phone sleeps")
    };
    assert_eq!([&notice["reason"], &notice["prid"]], ["refresh", "a:b"]);
    mobile.register(&mut world);
    world.advance(400 * SECOND);
    assert!(world.tasks.is_empty(), "it has refreshed");
    world.advance(2_000 * SECOND);
    assert_eq!(world.tasks.len(), 2, "then it is given up");
}
