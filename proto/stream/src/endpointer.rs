//! Finds the start and the end of each utterance in a leg's audio.
//!
//! The audio is cut into blocks of 16 ms, which a voice detector classifies. An utterance starts
//! with several voiced blocks in a row, and ends after a pause without speech. It includes some
//! audio from before and after, called pre-roll and post-roll.
//!
//! The echo of a prompt must not start an utterance, which an [`EchoFilter`] prevents. After packet
//! loss the start of an utterance may be missing, so the endpointer *settles*: it discards speech
//! until the next pause.
//!
//! While the endpointer is *suspended*, it ignores all speech. Durations are in blocks unless
//! their name has another unit.

use std::collections::VecDeque;

use crate::block_reader::BlockReader;
use crate::echo_filter::EchoFilter;
use crate::pause_meter::PauseMeter;
use crate::voice_detector::{BLOCK_MS, Block, Sound, blocks};

/// Packet loss of this many ms can hide a word.
const OUTAGE_MIN_MS: u64 = 300;
/// An utterance begins this long before it is detected, so that it has its first syllable.
const PRE_ROLL: usize = blocks(1_000);
/// An utterance includes at most this much of its closing pause.
const POST_ROLL: usize = blocks(500);
const UTTERANCE_MAX: usize = blocks(60_000);
/// The pause that ends an utterance whose start was missed.
const SETTLING_PAUSE: usize = blocks(1_000);
/// The audio from before the end of a suspension or of an echo that an utterance can begin with.
const SHORT_PRE_ROLL: usize = blocks(300);
/// No utterance starts this soon after a suspension, when the echo of a prompt still arrives.
const ECHO_MAX: usize = blocks(150);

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

/// What a packet has shown besides its audio.
#[derive(Clone, Copy, Debug)]
pub struct PacketOutcome {
    /// Whether it follows an outage, which may have cut the latest utterance short. The endpointer
    /// then settles.
    pub follows_outage: bool,
    /// The digit that it ends.
    pub digit: Option<char>,
}

/// Cuts the RTP that an endpoint sends into utterances.
///
/// Pass in the packets, call [`on_tick`](Self::on_tick) every [`FRAME_MS`](crate::FRAME_MS), and
/// then [`take_utterance`](Self::take_utterance). Times are in ms since it was created.
pub struct Endpointer {
    reader: BlockReader,
    echo: EchoFilter,
    pauses: PauseMeter,
    state: Turn,
    is_suspended: bool,
    /// The blocks since the end of the last suspension.
    since_suspension_end: usize,
    /// The current utterance, or the blocks that would begin one.
    audio: VecDeque<Block>,
    /// The length of the pause that ends an utterance.
    pause_blocks: usize,
    /// The length of the pause that ends its settling.
    settling_pause: usize,
    /// Whether it has discarded speech to settle, until that is taken.
    has_discarded: bool,
    /// The utterance that has ended, until it is taken.
    finished: Option<Vec<i16>>,
}

impl Endpointer {
    /// Creates an endpointer for utterances that end with a pause of this length.
    #[must_use]
    pub fn new(pause_ms: u64) -> Self {
        Self {
            reader: BlockReader::new(),
            echo: EchoFilter::new(),
            pauses: PauseMeter::default(),
            state: Turn::Waiting,
            is_suspended: false,
            since_suspension_end: ECHO_MAX,
            audio: VecDeque::new(),
            pause_blocks: blocks(pause_ms),
            settling_pause: SETTLING_PAUSE,
            has_discarded: false,
            finished: None,
        }
    }

    /// Returns what it is doing.
    #[must_use]
    pub const fn turn(&self) -> Turn {
        self.state
    }

    /// Returns for how many ms the speaker of the current utterance has paused.
    #[must_use]
    pub const fn pause_ms(&self) -> u64 {
        self.pauses.pause() as u64 * BLOCK_MS
    }

    /// Changes the length of the closing pause.
    pub const fn set_pause(&mut self, pause_ms: u64) {
        self.pause_blocks = blocks(pause_ms);
    }

