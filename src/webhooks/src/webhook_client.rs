//! The HTTP client of one application: its trusted CAs, its connections and its signing secrets.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use callring_runtime::http::{Client, Content, HttpError, SharedHttpSettings, Url};
use callring_runtime::util::text_file::{PEM_MAX, read_bytes};
use callring_runtime::util::{Bulkhead, wall};
use callring_twiml::{DOCUMENT_MAX, Request};
use data_encoding::BASE64;
use hyper::{Method, Response};

use crate::config::RemoteConfig;
use crate::locked;
use crate::recording_post;
use crate::signing::Secrets;

/// Sends HTTP requests on behalf of one application. The caller applies the timeout.
pub struct WebhookClient {
    /// The underlying client, for unsigned requests.
    pub client: Client,
    pub(crate) secrets: Arc<Mutex<Secrets>>,
    /// The URLs in the application's settings.
    configured_urls: Vec<Url>,
    /// Limits the posts to `recordings`.
    pub(crate) uploads: Bulkhead,
}

/// Returns the Authorization header for `USER:PASSWORD`.
pub fn basic_authorization(login: &str) -> String {
    format!("Basic {}", BASE64.encode(login.as_bytes()))
}

impl WebhookClient {
    /// Creates the client and reads the configured CA and secret files.
    ///
    /// # Errors
    /// The first file that is missing, accessible to other users, or malformed.
    pub fn new(config: &RemoteConfig) -> Result<Self, String> {
        let settings = SharedHttpSettings::default();
        settings.replace(config.http.load()?);
        Self::with_settings(config, &settings)
    }

    /// Like [`WebhookClient::new`], with the HTTP settings of a running node.
    pub(crate) fn with_settings(
        config: &RemoteConfig,
        settings: &SharedHttpSettings,
    ) -> Result<Self, String> {
        let client = match &config.ca {
            None => Client::new(config.allow_plain),
            Some(path) => Client::trusting(&read_bytes(path, PEM_MAX)?, config.allow_plain)
                .map_err(|reason| format!("{}: {reason}", path.display()))?,
        };
        config.speech.check_keys()?;

        let others = [&config.cdr, &config.recordings, &config.tts_url];
        let configured_urls = config
            .urls
            .iter()
            .chain(others.into_iter().flatten())
            .chain(config.streams.urls.iter().map(|bot| &bot.http))
            .chain(config.twiml.iter().flat_map(|twiml| &twiml.urls));

        Ok(Self {
            client: client.with_settings(settings),
            secrets: Arc::new(Mutex::new(Secrets::read(config)?)),
            configured_urls: configured_urls.cloned().collect(),
            uploads: Bulkhead::new(recording_post::LIMITS),
        })
    }

    /// Returns the header fields of a WebSocket upgrade request to `url`. `text` is that URL as it
    /// was written, which is what gets signed. Authorization is added under the same condition as
    /// in [`WebhookClient::get`].
    pub fn upgrade_headers(&self, url: &Url, text: &str) -> Vec<(String, String)> {
        let secrets = locked(&self.secrets).clone();
        let settings = self.client.settings();
        let mut headers = secrets.sign(None, wall().as_secs(), text.as_bytes());
        headers.extend(secrets.sign_as_twilio(text));

        let authorization = settings.authorization(url, Some(&self.configured_urls));
        headers.extend(authorization.map(|value| ("authorization".into(), value.into())));
        headers.push((
            "user-agent".into(),
            concat!("callring/", env!("CARGO_PKG_VERSION")).into(),
        ));
        headers
    }

    /// Sends a request of a TwiML application to its `url`, at most once.
    pub(crate) async fn send_as_twilio(
        &self,
        url: &Url,
        request: &Request,
        token: &str,
    ) -> Result<Response<Bytes>, HttpError> {
        let body = request.body();
        let (_, login) = request.url();
        let method = if body.is_some() {
            Method::POST
        } else {
            Method::GET
        };

        let mut headers = Vec::new();
        let mut add = |name: &str, value: String| headers.push((name.to_owned(), value));
        if body.is_some() {
            add(
                "content-type",
                "application/x-www-form-urlencoded; charset=UTF-8".to_owned(),
            );
        }
        if !request.cookie.is_empty() {
            add("cookie", request.cookie.clone());
        }
        if let Some(login) = login {
            add("authorization", basic_authorization(&login));
        }
        add("i-twilio-idempotency-token", token.to_owned());
        headers.extend(locked(&self.secrets).sign_as_twilio(&request.signed_text()));

        let content = Content {
            headers,
            body: body.unwrap_or_default().into(),
        };
        self.client
            .exchange_once((method, url), &self.configured_urls, content, DOCUMENT_MAX)
            .await
    }

    /// Returns whether `password` is one of the application's secrets, or `None` if it has none.
    pub fn has_secret(&self, password: &[u8]) -> Option<bool> {
        locked(&self.secrets).contains(password)
    }

    pub(crate) fn keyed_hash(&self, text: &str) -> Option<u64> {
        locked(&self.secrets).keyed_hash(text)
    }

    /// Sends a GET and reads up to `max_bytes` of the response body. The application may have
    /// chosen `url`, so the request gets an Authorization header only if that is also the header of
    /// a URL in the application's settings.
    ///
    /// # Errors
    /// If no response was received. An HTTP error status is not an error here.
    pub async fn get(&self, url: &Url, max_bytes: usize) -> Result<Response<Bytes>, HttpError> {
        self.get_with(url, &[], max_bytes).await
    }

    /// Like [`WebhookClient::get`], with these header fields.
    pub async fn get_with(
        &self,
        url: &Url,
        headers: &[(&str, &str)],
        max_bytes: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let target = (Method::GET, url);
        let own = Some(&*self.configured_urls);
        let content = &mut || Content::new(headers, Bytes::new());
        self.client.exchange(target, own, content, max_bytes).await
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
        self.post_each(url, headers, &mut || body.clone(), max_bytes)
            .await
    }

    /// Like [`WebhookClient::post`], but calls `body` each time that the request is sent.
    pub(crate) async fn post_each(
        &self,
        url: &Url,
        headers: &[(&str, &str)],
        body: &mut (dyn FnMut() -> Bytes + Send),
        max_bytes: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let secrets = locked(&self.secrets).clone();
        let id = headers
            .iter()
            .find(|(name, _)| *name == "idempotency-key")
            .map(|(_, value)| *value);

        let signed = &mut || {
            let mut content = Content::new(headers, body());
            let signatures = secrets.sign(id, wall().as_secs(), &content.body);
            content.headers.extend(signatures);
            content
        };

        let target = (Method::POST, url);
        self.client.exchange(target, None, signed, max_bytes).await
    }
}
