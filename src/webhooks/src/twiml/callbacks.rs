//! Sends a call's queued callbacks, and stores its ended legs and conferences.
//!
//! A *callback* is a request that notifies a TwiML application of a change, and whose response is
//! ignored. The call keeps a queue of them in its record, and runs one task for each in turn.

use std::sync::Arc;

use callring_proto::app::{BoxError, TaskRun};
use callring_twiml::{Effect, Queued, Request};
use serde_json::Value;

use super::{Twiml, now, send};
use crate::RemoteApps;

/// For how many ms a callback without `after_uploads` waits for its recording.
const UPLOAD_TIME_MS: u64 = 60_000;

/// The parameters that a recording has once it is stored, each with its field.
const RECORDING_PARAMS: [(&str, &str); 4] = [
    ("RecordingStatus", "status"),
    ("RecordingDuration", "duration"),
    ("RecordingChannels", "channels"),
    ("RecordingStartTime", "start_time"),
];

impl Twiml {
    /// Completes the callback of a recording. Returns `None` if its status is not wanted.
    async fn recording_callback(
        &self,
        queued: &Queued,
        sid: &str,
        mut request: Request,
    ) -> Result<Option<Request>, BoxError> {
        let recording = self.storage()?.await_recording(sid).await?;
        // In a record of release 0.1.1, the callback was queued without waiting for the call's
        // uploads, so a missing recording may still be stored.
        let may_still_be_uploaded = !queued.after_uploads && now() < queued.at + UPLOAD_TIME_MS;
        if recording.is_none() && may_still_be_uploaded {
            return Err("the recording is not stored yet".into());
        }

        let status = if recording.is_some() {
            "completed"
        } else {
            "absent"
        };
        let is_wanted = queued
            .statuses
            .as_ref()
            .is_none_or(|wanted| wanted.contains(status));
        let Some(recording) = recording else {
            request
                .params
                .push(("RecordingStatus".into(), status.into()));
            return Ok(is_wanted.then_some(request));
        };

        for (name, field) in RECORDING_PARAMS {
            let value = match &recording[field] {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            request.params.push((name.to_owned(), value));
        }
        Ok(is_wanted.then_some(request))
    }
}

/// Runs the task [`SEND_CALLBACK`](callring_apps::remote::task_payloads::SEND_CALLBACK). An error
/// makes the call repeat it.
pub(crate) async fn send_callback(
    apps: Arc<RemoteApps>,
    run: TaskRun,
) -> Result<Vec<u8>, BoxError> {
    let queued: Queued = serde_json::from_slice(&run.task.payload)?;
    let app = &apps.app(&queued.app).ok_or("no such application")?;
    let twiml = app
        .twiml
        .as_ref()
        .ok_or("the application has no `twiml_url`")?;

    let request = match queued.effect.clone() {
        Effect::Callback(request) => Some(request),
        Effect::Archive(resource) => {
            if let Some(archive) = &twiml.storage {
                archive.put_ended(resource).await?;
            }
            None
        }
        Effect::RecordingCallback(sid, request) => {
            let completed = twiml.recording_callback(&queued, &sid, request).await;
            completed.inspect_err(|error| app.recording_failed(run.key, error))?
        }
    };
    let Some(request) = request else {
        return Ok(Vec::new());
    };

    let hosts = Some(&apps.callback_hosts);
    match send(app, Some(run.key), &request, &queued.token, hosts).await {
        Err(error) if error.is_unsent() => Err(error.into()),
        // A request that may have reached the application is not repeated, whatever its outcome.
        _ => Ok(Vec::new()),
    }
}
