//! The fuzz target `bot`. Each line of the input is a bot's message, or RTP if it is not UTF-8.
//! The lines `hold`, `resume`, `rewind` and `suspend` are the runtime's calls.

use callring_stream::{FRAME_MS, Route, Session, Start};
use serde_json::Value;

const QUEUE_MAX: usize = 1_000;

pub(crate) fn run(data: &[u8]) {
    let (engine, mut session) = (([192, 0, 2, 1], 2_000).into(), Session::new(None, 1));
    let (sources, is_alaw) = ([Some(engine), None], data.len() % 2 == 1);
    let route = |is_paused| Route {
        is_paused,
        sources,
        is_alaw,
        event_payload_type: 96,
        ..Route::default()
    };
    session.set_route(route(false));
    session.on_connected(
        Start {
            stream_sid: "MZ1".into(),
            ..Start::default()
        },
        0,
    );
    session.poll_message();
    let (mut messages, mut packets) = (0, 0);
    for (line, slot) in data.split(|byte| *byte == b'\n').zip(0..) {
        match line {
            b"hold" | b"resume" => session.set_route(route(line == b"hold")),
            b"rewind" => session.output.rewind(),
            b"suspend" => session.output.set_suspended(true),
            _ => {}
        }

        let (now, queued) = (slot * FRAME_MS, session.queued_bytes());
        match str::from_utf8(line).map(|text| session.on_message(text, QUEUE_MAX)) {
            Ok(Ok(())) => assert!(session.queued_bytes() <= queued.max(QUEUE_MAX + 64)),
            Ok(Err(error)) => assert!(session.queued_bytes() == queued && error.len() < 100),
            Err(_) => assert!(session.on_packet(engine, line, now)),
        }
        session.on_tick(now);
        while session.output.poll_audio(now).is_some() {
            packets += 1;
            assert!(packets <= slot + 1, "audio is faster than real time");
        }
        while let Some(text) = session.poll_message() {
            messages += 1;
            let message: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(message["sequenceNumber"], messages.to_string());
        }
    }
}
