//! Executes the IVR commands `play`, `collect`, `record` and `stop`, and queues their events.
//! Whether a queued digit is collected is decided here, when it reaches the front of the inbox.
//!
//! Nothing here sends to the media engine. The commands only change the party's playback, digit
//! collector and recordings, from which `media_control` derives the steps for the engine. A
//! `collect` or a recording that follows a prompt starts when the prompt has ended. The application
//! then gets the event of the `collect` or the recording, and no `played`.

use super::arguments::DIGITS_MAX;
use super::commands::{Activity, Collect, Record};
use super::events::{AppEvent, PromptFailure, StoredEvent};
use super::inbox::{Inbox, InboxEntry};
use super::party::{Counter, Parties, PartyId};
use super::speech_input::{Progress, SpeechInput};
use crate::common::{Ms, clear_if_due};
use crate::media::commands::{LegAudio, RECORDING_MAX_MS, RINGING};
use crate::media::ivr::{DigitCollector, Playback, Recording, SilenceLimit, TranscriptionOptions};

const FIRST_DIGIT_TIMEOUT: Ms = 10_000;
const INTER_DIGIT_TIMEOUT: Ms = 5_000;
/// How long digits stay hidden after a secret `collect`. A UA retransmits the end of a digit (RFC
/// 4733 2.5.1.4), and another secret may follow at once.
const HIDDEN_AFTER: Ms = 1_000;
/// An endpoint discards its jitter buffer at a BYE, so a BYE waits this long after a prompt.
const PLAYOUT_DELAY: Ms = 100;
/// The size limit for the cause of a prompt's failure.
const ERROR_MAX: usize = 300;
/// The `why` of a `collect` or a recording whose time has expired.
const TIMED_OUT: &str = "time";

/// Changes the desired prompts, digit collectors and recordings. It sends nothing.
pub(super) struct Ivr<'a> {
    pub(super) parties: &'a mut Parties,
    pub(super) inbox: &'a mut Inbox,
    pub(super) recordings: &'a mut Vec<Recording>,
    pub(super) numbers: &'a mut Counter,
    pub(super) now: Ms,
}

