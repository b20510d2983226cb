//! A lock in a shared record lasts as long as its call, and no longer (NAMES.md N28).

use std::time::Duration;

use callring_proto::app::shared_record::{LOCK_LEASE, LOCK_RENEWAL};
use callring_proto::app::{App, Apps, Call, Event, Reply, Task};
use callring_proto::cluster::policy::Replication;
use callring_proto::sip::sdp::Media;
use callring_testkit::{MS, SECOND, World};

const ROOM: u16 = 1;
const HOUR: Duration = Duration::from_secs(3_600);

/// Answers a call that gets the lock, and rejects any other with 486.
#[derive(Default)]
struct Room<const LINGERS: bool> {
    charges: bool,
}

impl<const LINGERS: bool> App for Room<LINGERS> {
    type State = ();
    const LINGERS: bool = LINGERS;

    fn name(&self) -> &'static str {
        "room"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        match event {
            Event::Request { initial: true, .. } => call.shared("room").lock(ROOM, "taken"),
            Event::Shared { id: ROOM, outcome } => match (call.open_invite(), outcome) {
                (Some((id, invite)), Ok(room)) if room.written => {
                    call.respond(id, Reply::accept(&invite, &Media::silent()));
                }
                (Some((id, _)), Ok(_)) => call.respond(id, Reply::new(486)),
                (Some((id, _)), Err(_)) => call.respond(id, Reply::new(503)),
                (None, _) => call.hang_up(),
            },
            Event::Ended { .. } if self.charges => call.run_task(2, Task::new("charge", "")),
            Event::Signal(body) => match &*body {
                b"unlock" => call.cancel_task(ROOM),
                b"look up" => call.run_task(2, Task::new("lookup", "")),
                b"overwrite" => call.shared("room").put(2, "other", HOUR),
                b"remove" => call.shared("room").remove(2),
                _ => panic!("as requested"),
            },
            _ => {}
        }
    }
}

fn cluster_of(app: impl App, count: usize, copies: usize) -> World {
    let mut world = World::new(count);
    let policy = Replication {
        copies,
        ..Replication::default()
    };
    world.start_with(&Apps::from(app), &policy);
    world.advance(3 * SECOND);
    world
}

fn cluster() -> World {
    cluster_of(Room::<false>::default(), 3, 3)
}

/// Returns whether a new call at `node` gets the lock. If so, that call keeps it.
#[track_caller]
fn can_enter(world: &mut World, node: usize) -> bool {
    let call = format!("guest{}", world.sent.len());
    world.send(node, "INVITE", &call, 1, &call, "");
    for _ in 0..1_000 {
        world.advance(10 * MS);
        let mut responses = world.sent.iter().map(|sent| &sent.message);
        let response = responses.find(|sent| sent.call_id() == call && sent.status() >= Some(200));
        let Some(response) = response else {
            continue;
        };

        let is_answered = response.status() == Some(200);
        assert!(
            is_answered || response.status() == Some(486),
            "{response:?}"
        );
        let tag = format!("To-tag: {}\n", response.to_tag().unwrap());
        let branch = if is_answered { "ack" } else { &call };
        world.send(node, "ACK", &call, 1, branch, &tag);
        return is_answered;
    }
    panic!("no final response");
}

fn crash(world: &mut World, node: usize) {
    world.kill(node);
    world.lose(node);
    world.advance(100 * MS);
    world.declare_down(node);
}

#[test]
fn lock_outlasts_its_lease_and_its_owner_and_ends_with_the_call() {
    for mut world in [cluster(), cluster_of(Room::<true>::default(), 3, 3)] {
        let tag = world.establish("");
        world.advance(LOCK_LEASE + SECOND);
        assert!(!can_enter(&mut world, 1));

        crash(&mut world, 0);
        world.advance(LOCK_LEASE + SECOND);
        assert!(!can_enter(&mut world, 1));

        world.send(1, "BYE", "c", 2, "b", &tag);
        world.advance(100 * MS);
        assert_eq!(world.owners(), [0; 0]);
        assert!(can_enter(&mut world, 2));
    }
}

#[test]
fn lock_of_an_ended_call_is_held_until_its_task_has_finished() {
    for succeeds in [true, false] {
        let mut world = cluster_of(Room::<false> { charges: true }, 3, 3);
        let tag = world.establish("");
        world.send(0, "BYE", "c", 2, "b", &tag);
        world.advance(SECOND);
        crash(&mut world, 0);
        world.advance(LOCK_LEASE + SECOND);
        assert!(!can_enter(&mut world, 1));

        if succeeds {
            let key = std::mem::take(&mut world.tasks)[0].1.key;
            let retry = loop {
                world.advance(SECOND);
                if let Some(retry) = world.tasks.drain(..).find(|(_, run)| run.key == key) {
                    break retry;
                }
            };
            world.task_done(&retry, Ok("".into()));
            world.advance(100 * MS);
        } else {
            world.advance(300 * SECOND);
        }
        assert!(can_enter(&mut world, 1));
    }
}

