//! A push token outlives its binding, until the endpoint, the operator or the push service removes
//! it (NAMES.md N29).

use callring_proto::app::TaskError;
use callring_proto::base::time::{Instant, millis};
use callring_proto::shard::unregister;
use callring_testkit::{MS, SECOND, URL, World, sealer};

use super::device::{Device, serve};

fn contact(token: &str) -> String {
    format!("Contact: <sip:m@10.0.0.7;pn-provider=fcm;pn-prid={token}>\nExpires: 60\n")
}

/// Returns a cluster in which the binding of a sleeping UA has expired.
fn expired() -> (World, Device) {
    let mut world = super::with_webhook(|urls| &mut urls.push);
    let mut mobile = Device::new("mobile", 4_001, 1);
    mobile.fields = contact("first");
    assert_eq!(mobile.register(&mut world), "200 REGISTER");
    world.advance(61 * SECOND);
    (world, mobile)
}

/// Sends the user a MESSAGE.
fn send_message(world: &mut World) {
    let node = world.live()[0];
    let number = millis(world.now.since(Instant::START));
    let pass = "X-Pass: registered:alice@example.com\n";
    world.send(node, "MESSAGE", "m", number, &format!("m{number}"), pass);
    world.advance(SECOND);
}

/// Returns the tokens to which a MESSAGE causes a push.
fn woken(world: &mut World) -> Vec<String> {
    send_message(world);
    let pushes = serve(world, Some(""));
    Vec::from_iter(
        pushes
            .iter()
            .map(|push| push["prid"].as_str().unwrap().to_owned()),
    )
}

#[test]
fn token_survives_its_binding_and_its_owner() {
    let (mut world, _) = expired();
    assert_eq!(woken(&mut world), ["first"]);
    assert!(world.sent.iter().all(|sent| sent.label() != "MESSAGE"));

    let owner = super::owner(&mut world);
    world.crash(owner);
    world.advance(700 * SECOND);
    world.tasks.clear();
    assert_eq!(woken(&mut world), ["first"]);
}

#[test]
fn endpoint_removes_or_replaces_its_token() {
    for (fields, expected) in [
        (contact("first").replace("60", "0"), &[][..]),
        ("Contact: *\nExpires: 0\n".to_owned(), &[]),
        ("Contact: <sip:m@10.0.0.7>\n".to_owned(), &[]),
        (contact("second"), &["second"]),
        ("Contact: <sip:desk@10.0.0.8>\n".to_owned(), &["first"]),
    ] {
        let (mut world, mut mobile) = expired();
        let owner = super::owner(&mut world);
        mobile.fields.clone_from(&fields);
        assert_eq!(mobile.register(&mut world), "200 REGISTER");

        world.crash(owner);
        world.advance(SECOND);
        assert_eq!(woken(&mut world), expected, "{fields}");
    }
}

#[test]
fn operator_removes_a_token() {
    let (mut world, _) = expired();
    assert_eq!(super::contacts(&mut world).len(), 1, "it is listed");
    world.ask(0, unregister(&sealer(), "alice@example.com", None));
    world.advance(30 * MS);
    assert_eq!(woken(&mut world), [""; 0]);
}

#[test]
fn only_410_from_push_url_removes_a_token() {
    for (status, expected) in [("410 Gone", &[][..]), ("404 Not Found", &["first"])] {
        let (mut world, _) = expired();
        send_message(&mut world);
        let push = world.tasks.pop().expect("a push");
        world.task_done(
            &push,
            Err(TaskError::Failed(format!("{URL} returned {status}"))),
        );
        world.advance(30 * MS);
        assert_eq!(woken(&mut world), expected);
    }
}
