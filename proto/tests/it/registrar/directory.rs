//! Goal: users that a URL knows register and call, and its failure locks nobody out who is
//! registered (NAMES.md N11). Method: the test is the URL.

use callring_proto::app::RegistrarUrls;
use callring_proto::sip::digest::Hash;
use serde_json::json;

use super::bound;
use super::device::{Device, URL, serve};
use crate::logins::answer;
use crate::world::{MS, SECOND, USERS, World, request};

const CAROL: (&str, &str) = ("carol", "singer");

fn world() -> World {
    let users = Some(URL.to_owned());
    World::posting(
        3,
        &RegistrarUrls {
            users,
            ..RegistrarUrls::default()
        },
    )
}

fn carol(name: &'static str, port: u16) -> Device {
    let mut phone = Device::new(name, port, usize::from(port % 3));
    (phone.login, phone.user) = (CAROL, "carol");
    phone
}

fn account(hash: Hash, more: &str) -> String {
    format!(
        r#"{{"ha1":"{}"{more}}}"#,
        hash.secret(CAROL.0, "example.com", CAROL.1)
    )
}

/// What a phone hears if the URL says this.
fn hears(world: &mut World, phone: &mut Device, said: Option<&str>) -> String {
    assert_eq!(phone.registers(world), "", "it waits");
    assert_eq!(serve(world, said).len(), 1);
    world.pass(100 * MS)
}

