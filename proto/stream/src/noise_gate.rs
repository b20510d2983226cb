//! Detects whether a participant is active, so that the noise of idle lines does not add up.
//!
//! A *line* is the audio of one participant. It is active while its level is well above its own
//! noise floor, and for a short hangover afterwards. The mixer adds the active lines and the two
//! loudest idle ones. The gate of a line is *open* while the line is mixed.

use crate::{FRAME_SAMPLES, Samples};

/// A frame is active if its RMS level is this many times the line's noise floor.
const FLOOR_FACTOR: f32 = 3.0;
/// The range of that threshold: -48 to -33 dBFS.
const THRESHOLD_MIN: f32 = 130.0;
const THRESHOLD_MAX: f32 = 733.0;
/// The number of 20 ms slots for which a line stays active after an active frame: 300 ms.
const HANGOVER_SLOTS: u8 = 15;
/// The noise floor is the lowest level in the current and the previous window of this many slots.
const WINDOW_SLOTS: u8 = 50;
/// The weight of a frame in the smoothed level.
const SMOOTHING: f32 = 0.1;
/// The factor on the level of an idle line that is already being mixed, so that lines of similar
/// level do not alternate.
const HYSTERESIS: f32 = 1.25;

#[derive(Default)]
pub(crate) struct NoiseGate {
    /// The lowest level of the previous window.
    previous_min: f32,
    /// The lowest level of the current window.
    current_min: f32,
    /// The slots of the current window so far.
    slots: u8,
    /// The moving average of the level.
    smoothed: f32,
    /// The slots until the line is idle, including the current one.
    active_slots: u8,
    is_open: bool,
}

impl NoiseGate {
    /// Updates the level, the noise floor and the activity with the frame of one 20 ms slot.
    pub(crate) fn measure(&mut self, samples: &Samples) {
        let squares = samples.iter().map(|sample| i64::from(*sample).pow(2));
        let level = (squares.sum::<i64>() as f32 / FRAME_SAMPLES as f32).sqrt();
        self.smoothed += SMOOTHING * (level - self.smoothed);
        // Arithmetic on subnormal numbers is slow.
        self.smoothed = self.smoothed.max(0.001);

        if self.slots == 0 {
            self.previous_min = std::mem::replace(&mut self.current_min, level);
        }
        self.slots = (self.slots + 1) % WINDOW_SLOTS;
        self.current_min = self.current_min.min(level);

        let floor = self.previous_min.min(self.current_min);
        if level > (FLOOR_FACTOR * floor).clamp(THRESHOLD_MIN, THRESHOLD_MAX) {
            self.active_slots = HANGOVER_SLOTS + 1;
        } else {
            self.active_slots = self.active_slots.saturating_sub(1);
        }
    }

    /// Returns the level by which the line competes with other idle ones, unless it is active.
    pub(crate) fn idle_level(&self) -> Option<f32> {
        let advantage = if self.is_open { HYSTERESIS } else { 1.0 };
        (self.active_slots == 0).then_some(self.smoothed * advantage)
    }

    /// Opens the gate for this slot if the line is active or among the loudest idle ones, and
    /// otherwise closes it.
    pub(crate) const fn update(&mut self, is_among_loudest: bool) {
        self.is_open = self.active_slots > 0 || is_among_loudest;
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.is_open
    }
}

/// The two loudest idle lines. They are mixed too, so the gate never cuts a two-party room or the
/// soft sounds of a single talker.
#[derive(Default)]
pub(crate) struct LoudestIdle {
    /// The level and ID of each, loudest first.
    lines: [Option<(f32, u64)>; 2],
}

impl LoudestIdle {
    /// Inserts a line in order of level, and drops the quietest.
    pub(crate) fn offer(&mut self, id: u64, level: f32) {
        let mut offered = Some((level, id));
        for line in &mut self.lines {
            if offered > *line {
                std::mem::swap(line, &mut offered);
            }
        }
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.lines.iter().flatten().any(|(_, line)| *line == id)
    }
}
