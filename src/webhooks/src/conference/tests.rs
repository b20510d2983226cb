//! Tests the limits for wrong PINs, with calls that share one record.

use super::pin_limits::{PinAdmission, PinBuckets, PinCaller, Scopes};
use super::*;

const PIN: &str = "4711";
const NOW_S: u64 = 1_800_000_000;
const AT_ONCE: PinAdmission = PinAdmission::Allowed { wait_s: 0 };

fn direct(host: u16, name: impl std::fmt::Display) -> PinCaller {
    PinCaller {
        source: Some(([0x2001, 0xdb8, 0, host, 0, 0, 0, 1], 5060).into()),
        from: format!("sip:{name}@example.com"),
        ..PinCaller::default()
    }
}

fn by_trunk(name: impl std::fmt::Display) -> PinCaller {
    PinCaller {
        peer: Some("carrier".into()),
        ..direct(0, name)
    }
}

/// A call's state, and the first command of the latest response.
#[derive(Default)]
struct TestCall {
    state: Value,
    command: Value,
    has_left: bool,
}

impl TestCall {
    fn does(&self, verb: &str) -> bool {
        self.command.get(verb).is_some()
    }
}

#[derive(Default)]
struct Fixture {
    /// Replaces [`PIN`].
    pin: Option<&'static str>,
    value: Value,
    version: Option<String>,
    writes: usize,
    error: Option<&'static str>,
    tally: PinTally,
    elapsed_s: u64,
}

impl Fixture {
    fn deliver(&self, call: &mut TestCall, kind: &str, mut event: Value) {
        event["event"] = json!(kind);
        event["id"] = json!(self.writes);
        event["state"] = call.state.clone();
        event["legs"] = match call.has_left {
            true => json!({}),
            false => json!({"caller": "up"}),
        };
        let config = RoomConfig {
            app: "rooms",
            options: json!({}),
            pin: Some(self.pin.unwrap_or(PIN).into()),
            pin_prompt: BEEP.into(),
        };
        let response = config.respond(&event, &self.tally, NOW_S + self.elapsed_s);
        let RoomResponse::Json(response) = response else {
            panic!("the room has not responded to {event}");
        };
        call.command = response["do"][0].clone();
        if let Some(state) = response.get("state") {
            call.state = state.clone();
        }
    }

    /// Executes the call's `shared` command. Returns false if it has none.
    fn step(&mut self, call: &mut TestCall) -> bool {
        let Some(shared) = call.command.get("shared") else {
            return false;
        };
        let written = shared.get("if_version") == Some(&json!(self.version));
        if written {
            self.writes += 1;
            self.value = shared["value"].clone();
            self.version = Some(self.writes.to_string());
        }
        let event = json!({
            "value": self.value, "version": self.version, "written": written, "error": self.error,
        });
        self.deliver(call, "shared", event);
        true
    }

    fn dial(&mut self, caller: &PinCaller, room: &str) -> TestCall {
        let (mut call, mut event) = (TestCall::default(), json!(caller));
        event["uri"] = json!(format!("sip:{room}@example.com"));
        self.deliver(&mut call, "incoming", event);
        self.step(&mut call);
        call
    }

    fn enter(&mut self, call: &mut TestCall, digits: &str) {
        self.deliver(call, "digits", json!({"digits": digits}));
        while self.step(call) {}
    }

    fn try_pin(&mut self, caller: &PinCaller, room: &str, digits: &str) -> TestCall {
        let mut call = self.dial(caller, room);
        if call.does("play") {
            self.enter(&mut call, digits);
        }
        call
    }

    fn admits(&mut self, caller: &PinCaller, room: &str) -> bool {
        self.try_pin(caller, room, PIN).does("conference")
    }

    /// Guesses until a call is rejected, and returns the number of guesses.
    fn exhaust(&mut self, caller: fn(u16) -> PinCaller, room: fn(u16) -> String) -> u16 {
        let mut numbers = 0..100;
        numbers
            .find(|n| self.try_pin(&caller(*n), &room(*n), "1").does("reject"))
            .unwrap()
    }

    /// Enters all PINs at once. Returns the calls, and the number of rounds that they needed.
    fn in_parallel(&mut self, pins: &[&str]) -> (Vec<TestCall>, usize) {
        let mut calls = Vec::from_iter(pins.iter().map(|_| self.dial(&direct(1, "a"), "sales")));
        for (call, pin) in calls.iter_mut().zip(pins) {
            self.deliver(call, "digits", json!({"digits": pin}));
        }
        let mut rounds = 0;
        while calls.iter().any(|call| call.does("shared")) {
            rounds += 1;
            for call in &mut calls {
                self.step(call);
            }
        }
        (calls, rounds)
    }
}

fn one_room(_: u16) -> String {
    "sales".into()
}

fn new_room(n: u16) -> String {
    format!("room{n}")
}

#[test]
fn caller_is_limited_in_all_rooms_and_its_trunk_is_not() {
    let mut rooms = Fixture::default();
    assert_eq!(rooms.exhaust(|_| by_trunk(1), new_room), 10);
    assert!(!rooms.admits(&by_trunk(1), "sales"));
    assert!(rooms.admits(&by_trunk(2), "room1"));
    assert!(rooms.admits(&direct(1, 1), "room1"));

    rooms.elapsed_s = 60;
    assert!(rooms.admits(&by_trunk(1), "sales"));
    assert_eq!(rooms.exhaust(|_| by_trunk(1), new_room), 1);
}

#[test]
fn source_that_changes_its_from_is_limited() {
    let mut rooms = Fixture::default();
    assert_eq!(rooms.exhaust(|n| direct(1, n), one_room), 20);
    assert!(rooms.admits(&direct(2, 1), "sales"));

    let user = PinCaller {
        user: Some("ann@example.com".into()),
        ..direct(1, 1)
    };
    assert!(rooms.admits(&user, "sales"));
}

