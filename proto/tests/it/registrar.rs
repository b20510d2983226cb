//! The registrar: a binding confirmed with 200 appears in every later response, whichever member is
//! asked and whichever dies (NAMES.md 1).

mod connection_auth;
mod device;
mod directory;
mod dormant;
mod events;
mod guessing;
mod messages;
mod minority;
mod refreshes;
mod restarts;

use std::sync::Arc;

use callring_proto::app::{RegistrarUrls, Users};
use callring_proto::base::error::SignalError;
use callring_proto::io::{ControlRequest, ControlResponse, Input, UserFilter, UserSummary};
use callring_proto::shard::unregister;
use callring_proto::sip::{HeaderName, Message};
use callring_testkit::{MS, SECOND, URL, USERS, World, authorization, request, sealer};

const DESK: &str = "<sip:desk@192.0.2.9>";

/// One of alice's UAs.
struct Ua {
    cseq: u32,
    /// The Authorization header.
    credentials: String,
}

impl Ua {
    fn new(world: &mut World) -> Self {
        let mut ua = Self {
            cseq: 0,
            credentials: String::new(),
        };
        ua.send_register(world, 0, "");
        assert_eq!(world.advance(20 * MS), "401 REGISTER");
        let rejection = world.last();
        ua.credentials = authorization(rejection, "REGISTER", USERS[0]);
        ua
    }

    /// Sends a REGISTER to `node`. An empty `contact` only queries the bindings.
    fn send_register(&mut self, world: &mut World, node: usize, contact: &str) {
        self.cseq += 1;
        let branch = format!("r{}", self.cseq);
        let register = request("REGISTER", "r", self.cseq, &branch, &self.credentials);
        world.datagram(
            node,
            register.to("<sip:alice@example.com>").contact(contact),
        );
    }

    /// Registers and returns the bindings in the response.
    fn register(&mut self, world: &mut World, node: usize, contact: &str) -> Vec<String> {
        self.send_register(world, node, contact);
        for _ in 0..100 {
            if world.advance(20 * MS).contains("REGISTER") {
                return bindings(world.last());
            }
            // Retransmit (RFC 3261 17.1.2).
            self.cseq -= 1;
            self.send_register(world, node, contact);
        }
        panic!("no response");
    }
}

fn bindings(answer: &Message) -> Vec<String> {
    assert_eq!(answer.status(), Some(200), "{answer:?}");
    let values = answer.values(HeaderName::Contact);
    let uris = values.map(|value| value.split(['<', '>']).nth(1).unwrap_or_default());
    uris.map(str::to_owned).collect()
}

/// The registered users on one node.
pub(super) fn users(world: &mut World, node: usize) -> Vec<UserSummary> {
    let filter = UserFilter {
        limit: 100,
        ..UserFilter::default()
    };
    match world.control(node, ControlRequest::Users(filter.into())) {
        ControlResponse::Users(users) => users,
        other => panic!("{other:?}"),
    }
}

/// The contact URIs on all live nodes, sorted.
fn contacts(world: &mut World) -> Vec<String> {
    let users = world.live().into_iter().flat_map(|node| users(world, node));
    let mut uris: Vec<_> = users
        .flat_map(|user| user.bindings)
        .map(|it| it.uri)
        .collect();
    uris.sort();
    uris
}

/// The live node that owns the only address-of-record.
fn owner(world: &mut World) -> usize {
    let mut live = world.live().into_iter();
    let found = live.find(|node| !users(world, *node).is_empty());
    found.expect("a user is registered")
}

/// A cluster whose registrar has one webhook, at [`URL`].
fn with_webhook(field: fn(&mut RegistrarUrls) -> &mut Option<String>) -> World {
    let mut urls = RegistrarUrls::default();
    *field(&mut urls) = Some(URL.to_owned());
    World::with_apps(3, |apps| apps.registrar_urls(urls.clone()))
}

#[test]
fn a_registration_outlives_its_owner() {
    for owner_too in [false, true] {
        let mut world = World::early(4);
        let mut ua = Ua::new(&mut world);
        let output = ua.register(&mut world, 1, DESK);
        assert_eq!(output, ["sip:desk@192.0.2.9"]);
        let owner = owner(&mut world);
        let dead = if owner_too { owner } else { (owner + 1) % 4 };
        world.kill(dead);
        for node in (0..4).filter(|node| *node != dead) {
            let sent = ua.register(&mut world, node, "");
            assert_eq!(sent, output, "{node} without {dead}");
        }
    }
}

