//! Quotas, load shedding and bans: an abusive source cannot starve a legitimate caller
//! (docs/security.md).

mod backlog;
mod reflection;
mod shards;
mod source_pinning;

use std::fmt::Display;

use callring_proto::base::ids::CallId;
use callring_proto::base::quota::{Net, Quotas};
use callring_proto::base::rng;
use callring_proto::io::{ControlRequest, ControlResponse, Input, Output};
use callring_proto::sip::locator::Locator;
use callring_testkit::{
    CALLER, MS, Request, SECOND, Sent, UaConnection, World, crlf, request, sealer,
};

const ATTACKER: &str = "203.0.113.66:5070";
const CARRIER: &str = "100.1.1.1:5070";

fn world(nodes: usize, change: impl Fn(&mut Quotas)) -> World {
    let mut quotas = Quotas::default();
    change(&mut quotas);
    World::with_apps(nodes, |apps| apps.quotas(quotas.clone()))
}

fn send(world: &mut World, (from, node): (&str, usize), text: impl Display) {
    world.packet_from(from, node, crlf(text).replace(CALLER, from).into());
}

/// Sends a message and returns what the nodes send within 20 ms.
fn exchange(world: &mut World, path: (&str, usize), text: impl Display) -> String {
    send(world, path, text);
    world.advance(20 * MS)
}

fn in_dialog(world: &World, method: &str, call: &str, cseq: u32) -> Request {
    let tag = format!("To-tag: {}\n", world.tag_of(call));
    request(method, call, cseq, &format!("{call}{method}{cseq}"), &tag)
}

/// Tries to establish a call from this source and returns whether it was answered.
fn try_call(world: &mut World, path: (&str, usize), call: &str) -> bool {
    let answered = exchange(world, path, request("INVITE", call, 1, call, "")) == "200 INVITE";
    if answered {
        let ack = in_dialog(world, "ACK", call, 1);
        exchange(world, path, &ack);
    }
    answered
}

fn hang_up(world: &mut World, path: (&str, usize), call: &str) {
    let bye = in_dialog(world, "BYE", call, 2);
    assert_eq!(exchange(world, path, &bye), "200 BYE");
}

fn count_responses(world: &World, to: &str, status: u16) -> usize {
    let to = to.parse().unwrap();
    let fits = |sent: &&Sent| sent.to == to && sent.message.status() == Some(status);
    world.sent.iter().filter(fits).count()
}

#[test]
fn stale_tag_lookups_are_batched() {
    let [few, many] = [1, 5].map(|per_ms| {
        let mut world = world(5, |_| {});
        assert!(try_call(&mut world, (CALLER, 0), "good"));
        let (sealer, mut rng, before) = (sealer(), rng::from_seed([1; 32]), world.count);
        for n in 0..600 * per_ms {
            let name = format!("old{n}");
            let call = CallId {
                position: sealer.position(name.as_bytes()),
                nonce: 999,
            };
            let tag = sealer.seal_tag(name.as_bytes(), Locator { call, hint: 0 }, &mut rng);
            let bye = request("BYE", &name, 2, &name, "").to_tag(&tag);
            send(&mut world, (ATTACKER, 1), bye);
            if n % per_ms == 0 {
                world.advance(MS);
            }
        }
        for node in 1..5 {
            let info = in_dialog(&world, "INFO", "good", 1 + u32::try_from(node).unwrap());
            send(&mut world, (CALLER, node), &info);
            assert!(world.advance(30 * MS).contains("200 INFO"), "at {node}");
        }
        assert_eq!(count_responses(&world, ATTACKER, 481), 600 * per_ms);
        world.count - before
    });
    assert!(
        many < 2_000 && many < few * 3 / 2,
        "{few} and {many} frames"
    );
}

