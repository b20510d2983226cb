//! Whoever forges his source has little sent there, and nothing to whom he names.

use super::{CARRIER, EVIL, calls, inside, padded, says, send, told, world};
use crate::world::{PHONE, SECOND, request};

#[test]
fn who_has_shown_nothing_hears_everything_once_but_the_2xx() {
    for (method, extra, most) in [
        ("INVITE", "", 1),
        ("INVITE", "X-Ring: 10\nX-Refuse: 486\n", 2),
        (
            "INVITE",
            "X-Ring: 50000\nX-Reliable: needed\nSupported: 100rel\n",
            2,
        ),
        ("SUBSCRIBE", "Event: presence\nAccept: text/plain\n", 1),
    ] {
        let mut world = world(1, |_| {});
        let text =
            request(method, "c", 1, "b", extra).replace(&format!("a@{PHONE}"), "victim@9.9.9.9");
        send(&mut world, (EVIL, 0), &text);
        let said = world.pass(120 * SECOND);
        assert_eq!(world.sent.len() - told(&world, EVIL, 200), most, "{said}");
        assert!(world.sent.iter().all(|one| one.to == EVIL.parse().unwrap()));
        assert!(world.owners().is_empty());
    }
}

#[test]
fn a_refusal_is_repeated_to_a_peer_and_for_who_pays() {
    let text = request("INVITE", "c", 1, "b", "X-Ring: 10\nX-Refuse: 486\n");
    let mut world = world(1, |_| {});
    send(&mut world, (CARRIER, 0), &text);
    world.pass(40 * SECOND);
    assert_eq!(told(&world, CARRIER, 486), 11);
    for times in 1..4 {
        send(
            &mut world,
            (EVIL, 0),
            &text.replace("Call-ID: c", "Call-ID: d"),
        );
        world.pass(SECOND / 10);
        assert_eq!(told(&world, EVIL, 486), times);
    }
}

#[test]
fn a_small_repetition_draws_no_large_answer() {
    let mut world = world(1, |_| {});
    assert!(calls(&mut world, (EVIL, 0), "c"));
    let small = inside(&world, "INFO", "c", 2);
    for (text, want) in [
        (padded(&small), "200 INFO"),
        (small.clone(), ""),
        (padded(&small), "200 INFO"),
    ] {
        assert_eq!(says(&mut world, (EVIL, 0), &text), want);
    }
}
