//! Tells the echo of a prompt from a caller's speech, by its level and its time.
//!
//! During a prompt, a voice that is not loud is echo. On a slow line, the echo lasts beyond the end
//! of the prompt. A voice that continues it, and is no louder, is therefore echo too. A line
//! without echo has nothing to continue, so a quiet caller can answer there at once. Durations are
//! in blocks.

use crate::voice_detector::{Sound, blocks};

/// For this long after a prompt, only loud speech counts on any line.
const QUIET_TAIL: usize = blocks(300);
/// The longest round trip of a line.
const TAIL_MAX: usize = blocks(1_200);
/// The longest pause within a prompt's echo.
const PAUSE_MAX: usize = blocks(600);
/// A voice that exceeds the echo's peak power by this factor, which is 3 dB, is the caller's.
const ABOVE_ECHO: f32 = 2.0;

pub(crate) struct EchoFilter {
    pub(crate) is_prompt_playing: bool,
    since_prompt: usize,
    since_echo: usize,
    /// The greatest power of the latest prompt's echo.
    peak: f32,
}

impl EchoFilter {
    pub(crate) const fn new() -> Self {
        Self {
            is_prompt_playing: false,
            since_prompt: TAIL_MAX,
            since_echo: TAIL_MAX,
            peak: 0.0,
        }
    }

    /// Counts a block with this sound and power. `may_barge_in` is false if no speech counts during
    /// the prompt.
    pub(crate) fn on_block(&mut self, sound: Sound, power: f32, may_barge_in: bool) {
        self.since_prompt += 1;
        self.since_echo += 1;
        if self.since_echo > PAUSE_MAX && self.since_prompt > TAIL_MAX {
            self.peak = 0.0;
        }
        if self.is_prompt_playing {
            self.since_prompt = 0;
        }
        if sound < Sound::Voiced {
            return;
        }

        if self.is_prompt_playing && (sound < Sound::Loud || !may_barge_in) {
            self.since_echo = 0;
            self.peak = self.peak.max(power);
        } else if self.is_in_tail() && power <= self.peak * ABOVE_ECHO {
            self.since_echo = 0;
        }
    }

    /// Returns whether the prompt has ended, and its echo may still arrive.
    pub(crate) const fn is_in_tail(&self) -> bool {
        !self.is_prompt_playing && self.since_prompt <= TAIL_MAX && self.since_echo <= PAUSE_MAX
    }

    /// Returns the number of blocks after the last one with echo.
    pub(crate) const fn since_echo(&self) -> usize {
        self.since_echo
    }

    /// Returns the weakest sound that counts as the caller's, this many blocks ago.
    pub(crate) const fn weakest_speech(&self, age: usize) -> Sound {
        if age + QUIET_TAIL >= self.since_prompt {
            Sound::Loud
        } else {
            Sound::Voiced
        }
    }
}
