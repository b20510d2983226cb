//! Tests a session in virtual time, from the side of the engine and of the bot.

mod catch_up;
mod endpointer;
mod engine_failure;
mod fuzz_target;
mod machine_detector;
mod mixer;
mod network;
mod sound;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use callring_stream::{FRAME_MS, Route, Session, Start};
use data_encoding::BASE64;
use serde_json::{Value, json};

const ENGINE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 2_000);
const QUEUE_MAX: usize = 16_000;
const SILENCE: u8 = 0xff;

struct Fixture {
    session: Session,
    now: u64,
    /// Whether the bot connects only after 2 s.
    is_late: bool,
}

fn route() -> Route {
    Route {
        sources: [Some(ENGINE), None],
        event_payload_type: 96,
        ..Route::default()
    }
}

fn media(audio: &[u8]) -> Value {
    json!({"event": "media", "media": {"payload": BASE64.encode(audio)}})
}

fn mark(name: &str) -> Value {
    json!({"event": "mark", "mark": {"name": name}})
}

impl Fixture {
    fn new() -> Self {
        let mut session = Session::new(None, 7);
        session.set_route(route());
        session.on_connected(Start::default(), 0);
        Self {
            session,
            now: 0,
            is_late: false,
        }
    }

    fn send(&mut self, message: &Value) {
        self.session
            .on_message(&message.to_string(), QUEUE_MAX)
            .unwrap();
    }

    /// Queues audio without the limit of [`QUEUE_MAX`].
    fn play(&mut self, audio: &[u8]) {
        let message = media(audio).to_string();
        self.session.on_message(&message, usize::MAX).unwrap();
    }

    fn rtp(&mut self, kind: u8, [sequence, timestamp]: [u8; 2], payload: &[u8]) {
        let header = [0x80, kind, 0, sequence, 0, 0, 0, timestamp, 0, 0, 0, 1];
        assert!(
            self.session
                .on_packet(ENGINE, &[&header, payload].concat(), self.now)
        );
    }

    /// Runs ticks, and returns the slot and the first sample of each packet.
    fn ticks(&mut self, count: u32) -> Vec<(u32, u8)> {
        let mut sent = Vec::new();
        for _ in 0..count {
            self.session.on_tick(self.now);
            while let Some((_, packet)) = self.session.output.poll_audio(self.now) {
                let timestamp = u32::from_be_bytes(packet[4..8].try_into().unwrap());
                sent.push((timestamp / 160, packet[12]));
            }
            self.now += FRAME_MS;
        }
        sent
    }

    /// Takes all messages, and returns one field of those of this event.
    fn received(&mut self, event: &str, field: &str) -> Vec<String> {
        let all = std::iter::from_fn(|| self.session.poll_message());
        let all = all.map(|text| serde_json::from_str::<Value>(&text).unwrap());
        all.filter_map(|message| Some(message[event][field].as_str()?.to_owned()))
            .collect()
    }
}

#[test]
fn audio_is_paced_and_a_mark_returns_after_it() {
    let mut test = Fixture::new();
    for message in [
        media(&[1; 100]),
        media(&[1; 60]),
        media(&[2; 160]),
        mark("\"a\""),
    ] {
        test.send(&message);
    }
    assert_eq!([test.ticks(1), test.ticks(1)], [[(0, 1)], [(1, 2)]]);
    assert_eq!(test.ticks(5), [(5, SILENCE), (6, SILENCE)]);
    assert!(test.received("mark", "name").is_empty() && test.session.output.is_playing());
    test.ticks(1);
    assert_eq!(test.received("mark", "name"), ["\"a\""]);
}

#[test]
fn late_frames_and_stalls_add_no_lasting_delay() {
    let mut test = Fixture::new();
    test.send(&media(&[1; 160]));
    assert_eq!(test.ticks(3), [(0, 1)]);
    test.send(&media(&[2; 480]));
    assert_eq!(test.ticks(1), [(1, 2), (2, 2), (3, 2)]);
    test.now += 100;
    assert_eq!(test.ticks(1), []);
    test.send(&media(&[3; 8_000]));
    assert_eq!(test.ticks(1).len(), 7);
    test.now += 5_000;
    assert_eq!(test.ticks(1).len(), 10);
}

