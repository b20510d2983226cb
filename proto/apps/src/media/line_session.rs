//! A call's session on a media engine, in which each leg has its own line.
//!
//! The session does not queue operations. It keeps an [`EngineState`], which
//! `remote::media_control` compares with what the parties need, and each difference yields one
//! step. Only one step runs at a time. If it finds the engine lost, the earlier state is restored.
//! A new engine starts empty, so the same comparison rebuilds everything after a move.

use std::collections::BTreeSet;
use std::time::Duration;

use callring_app::{RequestId, Task, TaskError, TaskOutcome};
use serde::{Deserialize, Serialize};

use super::commands::{
    LineId, MEDIA_STEP, MediaRequest, MediaResponse, MediaStep, STEPS_SKIPPED, StepOptions,
    StepResult, StreamReport,
};
use super::ivr::{Playback, Recording};
use crate::common::Ms;

/// Long enough for a step that has to fetch a prompt.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay after a step that made no progress.
const RETRY_DELAY: Ms = 250;
/// The minimum time that a prompt plays before a partner's audio replaces it. baresip 1.0 may stop
/// playing audio if the source changes after only a few packets.
const PROMPT_MIN: Ms = 300;

/// Pairs of bridged lines, the lower ID first.
pub(crate) type Joins = BTreeSet<(LineId, LineId)>;
/// The step to execute, if one is due, and the use of its result.
pub(crate) type NextStep = Option<(MediaStep, StepPurpose)>;

/// What the result of a step is used for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum StepPurpose {
    /// The result is unused. The step's effect is recorded when it starts.
    Unused,
    /// The SDP is for the response to this request of the line's UA.
    Request(LineId, RequestId),
    /// The SDP is the offer for the fork that uses this line.
    ForkOffer(LineId),
    /// The SDP is an offer for a re-INVITE to the line's UA.
    Reoffer(LineId),
    /// The engine applies the answer of the line's UA.
    Accept(LineId),
    /// A prompt or digit starts on the line. Carries the number of its playback.
    Play(LineId, u32),
    /// The engine starts a recording file.
    Record,
    /// The engine finishes its recording file. Carries the number and the recording's name under
    /// which the file was started.
    FinishFile(u32, String),
    /// The call moves to another engine.
    Move,
}

/// Returns a step whose result is unused.
pub(crate) fn step_without_result(step: MediaStep) -> NextStep {
    Some((step, StepPurpose::Unused))
}

/// What exists on the engine once the current step completes. A method that returns a step has
/// already applied it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct EngineState {
    pub(crate) lines: BTreeSet<LineId>,
    /// The bridges.
    joined: Joins,
    /// The lines on which a prompt was started.
    playing: BTreeSet<LineId>,
    /// The lines whose DTMF digits are hidden from their partner.
    hidden: BTreeSet<LineId>,
    /// The number and name of the active recording.
    recording: Option<(u32, String)>,
}

impl EngineState {
    /// Returns the first step that removes something which is no longer wanted.
    ///
    /// In order, that is the recording's file unless the call `keeps_file`, the whole session, a
    /// bridge that is not in `joins`, a line that is not in `lines`, and a prompt on a `quiet`
    /// line.
    pub(crate) fn remove_unwanted(
        &mut self,
        keeps_file: bool,
        joins: &Joins,
        lines: &BTreeSet<LineId>,
        quiet: impl Iterator<Item = LineId>,
    ) -> NextStep {
        if !keeps_file && let Some((part, name)) = self.recording.take() {
            return Some((
                MediaStep::Recorded(part),
                StepPurpose::FinishFile(part, name),
            ));
        }

        if !self.lines.is_empty() && self.lines.is_disjoint(lines) {
            *self = Self::default();
            return step_without_result(MediaStep::Free);
        }

        if let Some(&(lower, higher)) = self.joined.difference(joins).next() {
            self.joined.remove(&(lower, higher));
            return step_without_result(MediaStep::Part(lower, higher));
        }

        if let Some(&line) = self.lines.difference(lines).next() {
            self.lines.remove(&line);
            self.playing.remove(&line);
            self.hidden.remove(&line);
            return step_without_result(MediaStep::Drop(line));
        }

        for line in quiet {
            if self.playing.remove(&line) {
                return step_without_result(MediaStep::Stop(line));
            }
        }
        None
    }

