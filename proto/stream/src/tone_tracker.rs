//! Finds pure tones, such as the beep of a mailbox.

use crate::voice_detector::{BLOCK_MS, VoiceDetector};

/// The frequency of a tone stays within this many Hz of its start. That of a voice does not.
const DRIFT_MAX_HZ: f32 = 12.0;

#[derive(Clone, Copy)]
pub(crate) struct Tone {
    pub(crate) hz: f32,
    pub(crate) ms: u64,
}

#[derive(Default)]
pub(crate) struct ToneTracker {
    /// The tone in the latest block, with its length so far.
    pub(crate) current: Option<Tone>,
}

impl ToneTracker {
    /// Counts the detector's latest block. Returns the tone that has ended before it.
    pub(crate) fn on_block(&mut self, detector: &VoiceDetector) -> Option<Tone> {
        let latest = detector.tone_hz();
        if let (Some(tone), Some(hz)) = (&mut self.current, latest)
            && (hz - tone.hz).abs() <= DRIFT_MAX_HZ
        {
            tone.ms += BLOCK_MS;
            return None;
        }

        let next = latest.map(|hz| Tone { hz, ms: BLOCK_MS });
        std::mem::replace(&mut self.current, next)
    }
}
