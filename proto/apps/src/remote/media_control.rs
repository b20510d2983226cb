//! Derives from the parties what the call's media engine must have, starts the next step towards
//! it, and applies each step's result to the parties.

use std::collections::BTreeSet;

use callring_app::{EndedBy, Leg, Reason, Reply, RequestId, TaskOutcome};

use super::filler;
use super::legs::Legs;
use super::open_streams::OpenStreams;
use super::party::Party;
use super::task_payloads::MEDIA_TASK;
use super::uploads::Uploads;
use crate::common::{is_due, is_ipv6_target, unavailable};
use crate::media::commands::{LineId, MediaProfile, MediaStep, StepOptions, StepResult};
use crate::media::ivr::{DIGIT_PAUSE, DIGIT_TONE_MS, Playback, Recording, SilencePoll};
use crate::media::line_session::{FinishedStep, Joins, LineSession, NextStep, StepPurpose, upkeep};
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
    let (number, _) = playback.due().filter(|_| digit != DIGIT_PAUSE)?;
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
        let next = self
            .next_recovery()
            .or_else(|| (self.streams).next_removal(&mut self.legs, &self.engine.actual.lines));
        let next = next.or_else(|| {
            let removal = self.next_removal(&joins);
            if !matches!(removal, Some((MediaStep::Recorded(_), _))) {
                self.uploads.queue_parts(&mut self.legs);
            }
            removal
        });
        let next = next
            .or_else(|| (self.legs.parties.indexes()).find_map(|at| self.next_sdp_step(at)))
            .or_else(|| {
                self.streams
                    .next_update(&mut self.legs, &self.engine.actual.lines)
            })
            .or_else(|| self.next_addition(&joins))
            .or_else(|| self.next_measurement());
        if matches!(next, Some((MediaStep::Record(_), _))) {
            self.uploads
                .on_file_starting(self.legs.recordings, self.legs.now);
        }
        let (app, options) = (self.legs.settings.name, self.options_of(&next));
        if let Some(task) = self.engine.start(app, next, before, &options) {
            self.legs.call.run_task(MEDIA_TASK, task);
        }
    }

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
                let mut recordings = self.legs.recordings.iter();
                options.is_recorded = playback.is_some_and(Playback::is_prompt)
                    && recordings.any(|recording| recording.has_prompts_of(line));
            }
            Some(MediaStep::Attend(_)) => {
                let playing = self.legs.parties.iter().filter_map(|party| {
                    let mut playbacks = party.playing.iter().chain(&party.ext.music);
                    playbacks.find_map(|playback| playback.current(party.line, self.legs.now))
                });
                options.playing = playing.collect();
            }
            Some(&MediaStep::Silence(take)) => {
                let mut recordings = self.legs.recordings.iter();
                let recording = recordings.find(|one| one.take == Some(take));
                options.line = recording.and_then(|one| Some(one.ext.leg?.line));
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
        if let Some((at, fork)) = parties.find_fork(|fork| fork.line == line) {
            let way = fork.binding.as_ref().map(|one| &one.flow);
            let target = parties[at].dialing.as_ref().map_or("", |one| &one.target);
            return is_ipv6_target(way, target) == Some(true);
        }
        let leg = parties.on_line(line).and_then(|at| self.legs.leg(at));
        leg.map(Leg::dialog).is_some_and(|dialog| {
            let signalling = || is_ipv6_target(Some(&dialog.flow), "");
            is_ipv6(&dialog.session.remote).or_else(signalling) == Some(true)
        })
    }

    fn wanted_lines(&self) -> BTreeSet<LineId> {
        let present = self.legs.parties.iter().filter(|one| one.leg.is_some());
        let forks = self.legs.parties.iter().flat_map(Party::forks);
        let ringing = forks.map(|fork| fork.line);
        present.map(|one| one.line).chain(ringing).collect()
    }

    /// Returns the pairs of lines to bridge. A party with a prompt or a bot is not bridged.
    fn wanted_joins(&self) -> Joins {
        let (mut joins, mut taken) = (Joins::new(), BTreeSet::new());
        let (parties, lines) = (&*self.legs.parties, &self.engine.actual.lines);
        let is_free = |one: &Party| {
            let has_audio = one.is_up() || one.has_early_media() || one.ext.early_answer.is_some();
            let is_busy = one.is_line_occupied() || one.two_way_stream().is_some();
            has_audio && !is_busy && lines.contains(&one.line)
        };
        for (at, one) in parties.iter().enumerate() {
            if let Some(other) = parties.partner_of(at).map(|at| &parties[at])
                && other.partner.is_none_or(|partner| partner == one.number)
                && is_free(one)
                && is_free(other)
                && taken.insert(one.line)
                && taken.insert(other.line)
            {
                joins.insert((one.line.min(other.line), one.line.max(other.line)));
            }
        }
        joins
    }

    /// Returns the recovery step that comes first after a takeover or an engine failure.
    fn next_recovery(&mut self) -> NextStep {
        if std::mem::take(&mut self.engine.is_unattended) {
            return upkeep(MediaStep::Attend(self.legs.events.inbox.last_digit()));
        }
        if !std::mem::take(&mut self.engine.is_lost) || self.wanted_lines().is_empty() {
            return None;
        }
        let parties = self.legs.parties.iter().enumerate();
        let sessions = parties.filter_map(|(at, party)| {
            let sdp = String::from_utf8_lossy(&self.legs.session(at)?.remote).into_owned();
            let is_established = party.is_up() && self.engine.actual.lines.contains(&party.line);
            (is_established && !sdp.is_empty()).then_some((party.line, sdp))
        });
        Some((MediaStep::Move(sessions.collect()), StepPurpose::Move))
    }

    /// Returns the next step that removes something that is not needed.
    fn next_removal(&mut self, joins: &Joins) -> NextStep {
        let (lines, actual) = (self.wanted_lines(), &mut self.engine.actual);
        // Digits do not replace a prompt on the engine, so it has to be stopped for them.
        let sends_digit = |one: &Party| one.playing.iter().any(|one| one.digit().is_some());
        let is_quiet = |one: &&Party| !one.is_line_occupied() || sends_digit(one);
        let quiet = self.legs.parties.iter().filter(is_quiet);
        let keeps_file = self.uploads.is_file_current(self.legs.recordings);
        actual.remove_unwanted(keeps_file, joins, &lines, quiet.map(|one| one.line))
    }

    /// Returns the step that produces the SDP a party waits for, or gives the engine the party's
    /// answer.
    fn next_sdp_step(&mut self, at: usize) -> NextStep {
        let (request, leg) = (self.legs.open_offer(at), self.legs.leg(at));
        let early = self.legs.awaits_early_media(at);
        let party = &mut self.legs.parties[at];
        let (line, lines) = (party.line, &mut self.engine.actual.lines);
        if let Some(answer) = party.sdp.answer.take().filter(|_| lines.contains(&line)) {
            return Some((MediaStep::Accept(line, answer), StepPurpose::Accept(line)));
        }
        let offer = || {
            let profile = match (party.profile, leg) {
                (MediaProfile::Rtp, Some(leg)) => profile_of(leg.dialog()),
                (dialled, _) => dialled,
            };
            MediaStep::Offer(line, profile)
        };
        if let (Some(request), Some(id)) = (request, party.sdp.request) {
            lines.insert(line);
            let step = match request.sdp() {
                [] => offer(),
                sdp => MediaStep::Answer(line, String::from_utf8_lossy(sdp).into_owned()),
            };
            return Some((step, StepPurpose::Request(line, id)));
        }
        if let Some((id, invite)) = early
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
        let fork = party.forks().find(|fork| fork.leg.is_none())?;
        lines.insert(fork.line);
        let offer = MediaStep::Offer(fork.line, fork.profile);
        Some((offer, StepPurpose::Ring(fork.line)))
    }

    /// Returns the next step that adds something needed on the existing lines.
    fn next_addition(&mut self, joins: &Joins) -> NextStep {
        let (actual, recordings) = (&mut self.engine.actual, &*self.legs.recordings);
        if recordings.iter().any(|recording| recording.ext.has_prompts)
            && let Some(step) = actual.record(recordings)
        {
            return Some(step);
        }

        let step = self.legs.parties.iter().find_map(|party| {
            let (line, hides) = (party.line, party.hides_digits());
            let is_early = party.ext.early_answer.is_some() && actual.lines.contains(&line);
            if !party.is_up() && !is_early {
                return None;
            }
            let is_audible = is_early || party.is_media_ready() && !party.sdp.holds;
            let playing = party.audible_playback().filter(|_| is_audible);
            let step = actual.hide_digits(line, hides);
            step.or_else(|| match playing?.digit() {
                Some(digit) => send_digit(line, digit, playing?),
                None => actual.play(line, playing?),
            })
        });
        step.or_else(|| actual.record(recordings))
            .or_else(|| actual.join(joins))
    }

    /// Returns the step that measures a recording's silence, if that is due.
    fn next_measurement(&mut self) -> NextStep {
        self.legs.recordings.iter_mut().find_map(|recording| {
            let take = recording.running_take()?;
            recording.silence_in(SilencePoll::Due)?.poll = SilencePoll::Running;
            upkeep(MediaStep::Silence(take))
        })
    }

    /// Applies the result of a step to the recording whose silence it has measured, if any.
    fn on_measured(&mut self, result: &StepResult) {
        let (now, mut silent) = (self.legs.now, None);
        for recording in self.legs.recordings.iter_mut() {
            let name = recording.name.clone();
            match (recording.silence_in(SilencePoll::Running), result) {
                (None, _) => {}
                (Some(silence), &StepResult::Silent(ms)) => {
                    silent = silence.on_measured(ms.into(), now).then_some(name);
                }
                (Some(silence), StepResult::Lost) => silence.poll = SilencePoll::Due,
                _ => recording.ext.silence = None,
            }
        }
        if let Some(name) = silent {
            (self.legs.ivr()).end_any_recordings("silence", |one| one.name == name);
        }
    }

    /// Handles the end of a step. Returns the offer for a fork, if the step created one.
    pub(super) fn on_response(&mut self, outcome: TaskOutcome) -> Option<ForkOffer> {
        let FinishedStep {
            purpose,
            result,
            report,
            before,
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
        (self.streams).on_result(&mut self.legs, uploads, &result, report, has_lines);
        match (purpose, result) {
            (StepPurpose::Move, StepResult::Moved(offers)) => self.on_moved(offers),
            (StepPurpose::Move, StepResult::Nothing) => self.engine.on_stayed(self.legs.now),
            (StepPurpose::Move, _) => self.on_no_engine(),
            (purpose, StepResult::Lost) => {
                // What a failed engine has recorded is still uploaded.
                let is_stopping = matches!(purpose, StepPurpose::Deliver(..));
                let has_part = !self.uploads.open.all.is_empty() && !is_stopping;
                self.engine.undo(before, has_part || has_lines);
                // The engine may turn out to be alive, so keep the answer.
                if let StepPurpose::Accept(line) = purpose {
                    let at = self.legs.parties.on_line(line)?;
                    self.legs.on_sdp_answer(at, &self.legs.session(at)?.remote);
                }
            }
            (StepPurpose::Play(line, number), StepResult::Nothing) => {
                // The prompt is still loading, and the line is unchanged.
                self.engine.actual = before;
                let at = self.legs.parties.on_line(line)?;
                self.legs.ivr().on_prompt_loading(at, number);
            }
            (purpose, result) => return self.on_step_done(purpose, result),
        }
        None
    }

    /// Handles the engine's answer or offer for a party's request.
    fn on_described(&mut self, at: usize, id: RequestId, result: StepResult) {
        let legs = &mut self.legs;
        let (party, is_early) = (&legs.parties[at], legs.parties[at].is_ringing());
        match (party.sdp.request == Some(id), result) {
            (true, StepResult::Described(sdp)) => legs.respond_with_sdp(at, sdp),
            (true, _) => {
                let outcome = Reason::MediaFailed.by(EndedBy::Callring);
                legs.call.explain_failure(488, outcome);
                legs.reply_to_offer(at, Reply::new(488));
            }
            (false, StepResult::Described(sdp)) if is_early => legs.start_early_media(at, id, sdp),
            (false, _) if is_early => legs.ring(),
            (false, _) => {}
        }
    }

    fn on_step_done(&mut self, purpose: StepPurpose, result: StepResult) -> Option<ForkOffer> {
        let legs = &mut self.legs;
        match (purpose, result) {
            (StepPurpose::Request(line, id), result) => {
                let at = legs.parties.on_line(line)?;
                self.on_described(at, id, result);
            }
            (StepPurpose::Ring(line), StepResult::Described(sdp)) => return Some((line, sdp)),
            (StepPurpose::Ring(line), _) => legs.on_fork_failed(line, Some(503)),
            (StepPurpose::Reoffer(line), StepResult::Described(sdp)) => {
                let at = legs.parties.on_line(line)?;
                legs.parties[at].sdp.reoffer(sdp);
            }
            (StepPurpose::Reoffer(line) | StepPurpose::Accept(line), StepResult::Refused(_)) => {
                let is_up = |at: &usize| legs.parties[*at].is_up();
                legs.hang_up(legs.parties.on_line(line).filter(is_up)?);
            }
            (StepPurpose::Play(line, number), result) => {
                let at = legs.parties.on_line(line)?;
                let length = match &result {
                    StepResult::Plays(ms) => {
                        self.engine.prompted_at = legs.now;
                        Ok((*ms).into())
                    }
                    StepResult::Refused(reason) => Err(&**reason),
                    _ => Err("the media step has an unexpected result"),
                };
                legs.ivr().on_prompt_started(at, number, length);
            }
            (StepPurpose::Record, StepResult::Refused(_)) => {
                self.uploads.on_file_refused();
                let is_due = |recording: &Recording| recording.running_take().is_some();
                legs.ivr().end_any_recordings("failed", is_due);
            }
            (StepPurpose::Deliver(..), StepResult::Recorded(place)) => {
                self.uploads.on_file_finished(legs, place);
            }
            _ => {}
        }
        None
    }

    fn on_moved(&mut self, offers: Vec<(LineId, String)>) {
        let lines = offers.iter().map(|(line, _)| *line);
        self.engine.on_moved(lines.collect());
        for (line, offer) in offers {
            if let Some(at) = self.legs.parties.on_line(line) {
                self.legs.parties[at].sdp.reoffer(offer);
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
        for at in legs.parties.indexes() {
            legs.reply_to_offer(at, unavailable());
            let unsent = legs.parties[at].forks().filter(|fork| fork.leg.is_none());
            for line in unsent.map(|fork| fork.line).collect::<Vec<_>>() {
                legs.on_fork_failed(line, Some(503));
            }
            if legs.parties[at].is_leaving {
                legs.hang_up(at);
            }
        }
    }

    /// Starts whatever was waiting for a prompt to end.
    pub(super) fn reconcile_prompts(&mut self) {
        for at in self.legs.parties.indexes() {
            let (legs, reason) = (&mut self.legs, "no [[media]] engine is configured");
            let party = &legs.parties[at];
            if !legs.settings.media && party.is_media_ready() && party.is_prompted() {
                legs.warn(reason, "cannot play a prompt");
                legs.ivr().fail_playing(at, reason);
            }
            let partner = legs
                .parties
                .partner_of(at)
                .filter(|_| legs.parties[at].is_up());
            if partner.is_some_and(|one| !legs.parties[one].is_prompted()) {
                legs.parties[at].is_held = false;
            }
            let party = &mut legs.parties[at];
            let is_audible = party.is_media_ready() && !party.sdp.holds;
            if let Some(playing) = party.playing.as_mut().filter(|_| is_audible) {
                playing.start_pause(legs.now);
            }
            is_due(&mut party.ext.audible_until, legs.now);
            let is_ending = party.is_leaving && party.ext.audible_until.is_some();
            if is_ending || party.is_prompted() && !(party.is_leaving && party.sdp.holds) {
                party.ext.silence_at = None;
                legs.ivr().start_recordings(at);
                continue;
            }
            if party.is_leaving {
                legs.hang_up(at);
            }
            let filler = filler::select(legs, at);
            legs.ivr().after_prompts(at, filler);
        }
    }
}