#[test]
fn incomplete_frame_is_played() {
    let mut test = Fixture::new();
    test.send(&media(&[1; 10]));
    assert_eq!(test.ticks(10)[0], (0, 1));
    assert!(!test.session.output.is_playing());
}

#[test]
fn clear_discards_the_audio_and_returns_the_marks() {
    let mut test = Fixture::new();
    for message in [
        media(&[1; 8_000]),
        mark("a"),
        mark("b"),
        json!({"event": "clear"}),
    ] {
        test.send(&message);
    }
    assert_eq!(test.ticks(1), [(0, SILENCE)]);
    assert_eq!(test.received("mark", "name"), ["a", "b"]);
}

#[test]
fn pause_keeps_the_queue_and_withholds_the_caller() {
    let mut test = Fixture::new();
    test.session.set_route(Route {
        is_paused: true,
        ..route()
    });
    test.send(&media(&[1; 160]));
    test.rtp(0, [1, 0], &[5; 160]);
    assert_eq!(test.ticks(20), []);
    assert!(test.received("media", "payload").is_empty());
    test.session.set_route(route());
    assert_eq!(test.ticks(1), [(20, 1)]);
}

#[test]
fn audio_and_marks_wait_while_the_endpoint_receives_nothing() {
    let mut test = Fixture::new();
    test.session.set_route(Route {
        muted: [false, true],
        ..route()
    });
    test.send(&media(&[1; 160]));
    test.send(&mark("a"));
    assert_eq!(test.ticks(20), []);
    assert!(test.received("mark", "name").is_empty());
    test.session.set_route(route());
    assert_eq!(test.ticks(7)[0], (20, 1));
    assert_eq!(test.received("mark", "name"), ["a"]);
}

#[test]
fn packets_are_reframed() {
    let mut test = Fixture::new();
    for (sequence, sample) in [(2, 5), (2, 6), (1, 6), (3, 5)] {
        test.rtp(0, [sequence, 0], &[sample; 240]);
    }
    assert!(
        !test
            .session
            .on_packet(([127, 0, 0, 1], 2_002).into(), &[0x80; 172], 0)
    );
    assert_eq!(
        test.received("media", "payload"),
        vec![BASE64.encode(&[5; 160]); 3]
    );
}

#[test]
fn digit_is_sent_once_unless_it_is_secret() {
    let mut test = Fixture::new();
    for (timestamp, flags) in [(1, 0), (1, 0x80), (9, 0x80), (2, 0), (2, 0x80)] {
        test.rtp(96, [0, timestamp], &[11, flags, 0, 160]);
    }
    test.session.set_route(Route {
        muted: [true; 2],
        ..route()
    });
    test.rtp(96, [0, 3], &[1, 0x80, 0, 160]);
    assert_eq!(test.received("dtmf", "digit"), ["#", "#"]);
    test.rtp(0, [1, 0], &[5; 160]);
    assert_eq!(
        test.received("media", "payload"),
        [BASE64.encode(&[SILENCE; 160])]
    );
}

#[test]
fn errors_name_the_field() {
    let mut test = Fixture::new();
    test.send(&media(&[1; QUEUE_MAX]));
    for (message, start) in [
        (json!([]), "expected a JSON object"),
        (json!({"event": "play"}), "event:"),
        (
            json!({"event": "clear", "streamSid": "other"}),
            "streamSid:",
        ),
        (json!({"event": "media"}), "media:"),
        (
            json!({"event": "media", "media": {"payload": 1}}),
            "media.payload:",
        ),
        (
            json!({"event": "media", "media": {"payload": "?"}}),
            "media.payload:",
        ),
        (mark(&"a".repeat(1_025)), "mark.name:"),
        (media(&[1]), "media.payload: the queue"),
        (mark(""), "mark: the queue"),
    ] {
        let error = test
            .session
            .on_message(&message.to_string(), QUEUE_MAX)
            .unwrap_err();
        assert!(error.starts_with(start), "{error}");
    }
}

#[test]
fn fuzz_target_accepts_each_prefix_of_its_seeds() {
    let seeds: [&[u8]; 2] = [
        include_bytes!("../../../fuzz/seeds/bot/conversation"),
        include_bytes!("../../../fuzz/seeds/bot/interruptions"),
    ];
    for seed in seeds {
        (0..=seed.len()).for_each(|length| fuzz_target::run(&seed[..length]));
    }
}
