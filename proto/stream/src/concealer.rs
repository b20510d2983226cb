//! Conceals missing audio by repeating its last pitch periods, after ITU-T G.711 appendix I.
//!
//! At the start of a loss, the pitch period of the recent audio is estimated. That period is then
//! repeated with falling volume, and cross-faded to the received audio when the loss ends.
//!
//! A *joint* is where the repetition jumps back. The appendix delays all audio by 3.75 ms to
//! overlap each joint. Here the difference in amplitude at a joint is spread over the quarter
//! period after it, so audio without loss is neither delayed nor changed.

use crate::timeline::is_quiet_linear;
use crate::{FRAME_SAMPLES, Samples};

/// 10 ms in samples, which is the unit of the appendix.
const STEP: usize = 80;
/// The range of pitch periods, in samples: 200 to 66 Hz.
const PERIOD_MIN: usize = 40;
const PERIOD_MAX: usize = 120;
/// The maximum number of periods that are repeated. A single one would sound like a beep.
const PERIODS_MAX: usize = 3;
/// The samples of output that are kept.
const HISTORY: usize = PERIODS_MAX * PERIOD_MAX + PERIOD_MAX / 4;
/// The repetition fades from the first step on, and is silent after this many samples.
const SILENT_AFTER: usize = 6 * STEP;
/// The cross-fade to received audio grows by this many samples per further step of the loss.
const FADE_PER_STEP: usize = 32;

type History = [i16; HISTORY];
/// A frame in which samples may be missing.
pub(crate) type Received = [Option<i16>; FRAME_SAMPLES];

/// Returns the lag with the highest normalised correlation over the last 20 ms.
fn pitch_period(history: &History) -> usize {
    let window = |lag: usize| &history[HISTORY - FRAME_SAMPLES - lag..HISTORY - lag];
    let dot = |left: &[i16], right: &[i16]| {
        left.iter()
            .zip(right)
            .map(|(a, b)| i64::from(i32::from(*a) * i32::from(*b)))
            .sum::<i64>() as f32
    };

    let mut best = PERIOD_MAX;
    let mut best_score = 0.0;
    for lag in PERIOD_MIN..=PERIOD_MAX {
        let energy = dot(window(lag), window(lag)).max(1.0);
        let score = dot(window(0), window(lag)) / energy.sqrt();
        if score > best_score {
            best = lag;
            best_score = score;
        }
    }
    best
}

/// The synthetic continuation of the audio before one loss.
struct Repetition {
    /// The audio before the loss.
    source: History,
    /// Its pitch period, in samples.
    period: usize,
    /// The index in `source` of the next sample.
    cursor: usize,
    /// The samples that have been generated.
    elapsed: usize,
    /// The difference in amplitude at the last joint.
    joint_offset: f32,
    /// The samples over which that difference is still spread.
    joint_remaining: usize,
    /// The received samples that have been cross-faded since the loss ended.
    faded: usize,
    /// The samples over which to cross-fade. A longer loss gets a longer fade.
    fade_length: usize,
}

impl Repetition {
    fn new(source: &History) -> Self {
        let period = pitch_period(source);
        Self {
            source: *source,
            period,
            cursor: HISTORY,
            elapsed: 0,
            joint_offset: 0.0,
            joint_remaining: 0,
            faded: 0,
            fade_length: period / 4,
        }
    }

    /// Returns the next synthetic sample.
    fn generate(&mut self) -> f32 {
        if self.elapsed >= SILENT_AFTER {
            return 0.0;
        }

        let quarter = self.period / 4;
        if self.cursor == HISTORY {
            // The longer the loss, the more periods are repeated.
            self.cursor -= self.period * (1 + self.elapsed / STEP).min(PERIODS_MAX);
            let last = self.source[HISTORY - 1];
            let before = self.source[self.cursor - 1];
            self.joint_offset = f32::from(last) - f32::from(before);
            self.joint_remaining = quarter;
        }

        let correction = self.joint_offset * self.joint_remaining as f32 / (quarter + 1) as f32;
        let sample = f32::from(self.source[self.cursor]) + correction;
        let gain = (SILENT_AFTER - self.elapsed) as f32 / (SILENT_AFTER - STEP) as f32;

        self.joint_remaining = self.joint_remaining.saturating_sub(1);
        self.cursor += 1;
        self.elapsed += 1;
        sample * gain.min(1.0)
    }

    fn replace_missing(&mut self) -> i16 {
        self.fade_length = (self.period / 4 + self.elapsed / STEP * FADE_PER_STEP).min(STEP);
        self.generate() as i16
    }

    fn fade_to(&mut self, received: i16) -> i16 {
        self.faded += 1;
        let weight = self.faded as f32 / self.fade_length as f32;
        (f32::from(received) * weight + self.generate() * (1.0 - weight)) as i16
    }
}

pub(crate) struct Concealer {
    /// The latest output.
    history: History,
    repetition: Option<Repetition>,
}

impl Concealer {
    pub(crate) const fn new() -> Self {
        Self {
            history: [0; _],
            repetition: None,
        }
    }

    /// Makes the next frame start with a cross-fade. Call it when the audio before that frame has
    /// been dropped.
    pub(crate) fn splice(&mut self) {
        if self.repetition.is_none() {
            self.repetition = Some(Repetition::new(&self.history));
        }
    }

    /// Fills in the missing samples of the next frame.
    pub(crate) fn conceal(&mut self, received: &Received) -> Samples {
        // This is a fast path for a frame without gaps: the compiler vectorises the count, but not
        // the search for a gap below.
        let is_complete = received.iter().flatten().count() == FRAME_SAMPLES;

        let mut frame = [0; FRAME_SAMPLES];
        let mut rest = &mut frame[..];
        for part in received.chunk_by(|a, b| is_complete || a.is_some() == b.is_some()) {
            let (output, later) = rest.split_at_mut(part.len());
            if part[0].is_some() {
                self.copy_received(part, output);
            } else {
                self.fill_gap(output);
            }

            self.history.copy_within(output.len().., 0);
            self.history[HISTORY - output.len()..].copy_from_slice(output);
            rest = later;
        }
        frame
    }

    /// Copies received samples, and cross-fades to them if a repetition is running.
    fn copy_received(&mut self, received: &[Option<i16>], output: &mut [i16]) {
        for (to, sample) in output.iter_mut().zip(received) {
            *to = sample.unwrap_or_default();
        }

        for sample in output {
            self.repetition
                .take_if(|repetition| repetition.faded >= repetition.fade_length);
            let Some(repetition) = &mut self.repetition else {
                break;
            };
            *sample = repetition.fade_to(*sample);
        }
    }

    /// Generates the samples of a gap.
    fn fill_gap(&mut self, output: &mut [i16]) {
        // Audio has arrived since the previous loss, so this one needs a new repetition.
        self.repetition.take_if(|repetition| repetition.faded > 0);
        if self.repetition.is_none() && self.history != [0; HISTORY] {
            self.repetition = Some(Repetition::new(&self.history));
        }

        // A long gap after quiet audio is silence suppression, so the next word is not faded in.
        let is_suppressed = self.repetition.as_ref().is_some_and(|repetition| {
            let last_frame = &repetition.source[HISTORY - FRAME_SAMPLES..];
            repetition.elapsed >= SILENT_AFTER && is_quiet_linear(last_frame)
        });
        if is_suppressed {
            *self = Self::new();
        }

        if let Some(repetition) = &mut self.repetition {
            output.fill_with(|| repetition.replace_missing());
        }
    }
}
