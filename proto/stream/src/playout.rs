//! Queues a bot's audio and marks, and releases one frame per 20 ms slot.
//!
//! A *mark* is a name that the bot places in its audio. It is returned to the bot once the audio
//! before it has been played.
//!
//! Silence in place of a late frame would delay all audio behind it. A frame may therefore be sent
//! a few slots late, which the endpoint's jitter buffer absorbs.
//!
//! Frames go to the endpoint through a media relay (the engine), which can fail. Only a later
//! packet from the engine shows that it was alive to receive a frame. Until then the frame is
//! *unconfirmed*, and is kept so that [`Playout::rewind`] can queue it again.

use std::collections::VecDeque;
use std::ops::Range;

use crate::catch_up::CatchUp;
use crate::timeline::take_frame;
use crate::{FRAME_SAMPLES, Frame};

/// The number of slots for which a late frame is awaited.
const WAIT_SLOTS: u8 = 3;
/// The number of slots after which an endpoint has played a frame: one for the frame itself, and
/// 100 ms for the endpoint's jitter buffer.
const PLAYED_AFTER_SLOTS: u64 = 6;
/// The maximum number of frames that are sent at once after the node has stalled.
const BURST_FRAMES_MAX: u64 = 10;
/// The memory of a mark, in addition to its name.
const MARK_BYTES: usize = 64;
/// The capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 4_096;
/// The maximum number of unconfirmed samples that are kept: 3 s.
const UNCONFIRMED_MAX: usize = 150 * FRAME_SAMPLES;

/// What must have happened to the audio before a mark for the mark to be returned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkCondition {
    Played,
    /// It has been played, and the engine has shown that it was alive to receive it.
    Confirmed,
}

/// A frame that has been sent, and that the endpoint may not have played yet.
struct SentFrame {
    /// The slot by which it is played.
    played_by: u64,
    /// The position after it.
    end: u64,
}

struct Mark {
    /// The position at which it is returned.
    position: u64,
    name: String,
}

#[derive(Default)]
pub(crate) struct Playout {
    /// The PCMU that has not been sent yet. It starts at `position`.
    audio: VecDeque<u8>,
    /// The audio before `position` that a rewind queues again.
    unconfirmed: VecDeque<u8>,
    /// The samples of silence that have been sent since that audio.
    silence_sent: usize,
    catch_up: CatchUp,
    /// The number of samples that have been sent or cleared. Every position in this file counts the
    /// samples of the bot's audio from its start.
    position: u64,
    /// The position up to which the endpoint has had time to play the audio.
    played: u64,
    /// The frames between `played` and `position`.
    in_flight: VecDeque<SentFrame>,
    marks: VecDeque<Mark>,
    /// The memory of `marks`, which counts towards the queue's limit.
    mark_bytes: usize,
    /// The first slot for which no frame has been sent.
    next_slot: u64,
    /// Whether the last frame was filled with the bot's audio.
    was_last_frame_full: bool,
    /// The number of slots in which the next frame was missing. Slots that the node has missed
    /// itself do not count.
    waited_slots: u8,
    /// The last of those slots.
    last_waited_slot: Option<u64>,
}

impl Playout {
    pub(crate) fn bytes(&self) -> usize {
        self.audio.len() + self.mark_bytes
    }

    pub(crate) fn has_audio(&self) -> bool {
        !self.audio.is_empty() || !self.in_flight.is_empty()
    }

    /// Returns the positions of the queued audio.
    pub(crate) fn queue(&self) -> Range<u64> {
        self.position..self.position + self.audio.len() as u64
    }

    pub(crate) const fn played(&self) -> u64 {
        self.played
    }

    /// Returns the position before which no audio is sent again.
    fn confirmed(&self) -> u64 {
        self.position - self.unconfirmed.len() as u64
    }

    pub(crate) fn push_audio(&mut self, audio: &[u8]) {
        self.audio.extend(audio);
        let dropped = self.catch_up.on_audio(audio, self.queue());
        self.audio.truncate(self.audio.len() - dropped);
    }

    /// Like [`Self::push_audio`], but drops nothing to catch up.
    pub(crate) fn push_whole(&mut self, audio: &[u8]) {
        self.audio.extend(audio);
    }

    /// Notes that the bot gets the caller's audio again after a gap of this many samples.
    pub(crate) fn on_gap(&mut self, length: u64) {
        self.catch_up.on_gap(length);
    }

    pub(crate) fn push_mark(&mut self, name: String) {
        let position = self.queue().end;
        self.catch_up.protect(position);
        self.mark_bytes += MARK_BYTES + name.len();
        self.marks.push_back(Mark { position, name });
    }

