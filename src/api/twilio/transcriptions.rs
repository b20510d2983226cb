//! The resource `Transcriptions`. A transcription is stored by the time of its callback.

use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use callring_twiml::transcription_sid;
use callring_webhooks::twiml::archive::{Filter, Kind};
use serde_json::Value;

use super::pages::Selection;
use super::{AccountRequest, RestResult, TwilioError, dates};

impl AccountRequest<'_> {
    async fn find_transcription(&self, sid: &str) -> Result<Option<Value>, TwilioError> {
        match self.archive_for(sid, "TR") {
            Some(archive) => Ok(archive.resource(sid).await?),
            None => Ok(None),
        }
    }

    /// Lists the transcriptions of the account, or of one recording.
    pub(super) async fn list_transcriptions(&self, recording: Option<&str>) -> RestResult {
        dates::reject_others(&self.form, &[])?;
        if let Some(recording) = recording {
            let found = self
                .find_transcription(&transcription_sid(recording))
                .await?;
            return self
                .respond_page("transcriptions", Vec::from_iter(found))
                .await;
        }

        let all = Selection {
            earliest: 0,
            latest: u64::MAX,
            filter: Filter::default(),
        };
        let stored = self.list_stored(Kind::Transcription, &all).await?;
        self.respond_merged("transcriptions", Vec::new(), stored)
            .await
    }

    /// Fetches or deletes a transcription. A `name` with `.txt` after the SID selects its text.
    pub(super) async fn serve_transcription(
        &self,
        method: &str,
        recording: Option<&str>,
        name: &str,
    ) -> RestResult {
        let sid = name.trim_end_matches(".txt");
        let found = self.find_transcription(sid).await?;
        let is_of_recording =
            |found: &Value| recording.is_none_or(|sid| found["recording_sid"] == sid);
        let (Some(resource), Some(archive)) = (found.filter(is_of_recording), self.archive())
        else {
            return Err(self.not_found());
        };

        if method == "DELETE" {
            archive.delete(&resource).await?;
            return Ok(StatusCode::NO_CONTENT.into_response());
        }

        Ok(match resource["transcription_text"].as_str() {
            Some(text) if sid != name => text.to_owned().into_response(),
            _ => self.respond(resource),
        })
    }
}
