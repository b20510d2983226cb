//! Posts to a speech server with its API key.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use callring_runtime::http::{HttpError, Retries, RetryOn, Url, describe_response, retry_after};
use callring_runtime::pki;
use callring_runtime::util::{BulkheadRefusal, DirectoryThreads};
use hyper::StatusCode;

use super::config::SpeechConfig;
use crate::WebhookClient;

/// Why a speech server has given no result.
#[derive(Debug, thiserror::Error)]
pub enum SpeechError {
    /// The same request may succeed soon.
    #[error("{reason}")]
    Unavailable {
        reason: String,
        retry_after: Option<Duration>,
    },
    #[error("no response within {} ms", .0.as_millis())]
    TimedOut(Duration),
    #[error("{0}")]
    Failed(String),
}

impl SpeechError {
    fn unavailable(reason: impl ToString) -> Self {
        Self::Unavailable {
            reason: reason.to_string(),
            retry_after: None,
        }
    }
}

impl From<BulkheadRefusal> for SpeechError {
    fn from(refusal: BulkheadRefusal) -> Self {
        Self::unavailable(HttpError::from(refusal))
    }
}

fn read_key(path: &Path) -> Result<String, String> {
    let text = pki::secret(path).map_err(|error| error.to_string())?;
    let key = text.trim();
    if !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_graphic()) {
        Ok(key.to_owned())
    } else {
        Err(format!(
            "{}: expected only the API key, on one line",
            path.display()
        ))
    }
}

impl SpeechConfig {
    /// Checks that the key files are usable.
    pub(crate) fn check_keys(&self) -> Result<(), String> {
        self.stt_key_file
            .iter()
            .chain(&self.tts_key_file)
            .try_for_each(|path| read_key(path).map(drop))
    }
}

/// One request.
pub(super) struct Post<'a> {
    pub(super) url: &'a Url,
    pub(super) key_file: Option<&'a Path>,
    pub(super) headers: &'a [(&'a str, &'a str)],
    pub(super) body: Bytes,
    pub(super) response_max: usize,
    /// Whether an error may quote the response, which can repeat the request's text.
    pub(super) may_quote: bool,
    pub(super) retries: Retries,
}

impl Post<'_> {
    /// Returns the body of a successful response.
    pub(super) async fn send(self, client: &WebhookClient) -> Result<Bytes, SpeechError> {
        let key = match self.key_file.map(Path::to_owned) {
            Some(path) => {
                let read = DirectoryThreads::of_file(&path).run(move || read_key(&path));
                let key = read
                    .await
                    .map_err(|error| format!("cannot read the key: {error}"));
                Some(key.flatten())
            }
            None => None,
        };
        let key = key.transpose().map_err(SpeechError::unavailable)?;
        let bearer = key.as_ref().map(|key| format!("Bearer {key}"));
        let mut headers = self.headers.to_vec();
        headers.extend(bearer.as_deref().map(|bearer| ("authorization", bearer)));

        let attempt = || client.post(self.url, &headers, self.body.clone(), self.response_max);
        let response = self.retries.send(RetryOn::ServerErrors, attempt);
        let response = response.await.map_err(|error| match error {
            HttpError::TooLarge(_) => SpeechError::Failed(error.to_string()),
            _ => SpeechError::unavailable(error),
        })?;
        let status = response.status();
        if status == StatusCode::OK {
            return Ok(response.into_body());
        }

        // The error quotes the response only where that is allowed, and never with the API key.
        let may_quote = self.may_quote && !status.is_success();
        let quoted = response.map(|body| match key {
            _ if !may_quote => Bytes::new(),
            Some(key) => String::from_utf8_lossy(&body)
                .replace(&key, "[redacted]")
                .into(),
            None => body,
        });
        let error = describe_response(self.url, &quoted);
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            Err(SpeechError::Unavailable {
                reason: error,
                retry_after: retry_after(&quoted),
            })
        } else {
            Err(SpeechError::Failed(error))
        }
    }
}
