//! Decides whether a person, a mailbox or a fax has answered a call, from speech, pauses and tones.
//!
//! A person says a few words and waits. A mailbox speaks for longer, or ends with a beep. Only the
//! time with speech counts, so a person who repeats "Hello?" stays a person.

use std::ops::RangeInclusive;

use crate::block_reader::BlockReader;
use crate::pause_meter::PauseMeter;
use crate::tone_tracker::{Tone, ToneTracker};
use crate::voice_detector::{BLOCK_MS, Sound};

/// A pause up to this long is part of the speech.
const WORD_GAP_MS: u64 = 200;
/// A mailbox may pause for this many times as long as a person, before its beep.
const MACHINE_PAUSE_FACTOR: u64 = 2;
/// After this much speech, it may be a mailbox with a short greeting, so its beep is awaited.
const LONG_GREETING_MS: u64 = 2_000;
const BEEP_HZ: RangeInclusive<f32> = 380.0..=2_600.0;
const BEEP_MIN_MS: u64 = 96;
/// A switchboard that answers and then rings an extension sends tones of 400 to 450 Hz.
const RINGBACK_MAX_HZ: f32 = 470.0;
const RINGBACK_MIN_MS: u64 = 850;
/// The answer tone of a fax has 2100 Hz (ITU-T T.30 4.1.1), and outlasts a beep.
const FAX_HZ: RangeInclusive<f32> = 2_070.0..=2_130.0;
const FAX_MIN_MS: u64 = 400;

/// The thresholds of a detection, in ms.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    /// This much speech is a machine's.
    pub speech_ms: u64,
    /// The pause that ends a person's greeting.
    pub pause_ms: u64,
    /// The silence from the start after which the result is unknown.
    pub silence_ms: u64,
}

/// What a [`MachineDetector`] has found so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// Nothing is decided yet.
    Undecided,
    /// A mailbox is playing its greeting.
    Greeting,
    /// A person has spoken and waits.
    Person,
    /// A mailbox has played its beep.
    Beep,
    /// A mailbox has fallen silent without a beep.
    GreetingEnded,
    /// A fax has answered.
    Fax,
    /// Nobody has spoken.
    Silence,
}

/// Classifies the first seconds of the RTP that a callee sends.
///
/// Pass in the packets, and call [`on_tick`](Self::on_tick) every [`FRAME_MS`](crate::FRAME_MS).
/// Times are in ms since it was created.
pub struct MachineDetector {
    thresholds: Thresholds,
    reader: BlockReader,
    tones: ToneTracker,
    /// Set once speech has begun.
    pauses: Option<PauseMeter>,
    speech_ms: u64,
    /// The time without speech or a tone, until speech begins.
    silence_ms: u64,
    /// Whether a beep has come before any speech. It may be a chime that a greeting follows.
    has_early_beep: bool,
    finding: Finding,
}

impl MachineDetector {
    /// Creates a detector for a call that has just been answered.
    #[must_use]
    pub fn new(thresholds: Thresholds) -> Self {
        Self {
            thresholds,
            reader: BlockReader::new(),
            tones: ToneTracker::default(),
            pauses: None,
            speech_ms: 0,
            silence_ms: 0,
            has_early_beep: false,
            finding: Finding::Undecided,
        }
    }

    /// Continues with a greeting that an earlier detector has found to be a mailbox's.
    pub fn resume_greeting(&mut self) {
        self.finding = Finding::Greeting;
        self.pauses = Some(PauseMeter::default());
    }

    /// Handles an RTP packet. `events` is the payload type of telephone-event.
    pub fn on_packet(&mut self, bytes: &[u8], events: u8, now: u64) {
        self.reader.on_packet(bytes, events, now);
    }

    /// Analyses the audio that has arrived. Only `Undecided` and `Greeting` change later.
    pub fn on_tick(&mut self, now: u64) -> Finding {
        self.reader.receiver.on_tick(now);
        while self.reader.next_block().is_some() {
            if matches!(self.finding, Finding::Undecided | Finding::Greeting) {
                self.finding = self.judge_tone().unwrap_or_else(|| self.judge_speech());
            }
        }
        self.finding
    }

    /// Returns the finding after the latest block, if that has a tone or ends a beep.
    fn judge_tone(&mut self) -> Option<Finding> {
        let ended = self.tones.on_block(&self.reader.detector);
        if ended.is_some_and(|tone| self.is_beep(tone)) {
            if self.pauses.is_some() {
                return Some(Finding::Beep);
            }
            self.has_early_beep = true;
        }

        let tone = self.tones.current.filter(|tone| tone.ms >= BEEP_MIN_MS)?;
        if FAX_HZ.contains(&tone.hz) && tone.ms >= FAX_MIN_MS && self.pauses.is_none() {
            return Some(Finding::Fax);
        }
        self.silence_ms = 0;
        Some(self.finding)
    }

    fn is_beep(&self, tone: Tone) -> bool {
        let may_be_ringback =
            tone.hz <= RINGBACK_MAX_HZ && (self.pauses.is_none() || tone.ms >= RINGBACK_MIN_MS);
        BEEP_HZ.contains(&tone.hz) && tone.ms >= BEEP_MIN_MS && !may_be_ringback
    }

    /// Counts the latest block as speech or as a pause, and returns the finding after it.
    fn judge_speech(&mut self) -> Finding {
        let detector = &self.reader.detector;
        let Some(pauses) = &mut self.pauses else {
            self.silence_ms += BLOCK_MS;
            if detector.onset_age(usize::MAX, |_| Sound::Voiced).is_some() {
                self.pauses = Some(PauseMeter::default());
            } else if self.has_early_beep && self.silence_ms >= self.thresholds.pause_ms {
                return Finding::Beep;
            } else if self.silence_ms >= self.thresholds.silence_ms {
                return Finding::Silence;
            }
            return Finding::Undecided;
        };

        let gap_ms = pauses.pause() as u64 * BLOCK_MS;
        pauses.on_block(detector);
        let pause_ms = pauses.pause() as u64 * BLOCK_MS;
        if pause_ms == 0 {
            self.speech_ms += BLOCK_MS + if gap_ms <= WORD_GAP_MS { gap_ms } else { 0 };
        }

        let Thresholds {
            speech_ms: machine_ms,
            pause_ms: person_pause_ms,
            ..
        } = self.thresholds;
        let is_machine = self.finding == Finding::Greeting || self.speech_ms >= machine_ms;
        let closing_pause_ms = if is_machine {
            person_pause_ms * MACHINE_PAUSE_FACTOR
        } else if self.speech_ms >= LONG_GREETING_MS {
            person_pause_ms * 3 / 2
        } else {
            person_pause_ms
        };

        match (is_machine, pause_ms >= closing_pause_ms) {
            (true, true) => Finding::GreetingEnded,
            (true, false) => Finding::Greeting,
            (false, true) => Finding::Person,
            (false, false) => Finding::Undecided,
        }
    }
}
