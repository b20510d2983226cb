//! Anti-amplification: a spoofed source receives little traffic, and the Contact that it names
//! receives none.

use callring_testkit::{SECOND, request};

use super::{
    ATTACKER, CARRIER, count_responses, exchange, in_dialog, padded, send, try_call, world,
};

const REJECT: &str = "X-Ring: 10\nX-Refuse: 486\n";

#[test]
fn unvalidated_source_gets_no_retransmissions_except_2xx() {
    for (method, extra, most) in [
        ("INVITE", "", 1),
        ("INVITE", REJECT, 2),
        (
            "INVITE",
            "X-Ring: 50000\nX-Reliable: needed\nSupported: 100rel\n",
            2,
        ),
        ("SUBSCRIBE", "Event: presence\nAccept: text/plain\n", 1),
    ] {
        let mut world = world(1, |_| {});
        let text = request(method, "c", 1, "b", extra).contact("<sip:victim@9.9.9.9>");
        send(&mut world, (ATTACKER, 0), &text);
        let sent = world.advance(120 * SECOND);
        assert_eq!(
            world.sent.len() - count_responses(&world, ATTACKER, 200),
            most,
            "{sent}"
        );
        assert!(
            world
                .sent
                .iter()
                .all(|sent| sent.to.to_string() == ATTACKER)
        );
        assert!(world.owners().is_empty());
    }
}

#[test]
fn rejection_is_retransmitted_to_peers_or_on_request() {
    let text = request("INVITE", "c", 1, "b", REJECT);
    let mut world = world(1, |_| {});
    send(&mut world, (CARRIER, 0), &text);
    world.advance(40 * SECOND);
    assert_eq!(count_responses(&world, CARRIER, 486), 11);
    for times in 1..4 {
        let other = request("INVITE", "d", 1, "b", REJECT).tag("fc");
        send(&mut world, (ATTACKER, 0), other);
        world.advance(SECOND / 10);
        assert_eq!(count_responses(&world, ATTACKER, 486), times);
    }
}

#[test]
fn small_retransmission_gets_no_large_response() {
    let mut world = world(1, |_| {});
    assert!(try_call(&mut world, (ATTACKER, 0), "c"));
    let small = in_dialog(&world, "INFO", "c", 2);
    for (text, want) in [
        (padded(&small), "200 INFO"),
        (small.to_string(), ""),
        (padded(&small), "200 INFO"),
    ] {
        assert_eq!(exchange(&mut world, (ATTACKER, 0), &text), want);
    }
}