    pub(crate) fn hides_digits(&self, line: LineId) -> bool {
        self.hidden.contains(&line)
    }

    /// Returns the step that hides or reveals the line's digits, unless the engine already does.
    pub(crate) fn hide_digits(&mut self, line: LineId, hides: bool) -> NextStep {
        let has_changed = if hides {
            self.hidden.insert(line)
        } else {
            self.hidden.remove(&line)
        };
        if !has_changed {
            return None;
        }
        step_without_result(MediaStep::Hide(line, hides))
    }

    /// Returns the step that starts the playback's current prompt, if that is due.
    pub(crate) fn play(&mut self, line: LineId, playback: &Playback) -> NextStep {
        let (number, prompt) = playback.due()?;

        self.playing.insert(line);
        let step = MediaStep::Play(line, prompt);
        Some((step, StepPurpose::Play(line, number)))
    }

    /// Starts a file for the recordings that are due, unless the engine has one.
    pub(crate) fn record(&mut self, recordings: &[Recording]) -> NextStep {
        if self.recording.is_some() {
            return None;
        }

        // One file serves all recordings. Each recording is uploaded in numbered parts, and the
        // file takes the highest of their current part numbers.
        let due = recordings
            .iter()
            .filter_map(|recording| Some((recording.running_part()?, &recording.name)));
        let (part, name) = due.max()?;
        self.recording = Some((part, name.clone()));
        Some((MediaStep::Record(part), StepPurpose::Record))
    }

    /// Notes that the engine has started no file, because members spool the recordings.
    pub(crate) fn forget_file(&mut self) {
        self.recording = None;
    }

    /// Returns the step that adds the first of `joins` that the engine lacks.
    pub(crate) fn join(&mut self, joins: &Joins) -> NextStep {
        let &(lower, higher) = joins.difference(&self.joined).next()?;
        self.joined.insert((lower, higher));
        step_without_result(MediaStep::Join(lower, higher))
    }
}

/// A step that has ended.
pub(crate) struct FinishedStep {
    pub(crate) purpose: StepPurpose,
    pub(crate) result: StepResult,
    pub(crate) report: StreamReport,
    /// The engine's state without the step.
    pub(crate) before: EngineState,
}

/// The call's session on a media engine, and the step in progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LineSession {
    /// The opaque session state from the last response. See [`MediaRequest::memo`].
    #[serde(with = "serde_bytes")]
    memo: Vec<u8>,
    /// The number of the latest step.
    steps: u32,
    /// The latest line ID that was issued.
    last_line: LineId,
    /// What the engine has, including the effect of the step in progress.
    pub(crate) actual: EngineState,
    /// The step in progress, and the state to restore if it fails.
    running: Option<(StepPurpose, EngineState)>,
    /// Whether [`MediaStep::Move`] is due.
    pub(crate) needs_move: bool,
    /// Whether a step reported the engine lost. If the move then finds that the call can stay on
    /// its engine, the step is repeated only after a delay. Otherwise the step and the move could
    /// alternate in a tight loop.
    was_undone: bool,
    /// Whether [`MediaStep::Attend`] is due, which announces a new owner of the call.
    pub(crate) needs_attend: bool,
    /// When the latest prompt started.
    pub(crate) prompted_at: Ms,
    /// No step starts before this time.
    pub(crate) not_before: Option<Ms>,
}

impl LineSession {
    pub(crate) fn new_line(&mut self) -> LineId {
        self.last_line = self.last_line.wrapping_add(1);
        self.last_line
    }

    /// Skips the step numbers that the other side of a partition may have used.
    pub(crate) const fn skip_steps(&mut self) {
        self.steps = self.steps.saturating_add(STEPS_SKIPPED);
    }

