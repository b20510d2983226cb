//! Finds utterances among noise and tones. `sales.ulaw` is "sales" from espeak-ng, in PCMU.

use std::f64::consts::TAU;

use callring_stream::g711::{from_ulaw, to_ulaw};
use callring_stream::{Endpointer, Turn, Upsampler, speech_only};

const PAUSE_MS: u64 = 600;
/// The peak of white noise at -30 dBFS.
const LOUD_NOISE: i32 = 1_800;

pub(super) fn word() -> Vec<i16> {
    include_bytes!("sales.ulaw").map(from_ulaw).into()
}

pub(super) fn silence(ms: usize) -> Vec<i16> {
    vec![0; ms * 8]
}

pub(super) fn tones(pair: [f64; 2], count: usize, rate: f64) -> Vec<i16> {
    let sample = |at| pair.map(|hz| (TAU * hz * at as f64 / rate).sin() * 5_000.0);
    (0..count)
        .map(sample)
        .map(|[low, high]| (low + high) as i16)
        .collect()
}

/// Returns white noise at -25 dBFS.
pub(super) fn hiss(ms: usize) -> Vec<i16> {
    let next = |seed: &u32| Some(seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
    let seeds = std::iter::successors(Some(7), next).take(ms * 8);
    seeds.map(|seed| (seed >> 16) as i16 / 10).collect()
}

/// Returns a fading burst of noise with the resonances of a throat.
fn cough() -> Vec<i16> {
    let mut states = [[0.0; 2]; 3];
    let resonate = |(at, sample): (usize, i16)| {
        let mut sum = 0.0;
        for (hz, [last, before]) in [500.0, 1_400.0, 2_400.0].into_iter().zip(&mut states) {
            let next = f64::from(sample) + 1.8 * (TAU * hz / 8e3).cos() * *last - 0.81 * *before;
            *before = std::mem::replace(last, next);
            sum += next;
        }
        (sum * (at as f64 / -1_200.0).exp()) as i16
    };
    hiss(400).into_iter().enumerate().map(resonate).collect()
}

pub(super) fn packet(slot: u16, frame: impl Iterator<Item = i16>) -> Vec<u8> {
    let header = [0x8000_0000 | u32::from(slot), u32::from(slot) * 160, 0].map(u32::to_be_bytes);
    let header = header.into_iter().flatten();
    header.chain(frame.map(to_ulaw)).collect()
}

struct Line {
    endpointer: Endpointer,
    noise: i32,
    seed: u32,
    slot: u16,
}

impl Line {
    fn new(noise: i32) -> Self {
        Self {
            endpointer: Endpointer::new(PAUSE_MS),
            noise,
            seed: 1,
            slot: 0,
        }
    }

    /// Returns the utterances that end during this audio.
    fn send(&mut self, audio: &[i16]) -> Vec<Vec<i16>> {
        let frames = audio.as_chunks::<160>().0.iter();
        frames.filter_map(|frame| self.tick(Some(frame))).collect()
    }

    fn tick(&mut self, frame: Option<&[i16]>) -> Option<Vec<i16>> {
        self.slot += 1;
        let now = u64::from(self.slot) * 20;
        if let Some(frame) = frame {
            let noisy = frame.iter().map(|sample| {
                self.seed = self
                    .seed
                    .wrapping_mul(1_664_525)
                    .wrapping_add(1_013_904_223);
                let noise = (self.seed as i32 >> 16) * self.noise / 32_768;
                sample.saturating_add(noise as i16)
            });
            let packet = packet(self.slot, noisy);
            self.endpointer.on_packet(&packet, 96, now);
        }
        self.endpointer.on_tick(now);
        self.endpointer.take_utterance()
    }
}

#[test]
fn utterance_has_its_first_sample_also_at_the_start_of_the_stream() {
    for lead_ms in [0, 3_000] {
        let found = Line::new(0).send(&[silence(lead_ms), word(), silence(2_000)].concat());
        let word = word();
        assert_eq!(found.len(), 1);
        assert!(found[0].windows(word.len()).any(|part| part == word));
    }
}

#[test]
fn only_the_closing_pause_ends_an_utterance_also_in_noise() {
    for noise in [0, LOUD_NOISE] {
        let mut line = Line::new(noise);
        let sentence = [silence(2_000), word(), silence(200), word(), silence(200)];
        assert!(line.send(&sentence.concat()).is_empty());
        assert_eq!(line.send(&silence(500)).len(), 1);
        assert!(line.send(&silence(5_000)).is_empty());
    }
}

#[test]
fn digits_and_call_progress_tones_are_no_speech() {
    for noise in [0, LOUD_NOISE] {
        for (pair, ms) in [
            ([697.0, 1_209.0], 60),
            ([440.0, 480.0], 1_000),
            ([425.0, 0.0], 500),
        ] {
            let mut line = Line::new(noise);
            let cadence = [tones(pair, ms * 8, 8e3), silence(ms)]
                .concat()
                .repeat(2_000 / ms);
            assert!(line.send(&[silence(1_000), cadence].concat()).is_empty());
            assert_eq!(line.endpointer.turn(), Turn::Waiting, "{pair:?}");
        }
    }
}

#[test]
fn utterance_ends_if_the_phone_suppresses_silence() {
    let mut line = Line::new(0);
    line.send(&[silence(200), word()].concat());
    assert!((0..60).any(|_| line.tick(None).is_some()));
}

#[test]
fn utterance_is_discarded_after_an_outage_but_not_after_brief_loss() {
    for (lost_packets, expected) in [(5, 1), (20, 0)] {
        let mut line = Line::new(0);
        line.send(&[silence(200), word()].concat());
        for _ in 0..lost_packets {
            line.tick(None);
        }
        assert_eq!(
            line.send(&[word(), silence(2_000)].concat()).len(),
            expected
        );
    }
}

#[test]
fn utterance_is_cut_after_a_minute() {
    let word = [word(), silence(200)].concat();
    let found = Line::new(0).send(&word.repeat(62 * 8_000 / word.len()));
    assert_eq!(Vec::from_iter(found.iter().map(Vec::len)), [60 * 8_000]);
}

#[test]
fn sentence_whose_start_was_lost_is_discarded() {
    let sentence = [word(), silence(700), word(), silence(1_200)].concat();
    let mut line = Line::new(0);
    line.endpointer.settle();
    assert!(line.send(&sentence).is_empty());
    assert!(!line.send(&sentence).is_empty());
}

#[test]
fn echo_from_before_the_end_of_a_suspension_is_no_utterance() {
    let mut line = Line::new(0);
    line.endpointer.set_suspended(true);
    line.send(&[silence(500), word()[..2_400].to_vec()].concat());
    line.endpointer.set_suspended(false);
    assert!(line.send(&silence(2_000)).is_empty());
}

#[test]
fn only_loud_speech_counts_during_a_prompt() {
    for (is_prompted, divisor, expected) in [(true, 10, 0), (true, 1, 1), (false, 10, 1)] {
        let mut line = Line::new(0);
        line.endpointer.set_prompted(is_prompted);
        let word = word().iter().map(|sample| sample / divisor).collect();
        line.send(&[silence(500), word].concat());
        line.endpointer.set_prompted(false);
        assert_eq!(line.send(&silence(2_000)).len(), expected);
    }
}

#[test]
fn voice_in_the_background_does_not_continue_an_utterance() {
    let distant = word().iter().map(|sample| sample / 8).collect();
    let background = [distant, silence(200)].concat().repeat(3);
    assert_eq!(
        Line::new(0)
            .send(&[silence(500), word(), background].concat())
            .len(),
        1
    );
}

#[test]
fn upsampled_audio_is_the_same_sound() {
    let (pair, mut upsampler) = ([400.0, 3_000.0], Upsampler::default());
    let wide = tones(pair, 400, 8e3)
        .into_iter()
        .flat_map(|sample| upsampler.push(sample));
    for (actual, expected) in wide.skip(16).zip(tones(pair, 800, 16e3)).skip(16) {
        assert!(actual.abs_diff(expected) < 50, "{actual} {expected}");
    }
}

#[test]
fn late_echo_of_a_prompt_is_no_utterance_but_the_answer_after_it_is() {
    let prompt = [word(), silence(100)].concat().repeat(6);
    let echo = Vec::from_iter(prompt.iter().map(|sample| sample / 10));
    for delay_ms in [200, 600, 1_000] {
        let mut line = Line::new(0);
        let late = [silence(delay_ms), echo.clone()].concat();
        let (during, after) = late.split_at(prompt.len() / 160 * 160);
        line.endpointer.set_prompted(true);
        line.send(during);
        line.endpointer.set_prompted(false);

        assert!(line.send(&[after, &silence(1_000)].concat()).is_empty());
        assert_eq!(line.send(&[word(), silence(1_000)].concat()).len(), 1);
    }
}

#[test]
fn cough_is_no_utterance() {
    let audio = [
        silence(1_000),
        cough(),
        silence(200),
        cough(),
        silence(1_500),
    ]
    .concat();
    assert!(Line::new(0).send(&audio).is_empty());
}

#[test]
fn recording_keeps_only_its_speech() {
    for without_speech in [
        silence(9_000),
        hiss(9_000),
        cough(),
        tones([425.0; 2], 9_000, 8e3),
    ] {
        assert!(speech_only(&without_speech).is_empty());
    }

    let word = word();
    let kept = speech_only(&[silence(20_000), word.clone(), silence(20_000)].concat());
    assert!(kept.windows(word.len()).any(|part| part == word));
    assert!(kept.len() < 4 * 8_000);
}

#[test]
fn rumble_is_no_utterance() {
    let integrate = |sum: &mut f64, sample: i16| {
        *sum = 0.99 * *sum + f64::from(sample) / 2.0;
        Some(*sum as i16)
    };
    let rumble = hiss(3_000).into_iter().scan(0.0, integrate).collect();
    let audio = [silence(1_000), rumble, silence(1_500)].concat();
    assert!(Line::new(0).send(&audio).is_empty());
}
