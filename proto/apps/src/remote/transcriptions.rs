//! Transcribes a call's recordings (SIP.md S12.1).
//!
//! If a recording is to be transcribed, its upload keeps its audio, and a [`TranscriptionJob`]
//! is queued for that audio. Each run of the task transcribes the next part, which becomes a
//! `transcribed` event. The job is then queued again with the offset of the following part. A last
//! run without an offset deletes the audio. That run starts only after the call's record has the
//! text of the last part, so a member that takes the call over can repeat any run.
//!
//! All runs wait for the call's uploads. For a spooled recording, only the deletion does so for
//! longer than a few seconds, and `over` does not wait for that deletion.

use std::time::Duration;

use callring_app::{Call, Task, TaskOutcome};
use serde_json::json;

use super::events::{AppEvent, truncate};
use super::inbox::InboxEntry;
use super::state::State;
use super::task_payloads::TRANSCRIPTION_TASK;
use crate::common::Ms;
use crate::media::speech::{TRANSCRIBE, TranscribedPart, TranscriptionJob};

/// Long enough for the retries of one part, and for waiting behind other recordings.
const TIMEOUT: Duration = Duration::from_mins(20);

/// Returns a queued job, unless it only deletes audio.
fn job_with_text(payload: &str) -> Option<TranscriptionJob> {
    let job = serde_json::from_str::<TranscriptionJob>(payload).ok()?;
    job.offset.is_some().then_some(job)
}

/// Returns when a queued job stops waiting for the uploads, if it ever does.
fn waits_until(payload: &str) -> Option<Ms> {
    job_with_text(payload)?.waits_until_ms
}

/// Returns the next time at which a job stops waiting for the uploads.
pub(super) fn deadline(state: &State, now: Ms) -> Option<Ms> {
    let deadlines = state
        .transcriptions
        .iter()
        .filter_map(|job| waits_until(job));
    deadlines.filter(|at| *at > now).min()
}

/// Returns whether the call's `over` must wait for a job.
pub(super) fn precedes_over(state: &State) -> bool {
    let mut jobs = state.transcriptions.iter();
    jobs.any(|job| state.uploads.len() == 0 || job_with_text(job).is_some())
}

/// Starts the next task that is due. At most one text waits in the inbox, because each may be
/// large.
pub(super) fn start_next(state: &mut State, call: &mut Call<'_, ()>, now: Ms) {
    let is_uploaded = state.uploads.len() == 0;
    let is_due = |job: &String| is_uploaded || waits_until(job).is_some_and(|at| at <= now);
    let has_room = state.events.inbox.events("transcribed").next().is_none();
    if has_room && state.transcriptions.try_start_if(is_due) {
        call.run_task(
            TRANSCRIPTION_TASK,
            Task::of_state(TRANSCRIBE).timeout(TIMEOUT),
        );
    }
}

/// Queues the event of a part that has been transcribed, and the next step for its upload.
pub(super) fn on_outcome(state: &mut State, outcome: &TaskOutcome, now: Ms) {
    let job = serde_json::from_slice::<TranscriptionJob>(&state.transcriptions.first());
    state.transcriptions.on_outcome(outcome, now);
    let (Ok(mut job), Ok(result)) = (job, outcome) else {
        return;
    };
    // A job without an offset has only deleted the audio.
    if job.offset.is_none() {
        return;
    }

    let part = serde_json::from_slice(result).unwrap_or_else(|_| TranscribedPart {
        error: Some("the task has an unexpected result".to_owned()),
        ..TranscribedPart::default()
    });
    let event = AppEvent::Transcribed {
        name: &job.name,
        text: &part.text,
        last: job.is_last && part.next_offset.is_none(),
        error: part.error.as_deref().map(truncate),
    };
    state
        .events
        .inbox
        .push(InboxEntry::Event(event.to_stored()));

    job.offset = part.next_offset;
    state.transcriptions.push_front(json!(job).to_string());
}
