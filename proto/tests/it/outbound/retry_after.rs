//! A server that responds with 503 and Retry-After gets no calls for that time (RFC 3261 21.5.4).

use std::sync::Arc;

use callring_proto::base::peer::merge_reports;
use callring_proto::io::Input;
use callring_testkit::SECOND;

use super::trunk::{TO_FIRST, TO_SECOND, cluster, dial, header, reply};

const BOTH: [&str; 2] = ["sip:b@192.0.2.21", "sip:b@192.0.2.22"];
const REJECTED: &str = "503 INVITE to 192.0.2.9:5070 by udp";

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn server_is_skipped_until_the_period_ends() {
    for targets in [&BOTH[..], &["sip:b@carrier.example"]] {
        for (value, seconds) in [("60 (busy);duration=9", 60), ("99999999999", 300)] {
            let mut world = cluster(targets, |_| {});
            dial(&mut world, 0, "a");
            let sent = reply(&mut world, "INVITE", 503, &format!("Retry-After: {value}"));
            assert_eq!(sent, [TO_SECOND]);
            world.advance((seconds - 1) * SECOND);
            assert_eq!(dial(&mut world, 0, "b"), [TO_SECOND]);
            assert_eq!(reply(&mut world, "INVITE", 503, ""), [REJECTED]);
            world.advance(SECOND);
            assert_eq!(dial(&mut world, 0, "c"), [TO_FIRST]);
        }
    }
}

#[test]
fn other_failures_affect_only_their_call() {
    for (status, extra) in [
        (503, ""),
        (503, "Retry-After: 0"),
        (503, "Retry-After: soon"),
        (480, "Retry-After: 60"),
    ] {
        let mut world = cluster(&BOTH, |_| {});
        dial(&mut world, 0, "a");
        reply(&mut world, "INVITE", status, extra);
        assert_eq!(dial(&mut world, 0, "b"), [TO_FIRST], "{status} {extra}");
    }
}

#[test]
fn retry_after_is_not_forwarded_to_the_caller() {
    let mut world = cluster(&BOTH[..1], |_| {});
    dial(&mut world, 0, "a");
    assert_eq!(
        reply(&mut world, "INVITE", 503, "Retry-After: 60"),
        [REJECTED]
    );
    assert_eq!(header(&world, "503 INVITE", "Retry-After"), "");
}

/// Two members each receive one server's 503. The test carries their reports to the third.
#[test]
fn all_members_skip_the_server() {
    let mut world = cluster(&BOTH, |_| {});
    let mut reports = Vec::new();
    for (node, extras) in [["Retry-After: 60", ""], ["", "Retry-After: 60"]]
        .iter()
        .enumerate()
    {
        dial(&mut world, node, &format!("a{node}"));
        for extra in extras {
            reply(&mut world, "INVITE", 503, extra);
        }
        world.advance(SECOND);
        reports.push(world.peer_reports.remove(&node).unwrap());
    }
    world.input(2, Input::Peers(Arc::new(merge_reports(&reports))));
    assert_eq!(dial(&mut world, 2, "b"), [REJECTED]);
    world.advance(60 * SECOND);
    let ended = world.peer_reports.remove(&1).unwrap();
    let [keys, earlier_keys] = [&ended, &reports[0]]
        .map(|map| Vec::from_iter(map.to_entries().into_iter().map(|(key, _)| key)));
    assert_eq!(keys, earlier_keys, "gossip removes no keys");
    world.input(2, Input::Peers(Arc::new(ended)));
    assert_eq!(dial(&mut world, 2, "c"), [TO_FIRST]);
}
