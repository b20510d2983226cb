//! Derives from the parties what the call's media engine must have, starts the next step towards
//! it, and applies each step's result to the parties.
//!
//! A *step* is one request to the engine, and only one runs at a time. After each event,
//! `next_step` picks the most urgent: recovery from a takeover or an engine failure, removals, SDP
//! that a party waits for, streams, additions such as prompts and bridges, and measurements of
//! silence. Nothing is queued, so a successor or a new engine needs no history.

use std::collections::BTreeSet;

use callring_app::{EndedBy, Leg, Reason, Reply, RequestId, TaskOutcome};

use super::filler;
use super::legs::Legs;
use super::open_streams::OpenStreams;
use super::party::Party;
use super::streams::NO_ENGINE;
use super::task_payloads::MEDIA_TASK;
use super::uploads::Uploads;
use crate::common::{is_due, is_ipv6_target, unavailable};
use crate::media::commands::{LineId, MediaProfile, MediaStep, StepOptions, StepResult};
use crate::media::ivr::{DIGIT_PAUSE, DIGIT_TONE_MS, Playback, Recording, SilencePoll};
use crate::media::line_session::{
    FinishedStep, Joins, LineSession, NextStep, StepPurpose, step_without_result,
};
use crate::media::profile::profile_of;
use crate::media::sdp::is_ipv6;

/// Connects the call's legs to its session on a media engine.
pub(super) struct MediaControl<'a> {
    pub(super) legs: Legs<'a>,
    pub(super) engine: &'a mut LineSession,
    pub(super) uploads: Uploads<'a>,
    pub(super) streams: &'a mut OpenStreams,
}

/// The line of a fork, and the SDP offer for its INVITE.
type ForkOffer = (LineId, String);

/// Returns the step that sends a playback's current digit, if that is due and is not a pause.
fn send_digit(line: LineId, digit: char, playback: &Playback) -> NextStep {
    if digit == DIGIT_PAUSE {
        return None;
    }

    let (number, _) = playback.due()?;
    let step = MediaStep::SendDigit(line, digit, DIGIT_TONE_MS);
    Some((step, StepPurpose::Play(line, number)))
}