/// A request queued for the record's owner is released as soon as it gets a response, so the queue
/// never overflows.
#[test]
fn hundred_consecutive_queries_succeed() {
    let mut world = World::early(3);
    let mut ua = Ua::new(&mut world);
    ua.register(&mut world, 0, DESK);
    for node in 0..3 {
        for _ in 0..100 {
            ua.send_register(&mut world, node, "");
            let answered = (0..20).any(|_| world.advance(MS) == "200 REGISTER");
            assert!(answered, "{} at {node}", ua.cseq);
        }
    }
}

/// A burst is processed in batches. Queued REGISTERs absorb their retransmissions and do not delay
/// other requests.
#[test]
fn register_burst_does_not_block_other_requests() {
    let mut world = World::early(3);
    let mut ua = Ua::new(&mut world);
    let before = world.sent.len();
    ua.credentials.clear();
    for first in [0, 100] {
        ua.cseq = first;
        (first..1_000).for_each(|_| ua.send_register(&mut world, 0, ""));
    }
    world.send(0, "OPTIONS", "o", 1, "o", "");
    world.advance(SECOND);
    let lines = &world.labels()[before..];
    assert!(lines[..100].iter().any(|line| line.contains("OPTIONS")));
    assert_eq!(lines.len(), 1_001);
}

/// A UA that has queued for its challenge does not queue again with its credentials.
#[test]
fn authenticated_register_skips_the_queue() {
    let mut world = World::early(3);
    let mut ua = Ua::new(&mut world);
    let credentials = std::mem::take(&mut ua.credentials);
    for nth in 1..5_000 {
        ua.cseq = 2 * nth;
        ua.send_register(&mut world, 0, "");
    }
    world.advance(2 * MS);
    ua.cseq = world.last().cseq_number();
    ua.credentials = credentials;
    ua.send_register(&mut world, 0, "");
    world.advance(2 * MS);
    let counts = world.summary(0).auth;
    assert!(counts.contains(&("right".to_owned(), 1)), "{counts:?}");
    assert!(world.sent.len() < 4_000, "the others still wait");
}

#[test]
fn refresh_overtakes_a_flood_of_new_phones() {
    let mut world = World::early(3);
    let mut ua = Ua::new(&mut world);
    ua.register(&mut world, 0, DESK);
    world.sent.clear();
    for nth in 0..5_000_u16 {
        let [high, low] = nth.to_be_bytes();
        let name = format!("new{nth}");
        let register = request("REGISTER", &name, 1, &name, "").to("<sip:bob@example.com>");
        let from = format!("10.1.{high}.{low}:5060");
        world.packet_from(&from, 0, callring_testkit::crlf(register).into());
    }

    ua.send_register(&mut world, 0, DESK);
    world.advance(SECOND);
    let turn = world
        .sent
        .iter()
        .position(|sent| sent.message.call_id() == "r");
    assert_eq!(world.sent.len(), 5_001);
    assert!(turn.is_some_and(|turn| turn < 2_500), "{turn:?}");
}

/// The summary counts registrations that are unreplicated or still to be handed over.
#[test]
fn unreplicated_registrations_are_counted() {
    for dead in 0..2 {
        let mut world = World::early(2);
        let mut ua = Ua::new(&mut world);
        ua.register(&mut world, 0, DESK);
        let [one, other] = [0, 1].map(|node| world.summary(node));
        assert_eq!(one.registrations_left() + other.registrations_left(), 1);
        assert_eq!(
            one.registrations_uncovered + other.registrations_uncovered,
            0
        );
        world.remove(dead);
        world.advance(SECOND);
        let last = world.summary(1 - dead);
        assert_eq!(
            (last.registrations_uncovered, last.registrations_left()),
            (1, 0)
        );
    }
}

/// A user whose bindings were only queried can then register and is listed by name.
#[test]
fn user_is_listed_after_earlier_queries() {
    for node in 0..3 {
        let mut world = World::early(3);
        let mut ua = Ua::new(&mut world);
        for _ in 0..20 {
            assert_eq!(ua.register(&mut world, node, ""), [""; 0]);
        }
        ua.register(&mut world, node, DESK);
        world.advance(2 * SECOND);
        let listed = (0..3).flat_map(|node| users(&mut world, node));
        assert_eq!(
            Vec::from_iter(listed.map(|it| it.user)),
            ["alice@example.com"]
        );
        assert_eq!(contacts(&mut world), ["sip:desk@192.0.2.9"]);
    }
}

