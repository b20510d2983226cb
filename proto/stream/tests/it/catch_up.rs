//! A pause or a gap in the caller's audio leaves no lasting delay, and costs no speech.

use callring_stream::Route;
use data_encoding::BASE64;

use super::{ENGINE, Fixture, SILENCE, mark, route};

const NOISE: u8 = 0x40;
const WORD: u8 = 0x10;
const PROBE: u8 = 0x01;

/// A call, and the first sample of each frame that its endpoint has received.
struct Call {
    test: Fixture,
    received: Vec<u8>,
}

impl Call {
    fn new() -> Self {
        Self {
            test: Fixture::new(),
            received: Vec::new(),
        }
    }

    fn hold(&mut self, is_held: bool) {
        self.test.session.set_route(Route {
            muted: [false, is_held],
            ..route()
        });
    }

    fn wait(&mut self, slots: u32) {
        let sent = self.test.ticks(slots);
        self.received.extend(sent.iter().map(|(_, sample)| sample));
    }

    /// Lets the bot send frames in real time.
    fn pace(&mut self, sample: u8, frames: u32) {
        for _ in 0..frames {
            self.test.play(&[sample; 160]);
            self.wait(1);
        }
    }

    fn burst(&mut self, sample: u8, frames: u32) {
        (0..frames).for_each(|_| self.test.play(&[sample; 160]));
    }

    /// Returns the number of frames that a new one would wait for.
    fn delay(&self) -> usize {
        self.test.session.queued_bytes() / 160
    }

    /// Plays the queue, and returns the length of each run of this sample.
    fn runs(&mut self, sample: u8) -> Vec<usize> {
        self.wait(self.delay() as u32 + 10);
        let runs = self.received.chunk_by(|a, b| a == b);
        runs.filter(|run| run[0] == sample)
            .map(<[u8]>::len)
            .collect()
    }
}

#[test]
fn echo_bot_has_no_delay_after_two_holds() {
    let mut call = Call::new();
    for _ in 0..2 {
        call.pace(WORD, 50);
        call.hold(true);
        call.pace(SILENCE, 350);
        call.hold(false);
        call.pace(PROBE, 1);
        assert!(call.delay() <= 1);
        call.pace(SILENCE, 2);
        assert_eq!(call.delay(), 0);
    }
    assert_eq!(call.runs(WORD), [50, 50]);
}

#[test]
fn echo_that_a_hold_has_cut_leaves_no_gap_behind_it() {
    let mut call = Call::new();
    call.pace(WORD, 50);
    call.hold(true);
    call.pace(WORD, 5);
    call.pace(SILENCE, 350);
    call.hold(false);

    assert!(call.delay() <= 5, "{}", call.delay());
    assert_eq!(call.runs(WORD), [55]);
}

#[test]
fn silence_that_arrives_at_once_during_a_hold_leaves_no_delay() {
    let mut call = Call::new();
    call.pace(WORD, 50);
    call.hold(true);
    call.wait(50);
    call.burst(SILENCE, 50);
    call.pace(SILENCE, 300);
    call.hold(false);

    call.pace(PROBE, 2);
    assert!(call.delay() <= 1, "{}", call.delay());
}

#[test]
fn continuous_noise_or_tone_is_dropped() {
    for (before, held) in [(500, 350), (0, 3_000), (50, 100)] {
        let mut call = Call::new();
        call.pace(NOISE, before);
        for _ in 0..2 {
            call.hold(true);
            call.pace(NOISE, held);
            call.hold(false);
            call.pace(NOISE, 150);
            assert_eq!(call.delay(), 0, "{before} {held}");
        }
        assert!(!call.received.contains(&SILENCE));
    }
}

#[test]
fn paced_sentences_are_kept_with_a_short_gap() {
    let mut call = Call::new();
    call.hold(true);
    for _ in 0..2 {
        call.pace(SILENCE, 100);
        call.pace(WORD, 200);
    }
    call.hold(false);
    call.pace(SILENCE, 450);

    assert_eq!(call.delay(), 0);
    assert_eq!(call.runs(WORD), [200, 200]);
    assert_eq!(call.runs(SILENCE)[..2], [1, 15]);
}

#[test]
fn sentences_with_underruns_between_them_are_not_background() {
    let mut call = Call::new();
    call.hold(true);
    for _ in 0..4 {
        call.pace(WORD, 150);
        call.wait(25);
    }
    call.hold(false);
    assert_eq!(call.runs(WORD), [600]);
}