impl MediaControl<'_> {
    /// Starts the next step, unless one is in progress.
    pub(super) fn reconcile(&mut self) {
        if !self.legs.settings.media || !self.engine.may_step() {
            return;
        }

        let joins = self.wanted_joins();
        if self.engine.pause_for_prompt(&joins, self.legs.now) {
            return;
        }

        let before = self.engine.actual.clone();
        let next = self.next_step(&joins);

        if matches!(next, Some((MediaStep::Record(_), _))) {
            self.uploads
                .on_file_starting(self.legs.recordings, self.legs.now);
        }

        let app = self.legs.settings.name;
        let options = self.options_of(&next);
        if let Some(task) = self.engine.start(app, next, before, &options) {
            self.legs.call.run_task(MEDIA_TASK, task);
        }
    }

    /// Returns the most urgent step towards what the parties need.
    fn next_step(&mut self, joins: &Joins) -> NextStep {
        let cleanup = self.next_recovery().or_else(|| {
            self.streams
                .next_removal(&mut self.legs, &self.engine.actual.lines)
        });
        if cleanup.is_some() {
            return cleanup;
        }

        // The parts of recordings are complete only if no file is about to be finished.
        let removal = self.next_removal(joins);
        if !matches!(removal, Some((MediaStep::Recorded(_), _))) {
            self.uploads.queue_parts(&mut self.legs);
        }

        removal
            .or_else(|| {
                self.legs
                    .parties
                    .indexes()
                    .find_map(|index| self.next_sdp_step(index))
            })
            .or_else(|| {
                self.streams
                    .next_update(&mut self.legs, &self.engine.actual.lines)
            })
            .or_else(|| self.next_addition(joins))
            .or_else(|| self.next_measurement())
    }

    /// Returns the options that accompany a step.
    fn options_of(&self, next: &NextStep) -> StepOptions {
        let party = |line| Some(&self.legs.parties[self.legs.parties.on_line(line)?]);

        let mut options = StepOptions::default();
        match next.as_ref().map(|(step, _)| step) {
            Some(&MediaStep::Offer(line, _)) => options.to_ipv6 = self.is_for_ipv6(line),
            Some(&MediaStep::Play(line, _)) => {
                let playback = party(line).and_then(Party::audible_playback);
                options.upcoming = playback.map(Playback::upcoming);
                let offset = playback.map_or(0, Playback::offset);
                options.offset_ms = offset.try_into().unwrap_or_default();

                let is_recorded = || {
                    self.legs
                        .recordings
                        .iter()
                        .any(|recording| recording.has_prompts_of(line))
                };
                options.is_recorded = playback.is_some_and(Playback::is_prompt) && is_recorded();
            }
            Some(MediaStep::Attend(_)) => {
                let playing = self.legs.parties.iter().filter_map(|party| {
                    let mut playbacks = party.playing.iter().chain(&party.replaced_music);
                    playbacks.find_map(|playback| playback.current(party.line, self.legs.now))
                });
                options.playing = playing.collect();
            }
            Some(&MediaStep::Silence(part)) => {
                let recording = self
                    .legs
                    .recordings
                    .iter()
                    .find(|recording| recording.part == Some(part));
                options.line = recording.and_then(|recording| Some(recording.leg?.line));
            }
            Some(&MediaStep::Stream(id, _)) => {
                options = (self.streams.options(&self.legs, id)).unwrap_or_default();
            }
            _ => {}
        }
        options
    }

    /// Returns whether the line's UA is reached over IPv6.
    fn is_for_ipv6(&self, line: LineId) -> bool {
        let parties = &*self.legs.parties;
        if let Some((index, fork)) = parties.find_fork(|fork| fork.line == line) {
            let flow = fork.binding.as_ref().map(|binding| &binding.flow);
            let target = parties[index]
                .dialing
                .as_ref()
                .map_or("", |dialing| &dialing.target);
            return is_ipv6_target(flow, target) == Some(true);
        }

        let leg = parties.on_line(line).and_then(|index| self.legs.leg(index));
        leg.map(Leg::dialog).is_some_and(|dialog| {
            let signalling = || is_ipv6_target(Some(&dialog.flow), "");
            is_ipv6(&dialog.session.remote).or_else(signalling) == Some(true)
        })
    }

    /// Returns the lines of the parties that have a leg, and of all forks.
    fn wanted_lines(&self) -> BTreeSet<LineId> {
        let parties = &self.legs.parties;
        let of_legs = parties
            .iter()
            .filter(|party| party.leg.is_some())
            .map(|party| party.line);
        let of_forks = parties.iter().flat_map(Party::forks).map(|fork| fork.line);
        of_legs.chain(of_forks).collect()
    }

    /// Returns the pairs of lines to bridge. A party with a prompt or a bot is not bridged.
    fn wanted_joins(&self) -> Joins {
        let mut joins = Joins::new();
        let mut taken = BTreeSet::new();
        let parties = &*self.legs.parties;
        let lines = &self.engine.actual.lines;
        let is_free = |party: &Party| {
            let has_audio =
                party.is_up() || party.has_early_media() || party.early_answer.is_some();
            let is_busy = party.is_line_occupied() || party.two_way_stream().is_some();
            has_audio && !is_busy && lines.contains(&party.line)
        };

        for (index, party) in parties.iter().enumerate() {
            if let Some(other) = parties.partner_of(index).map(|index| &parties[index])
                && other.partner.is_none_or(|partner| partner == party.number)
                && is_free(party)
                && is_free(other)
                && taken.insert(party.line)
                && taken.insert(other.line)
            {
                joins.insert((party.line.min(other.line), party.line.max(other.line)));
            }
        }

        joins
    }

    /// Returns the recovery step that comes first after a takeover or an engine failure.
    fn next_recovery(&mut self) -> NextStep {
        if std::mem::take(&mut self.engine.needs_attend) {
            return step_without_result(MediaStep::Attend(self.legs.events.inbox.last_digit()));
        }

        if !std::mem::take(&mut self.engine.needs_move) || self.wanted_lines().is_empty() {
            return None;
        }

        let sessions = self
            .legs
            .parties
            .iter()
            .enumerate()
            .filter_map(|(index, party)| {
                let sdp = String::from_utf8_lossy(&self.legs.session(index)?.remote).into_owned();
                let is_established =
                    party.is_up() && self.engine.actual.lines.contains(&party.line);
                (is_established && !sdp.is_empty()).then_some((party.line, sdp))
            });
        Some((MediaStep::Move(sessions.collect()), StepPurpose::Move))
    }

    /// Returns the next step that removes something that is not needed.
    fn next_removal(&mut self, joins: &Joins) -> NextStep {
        let lines = self.wanted_lines();
        let actual = &mut self.engine.actual;

        // Digits do not replace a prompt on the engine, so it has to be stopped for them.
        let sends_digit =
            |party: &Party| party.playing.as_ref().and_then(Playback::digit).is_some();
        let quiet_lines = self
            .legs
            .parties
            .iter()
            .filter(|party| !party.is_line_occupied() || sends_digit(party))
            .map(|party| party.line);
        let keeps_file = self.uploads.is_file_current(self.legs.recordings);

        actual.remove_unwanted(keeps_file, joins, &lines, quiet_lines)
    }

    /// Returns the step that produces the SDP a party waits for, or gives the engine the party's
    /// answer.
    fn next_sdp_step(&mut self, index: usize) -> NextStep {
        let request = self.legs.open_offer(index);
        let leg = self.legs.leg(index);
        let early_invite = self.legs.awaits_early_media(index);
        let party = &mut self.legs.parties[index];

        let line = party.line;
        let lines = &mut self.engine.actual.lines;

        // The UA has answered an offer, and the engine does not have that answer yet.
        if let Some(answer) = party.sdp.answer.take()
            && lines.contains(&line)
        {
            return Some((MediaStep::Accept(line, answer), StepPurpose::Accept(line)));
        }

        let offer = || {
            let profile = match (party.profile, leg) {
                (MediaProfile::Rtp, Some(leg)) => profile_of(leg.dialog()),
                (dialled, _) => dialled,
            };
            MediaStep::Offer(line, profile)
        };

        // The UA's request waits for an answer, or for an offer if it has no SDP.
        if let (Some(request), Some(id)) = (request, party.sdp.request) {
            lines.insert(line);
            let step = match request.sdp() {
                [] => offer(),
                sdp => MediaStep::Answer(line, String::from_utf8_lossy(sdp).into_owned()),
            };
            return Some((step, StepPurpose::Request(line, id)));
        }

        // The unanswered caller needs an answer for a 183 with early media.
        if let Some((id, invite)) = early_invite
            && lines.insert(line)
        {
            let offer = String::from_utf8_lossy(invite.sdp()).into_owned();
            return Some((
                MediaStep::Answer(line, offer),
                StepPurpose::Request(line, id),
            ));
        }

        // The party was ringing while the call moved to another engine.
        if party.is_up() && lines.insert(line) {
            return Some((offer(), StepPurpose::Reoffer(line)));
        }

        // A fork waits for the offer of its INVITE.
        let fork = party.forks().find(|fork| fork.leg.is_none())?;
        lines.insert(fork.line);
        let offer = MediaStep::Offer(fork.line, fork.profile);
        Some((offer, StepPurpose::ForkOffer(fork.line)))
    }

    /// Returns the next step that adds something needed on the existing lines.
    fn next_addition(&mut self, joins: &Joins) -> NextStep {
        let actual = &mut self.engine.actual;
        let recordings = &*self.legs.recordings;
        // A recording that includes prompts must start before them.
        if recordings.iter().any(|recording| recording.has_prompts)
            && let Some(step) = actual.record(recordings)
        {
            return Some(step);
        }

        let step = self.legs.parties.iter().find_map(|party| {
            let line = party.line;
            let is_early = party.early_answer.is_some() && actual.lines.contains(&line);
            if !party.is_up() && !is_early {
                return None;
            }

            if let Some(step) = actual.hide_digits(line, party.hides_digits()) {
                return Some(step);
            }

            let is_audible = is_early || (party.is_media_ready() && !party.sdp.has_put_on_hold);
            if !is_audible {
                return None;
            }
            let playback = party.audible_playback()?;
            match playback.digit() {
                Some(digit) => send_digit(line, digit, playback),
                None => actual.play(line, playback),
            }
        });

        step.or_else(|| actual.record(recordings))
            .or_else(|| actual.join(joins))
    }

    /// Returns the step that measures a recording's silence, if that is due.
    fn next_measurement(&mut self) -> NextStep {
        self.legs.recordings.iter_mut().find_map(|recording| {
            let part = recording.running_part()?;
            recording.silence_in(SilencePoll::Due)?.poll = SilencePoll::Running;
            step_without_result(MediaStep::Silence(part))
        })
    }

    /// Applies the result of a step to the recording whose silence it has measured, if any.
    fn on_measured(&mut self, result: &StepResult) {
        let now = self.legs.now;
        let mut silent = None;
        for recording in self.legs.recordings.iter_mut() {
            let name = recording.name.clone();
            match (recording.silence_in(SilencePoll::Running), result) {
                (None, _) => {}
                (Some(silence), &StepResult::Silent(ms)) => {
                    silent = silence.on_measured(ms.into(), now).then_some(name);
                }
                // After the loss of the engine the measurement is repeated. Any other failure drops
                // the limit.
                (Some(silence), StepResult::Lost) => silence.poll = SilencePoll::Due,
                _ => recording.silence = None,
            }
        }

        if let Some(name) = silent {
            self.legs
                .ivr()
                .end_any_recordings("silence", |recording| recording.name == name);
        }
    }

    /// Handles the end of a step. Returns the offer for a fork, if the step created one.
    pub(super) fn on_response(&mut self, outcome: TaskOutcome) -> Option<ForkOffer> {
        let FinishedStep {
            purpose,
            result,
            report,
            before: previous_state,
        } = self.engine.finish(outcome)?;

        if let StepResult::Refused(reason) = &result {
            let message = "a media operation failed";
            match purpose {
                StepPurpose::Play(..) | StepPurpose::Record => {
                    self.legs.log_warning(reason, message);
                }
                _ => self.legs.warn(reason, message),
            }
        }

        self.on_measured(&result);
        let has_lines = !self.wanted_lines().is_empty();
        let uploads = &mut *self.uploads.outbox;
        self.streams
            .on_result(&mut self.legs, uploads, &result, report, has_lines);

        match (purpose, result) {
            (StepPurpose::Move, StepResult::Moved(offers)) => self.on_moved(offers),
            (StepPurpose::Move, StepResult::Nothing) => self.engine.on_stayed(self.legs.now),
            (StepPurpose::Move, _) => self.on_no_engine(),
            (purpose, StepResult::Lost) => {
                // What a failed engine has recorded is still uploaded.
                let is_stopping = matches!(purpose, StepPurpose::FinishFile(..));
                let has_part = !self.uploads.open.all.is_empty() && !is_stopping;
                self.engine.undo(previous_state, has_part || has_lines);
                // The engine may turn out to be alive, so keep the answer.
                if let StepPurpose::Accept(line) = purpose {
                    let index = self.legs.parties.on_line(line)?;
                    self.legs
                        .on_sdp_answer(index, &self.legs.session(index)?.remote);
                }
            }
            (StepPurpose::Play(line, number), StepResult::Nothing) => {
                // The prompt is still loading, and the line is unchanged.
                self.engine.actual = previous_state;
                let index = self.legs.parties.on_line(line)?;
                self.legs.ivr().on_prompt_loading(index, number);
            }
            (purpose, result) => return self.on_step_done(purpose, result),
        }
        None
    }

    /// Handles the engine's answer or offer for a party's request.
    fn on_described(&mut self, index: usize, id: RequestId, result: StepResult) {
        let legs = &mut self.legs;
        let party = &legs.parties[index];
        let is_awaited = party.sdp.request == Some(id);
        let is_early = party.is_ringing();

        match (is_awaited, result) {
            (true, StepResult::Described(sdp)) => legs.respond_with_sdp(index, sdp),
            (true, _) => {
                let outcome = Reason::MediaFailed.by(EndedBy::Callring);
                legs.call.explain_failure(488, outcome);
                legs.reply_to_offer(index, Reply::new(488));
            }
            (false, StepResult::Described(sdp)) if is_early => {
                legs.start_early_media(index, id, sdp);
            }
            (false, _) if is_early => legs.ring(),
            (false, _) => {}
        }
    }

    /// Applies the result of a step that the engine has executed or refused.
    fn on_step_done(&mut self, purpose: StepPurpose, result: StepResult) -> Option<ForkOffer> {
        let legs = &mut self.legs;
        match (purpose, result) {
            (StepPurpose::Request(line, id), result) => {
                let index = legs.parties.on_line(line)?;
                self.on_described(index, id, result);
            }
            (StepPurpose::ForkOffer(line), StepResult::Described(sdp)) => return Some((line, sdp)),
            (StepPurpose::ForkOffer(line), _) => legs.on_fork_failed(line, Some(503)),
            (StepPurpose::Reoffer(line), StepResult::Described(sdp)) => {
                let index = legs.parties.on_line(line)?;
                legs.parties[index].sdp.reoffer(sdp);
            }
            (StepPurpose::Reoffer(line) | StepPurpose::Accept(line), StepResult::Refused(_)) => {
                let index = legs.parties.on_line(line)?;
                if legs.parties[index].is_up() {
                    legs.hang_up(index);
                }
            }
            (StepPurpose::Play(line, number), result) => {
                let index = legs.parties.on_line(line)?;
                let length = match &result {
                    StepResult::Plays(ms) => {
                        self.engine.prompted_at = legs.now;
                        Ok((*ms).into())
                    }
                    StepResult::Refused(reason) => Err(&**reason),
                    _ => Err("the media step has an unexpected result"),
                };
                legs.ivr().on_prompt_started(index, number, length);
            }
            (StepPurpose::Record, StepResult::Refused(_)) => {
                self.uploads.on_file_refused();
                let is_due = |recording: &Recording| recording.running_part().is_some();
                legs.ivr().end_any_recordings("failed", is_due);
            }
            (StepPurpose::FinishFile(..), StepResult::Recorded(place)) => {
                self.uploads.on_file_finished(legs, place);
            }
            _ => {}
        }
        None
    }

    /// Handles a move to another engine, which has made a new offer for each line.
    fn on_moved(&mut self, offers: Vec<(LineId, String)>) {
        let lines = offers.iter().map(|(line, _)| *line);
        self.engine.on_moved(lines.collect());
        for (line, offer) in offers {
            if let Some(index) = self.legs.parties.on_line(line) {
                self.legs.parties[index].sdp.reoffer(offer);
            }
        }

        self.streams.invalidate();
        self.legs.ivr().restart();
    }

    /// Handles the absence of any engine. Established legs wait, and pending offers and dials fail.
    fn on_no_engine(&mut self) {
        let legs = &mut self.legs;
        self.engine.on_no_engine(legs.now);
        let outcome = Reason::MediaFailed.by(EndedBy::Callring);
        legs.call.explain_failure(503, outcome);

        for index in legs.parties.indexes() {
            legs.reply_to_offer(index, unavailable());
            let unsent: Vec<LineId> = legs.parties[index]
                .forks()
                .filter(|fork| fork.leg.is_none())
                .map(|fork| fork.line)
                .collect();
            for line in unsent {
                legs.on_fork_failed(line, Some(503));
            }
            if legs.parties[index].is_leaving {
                legs.hang_up(index);
            }
        }
    }

    /// Starts whatever was waiting for a prompt to end.
    pub(super) fn reconcile_prompts(&mut self) {
        for index in self.legs.parties.indexes() {
            self.reconcile_prompts_of(index);
        }
    }

    fn reconcile_prompts_of(&mut self, index: usize) {
        let legs = &mut self.legs;
        let party = &legs.parties[index];
        if !legs.settings.media && party.is_media_ready() && party.is_prompted() {
            legs.warn(NO_ENGINE, "cannot play a prompt");
            legs.ivr().fail_playing(index, NO_ENGINE);
        }

        // A joined party stays on hold only while its partner gets a prompt.
        if legs.parties[index].is_up()
            && let Some(partner) = legs.parties.partner_of(index)
            && !legs.parties[partner].is_prompted()
        {
            legs.parties[index].is_held = false;
        }

        let party = &mut legs.parties[index];
        let is_audible = party.is_media_ready() && !party.sdp.has_put_on_hold;
        if is_audible && let Some(playing) = &mut party.playing {
            playing.start_pause(legs.now);
        }

        // A hang-up waits for the prompt, unless the UA is on hold and would never receive it.
        is_due(&mut party.audible_until, legs.now);
        let awaits_playout = party.is_leaving && party.audible_until.is_some();
        let awaits_prompt = party.is_prompted() && !(party.is_leaving && party.sdp.has_put_on_hold);
        if awaits_playout || awaits_prompt {
            party.silence_at = None;
            legs.ivr().start_recordings(index);
            return;
        }

        if party.is_leaving {
            legs.hang_up(index);
        }
        let filler = filler::select(legs, index);
        legs.ivr().after_prompts(index, filler);
    }
}
