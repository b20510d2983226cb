//! The HTTP requests that a TwiML application receives, in the form in which Twilio sends them.
//!
//! A [`Target`] is a URL with its method, and a [`Request`] adds the parameters and the cookies.
//! There are two kinds of request. One for a document is sent while an event is handled, and its
//! [`Reply`] goes to the interpreter. A *callback* only notifies the application. It is an
//! [`Effect`], which waits in the call's record and is sent in the background.

use std::time::{Duration, UNIX_EPOCH};

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use url::Url;
use url::form_urlencoded::Serializer;

/// The version of Twilio's API.
pub const API_VERSION: &str = "2010-04-01";

/// The names and values of a request's parameters.
pub type Params = Vec<(String, String)>;

pub(crate) fn params<const N: usize>(pairs: [(&str, &str); N]) -> Params {
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
}

/// Formats ms since the Unix epoch as in RFC 2822.
#[must_use]
pub fn date(ms: u64) -> String {
    httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(ms)).replace("GMT", "+0000")
}

/// Returns the seconds since the Unix epoch of a text that [`date`] has written.
#[must_use]
pub fn parse_date(text: &str) -> Option<u64> {
    let time = httpdate::parse_http_date(&text.replace("+0000", "GMT")).ok()?;
    Some(time.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

/// A URL and the method with which it is requested.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// An absolute `http` or `https` URL.
    pub url: String,
    /// Whether the method is GET rather than POST.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_get: bool,
}

impl Target {
    /// Resolves `reference` against `base`, which may be empty.
    ///
    /// # Errors
    /// If the result is not an HTTP URL.
    pub fn resolve(base: &str, reference: &str, is_get: bool) -> Result<Self, String> {
        let base = Url::parse(base).ok();
        let parsed = Url::options().base_url(base.as_ref()).parse(reference);

        match parsed {
            Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(Self {
                url: url.into(),
                is_get,
            }),
            _ => {
                // The credentials and the query may be secret.
                let shown = reference.rsplit('@').next().unwrap_or_default();
                let shown = shown.split('?').next().unwrap_or_default();
                Err(format!("{shown:?} is not an http or https URL"))
            }
        }
    }

    /// Returns its method.
    #[must_use]
    pub const fn method(&self) -> &'static str {
        if self.is_get { "GET" } else { "POST" }
    }

    /// Returns whether the URL's path ends in `.mp3` or `.wav`. Such a URL is played as audio, and
    /// is not requested as a document.
    #[must_use]
    pub fn is_audio(&self) -> bool {
        let path = self.shown().to_ascii_lowercase();
        path.ends_with(".mp3") || path.ends_with(".wav")
    }

    /// Returns the URL without its credentials and its fragment, and `USER:PASSWORD` if it has any.
    #[must_use]
    pub fn split_login(&self) -> (String, Option<String>) {
        let Ok(mut url) = Url::parse(&self.url) else {
            return (self.url.clone(), None);
        };

        let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let login = percent_decode_str(&login).decode_utf8_lossy().into_owned();

        // These cannot fail, because an HTTP URL has a host.
        let _ = url.set_username("");
        let _ = url.set_password(None);
        url.set_fragment(None);

        (url.into(), Some(login).filter(|login| login != ":"))
    }

    /// Returns the URL without its credentials and its query, which may be secret. It is empty if
    /// the URL is invalid.
    #[must_use]
    pub fn shown(&self) -> String {
        Url::parse(&self.url)
            .map(|url| url.origin().ascii_serialization() + url.path())
            .unwrap_or_default()
    }
}

/// A request with Twilio's parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Where it goes.
    pub target: Target,
    /// Its parameters.
    pub params: Params,
    /// The value of its Cookie header, which may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cookie: String,
}

