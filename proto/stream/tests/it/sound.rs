//! The mixer gates noise, limits loud sums and conceals losses, and changes nothing else.

use std::f64::consts::TAU;

use callring_stream::g711::{from_ulaw, to_ulaw};
use callring_stream::{Audience, Mixer};

use super::mixer::{address, room, route};

/// The channel that only receives.
const LISTENER: u64 = 1;

fn quantise(sample: f64) -> i16 {
    from_ulaw(to_ulaw(sample as i16))
}

fn tone(hz: f64, amplitude: f64, at: u64) -> i16 {
    quantise(amplitude * (TAU * hz * at as f64 / 8_000.0).sin())
}

/// Returns white noise of this RMS level, which differs between channels.
fn noise(id: u64, level: f64, at: u64) -> i16 {
    let mut bits = (id << 32 | at).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ bits >> 31).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    quantise(((bits >> 48) as f64 / 32_768.0 - 1.0) * level * 3_f64.sqrt())
}

fn dbfs(samples: &[i16]) -> f64 {
    let energy: f64 = samples
        .iter()
        .map(|sample| f64::from(*sample).powi(2))
        .sum();
    10.0 * (energy / samples.len() as f64 / 32_768_f64.powi(2)).log10()
}

fn send(mixer: &mut Mixer, id: u64, frame: u64, signal: impl Fn(u64) -> i16) {
    let header = [0x8000_0000 | frame as u32, frame as u32 * 160, 7].map(u32::to_be_bytes);
    let mut packet = header.as_flattened().to_vec();
    packet.extend((frame * 160..).take(160).map(signal).map(to_ulaw));
    mixer.on_packet(id, address(id), &packet);
}

/// Mixes a slot, and returns what the listener receives.
fn listen(mixer: &mut Mixer, slot: u64) -> Vec<i16> {
    let mut received = Vec::new();
    mixer.mix(slot, |id, _, packet| {
        if id == LISTENER {
            received.extend(packet[12..].iter().copied().map(from_ulaw));
        }
    });
    received
}

/// Lets the channels from 2 to `size` send for 4 s. Returns the listener's audio without the delay.
fn run(mut mixer: Mixer, size: u64, signal: impl Fn(u64, u64) -> i16) -> Vec<i16> {
    let mut received = Vec::new();
    for slot in 0..=200 {
        (2..=size).for_each(|id| send(&mut mixer, id, slot, |at| signal(id, at)));
        received.extend(listen(&mut mixer, slot));
    }
    received.split_off(160)
}

/// Lets channel 2 send for 8 s. `arrival` returns the slot in which a frame arrives.
fn transmit(signal: impl Fn(u64) -> i16, arrival: impl Fn(u64) -> Option<u64>) -> Vec<i16> {
    let (mut mixer, mut received) = (room(2), Vec::new());
    for slot in 0..=400 {
        for frame in (0..=slot).filter(|frame| arrival(*frame) == Some(slot)) {
            send(&mut mixer, 2, frame, &signal);
        }
        received.extend(listen(&mut mixer, slot));
    }
    received.split_off(160)
}

fn largest_step(samples: &[i16]) -> u16 {
    let steps = samples.windows(2).map(|pair| pair[0].abs_diff(pair[1]));
    steps.max().unwrap()
}

#[test]
fn single_talker_is_unchanged_from_a_whisper_to_full_scale() {
    let levels = [0.0, 20.0, 32_767.0, 90.0, 0.0, 3_000.0];
    let talker = |at| tone(310.0, levels[at as usize / 5_000 % 6], at);
    let received = run(room(9), 9, |id, at| if id == 4 { talker(at) } else { 0 });
    assert!(received.into_iter().eq((0..32_000).map(talker)));
}

#[test]
fn noise_of_idle_lines_does_not_add_up() {
    for (level, settled) in [(104.0, 0), (400.0, 18_400)] {
        let received = run(room(17), 17, |id, at| noise(id, level, at));
        let gain = dbfs(&received[settled..]) - dbfs(&[level as i16]);
        assert!((2.0..4.0).contains(&gain), "{gain}");
    }
}

#[test]
fn gate_opens_at_once_and_closes_after_300_ms() {
    // Two louder idle lines cancel each other out.
    let received = run(room(4), 4, |id, at| match (id, at / 160) {
        (2, _) => 600,
        (3, _) => -600,
        (_, 150) => 1_000,
        _ => 40,
    });

    let frames = received.chunks(160).zip(0..).skip(120);
    let open = frames.filter(|(frame, _)| frame[0] != 0).map(|(_, at)| at);
    assert!(open.eq(150..166));
}