impl Ivr<'_> {
    pub(super) fn play(&mut self, party_id: PartyId, prompts: Vec<String>) {
        let party = &mut self.parties[party_id];
        let playback = Playback::of_prompts(self.numbers.next(), prompts);
        let replaced = party.playing.replace(playback);
        if let Some(music) = replaced.filter(|playback| !playback.is_prompt()) {
            party.replaced_music = Some(music);
        }

        party.prompt_delays_join = false;
        if let Some(collector) = &mut party.collecting {
            collector.stop_timer();
        }
        for recording in self.recordings.iter_mut() {
            recording.precedes_prompt |=
                recording.party == party.number && recording.began_at.is_none();
        }
    }

    /// Ends the playback. It queues `played`, unless the prompt led into a collect, recording or
    /// hang-up.
    pub(super) fn end_playing(&mut self, party_id: PartyId, reason: &str) {
        let party = &mut self.parties[party_id];
        let Some(mut playing) = party.playing.take().filter(Playback::is_prompt) else {
            return;
        };
        if let Some(last_prompts) = &mut party.last_prompts {
            last_prompts.ended_at = Some(self.now);
        }

        let follows_prompt = |recording: &Recording| {
            recording.party == party.number
                && recording.began_at.is_none()
                && !recording.has_prompts
                && !recording.precedes_prompt
        };
        let leads_into_command = party.collecting.is_some()
            || party.is_hangup_pending
            || self.recordings.iter().any(follows_prompt);
        if !leads_into_command {
            let (name, ms) = playing.interrupt(self.now);
            let event = party.event_with_failure(&AppEvent::Played { name, ms, reason });
            self.inbox.push(InboxEntry::Event(event));
        }
    }

    /// Handles the result of the step that starts a prompt of the playback `number`. `length` is
    /// the prompt's duration, or the reason why it cannot be played.
    pub(super) fn on_prompt_started(
        &mut self,
        party_id: PartyId,
        number: u32,
        length: Result<Ms, &str>,
    ) {
        let party = &mut self.parties[party_id];
        // The step may have started the hold music, or the prompt that interrupts it.
        if let Some(music) = &mut party.replaced_music {
            music.on_started(number, length.ok(), self.now);
            if music.number != number && length.is_ok() {
                music.interrupt(self.now);
            }
        }

        // A caller whose music cannot be played would take the silence for a lost call.
        let is_filler = |playing: &Playback| playing.number == number && !playing.is_prompt();
        if length.is_err()
            && party.playing.as_ref().is_some_and(is_filler)
            && let Some(entry) = &mut party.queue
        {
            entry.music = Some(RINGING.to_owned());
        }

        if let Some(playing) = &mut party.playing
            && playing.on_started(number, length.ok(), self.now)
            && let Err(reason) = length
        {
            self.fail_playing(party_id, reason);
        }
    }

    /// Handles a prompt of the playback with this number that has not started, because it is slow
    /// to load.
    pub(super) fn on_prompt_loading(&mut self, party_id: PartyId, number: u32) {
        let party = &mut self.parties[party_id];
        match &mut party.replaced_music {
            Some(music) if music.number == number => {
                music.on_started(number, Some(0), self.now);
            }
            _ => party.loading_playback = Some(number),
        }
    }

    /// Ends a playback whose current prompt cannot be played. The cause is reported in `played`, or
    /// in the event that ends what the prompt led into.
    pub(super) fn fail_playing(&mut self, party_id: PartyId, error: &str) {
        let party = &mut self.parties[party_id];
        party.prompt_failure = party.playing.as_ref().map(|playing| PromptFailure {
            name: playing.name().to_owned(),
            error: error[..error.floor_char_boundary(ERROR_MAX)].to_owned(),
        });
        self.end_playing(party_id, "failed");
    }

    pub(super) fn collect(&mut self, party_id: PartyId, collect: &Collect) {
        self.parties[party_id].end_speech(self.now);

        // When a single digit is collected, # is an ordinary choice.
        let end = if collect.max == Some(1) { "" } else { "#" };
        self.parties[party_id].collecting = Some(DigitCollector {
            max_digits: collect.max.unwrap_or(DIGITS_MAX),
            end_digits: collect.end.as_deref().unwrap_or(end).to_owned(),
            first_digit_timeout: collect.first_s.map_or(FIRST_DIGIT_TIMEOUT, |span| span.0),
            inter_digit_timeout: collect.next_s.map_or(INTER_DIGIT_TIMEOUT, |span| span.0),
            is_secret: collect.secret,
            ..DigitCollector::default()
        });
    }

    /// Handles a DTMF digit as it arrives. `event` is delivered if no `collect` consumes the digit.
    /// Returns false if the queue is full.
    pub(super) fn on_digit(
        &mut self,
        party_id: PartyId,
        digit: char,
        event: Option<StoredEvent>,
    ) -> bool {
        let party = &mut self.parties[party_id];
        let number = party.number;
        let ends = |recording: &Recording| {
            recording.party == number && recording.end_digits.contains(digit)
        };
        if self.recordings.iter().any(ends) {
            party.playing = None;
            self.end_recordings_with_digit(party_id, "key", Some(digit), ends);
            return true;
        }

        if party.collects(digit) {
            party.stop_prompt();
        }
        self.inbox.try_push(InboxEntry::Digit(number, digit, event))
    }

    /// Processes the entry at the front of the queue. Returns the event to deliver, if any.
    pub(super) fn take_event(&mut self, entry: InboxEntry) -> Option<StoredEvent> {
        match entry {
            InboxEntry::Event(event) => Some(event),
            InboxEntry::Digit(number, digit, event) => {
                let party_id = self.parties.by_number(number)?;
                let party = &mut self.parties[party_id];
                if !party.collects(digit) {
                    // A `collect` that does not take the digit still hides it from the application.
                    return event.filter(|_| party.collecting.is_none());
                }

                party.stop_prompt();
                let reason = party.collecting.as_mut()?.push(digit)?;
                self.finish_collect(party_id, reason)
            }
            InboxEntry::CollectEnded(number) => {
                let party_id = self.parties.by_number(number)?;
                // The entry is stale if a digit or a new `collect` ahead of it has restarted the
                // timeout.
                let party = &self.parties[party_id];
                let has_result = party
                    .active_speech_input()
                    .is_some_and(SpeechInput::is_finished);
                let has_ended = has_result || party.collecting.as_ref()?.has_timed_out;
                if !has_ended {
                    return None;
                }
                self.finish_collect(party_id, TIMED_OUT)
            }
            InboxEntry::Timer(name) => Some(AppEvent::Timer { name: &name }.to_stored()),
            InboxEntry::PartyEnded(number) => self.parties.remove(number, self.now),
        }
    }

    /// Ends the party's `collect`, and returns its `digits` or `speech` event.
    fn finish_collect(&mut self, party_id: PartyId, reason: &str) -> Option<StoredEvent> {
        let party = &mut self.parties[party_id];
        let collector = party.collecting.take()?;
        party.digits_hidden_until = collector.is_secret.then_some(self.now + HIDDEN_AFTER);
        party.last_prompts = None;

        let digits = &collector.digits;
        let speech = party.end_speech(self.now);
        // Speech decides the event only if no digit was collected and none has ended the `collect`.
        let progress = match &speech {
            Some(input) if digits.is_empty() && reason == TIMED_OUT => Some(&input.progress),
            _ => None,
        };
        let event = match progress {
            Some(Progress::Recognised(result)) if !result.text.is_empty() => AppEvent::Speech {
                text: &result.text,
                confidence: result.confidence.as_ref(),
            },
            Some(Progress::Failed(error) | Progress::Unavailable(error)) => AppEvent::Digits {
                digits,
                reason: "failed",
                error: Some(error),
            },
            _ => AppEvent::Digits {
                digits,
                reason,
                error: None,
            },
        };
        Some(party.event_with_failure(&event))
    }

    /// Adds a recording, in place of one with the same name. A new recording of the whole call also
    /// replaces an earlier one, because only one can run.
    pub(super) fn record(&mut self, party_id: PartyId, record: Record) {
        let leg = record.is_of_leg().then_some(LegAudio {
            line: self.parties[party_id].line,
            is_stereo: record.channels == Some(2),
        });
        let name = record.name().to_owned();
        let is_replaced = |existing: &Recording| {
            let are_of_whole_call = existing.leg.is_none() && leg.is_none();
            existing.name == name || are_of_whole_call
        };
        self.end_any_recordings("stopped", is_replaced);

        let recording = Recording {
            name,
            party: self.parties[party_id].number,
            leg,
            has_prompts: record.prompts,
            transcription: record.transcribe.then(|| TranscriptionOptions {
                language: record.language.map(|tag| tag.0),
            }),
            end_digits: record.end.unwrap_or_default(),
            max_length: record
                .max_s
                .map_or(RECORDING_MAX_MS, |span| span.0.min(RECORDING_MAX_MS)),
            silence: record.silence_s.map(|limit| SilenceLimit::new(limit.0)),
            ..Recording::default()
        };

        // Keep the recording of the whole call first, which is the order after the state is
        // decoded.
        let position = if leg.is_some() {
            self.recordings.len()
        } else {
            0
        };
        self.recordings.insert(position, recording);
    }

    /// Ends the recordings that match, whichever party they belong to.
    pub(super) fn end_any_recordings(
        &mut self,
        reason: &str,
        matches: impl Fn(&Recording) -> bool,
    ) {
        for party_id in self.parties.ids() {
            self.end_recordings(party_id, reason, &matches);
        }
    }

    /// Ends the recordings of this party that match.
    pub(super) fn end_recordings(
        &mut self,
        party_id: PartyId,
        reason: &str,
        matches: impl Fn(&Recording) -> bool,
    ) {
        self.end_recordings_with_digit(party_id, reason, None, matches);
    }

    /// Like [`Self::end_recordings`], with the digit that has ended them.
    fn end_recordings_with_digit(
        &mut self,
        party_id: PartyId,
        reason: &str,
        digit: Option<char>,
        matches: impl Fn(&Recording) -> bool,
    ) {
        let party = &mut self.parties[party_id];
        let number = party.number;
        let ends = |recording: &mut Recording| recording.party == number && matches(recording);

        for ended in self.recordings.extract_if(.., ends) {
            let ms = ended
                .began_at
                .map_or(0, |began_at| self.now.saturating_sub(began_at));
            let name = &ended.name;
            let event = party.event_with_failure(&AppEvent::Recorded {
                name,
                ms,
                reason,
                digit,
            });
            self.inbox.push(InboxEntry::Event(event));
        }
    }

    /// Stops one activity of the party, or all of them.
    pub(super) fn stop(&mut self, party_id: PartyId, selected: Option<Activity>) {
        let stops = |activity| selected.is_none_or(|selected| selected == activity);

        if stops(Activity::Play) {
            // A leg that is on hold in a room must not get the room's audio.
            self.parties[party_id].is_held &= self.parties[party_id].room().is_some();
            self.end_playing(party_id, "stopped");
        }
        if stops(Activity::Collect) {
            self.parties[party_id].collecting = None;
            self.parties[party_id].end_speech(self.now);
        }
        if stops(Activity::Record) {
            self.end_recordings(party_id, "stopped", |_| true);
        }
    }

    /// Restarts prompts, digit timers, speech input and recordings after a move to another engine.
    pub(super) fn restart(&mut self) {
        for party in self.parties.iter_mut() {
            for playing in party.playing.iter_mut().chain(&mut party.replaced_music) {
                playing.interrupt(self.now);
            }
            if let Some(collector) = &mut party.collecting {
                collector.stop_timer();
            }
            party.renew_listener(self.numbers);
            party.renew_detector(self.numbers);
        }

        for recording in self.recordings.iter_mut() {
            recording.part = None;
        }
    }

    /// Acts on the expired deadlines of the party's prompts, `collect` and recordings.
    pub(super) fn on_timer(&mut self, party_id: PartyId) {
        let party = &mut self.parties[party_id];
        let now = self.now;
        clear_if_due(&mut party.digits_hidden_until, now);
        clear_if_due(&mut party.digit_repeats_until, now);

        party
            .speech_listener
            .take_if(|listener| clear_if_due(&mut listener.idle_until, now));
        if let Some(collector) = &mut party.collecting
            && collector.on_timer(now)
        {
            self.inbox.push(InboxEntry::CollectEnded(party.number));
        }

        if let Some(music) = &mut party.replaced_music {
            music.on_timer(now);
        }
        if let Some(playing) = &mut party.playing
            && playing.on_timer(now)
        {
            party.audible_until = Some(now + PLAYOUT_DELAY);
            self.end_playing(party_id, "end");
        }

        for recording in self.recordings.iter_mut() {
            if let Some(silence) = &mut recording.silence {
                silence.on_timer(now);
            }
        }
        self.end_recordings(party_id, TIMED_OUT, |recording| {
            recording.deadline().is_some_and(|end| end <= now)
        });
    }

    /// Plays `filler` to a party whose prompts have ended, and starts its digit timer and
    /// recording.
    pub(super) fn after_prompts(&mut self, party_id: PartyId, filler: Option<String>) {
        let party = &mut self.parties[party_id];
        let interrupted_music = party.replaced_music.take();
        let current = party.playing.as_ref().map(Playback::name);
        match filler {
            None => party.playing = None,
            Some(name) if current == Some(name.as_str()) => {}
            Some(name) => {
                // Music that a prompt has interrupted resumes at its position.
                let resumed = interrupted_music.filter(|music| music.name() == name);
                let new_filler = || Playback::of_filler(self.numbers.next(), name);
                party.playing = Some(resumed.unwrap_or_else(new_filler));
            }
        }

        let is_ready = party.is_media_ready();
        let is_suspended = party
            .active_speech_input()
            .is_some_and(|input| input.suspends_timeout() || party.sdp.has_put_on_hold);
        match &mut party.collecting {
            Some(collector) if is_suspended => collector.stop_timer(),
            Some(collector) if is_ready => collector.start_timer(self.now),
            _ => {}
        }

        self.start_recordings(party_id);
    }

    /// Starts the party's recordings that do not wait for its prompt.
    pub(super) fn start_recordings(&mut self, party_id: PartyId) {
        let party = &self.parties[party_id];
        // A dialled party gets another line on the media engine each time it answers. Its
        // recordings then move to that line, and start a new part.
        for recording in self.recordings.iter_mut() {
            if let Some(leg) = &mut recording.leg
                && recording.party == party.number
                && leg.line != party.line
            {
                leg.line = party.line;
                recording.part = None;
            }
        }

        let needs_part = |recording: &&mut Recording| {
            let is_new = recording.began_at.is_none();
            let waits = is_new && party.has_prompt() && !recording.has_prompts;
            let is_own = recording.party == party.number && party.is_media_ready();
            is_own && recording.part.is_none() && !waits
        };
        for recording in self.recordings.iter_mut().filter(needs_part) {
            recording.part = Some(self.numbers.next());
            recording.began_at.get_or_insert(self.now);
            if let Some(silence) = &mut recording.silence {
                silence.on_measured(0, self.now);
            }
        }
    }
}
