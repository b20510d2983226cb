//! Posts a recording as a signed WAV file, without holding it in memory.

use bytes::Bytes;
use callring_proto::app::BoxError;
use callring_runtime::http::{Content, Url, chunks};
use callring_runtime::util::wall;
use futures_util::TryStreamExt as _;
use hyper::{Method, Response};

use crate::audio::mixdown::Mixdown;
use crate::audio::pcm::WAV_HEADER;
use crate::locked;
use crate::webhook_client::WebhookClient;

/// The part of a response's body that is read.
const RESPONSE_MAX: usize = 65_536;

impl WebhookClient {
    /// Posts `audio` under the idempotency key `id`. The signature precedes the body, so a signed
    /// recording is read twice.
    ///
    /// # Errors
    /// If the audio cannot be read, or the server does not respond.
    pub async fn post_recording(
        &self,
        url: &Url,
        id: &str,
        headers: &[(&str, &str)],
        audio: &Mixdown,
    ) -> Result<Response<Bytes>, BoxError> {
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
            while let Some(chunk) = wav.try_next().await? {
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
