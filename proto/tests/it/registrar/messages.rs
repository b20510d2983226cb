//! A MESSAGE is forked to all of a user's bindings, one transaction each, and its sender gets 200
//! only from a UA. Two members have a UA each, and the sender uses the third.

use callring_testkit::{MS, SECOND, UaConnection, World, request};

use super::device::{Device, serve};

const ALICE: &str = "alice@example.com";

fn send_message(world: &mut World, node: usize, (to, number): (&str, u32)) -> String {
    let pass = format!("X-Pass: registered:{to}\n");
    world.send(node, "MESSAGE", "m", number, &format!("m{number}"), &pass);
    world.advance(30 * MS)
}

fn two_devices() -> (World, [Device; 2]) {
    let mut world = World::early(3);
    let mut uas = [
        Device::new("desk", 4_000, 0),
        Device::new("mobile", 4_001, 1),
    ];
    for ua in &mut uas {
        let instance = format!(";+sip.instance=\"<urn:x:{}>\"\nSupported: gruu\n", ua.name);
        ua.fields = ua.fields.replace('\n', &instance);
        assert_eq!(ua.register(&mut world), "200 REGISTER");
    }
    (world, uas)
}

#[test]
fn sender_gets_best_response_once() {
    for (statuses, received) in [
        ([200, 200], ["200 MESSAGE", ""]),
        ([415, 202], ["", "202 MESSAGE"]),
        ([500, 415], ["", "415 MESSAGE"]),
        ([603, 415], ["", "603 MESSAGE"]),
        ([401, 500], ["", "403 MESSAGE"]),
    ] {
        let (mut world, mut uas) = two_devices();
        assert_eq!(send_message(&mut world, 2, (ALICE, 1)), "MESSAGE, MESSAGE");
        assert_eq!(
            [0, 1].map(|at| uas[at].respond(&mut world, statuses[at])),
            received
        );
        assert_eq!(world.last_sent().node, 2, "where it came in");
        assert_eq!(world.advance(40 * SECOND), "");
    }
}

#[test]
fn unknown_or_unreachable_user_is_rejected() {
    let (mut world, _) = two_devices();
    let sent = send_message(&mut world, 2, ("zoe@example.com", 1));
    assert_eq!(sent, "404 MESSAGE");
    let sent = send_message(&mut world, 2, ("bob@example.com", 2));
    assert_eq!(sent, "480 MESSAGE");
    send_message(&mut world, 2, (ALICE, 3));
    let sent = world.advance(30 * SECOND);
    assert!(sent.ends_with(", MESSAGE, 480 MESSAGE"), "{sent}");
}

#[test]
fn uri_of_a_local_user_is_not_resolved_by_dns() {
    for (uri, expected) in [
        ("sip:alice@example.com", (1, 1)),
        ("sip:alice@Example.com.;gr=urn:x:mobile", (0, 1)),
    ] {
        let (mut world, [desk, mobile]) = two_devices();
        world.send(2, "MESSAGE", "m", 1, "m", &format!("X-Pass: {uri}\n"));
        world.advance(30 * MS);
        let received = (desk.received(&world).len(), mobile.received(&world).len());
        assert_eq!(received, expected, "{uri}");
    }
}

#[test]
fn gruu_selects_one_binding() {
    let (mut world, [desk, mobile]) = two_devices();
    let granted = String::from_utf8_lossy(world.last().bytes());
    let gruu = "alice@example.com;gr=urn:x:mobile";
    assert!(
        granted.contains(&format!(";pub-gruu=\"sip:{gruu}\"")),
        "{granted}"
    );
    send_message(&mut world, 2, (gruu, 1));
    assert_eq!(
        (desk.received(&world).len(), mobile.received(&world).len()),
        (0, 1)
    );
    let sent = send_message(&mut world, 2, (&format!("{ALICE};gr=urn:x:none"), 2));
    assert_eq!(sent, "480 MESSAGE");
}