#[test]
fn private_audio_is_not_gated() {
    let mut mixer = room(4);
    mixer.set_channel(4, &route(4), Audience::One(LISTENER));
    let received = run(mixer, 4, |id, _| [600, -600, 40][id as usize - 2]);
    assert_eq!(received, [40; 32_000]);
}

#[test]
fn loud_sum_keeps_its_shape_and_the_gain_recovers() {
    let amplitude = |at| if at < 8_000 { 20_000.0 } else { 2_000.0 };
    let received = run(room(5), 5, |_, at| tone(200.0, amplitude(at), at));

    assert!(received.iter().all(|sample| sample.abs() < 32_000));
    // A clipped sine would be up to 3 dB louder.
    assert!((-3.7..-3.3).contains(&dbfs(&received[160..8_000])));
    let levels = Vec::from_iter(received[8_000..].chunks(160).map(dbfs));
    assert!(levels.windows(2).all(|pair| pair[1] - pair[0] < 0.6));
    assert!((-15.5..-15.0).contains(&levels[100]));
}

#[test]
fn recording_is_limited_and_a_talker_is_not_limited_by_its_own_audio() {
    let mut mixer = room(2);
    for slot in 0..5 {
        (1..=2).for_each(|id| send(&mut mixer, id, slot, |_| 20_000));
        let recorded = mixer.mix(slot, |_, _, packet| {
            assert!(slot == 0 || packet[12..] == [to_ulaw(20_000); 160]);
        });
        assert!(slot == 0 || recorded == [to_ulaw(31_000); 160]);
    }
}

#[test]
fn lost_packet_is_concealed_without_a_click() {
    for hz in [85.0, 210.0, 700.0] {
        let signal = |at| tone(hz, 8_000.0, at);
        let received = transmit(signal, |frame| (frame % 20 != 19).then_some(frame));
        let sent = Vec::from_iter((0..64_000).map(signal));

        assert!(received.chunks(100).all(|part| dbfs(part) > -19.0));
        assert!(largest_step(&received) < largest_step(&sent) + 400, "{hz}");
        for frame in (0..400).filter(|frame| (1..19).contains(&(frame % 20))) {
            assert_eq!(received[frame * 160..][..160], sent[frame * 160..][..160]);
        }
    }
}

#[test]
fn long_loss_fades_out_by_60_ms_and_audio_fades_in() {
    let received = transmit(
        |_| 8_000,
        |frame| (!(10..20).contains(&frame)).then_some(frame),
    );
    assert!(received[1_600..2_080].is_sorted_by(|a, b| a >= b) && received[2_000] > 0);
    assert_eq!(received[2_080..3_200], [0; 1_120]);
    assert!(largest_step(&received) <= 256);
}

#[test]
fn word_after_suppressed_silence_is_unchanged() {
    let signal = |at| if at < 1_600 { 40 } else { quantise(8_000.0) };
    let received = transmit(signal, |frame| {
        (!(10..20).contains(&frame)).then_some(frame)
    });
    assert_eq!(received[3_200], signal(3_200));
}

#[test]
fn concealment_repeats_neither_a_coach_nor_a_digit() {
    let changes: [fn(&mut Mixer); 2] = [
        |mixer| mixer.set_channel(2, &route(2), Audience::Room),
        |mixer| _ = mixer.on_packet(2, address(2), &[0x80, 96, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7]),
    ];
    for change in changes {
        let mut mixer = room(2);
        mixer.set_channel(2, &route(2), Audience::One(LISTENER));
        for slot in 0..5 {
            send(&mut mixer, 2, slot, |at| tone(700.0, 8_000.0, at));
            listen(&mut mixer, slot);
        }

        change(&mut mixer);
        (5..10).for_each(|slot| assert_eq!(listen(&mut mixer, slot), [0; 160]));
    }
}

#[test]
fn reordering_and_the_bursts_of_a_transcoder_leave_no_holes() {
    let arrivals: [fn(u64) -> Option<u64>; 3] = [
        |frame| Some(frame + 2 * u64::from(frame % 10 == 5)),
        // A transcoder may hold the packets behind a late or lost one, and send them together.
        |frame| {
            Some(if frame % 10 < 5 {
                frame
            } else {
                frame.max(frame / 10 * 10 + 7)
            })
        },
        |frame| match frame % 20 {
            10 => None,
            11..16 => Some(frame / 20 * 20 + 16),
            _ => Some(frame),
        },
    ];
    for arrival in arrivals {
        let received = transmit(|at| tone(700.0, 8_000.0, at), arrival);
        assert!(received[8_000..].chunks(40).all(|part| dbfs(part) > -20.0));
    }
}
