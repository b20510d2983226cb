//! Digest authentication of callers: credentials work at any member but for one call only, and an
//! eavesdropper cannot hijack the call (FLOWS.md F2.2, F8.4).

use callring_proto::app::Users;
use callring_proto::io::Input;
use callring_proto::sip::{HeaderName, Message};
use callring_testkit::{CALLER, MS, SECOND, Sent, USERS, World, authorization, request};

const NEEDS_AUTH: &str = "X-Turned-Away: 401\nX-App: porter\n";
/// An address in another network.
const ELSEWHERE: &str = "198.51.100.7:5070";

/// Sends an INVITE to `node` and returns `login`'s credentials for the challenge.
fn authenticate(world: &mut World, node: usize, login: (&str, &str)) -> String {
    world.send(node, "INVITE", "a", 1, "i1", NEEDS_AUTH);
    assert_eq!(world.advance(20 * MS), "401 INVITE");
    let field = authorization(world.last(), "INVITE", login);
    world.send(node, "ACK", "a", 1, "i1", "");
    assert_eq!(world.advance(20 * MS), "");
    field
}

/// The authenticated user that the application saw.
fn caller(world: &World) -> &str {
    world.last().header_named("X-User").unwrap_or_default()
}

fn challenge(response: &Message) -> &str {
    response.header(HeaderName::WwwAuthenticate).unwrap()
}

#[test]
fn credentials_work_at_any_member() {
    let mut world = World::early(3);
    let field = authenticate(&mut world, 0, USERS[0]);
    let invite = request("INVITE", "a", 2, "i2", &format!("{NEEDS_AUTH}{field}"));
    world.datagram(1, &invite);
    assert_eq!(world.advance(SECOND), "200 INVITE, 200 INVITE");
    assert_eq!(caller(&world), "alice@example.com");

    // The credentials are not valid for another Call-ID or another user.
    let other = request("INVITE", "b", 2, "i3", &format!("{NEEDS_AUTH}{field}")).tag("fa");
    world.datagram(2, &other);
    assert_eq!(world.advance(20 * MS), "401 INVITE");
    let stale = challenge(world.last());
    assert!(stale.ends_with("stale=true"), "{stale}");
    let mut world = World::early(3);
    let wrong_user = authenticate(&mut world, 0, USERS[0]).replace("alice", "bob");
    let wrong_user = request("INVITE", "a", 2, "i4", &format!("{NEEDS_AUTH}{wrong_user}"));
    world.datagram(2, &wrong_user);
    assert_eq!(world.advance(20 * MS), "401 INVITE");
    let fresh = challenge(world.last());
    assert!(!fresh.contains("stale"), "{fresh}");
}

#[test]
fn expired_nonce_is_challenged_again() {
    let mut world = World::early(1);
    let field = authenticate(&mut world, 0, USERS[0]);
    world.input(0, Input::NonceEpoch(2));
    world.send(0, "INVITE", "a", 2, "i2", &format!("{NEEDS_AUTH}{field}"));
    assert_eq!(world.advance(20 * MS), "401 INVITE");

    // A removed user is rejected at once.
    let field = authorization(world.last(), "INVITE", USERS[0]);
    let none = Users::read("", &["example.com".to_owned()]).expect("an empty user list is valid");
    world.input(0, Input::Users(none.into()));
    world.send(0, "INVITE", "a", 3, "i3", &format!("{NEEDS_AUTH}{field}"));
    assert_eq!(world.advance(20 * MS), "401 INVITE");
}

