//! Executes the IVR commands `play`, `collect`, `record` and `stop`, and queues their events.
//! Whether a queued digit is collected is decided here, when it reaches the front of the inbox.

use super::arguments::DIGITS_MAX;
use super::commands::{Activity, Collect, Record};
use super::events::{AppEvent, PromptFailure, StoredEvent};
use super::inbox::{Inbox, InboxEntry};
use super::party::{Counter, Parties, Party};
use super::speech_input::{Progress, SpeechInput};
use crate::common::{Ms, is_due};
use crate::media::commands::LegAudio;
use crate::media::ivr::{
    DigitCollector, Playback, Recording, RecordingExtension, SilenceLimit, TranscriptionOptions,
};

const FIRST_DIGIT_TIMEOUT: Ms = 10_000;
const INTER_DIGIT_TIMEOUT: Ms = 5_000;
/// A UA retransmits the end of a digit (RFC 4733 2.5.1.4), and another secret may follow at once.
const HIDDEN_AFTER: Ms = 1_000;
const RECORDING_MAX: Ms = 3_600_000;
/// An endpoint discards its jitter buffer at a BYE, so that follows a prompt by at least this time.
const PLAYOUT_DELAY: Ms = 100;
/// The size limit for the cause of a prompt's failure.
const ERROR_MAX: usize = 300;

/// Changes the desired prompts, digit collectors and recording. It sends nothing.
pub(super) struct Ivr<'a> {
    pub(super) parties: &'a mut Parties,
    pub(super) inbox: &'a mut Inbox,
    pub(super) recordings: &'a mut Vec<Recording>,
    pub(super) numbers: &'a mut Counter,
    pub(super) now: Ms,
}

