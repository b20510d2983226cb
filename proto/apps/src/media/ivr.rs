//! The state and timers of the IVR operations: playing prompts, collecting DTMF digits and
//! recording.
//!
//! These types perform no I/O. They record what is due and when, and `remote::ivr` turns that into
//! events. Times are in ms since the start of the call.

use serde::{Deserialize, Serialize};

use super::commands::{DTMF_PREFIX, LegAudio, LineId, PlayingPrompt, Speech};
use crate::common::{Ms, clear_if_due};

/// The minimum interval at which the `hold` prompt restarts.
const HOLD_MIN: Ms = 300;
/// The retry delay after the `hold` prompt could not be played.
const HOLD_RETRY: Ms = 10_000;
/// The `hold` prompt resumes at a multiple of this. An engine may cache each position separately.
const RESUME_STEP: Ms = 500;
/// The number of prompts of a list that are loaded ahead.
const UPCOMING_MAX: usize = 4;
/// The length of a DTMF digit that is sent, and the time from its start to the next.
pub(crate) const DIGIT_TONE_MS: u16 = 160;
pub(crate) const DIGIT_PERIOD: Ms = 300;
/// The character that stands for a pause in a sequence of digits, and the pause's length.
pub(crate) const DIGIT_PAUSE: char = 'w';
const DIGIT_PAUSE_LENGTH: Ms = 500;
/// The minimum interval between two measurements of a recording's silence.
const SILENCE_POLL_MIN: Ms = 500;

/// Returns what is left to play of a prompt: its remaining parts, or else the prompt itself.
fn remaining_parts(prompt: &str) -> Vec<String> {
    match Speech::parse(prompt).zip(Speech::parts_played(prompt)) {
        Some((speech, played)) => speech.parts().skip(played).collect(),
        None => vec![prompt.to_owned()],
    }
}

/// A list of prompts that is played to one line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Playback {
    /// Identifies the playback within the call, so that the result of a step for a replaced one is
    /// ignored.
    pub(crate) number: u32,
    /// The remaining prompts. The first is playing or about to. A long text is played in parts, and
    /// has the number of those that are over.
    prompts: Vec<String>,
    /// When the current prompt ends, once it has started.
    #[serde(rename = "until")]
    pub(crate) ends_at: Option<Ms>,
    /// The total length of the prompts that have started, less what an interruption has cut off.
    #[serde(rename = "ms")]
    played_ms: Ms,
    /// Whether it is a filler, which repeats until other audio replaces it: the `hold` prompt (hold
    /// music), a ringback tone or silence.
    is_hold: bool,
}

impl Playback {
    /// Creates the playback of prompts that the application has requested.
    pub(crate) fn of_prompts(number: u32, mut prompts: Vec<String>) -> Self {
        for prompt in &mut prompts {
            if let Some(speech) = Speech::parse(prompt)
                && speech.parts().count() > 1
            {
                *prompt = speech.with_parts_played(0);
            }
        }
        Self::of_whole_prompts(number, prompts)
    }

    const fn of_whole_prompts(number: u32, prompts: Vec<String>) -> Self {
        Self {
            number,
            prompts,
            ends_at: None,
            played_ms: 0,
            is_hold: false,
        }
    }

    /// Creates the playback of a prompt that only fills silence, and repeats.
    pub(crate) fn of_filler(number: u32, prompt: String) -> Self {
        Self {
            is_hold: true,
            ..Self::of_whole_prompts(number, vec![prompt])
        }
    }

    /// Returns whether the application has requested it, as opposed to audio that fills silence.
    pub(crate) const fn is_prompt(&self) -> bool {
        !self.is_hold
    }

    /// Returns the playback's number and the prompt to start, if one is due.
    pub(crate) fn due(&self) -> Option<(u32, String)> {
        if self.ends_at.is_some() {
            return None;
        }

        Some((self.number, self.current_part()?))
    }

    fn current_part(&self) -> Option<String> {
        remaining_parts(self.prompts.first()?).into_iter().next()
    }

    /// Returns the audio prompt that has started on `line` and has not ended.
    pub(crate) fn current(&self, line: LineId, now: Ms) -> Option<PlayingPrompt> {
        if self.digit().is_some() {
            return None;
        }

        Some(PlayingPrompt {
            line,
            name: self.current_part()?,
            remaining_ms: self.ends_at?.checked_sub(now)?,
        })
    }

    /// Returns whether any of its audio has been played, or is playing.
    pub(crate) const fn has_started(&self) -> bool {
        self.played_ms > 0
    }

    /// Returns the next few audio prompts after the current one.
    pub(crate) fn upcoming(&self) -> Vec<String> {
        let parts = self.prompts.iter().flat_map(|name| remaining_parts(name));
        let audio = parts.skip(1).filter(|name| !name.starts_with(DTMF_PREFIX));
        audio.take(UPCOMING_MAX).collect()
    }

    /// Returns the position at which the prompt that is due starts.
    pub(crate) const fn offset(&self) -> Ms {
        match self.is_hold {
            true => self.played_ms - self.played_ms % RESUME_STEP,
            false => 0,
        }
    }

