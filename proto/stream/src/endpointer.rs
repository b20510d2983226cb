//! Finds the start and the end of each utterance in a leg's audio.
//!
//! The audio is cut into blocks of 16 ms, which a [`VoiceDetector`] classifies. An utterance starts
//! with several voiced blocks in a row, and ends after a pause without speech. It includes some
//! audio from before and after, called pre-roll and post-roll.
//!
//! Three things complicate that. The echo of a prompt must not start an utterance, so only loud
//! speech counts during a prompt. Background voices must not keep an utterance open, so sound far
//! below the speaker's level counts as a pause. And after packet loss the start of an utterance may
//! be missing, so the endpointer *settles*: it discards speech until the next pause.
//!
//! While the endpointer is *suspended*, it ignores all speech. Durations are in blocks unless
//! their name has another unit.

use std::collections::VecDeque;

use crate::g711::from_ulaw;
use crate::receiver::Receiver;
use crate::voice_detector::{BLOCK, BLOCK_MS, Sound, VoiceDetector};

const fn blocks(ms: u64) -> usize {
    ms.div_ceil(BLOCK_MS) as usize
}

/// An endpoint that has sent no packet within this many ms is assumed to suppress silence.
const FIRST_PACKET_MAX_MS: u64 = 400;
/// Packet loss of this many ms can hide a word.
const OUTAGE_MIN_MS: u64 = 300;
/// Sound that is weaker than the speaker's mean by this factor, which is 11 dB, is background.
const BELOW_SPEAKER: f32 = 12.5;
/// The speaker's mean power is a moving average over about this many voiced blocks.
const SPEAKER_BLOCKS: f32 = 60.0;
/// Speech starts with this many voiced blocks in a row. The edges of tones make shorter runs.
const ONSET_BLOCKS: usize = 5;
/// Once speech has started, this many voiced blocks in a row continue it.
const CONTINUATION_BLOCKS: usize = 3;
/// An utterance begins this long before it is detected, so that it has its first syllable.
const PRE_ROLL: usize = blocks(1_000);
/// An utterance includes at most this much of its closing pause.
const POST_ROLL: usize = blocks(500);
/// Unvoiced sound continues speech for at most this long.
const CONSONANTS_MAX: usize = blocks(300);
const UTTERANCE_MAX: usize = blocks(60_000);
/// The pause that ends an utterance whose start was missed.
const SETTLING_PAUSE: usize = blocks(1_000);
/// The audio from before the end of a suspension that an utterance can begin with.
const SUSPENDED_PRE_ROLL: usize = blocks(300);
/// No utterance starts this soon after a suspension, when the echo of a prompt still arrives.
const ECHO_MAX: usize = blocks(150);
/// During a prompt and for this long after it, only loud speech starts an utterance.
const QUIET_ECHO_MAX: usize = blocks(300);

/// What an [`Endpointer`] is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// It waits for speech.
    Waiting,
    /// It collects an utterance.
    Speaking,
    /// It waits for a pause, because it may have missed the start of an utterance.
    Settling,
}

/// Cuts the RTP that an endpoint sends into utterances.
///
/// Pass in the packets, call [`on_tick`](Self::on_tick) every [`FRAME_MS`](crate::FRAME_MS), and
/// then [`take_utterance`](Self::take_utterance). Times are in ms since it was created.
pub struct Endpointer {
    receiver: Receiver,
    detector: VoiceDetector,
    state: Turn,
    is_suspended: bool,
    /// The blocks since the end of the last suspension.
    since_suspension_end: usize,
    is_prompt_playing: bool,
    /// The blocks since the end of the last prompt.
    since_prompt_end: usize,
    /// The time from which audio goes to the voice detector: the arrival of the first packet, or
    /// [`FIRST_PACKET_MAX_MS`] if that is earlier.
    detect_from: u64,
    /// The samples that do not fill a block yet.
    partial_block: Vec<i16>,
    /// The current utterance, or the blocks that would begin one.
    audio: VecDeque<[i16; BLOCK]>,
    /// The length of the pause that ends an utterance.
    pause_blocks: usize,
    /// The blocks since the last voiced one.
    since_voiced: usize,
    /// The blocks since the last one with any speech.
    since_speech: usize,
    /// The mean power of the utterance's voiced blocks.
    speaker_power: f32,
    /// The number of blocks in that mean.
    speaker_blocks: f32,
    /// The utterance that has ended, until it is taken.
    finished: Option<Vec<i16>>,
}

impl Endpointer {
    /// Creates an endpointer for utterances that end with a pause of this length.
    #[must_use]
    pub fn new(pause_ms: u64) -> Self {
        Self {
            receiver: Receiver::default(),
            detector: VoiceDetector::new(),
            state: Turn::Waiting,
            is_suspended: false,
            since_suspension_end: ECHO_MAX,
            is_prompt_playing: false,
            since_prompt_end: QUIET_ECHO_MAX,
            detect_from: FIRST_PACKET_MAX_MS,
            partial_block: Vec::new(),
            audio: VecDeque::new(),
            pause_blocks: blocks(pause_ms),
            since_voiced: 0,
            since_speech: 0,
            speaker_power: 0.0,
            speaker_blocks: 0.0,
            finished: None,
        }
    }