/// A substitute holds the replica because a member was silent. That member is first at the record's
/// position, has no data and receives the request.
#[test]
fn bindings_are_found_at_substitute_replica() {
    for silent in 1..5 {
        let mut world = World::with_copies(5, 2);
        let mut ua = Ua::new(&mut world);
        world.freeze(silent);
        ua.register(&mut world, 0, DESK);
        let owner = owner(&mut world);
        world.thaw(silent, (0, 1), |_| {});
        world.kill(owner);
        let asker = world.live().into_iter().find(|node| *node > 0).unwrap();
        world.answers.clear();
        world.ask(asker, unregister(&sealer(), "alice@example.com", None));
        world.advance(3 * SECOND);
        let output = world.answers.pop_front();
        assert_eq!(output, Some(ControlResponse::Signal(Ok(()))), "{silent}");
    }
}

/// Removing a user from the user file hides its bindings at once.
#[test]
fn removed_user_has_no_bindings() {
    let mut world = World::early(3);
    let mut ua = Ua::new(&mut world);
    ua.register(&mut world, 0, DESK);
    let listed = |world: &mut World| (0..3).any(|node| !users(world, node).is_empty());
    assert!(listed(&mut world));
    let none = Users::read("", &["example.com".to_owned()]).expect("an empty user list is valid");
    let none = Arc::new(none);
    for node in 0..3 {
        world.input(node, Input::Users(Arc::clone(&none)));
    }
    assert!(!listed(&mut world));
}

/// A binding is added on each side of a partition, and a third is removed on one side.
#[test]
fn both_sides_of_a_partition_are_kept() {
    for other in 1..4 {
        let mut world = World::early(4);
        let far = if other == 1 { 2 } else { 1 };
        let mut old = device::Device::new("old", 4_000, 0);
        old.register(&mut world);
        world.split(&[0, other]);
        old.fields += "Expires: 0\n";
        for mut ua in [
            old,
            device::Device::new("near", 4_001, 0),
            device::Device::new("far", 4_002, far),
        ] {
            let sent = ua.register(&mut world) + &world.advance(SECOND);
            assert_eq!(sent, "200 REGISTER");
        }
        world.heal();
        world.advance(60 * SECOND);
        let contacts = contacts(&mut world);
        assert_eq!(
            contacts,
            ["sip:far@192.0.2.9:4002", "sip:near@192.0.2.9:4001"],
            "with {other}"
        );
    }
}

#[test]
fn confirmed_unregister_survives_takeover() {
    let mut world = World::early(3);
    let mut ua = Ua::new(&mut world);
    ua.register(&mut world, 0, DESK);
    let owner = owner(&mut world);
    let remove = |world: &mut World, asker| {
        world.ask(asker, unregister(&sealer(), "alice@example.com", None));
        while world.answers.is_empty() {
            world.advance(MS);
        }
        world.answers.pop_front()
    };
    let first = remove(&mut world, owner);
    assert_eq!(first, Some(ControlResponse::Signal(Ok(()))));
    world.lose(owner);
    world.kill(owner);
    let again = remove(&mut world, (owner + 1) % 3);
    let gone = ControlResponse::Signal(Err(SignalError::NoCall));
    assert_eq!(again, Some(gone));
}

/// PROTOCOL.md rule 35.
#[test]
fn both_sites_see_the_same_bindings_through_an_edge() {
    for registers_before_the_cut in [true, false] {
        let mut world = super::bridged_partition::sites();
        let mut ua = Ua::new(&mut world);
        if registers_before_the_cut {
            ua.register(&mut world, 0, DESK);
        }
        super::bridged_partition::cut_sites(&mut world);
        ua.register(&mut world, 0, DESK);
        let east = ua.register(&mut world, 2, "<sip:mobile@192.0.2.9>");
        assert_eq!(east.len(), 2);
        world.advance(5 * SECOND);
        for node in 0..5 {
            assert_eq!(ua.register(&mut world, node, ""), east);
        }
        assert_eq!(contacts(&mut world).len(), 2, "one owner");
    }
}