#[test]
fn guesser_with_many_numbers_affects_only_its_trunk_and_room() {
    let mut rooms = Fixture::default();
    assert_eq!(rooms.exhaust(by_trunk, one_room), 25);
    assert!(rooms.admits(&by_trunk("ann"), "support"));
    assert!(rooms.admits(&direct(1, "ann"), "sales"));

    assert_eq!(rooms.exhaust(by_trunk, new_room), 47 - 25);
    assert!(rooms.admits(&direct(1, "ann"), "sales"));
}

#[test]
fn many_sources_are_limited_by_room_and_application() {
    let mut rooms = Fixture::default();
    assert_eq!(rooms.exhaust(|n| direct(n, "a"), one_room), 47);
    assert!(rooms.admits(&by_trunk("ann"), "support"));
    assert_eq!(rooms.exhaust(|n| direct(n, "a"), new_room), 70 - 47);
}

#[test]
fn right_and_wrong_pins_wait_equally_beyond_a_shared_limit() {
    let (mut rooms, caller) = (Fixture::default(), by_trunk("anonymous"));
    for _ in 0..20 {
        assert!(rooms.try_pin(&caller, "sales", "1").does("play"));
    }
    for (digits, result) in [(PIN, "conference"), ("1", "play")] {
        let mut call = rooms.try_pin(&caller, "sales", digits);
        assert_eq!(call.command, json!({"timer": {"pin": 6}}));
        rooms.deliver(&mut call, "timer", json!({"name": "pin"}));
        assert!(call.does(result));
    }
}

/// Guesses through one trunk with a new number each time, and returns how many guesses were
/// checked. `each_second` runs between them.
fn guess(pin: &'static str, per_second: u64, each_second: fn(&mut Fixture)) -> usize {
    let mut rooms = Fixture {
        pin: Some(pin),
        ..Fixture::default()
    };
    for second in 0..300 {
        rooms.elapsed_s = second;
        for number in 0..per_second {
            rooms.try_pin(&by_trunk(second * per_second + number), "sales", "1");
        }
        each_second(&mut rooms);
    }
    rooms.tally.wrong.into_inner()
}

#[test]
fn guesser_does_not_keep_guests_from_a_room_with_a_long_pin() {
    guess("47114711", 2, |rooms| {
        let guest = rooms.try_pin(&by_trunk("ann"), "sales", "47114711");
        assert!(guest.does("conference"), "{}", guest.command);
    });
}

#[test]
fn guesses_are_limited_by_the_length_of_the_pin() {
    // The burst and the wait allow 25, and 299 s allow 49 more.
    for short in ["4711", "471147"] {
        assert_eq!(guess(short, 2, |_| {}), 74);
    }
    let checked = guess("47114711", 10, |_| {});
    assert!((15 * 74..25 * 74).contains(&checked), "{checked}");
}

#[test]
fn long_pin_does_not_raise_the_limit_of_one_caller() {
    let mut rooms = Fixture {
        pin: Some("47114711471147114711471147114711"),
        ..Fixture::default()
    };
    assert_eq!(rooms.exhaust(|_| by_trunk(1), one_room), 10);
}

#[test]
fn parallel_calls_get_no_further_guesses() {
    let mut pins = ["1"; 30];
    pins[29] = PIN;
    let (calls, _) = Fixture::default().in_parallel(&pins);
    assert!(calls[..10].iter().all(|call| call.does("play")));
    assert!(calls[10..].iter().all(|call| call.does("hangup")));
}

#[test]
fn right_pins_are_neither_limited_nor_serialised() {
    let (calls, rounds) = Fixture::default().in_parallel(&[PIN; 250]);
    assert!(calls.iter().all(|call| call.does("conference")));
    assert_eq!(rounds, 2);
}

#[test]
fn wrong_pin_counts_after_a_hangup_and_a_missing_one_does_not() {
    let mut rooms = Fixture::default();
    let mut call = rooms.try_pin(&by_trunk(1), "sales", "");
    call.has_left = true;
    rooms.enter(&mut call, "1");
    assert_eq!(call.command, Value::Null);
    assert_eq!(rooms.exhaust(|_| by_trunk(1), one_room), 9);
}

#[test]
fn node_counts_alone_without_the_shared_record() {
    let mut rooms = Fixture {
        error: Some("timed out"),
        ..Fixture::default()
    };
    assert_eq!(rooms.exhaust(|_| by_trunk(1), one_room), 10);
    assert!(rooms.admits(&by_trunk(2), "sales"));
}

#[test]
fn call_from_an_earlier_release_continues() {
    for (digits, result) in [(PIN, "conference"), ("1", "hangup")] {
        let mut call = TestCall {
            state: json!({"room": "sales", "tries": 3}),
            ..TestCall::default()
        };
        Fixture::default().enter(&mut call, digits);
        assert!(call.does(result));
    }
}

#[test]
fn buckets_fit_in_a_shared_record() {
    let mut buckets = PinBuckets::default();
    for n in 0..200 {
        buckets.count(&direct(n, n), &new_room(n), Scopes::All, NOW_S);
    }
    check_command(&json!({"shared": {"name": "a", "value": buckets}})).unwrap();
    assert_ne!(buckets.admit(&by_trunk(1), "sales", NOW_S), AT_ONCE);
}

#[test]
fn count_from_a_wrong_clock_is_ignored() {
    let mut buckets = PinBuckets::default();
    buckets.count(&by_trunk(1), "sales", Scopes::All, NOW_S + 3_600);
    assert_eq!(buckets.admit(&by_trunk(1), "sales", NOW_S), AT_ONCE);
}