/// A successor enforces this too, because the record holds the user.
#[test]
fn only_the_authenticated_caller_can_move_a_call() {
    for dies in [false, true] {
        let mut world = World::early(3);
        let field = authenticate(&mut world, 0, USERS[0]);
        let extra = format!("{NEEDS_AUTH}{field}");
        world.send(0, "INVITE", "a", 2, "i2", &extra);
        world.advance(100 * MS);
        let tag = world.tag_line();
        world.send(0, "ACK", "a", 2, "k", &tag);
        world.advance(SECOND);
        let owner = world.last_sent().node;
        let other = (owner + 1) % 3;
        if dies {
            world.kill(owner);
            world.advance(5 * SECOND);
        }
        let info = |world: &mut World, remote: &str, branch: &str, cseq, further: &str| {
            let info = request("INFO", "a", cseq, branch, &format!("{tag}{further}"));
            world.packet_from(remote, other, info.sent_by(remote).bytes());
            world.advance(3 * SECOND)
        };
        assert_eq!(info(&mut world, CALLER, "n1", 3, ""), "200 INFO");
        assert_eq!(info(&mut world, ELSEWHERE, "n2", 4, ""), "401 INFO");
        let bob = authorization(world.last(), "INFO", USERS[1]);
        assert_eq!(info(&mut world, ELSEWHERE, "n3", 4, &bob), "401 INFO");
        let alice = authorization(world.last(), "INFO", USERS[0]);
        assert_eq!(info(&mut world, ELSEWHERE, "n4", 4, &alice), "200 INFO");
        assert_eq!(caller(&world), "alice@example.com");
        // The call is pinned to the new address, but a BYE is accepted from anywhere.
        assert_eq!(info(&mut world, ELSEWHERE, "n5", 5, ""), "200 INFO");
        world.send(other, "BYE", "a", 6, "b", &tag);
        assert_eq!(world.advance(SECOND), "200 BYE");
    }
}

/// Replays captured credentials from another port at every live member. Each replay must be
/// challenged again.
fn replay(world: &mut World, field: &str, when: &str) {
    for node in world.live() {
        let (branch, attacker) = (format!("{when}{node}"), "192.0.2.9:6000");
        let text = request("INVITE", "a", 9, &branch, &format!("{NEEDS_AUTH}{field}"));
        let before = world.sent.len();
        world.packet_from(attacker, node, text.tag(&branch).sent_by(attacker).bytes());
        world.advance(400 * MS);
        let is_final = |sent: &&Sent| sent.to.port() == 6000 && sent.message.status() > Some(100);
        let finals: Vec<_> = world.sent[before..].iter().filter(is_final).collect();
        assert_eq!(finals.len(), 1, "{branch}");
        assert!(
            challenge(&finals[0].message).ends_with("stale=true"),
            "{branch}"
        );
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn credentials_are_valid_for_one_call() {
    for (owner, dies) in (0..5).flat_map(|owner| [(owner, false), (owner, true)]) {
        let mut world = World::early(5);
        let field = authenticate(&mut world, 0, USERS[0]);
        let extra = format!("X-Turned-Away: 401\nX-Ring: 3000\n{field}");
        world.send(owner, "INVITE", "a", 2, "i2", &extra);
        assert_eq!(world.advance(100 * MS), "180 INVITE");
        let tag = world.tag_line();
        replay(&mut world, &field, "rings");
        assert_eq!(world.advance(920 * MS), "200 INVITE");
        if dies {
            world.kill(owner);
        }
        let other = (owner + 1) % 5;
        world.send(other, "ACK", "a", 2, "k", &tag);
        replay(&mut world, &field, "stands");
        world.send(other, "BYE", "a", 3, "b", &tag);
        assert_eq!(world.advance(SECOND), "200 BYE");
        replay(&mut world, &field, "ended");
        world.advance(35 * SECOND);
        replay(&mut world, &field, "forgotten");
    }
}

/// UAs retry with the same nonce after a 422, a 488 or a redirect.
#[test]
fn rejection_does_not_consume_nonce() {
    let mut world = World::early(3);
    let field = authenticate(&mut world, 0, USERS[0]);
    let extra = format!("X-Refuse: 488\n{field}");
    world.send(0, "INVITE", "a", 2, "i2", &extra);
    assert_eq!(world.advance(20 * MS), "488 INVITE");
    let extra = format!("{NEEDS_AUTH}{field}");
    world.send(1, "INVITE", "a", 3, "i3", &extra);
    assert_eq!(world.advance(100 * MS), "200 INVITE");
}
