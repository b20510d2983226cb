//! Goal: nobody takes more than their share (docs/security.md). Method: somebody with a socket,
//! beside a good caller, in virtual time.

mod overheard;
mod reflection;
mod shards;

use callring_proto::base::ids::CallId;
use callring_proto::base::rng;
use callring_proto::base::shares::Shares;
use callring_proto::io::{Answer, Ask, Input};
use callring_proto::sip::locator::Locator;

use super::world::{MS, PHONE, SECOND, World, request, sealer, with_body};

const EVIL: &str = "203.0.113.66:5070";
const CARRIER: &str = "100.1.1.1:5070";

fn world(nodes: usize, change: impl Fn(&mut Shares)) -> World {
    let mut shares = Shares::default();
    change(&mut shares);
    World::with_apps(nodes, |apps| apps.shares(shares.clone()))
}

fn send(world: &mut World, (from, node): (&str, usize), text: &str) {
    world.packet_from(
        from,
        node,
        text.replace(PHONE, from).replace('\n', "\r\n").into(),
    );
}

/// What is said within a moment.
fn says(world: &mut World, way: (&str, usize), text: &str) -> String {
    send(world, way, text);
    world.pass(20 * MS)
}

fn inside(world: &World, method: &str, call: &str, cseq: u32) -> String {
    let tag = format!("To-tag: {}\n", world.tag_of(call));
    request(method, call, cseq, &format!("{call}{method}{cseq}"), &tag)
}

/// Whether a call from there is answered; it stands then.
fn calls(world: &mut World, way: (&str, usize), call: &str) -> bool {
    let answered = says(world, way, &request("INVITE", call, 1, call, "")) == "200 INVITE";
    if answered {
        let ack = inside(world, "ACK", call, 1);
        says(world, way, &ack);
    }
    answered
}

fn hangs_up(world: &mut World, way: (&str, usize), call: &str) {
    let bye = inside(world, "BYE", call, 2);
    assert_eq!(says(world, way, &bye), "200 BYE");
}

fn told(world: &World, whom: &str, status: u16) -> usize {
    let whom = whom.parse().unwrap();
    world
        .sent
        .iter()
        .filter(|one| one.to == whom && one.message.status() == Some(status))
        .count()
}

#[test]
fn old_tags_cost_frames_by_the_second_and_not_by_the_request() {
    let [few, many] = [1, 5].map(|per_ms| {
        let mut world = world(5, |_| {});
        assert!(calls(&mut world, (PHONE, 0), "good"));
        let (sealer, mut rng, before) = (sealer(), rng::from_seed([1; 32]), world.count);
        for n in 0..600 * per_ms {
            let name = format!("old{n}");
            let call = CallId {
                position: sealer.position(name.as_bytes()),
                nonce: 999,
            };
            let tag = sealer.seal_tag(name.as_bytes(), Locator { call, hint: 0 }, &mut rng);
            send(
                &mut world,
                (EVIL, 1),
                &request("BYE", &name, 2, &name, &format!("To-tag: {tag}\n")),
            );
            if n % per_ms == 0 {
                world.pass(MS);
            }
        }
        for node in 1..5 {
            let info = inside(&world, "INFO", "good", 1 + u32::try_from(node).unwrap());
            send(&mut world, (PHONE, node), &info);
            assert!(world.pass(30 * MS).contains("200 INFO"), "at {node}");
        }
        assert_eq!(told(&world, EVIL, 481), 600 * per_ms);
        world.count - before
    });
    assert!(
        many < 2_000 && many < few * 3 / 2,
        "{few} and {many} frames"
    );
}

/// The shard is behind whenever it has said more than 8 things in 10 ms.
#[test]
fn the_heaviest_source_is_refused_first() {
    let mut world = world(1, |shares| shares.ban = Some(std::time::Duration::ZERO));
    let busy = |name: &str| request("INVITE", name, 1, name, "X-Turned-Away: 486\n");
    for turn in 0..300 {
        let before = world.sent.len();
        for n in 0..100 {
            // In IPv6 anybody has a /64.
            send(
                &mut world,
                (&format!("[2001:db8::{turn}:{n}]:5070"), 0),
                &busy(&format!("e{turn}-{n}")),
            );
        }
        send(&mut world, (CARRIER, 0), &busy(&format!("c{turn}")));
        if turn % 5 == 0 {
            send(&mut world, (PHONE, 0), &busy(&format!("g{turn}")));
        }
        let behind = world.sent.len() - before > 8;
        world.give(0, Input::Overloaded(behind));
        world.pass(10 * MS);
    }
    assert_eq!(
        (told(&world, PHONE, 486), told(&world, CARRIER, 486)),
        (60, 300)
    );
    assert!(
        world.sent.len() < 6_000,
        "most of the flood is not even read: {}",
        world.sent.len()
    );
    world.give(0, Input::Overloaded(false));
    world.pass(SECOND);
    assert!(calls(&mut world, ("[2001:db8::1]:5070", 0), "later"));
}

#[test]
fn where_all_are_light_and_too_many_peers_are_refused_last() {
    let mut world = world(1, |_| {});
    world.give(0, Input::Overloaded(true));
    assert!(!calls(&mut world, (PHONE, 0), "a"));
    assert!(calls(&mut world, (CARRIER, 0), "b"));
    hangs_up(&mut world, (CARRIER, 0), "b");
}