#[test]
fn successor_continues_the_same_transaction() {
    let (mut world, mut uas) = two_devices();
    let dead = super::owner(&mut world);
    let ua = uas.iter_mut().find(|ua| ua.node != dead).unwrap();
    send_message(&mut world, ua.node, (ALICE, 1));
    world.kill(dead);
    assert_eq!(ua.respond(&mut world, 200), "");
    let received = world.advance(500 * MS) + &send_message(&mut world, ua.node, (ALICE, 1));
    let got = ua.received(&world);
    assert!(got.len() > 1 && got.iter().all(|message| message.bytes() == got[0].bytes()));
    let received = received + &ua.respond(&mut world, 200);
    assert!(received.contains("200 MESSAGE"), "{received}");
}

#[test]
fn unresponsive_ua_does_not_block_others() {
    let (mut world, [mut desk, _]) = two_devices();
    for number in 1..200 {
        send_message(&mut world, 2, (ALICE, number));
        assert!(
            desk.respond(&mut world, 200).contains("200 MESSAGE"),
            "{number}"
        );
    }
    let refused =
        (200..300).filter(|number| send_message(&mut world, 2, (ALICE, *number)).contains("503"));
    assert_eq!(refused.count(), 100 - 64, "pending messages are bounded");

    let pass = format!("X-Pass: registered:{ALICE}\n");
    let other = request("MESSAGE", "other", 1, "other", &pass);
    world.packet_from("198.51.100.3:5060", 2, other.bytes());
    world.advance(30 * MS);
    let got = desk.received(&world);
    let is_there = got
        .iter()
        .any(|message| message.call_id().starts_with("other"));
    assert!(is_there, "the limit is per sender");
}

#[test]
fn disconnected_ua_gets_push_then_message() {
    let mut world = super::with_webhook(|urls| &mut urls.push);
    let mut ua = Device::new("mobile", 5_070, 0);
    ua.fields = ua.fields.replace('>', ";pn-provider=apns;pn-prid=77>");
    ua.conn = Some(UaConnection::tcp(&mut world, 0, 1));
    ua.register(&mut world);
    ua.conn.take().unwrap().close(&mut world);
    world.advance(SECOND);
    let sent = send_message(&mut world, 2, (ALICE, 1)) + &world.advance(5 * SECOND);
    assert_eq!(sent, "");
    let reasons: Vec<_> = serve(&mut world, Some(""))
        .iter()
        .map(|failure| failure["reason"].clone())
        .collect();
    assert_eq!(reasons, ["message"]);
    ua.conn = Some(UaConnection::tcp(&mut world, 1, 2));
    assert_eq!(ua.register(&mut world), "200 REGISTER, MESSAGE");
    assert_eq!(world.advance(5 * SECOND), "", "a connection has it once");
    assert_eq!(ua.respond(&mut world, 200), "200 MESSAGE");
}

#[test]
fn message_waits_for_reregistration_after_430() {
    let (mut world, mut ua) = (World::early(3), Device::new("mobile", 4_001, 1));
    ua.fields += "Path: <sip:old@192.0.2.9:4001;lr>\n";
    ua.register(&mut world);
    send_message(&mut world, 2, (ALICE, 1));
    assert_eq!(ua.respond(&mut world, 430) + &world.advance(5 * SECOND), "");
    ua.fields = ua.fields.replace("old", "new");
    ua.register(&mut world);
    let [first, second] = &ua.received(&world)[..] else {
        panic!("once by each way")
    };
    assert_ne!(first.branch(), second.branch());
    assert_eq!(ua.respond(&mut world, 200), "200 MESSAGE");
}

/// Tries every ingress member. One of them does not hold the record, so only the MESSAGE can reveal
/// that it is dead.
#[test]
fn dead_ingress_is_bypassed_quickly() {
    for dead in 0..5 {
        let (mut world, mut ua) = (World::early(5), Device::new("desk", 4_000, dead));
        ua.register(&mut world);
        world.advance(5 * SECOND);
        world.kill(dead);
        send_message(&mut world, (dead + 1) % 5, (ALICE, 1));
        world.advance(SECOND);
        assert!(!ua.received(&world).is_empty(), "{dead}");
    }
}
