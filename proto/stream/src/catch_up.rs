//! Decides which of a bot's audio is dropped to remove the delay that a pause has caused.
//!
//! A *pause* is a time in which the bot's audio stays queued, as during an application's prompt. A
//! bot that sends in real time never lets its queue drain, so each pause would delay its audio
//! permanently. Silence and continuous background noise are therefore dropped from the end of the
//! queue as they arrive, until the queue is as long as it would be without pauses. That length is
//! the bot's *lead*: how far it has sent ahead of real time.
//!
//! A *gap* in the caller's audio causes the same delay if the bot returns a frame for each that it
//! gets. Its audio runs out, and the frames that make up for the gap then come back at once. Those
//! do not count as lead.
//!
//! All lengths are in samples. A *position* counts the samples of the bot's audio from its start,
//! as in [`crate::playout::Playout`].

use std::ops::Range;

use crate::timeline::is_quiet;
use crate::{FRAME_SAMPLES, SAMPLES_PER_MS};

const FRAME: u64 = FRAME_SAMPLES as u64;
/// A bot whose lead is at most this is *paced*: it sends in about real time. One with a longer lead
/// has sent a *burst*, such as a whole sentence at once, and more of its silence is kept.
const PACED_LEAD_MAX: u64 = 1_200 * SAMPLES_PER_MS;
/// The silence that is kept after queued speech.
const GAP_KEPT: u64 = 300 * SAMPLES_PER_MS;
/// The silence that is kept after speech within a burst, whose gaps are part of the speech.
const BURST_GAP_KEPT: u64 = 2_000 * SAMPLES_PER_MS;
/// Paced audio that has no quiet frame for this long is background.
const BACKGROUND_AFTER: u64 = 5_000 * SAMPLES_PER_MS;
/// If the bot's audio runs out for this long, that counts as a quiet frame.
const UNDERRUN_MAX: u64 = 200 * SAMPLES_PER_MS;
/// A bot whose audio has run out for this much longer than a gap was silent for another reason.
const GAP_TOLERANCE: u64 = 100 * SAMPLES_PER_MS;
/// The most that is made up for. A longer gap is filled with silence as it passes.
const GAP_MAX: u64 = 1_200 * SAMPLES_PER_MS;
/// The number of slots after a gap in which a bot may still be returning its frames: 3 s.
const GAP_SLOTS: u64 = 150;

/// An unbroken stretch of paced audio without a quiet frame. A long one is taken for background.
#[derive(Clone, Copy)]
struct UnbrokenSound {
    /// The position of its first sample.
    start: u64,
    /// Its length, including the samples that have been dropped.
    length: u64,
}

#[derive(Default)]
pub(crate) struct CatchUp {
    /// The length that the queue would have without pauses.
    lead: u64,
    /// The number of the first slot (20 ms interval of the clock) that has not been subtracted from
    /// `lead`.
    next_slot: u64,
    /// For how long `lead` has been zero.
    underrun: u64,
    /// The length of the recent gaps, less the underruns that they have caused so far.
    gap: u64,
    /// The slot from which those gaps no longer count.
    gap_expires: u64,
    /// How much of the bot's next audio only makes up for those underruns.
    overdue: u64,
    is_paused: bool,
    /// Whether a pause or a gap has made the queue longer than `lead`.
    is_behind: bool,
    /// Nothing before this position is dropped.
    protected_until: u64,
    /// The position after the last audio that is not quiet.
    sound_end: u64,
    /// The length of the quiet audio that has arrived since `sound_end`.
    quiet_length: u64,
    /// The unbroken sound at the end of the queue, if there is one.
    unbroken: Option<UnbrokenSound>,
}

impl CatchUp {
    /// Notes a slot in which the `queue` is played.
    pub(crate) fn on_played_slot(&mut self, slot: u64, queue: Range<u64>) {
        self.is_paused = false;
        self.is_behind = self.is_behind && queue.end - queue.start > self.lead;
        self.advance_to(slot);
    }

    /// Notes a slot in which playback is paused, and the `queue` is kept.
    pub(crate) fn on_paused_slot(&mut self, slot: u64, queue: Range<u64>) {
        if !self.is_paused {
            self.protect(queue.end);
        }
        self.is_paused = true;
        self.is_behind = true;
        self.advance_to(slot);
    }

    /// Subtracts the slots up to this one from `lead`.
    fn advance_to(&mut self, slot: u64) {
        let elapsed = (slot + 1).saturating_sub(self.next_slot) * FRAME;
        self.next_slot = self.next_slot.max(slot + 1);
        self.underrun += elapsed.saturating_sub(self.lead);
        self.lead = self.lead.saturating_sub(elapsed);

        if slot >= self.gap_expires {
            self.gap = 0;
            self.overdue = 0;
        }
    }

