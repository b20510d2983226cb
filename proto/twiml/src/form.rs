//! Reads and validates the parameters of a request to Twilio's REST API.
//!
//! A [`Form`] keeps the decoded names and values, and its methods convert them to URLs, numbers and
//! verbs. An invalid value yields the error code with which the API rejects the request.

use serde::{Deserialize, Serialize};
use url::form_urlencoded;

use crate::dial::redirect_to;
use crate::document::{Element, parse};
use crate::session::Callback;
use crate::webhook::{Params, Target};

/// Twilio's error code and a message.
pub type Invalid = (u32, String);

/// Twilio's error codes.
pub(crate) const INVALID_PARAMETER: u32 = 20_001;
pub(crate) const INVALID_URL: u32 = 21_205;
const PARSE_FAILED: u32 = 12_100;

/// The parameters of a request to the REST API.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Form(pub Params);

impl Form {
    /// Decodes a body or a query.
    #[must_use]
    pub fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    /// Returns the first value of a parameter, unless it is empty.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, value)| key == name && !value.is_empty())
            .map(|(_, value)| &**value)
    }

    /// Returns a boolean parameter.
    #[must_use]
    pub fn flag(&self, name: &str) -> Option<bool> {
        self.get(name)
            .map(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Returns all values of a parameter, separated by spaces.
    pub(crate) fn joined(&self, name: &str) -> Option<String> {
        let values: Vec<&str> = self
            .0
            .iter()
            .filter(|(key, _)| key == name)
            .map(|(_, value)| &**value)
            .collect();
        (!values.is_empty()).then(|| values.join(" "))
    }

    /// Returns a numeric parameter.
    ///
    /// # Errors
    /// If it is not a number from 1 to `max`.
    pub fn number(&self, name: &str, max: u64) -> Result<Option<u64>, Invalid> {
        let parse = |text: &str| {
            text.parse()
                .ok()
                .filter(|number| (1..=max).contains(number))
        };
        let invalid = || {
            (
                INVALID_PARAMETER,
                format!("{name} must be a number from 1 to {max}"),
            )
        };
        self.get(name)
            .map(|text| parse(text).ok_or_else(invalid))
            .transpose()
    }

    /// Returns a parameter that must have one of these values.
    ///
    /// # Errors
    /// If the parameter has any other value.
    pub fn choice(&self, name: &str, choices: &[&str]) -> Result<Option<&str>, Invalid> {
        match self.get(name) {
            Some(value) if !choices.contains(&value) => Err((
                INVALID_PARAMETER,
                format!("{name} must be {}", choices.join(" or ")),
            )),
            value => Ok(value),
        }
    }

    /// Returns the URL in a parameter, with its HTTP method. `url` and `method` are the names of
    /// the two parameters.
    ///
    /// # Errors
    /// If it is not an HTTP URL.
    pub fn target(&self, url: &str, method: &str) -> Result<Option<Target>, Invalid> {
        let is_get = self
            .get(method)
            .is_some_and(|value| value.eq_ignore_ascii_case("GET"));
        self.get(url)
            .map(|text| Target::resolve("", text, is_get))
            .transpose()
            .map_err(|reason| (INVALID_URL, format!("{url}: {reason}")))
    }

    /// Returns the `StatusCallback` with its method and events.
    pub(crate) fn callback(&self) -> Result<Option<Callback>, Invalid> {
        let events = self
            .joined("StatusCallbackEvent")
            .unwrap_or("completed".into());
        Ok(self
            .target("StatusCallback", "StatusCallbackMethod")?
            .map(|target| Callback { target, events }))
    }

    /// Returns the verbs that `Url` or `Twiml` gives, and adds their warnings.
    pub(crate) fn verbs(
        &self,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Vec<Element>>, Invalid> {
        if let Some(target) = self.target("Url", "Method")? {
            return Ok(Some(vec![redirect_to(&target)]));
        }
        let Some(twiml) = self.get("Twiml") else {
            return Ok(None);
        };

        let document =
            parse(twiml.as_bytes()).map_err(|reason| (PARSE_FAILED, format!("Twiml: {reason}")))?;
        warnings.extend(document.warnings);
        Ok(Some(document.verbs))
    }

    /// Returns a warning for each of the first eight parameters that `supported` does not list.
    /// `supported` has names that are separated by spaces.
    pub(crate) fn unsupported_warnings(&self, supported: &str) -> Vec<String> {
        self.0
            .iter()
            .filter(|(name, _)| supported.split_whitespace().all(|listed| listed != name))
            .take(8)
            .map(|(name, _)| format!("the parameter {name:.64} is not supported, and is ignored"))
            .collect()
    }

    /// Converts the recording parameters and `TimeLimit` to the equivalent attributes of a `Dial`,
    /// so that the code for `Dial` can apply them.
    pub(crate) fn call_options(&self) -> Result<Element, Invalid> {
        let mode = match self.choice("RecordingChannels", &["mono", "dual"])? {
            Some("dual") => "record-from-answer-dual",
            _ => "true",
        };
        let track = self.choice("RecordingTrack", &["inbound", "outbound", "both"])?;
        let callback = self.target("RecordingStatusCallback", "RecordingStatusCallbackMethod")?;
        let method = callback.as_ref().map(|target| target.method().to_owned());
        let limit = self.number("TimeLimit", 86_400)?;
        let is_recorded = self.flag("Record") == Some(true);

        let events = self.joined("RecordingStatusCallbackEvent");
        let attributes = [
            ("timeLimit", limit.map(|seconds| seconds.to_string())),
            ("record", is_recorded.then(|| mode.to_owned())),
            ("recordingTrack", track.map(str::to_owned)),
            ("recordingStatusCallback", callback.map(|target| target.url)),
            ("recordingStatusCallbackMethod", method),
            ("recordingStatusCallbackEvent", events),
        ];

        Ok(Element {
            attributes: attributes
                .into_iter()
                .filter_map(|(name, value)| Some((name.to_owned(), value?)))
                .collect(),
            ..Element::default()
        })
    }
}