    /// Discards the audio, which makes all marks due.
    pub(crate) fn clear(&mut self) {
        self.position += std::mem::take(&mut self.audio).len() as u64;
        self.played = self.position;
        self.was_last_frame_full = false;
        self.in_flight.clear();
        self.unconfirmed.clear();
        self.catch_up.on_clear();
    }

    /// Notes the bot's audio in a sent frame, and forgets what is too old to be sent again.
    fn keep_unconfirmed(&mut self, audio: &[u8]) {
        self.silence_sent = match audio {
            [] => UNCONFIRMED_MAX.min(self.silence_sent + FRAME_SAMPLES),
            _ => 0,
        };
        // The silence since the audio counts towards its age, so old audio is not repeated.
        let age = self.unconfirmed.len() + audio.len() + self.silence_sent;
        self.unconfirmed
            .drain(..age.saturating_sub(UNCONFIRMED_MAX));
        self.unconfirmed.extend(audio);
    }

    /// Notes that the engine has received all audio so far.
    pub(crate) fn confirm(&mut self) {
        self.unconfirmed.clear();
        self.unconfirmed.shrink_to(IDLE_CAPACITY);
    }

    /// Puts the unconfirmed audio back in front of the queue.
    pub(crate) fn rewind(&mut self) {
        if self.unconfirmed.is_empty() {
            return;
        }

        self.position = self.confirmed();
        while let Some(sample) = self.unconfirmed.pop_back() {
            self.audio.push_front(sample);
        }
        self.played = self.played.min(self.position);
        self.in_flight.retain(|frame| frame.end <= self.position);
        self.catch_up.on_rewind(self.queue().end);
    }

    /// Advances `played` over the frames that the endpoint has played by this slot.
    pub(crate) fn on_slot(&mut self, slot: u64) {
        while let Some(frame) = self.in_flight.pop_front_if(|frame| frame.played_by <= slot) {
            self.played = frame.end;
        }
    }

    /// Returns the name of the next mark, if its audio meets the condition.
    pub(crate) fn pop_mark(&mut self, condition: MarkCondition) -> Option<String> {
        let confirmed = self.confirmed();
        let due_until = match condition {
            MarkCondition::Played => self.played,
            MarkCondition::Confirmed => self.played.min(confirmed),
        };
        let Mark { position, name } = self.marks.pop_front_if(|mark| mark.position <= due_until)?;

        // The bot assumes that the audio before a returned mark was played, so a rewind must not
        // repeat that audio.
        self.unconfirmed
            .drain(..position.saturating_sub(confirmed) as usize);
        self.mark_bytes -= MARK_BYTES + name.len();
        if self.marks.is_empty() {
            self.marks.shrink_to(IDLE_CAPACITY / MARK_BYTES);
        }
        Some(name)
    }

    /// Skips the slots up to this one without playing anything.
    pub(crate) fn skip(&mut self, slot: u64) {
        self.catch_up.on_paused_slot(slot, self.queue());
        self.next_slot = slot + 1;
    }

    /// Returns the next frame and its slot, if one is due in the current `slot`.
    pub(crate) fn pop_frame(&mut self, slot: u64) -> Option<(u64, Frame)> {
        self.catch_up.on_played_slot(slot, self.queue());
        if slot < self.next_slot {
            return None;
        }

        let length = self.audio.len().min(FRAME_SAMPLES);

        // The bot is speaking but its next frame is incomplete, so wait a few slots for the rest.
        let is_speaking = self.was_last_frame_full || length > 0;
        if is_speaking && length < FRAME_SAMPLES {
            if self.last_waited_slot != Some(slot) {
                self.last_waited_slot = Some(slot);
                self.waited_slots += 1;
            }
            if self.waited_slots <= WAIT_SLOTS {
                return None;
            }
        }

        // If slots have passed without a frame, queued audio is sent for them too, in a burst of at
        // most `BURST_FRAMES_MAX` frames. Silence is sent only for the current slot.
        let late_max = if length == 0 { 0 } else { BURST_FRAMES_MAX - 1 };
        let frame_slot = self.next_slot.max(slot.saturating_sub(late_max));
        let frame = take_frame(&mut self.audio);
        if self.audio.capacity() > IDLE_CAPACITY.max(4 * self.audio.len()) {
            self.audio.shrink_to(IDLE_CAPACITY);
        }

        self.position += length as u64;
        self.keep_unconfirmed(&frame[..length]);
        if length > 0 {
            self.in_flight.push_back(SentFrame {
                played_by: slot + PLAYED_AFTER_SLOTS,
                end: self.position,
            });
        }

        self.next_slot = frame_slot + 1;
        self.was_last_frame_full = length == FRAME_SAMPLES;
        self.waited_slots = 0;
        self.last_waited_slot = None;
        Some((frame_slot, frame))
    }
}
