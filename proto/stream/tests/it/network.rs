//! The bot's audio and time follow the caller's, whatever the network does to the packets.

use callring_stream::{FRAME_MS, Session, Start};
use data_encoding::BASE64;
use serde_json::Value;

use super::{ENGINE, Fixture, SILENCE, route};

/// A sample that is loud, and differs between neighbouring frames.
fn speech(frame: u64) -> u8 {
    (frame % 64) as u8
}

/// Runs from the current time to frame 500. `send` returns the sample of each frame and its delay
/// in ms, or `None` if the sender omits it. Returns the time and the first sample of the bot's
/// frames.
fn run(test: &mut Fixture, send: impl Fn(u64) -> Option<(u8, u64)>) -> Vec<(u64, u8)> {
    let sent = (0..500).filter_map(|frame| Some((frame, send(frame)?)));
    let packets = Vec::from_iter(sent.zip(65_500_u32..));
    while test.now <= 500 * FRAME_MS {
        for ((frame, (sample, delay)), sequence) in &packets {
            if (frame + 1) * FRAME_MS + delay == test.now {
                let timestamp = (*frame as u32 * 160).wrapping_sub(8_000);
                let header = [0x8000_0000 | sequence & 0xffff, timestamp, 1].map(u32::to_be_bytes);
                let packet = [header.as_flattened(), &[*sample; 160]].concat();
                test.session.on_packet(ENGINE, &packet, test.now);
            }
        }
        if test.now == 2_000 && test.is_late {
            test.session.on_connected(Start::default(), test.now);
        }
        test.ticks(1);
    }
    let messages = std::iter::from_fn(|| test.session.poll_message());
    let frames = messages.filter_map(|text| {
        let media = &text.parse::<Value>().unwrap()["media"];
        let audio = BASE64
            .decode(media["payload"].as_str()?.as_bytes())
            .unwrap();
        Some((media["timestamp"].as_str()?.parse().unwrap(), audio[0]))
    });
    frames.collect()
}

fn exact(sample: impl Fn(u64) -> u8) -> Vec<(u64, u8)> {
    Vec::from_iter((0..500).map(|frame| (frame * FRAME_MS, sample(frame))))
}

/// Returns the delay of a frame if the network stalls for `frames` from frame 100.
fn stall(frame: u64, frames: u64) -> u64 {
    (100 + frames).saturating_sub(frame) * FRAME_MS * u64::from(frame >= 100)
}

#[test]
fn stall_and_reordering_change_nothing() {
    let delays: [fn(u64) -> u64; 2] = [|at| stall(at, 40), |at| 40 * u64::from(at % 7 == 3)];
    for delay in delays {
        let frames = run(&mut Fixture::new(), |at| Some((speech(at), delay(at))));
        assert_eq!(frames, exact(speech));
    }
}

#[test]
fn lost_and_suppressed_frames_become_silence() {
    let is_suppressed = |at| (100..105).contains(&at) || (200..300).contains(&at);
    let frames = run(&mut Fixture::new(), |at| {
        (!is_suppressed(at)).then_some((speech(at), if at == 50 { 99_999 } else { 0 }))
    });
    let is_missing = |at| at == 50 || is_suppressed(at);
    assert_eq!(
        frames,
        exact(|at| if is_missing(at) { SILENCE } else { speech(at) })
    );
}

#[test]
fn silence_flows_while_the_caller_sends_nothing() {
    // After speech that breaks off, the network may only have stalled.
    for (last, first_missing, count) in [(SILENCE, 480, 497), (0, 480, 480), (0, 440, 497)] {
        let frames = run(&mut Fixture::new(), |at| {
            (at < first_missing).then_some((last, 0))
        });
        assert_eq!(frames.len(), count);
    }
}

#[test]
fn speech_survives_a_long_stall_and_later_silence_makes_up_for_it() {
    let sample = |at| if at < 300 { speech(at) } else { SILENCE };
    let frames = run(&mut Fixture::new(), |at| Some((sample(at), stall(at, 100))));
    let spoken = frames
        .iter()
        .map(|(_, sample)| *sample)
        .filter(|sample| *sample != SILENCE);
    assert!(spoken.eq((0..300).map(speech)));
    assert!(frames.is_sorted_by_key(|(time, _)| *time));
    assert_eq!(frames.last(), Some(&(9_980, SILENCE)));
    assert!((500..505).contains(&frames.len()), "{}", frames.len());
}

#[test]
fn time_follows_the_clock_if_the_delay_grows_for_good() {
    let delay = |at| if at < 100 { 0 } else { 600 };
    let frames = run(&mut Fixture::new(), |at| Some((speech(at), delay(at))));
    assert_eq!((frames.len(), frames[499].0), (500, 9_980));
}

#[test]
fn first_bot_gets_what_was_said_while_it_connected() {
    let mut session = Session::new(None, 7);
    session.set_route(route());
    let (now, is_late) = (0, true);
    let sample = |at| {
        if (50..60).contains(&at) {
            speech(at)
        } else {
            SILENCE
        }
    };
    let frames = run(
        &mut Fixture {
            session,
            now,
            is_late,
        },
        |at| Some((sample(at), 0)),
    );
    assert_eq!(frames, exact(|at| sample(at + 50))[..450]);
}

#[test]
fn packet_becomes_one_frame_at_once_whenever_the_audio_starts() {
    for (ticks, arrival_ms) in [(0, 7), (0, 133), (30, 7)] {
        let mut test = Fixture::new();
        // A real timer fires a little late.
        test.now = 1;
        test.ticks(ticks);
        test.now += arrival_ms;
        test.rtp(0, [0, 0], &[1; 160]);

        let last = test.received("media", "payload").pop();
        assert_eq!(last, Some(BASE64.encode(&[1; 160])), "at {} ms", test.now);
    }
}