    /// Changes the length of the pause that ends its settling, which is a second by default.
    pub const fn set_settling_pause(&mut self, pause_ms: u64) {
        self.settling_pause = blocks(pause_ms);
    }

    /// Returns whether it has settled since the last call, and has discarded speech for that.
    pub fn take_discarded(&mut self) -> bool {
        self.state != Turn::Settling && std::mem::take(&mut self.has_discarded)
    }

    /// Discards the speech until the next pause. Call it when audio has been lost.
    pub fn settle(&mut self) {
        self.has_discarded |= self.state == Turn::Speaking;
        self.state = Turn::Settling;
        self.pauses = PauseMeter::default();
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
        self.echo.is_prompt_playing = is_prompted;
    }

    /// Handles an RTP packet. `events` is the payload type of telephone-event.
    pub fn on_packet(&mut self, bytes: &[u8], events: u8, now: u64) -> PacketOutcome {
        let follows_outage = self.reader.receiver.outage_before(bytes, now) >= Some(OUTAGE_MIN_MS);
        if follows_outage {
            self.settle();
        }

        PacketOutcome {
            follows_outage,
            digit: self.reader.on_packet(bytes, events, now),
        }
    }

    /// Analyses the audio that has arrived. Time without packets counts as silence.
    pub fn on_tick(&mut self, now: u64) {
        self.reader.receiver.on_tick(now);
        while let Some(block) = self.reader.next_block() {
            self.on_block(block);
        }
    }

    /// Returns the latest utterance that has ended, at 8 kHz.
    pub const fn take_utterance(&mut self) -> Option<Vec<i16>> {
        self.finished.take()
    }

    fn on_block(&mut self, block: Block) {
        self.audio.push_back(block);
        if !self.is_suspended {
            self.since_suspension_end += 1;
        }

        let detector = &self.reader.detector;
        // The caller's own voice says nothing about the echo.
        let sound = detector.sounds().next();
        let sound = sound.filter(|_| self.state == Turn::Waiting);
        self.echo.on_block(
            sound.unwrap_or(Sound::Other),
            detector.latest_power(),
            !self.is_suspended,
        );
        self.pauses.on_block(detector);

        let pause = self.pauses.pause();
        let is_full = self.audio.len() >= UTTERANCE_MAX;
        match self.state {
            Turn::Waiting if self.is_suspended => self.keep_latest(SHORT_PRE_ROLL),
            Turn::Waiting if self.has_onset() => {
                self.state = Turn::Speaking;
                self.pauses = PauseMeter::default();
            }
            Turn::Waiting if self.echo.is_in_tail() && self.echo.since_echo() == 0 => {
                self.keep_latest(SHORT_PRE_ROLL);
            }
            Turn::Waiting => self.keep_latest(PRE_ROLL),
            Turn::Speaking if is_full || pause >= self.pause_blocks => self.finish(),
            Turn::Settling if is_full || pause >= self.settling_pause => {
                self.has_discarded |= self.audio.len() > pause;
                self.state = Turn::Waiting;
                self.keep_latest(SHORT_PRE_ROLL);
            }
            Turn::Speaking | Turn::Settling => {}
        }
    }

    fn keep_latest(&mut self, count: usize) {
        self.audio.drain(..self.audio.len().saturating_sub(count));
    }

    /// Returns whether speech starts in the kept audio, after any echo and suspension.
    fn has_onset(&self) -> bool {
        let count = (self.audio.len())
            .min(self.since_suspension_end.saturating_sub(ECHO_MAX))
            .min(self.echo.since_echo());
        let weakest = |age| self.echo.weakest_speech(age);
        self.reader.detector.onset_age(count, weakest).is_some()
    }

    /// Ends the utterance, and trims its closing pause to the post-roll.
    fn finish(&mut self) {
        let mut audio = Vec::from(std::mem::take(&mut self.audio));
        audio.truncate(audio.len() - self.pauses.pause().saturating_sub(POST_ROLL));
        self.state = Turn::Waiting;
        self.finished = Some(audio.into_flattened());
    }
}
