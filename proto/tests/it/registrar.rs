//! Goal: what a phone was told 200 for is in every later answer, whichever member it asks and
//! whichever dies (NAMES.md 1). Method: a phone that asks one member after the other.

mod device;
mod directory;
mod events;
mod messages;
mod refreshes;
mod vouched;

use std::sync::Arc;

use callring_proto::app::Users;
use callring_proto::base::refused::SignalError;
use callring_proto::cluster::policy::Replication;
use callring_proto::io::{Answer, Input};
use callring_proto::shard::unregister;
use callring_proto::sip::{HeaderName, Message};

use super::logins::answer;
use super::world::{MS, SECOND, USERS, World, request, sealer};

/// A phone of alice's.
struct Phone {
    cseq: u32,
    /// What shows her password.
    shown: String,
}

impl Phone {
    fn new(world: &mut World) -> Self {
        let mut phone = Self {
            cseq: 0,
            shown: String::new(),
        };
        phone.says(world, 0, "");
        assert_eq!(world.pass(20 * MS), "401 REGISTER");
        let refusal = &world.sent.last().expect("just now").message;
        phone.shown = answer(refusal, "REGISTER", USERS[0]);
        phone
    }

    /// It says so at `node`; `contact` is empty where it only asks.
    fn says(&mut self, world: &mut World, node: usize, contact: &str) {
        self.cseq += 1;
        let text = request(
            "REGISTER",
            "r",
            self.cseq,
            &format!("r{}", self.cseq),
            &self.shown,
        );
        let text = text
            .replace("To: <sip:ivr@192.0.2.1>", "To: <sip:alice@example.com>")
            .replace("Contact: <sip:a@192.0.2.9:5070>\n", contact);
        world.datagram(node, &text);
    }

    /// What it is told then: all that is bound.
    fn hears(&mut self, world: &mut World, node: usize, contact: &str) -> Vec<String> {
        self.says(world, node, contact);
        for _ in 0..100 {
            if world.pass(20 * MS).contains("REGISTER") {
                return bound(&world.sent.last().expect("just now").message);
            }
            // RFC 3261 17.1.2: it repeats itself.
            self.cseq -= 1;
            self.says(world, node, contact);
        }
        panic!("nobody answers");
    }
}

fn bound(answer: &Message) -> Vec<String> {
    assert_eq!(answer.status(), Some(200), "{answer:?}");
    let values = answer.values(HeaderName::Contact);
    let uris = values.map(|value| value.split(['<', '>']).nth(1).unwrap_or_default());
    uris.map(str::to_owned).collect()
}

#[test]
fn a_registration_outlives_its_owner() {
    for owner_too in [false, true] {
        let mut world = World::early(4);
        let mut phone = Phone::new(&mut world);
        let told = phone.hears(&mut world, 1, "Contact: <sip:desk@192.0.2.9>\n");
        assert_eq!(told, ["sip:desk@192.0.2.9"]);
        let owner = (0..4).find(|node| !world.users(*node).is_empty());
        let owner = owner.expect("somebody has them");
        let dead = if owner_too { owner } else { (owner + 1) % 4 };
        world.kill(dead);
        for node in (0..4).filter(|node| *node != dead) {
            assert_eq!(
                phone.hears(&mut world, node, ""),
                told,
                "{node} without {dead}"
            );
        }
    }
}

/// What waits for a name's owner is done with as soon as it is answered: nothing is lost for being
/// one too many.
#[test]
fn a_hundred_questions_in_a_row_are_answered() {
    let mut world = World::early(3);
    let mut phone = Phone::new(&mut world);
    phone.hears(&mut world, 0, "Contact: <sip:desk@192.0.2.9>\n");
    for node in 0..3 {
        for _ in 0..100 {
            phone.says(&mut world, node, "");
            let answered = (0..20).any(|_| world.pass(MS) == "200 REGISTER");
            assert!(answered, "{} at {node}", phone.cseq);
        }
    }
}

/// A crowd is served some at a time, each REGISTER once though it is repeated while it waits, and
/// other requests do not wait behind it.
#[test]
fn a_crowd_waits_and_holds_nobody_up() {
    let mut world = World::early(3);
    let mut phone = Phone::new(&mut world);
    let before = world.sent.len();
    phone.shown.clear();
    for first in [0, 100] {
        phone.cseq = first;
        (first..1_000).for_each(|_| phone.says(&mut world, 0, ""));
    }
    world.datagram(0, &request("OPTIONS", "o", 1, "o", ""));
    world.pass(SECOND);
    let lines: Vec<_> = world.sent[before..]
        .iter()
        .map(super::world::Sent::line)
        .collect();
    assert!(lines[..100].iter().any(|line| line.contains("OPTIONS")));
    assert_eq!(lines.len(), 1_001);
}

/// Who has waited for its challenge does not wait again with the answer.
#[test]
fn a_password_goes_before_the_crowd() {
    let mut world = World::early(3);
    let mut phone = Phone::new(&mut world);
    let shown = std::mem::take(&mut phone.shown);
    for nth in 1..5_000 {
        phone.cseq = 2 * nth;
        phone.says(&mut world, 0, "");
    }
    world.pass(2 * MS);
    phone.cseq = world.sent.last().expect("some").message.cseq_number();
    phone.shown = shown;
    phone.says(&mut world, 0, "");
    world.pass(2 * MS);
    let counts = world.summary(0).auth;
    assert!(counts.contains(&("right".to_owned(), 1)), "{counts:?}");
    assert!(world.sent.len() < 4_000, "the others still wait");
}