    /// Returns the digit or pause that is being sent or is due, if the current prompt is DTMF.
    pub(crate) fn digit(&self) -> Option<char> {
        let digits = self.prompts.first()?.strip_prefix(DTMF_PREFIX)?;
        digits.chars().next()
    }

    /// Starts the pause in a sequence of digits, if one is due. It needs no engine.
    pub(crate) fn start_pause(&mut self, now: Ms) {
        if self.ends_at.is_none() && self.digit() == Some(DIGIT_PAUSE) {
            self.on_started(self.number, Some(DIGIT_PAUSE_LENGTH), now);
        }
    }

    /// Returns the current prompt's name for events. It omits digits, which may be a password.
    pub(crate) fn name(&self) -> &str {
        match self.digit() {
            Some(_) => "dtmf",
            None => self
                .prompts
                .first()
                .map_or("", |prompt| Speech::strip(prompt)),
        }
    }

    /// Handles the start of a prompt of the playback with this number. `ms` is its length, or
    /// `None` if it cannot be played. Returns whether the playback has failed.
    pub(crate) fn on_started(&mut self, number: u32, ms: Option<Ms>, now: Ms) -> bool {
        if number != self.number {
            return false;
        }
        // A filler never fails. If it cannot be played, it is tried again later.
        if self.is_hold {
            self.played_ms = self.offset() + ms.unwrap_or_default();
            self.ends_at = Some(now + ms.unwrap_or(HOLD_RETRY).max(HOLD_MIN));
            return false;
        }
        let Some(ms) = ms else {
            return true;
        };

        // A digit is sent during its step, and `ms` is what remains of its period.
        let is_digit = self.digit().is_some_and(|digit| digit != DIGIT_PAUSE);
        self.played_ms += if is_digit { DIGIT_PERIOD } else { ms };
        self.ends_at = Some(now + ms);
        false
    }

    /// Returns the first prompt as it is after its current part, unless that is its last.
    fn after_current_part(&self) -> Option<String> {
        let prompt = self.prompts.first()?;
        let played = Speech::parts_played(prompt)? + 1;
        let speech = Speech::parse(prompt).filter(|speech| speech.parts().count() > played)?;
        Some(speech.with_parts_played(played))
    }

    /// Advances to the next digit, part or prompt if the current one has ended. Returns true if it
    /// was the last. The `hold` prompt starts again.
    pub(crate) fn on_timer(&mut self, now: Ms) -> bool {
        if !clear_if_due(&mut self.ends_at, now) {
            return false;
        }

        match self.digit() {
            // The sequence has further digits, so remove only the one that was sent.
            Some(digit) if self.prompts[0].len() > DTMF_PREFIX.len() + digit.len_utf8() => {
                self.prompts[0].remove(DTMF_PREFIX.len());
            }
            _ if let Some(rest) = self.after_current_part() => self.prompts[0] = rest,
            _ if self.prompts.len() > 1 => drop(self.prompts.remove(0)),
            _ if self.is_hold => self.played_ms = 0,
            _ => return true,
        }
        false
    }

    /// Interrupts the current prompt. Returns its name and the total time played.
    pub(crate) fn interrupt(&mut self, now: Ms) -> (&str, Ms) {
        let remaining = self.ends_at.take().map_or(0, |end| end.saturating_sub(now));
        self.played_ms = self.played_ms.saturating_sub(remaining);
        (self.name(), self.played_ms)
    }
}

/// Collects one line's DTMF digits, up to a maximum, an end digit or a timeout.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DigitCollector {
    pub(crate) digits: String,
    pub(crate) max_digits: u8,
    /// The digits that complete the collection, and are not part of it.
    pub(crate) end_digits: String,
    pub(crate) first_digit_timeout: Ms,
    pub(crate) inter_digit_timeout: Ms,
    pub(crate) is_secret: bool,
    /// When the timeout expires, while the timer runs.
    pub(crate) deadline: Option<Ms>,
    /// Whether the timeout has expired and is queued behind digits that may have arrived earlier.
    pub(crate) has_timed_out: bool,
}

impl DigitCollector {
    /// Starts the timeout for the first or the next digit, unless it is running or has expired.
    pub(crate) fn start_timer(&mut self, now: Ms) {
        let timeout = if self.digits.is_empty() {
            self.first_digit_timeout
        } else {
            self.inter_digit_timeout
        };
        if !self.has_timed_out {
            self.deadline.get_or_insert(now + timeout);
        }
    }

    pub(crate) const fn stop_timer(&mut self) {
        self.deadline = None;
        self.has_timed_out = false;
    }

    /// Returns whether the timeout has just expired.
    pub(crate) fn on_timer(&mut self, now: Ms) -> bool {
        let has_expired = clear_if_due(&mut self.deadline, now);
        self.has_timed_out |= has_expired;
        has_expired
    }

    /// Adds a digit. Returns the reason if that completes the collection.
    pub(crate) fn push(&mut self, digit: char) -> Option<&'static str> {
        self.stop_timer();
        if self.end_digits.contains(digit) {
            return Some("end");
        }

