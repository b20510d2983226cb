//! Audio processing for the tools: tone detection and summaries of received packets.

use std::f64::consts::TAU;
use std::fmt;
use std::time::Duration;

use callring_webhooks::audio::pcm::RATE;
pub(super) use callring_webhooks::audio::pcm::tone;

/// The detectable tones in Hz. They form a major chord and can be distinguished within 20 ms.
pub const NOTES: [u32; 5] = [400, 500, 600, 800, 1_000];
/// The shortest interval between packets that counts as a gap. A jitter buffer hides shorter ones.
const GAP_MIN: Duration = Duration::from_millis(100);
/// The mean square below which audio counts as silence: -50 dB.
const SILENCE_MEAN_SQUARE_MAX: f64 = 10_000.0;

/// The classification of received audio.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AudioClass {
    /// One of [`NOTES`].
    Note(u32),
    /// Any other audio above the silence threshold.
    Sound,
    /// Packets below the silence threshold.
    Silence,
    /// No packets.
    Gap,
}

impl fmt::Display for AudioClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Note(hz) => write!(f, "{hz} Hz"),
            Self::Sound => f.write_str("audio"),
            Self::Silence => f.write_str("silence"),
            Self::Gap => f.write_str("gap"),
        }
    }
}

impl AudioClass {
    pub(super) fn of(samples: &[i16]) -> Self {
        let count = samples.len() as f64;
        let energy: f64 = samples
            .iter()
            .map(|sample| f64::from(*sample).powi(2))
            .sum();
        if energy <= SILENCE_MEAN_SQUARE_MAX * count {
            return Self::Silence;
        }

        // Goertzel algorithm: a tone matches if its frequency holds nearly all of the energy.
        let matches_tone = |hz: &u32| {
            let factor = 2.0 * (TAU * f64::from(*hz) / f64::from(RATE)).cos();
            let mut last = 0.0;
            let mut before_last = 0.0;
            for sample in samples {
                let next = f64::from(*sample) + factor * last - before_last;
                before_last = last;
                last = next;
            }

            let power = last * last + before_last * before_last - factor * last * before_last;
            2.0 * power > 0.95 * energy * count
        };

        NOTES
            .into_iter()
            .find(matches_tone)
            .map_or(Self::Sound, Self::Note)
    }

    pub(super) const fn is_audible(self) -> bool {
        matches!(self, Self::Note(_) | Self::Sound)
    }
}

/// A received and decoded RTP packet.
#[derive(Debug)]
pub(super) struct AudioFrame {
    pub(super) at: Duration,
    pub(super) class: AudioClass,
    pub(super) samples: Vec<i16>,
}

/// Returns the audio between `from` and `to` as a sequence of classes and their durations.
pub(super) fn spans(
    frames: &[AudioFrame],
    from: Duration,
    to: Duration,
) -> Vec<(AudioClass, Duration)> {
    let mut spans: Vec<(AudioClass, Duration)> = Vec::new();
    let mut add = |class, duration| match spans.last_mut() {
        Some((last_class, total)) if *last_class == class => *total += duration,
        _ => spans.push((class, duration)),
    };

    let mut previous_at = from;
    for frame in frames
        .iter()
        .filter(|frame| from < frame.at && frame.at <= to)
    {
        let duration = frame.at.saturating_sub(previous_at);
        let class = if duration > GAP_MIN {
            AudioClass::Gap
        } else {
            frame.class
        };
        add(class, duration);
        previous_at = frame.at;
    }

    if to > previous_at + GAP_MIN {
        add(AudioClass::Gap, to - previous_at);
    }
    spans
}

/// Concatenates the samples and fills gaps with silence of the same length.
pub(super) fn concatenate(frames: &[AudioFrame]) -> Vec<i16> {
    let count = |span: Duration| (span.as_secs_f64() * f64::from(RATE)) as usize;
    let start = frames.first().map_or(Duration::ZERO, |first| first.at);

    let mut samples = Vec::new();
    for frame in frames {
        let due = count(frame.at.saturating_sub(start));
        if due > samples.len() + count(GAP_MIN) {
            samples.resize(due, 0);
        }
        samples.extend(&frame.samples);
    }
    samples
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tones_are_distinguished_from_other_audio() {
        for hz in NOTES {
            assert_eq!(AudioClass::of(&tone(hz, 167)[7..]), AudioClass::Note(hz));
        }
        assert_eq!(AudioClass::of(&tone(440, 160)), AudioClass::Sound);
        assert_eq!(AudioClass::of(&[8; 160]), AudioClass::Silence);
        assert_eq!(AudioClass::of(&[]), AudioClass::Silence);
    }

    #[test]
    fn gaps_keep_their_duration() {
        let ms = Duration::from_millis;
        let frame = |at| AudioFrame {
            at: ms(at),
            class: AudioClass::Sound,
            samples: vec![1; 160],
        };
        let frames = [20, 45, 60, 520, 540].map(frame);
        let (sound, gap) = (
            |duration| (AudioClass::Sound, ms(duration)),
            |duration| (AudioClass::Gap, ms(duration)),
        );
        assert_eq!(
            spans(&frames, ms(0), ms(900)),
            [sound(60), gap(460), sound(20), gap(360)]
        );
        assert_eq!(concatenate(&frames).len(), 4_000 + 320);
    }
}
