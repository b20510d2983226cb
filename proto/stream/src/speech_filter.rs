//! Removes the stretches without speech from a recording. Whisper invents words for noise.

use crate::voice_detector::{BLOCK, Sound, VoiceDetector, blocks};

/// The blocks that are kept before and after speech, so that no soft word is lost.
const MARGIN: usize = blocks(1_500);
/// A quiet recording is amplified for the detector, by up to 12 dB and up to this peak.
const GAIN_MAX: i32 = 4;
const PEAK: i32 = 16_000;

/// Returns the speech in audio at 8 kHz, with its margins. It is empty if nobody speaks.
#[must_use]
pub fn speech_only(samples: &[i16]) -> Vec<i16> {
    let peak = samples.iter().map(|sample| i32::from(*sample).abs()).max();
    let gain = (PEAK / peak.unwrap_or(0).max(1)).clamp(1, GAIN_MAX) as i16;

    let mut detector = VoiceDetector::new();
    let mut speech = Vec::new();
    // The blocks before this one are decided.
    let mut kept_until = 0;
    for (index, block) in samples.as_chunks::<BLOCK>().0.iter().enumerate() {
        detector.push(&block.map(|sample| sample * gain));
        if let Some(age) = detector.onset_age(MARGIN, |_| Sound::Voiced) {
            let onset = index - age;
            let start = onset.saturating_sub(MARGIN).max(kept_until);
            kept_until = kept_until.max(onset + MARGIN);

            let position = |block: usize| samples.len().min(block * BLOCK);
            speech.extend(&samples[position(start)..position(kept_until)]);
        }
    }
    speech
}