    /// Returns whether the call has no lines on an engine and no step in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.actual.lines.is_empty() && self.running.is_none()
    }

    /// Returns whether the call has ever started a step on an engine.
    pub(crate) const fn has_begun(&self) -> bool {
        !self.memo.is_empty() || self.running.is_some()
    }

    /// Returns the number of the file that the engine is writing or finishing.
    pub(crate) fn recording_part(&self) -> Option<u32> {
        match &self.running {
            Some((StepPurpose::FinishFile(part, _), _)) => Some(*part),
            _ => self.actual.recording.as_ref().map(|(part, _)| *part),
        }
    }

    pub(crate) const fn may_step(&self) -> bool {
        self.running.is_none() && self.not_before.is_none()
    }

    /// Delays the next step, and returns true, if one of the bridges in `joins` would replace a
    /// prompt that has just started.
    pub(crate) fn pause_for_prompt(&mut self, joins: &Joins, now: Ms) -> bool {
        let earliest = self.prompted_at + PROMPT_MIN;
        let plays = |line| self.actual.playing.contains(line);
        let pauses = now < earliest
            && joins
                .iter()
                .any(|(lower, higher)| plays(lower) || plays(higher));
        self.not_before = pauses.then_some(earliest);
        pauses
    }

    /// Returns the task that executes a step. `before` is the engine's state without that step.
    pub(crate) fn start(
        &mut self,
        app: &str,
        step: MediaStep,
        purpose: StepPurpose,
        before: EngineState,
        options: &StepOptions,
    ) -> Task {
        self.steps += 1;
        self.running = Some((purpose, before));

        let request = MediaRequest {
            app: app.to_owned(),
            number: self.steps,
            memo: self.memo.clone(),
            step,
        };
        Task::new(MEDIA_STEP, request.encode(options)).timeout(STEP_TIMEOUT)
    }

    /// Ends the step in progress.
    pub(crate) fn finish(&mut self, outcome: TaskOutcome) -> Option<FinishedStep> {
        let (purpose, before) = self.running.take()?;

        let mut report = StreamReport::default();
        let result = match outcome.map(|bytes| MediaResponse::decode(&bytes)) {
            Ok(Ok((response, reported))) => {
                self.memo = response.memo;
                report = reported;
                response.result
            }
            Ok(Err(error)) => StepResult::Refused(error.to_string()),
            Err(TaskError::Busy) => StepResult::Lost,
            Err(error) => StepResult::Refused(error.to_string()),
        };

        if let (StepPurpose::Record, StepResult::Refused(_)) = (&purpose, &result) {
            self.actual.recording = None;
        }

        Some(FinishedStep {
            purpose,
            result,
            report,
            before,
        })
    }

    /// Undoes a step that found the engine lost, and schedules a move to another engine.
    pub(crate) fn undo_and_move(&mut self, before: EngineState) {
        self.actual = before;
        self.needs_move = true;
        self.was_undone = true;
    }

    /// Forgets a session that is no longer needed, because nothing has to be cleaned up on a failed
    /// engine.
    pub(crate) fn abandon(&mut self) {
        self.actual = EngineState::default();
        self.needs_move = false;
        self.was_undone = false;
    }

    /// Handles a move to an engine that has only these lines.
    pub(crate) fn on_moved(&mut self, lines: BTreeSet<LineId>) {
        self.actual = EngineState {
            lines,
            // The previous engine's recording is still delivered.
            recording: self.actual.recording.take(),
            ..EngineState::default()
        };
    }

    /// Handles a move that was unnecessary, because the call can stay on its engine.
    pub(crate) fn on_stayed(&mut self, now: Ms) {
        self.not_before = self.was_undone.then_some(now + RETRY_DELAY);
        self.was_undone = false;
    }

    /// Handles a move that found no engine, and schedules the next attempt.
    pub(crate) fn on_no_engine(&mut self, now: Ms) {
        self.needs_move = true;
        self.not_before = Some(now + 2 * RETRY_DELAY);
    }
}
