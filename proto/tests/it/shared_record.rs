//! Shared records: a result reported to a call holds at every member despite failures, and each
//! change is applied once (NAMES.md N23). The application executes commands from signals and logs
//! the results.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::app::{
    App, Apps, Call, Event, Reply, SharedRecord, SignalError, SignalRejection,
};
use callring_proto::base::ids::CallId;
use callring_proto::base::rng::from_seed;
use callring_proto::cluster::policy::Replication;
use callring_proto::io::{ControlResponse, Input};
use callring_proto::sip::sdp::Media;
use callring_testkit::{MS, SECOND, World};
use rand::RngExt as _;

const COMMAND: u16 = 1;
const COUNTS: u16 = 2;
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Clone, Default)]
struct Sharer(Arc<Mutex<Vec<String>>>);

fn text(shared: &SharedRecord) -> String {
    String::from_utf8_lossy(shared.value.as_deref().unwrap_or(b"none")).into_owned()
}

impl Sharer {
    fn note(&self, text: String) {
        self.0.lock().unwrap().push(text);
    }

    /// Increments the record "count" as many times as the state specifies.
    fn count(&self, call: &mut Call<'_, u32>, seen: &SharedRecord) {
        *call.state -= u32::from(seen.written);
        if *call.state == 0 {
            return self.note(format!("counted {}", call.id()));
        }
        let next = text(seen).parse().unwrap_or(0) + 1;
        let record = call.shared("count");
        record.put_if(COUNTS, seen.version, next.to_string(), HOUR);
    }
}

impl App for Sharer {
    type State = u32;

    fn name(&self) -> &'static str {
        "sharer"
    }

    fn on_event(&self, call: &mut Call<'_, u32>, event: Event) {
        match event {
            Event::Request { id, message, .. } => {
                call.respond(id, Reply::accept(&message, &Media::silent()));
            }
            Event::Signal(body) => {
                let command = String::from_utf8_lossy(&body).into_owned();
                match command.split(' ').collect::<Vec<_>>()[..] {
                    ["get", name] => call.shared(name).get(COMMAND),
                    ["put", name, value, seconds] => {
                        let lasts = Duration::from_secs(seconds.parse().unwrap());
                        call.shared(name).put(COMMAND, value.to_owned(), lasts);
                    }
                    ["new", name, value] => {
                        call.shared(name)
                            .put_if(COMMAND, None, value.to_owned(), HOUR);
                    }
                    ["remove", name] => call.shared(name).remove(COMMAND),
                    ["count", times] => {
                        *call.state = times.parse().unwrap();
                        call.shared("count").get(COUNTS);
                    }
                    _ => panic!("{command}"),
                }
            }
            Event::Shared { id, outcome } => match outcome {
                Ok(seen) if id == COUNTS => self.count(call, &seen),
                Ok(seen) if seen.written => self.note(format!("wrote {}", text(&seen))),
                Ok(seen) => self.note(text(&seen)),
                Err(why) => self.note(why.to_string()),
            },
            Event::Ended { .. } => call.shared("last").put(COMMAND, "bye", HOUR),
            _ => {}
        }
    }
}

/// A cluster with one call per node.
struct Fixture {
    world: World,
    app: Sharer,
    calls: Vec<CallId>,
}

impl Fixture {
    fn of(count: usize) -> Self {
        let (mut world, app) = (World::early(count), Sharer::default());
        world.start_with(&Apps::from(app.clone()), &Replication::default());
        world.advance(3 * SECOND);
        let call = |node: usize| {
            let id = format!("c{node}");
            world.send(node, "INVITE", &id, 1, &format!("i{node}"), "");
            world.advance(100 * MS);
            world.ack(node, &id, &format!("a{node}"));
            world.advance(100 * MS);
            world.key_of(&id)
        };
        let calls = (0..count).map(call).collect();
        Self { world, app, calls }
    }