#[test]
fn the_url_says_who_may_register_what() {
    let md5 = |more| account(Hash::Md5, more);
    for (user, said, status) in [
        ("carol", md5(""), 200),
        ("carol", "{}".to_owned(), 401),
        ("carol", format!(r#"{{"ha1":"{:032}"}}"#, 0), 401),
        ("carol", r#"{"ha1":"singer"}"#.to_owned(), 503),
        ("carol", r#"{"error":"db down"}"#.to_owned(), 503),
        ("carol", "<html>".to_owned(), 503),
        ("carol", md5(r#","contacts":0"#), 503),
        ("sales", md5(""), 403),
        ("sales", md5(r#","aors":["sip:sales@Example.com"]"#), 200),
        ("carol", md5(r#","aors":["sales@example.com"]"#), 403),
    ] {
        let (mut world, mut phone) = (world(), carol("desk", 4_000));
        phone.user = user;
        phone.registers(&mut world);
        let aor = format!("sip:{user}@example.com");
        let asked =
            json!({"user": "carol", "realm": "example.com", "aor": aor, "source": "192.0.2.9"});
        assert_eq!(serve(&mut world, Some(&said)), [asked]);
        assert_eq!(
            world.pass(100 * MS),
            format!("{status} REGISTER"),
            "{user}: {said}"
        );
    }
}

#[test]
fn who_has_a_better_hash_is_asked_for_that() {
    let (mut world, mut phone) = (world(), carol("desk", 4_000));
    let said = account(Hash::Sha256, "");
    assert_eq!(hears(&mut world, &mut phone, Some(&said)), "401 REGISTER");
    phone.proves(&mut world);
    serve(&mut world, Some(&said));
    assert_eq!(world.pass(100 * MS), "200 REGISTER");
}

#[test]
fn the_url_says_how_many_phones_and_no_phone_does() {
    for (more, claims, phones) in [(r#","contacts":1"#, 9, 1), ("", 1, 2)] {
        let mut world = world();
        for mut phone in [carol("desk", 4_000), carol("mobile", 4_001)] {
            phone.fields += &format!("Callring-Contacts: {claims}\n");
            hears(&mut world, &mut phone, Some(&account(Hash::Md5, more)));
        }
        assert_eq!(bound(&world.sent.last().unwrap().message).len(), phones);
    }
}

#[test]
fn without_an_answer_phones_refresh_and_nothing_else() {
    let (mut world, mut desk) = (world(), carol("desk", 4_000));
    assert_eq!(hears(&mut world, &mut desk, None), "503 REGISTER");
    assert!(
        world
            .sent
            .last()
            .unwrap()
            .message
            .header_named("Retry-After")
            .is_some()
    );
    let said = account(Hash::Md5, "");
    assert_eq!(hears(&mut world, &mut desk, Some(&said)), "200 REGISTER");
    for node in 0..3 {
        desk.node = node;
        assert_eq!(hears(&mut world, &mut desk, None), "200 REGISTER");
    }
    assert_eq!(
        hears(&mut world, &mut carol("mobile", 4_000), None),
        "503 REGISTER"
    );
    let own = std::mem::replace(&mut desk.address, "198.51.100.7:4000".to_owned());
    assert_eq!(
        hears(&mut world, &mut desk, None),
        "503 REGISTER",
        "a thief"
    );
    desk.address = own;
    desk.fields += "Expires: 0\n";
    assert_eq!(hears(&mut world, &mut desk, None), "503 REGISTER");
    let listed = Device::new("hers", 4_002, 0).registers(&mut world);
    assert_eq!(listed, "200 REGISTER", "the file counts first");
}

#[test]
fn strangers_cost_the_url_little() {
    let (mut world, mut phone) = (world(), carol("desk", 4_000));
    phone.shows(&mut world, "");
    phone.address = "198.51.100.7:4000".to_owned();
    assert_eq!(
        phone.proves(&mut world),
        "401 REGISTER",
        "nobody has asked that address"
    );
    assert!(world.tasks.is_empty());
    for _ in 0..200 {
        phone.proves(&mut world);
    }
    assert_eq!(std::mem::take(&mut world.tasks).len(), 32);
    let said = account(Hash::Md5, "");
    assert_eq!(
        hears(&mut world, &mut carol("good", 4_000), Some(&said)),
        "200 REGISTER"
    );
}

#[test]
fn a_caller_is_known_by_the_url() {
    let away = "X-Turned-Away: 401\nX-App: porter\n";
    let known = account(Hash::Md5, "");
    for (said, heard) in [(Some(&*known), "200"), (Some("{}"), "401"), (None, "503")] {
        let mut world = world();
        world.datagram(0, &request("INVITE", "a", 1, "i1", away));
        let shown = answer(&world.sent[0].message, "INVITE", CAROL);
        for _ in 0..3 {
            world.datagram(
                1,
                &request("INVITE", "a", 2, "i2", &format!("{away}{shown}")),
            );
        }
        assert_eq!(
            serve(&mut world, said).len(),
            1,
            "once, however often it is repeated"
        );
        assert_eq!(world.pass(100 * MS), format!("401 INVITE, {heard} INVITE"));
    }
}

#[test]
fn an_unchecked_refresh_harms_nobody() {
    let (mut world, mut desk, mut thief) = (world(), carol("desk", 4_000), carol("desk", 4_000));
    let said = account(Hash::Md5, "");
    hears(&mut world, &mut desk, Some(&said));
    thief.cseq = 1_000_000;
    thief.fields += "Expires: 60\n";
    hears(&mut world, &mut thief, None);
    world.pass(100 * SECOND);
    assert_eq!(hears(&mut world, &mut desk, None), "200 REGISTER");
}

#[test]
fn nobody_calls_or_writes_as_another_user() {
    let fields = "X-Turned-Away: 401\nX-App: porter\nX-Pass: sip:b@192.0.2.20\n";
    let said = account(Hash::Md5, r#","aors":["sales@example.com"]"#);
    for (login, from, may) in [
        (USERS[0], "alice", true),
        (USERS[0], "+4930123", true),
        (USERS[0], "bob", false),
        (CAROL, "sales", true),
        (CAROL, "dave", false),
    ] {
        for (method, served) in [("INVITE", "200 INVITE"), ("MESSAGE", "MESSAGE")] {
            let mut world = world();
            world.datagram(0, &request("INVITE", "a", 1, "i1", fields));
            world.pass(MS);
            let shown = answer(&world.sent[0].message, method, login);
            let text = request(method, "a", 2, "i2", &format!("{fields}{shown}"));
            world.datagram(
                0,
                &text.replace("a@192.0.2.9>", &format!("{from}@example.com>")),
            );
            serve(&mut world, Some(&said));
            let expected = if may {
                served.to_owned()
            } else {
                format!("403 {method}")
            };
            assert_eq!(world.pass(100 * MS), expected, "{} as {from}", login.0);
        }
    }
}
