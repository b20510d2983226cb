//! Goal: a MESSAGE reaches every phone of a user in one transaction each, and its sender hears 200
//! only from a phone. Method: phones at two members, a sender at the third.

use callring_proto::app::RegistrarUrls;

use super::device::{Device, URL, owner, serve};
use crate::world::{MS, SECOND, World, request};

const ALICE: &str = "alice@example.com";

fn write(world: &mut World, node: usize, (to, number): (&str, u32)) -> String {
    let pass = format!("X-Pass: registered:{to}\n");
    world.datagram(
        node,
        &request("MESSAGE", "m", number, &format!("m{number}"), &pass),
    );
    world.pass(30 * MS)
}

fn two_phones() -> (World, [Device; 2]) {
    let mut world = World::early(3);
    let mut phones = [
        Device::new("desk", 4_000, 0),
        Device::new("mobile", 4_001, 1),
    ];
    for phone in &mut phones {
        let instance = format!(
            ";+sip.instance=\"<urn:x:{}>\"\nSupported: gruu\n",
            phone.name
        );
        phone.fields = phone.fields.replace('\n', &instance);
        assert_eq!(phone.registers(&mut world), "200 REGISTER");
    }
    (world, phones)
}

#[test]
fn the_sender_hears_the_best_answer_once() {
    for (statuses, heard) in [
        ([200, 200], ["200 MESSAGE", ""]),
        ([415, 202], ["", "202 MESSAGE"]),
        ([500, 415], ["", "415 MESSAGE"]),
        ([603, 415], ["", "603 MESSAGE"]),
        ([401, 500], ["", "403 MESSAGE"]),
    ] {
        let (mut world, mut phones) = two_phones();
        assert_eq!(write(&mut world, 2, (ALICE, 1)), "MESSAGE, MESSAGE");
        assert_eq!(
            [0, 1].map(|at| phones[at].answers(&mut world, statuses[at])),
            heard
        );
        assert_eq!(world.sent.last().unwrap().node, 2, "where it came in");
        assert_eq!(world.pass(40 * SECOND), "");
    }
}

#[test]
fn nobody_is_there() {
    let (mut world, _) = two_phones();
    assert_eq!(write(&mut world, 2, ("zoe@example.com", 1)), "404 MESSAGE");
    assert_eq!(write(&mut world, 2, ("bob@example.com", 2)), "480 MESSAGE");
    write(&mut world, 2, (ALICE, 3));
    assert!(world.pass(30 * SECOND).ends_with(", MESSAGE, 480 MESSAGE"));
}

#[test]
fn a_gruu_names_one_phone() {
    let (mut world, [desk, mobile]) = two_phones();
    let granted = String::from_utf8_lossy(world.sent.last().unwrap().message.bytes());
    let gruu = "alice@example.com;gr=urn:x:mobile";
    assert!(
        granted.contains(&format!(";pub-gruu=\"sip:{gruu}\"")),
        "{granted}"
    );
    write(&mut world, 2, (gruu, 1));
    assert_eq!((desk.got(&world).len(), mobile.got(&world).len()), (0, 1));
    assert_eq!(
        write(&mut world, 2, (&format!("{ALICE};gr=urn:x:none"), 2)),
        "480 MESSAGE"
    );
}

#[test]
fn the_next_owner_goes_on_in_the_same_transaction() {
    let (mut world, mut phones) = two_phones();
    let dead = owner(&mut world);
    let phone = phones.iter_mut().find(|one| one.node != dead).unwrap();
    write(&mut world, phone.node, (ALICE, 1));
    world.kill(dead);
    assert_eq!(phone.answers(&mut world, 200), "");
    let heard = world.pass(500 * MS) + &write(&mut world, phone.node, (ALICE, 1));
    let got = phone.got(&world);
    assert!(got.len() > 1 && got.iter().all(|one| one.bytes() == got[0].bytes()));
    let heard = heard + &phone.answers(&mut world, 200);
    assert!(heard.contains("200 MESSAGE"), "{heard}");
}

#[test]
fn a_silent_phone_keeps_nothing_from_another() {
    let (mut world, [mut desk, _]) = two_phones();
    for number in 1..200 {
        write(&mut world, 2, (ALICE, number));
        assert!(
            desk.answers(&mut world, 200).contains("200 MESSAGE"),
            "{number}"
        );
    }
    let refused =
        (200..300).filter(|number| write(&mut world, 2, (ALICE, *number)).contains("503"));
    assert_eq!(refused.count(), 100 - 64, "what nobody takes is bounded");

    let pass = format!("X-Pass: registered:{ALICE}\n");
    let other = request("MESSAGE", "other", 1, "other", &pass);
    world.packet_from(
        "198.51.100.3:5060",
        2,
        other.replace('\n', "\r\n").replace("\r\r", "\r").into(),
    );
    world.pass(30 * MS);
    let got = desk.got(&world);
    let is_there = got.iter().any(|one| one.call_id().starts_with("other"));
    assert!(is_there, "and one sender does not take it all");
}

#[test]
fn a_phone_without_a_connection_is_woken_and_waited_for() {
    let push = Some(URL.to_owned());
    let mut world = World::posting(
        3,
        &RegistrarUrls {
            push,
            ..RegistrarUrls::default()
        },
    );
    let mut phone = Device::new("mobile", 5_070, 0);
    phone.fields = phone.fields.replace('>', ";pn-provider=apns;pn-prid=77>");
    phone.line = Some(world.connect(0, 1));
    phone.registers(&mut world);
    world.hang_up_line(&phone.line.take().unwrap());
    world.pass(SECOND);
    assert_eq!(
        write(&mut world, 2, (ALICE, 1)) + &world.pass(5 * SECOND),
        ""
    );
    let reasons: Vec<_> = serve(&mut world, Some(""))
        .iter()
        .map(|one| one["reason"].clone())
        .collect();
    assert_eq!(reasons, ["message"]);
    phone.line = Some(world.connect(1, 2));
    assert_eq!(phone.registers(&mut world), "200 REGISTER, MESSAGE");
    assert_eq!(world.pass(5 * SECOND), "", "a connection has it once");
    assert_eq!(phone.answers(&mut world, 200), "200 MESSAGE");
}

#[test]
fn a_phone_that_its_proxy_has_lost_is_waited_for() {
    let (mut world, mut phone) = (World::early(3), Device::new("mobile", 4_001, 1));
    phone.fields += "Path: <sip:old@192.0.2.9:4001;lr>\n";
    phone.registers(&mut world);
    write(&mut world, 2, (ALICE, 1));
    assert_eq!(phone.answers(&mut world, 430) + &world.pass(5 * SECOND), "");
    phone.fields = phone.fields.replace("old", "new");
    phone.registers(&mut world);
    let [first, second] = &phone.got(&world)[..] else {
        panic!("once by each way")
    };
    assert_ne!(first.branch(), second.branch());
    assert_eq!(phone.answers(&mut world, 200), "200 MESSAGE");
}

/// Whichever member a phone has registered at: one of them has no part in the name, and nobody but
/// the MESSAGE has a reason to find out that it is dead.
#[test]
fn a_dead_member_is_soon_no_way_any_more() {
    for dead in 0..5 {
        let (mut world, mut phone) = (World::early(5), Device::new("desk", 4_000, dead));
        phone.registers(&mut world);
        world.pass(5 * SECOND);
        world.kill(dead);
        write(&mut world, (dead + 1) % 5, (ALICE, 1));
        world.pass(SECOND);
        assert!(!phone.got(&world).is_empty(), "{dead}");
    }
}
