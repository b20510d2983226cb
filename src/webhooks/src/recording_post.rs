//! Posts a recording as a signed WAV file, without holding it in memory.

use std::time::Duration;

use bytes::Bytes;
use callring_runtime::http::{Content, HttpError, Retries, RetryOn, Url, chunks};
use callring_runtime::util::{BulkheadLimits, wall};
use futures_util::TryStreamExt as _;
use hyper::{Method, Response};

use crate::audio::mixdown::Mixdown;
use crate::audio::pcm::WAV_HEADER;
use crate::locked;
use crate::webhook_client::WebhookClient;

/// The part of a response's body that is read.
const RESPONSE_MAX: usize = 65_536;
/// Each running upload has a connection, and about 300 kB of audio in memory.
pub(crate) const LIMITS: BulkheadLimits = BulkheadLimits {
    running: 64,
    waiting: 512,
    hangs_after: Duration::from_mins(1),
};

impl WebhookClient {
    /// Posts `audio` under the idempotency key `id`, and repeats that while the server is
    /// overloaded. The caller gives up after `limit`.
    ///
    /// # Errors
    /// If the audio cannot be read, or the server does not respond.
    pub async fn post_recording(
        &self,
        url: &Url,
        id: &str,
        headers: &[(&str, &str)],
        audio: &Mixdown,
        limit: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        let attempt = || self.post_once(url, id, headers, audio);
        let sent = Retries::within(limit).send(RetryOn::Overload, attempt);
        self.uploads.run(sent).await?
    }

    /// The signature precedes the body, so a signed recording is read twice.
    async fn post_once(
        &self,
        url: &Url,
        id: &str,
        headers: &[(&str, &str)],
        audio: &Mixdown,
    ) -> Result<Response<Bytes>, HttpError> {
        let settings = self.client.settings();
        let length = (WAV_HEADER + audio.bytes).to_string();
        let mut headers = headers.to_vec();
        headers.extend([
            ("content-type", "audio/wav"),
            ("content-length", &length),
            ("idempotency-key", id),
        ]);
        if let Some(authorization) = settings.authorization(url, None) {
            headers.push(("authorization", authorization));
        }
        let mut content = Content::new(&headers, Bytes::new());

        let signer = locked(&self.secrets).signer(Some(id), wall().as_secs());
        if let Some(mut signer) = signer {
            let mut wav = audio.wav();
            let unreadable = |error| HttpError::Unreached(format!("cannot read it: {error}"));
            while let Some(chunk) = wav.try_next().await.map_err(unreadable)? {
                signer.update(&chunk);
            }
            content.headers.extend(signer.finish());
        }

        let response = self
            .client
            .stream(Method::POST, url, content, Some(audio.wav()));
        let (head, body) = response.await?.into_parts();
        // The status decides, so a body that breaks off is only missing from an error message.
        let body = chunks::collect(body, RESPONSE_MAX)
            .await
            .unwrap_or_default();
        let body = Bytes::from(settings.redact(&body).into_owned());
        Ok(Response::from_parts(head, body))
    }
}