#[test]
fn bursts_are_kept_whole() {
    let mut call = Call::new();
    call.hold(true);
    for _ in 0..2 {
        call.burst(WORD, 400);
        call.burst(SILENCE, 50);
        call.burst(WORD, 400);
        call.wait(1_000);
    }
    call.hold(false);

    assert_eq!(call.runs(WORD), [400, 800, 400]);
    assert_eq!(call.runs(SILENCE)[..2], [50, 50]);
}

#[test]
fn audio_from_before_the_pause_is_kept() {
    let mut call = Call::new();
    call.burst(SILENCE, 40);
    call.hold(true);
    call.pace(SILENCE, 200);
    assert_eq!(call.delay(), 41);
}

#[test]
fn nothing_is_dropped_across_a_mark() {
    let mut call = Call::new();
    call.hold(true);
    call.pace(WORD, 100);
    call.test
        .session
        .on_message(&mark("a").to_string(), usize::MAX)
        .unwrap();
    call.pace(NOISE, 400);
    call.hold(false);

    call.pace(NOISE, 100);
    assert!(call.test.received("mark", "name").is_empty());
    call.pace(NOISE, 10);
    assert_eq!(call.test.received("mark", "name"), ["a"]);
    assert_eq!((call.delay(), call.runs(WORD)), (0, vec![100]));
}

#[test]
fn nothing_is_dropped_once_the_delay_is_gone() {
    let mut call = Call::new();
    call.hold(true);
    call.pace(SILENCE, 100);
    call.hold(false);
    call.pace(SILENCE, 5);

    // A stall of the node is no pause.
    call.burst(SILENCE, 50);
    call.test.now += 1_000;
    call.pace(SILENCE, 300);
    assert_eq!(call.delay(), 41);
}

/// A call whose bot returns each frame that it gets.
struct EchoCall {
    call: Call,
    /// The number of the caller's next packet.
    next: u16,
}

impl EchoCall {
    fn new() -> Self {
        let call = Call::new();
        Self { call, next: 0 }
    }

    fn receive_packet(&mut self, sample: u8) {
        let mut packet = vec![0x80, 0];
        packet.extend(self.next.to_be_bytes());
        packet.extend((u32::from(self.next) * 160).to_be_bytes());
        packet.extend([0, 0, 0, 1]);
        packet.extend([sample; 160]);
        self.next += 1;

        let test = &mut self.call.test;
        assert!(test.session.on_packet(ENGINE, &packet, test.now));
    }

    fn wait(&mut self, slots: u16) {
        for _ in 0..slots {
            for payload in self.call.test.received("media", "payload") {
                let audio = BASE64.decode(payload.as_bytes()).unwrap();
                self.call.test.play(&audio);
            }
            self.call.wait(1);
        }
    }

    fn talk(&mut self, sample: u8, frames: u16) {
        for _ in 0..frames {
            self.receive_packet(sample);
            self.wait(1);
        }
    }
}

#[test]
fn lost_packets_leave_an_echo_without_delay() {
    for before in [WORD, SILENCE] {
        for lost in [8, 25, 100, 500] {
            let mut echo = EchoCall::new();
            for _ in 0..2 {
                echo.talk(before, 50);
                echo.wait(lost);
                echo.next += lost;
                echo.talk(PROBE, 50);
                echo.talk(SILENCE, 50);
                let delay = echo.call.delay();
                assert!(delay <= 4, "{before} {lost}: {delay}");
            }
            assert_eq!(echo.call.runs(PROBE), [50, 50]);
        }
    }
}

#[test]
fn stalled_speech_is_echoed_whole_and_leaves_no_delay() {
    for stalled in [15, 45, 100] {
        let mut echo = EchoCall::new();
        echo.talk(WORD, 50);
        echo.wait(stalled);
        (0..stalled).for_each(|_| echo.receive_packet(PROBE));
        echo.talk(SILENCE, 250);

        let delay = echo.call.delay();
        assert!(delay <= 4, "{stalled}: {delay}");
        assert_eq!(echo.call.runs(PROBE), [usize::from(stalled)]);
    }
}

#[test]
fn gap_costs_no_silence_of_a_bot_that_was_not_sending() {
    let mut echo = EchoCall::new();
    for _ in 0..200 {
        echo.receive_packet(WORD);
        echo.call.wait(1);
    }
    echo.call.wait(60);

    echo.call.burst(SILENCE, 40);
    assert_eq!(echo.call.delay(), 40);
}
