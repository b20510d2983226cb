//! Measures the time since a speaker has last spoken. Background voices must not count, so sound
//! far below the speaker's level is a pause.

use crate::voice_detector::{Sound, VoiceDetector, blocks};

/// Sound that is weaker than the speaker's mean by this factor, which is 11 dB, is background.
const BELOW_SPEAKER: f32 = 12.5;
/// The speaker's mean power is a moving average over about this many voiced blocks.
const SPEAKER_BLOCKS: f32 = 60.0;
/// Once speech has started, this many voiced blocks in a row continue it.
const CONTINUATION_BLOCKS: usize = 3;
/// Unvoiced sound continues speech for at most this many blocks.
const CONSONANTS_MAX: usize = blocks(300);

/// Its default is that of a speaker who has just begun.
#[derive(Default)]
pub(crate) struct PauseMeter {
    /// The blocks since the last voiced one.
    since_voiced: usize,
    /// The blocks since the last one with any speech.
    since_speech: usize,
    /// The mean power of the speaker's voiced blocks.
    speaker_power: f32,
    /// The number of blocks in that mean.
    speaker_blocks: f32,
}

impl PauseMeter {
    /// Returns the length of the current pause, in blocks.
    pub(crate) const fn pause(&self) -> usize {
        self.since_speech
    }

    /// Counts the detector's latest block.
    pub(crate) fn on_block(&mut self, detector: &VoiceDetector) {
        let latest = || detector.sounds().take(CONTINUATION_BLOCKS);
        let is_voiced =
            latest().filter(|sound| *sound >= Sound::Voiced).count() == CONTINUATION_BLOCKS;
        let power = detector.latest_power();

        self.since_voiced += 1;
        if is_voiced && power * BELOW_SPEAKER >= self.speaker_power {
            self.since_voiced = 0;
            self.speaker_blocks = SPEAKER_BLOCKS.min(self.speaker_blocks + 1.0);
            self.speaker_power += (power - self.speaker_power) / self.speaker_blocks;
        }

        // Any sound shortly after a voiced block may be a consonant, and continues the speech.
        let has_sound = latest().next().is_some_and(|sound| sound != Sound::Other);
        self.since_speech = if has_sound && self.since_voiced <= CONSONANTS_MAX {
            0
        } else {
            self.since_speech + 1
        };
    }
}
