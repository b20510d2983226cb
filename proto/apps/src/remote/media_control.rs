//! Derives from the parties what the call's media engine must have, starts the next step towards
//! it, and applies each step's result to the parties.
//!
//! Only one step runs at a time. After each event, `next_step` picks the most urgent: recovery from
//! a takeover or an engine failure, removals, SDP that a party waits for, streams, additions such
//! as prompts and bridges, and measurements of silence. Nothing is queued, so neither a member that
//! takes the call over nor a new engine needs any history.

use std::collections::BTreeSet;

use callring_app::{EndedBy, Reason, Reply, RequestId, TaskOutcome};

use super::legs::Legs;
use super::open_streams::OpenStreams;
use super::party::{Party, PartyId};
use super::spooled_recordings::SpooledRecordings;
use super::stream_end_cause::NO_ENGINE;
use super::task_payloads::MEDIA_TASK;
use super::uploads::Uploads;
use super::{filler, peer_profile};
use crate::common::{clear_if_due, is_ipv6_target, unavailable};
use crate::media::commands::{
    LineId, MediaProfile, MediaStep, PlayingPrompt, SpooledRecording, StepOptions, StepResult,
};
use crate::media::ivr::{DIGIT_PAUSE, DIGIT_TONE_MS, Playback, Recording, SilencePoll};
use crate::media::line_session::{
    EngineState, FinishedStep, Joins, LineSession, NextStep, StepPurpose, step_without_result,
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

/// The engine's SDP offer for a fork, whose INVITE can now be sent.
pub(super) struct ForkOffer {
    pub(super) line: LineId,
    pub(super) sdp: String,
}

/// Returns the step that sends a playback's current digit, if that is due and is not a pause.
fn digit_step(line: LineId, digit: char, playback: &Playback) -> NextStep {
    if digit == DIGIT_PAUSE {
        return None;
    }

    let (number, _) = playback.due()?;
    let step = MediaStep::SendDigit(line, digit, DIGIT_TONE_MS);
    Some((step, StepPurpose::Play(line, number)))
}

/// Returns whether a digit from the party's partner is due, for which their bridge is interrupted.
fn sends_converted_digit(party: &Party) -> bool {
    let can_receive = party.is_media_ready() && !party.sdp.has_put_on_hold;
    let is_idle = party.playing.is_none() && party.two_way_stream().is_none();
    !party.converted_digits.is_empty() && can_receive && is_idle
}

/// Returns the step that hides or reveals the party's digits.
fn next_hide_step(actual: &mut EngineState, party: &mut Party) -> NextStep {
    if !actual.hides_digits(party.line) {
        party.is_hidden_audibly = party.blocks_digits() && !party.hides_digits();
    }

    // A secret must also mute the line for recordings, so its digits are hidden again.
    let must_restart = party.is_hidden_audibly && party.hides_digits();
    actual.hide_digits(party.line, party.blocks_digits() && !must_restart)
}

/// Returns the step that hides or reveals the party's digits, or starts its next prompt or digit.
fn next_line_step(actual: &mut EngineState, party: &mut Party) -> NextStep {
    let line = party.line;
    let has_early_answer = party.early_answer.is_some() && actual.lines.contains(&line);
    if !party.is_up() && !has_early_answer {
        return None;
    }

    if let Some(step) = next_hide_step(actual, party) {
        return Some(step);
    }

    let is_audible = has_early_answer || (party.is_media_ready() && !party.sdp.has_put_on_hold);
    if !is_audible {
        return None;
    }
    if sends_converted_digit(party) {
        // No playback has the number 0, so the result of the step is ignored.
        let step = MediaStep::SendDigit(line, party.converted_digits.remove(0), DIGIT_TONE_MS);
        return Some((step, StepPurpose::Play(line, 0)));
    }

    let playback = party.audible_playback()?;
    match playback.digit() {
        Some(digit) => digit_step(line, digit, playback),
        None => actual.play(line, playback),
    }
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

        // `actual` is the call's model of what the engine has. Selecting a step already applies the
        // step to that model, so keep a copy to restore if the step has no effect.
        let before = self.engine.actual.clone();
        let Some((step, purpose)) = self.next_step(&joins) else {
            return;
        };

        let mut options = self.options_of(&step);
        if matches!(step, MediaStep::Record(_)) {
            options.recordings = self.on_record_step();
        }

        let app = self.legs.settings.name;
        let task = self.engine.start(app, step, purpose, before, &options);
        self.legs.call.run_task(MEDIA_TASK, task);
    }

    /// Prepares a `Record` step, and returns the recordings that members are to spool.
    ///
    /// Only the step knows whether all members can do that. For the first one, the call therefore
    /// also prepares a file on the engine, and [`Self::on_record_step_ended`] keeps one of the two.
    fn on_record_step(&mut self) -> Option<Vec<SpooledRecording>> {
        let now = self.legs.now;
        let may_spool = !self.uploads.open.has_audio();
        if !self.uploads.spooled.has_place() {
            if may_spool {
                self.uploads.spooled.start(self.legs.recordings, now);
            }
            self.uploads.on_file_starting(self.legs.recordings, now);
        }
        may_spool.then(|| self.uploads.spooled.wanted(now))
    }

    /// Applies the end of a `Record` step to the spooled recordings. `place` is set if members have
    /// been asked to spool them, and `has_lines` is whether a party still needs an engine.
    fn on_record_step_ended(
        &mut self,
        result: &StepResult,
        place: Option<String>,
        has_lines: bool,
    ) {
        let uploads = &mut self.uploads;
        uploads.spooled.on_step_ended(result, place);
        if !uploads.spooled.has_place() {
            *uploads.spooled = SpooledRecordings::default();
            return;
        }

        uploads.open.all.clear();
        self.engine.actual.forget_file();
        if *result == StepResult::Lost && has_lines {
            uploads.spooled.invalidate();
        }
        uploads
            .spooled
            .queue_ended(&mut self.legs, uploads.outbox, uploads.transcriptions);
    }

    /// Returns the most urgent step towards what the parties need.
    fn next_step(&mut self, joins: &Joins) -> NextStep {
        if let Some(step) = self.next_recovery() {
            return Some(step);
        }
        // A pause or an end is urgent. A recording starts or resumes only after the removals, or it
        // would include the partner, bot or room that its leg has just left.
        let spooled = &mut *self.uploads.spooled;
        if spooled.follow(self.legs.recordings, self.legs.now) {
            return Some((MediaStep::Record(0), StepPurpose::Record));
        }
        let lines = &self.engine.actual.lines;
        if let Some(step) = self.streams.next_removal(&mut self.legs, lines) {
            return Some(step);
        }

        // The engine writes one file at a time, which all running recordings share. Each recording
        // is uploaded in numbered parts of whole files (see `uploads`). `MediaStep::Recorded` makes
        // the engine close its file, which still belongs to the current parts. In that case the
        // uploads are queued when the step has returned the file's location. In any other case, the
        // complete parts can be queued now.
        let removal = self.next_removal(joins);
        if !matches!(removal, Some((MediaStep::Recorded(_), _))) {
            self.uploads.queue_complete_parts(&mut self.legs);
        }
        if removal.is_some() {
            return removal;
        }

        for party_id in self.legs.parties.ids() {
            if let Some(step) = self.next_sdp_step(party_id) {
                return Some(step);
            }
        }
        let lines = &self.engine.actual.lines;
        if let Some(step) = self.streams.next_update(&mut self.legs, lines) {
            return Some(step);
        }
        if let Some(step) = self.next_addition(joins) {
            return Some(step);
        }
        self.next_measurement()
    }

    /// Returns the options that accompany a step.
    fn options_of(&self, step: &MediaStep) -> StepOptions {
        let mut options = StepOptions::default();
        match *step {
            MediaStep::Offer(line, _) => options.to_ipv6 = self.is_for_ipv6(line),
            MediaStep::Play(line, _) => return self.play_options(line),
            MediaStep::Hide(line, true) => {
                let mut parties = self.legs.parties.iter();
                options.stays_audible =
                    parties.any(|party| party.line == line && party.is_hidden_audibly);
            }
            // `Attend` announces a new owner of the call, and lists the prompts that still play.
            MediaStep::Attend(_) => options.playing = self.playing_prompts(),
            // `Silence` measures the silence at the end of a recording.
            MediaStep::Silence(part) => options.line = self.recorded_line(part),
            MediaStep::Stream(id, _) => {
                return self.streams.options(&self.legs, id).unwrap_or_default();
            }
            _ => {}
        }
        options
    }

    /// Returns the options of a `Play` step for this line.
    fn play_options(&self, line: LineId) -> StepOptions {
        let parties = &*self.legs.parties;
        let party_id = parties.by_line(line);
        let Some(playback) = party_id.and_then(|party_id| parties[party_id].audible_playback())
        else {
            return StepOptions::default();
        };

        let mut recordings = self.legs.recordings.iter();
        let records_prompts = recordings.any(|recording| recording.has_prompts_of(line));
        StepOptions {
            upcoming: Some(playback.upcoming()),
            offset_ms: playback.offset().try_into().unwrap_or_default(),
            is_recorded: playback.is_prompt() && records_prompts,
            ..StepOptions::default()
        }
    }

    /// Returns the audio that has started on each party's line and has not ended.
    fn playing_prompts(&self) -> Vec<PlayingPrompt> {
        let prompt_of = |party: &Party| {
            let mut playbacks = party.playing.iter().chain(&party.replaced_music);
            playbacks.find_map(|playback| playback.current(party.line, self.legs.now))
        };
        self.legs.parties.iter().filter_map(prompt_of).collect()
    }

    /// Returns the line that is recorded by the recording whose current part has this number.
    /// Returns `None` for a recording of the whole call.
    fn recorded_line(&self, part: u32) -> Option<LineId> {
        let mut recordings = self.legs.recordings.iter();
        let recording = recordings.find(|recording| recording.part == Some(part))?;
        Some(recording.leg?.line)
    }

    /// Returns whether the line's UA is reached over IPv6.
    fn is_for_ipv6(&self, line: LineId) -> bool {
        let parties = &*self.legs.parties;
        if let Some((party_id, fork)) = parties.find_fork(|fork| fork.line == line) {
            let flow = fork.binding.as_ref().map(|binding| &binding.flow);
            let target = parties[party_id]
                .dialing
                .as_ref()
                .map_or("", |dialing| &dialing.target);
            return is_ipv6_target(flow, target) == Some(true);
        }

        let Some(leg) = parties
            .by_line(line)
            .and_then(|party_id| self.legs.leg(party_id))
        else {
            return false;
        };
        // The address in the UA's SDP decides. Until the UA has sent SDP, its signalling address
        // decides.
        let dialog = leg.dialog();
        is_ipv6(&dialog.session.remote)
            .or_else(|| is_ipv6_target(Some(&dialog.flow), ""))
            .unwrap_or(false)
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
        let can_be_bridged = |party: &Party, partner: &Party| {
            let has_audio =
                party.is_up() || party.has_early_media() || party.early_answer.is_some();
            let is_busy = party.leaves_bridge_to(partner)
                || party.two_way_stream().is_some()
                || sends_converted_digit(party);
            has_audio && !is_busy && lines.contains(&party.line)
        };

        for (party_id, party) in parties.with_ids() {
            let Some(other) = parties
                .partner_of(party_id)
                .map(|party_id| &parties[party_id])
            else {
                continue;
            };
            // While this party is being dialled, its partner does not refer back to it yet.
            let is_other_available = other.partner.is_none_or(|partner| partner == party.number);
            if !is_other_available || !can_be_bridged(party, other) || !can_be_bridged(other, party)
            {
                continue;
            }

            // A line is in at most one bridge.
            if taken.insert(party.line) && taken.insert(other.line) {
                joins.insert((party.line.min(other.line), party.line.max(other.line)));
            }
        }

        joins
    }

    /// Returns the recovery step that comes first after a takeover or an engine failure.
    fn next_recovery(&mut self) -> NextStep {
        // After a takeover, `Attend` announces that this member owns the call, and up to which DTMF
        // digit the call has received them.
        if std::mem::take(&mut self.engine.needs_attend) {
            self.uploads.spooled.invalidate();
            return step_without_result(MediaStep::Attend(self.legs.events.inbox.last_digit()));
        }

        if !std::mem::take(&mut self.engine.needs_move) || self.wanted_lines().is_empty() {
            return None;
        }

        // The new engine gets the latest SDP of each established line's UA.
        let mut sessions = Vec::new();
        for (party_id, party) in self.legs.parties.with_ids() {
            let is_established = party.is_up() && self.engine.actual.lines.contains(&party.line);
            if is_established
                && let Some(session) = self.legs.session(party_id)
                && !session.remote.is_empty()
            {
                let sdp = String::from_utf8_lossy(&session.remote).into_owned();
                sessions.push((party.line, sdp));
            }
        }
        Some((MediaStep::Move(sessions), StepPurpose::Move))
    }

    /// Returns the next step that removes something that is not needed.
    fn next_removal(&mut self, joins: &Joins) -> NextStep {
        let lines = self.wanted_lines();
        let actual = &mut self.engine.actual;

        // On the engine, sending a DTMF digit does not replace a prompt that is playing. The prompt
        // therefore has to be stopped first.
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
    fn next_sdp_step(&mut self, party_id: PartyId) -> NextStep {
        let requires_srtp = self.legs.parties[party_id]
            .leg
            .is_some_and(|leg| peer_profile::leg_requires_srtp(&mut self.legs, leg));
        let request = self.legs.request_awaiting_sdp(party_id);
        let leg = self.legs.leg(party_id);
        let early_invite = self.legs.awaits_early_media(party_id);
        let party = &mut self.legs.parties[party_id];

        let line = party.line;
        let lines = &mut self.engine.actual.lines;

        // The UA has answered an offer, and the engine does not have that answer yet.
        if let Some(answer) = party.sdp.answer.take()
            && lines.contains(&line)
        {
            return Some((MediaStep::Accept(line, answer), StepPurpose::Accept(line)));
        }

        // Only dialling sets `party.profile`, so an incoming leg has the default, `Rtp`, whatever
        // it uses. For `Rtp`, the profile is therefore derived from the dialog.
        let offer = || {
            let profile = match (party.profile, leg) {
                (MediaProfile::Rtp, Some(leg)) => profile_of(leg.dialog()),
                (dialled, _) => dialled,
            };
            MediaStep::Offer(line, peer_profile::at_least(profile, requires_srtp))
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

        // An answered party has no line on the engine if it was still ringing when the call moved
        // to that engine. It gets a new offer.
        if party.is_up() && lines.insert(line) {
            return Some((offer(), StepPurpose::Reoffer(line)));
        }

        // A fork waits for the offer of its INVITE.
        let party = &self.legs.parties[party_id];
        let fork = party.forks().find(|fork| fork.leg.is_none())?;
        lines.insert(fork.line);
        let requires_srtp = peer_profile::fork_requires_srtp(&self.legs, party_id, fork);
        let profile = peer_profile::at_least(fork.profile, requires_srtp);
        let offer = MediaStep::Offer(fork.line, profile);
        Some((offer, StepPurpose::ForkOffer(fork.line)))
    }

    /// Returns the next step that adds something needed on the existing lines.
    fn next_addition(&mut self, joins: &Joins) -> NextStep {
        // A recording that includes prompts must start before them.
        let mut recordings = self.legs.recordings.iter();
        if recordings.any(|recording| recording.has_prompts)
            && let Some(step) = self.next_recording()
        {
            return Some(step);
        }

        for party in self.legs.parties.iter_mut() {
            if let Some(step) = next_line_step(&mut self.engine.actual, party) {
                return Some(step);
            }
        }
        self.next_recording()
            .or_else(|| self.engine.actual.join(joins))
    }

    /// Returns the step that starts or resumes the recordings that are due.
    fn next_recording(&mut self) -> NextStep {
        let spooled = &mut *self.uploads.spooled;
        if !spooled.is_active() {
            return self.engine.actual.record(self.legs.recordings);
        }
        let has_changed = spooled.start(self.legs.recordings, self.legs.now);
        has_changed.then_some((MediaStep::Record(0), StepPurpose::Record))
    }

    /// Returns the step that measures a recording's silence, if that is due.
    fn next_measurement(&mut self) -> NextStep {
        self.legs.recordings.iter_mut().find_map(|recording| {
            let part = recording.running_part()?;
            let number = self.uploads.spooled.number_of(recording).unwrap_or(part);
            recording.silence_in(SilencePoll::Due)?.poll = SilencePoll::Running;
            step_without_result(MediaStep::Silence(number))
        })
    }

    /// Applies the result of a step to the recording whose silence it has measured, if any.
    fn apply_silence_result(&mut self, result: &StepResult) {
        let now = self.legs.now;
        // The name of the recording that has reached its silence limit.
        let mut silent = None;
        for recording in self.legs.recordings.iter_mut() {
            let Some(silence) = recording.silence_in(SilencePoll::Running) else {
                continue;
            };
            match *result {
                StepResult::Silent(ms) => {
                    let is_limit_reached = silence.on_measured(ms.into(), now);
                    silent = is_limit_reached.then(|| recording.name.clone());
                }
                // After the loss of the engine the measurement is repeated. Any other failure drops
                // the limit.
                StepResult::Lost => silence.poll = SilencePoll::Due,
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
    pub(super) fn on_step_ended(&mut self, outcome: TaskOutcome) -> Option<ForkOffer> {
        let FinishedStep {
            purpose,
            result,
            mut report,
            before: previous_state,
        } = self.engine.finish(outcome)?;

        if let StepResult::Refused(reason) = &result {
            let message = "a media operation failed";
            match purpose {
                StepPurpose::Play(..) | StepPurpose::Record => {
                    self.legs.warn_in_log_only(reason, message);
                }
                _ => self.legs.warn(reason, message),
            }
        }

        self.apply_silence_result(&result);
        let has_lines = !self.wanted_lines().is_empty();
        if matches!(purpose, StepPurpose::Record) {
            self.on_record_step_ended(&result, report.spool_place.take(), has_lines);
        }
        let uploads = &mut *self.uploads.outbox;
        self.streams
            .on_result(&mut self.legs, uploads, &result, report, has_lines);

        match (purpose, result) {
            // `Nothing` means that the step has returned no data. After a `Move`, the call can then
            // stay on its engine. After a `Play`, the prompt has not started.
            (StepPurpose::Move, StepResult::Moved(offers)) => self.on_moved(offers),
            (StepPurpose::Move, StepResult::Nothing) => self.engine.on_stayed(self.legs.now),
            (StepPurpose::Move, _) => self.on_no_engine(),
            (purpose, StepResult::Lost) => self.on_engine_lost(&purpose, previous_state, has_lines),
            (StepPurpose::Play(line, number), StepResult::Nothing) => {
                // The prompt is still loading, and the line is unchanged.
                self.engine.actual = previous_state;
                let party_id = self.legs.parties.by_line(line)?;
                self.legs.ivr().on_prompt_loading(party_id, number);
            }
            (purpose, result) => return self.apply_step_result(purpose, result),
        }
        None
    }

    /// Undoes a step that has found the engine lost, and schedules a move to another engine if the
    /// call still needs one. `has_lines` is whether a party still needs an engine.
    fn on_engine_lost(&mut self, purpose: &StepPurpose, before: EngineState, has_lines: bool) {
        // What a failed engine has recorded is still uploaded, so an open recording keeps the
        // session too, unless this step was the attempt to finish its file.
        let was_finishing_file = matches!(purpose, StepPurpose::FinishFile(..));
        let has_open_recording = !self.uploads.open.all.is_empty() && !was_finishing_file;
        if has_lines || has_open_recording {
            self.engine.undo_and_move(before);
        } else {
            self.engine.abandon();
        }

        // The failed step carried the UA's SDP answer. The engine may turn out to be alive, so
        // queue that answer again.
        if let StepPurpose::Accept(line) = *purpose
            && let Some(party_id) = self.legs.parties.by_line(line)
            && let Some(session) = self.legs.session(party_id)
        {
            self.legs.on_sdp_answer(party_id, &session.remote);
        }
    }

    /// Handles the engine's answer or offer for the party's request `id`.
    fn on_sdp_for_request(&mut self, party_id: PartyId, id: RequestId, result: StepResult) {
        let legs = &mut self.legs;
        let party = &legs.parties[party_id];

        if party.sdp.request == Some(id) {
            // The request waits for its final response. `Described` carries the engine's SDP.
            if let StepResult::Described(sdp) = result {
                legs.respond_with_sdp(party_id, sdp);
            } else {
                let outcome = Reason::MediaFailed.by(EndedBy::Callring);
                legs.call.explain_failure(488, outcome);
                legs.reply_to_offer(party_id, Reply::new(488));
            }
        } else if party.is_unanswered_caller() {
            // The SDP was for a 183 with early media. Without it, the caller gets a 180.
            match result {
                StepResult::Described(sdp) => legs.start_early_media(party_id, id, sdp),
                _ => legs.ring(),
            }
        }
    }

    /// Applies the result of a step that the engine has executed or refused.
    fn apply_step_result(&mut self, purpose: StepPurpose, result: StepResult) -> Option<ForkOffer> {
        let legs = &mut self.legs;
        match (purpose, result) {
            (StepPurpose::Request(line, id), result) => {
                let party_id = legs.parties.by_line(line)?;
                self.on_sdp_for_request(party_id, id, result);
            }
            (StepPurpose::ForkOffer(line), StepResult::Described(sdp)) => {
                return Some(ForkOffer { line, sdp });
            }
            (StepPurpose::ForkOffer(line), _) => legs.on_fork_failed(line, Some(503)),
            (StepPurpose::Reoffer(line), StepResult::Described(sdp)) => {
                let party_id = legs.parties.by_line(line)?;
                legs.parties[party_id].sdp.reoffer(sdp);
            }
            (StepPurpose::Reoffer(line) | StepPurpose::Accept(line), StepResult::Refused(_)) => {
                let party_id = legs.parties.by_line(line)?;
                if legs.parties[party_id].is_up() {
                    legs.hang_up(party_id);
                }
            }
            (StepPurpose::Play(line, number), result) => {
                let party_id = legs.parties.by_line(line)?;
                let length = match &result {
                    StepResult::Plays(ms) => {
                        self.engine.prompted_at = legs.now;
                        Ok((*ms).into())
                    }
                    StepResult::Refused(reason) => Err(&**reason),
                    _ => Err("the media step has an unexpected result"),
                };
                legs.ivr().on_prompt_started(party_id, number, length);
            }
            (StepPurpose::Record, StepResult::Refused(_)) => {
                self.uploads.on_file_refused();
                let is_running = |recording: &Recording| recording.running_part().is_some();
                legs.ivr().end_any_recordings("failed", is_running);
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
            if let Some(party_id) = self.legs.parties.by_line(line) {
                self.legs.parties[party_id].sdp.reoffer(offer);
            }
        }

        self.streams.invalidate();
        self.uploads.spooled.invalidate();
        self.legs.ivr().restart();
    }

    /// Handles the absence of any engine. Established legs wait, and pending offers and dials fail.
    fn on_no_engine(&mut self) {
        let legs = &mut self.legs;
        self.engine.on_no_engine(legs.now);
        let outcome = Reason::MediaFailed.by(EndedBy::Callring);
        legs.call.explain_failure(503, outcome);

        for party_id in legs.parties.ids() {
            legs.reply_to_offer(party_id, unavailable());
            let unsent: Vec<LineId> = legs.parties[party_id]
                .forks()
                .filter(|fork| fork.leg.is_none())
                .map(|fork| fork.line)
                .collect();
            for line in unsent {
                legs.on_fork_failed(line, Some(503));
            }
            if legs.parties[party_id].is_hangup_pending {
                legs.hang_up(party_id);
            }
        }
    }

    /// Starts whatever was waiting for a prompt to end.
    pub(super) fn reconcile_prompts(&mut self) {
        for party_id in self.legs.parties.ids() {
            self.reconcile_prompts_of(party_id);
        }
    }

    /// Fails the party's prompt if there is no engine, updates its hold state, and starts a pause
    /// between DTMF digits that is due. Unless a prompt is still playing, it then starts what has
    /// waited for the prompt: a hang-up, the filler (hold music, ringback or silence), the digit
    /// timer and recordings.
    fn reconcile_prompts_of(&mut self, party_id: PartyId) {
        let legs = &mut self.legs;
        let party = &legs.parties[party_id];
        if !legs.settings.media && party.is_media_ready() && party.has_prompt() {
            legs.warn(NO_ENGINE, "cannot play a prompt");
            legs.ivr().fail_playing(party_id, NO_ENGINE);
        }

        // A joined party stays on hold only while its partner gets a prompt.
        if legs.parties[party_id].is_up()
            && let Some(partner) = legs.parties.partner_of(party_id)
            && !legs.parties[partner].has_prompt()
        {
            legs.parties[party_id].is_held = false;
        }

        let party = &mut legs.parties[party_id];
        // A pause in a DTMF sequence needs no step on the engine, so it starts here.
        let is_audible = party.is_media_ready() && !party.sdp.has_put_on_hold;
        if is_audible && let Some(playing) = &mut party.playing {
            playing.start_pause(legs.now);
        }

        // A pending hang-up waits for the prompt, and then until `audible_until`, by when the UA
        // has played out its jitter buffer. It does not wait for the prompt if the UA has put the
        // call on hold, because the UA would never receive the prompt.
        clear_if_due(&mut party.audible_until, legs.now);
        let awaits_playout = party.is_hangup_pending && party.audible_until.is_some();
        let awaits_prompt =
            party.has_prompt() && !(party.is_hangup_pending && party.sdp.has_put_on_hold);
        if awaits_playout || awaits_prompt {
            party.silence_at = None;
            legs.ivr().start_recordings(party_id);
            return;
        }

        if party.is_hangup_pending {
            legs.hang_up(party_id);
        }
        let filler = filler::select(legs, party_id);
        legs.ivr().after_prompts(party_id, filler);
    }
}