#[test]
fn lock_waits_for_only_one_run_of_a_task_from_before_the_end() {
    let mut world = cluster();
    let tag = world.establish("");
    world.signal(0, "look up");
    world.send(0, "BYE", "c", 2, "b", &tag);
    world.advance(SECOND);
    assert!(!can_enter(&mut world, 1));

    world.advance(6 * SECOND);
    assert!(can_enter(&mut world, 1));
}

#[test]
fn cancel_at_every_step_leaves_no_lock() {
    for step in 0..16 {
        let mut world = cluster();
        world.send(0, "INVITE", "c", 1, "i", "");
        if world.advance(step * MS).contains("200") {
            break;
        }
        world.send(0, "CANCEL", "c", 1, "i", "");
        let is_cancelled = world.advance(SECOND).contains("487");
        assert_eq!(can_enter(&mut world, 1), is_cancelled, "step {step}");
    }
}

#[test]
fn death_of_the_owner_at_every_step_of_the_release_leaves_no_lock() {
    for step in 0..8 {
        let mut world = cluster();
        let tag = world.establish("");
        world.send(0, "BYE", "c", 2, "b", &tag);
        let is_confirmed = world.advance(step * MS).contains("200 BYE");
        crash(&mut world, 0);
        if !is_confirmed {
            world.send(1, "BYE", "c", 2, "b", &tag);
        }
        world.advance(3 * SECOND);
        assert!(can_enter(&mut world, 1), "step {step}");
    }
}

#[test]
fn death_of_the_owner_at_every_step_of_the_acquisition_leaves_no_lock() {
    for step in 0..14 {
        let mut world = cluster();
        world.send(0, "INVITE", "c", 1, "i", "");
        world.advance(step * MS);
        crash(&mut world, 0);

        // The caller has gone, so a successor that has the call ends it for lack of an ACK.
        let has_ended = (0..20).any(|_| {
            world.advance(5 * SECOND);
            world.owners().is_empty()
        });
        assert!(has_ended, "step {step}");
        assert!(can_enter(&mut world, 1), "step {step}");
    }
}

#[test]
fn release_that_a_successor_repeats_spares_the_next_holder() {
    for step in 0..10 {
        let mut world = cluster_of(Room::<false>::default(), 4, 3);
        let tag = world.establish("");
        world.send(0, "BYE", "c", 2, "b", &tag);
        world.advance(step * MS);
        world.cut_off(&[0]);
        let has_entered = can_enter(&mut world, 1);

        world.split(&[0]);
        world.send(1, "BYE", "c", 2, "b", &tag);
        world.advance(5 * SECOND);
        world.heal();
        world.advance(10 * SECOND);
        assert_eq!(can_enter(&mut world, 2), !has_entered, "step {step}");
    }
}

#[test]
fn panic_and_cancel_task_release_the_lock() {
    for body in ["panic", "unlock"] {
        for mut world in [cluster(), cluster_of(Room::<true>::default(), 3, 3)] {
            world.establish("");
            world.signal(0, body);
            let is_hung_up = world.advance(100 * MS).contains("BYE");
            assert_eq!(is_hung_up, body == "panic");
            assert!(can_enter(&mut world, 1), "{body}");
        }
    }
}

#[test]
fn lock_of_a_call_that_is_lost_with_all_its_copies_expires() {
    let mut blocked = 0;
    for owner in 0..2 {
        let mut world = cluster_of(Room::<false>::default(), 3, 1);
        assert!(can_enter(&mut world, owner));
        crash(&mut world, owner);
        world.advance(15 * SECOND);
        if !can_enter(&mut world, 2) {
            blocked += 1;
            world.advance(LOCK_LEASE);
            assert!(can_enter(&mut world, 2));
        }
    }
    assert!(blocked > 0, "one node at most has lost the shared record");
}

#[test]
fn renewal_retakes_a_free_lock_and_reports_a_lost_one() {
    let mut world = cluster();
    world.establish("");
    let key = world.key_of("c");
    world.signal_call(0, key, "remove");
    assert_eq!(world.advance(LOCK_RENEWAL), "");
    assert!(!can_enter(&mut world, 1));

    world.signal_call(0, key, "overwrite");
    assert!(world.advance(LOCK_RENEWAL).contains("BYE"));
    world.advance(LOCK_LEASE);
    assert!(!can_enter(&mut world, 1), "the other value stays");
}

#[test]
fn held_lock_does_not_delay_a_handover() {
    let mut world = cluster();
    world.establish("");
    world.set_draining(0, true);
    world.advance(SECOND);
    assert_ne!(world.owners(), [0]);
    assert!(!can_enter(&mut world, 1));
}
