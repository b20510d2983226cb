//! The HTTP client of one application: its trusted CAs, connections and HMAC request signatures.
//! Secrets are never printed.

use std::fmt::Write as _;
use std::sync::Mutex;

use bytes::Bytes;
use hyper::{Method, Response};
use ring::hmac::{Context, HMAC_SHA256, Key};

use super::config::RemoteConfig;
use super::locked;
use crate::http::{Client, HttpError, Url};
use crate::pki;
use crate::util::text_file::{PEM_MAX, read_bytes};
use crate::util::wall;

/// Sends HTTP requests on behalf of one application. The caller applies the timeout.
pub struct WebhookClient {
    /// The underlying client, for unsigned requests.
    pub client: Client,
    pub(super) secrets: Mutex<Secrets>,
}

/// The HMAC signing keys: none, one, or two during a rotation.
#[derive(Clone, Default)]
pub(super) struct Secrets(Vec<Key>);

impl Secrets {
    pub(super) fn read(config: &RemoteConfig) -> Result<Self, String> {
        let Some(path) = &config.secret_file else {
            return Ok(Self::default());
        };
        let text = pki::secret(path).map_err(|error| error.to_string())?;
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let keys: Vec<Key> = lines
            .map(|line| Key::new(HMAC_SHA256, line.as_bytes()))
            .collect();
        if !(1..=2).contains(&keys.len()) {
            return Err(format!(
                "{}: expected one or two secrets, one per line",
                path.display()
            ));
        }
        Ok(Self(keys))
    }

    fn sign(&self, body: &[u8]) -> Option<String> {
        self.0.first()?;
        let time = wall().as_secs();
        let mut signature = format!("t={time}");
        for key in &self.0 {
            let mut mac = Context::with_key(key);
            mac.update(format!("{time}.").as_bytes());
            mac.update(body);
            signature.push_str(", v1=");
            for byte in mac.sign().as_ref() {
                // Writing to a String cannot fail.
                let _ = write!(signature, "{byte:02x}");
            }
        }
        Some(signature)
    }
}

impl WebhookClient {
    /// Creates the client and reads the configured CA and secret files.
    ///
    /// # Errors
    /// The first file that is missing, accessible to other users, or malformed.
    pub fn new(config: &RemoteConfig) -> Result<Self, String> {
        let client = match &config.ca {
            None => Client::new(config.allow_plain),
            Some(path) => Client::trusting(&read_bytes(path, PEM_MAX)?, config.allow_plain)
                .map_err(|reason| format!("{}: {reason}", path.display()))?,
        };
        let secrets = Mutex::new(Secrets::read(config)?);
        Ok(Self { client, secrets })
    }

    /// Sends a GET and reads up to `max_bytes` of the response body.
    ///
    /// # Errors
    /// If no response was received. An HTTP error status is not an error here.
    pub async fn get(&self, url: &Url, max_bytes: usize) -> Result<Response<Bytes>, HttpError> {
        self.client
            .send((Method::GET, url), &[], Bytes::new(), max_bytes)
            .await
    }

    /// Sends a signed POST with these header fields.
    ///
    /// # Errors
    /// As for [`WebhookClient::get`].
    pub async fn post(
        &self,
        url: &Url,
        headers: &[(&str, &str)],
        body: Bytes,
        max_bytes: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let secrets = locked(&self.secrets).clone();
        let signature = secrets.sign(&body);
        let mut headers = headers.to_vec();
        headers.extend(
            signature
                .as_deref()
                .map(|value| ("callring-signature", value)),
        );
        self.client
            .send((Method::POST, url), &headers, body, max_bytes)
            .await
    }
}