/// The shard counts as overloaded whenever it sends more than 8 messages in 10 ms.
#[test]
fn heaviest_source_is_shed_first() {
    let mut world = world(1, |quotas| quotas.ban = Some(std::time::Duration::ZERO));
    let busy = |name: &str| request("INVITE", name, 1, name, "X-Turned-Away: 486\n");
    for round in 0..300 {
        let before = world.sent.len();
        for n in 0..100 {
            // An IPv6 sender controls a whole /64.
            let from = format!("[2001:db8::{round}:{n}]:5070");
            send(&mut world, (&from, 0), busy(&format!("e{round}-{n}")));
        }
        send(&mut world, (CARRIER, 0), busy(&format!("c{round}")));
        if round % 5 == 0 {
            send(&mut world, (CALLER, 0), busy(&format!("g{round}")));
        }
        let behind = world.sent.len() - before > 8;
        world.input(0, Input::Overloaded(behind));
        world.advance(10 * MS);
    }
    let served = [CALLER, CARRIER].map(|to| count_responses(&world, to, 486));
    assert_eq!(served, [60, 300]);
    let all = world.sent.len();
    assert!(all < 6_000, "most of the flood is not parsed: {all}");
    world.input(0, Input::Overloaded(false));
    world.advance(SECOND);
    assert!(try_call(&mut world, ("[2001:db8::1]:5070", 0), "later"));
}

#[test]
fn configured_peers_are_shed_last() {
    let mut world = world(1, |_| {});
    world.input(0, Input::Overloaded(true));
    assert!(!try_call(&mut world, (CALLER, 0), "a"));
    assert!(try_call(&mut world, (CARRIER, 0), "b"));
    hang_up(&mut world, (CARRIER, 0), "b");
}

#[test]
fn persistent_abuser_is_temporarily_banned_cluster_wide() {
    for (from, banned) in [
        (ATTACKER, true),
        (CARRIER, false),
        ("127.0.0.1:5070", false),
    ] {
        let mut world = world(3, |_| {});
        assert!(try_call(&mut world, (from, 0), "stands"));
        for _ in 0..1_200 {
            send(&mut world, (from, 0), "nonsense");
            world.advance(4 * MS);
        }
        for node in 0..3 {
            assert_eq!(
                try_call(&mut world, (from, node), &format!("e{node}")),
                !banned,
                "{from}"
            );
            assert!(try_call(&mut world, (CALLER, node), &format!("g{node}")));
        }
        let guess = request("BYE", "x", 2, "x", "To-tag: 1\n");
        assert_eq!(exchange(&mut world, (from, 1), &guess).is_empty(), banned);
        hang_up(&mut world, (from, 2), "stands");
        world.advance(Quotas::BAN);
        assert!(try_call(&mut world, (from, 1), "later"));
    }
}

#[test]
fn operator_ban_reaches_partitioned_member() {
    let mut world = world(3, |_| {});
    for (seconds, name) in [(3_600, "a"), (0, "b")] {
        world.split(&[2]);
        let net = "203.0.113.0/24".parse().unwrap();
        world.ask(0, ControlRequest::Ban { net, seconds });
        let response = world.answers.pop_back();
        assert_eq!(response, Some(ControlResponse::Banned(true)));
        world.advance(SECOND);
        world.heal();
        world.advance(SECOND);
        for node in 0..3 {
            let options = request("OPTIONS", name, 1, name, "");
            let received = exchange(&mut world, (ATTACKER, node), options);
            assert_eq!(received.is_empty(), seconds > 0, "{name} at {node}");
        }
    }
}

#[test]
fn ban_closes_only_the_connections_without_calls() {
    let mut world = world(1, |_| {});
    let mut busy = UaConnection::tcp(&mut world, 0, 1);
    let idle = UaConnection::tcp(&mut world, 0, 2);
    busy.write(&mut world, request("INVITE", "stands", 1, "i", ""));
    assert_eq!(world.advance(20 * MS), "200 INVITE");
    let net = Net::source(busy.flow.remote.ip());
    world.ask(0, ControlRequest::Ban { net, seconds: 60 });

    let invite = crlf(request("INVITE", "new", 1, "new", ""));
    let now = world.now;
    let shard = &mut world.shards_mut(0)[0];
    for (connection, must_close) in [(&busy, false), (&idle, true)] {
        assert!(!shard.admits(now, &connection.flow, invite.as_bytes()));
        let mut outputs = std::iter::from_fn(|| shard.poll_output(now));
        let is_closed = outputs.any(|output| matches!(output, Output::Close { .. }));
        assert_eq!(is_closed, must_close);
    }
}