    /// Returns what it is doing.
    #[must_use]
    pub const fn turn(&self) -> Turn {
        self.state
    }

    /// Changes the length of the closing pause.
    pub const fn set_pause(&mut self, pause_ms: u64) {
        self.pause_blocks = blocks(pause_ms);
    }

    /// Discards the speech until the next pause. Call it when audio has been lost.
    pub fn settle(&mut self) {
        self.state = Turn::Settling;
        self.since_speech = 0;
        self.finished = None;
        self.audio.clear();
    }

    /// Sets whether speech is ignored. The noise floor is still measured.
    pub fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
        if is_suspended {
            self.state = Turn::Waiting;
            self.finished = None;
            self.since_suspension_end = 0;
        }
    }

    /// Sets whether a prompt is playing to the endpoint. Its echo is quieter than real speech.
    pub const fn set_prompted(&mut self, is_prompted: bool) {
        self.is_prompt_playing = is_prompted;
    }

    /// Handles an RTP packet. `events` is the payload type of telephone-event.
    ///
    /// Returns whether it follows an outage, which may have cut the latest utterance short. The
    /// endpointer then settles.
    pub fn on_packet(&mut self, bytes: &[u8], events: u8, now: u64) -> bool {
        let follows_outage = self.receiver.outage_before(bytes, now) >= Some(OUTAGE_MIN_MS);
        if follows_outage {
            self.settle();
        }

        self.detect_from = self.detect_from.min(now);
        self.receiver.on_packet(bytes, events, now);
        follows_outage
    }

    /// Analyses the audio that has arrived. Time without packets counts as silence.
    pub fn on_tick(&mut self, now: u64) {
        self.receiver.on_tick(now);
        while let Some((time, frame)) = self.receiver.timeline.pop_frame() {
            self.partial_block.extend(frame.map(from_ulaw));
            while let Some(&block) = self.partial_block.first_chunk() {
                self.partial_block.drain(..BLOCK);
                // The silence before the first packet is not the line's noise floor.
                if time >= self.detect_from {
                    self.detector.push(&block);
                }
                self.on_block(block);
            }
        }
    }

    /// Returns the latest utterance that has ended, at 8 kHz.
    pub const fn take_utterance(&mut self) -> Option<Vec<i16>> {
        self.finished.take()
    }

    fn on_block(&mut self, block: [i16; BLOCK]) {
        self.audio.push_back(block);
        if !self.is_suspended {
            self.since_suspension_end += 1;
        }
        self.since_prompt_end = if self.is_prompt_playing {
            0
        } else {
            self.since_prompt_end + 1
        };
        self.measure_pause();

        let is_full = self.audio.len() >= UTTERANCE_MAX;
        match self.state {
            Turn::Waiting if self.is_suspended => self.keep_latest(SUSPENDED_PRE_ROLL),
            Turn::Waiting if self.has_onset() => {
                self.state = Turn::Speaking;
                self.since_speech = 0;
            }
            Turn::Waiting => self.keep_latest(PRE_ROLL),
            Turn::Speaking if is_full || self.since_speech >= self.pause_blocks => self.finish(),
            Turn::Settling if is_full || self.since_speech >= SETTLING_PAUSE => {
                self.state = Turn::Waiting;
                self.keep_latest(SUSPENDED_PRE_ROLL);
            }
            Turn::Speaking | Turn::Settling => {}
        }
    }

    fn keep_latest(&mut self, count: usize) {
        self.audio.drain(..self.audio.len().saturating_sub(count));
    }

    /// Updates the speaker's mean power and the time since speech, after a new block.
    fn measure_pause(&mut self) {
        let latest = || self.detector.sounds().take(CONTINUATION_BLOCKS);
        let is_voiced =
            latest().filter(|sound| *sound >= Sound::Voiced).count() == CONTINUATION_BLOCKS;
        let power = self.detector.latest_power();
        if self.state == Turn::Waiting {
            self.speaker_power = 0.0;
            self.speaker_blocks = 0.0;
        }

        // A voice that is far quieter than the speaker is background.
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

    /// Returns whether speech starts anywhere in the kept audio. Earlier blocks are examined again,
    /// because they are judged by the current noise floor. If the audio begins with a word, that
    /// floor is measured only after the word.
    fn has_onset(&self) -> bool {
        // Blocks from before or just after the end of a suspension are not examined.
        let count = self
            .audio
            .len()
            .min(self.since_suspension_end.saturating_sub(ECHO_MAX));

        // The number of consecutive blocks that count as speech.
        let mut run = 0;
        for (age, sound) in self.detector.sounds().take(count).enumerate() {
            let may_be_echo = age + QUIET_ECHO_MAX >= self.since_prompt_end;
            let weakest = if may_be_echo {
                Sound::Loud
            } else {
                Sound::Voiced
            };

            run = if sound >= weakest { run + 1 } else { 0 };
            if run == ONSET_BLOCKS {
                return true;
            }
        }
        false
    }

    /// Ends the utterance, and trims its closing pause to the post-roll.
    fn finish(&mut self) {
        let mut audio = Vec::from(std::mem::take(&mut self.audio));
        audio.truncate(audio.len() - self.since_speech.saturating_sub(POST_ROLL));
        self.state = Turn::Waiting;
        self.finished = Some(audio.into_flattened());
    }
}