    /// Notes that the bot gets the caller's audio again after a gap of this length.
    pub(crate) fn on_gap(&mut self, length: u64) {
        self.gap = GAP_MAX.min(self.gap + length);
        self.gap_expires = self.next_slot + GAP_SLOTS;
    }

    /// Adds the bot's new audio to `lead`, except what is overdue because of a gap.
    fn extend_lead(&mut self, length: u64) {
        if length > 0 && self.underrun <= self.gap + GAP_TOLERANCE {
            let caused = self.underrun.min(self.gap);
            self.gap -= caused;
            self.overdue = GAP_MAX.min(self.overdue + caused);
        }

        // One frame of lead is no delay.
        let ahead = (self.lead + length).saturating_sub(FRAME);
        let overdue = self.overdue.min(length).min(ahead);
        self.overdue -= overdue;
        self.is_behind |= overdue > 0;
        self.lead += length - overdue;
    }

    /// Keeps all audio before this position.
    pub(crate) fn protect(&mut self, position: u64) {
        self.protected_until = self.protected_until.max(position);
    }

    /// Notes that sent audio is queued again, and that the queue ends at this position.
    pub(crate) fn on_rewind(&mut self, end: u64) {
        self.protect(end);
        self.is_behind = true;
    }

    pub(crate) const fn on_clear(&mut self) {
        self.lead = 0;
        self.overdue = 0;
        self.unbroken = None;
    }

    /// Notes the `audio` that has been appended to the `queue`. Returns how many samples must be
    /// dropped from its end.
    pub(crate) fn on_audio(&mut self, audio: &[u8], queue: Range<u64>) -> usize {
        self.extend_lead(audio.len() as u64);
        self.classify(audio, queue.end - audio.len() as u64);
        if !self.is_behind {
            return 0;
        }

        // Normally the queue stays at least as long as `lead`. That minimum does not apply to
        // silence that arrives during a pause: it can arrive early, as after a stall, and would
        // then remain in the queue as a delay.
        let is_silent_in_pause = self.is_paused && self.quiet_length >= FRAME;
        let min_length = if is_silent_in_pause { 0 } else { self.lead };
        let min_end = self.protected_until.max(queue.start + min_length);
        let new_end = self.droppable_from(&queue).max(min_end).min(queue.end);

        // What is dropped must not count as lead, or as the position of any sound.
        if new_end < queue.end {
            self.lead = self.lead.min(new_end - queue.start);
        }
        self.sound_end = self.sound_end.min(new_end);
        if let Some(unbroken) = &mut self.unbroken {
            unbroken.start = unbroken.start.min(new_end);
        }

        (queue.end - new_end) as usize
    }

    const fn is_paced(&self) -> bool {
        self.lead <= PACED_LEAD_MAX
    }

    /// Updates `sound_end`, `quiet_length` and `unbroken` for audio that is queued at `start`.
    fn classify(&mut self, audio: &[u8], mut start: u64) {
        if !audio.is_empty() && std::mem::take(&mut self.underrun) > UNDERRUN_MAX {
            self.unbroken = None;
        }

        for chunk in audio.chunks(FRAME_SAMPLES) {
            let length = chunk.len() as u64;
            if is_quiet(chunk) {
                self.quiet_length += length;
            } else {
                self.quiet_length = 0;
                self.sound_end = start + length;
            }

            // Only a whole quiet frame breaks the sound. A message may end in a chunk of a few
            // samples, which can be quiet in the middle of any sound.
            if self.quiet_length >= FRAME || !self.is_paced() {
                self.unbroken = None;
            } else {
                self.unbroken
                    .get_or_insert(UnbrokenSound { start, length: 0 })
                    .length += length;
            }
            start += length;
        }
    }

    /// Returns whether the bot has finished a sentence, and at most [`GAP_KEPT`] of it is still
    /// queued. Silence that is kept after that sentence would only delay the bot's next response.
    const fn is_finishing(&self, queue: &Range<u64>) -> bool {
        self.quiet_length > GAP_KEPT && self.sound_end <= queue.start + GAP_KEPT
    }

    /// Returns the position after which the queue has only silence or background.
    const fn droppable_from(&self, queue: &Range<u64>) -> u64 {
        if let Some(unbroken) = self.unbroken
            && unbroken.length >= BACKGROUND_AFTER
        {
            return unbroken.start;
        }

        if self.sound_end <= queue.start {
            // The queue has only silence.
            queue.start
        } else if !self.is_paced() {
            self.sound_end + BURST_GAP_KEPT
        } else if self.is_finishing(queue) {
            self.sound_end
        } else {
            self.sound_end + GAP_KEPT
        }
    }
}
