//! Audio that was sent to a dead engine is sent again, and its marks wait for that.

use serde_json::json;

use super::{ENGINE, Fixture, SILENCE, mark};

/// Queues frames whose samples are their numbers.
fn play(test: &mut Fixture, frames: std::ops::Range<u8>) {
    frames.for_each(|frame| test.play(&[frame; 160]));
}

/// Runs slots in which the engine sends nothing, and returns the bot's frames.
fn dead(test: &mut Fixture, slots: u32) -> Vec<u8> {
    let samples = test.ticks(slots).into_iter().map(|(_, sample)| sample);
    samples.filter(|sample| *sample != SILENCE).collect()
}

/// Runs slots that each begin with a packet from the engine, and returns the bot's frames.
fn alive(test: &mut Fixture, slots: u32) -> Vec<u8> {
    let run_slot = |_| {
        test.rtp(0, [(test.now / 20) as u8, 0], &[SILENCE; 160]);
        dead(test, 1)
    };
    (0..slots).flat_map(run_slot).collect()
}

fn marks(test: &mut Fixture) -> Vec<String> {
    test.received("mark", "name")
}

#[test]
fn unconfirmed_audio_is_sent_again_before_its_mark() {
    let mut test = Fixture::new();
    play(&mut test, 0..30);
    test.send(&mark("a"));
    alive(&mut test, 21);
    dead(&mut test, 40);

    test.session.output.rewind();
    test.session.output.rewind();
    test.session.output.set_suspended(true);
    assert!(test.session.on_packet(ENGINE, b"not RTP", test.now));
    assert_eq!(test.ticks(200), []);

    assert_eq!(alive(&mut test, 15), Vec::from_iter(20..30));
    assert!(marks(&mut test).is_empty());
    alive(&mut test, 1);
    assert_eq!(marks(&mut test), ["a"]);
}

#[test]
fn mark_waits_at_most_1500_ms_for_an_endpoint_that_suppresses_silence() {
    let mut test = Fixture::new();
    play(&mut test, 0..5);
    test.send(&mark("a"));
    alive(&mut test, 1);

    dead(&mut test, 74);
    assert!(marks(&mut test).is_empty());
    dead(&mut test, 1);
    assert_eq!(marks(&mut test), ["a"]);
}

#[test]
fn rewind_stops_at_a_returned_mark() {
    let mut test = Fixture::new();
    play(&mut test, 0..5);
    test.send(&mark("a"));
    play(&mut test, 5..10);
    dead(&mut test, 11);
    assert_eq!(marks(&mut test), ["a"]);

    test.session.output.rewind();
    assert_eq!(dead(&mut test, 20), Vec::from_iter(5..10));
}

#[test]
fn clear_returns_held_marks_and_leaves_nothing_to_rewind() {
    let mut test = Fixture::new();
    play(&mut test, 0..5);
    test.send(&mark("a"));
    alive(&mut test, 1);
    dead(&mut test, 20);

    test.session.output.set_suspended(true);
    test.send(&json!({"event": "clear"}));
    test.session.output.rewind();
    dead(&mut test, 1);
    assert_eq!(marks(&mut test), ["a"]);
    assert_eq!(test.session.queued_bytes(), 0);
}

#[test]
fn rewind_covers_only_the_last_3_s() {
    for (slots, first) in [(200, 50), (300, 147), (400, 200)] {
        let mut test = Fixture::new();
        play(&mut test, 0..200);
        dead(&mut test, slots);

        test.session.output.rewind();
        let repeated = dead(&mut test, 200);
        assert!(repeated.len().abs_diff(200 - first) <= 3, "{repeated:?}");
    }
}

#[test]
fn rewound_audio_is_not_dropped_as_background() {
    let mut test = Fixture::new();
    for _ in 0..300 {
        test.play(&[1; 160]);
        alive(&mut test, 1);
    }
    for _ in 0..40 {
        test.play(&[2; 160]);
        dead(&mut test, 1);
    }

    test.session.output.rewind();
    let mut sent = Vec::new();
    for _ in 0..60 {
        test.play(&[3; 160]);
        sent.extend(alive(&mut test, 1));
    }
    assert_eq!(sent[..41], [&[1][..], &[2; 40]].concat());
    assert_eq!(test.session.queued_bytes(), 0);
}

#[test]
fn suspension_can_be_ended_without_a_packet() {
    let mut test = Fixture::new();
    test.session.output.set_suspended(true);
    play(&mut test, 0..2);
    assert_eq!(test.ticks(10), []);

    test.session.output.set_suspended(false);
    assert_eq!(dead(&mut test, 10), [0, 1]);
}