        self.digits.push(digit);
        let is_full = self.digits.len() >= self.max_digits.into();
        is_full.then_some("full")
    }
}

/// A recording of the whole call, or of one leg. `remote::codec::recording` defines how it is
/// stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recording {
    pub(crate) name: String,
    /// The number of the party that it belongs to.
    pub(crate) party: u32,
    /// `None` if it records the whole call.
    pub(crate) leg: Option<LegAudio>,
    /// Whether it includes prompts. If so, it starts without waiting for a prompt to end.
    pub(crate) has_prompts: bool,
    /// Whether it was requested before the prompt that it waits for, whose end is then reported.
    pub(crate) precedes_prompt: bool,
    pub(crate) transcription: Option<TranscriptionOptions>,

    /// The digits with which its party can end it.
    pub(crate) end_digits: String,
    pub(crate) max_length: Ms,
    pub(crate) silence: Option<SilenceLimit>,

    /// The number of the part that is recorded on one engine. `None` until it is due to start
    /// there.
    pub(crate) part: Option<u32>,
    /// When its first part became due.
    pub(crate) began_at: Option<Ms>,
    /// Whether an engine has been asked to record a part of it.
    pub(crate) is_started: bool,
    pub(crate) is_paused: bool,
    /// Whether its current pause is left out, rather than silent.
    pub(crate) skips_pause: bool,
    /// Whether it has been resumed after it was due to start.
    pub(crate) was_resumed: bool,
}

/// How a recording is transcribed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TranscriptionOptions {
    pub(crate) language: Option<String>,
}

/// Ends a recording that has been silent for too long. The silence is measured only when it could
/// have reached the limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SilenceLimit {
    limit: Ms,
    pub(crate) poll: SilencePoll,
}

/// The progress of the next measurement of silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SilencePoll {
    /// Nothing is being recorded yet.
    Idle,
    /// A measurement is scheduled for this time.
    At(Ms),
    /// The step that measures is to be started.
    Due,
    /// That step is in progress.
    Running,
}

impl SilenceLimit {
    pub(crate) const fn new(limit: Ms) -> Self {
        let poll = SilencePoll::Idle;
        Self { limit, poll }
    }

    /// Notes that the recording ends in `ms` of silence, and schedules the next measurement.
    /// Returns whether the limit is reached.
    pub(crate) fn on_measured(&mut self, ms: Ms, now: Ms) -> bool {
        let remaining = self.limit.saturating_sub(ms);
        self.poll = SilencePoll::At(now + remaining.max(SILENCE_POLL_MIN));
        remaining == 0
    }

    pub(crate) const fn deadline(&self) -> Option<Ms> {
        match self.poll {
            SilencePoll::At(deadline) => Some(deadline),
            _ => None,
        }
    }

    pub(crate) fn on_timer(&mut self, now: Ms) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.poll = SilencePoll::Due;
        }
    }
}

impl Recording {
    /// Returns the number of its part if the engine must be recording it now.
    pub(crate) fn running_part(&self) -> Option<u32> {
        if self.is_paused { None } else { self.part }
    }

    /// Pauses or resumes it. The time of a pause does not count as silence.
    pub(crate) fn set_paused(&mut self, is_paused: bool, now: Ms) {
        let was_paused = std::mem::replace(&mut self.is_paused, is_paused);
        if !was_paused || is_paused {
            return;
        }

        let was_skipped = std::mem::take(&mut self.skips_pause);
        self.was_resumed = self.began_at.is_some() && !was_skipped;
        if let Some(silence) = &mut self.silence {
            silence.on_measured(0, now);
        }
    }

    /// Cuts the pause that is about to begin from the recording, instead of filling it with
    /// silence. For that, the recording continues in a new part with the number `part`, because
    /// parts are joined without a gap.
    pub(crate) fn skip_pause(&mut self, part: u32) {
        if !self.is_paused {
            self.skips_pause = true;
            self.part = self.part.map(|_| part);
        }
    }

    /// Returns for how long it has been paused, when an engine is first asked to record it.
    pub(crate) fn first_pause(&self, now: Ms) -> Ms {
        match self.began_at {
            Some(began_at) if self.was_resumed => now.saturating_sub(began_at),
            _ => 0,
        }
    }

    /// Returns whether it includes the prompts of this line.
    pub(crate) fn has_prompts_of(&self, line: LineId) -> bool {
        self.has_prompts && self.leg.is_none_or(|leg| leg.line == line)
    }

    pub(crate) fn deadline(&self) -> Option<Ms> {
        self.began_at.map(|began_at| began_at + self.max_length)
    }

    /// Returns the time limit and the time of the next measurement of silence.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = Ms> {
        let silence = self.silence.as_ref().and_then(SilenceLimit::deadline);
        self.deadline().into_iter().chain(silence)
    }

    /// Returns the silence limit, if its measurement is at this stage.
    pub(crate) fn silence_in(&mut self, poll: SilencePoll) -> Option<&mut SilenceLimit> {
        self.silence.as_mut().filter(|silence| silence.poll == poll)
    }
}