#[test]
fn who_goes_on_though_refused_is_banned_at_all_members_for_a_while() {
    for (from, banned) in [(EVIL, true), (CARRIER, false), ("127.0.0.1:5070", false)] {
        let mut world = world(3, |_| {});
        assert!(calls(&mut world, (from, 0), "stands"));
        for _ in 0..1_200 {
            send(&mut world, (from, 0), "nonsense");
            world.pass(4 * MS);
        }
        for node in 0..3 {
            assert_eq!(
                calls(&mut world, (from, node), &format!("e{node}")),
                !banned,
                "{from}"
            );
            assert!(calls(&mut world, (PHONE, node), &format!("g{node}")));
        }
        let guess = request("BYE", "x", 2, "x", "To-tag: 1\n");
        assert_eq!(says(&mut world, (from, 1), &guess).is_empty(), banned);
        hangs_up(&mut world, (from, 2), "stands");
        world.pass(Shares::BAN);
        assert!(calls(&mut world, (from, 1), "later"));
    }
}

#[test]
fn an_operators_word_reaches_who_was_cut_off() {
    let mut world = world(3, |_| {});
    for (seconds, name) in [(3_600, "a"), (0, "b")] {
        world.split(&[2]);
        let request = Ask::Ban {
            net: "203.0.113.0/24".parse().unwrap(),
            seconds,
        };
        world.give(0, Input::Ask { ask: 1, request });
        assert_eq!(world.answers.pop_back(), Some(Answer::Banned(true)));
        world.pass(SECOND);
        world.heal();
        world.pass(SECOND);
        for node in 0..3 {
            let heard = says(
                &mut world,
                (EVIL, node),
                &self::request("OPTIONS", name, 1, name, ""),
            );
            assert_eq!(heard.is_empty(), seconds > 0, "{name} at {node}");
        }
    }
}

#[test]
fn calls_are_capped_by_source_and_in_all() {
    let mut world = world(1, |shares| {
        (shares.calls, shares.calls_per_source) = (Some(6), Some(2));
    });
    for (from, want) in [(EVIL, 2), (CARRIER, 3), (PHONE, 1)] {
        let answered =
            (0..3).filter(|n| calls(&mut world, (from, 0), &format!("{}-{n}", &from[..3])));
        assert_eq!(answered.count(), want, "{from}");
    }
    world.pass(60 * SECOND); // they rest
    hangs_up(&mut world, (PHONE, 0), "192-0");
    assert!(!calls(&mut world, (EVIL, 0), "third"));
    hangs_up(&mut world, (EVIL, 0), "203-0");
    assert!(calls(&mut world, (EVIL, 0), "second"));
    assert_eq!(world.ended[0].source, PHONE.parse().unwrap());
}

#[test]
fn memory_that_runs_out_is_kept_for_who_has_taken_little() {
    let mut world = world(1, |_| {});
    world.give(0, Input::Room(200_000));
    let answered = (0..60).filter(|n| calls(&mut world, (EVIL, 0), &format!("e{n}")));
    assert!((10..30).contains(&answered.count()));
    assert!(calls(&mut world, (PHONE, 0), "good"));
    world.give(0, Input::Room(0));
    assert!(!calls(&mut world, (CARRIER, 0), "late"));
    hangs_up(&mut world, (PHONE, 0), "good");
}

#[test]
fn a_large_description_is_kept_neither_at_first_nor_later() {
    let mut world = world(1, |_| {});
    let large = format!("v=0\r\n{}", "a=x:0123456789\r\n".repeat(1_100));
    assert!(calls(&mut world, (EVIL, 0), "c"));
    for text in [
        request("INVITE", "d", 1, "d", ""),
        inside(&world, "INVITE", "c", 2),
    ] {
        assert_eq!(
            says(&mut world, (EVIL, 0), &with_body(&text, &large)),
            "413 INVITE"
        );
    }
    hangs_up(&mut world, (EVIL, 0), "c");
}

/// With 8 kB more that its answer echoes.
fn padded(request: &str) -> String {
    request.replace(
        "From:",
        &format!("Via: SIP/2.0/UDP h;x={}\nFrom:", "y".repeat(8_000)),
    )
}

#[test]
fn large_requests_inside_a_call_count_against_memory() {
    let mut world = world(1, |_| {});
    assert!(calls(&mut world, (EVIL, 0), "c"));
    world.give(0, Input::Room(0));
    let served = (2..100).filter(|cseq| {
        let info = padded(&inside(&world, "INFO", "c", *cseq));
        says(&mut world, (EVIL, 0), &info) == "200 INFO"
    });
    assert!((20..50).contains(&served.count()));
    assert_eq!(world.summary(0).out_of_memory, 1);
    hangs_up(&mut world, (EVIL, 0), "c");
}

#[test]
fn a_flood_inside_a_call_is_thinned_before_others_lose_anything() {
    let mut world = world(1, |_| {});
    assert!(calls(&mut world, (EVIL, 0), "c"));
    for turn in 0..100 {
        let before = world.sent.len();
        for n in 0..80 {
            let info = inside(&world, "INFO", "c", 2 + turn * 80 + n);
            send(&mut world, (EVIL, 0), &info);
        }
        let behind = world.sent.len() - before > 8;
        world.give(0, Input::Overloaded(behind));
        world.pass(MS);
        assert!(calls(&mut world, (PHONE, 0), &format!("g{turn}")), "{turn}");
    }
    assert!(told(&world, EVIL, 200) < 2_000);
}
