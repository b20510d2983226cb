//! Transcribes a call's recordings after their upload (SIP.md S12.1).
//!
//! If a recording is to be transcribed, its upload keeps its audio, and a [`TranscriptionJob`]
//! is queued for that audio. Each run of the task transcribes the next part, which becomes a
//! `transcribed` event. The job is then queued again with the offset of the following part. A last
//! run without an offset deletes the audio. That run starts only after the call's record has the
//! text of the last part, so a member that takes the call over can repeat any run.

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

/// Starts the next task, once the uploads have saved their audio. At most one text waits in the
/// inbox, because each may be large.
pub(super) fn start_next(state: &mut State, call: &mut Call<'_, ()>) {
    let is_due = state.transcriptions.len() > 0
        && state.uploads.len() == 0
        && state.events.inbox.events("transcribed").next().is_none();
    if is_due && state.transcriptions.try_start() {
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