/// A member says what would be lost with it, and what it has still to hand over.
#[test]
fn registrations_without_a_copy_are_counted() {
    for dead in 0..2 {
        let mut world = World::early(2);
        let mut phone = Phone::new(&mut world);
        phone.hears(&mut world, 0, "Contact: <sip:desk@192.0.2.9>\n");
        let [one, other] = [0, 1].map(|node| world.summary(node));
        assert_eq!(one.registrations_left() + other.registrations_left(), 1);
        assert_eq!(
            one.registrations_uncovered + other.registrations_uncovered,
            0
        );
        world.kill(dead);
        world.declare_down(dead);
        world.pass(SECOND);
        let last = world.summary(1 - dead);
        assert_eq!(
            (last.registrations_uncovered, last.registrations_left()),
            (1, 0)
        );
    }
}

/// Whoever was only asked after can be registered, and is known by his name.
#[test]
fn a_user_is_known_whatever_was_asked_before() {
    for node in 0..3 {
        let mut world = World::early(3);
        let mut phone = Phone::new(&mut world);
        for _ in 0..20 {
            assert_eq!(phone.hears(&mut world, node, ""), [""; 0]);
        }
        phone.hears(&mut world, node, "Contact: <sip:desk@192.0.2.9>\n");
        world.pass(2 * SECOND);
        let users: Vec<_> = (0..3).flat_map(|node| world.users(node)).collect();
        let phones = vec!["sip:desk@192.0.2.9".to_owned()];
        assert_eq!(users, [("alice@example.com".to_owned(), phones)]);
    }
}

/// The copy of a registration lies with who stood in for a member that was silent just then. That
/// one is the first at the name's place, has heard of nothing, and is asked.
#[test]
fn a_user_is_found_with_who_stood_in() {
    for silent in 1..5 {
        let two = Replication {
            copies: 2,
            ..Replication::default()
        };
        let mut world = World::new(5, &two, |_, _| {});
        let mut phone = Phone::new(&mut world);
        world.freeze(silent);
        phone.hears(&mut world, 0, "Contact: <sip:desk@192.0.2.9>\n");
        let owner = (0..5).find(|node| !world.users(*node).is_empty());
        world.thaw(silent, (0, 1), |_| {});
        world.kill(owner.expect("somebody has them"));
        let asker = (1..5).find(|node| world.is_up(*node)).expect("most live");
        world.answers.clear();
        let request = unregister(&sealer(), "alice@example.com", None);
        world.give(asker, Input::Ask { ask: 7, request });
        world.pass(3 * SECOND);
        let told = world.answers.pop_front();
        assert!(
            matches!(told, Some(Answer::Signal(Ok(())))),
            "{silent}: {told:?}"
        );
    }
}

/// Who is taken out of the file of users has no phones, from that moment on.
#[test]
fn who_is_no_user_any_more_is_not_registered() {
    let mut world = World::early(3);
    let mut phone = Phone::new(&mut world);
    phone.hears(&mut world, 0, "Contact: <sip:desk@192.0.2.9>\n");
    let listed = |world: &mut World| (0..3).any(|node| !world.users(node).is_empty());
    assert!(listed(&mut world));
    let none = Users::read("", &["example.com".to_owned()]).expect("nobody");
    let none = Arc::new(none);
    for node in 0..3 {
        world.give(node, Input::Users(Arc::clone(&none)));
    }
    assert!(!listed(&mut world));
}

/// A phone is added on each side of a partition, and a third one removed on one of them.
#[test]
fn both_sides_of_a_partition_are_kept() {
    for other in 1..4 {
        let mut world = World::early(4);
        let far = if other == 1 { 2 } else { 1 };
        let mut old = device::Device::new("old", 4_000, 0);
        old.registers(&mut world);
        world.split(&[0, other]);
        old.fields += "Expires: 0\n";
        for mut phone in [
            old,
            device::Device::new("near", 4_001, 0),
            device::Device::new("far", 4_002, far),
        ] {
            assert_eq!(
                phone.registers(&mut world) + &world.pass(SECOND),
                "200 REGISTER"
            );
        }
        world.heal();
        world.pass(60 * SECOND);
        let mut phones: Vec<_> = (0..4)
            .flat_map(|node| world.users(node))
            .flat_map(|user| user.1)
            .collect();
        phones.sort();
        assert_eq!(
            phones,
            ["sip:far@192.0.2.9:4002", "sip:near@192.0.2.9:4001"],
            "with {other}"
        );
    }
}

#[test]
fn phones_that_are_said_to_be_taken_away_are_so_at_the_heir() {
    let mut world = World::early(3);
    let mut phone = Phone::new(&mut world);
    phone.hears(&mut world, 0, "Contact: <sip:desk@192.0.2.9>\n");
    let owner = (0..3).find(|node| !world.users(*node).is_empty());
    let owner = owner.expect("somebody has them");
    let take_away = |world: &mut World, asker| {
        let request = unregister(&sealer(), "alice@example.com", None);
        world.give(asker, Input::Ask { ask: 7, request });
        while world.answers.is_empty() {
            world.pass(MS);
        }
        world.answers.pop_front()
    };
    assert!(matches!(
        take_away(&mut world, owner),
        Some(Answer::Signal(Ok(())))
    ));
    world.lose(owner);
    world.kill(owner);
    let again = take_away(&mut world, (owner + 1) % 3);
    assert!(
        matches!(again, Some(Answer::Signal(Err(SignalError::NoCall)))),
        "{again:?}"
    );
}