impl Ivr<'_> {
    pub(super) fn play(&mut self, at: usize, prompts: Vec<String>) {
        let party = &mut self.parties[at];
        let playback = Playback::new(self.numbers.next(), prompts, false);
        let replaced = party.playing.replace(playback);
        if let Some(music) = replaced.filter(|one| !one.is_prompt()) {
            party.ext.music = Some(music);
        }
        party.ext.is_announcing = false;
        if let Some(collector) = &mut party.collecting {
            collector.stop_timer();
        }
    }

    /// Ends the playback. It queues `played`, unless the prompt led into a collect, recording or
    /// hang-up.
    pub(super) fn end_playing(&mut self, at: usize, why: &str) {
        let party = &mut self.parties[at];
        let follows = |recording: &Recording| {
            let waits = recording.began.is_none() && !recording.ext.has_prompts;
            recording.party == party.number && waits
        };
        let leads = party.collecting.is_some() || self.recordings.iter().any(follows);
        let playing = party.playing.take().filter(Playback::is_prompt);
        if let Some(question) = party.ext.question.as_mut().filter(|_| playing.is_some()) {
            question.ended_at = Some(self.now);
        }
        if let Some(mut playing) = playing.filter(|_| !leads && !party.is_leaving) {
            let (name, ms) = playing.interrupt(self.now);
            let event = party.closing_event(&AppEvent::Played { name, ms, why });
            self.inbox.push(InboxEntry::Event(event));
        }
    }

    /// Handles the start of a prompt of the playback with this number, with its length or the cause
    /// of its failure.
    pub(super) fn on_prompt_started(&mut self, at: usize, number: u32, length: Result<Ms, &str>) {
        let Party { playing, ext, .. } = &mut self.parties[at];
        if let Some(music) = &mut ext.music {
            music.on_started(number, length.ok(), self.now);
            if music.number != number && length.is_ok() {
                music.interrupt(self.now);
            }
        }
        if let Some(playing) = playing
            && playing.on_started(number, length.ok(), self.now)
            && let Err(reason) = length
        {
            self.fail_playing(at, reason);
        }
    }

    /// Handles a prompt of the playback with this number that has not started, because it is slow
    /// to load.
    pub(super) fn on_prompt_loading(&mut self, at: usize, number: u32) {
        let ext = &mut self.parties[at].ext;
        match ext.music.as_mut().filter(|one| one.number == number) {
            Some(music) => drop(music.on_started(number, Some(0), self.now)),
            None => ext.loading = Some(number),
        }
    }

    /// Ends a playback whose current prompt cannot be played. The cause is reported in `played`, or
    /// in the event that ends what the prompt led into.
    pub(super) fn fail_playing(&mut self, at: usize, error: &str) {
        let party = &mut self.parties[at];
        party.ext.prompt_failure = party.playing.as_ref().map(|playing| PromptFailure {
            name: playing.name().to_owned(),
            error: error[..error.floor_char_boundary(ERROR_MAX)].to_owned(),
        });
        self.end_playing(at, "failed");
    }

    pub(super) fn collect(&mut self, at: usize, collect: &Collect) {
        self.parties[at].end_speech(self.now);
        // When a single digit is collected, # is an ordinary choice.
        let end = if collect.max == Some(1) { "" } else { "#" };
        self.parties[at].collecting = Some(DigitCollector {
            max: collect.max.unwrap_or(DIGITS_MAX),
            end: collect.end.as_deref().unwrap_or(end).to_owned(),
            first: collect.first_s.map_or(FIRST_DIGIT_TIMEOUT, |span| span.0),
            next: collect.next_s.map_or(INTER_DIGIT_TIMEOUT, |span| span.0),
            is_secret: collect.secret,
            ..DigitCollector::default()
        });
    }

    /// Handles a DTMF digit as it arrives. `event` is delivered if no `collect` consumes the digit.
    /// Returns false if the queue is full.
    pub(super) fn on_digit(&mut self, at: usize, digit: char, event: Option<StoredEvent>) -> bool {
        let party = &mut self.parties[at];
        let number = party.number;
        let ends = |one: &Recording| one.party == number && one.end.contains(digit);
        if self.recordings.iter().any(ends) {
            party.playing = None;
            self.end_recordings_by(at, ("key", Some(digit)), ends);
            return true;
        }
        if party.collects(digit) {
            party.playing.take_if(|one| one.is_prompt());
        }
        self.inbox.try_push(InboxEntry::Digit(number, digit, event))
    }

    /// Processes the entry at the front of the queue. Returns the event to deliver, if any.
    pub(super) fn take_event(&mut self, entry: InboxEntry) -> Option<StoredEvent> {
        match entry {
            InboxEntry::Event(event) => Some(event),
            InboxEntry::Digit(number, digit, event) => {
                let at = self.parties.numbered(number)?;
                let party = &mut self.parties[at];
                if !party.collects(digit) {
                    return event.filter(|_| party.collecting.is_none());
                }
                party.playing.take_if(|one| one.is_prompt());
                let why = party.collecting.as_mut()?.push(digit)?;
                self.finish_collect(at, why)
            }
            InboxEntry::Late(number) => {
                let at = self.parties.numbered(number)?;
                let party = &self.parties[at];
                let has_result = party.speech().is_some_and(SpeechInput::is_finished);
                let has_ended = has_result || party.collecting.as_ref()?.is_late;
                has_ended.then(|| self.finish_collect(at, "time"))?
            }
            InboxEntry::Timer(name) => Some(AppEvent::Timer { name: &name }.to_stored(None)),
            InboxEntry::Gone(number) => self.parties.remove(number),
        }
    }

    fn finish_collect(&mut self, at: usize, why: &str) -> Option<StoredEvent> {
        let party = &mut self.parties[at];
        let collector = party.collecting.take()?;
        party.hidden_until = collector.is_secret.then_some(self.now + HIDDEN_AFTER);
        party.ext.question = None;

        let digits = &collector.digits;
        let speech = party
            .end_speech(self.now)
            .filter(|_| digits.is_empty() && why == "time");
        let event = match speech.as_ref().map(|input| &input.progress) {
            Some(Progress::Recognised(result)) if !result.text.is_empty() => AppEvent::Speech {
                text: &result.text,
                confidence: result.confidence.as_ref(),
            },
            Some(Progress::Failed(error) | Progress::Unavailable(error)) => AppEvent::Digits {
                digits,
                why: "failed",
                error: Some(error),
            },
            _ => AppEvent::Digits {
                digits,
                why,
                error: None,
            },
        };
        Some(party.closing_event(&event))
    }

    /// Adds a recording, in place of one with the same name. There is only one of the whole call.
    pub(super) fn record(&mut self, at: usize, record: Record) {
        let leg = record.is_of_leg().then_some(LegAudio {
            line: self.parties[at].line,
            is_stereo: record.channels == Some(2),
        });
        let name = record.name().to_owned();
        let is_replaced = |one: &Recording| one.name == name || one.ext.leg.or(leg).is_none();
        self.end_any_recordings("stopped", is_replaced);
        // A decoded state has the recording of the whole call first.
        let position = leg.map_or(0, |_| self.recordings.len());
        self.recordings.insert(
            position,
            Recording {
                name,
                take: None,
                party: self.parties[at].number,
                end: record.end.unwrap_or_default(),
                max: record.max_s.map_or(RECORDING_MAX, |span| span.0),
                began: None,
                ext: RecordingExtension {
                    silence: record.silence_s.map(|limit| SilenceLimit::new(limit.0)),
                    leg,
                    has_prompts: record.prompts,
                    transcription: record.transcribe.then(|| TranscriptionOptions {
                        language: record.language.map(|tag| tag.0),
                    }),
                    ..RecordingExtension::default()
                },
            },
        );
    }

    /// Ends the recordings that match, whichever party they belong to.
    pub(super) fn end_any_recordings(&mut self, why: &str, matches: impl Fn(&Recording) -> bool) {
        for at in self.parties.indexes() {
            self.end_recordings(at, why, &matches);
        }
    }

    /// Ends the recordings of this party that match.
    pub(super) fn end_recordings(
        &mut self,
        at: usize,
        why: &str,
        matches: impl Fn(&Recording) -> bool,
    ) {
        self.end_recordings_by(at, (why, None), matches);
    }

    fn end_recordings_by(
        &mut self,
        at: usize,
        (why, digit): (&str, Option<char>),
        matches: impl Fn(&Recording) -> bool,
    ) {
        let party = &mut self.parties[at];
        let number = party.number;
        let ends = |one: &mut Recording| one.party == number && matches(one);
        for ended in self.recordings.extract_if(.., ends) {
            let ms = ended.began.map_or(0, |at| self.now.saturating_sub(at));
            let name = &ended.name;
            let event = party.closing_event(&AppEvent::Recorded {
                name,
                ms,
                why,
                digit,
            });
            self.inbox.push(InboxEntry::Event(event));
        }
    }

    pub(super) fn stop(&mut self, at: usize, what: Option<Activity>) {
        let stops = |one| what.is_none_or(|what| what == one);
        if stops(Activity::Play) {
            // A leg that is on hold in a room must not get the room's audio.
            self.parties[at].is_held &= self.parties[at].room().is_some();
            self.end_playing(at, "stopped");
        }
        if stops(Activity::Collect) {
            self.parties[at].collecting = None;
            self.parties[at].end_speech(self.now);
        }
        if stops(Activity::Record) {
            self.end_recordings(at, "stopped", |_| true);
        }
    }

    /// Restarts prompts, digit timers, speech input and recordings after a move to another engine.
    pub(super) fn restart(&mut self) {
        for party in self.parties.iter_mut() {
            for playing in party.playing.iter_mut().chain(&mut party.ext.music) {
                playing.interrupt(self.now);
            }
            if let Some(collector) = &mut party.collecting {
                collector.stop_timer();
            }
            party.renew_listener(self.numbers);
        }
        for recording in self.recordings.iter_mut() {
            recording.take = None;
        }
    }

    pub(super) fn on_timer(&mut self, at: usize) {
        let (party, now) = (&mut self.parties[at], self.now);
        is_due(&mut party.hidden_until, now);
        party
            .ext
            .speech_listener
            .take_if(|listener| is_due(&mut listener.idle_until, now));
        if party.collecting.iter_mut().any(|one| one.on_timer(now)) {
            self.inbox.push(InboxEntry::Late(party.number));
        }
        if let Some(music) = &mut party.ext.music {
            music.on_timer(now);
        }
        if party.playing.iter_mut().any(|one| one.on_timer(now)) {
            party.ext.audible_until = Some(now + PLAYOUT_DELAY);
            self.end_playing(at, "end");
        }
        let limits = self.recordings.iter_mut();
        for silence in limits.filter_map(|one| one.ext.silence.as_mut()) {
            silence.on_timer(now);
        }
        self.end_recordings(at, "time", |one| {
            one.deadline().is_some_and(|end| end <= now)
        });
    }

    /// Plays `filler` to a party whose prompts have ended, and starts its digit timer and
    /// recording.
    pub(super) fn after_prompts(&mut self, at: usize, filler: Option<String>) {
        let party = &mut self.parties[at];
        let music = party.ext.music.take();
        if filler.is_none() || filler.as_deref() != party.playing.as_ref().map(Playback::name) {
            party.playing = filler.map(|name| {
                let music = music.filter(|one| one.name() == name);
                music.unwrap_or_else(|| Playback::new(self.numbers.next(), vec![name], true))
            });
        }
        let is_ready = party.is_media_ready();
        let is_suspended = party
            .speech()
            .is_some_and(|input| input.suspends_timeout() || party.sdp.holds);
        match &mut party.collecting {
            Some(collector) if is_suspended => collector.stop_timer(),
            Some(collector) if is_ready => collector.start_timer(self.now),
            _ => {}
        }
        self.start_recordings(at);
    }

    /// Starts the party's recordings that do not wait for its prompt.
    pub(super) fn start_recordings(&mut self, at: usize) {
        let party = &self.parties[at];
        // A dialled party gets another line at each answer.
        for recording in self.recordings.iter_mut() {
            if let Some(leg) = &mut recording.ext.leg
                && recording.party == party.number
                && std::mem::replace(&mut leg.line, party.line) != party.line
            {
                recording.take = None;
            }
        }

        let is_due = |recording: &&mut Recording| {
            let is_new = recording.began.is_none();
            let waits = is_new && party.is_prompted() && !recording.ext.has_prompts;
            let is_own = recording.party == party.number && party.is_media_ready();
            is_own && recording.take.is_none() && !waits
        };
        for recording in self.recordings.iter_mut().filter(is_due) {
            recording.take = Some(self.numbers.next());
            recording.began.get_or_insert(self.now);
            if let Some(silence) = &mut recording.ext.silence {
                silence.on_measured(0, self.now);
            }
        }
    }
}