    fn send(&mut self, node: usize, what: &str) {
        self.world.signal_call(node, self.calls[node], what);
    }

    fn results(&mut self) -> Vec<String> {
        for _ in 0..1_000 {
            self.world.advance(10 * MS);
            let notes = std::mem::take(&mut *self.app.0.lock().unwrap());
            if !notes.is_empty() {
                return notes;
            }
        }
        Vec::new()
    }

    /// Runs a command in a node's call and returns the result.
    fn run(&mut self, node: usize, what: &str) -> String {
        self.send(node, what);
        self.results().join(", ")
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn value_is_visible_until_removed_or_expired() {
    let mut fixture = Fixture::of(4);
    assert_eq!(fixture.run(0, "get desk"), "none");
    assert_eq!(fixture.run(0, "put desk alice 600"), "wrote alice");
    for node in 0..4 {
        assert_eq!(fixture.run(node, "get desk"), "alice");
    }
    assert_eq!(fixture.run(1, "get lock"), "none");
    let owned = (0..4).map(|node| fixture.world.summary(node).shared_records);
    assert_eq!(owned.sum::<u64>(), 1);
    assert_eq!(fixture.run(2, "remove desk"), "wrote none");
    assert_eq!(fixture.run(3, "get desk"), "none");
    assert_eq!(fixture.run(1, "put desk bob 10"), "wrote bob");
    fixture.world.advance(9 * SECOND);
    assert_eq!(fixture.run(2, "get desk"), "bob");
    fixture.world.advance(SECOND);
    assert_eq!(fixture.run(2, "get desk"), "none");
    fixture.world.advance(700 * SECOND);
    assert_eq!(fixture.run(3, "new desk carol"), "wrote carol");
    assert_eq!(fixture.world.tasks, [], "the runtime is not involved");
}

#[test]
fn concurrent_create_has_one_winner() {
    let mut fixture = Fixture::of(4);
    (0..4).for_each(|node| fixture.send(node, &format!("new desk n{node}")));
    fixture.world.advance(SECOND);
    let mut received = fixture.results();
    received.sort();
    let winner = received[0].clone();
    assert_eq!(received[..3], [&*winner; 3]);
    assert_eq!(received[3..], [format!("wrote {winner}")]);
}

#[test]
fn confirmed_write_survives_any_member() {
    for (dead, asker) in (0..4).flat_map(|dead| [(dead, dead), (dead, (dead + 1) % 4)]) {
        let mut fixture = Fixture::of(4);
        fixture.send(asker, "put desk alice 600");
        while fixture.app.0.lock().unwrap().is_empty() {
            fixture.world.advance(MS);
        }
        fixture.world.kill(dead);
        fixture.world.lose(dead);
        assert_eq!(fixture.results(), ["wrote alice"]);
        assert_eq!(fixture.run((dead + 2) % 4, "get desk"), "alice", "{dead}");
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn concurrent_increments_apply_exactly_once() {
    for seed in 0..40 {
        let mut rng = from_seed([seed; 32]);
        let mut fixture = Fixture::of(5);
        (0..5).for_each(|node| fixture.send(node, "count 10"));
        let (stalled, dead) = (rng.random_range(0..5), rng.random_range(0..5));
        fixture.world.advance(rng.random_range(5..60) * MS);
        fixture.world.freeze(stalled);
        fixture.world.advance(rng.random_range(10..600) * MS);
        fixture.world.thaw(stalled, (0, 1), |_| {});
        fixture.world.advance(rng.random_range(0..30) * MS);
        fixture.world.kill(dead);
        fixture.world.lose(dead);
        fixture.world.advance(SECOND);
        fixture.world.declare_down(dead);
        fixture.world.advance(30 * SECOND);
        let mut received = fixture.results();
        received.sort();
        received.dedup();
        assert_eq!(received.len(), 5, "seed {seed}: {received:?}");
        let sent = fixture.run((dead + 1) % 5, "get count");
        assert_eq!(sent, "50", "seed {seed}");
    }
}

#[test]
fn partition_converges_and_keeps_removals() {
    let mut fixture = Fixture::of(4);
    assert_eq!(fixture.run(0, "put lock open 600"), "wrote open");
    assert_eq!(fixture.run(0, "put desk empty 600"), "wrote empty");
    fixture.world.advance(SECOND);
    fixture.world.split(&[0, 1]);
    fixture.world.advance(10 * SECOND);
    assert_eq!(fixture.run(0, "put desk west 600"), "wrote west");
    assert_eq!(fixture.run(2, "put desk east 600"), "wrote east");
    assert_eq!(fixture.run(3, "remove lock"), "wrote none");
    fixture.world.heal();
    fixture.world.advance(30 * SECOND);
    let desk = fixture.run(0, "get desk");
    assert!(desk == "west" || desk == "east", "{desk}");
    for node in 0..4 {
        assert_eq!(fixture.run(node, "get desk"), desk);
        assert_eq!(fixture.run(node, "get lock"), "none");
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn isolated_member_does_not_report_absence() {
    let mut lacking = 0;
    for alone in 0..5 {
        let mut fixture = Fixture::of(5);
        assert_eq!(fixture.run(0, "put desk alice 600"), "wrote alice");
        for other in (0..5).filter(|other| *other != alone) {
            fixture.world.cut(other, alone);
            fixture.world.cut(alone, other);
        }
        fixture.world.advance(SECOND);
        // The member still reaches endpoints, so its calls continue.
        fixture.world.send(alone, "SUBSCRIBE", "other", 1, "s", "");
        fixture.world.advance(12 * SECOND);
        // They reach it again after it has stepped aside.
        fixture.world.send(alone, "SUBSCRIBE", "later", 1, "t", "");
        fixture.world.advance(SECOND);
        for what in ["get desk", "new desk thief", "get desk"] {
            let received = fixture.run(alone, what);
            assert!(
                received == "alice" || received.contains("too few"),
                "{received}"
            );
            lacking += u32::from(received != "alice");
        }
    }
    assert_eq!(lacking, 2 * 3, "two of five have no copy");
}

#[test]
fn the_last_event_of_a_call_may_write() {
    let mut fixture = Fixture::of(3);
    let extra = format!("To-tag: {}\n", fixture.world.tag_of("c0"));
    fixture.world.send(0, "BYE", "c0", 2, "b", &extra);
    fixture.world.advance(100 * MS);
    assert_eq!(fixture.run(1, "get last"), "bye");
}

#[test]
fn rejected_write_reports_reason() {
    let mut fixture = Fixture::of(3);
    let large = format!("put desk {} 600", "x".repeat(16 * 1_024));
    let sent = fixture.run(0, &large);
    assert!(
        sent.starts_with("task or result exceeds 16384 bytes"),
        "{sent}"
    );
    (0..3).for_each(|node| fixture.world.input(node, Input::FreeMemory(0)));
    let sent = fixture.run(0, "put desk alice 600");
    assert!(sent.contains("out of memory"), "{sent}");
    assert_eq!(fixture.run(0, "remove desk"), "wrote none");
    fixture.world.answers.clear();
    fixture.send(0, "\0shared?");
    let refused = Err(SignalError::Refused(SignalRejection::Forbidden));
    assert_eq!(fixture.world.answers, [ControlResponse::Signal(refused)]);
}

#[test]
fn a_member_that_drains_hands_its_records_over() {
    let mut fixture = Fixture::of(3);
    for name in 0..12 {
        assert_eq!(fixture.run(1, &format!("put {name} x 600")), "wrote x");
    }
    assert!(fixture.world.summary(0).registrations_left() > 0);
    fixture.world.set_draining(0, true);
    fixture.world.advance(3 * SECOND);
    assert_eq!(fixture.world.summary(0).registrations_left(), 0);
    assert_eq!(fixture.run(2, "get 7"), "x");
}