impl Request {
    /// Returns the URL to request, and `USER:PASSWORD` if the target's URL had credentials. For a
    /// GET, the URL includes the parameters.
    #[must_use]
    pub fn url(&self) -> (String, Option<String>) {
        let (text, login) = self.target.split_login();
        match Url::parse(&text) {
            Ok(mut url) if self.target.is_get => {
                url.query_pairs_mut().extend_pairs(&self.params);
                (url.into(), login)
            }
            _ => (text, login),
        }
    }

    /// Returns the body of a POST.
    #[must_use]
    pub fn body(&self) -> Option<String> {
        (!self.target.is_get).then(|| {
            Serializer::new(String::new())
                .extend_pairs(&self.params)
                .finish()
        })
    }

    /// Returns the text of which `X-Twilio-Signature` is the MAC.
    #[must_use]
    pub fn signed_text(&self) -> String {
        let (mut text, _) = self.url();
        if self.target.is_get {
            return text;
        }

        let mut sorted = Vec::from_iter(&self.params);
        sorted.sort();
        sorted.dedup();
        for (name, value) in sorted {
            text.push_str(name);
            text.push_str(value);
        }
        text
    }
}

/// The response to a [`Request`].
#[derive(Clone, Debug, Default)]
pub struct Reply {
    /// Its status code.
    pub status: u16,
    /// Its Content-Type.
    pub content_type: String,
    /// Its Location.
    pub location: Option<String>,
    /// The values of its Set-Cookie headers.
    pub cookies: Vec<String>,
    /// Its body, which may be left empty for an audio response.
    pub body: Vec<u8>,
}

impl Reply {
    pub(crate) fn has_type(&self, start: &str) -> bool {
        self.content_type.to_ascii_lowercase().starts_with(start)
    }

    /// Returns where the request for `target` is repeated, if this is a redirect.
    pub(crate) fn redirect(&self, target: &Target) -> Option<Result<Target, String>> {
        if !(300..400).contains(&self.status) {
            return None;
        }

        let location = self.location.as_ref()?;
        // Only 307 and 308 keep the method. The earlier redirect codes change it to GET.
        let next = Target::resolve(&target.url, location, target.is_get || self.status < 307);
        Some(next.map_err(|reason| format!("Location: {reason}")))
    }
}

/// An [`Effect`] as it waits in its call's record, in JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Queued {
    /// The application's name.
    pub app: String,
    /// Its idempotency token.
    pub token: String,
    /// When it was queued, in ms since the Unix epoch.
    pub at: u64,
    /// Whether the effect waits until the call has uploaded its recordings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_uploads: bool,
    /// Whether the effect [only reports progress](Effect::is_progress).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_progress: bool,
    /// The values of `RecordingStatus` that a recording's callback subscribes to. `None` means all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statuses: Option<String>,
    /// The work.
    pub effect: Effect,
}

/// Background work of a call, which runs while the verbs continue. The callbacks to one server keep
/// their order, except that later ones overtake a callback that waits for an upload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Sends a request whose response is not used.
    Callback(Request),
    /// Sends a callback once the recording with this SID is stored, and adds the recording's status
    /// and duration to it.
    RecordingCallback(String, Request),
    /// Stores the REST resource of an ended leg, an ended conference or a finished transcription.
    Archive(Value),
}

impl Effect {
    /// Returns whether this callback reports a passing state of a leg or a participant, whose end
    /// has a callback of its own. A call that has too many callbacks drops these first.
    #[must_use]
    pub fn is_progress(&self) -> bool {
        let Self::Callback(request) = self else {
            return false;
        };
        let param = |wanted: &str| {
            let found = request.params.iter().find(|(name, _)| name == wanted);
            found.map_or("", |(_, value)| value)
        };

        let is_call_progress = param("CallbackSource") == "call-progress-events"
            && matches!(param("CallStatus"), "initiated" | "ringing" | "in-progress");
        let change = param("StatusCallbackEvent").strip_prefix("participant-");
        is_call_progress
            || matches!(
                change,
                Some("mute" | "unmute" | "hold" | "unhold" | "modify")
            )
    }
}