#[test]
fn calls_are_capped_by_source_and_in_all() {
    let mut world = world(1, |quotas| {
        (quotas.calls, quotas.calls_per_source) = (Some(6), Some(2));
    });
    for (from, want) in [(ATTACKER, 2), (CARRIER, 3), (CALLER, 1)] {
        let answered =
            (0..3).filter(|n| try_call(&mut world, (from, 0), &format!("{}-{n}", &from[..3])));
        assert_eq!(answered.count(), want, "{from}");
    }
    world.advance(60 * SECOND); // they hibernate
    hang_up(&mut world, (CALLER, 0), "192-0");
    assert!(!try_call(&mut world, (ATTACKER, 0), "third"));
    hang_up(&mut world, (ATTACKER, 0), "203-0");
    assert!(try_call(&mut world, (ATTACKER, 0), "second"));
    assert_eq!(world.ended[0].source, CALLER.parse().unwrap());
}

#[test]
fn scarce_memory_is_reserved_for_light_sources() {
    let mut world = world(1, |_| {});
    world.input(0, Input::FreeMemory(200_000));
    let answered = (0..60).filter(|n| try_call(&mut world, (ATTACKER, 0), &format!("e{n}")));
    assert!((10..30).contains(&answered.count()));
    assert!(try_call(&mut world, (CALLER, 0), "good"));
    world.input(0, Input::FreeMemory(0));
    assert!(!try_call(&mut world, (CARRIER, 0), "late"));
    hang_up(&mut world, (CALLER, 0), "good");
}

#[test]
fn oversized_sdp_gets_413_in_invite_and_reinvite() {
    let mut world = world(1, |_| {});
    let large = format!("v=0\r\n{}", "a=x:0123456789\r\n".repeat(1_100));
    assert!(try_call(&mut world, (ATTACKER, 0), "c"));
    for text in [
        request("INVITE", "d", 1, "d", ""),
        in_dialog(&world, "INVITE", "c", 2),
    ] {
        let sent = exchange(&mut world, (ATTACKER, 0), text.sdp(&large));
        assert_eq!(sent, "413 INVITE");
    }
    hang_up(&mut world, (ATTACKER, 0), "c");
}

/// Adds an 8 kB Via, which the response echoes.
fn padded(request: &Request) -> String {
    let via = format!("Via: SIP/2.0/UDP h;x={}\nFrom:", "y".repeat(8_000));
    request.to_string().replace("From:", &via)
}

#[test]
fn large_requests_inside_a_call_count_against_memory() {
    let mut world = world(1, |_| {});
    assert!(try_call(&mut world, (ATTACKER, 0), "c"));
    world.input(0, Input::FreeMemory(0));
    let served = (2..100).filter(|cseq| {
        let info = padded(&in_dialog(&world, "INFO", "c", *cseq));
        exchange(&mut world, (ATTACKER, 0), &info) == "200 INFO"
    });
    assert!((20..50).contains(&served.count()));
    assert_eq!(world.summary(0).out_of_memory, 1);
    hang_up(&mut world, (ATTACKER, 0), "c");
}

#[test]
fn in_dialog_flood_is_shed_before_other_calls() {
    let mut world = world(1, |_| {});
    assert!(try_call(&mut world, (ATTACKER, 0), "c"));
    for round in 0..100 {
        let before = world.sent.len();
        for n in 0..80 {
            let info = in_dialog(&world, "INFO", "c", 2 + round * 80 + n);
            send(&mut world, (ATTACKER, 0), &info);
        }
        let behind = world.sent.len() - before > 8;
        world.input(0, Input::Overloaded(behind));
        world.advance(MS);
        assert!(
            try_call(&mut world, (CALLER, 0), &format!("g{round}")),
            "{round}"
        );
    }
    assert!(count_responses(&world, ATTACKER, 200) < 2_000);
}
