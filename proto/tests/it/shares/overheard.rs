//! Overheard tags lead no call away; a phone that has moved keeps its own.

use callring_proto::base::shares::{Pin, Shares};
use callring_proto::sip::ResponseBuilder;

use super::{CARRIER, EVIL, calls, hangs_up, inside, says, world};
use crate::world::{PHONE, SECOND, request, with_body};

#[test]
fn a_request_from_elsewhere_is_served_only_if_the_old_address_is_silent() {
    for (answers, want) in [
        (true, "403 INFO"),
        (false, "OPTIONS, OPTIONS, OPTIONS, 200 INFO"),
    ] {
        let mut world = world(3, |_| {});
        assert!(calls(&mut world, (PHONE, 0), "c"));
        world.pass(60 * SECOND);
        let stolen = inside(&world, "INFO", "c", 1_000_000);
        assert_eq!(says(&mut world, (EVIL, 1), &stolen), "OPTIONS");
        let asked = world.sent.last().unwrap();
        assert_eq!(asked.to, PHONE.parse().unwrap());
        if answers {
            let answer = ResponseBuilder::new(&asked.message, 405)
                .to_tag("t")
                .build();
            world.packet(2, answer.unwrap());
        }
        assert_eq!(world.pass(3 * SECOND), want);
        hangs_up(&mut world, (PHONE, 0), "c"); // with a lower number than the thief's
    }
}

#[test]
fn from_where_is_as_pin_says() {
    type Change = fn(&mut Shares);
    let other = "100.2.2.2:5070";
    let table: [(&str, &str, Change, &str); 6] = [
        (PHONE, "192.0.2.9:6000", |_| {}, "200 INFO"),
        (PHONE, EVIL, |shares| shares.unpinned.push(0), "200 INFO"),
        (CARRIER, other, |_| {}, "200 INFO"),
        (CARRIER, EVIL, |_| {}, "403 INFO"),
        (
            CARRIER,
            EVIL,
            |shares| shares.pins.push(("carrier".into(), Pin::None)),
            "200 INFO",
        ),
        (
            CARRIER,
            other,
            |shares| shares.pins.push(("carrier".into(), Pin::Source)),
            "OPTIONS",
        ),
    ];
    for (first, then, change, want) in table {
        let mut world = world(1, change);
        assert!(calls(&mut world, (first, 0), "c"));
        let info = inside(&world, "INFO", "c", 2);
        assert_eq!(says(&mut world, (then, 0), &info), want, "{first} {then}");
    }
}

#[test]
fn neither_a_replay_nor_an_ack_from_elsewhere_leads_anything_away() {
    for caller in [PHONE, CARRIER] {
        let mut world = world(1, |_| {});
        let invite = request("INVITE", "c", 1, "b;rport", "X-Ring: 1000\n").replace(PHONE, caller);
        assert_eq!(says(&mut world, (caller, 0), &invite), "180 INVITE");
        world.packet_from(EVIL, 0, invite.replace('\n', "\r\n").into());
        assert_eq!(world.pass(SECOND / 10), "OPTIONS");
        let answer = ResponseBuilder::new(&world.sent[1].message, 200)
            .to_tag("t")
            .build();
        world.packet_from(caller, 0, answer.unwrap());
        assert_eq!(world.pass(SECOND), "200 INVITE");
        let ack = with_body(&inside(&world, "ACK", "c", 1), "v=0\r\n");
        says(&mut world, (EVIL, 0), &ack);
        assert_eq!(
            world.pass(SECOND),
            "200 INVITE",
            "it still waits for its ACK"
        );
        assert!(
            world
                .sent
                .iter()
                .all(|one| one.to == caller.parse().unwrap())
        );
    }
}
