//! The resource `Recordings`.

use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use serde_json::{Value, json};

use super::{Account, Failure, Outcome, respond};
use crate::remote::twiml::{Twiml, is_sid};

/// Returns the audio of `SID` or `SID.wav`. As at Twilio, the SID is the only credential.
pub(super) async fn audio(twiml: &Twiml, name: &str) -> Result<Option<Bytes>, Failure> {
    let sid = name.trim_end_matches(".wav").trim_end_matches(".mp3");
    match twiml.storage.as_ref().filter(|_| is_sid(sid, "RE")) {
        Some(storage) => Ok(storage.audio(sid).await?),
        None => Ok(None),
    }
}

impl Account<'_> {
    fn with_media_url(&self, mut recording: Value) -> Value {
        let path = recording["uri"]
            .as_str()
            .unwrap_or_default()
            .trim_end_matches(".json");
        recording["media_url"] = json!(format!("{}{path}", self.settings().api_url));
        recording
    }

    pub(super) async fn list_recordings(&self, owner: Option<&str>) -> Outcome {
        let (mut all, (start, size)) = (Vec::new(), self.window());
        if let Some(storage) = &self.twiml.storage {
            // One more shows whether there is a next page.
            let recordings = storage.recordings(owner, start + size + 1).await?;
            all.extend(
                recordings
                    .into_iter()
                    .map(|recording| self.with_media_url(recording)),
            );
        }
        self.page("recordings", all)
    }

    pub(super) async fn recording(&self, method: &str, sid: &str) -> Outcome {
        let storage = self
            .twiml
            .storage
            .as_ref()
            .filter(|_| is_sid(sid, "RE"))
            .ok_or_else(|| self.not_found())?;
        if method == "GET" {
            let recording = storage.await_recording(sid).await?;
            return respond(self.with_media_url(recording.ok_or_else(|| self.not_found())?));
        }

        match storage.delete_recording(sid).await? {
            true => Ok(StatusCode::NO_CONTENT.into_response()),
            false => Err(self.not_found()),
        }
    }
}
