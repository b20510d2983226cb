//! The types and checks that the arguments of several commands share.
//!
//! Most are newtypes that validate while they are deserialised, so a command that has parsed needs
//! no further check of those arguments. The error messages are sent to the application.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use callring_app::Callee;
use callring_base::ids::CallId;
use callring_sip::Uri;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::common::Ms;
use crate::media::commands::{DTMF_PREFIX, SAY_PREFIX, SAY_TEXT_MAX, Tracks};
use crate::media::conversation::ConversationOptions;
use crate::media::ivr::DIGIT_PAUSE;
use crate::media::speech::is_language;

pub(super) const ROUTE_PREFIX: &str = "route:";

/// The maximum number of targets or prompts in a command.
const LIST_MAX: usize = 32;
const NAME_MAX: usize = 64;
/// 30 days, because records count milliseconds in 32 bits.
const SECONDS_MAX: f64 = 2_592_000.0;
pub(super) const DTMF_DIGITS: &str = "0123456789*#ABCD";
/// The size limit for the body of a signal or request.
pub(super) const BODY_MAX: usize = 4 * 1024;
/// The maximum number of DTMF digits in one `digits` event or `dtmf` command.
pub(super) const DIGITS_MAX: u8 = 64;
/// The range of the pause that ends an utterance.
const PAUSE_RANGE: RangeInclusive<Ms> = 200..=60_000;
/// Its length unless a command has another.
pub(super) const PAUSE_DEFAULT: Ms = 800;

/// The name of a leg, a timer, a recording or a version.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Name(pub(super) String);

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        if (1..=NAME_MAX).contains(&name.len()) && !name.contains(char::is_control) {
            Ok(Self(name))
        } else {
            Err(format!(
                "expected a name of 1 to {NAME_MAX} bytes, without control characters"
            ))
        }
    }
}

/// A language tag, such as `en-US`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Language(pub(super) String);

impl TryFrom<String> for Language {
    type Error = &'static str;

    fn try_from(tag: String) -> Result<Self, Self::Error> {
        if is_language(&tag) {
            Ok(Self(tag))
        } else {
            Err(r#"expected a language tag, such as "de" or "en-US""#)
        }
    }
}

/// A duration that JSON gives in seconds, converted to milliseconds.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "f64")]
pub(super) struct Seconds(pub(super) Ms);

impl TryFrom<f64> for Seconds {
    type Error = String;

    fn try_from(seconds: f64) -> Result<Self, String> {
        if (0.0..=SECONDS_MAX).contains(&seconds) {
            Ok(Self((seconds * 1_000.0).round() as Ms))
        } else {
            Err(format!("expected 0 to {SECONDS_MAX} seconds"))
        }
    }
}

/// A JSON string, or a non-empty list of strings.
#[derive(Debug, Default)]
pub(super) struct StringList(pub(super) Vec<String>);

impl<'de> Deserialize<'de> for StringList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let texts = match Value::deserialize(deserializer)? {
            Value::String(text) => vec![text],
            // Any other type yields an empty list, which is rejected below.
            list => serde_json::from_value(list).unwrap_or_default(),
        };

        if !(1..=LIST_MAX).contains(&texts.len()) || texts.contains(&String::new()) {
            let reason = format!("expected a string, or a list of 1 to {LIST_MAX} strings");
            return Err(D::Error::custom(reason));
        }
        Ok(Self(texts))
    }
}

/// The arguments of `stream`, and of the `bot` of a `conference`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Stream {
    #[serde(default)]
    pub(super) url: StringList,
    pub(super) listen: Option<Tracks>,
    #[serde(default)]
    pub(super) parameters: BTreeMap<String, String>,
    pub(super) connect_first: Option<bool>,
    /// A name makes the stream a *listener*: a listen-only stream that is independent of the leg's
    /// other streams.
    pub(super) name: Option<Name>,
    /// Set by a `conversation` command.
    #[serde(skip)]
    pub(super) conversation: Option<Box<ConversationOptions>>,
}

impl Stream {
    pub(super) fn check(&self) -> Result<(), String> {
        let is_url = |url: &String| {
            let rest = url.strip_prefix("wss://").or(url.strip_prefix("ws://"));
            rest.is_some_and(|rest| !rest.is_empty())
        };
        ensure(
            self.url.0.iter().all(is_url),
            "url: expected wss://HOST/PATH",
        )?;

        let is_name_allowed = self.name.is_none() || self.listen.is_some();
        ensure(is_name_allowed, "name requires listen")?;

        let is_reserved = self
            .parameters
            .keys()
            .any(|name| name.starts_with("callring_"));
        ensure(
            !is_reserved,
            "parameters: names that begin with callring_ are reserved",
        )?;

        let json =
            serde_json::to_vec(&(&self.url.0, &self.parameters)).expect("all keys are strings");
        ensure(
            json.len() <= BODY_MAX,
            "url and parameters: more than 4 KiB",
        )
    }
}

/// Deserialises a call key.
pub(super) fn key<'de, D: Deserializer<'de>>(deserializer: D) -> Result<CallId, D::Error> {
    let key = String::deserialize(deserializer)?.parse();
    let message = "call: expected a call key, as in the `call` field of an event";
    key.map_err(|_| D::Error::custom(message))
}

pub(super) fn optional_key<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<CallId>, D::Error> {
    key(deserializer).map(Some)
}

/// Fails with `message` unless `condition` holds.
pub(super) fn ensure(condition: bool, message: &str) -> Result<(), String> {
    if condition {
        Ok(())
    } else {
        Err(message.to_owned())
    }
}

/// Returns whether `text` is a valid URI that is safe between angle brackets.
pub(super) fn is_uri(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_graphic() && !"<>\"".contains(c);
    text.chars().all(is_plain) && Uri::parse(text).is_ok()
}

/// Returns whether `text` is a URI, a registered user or a `route:` number.
pub(super) fn is_target(text: &str) -> bool {
    let is_of_number =
        |character: char| character.is_ascii_alphanumeric() || "+*#".contains(character);
    match text.strip_prefix(ROUTE_PREFIX) {
        Some(number) => !number.is_empty() && number.chars().all(is_of_number),
        None => Callee::of(text).is_some() || is_uri(text),
    }
}

/// Checks the text of a spoken prompt, or the digits of a DTMF prompt. Other prompts pass.
pub(super) fn check_prompt(prompt: &str) -> Result<(), String> {
    if let Some(text) = prompt.strip_prefix(SAY_PREFIX) {
        let fits = !text.trim().is_empty() && text.len() <= SAY_TEXT_MAX;
        let message = format!("expected a text of 1 to {SAY_TEXT_MAX} bytes; split a longer one");
        ensure(fits, &message)?;

        let is_plain =
            !text.contains(|character: char| character.is_control() && character != '\n');
        ensure(
            is_plain,
            "the text has a control character other than newline",
        )
    } else if let Some(digits) = prompt.strip_prefix(DTMF_PREFIX) {
        let is_digit_or_pause = |digit| digit == DIGIT_PAUSE || DTMF_DIGITS.contains(digit);
        let fits = (1..=DIGITS_MAX.into()).contains(&digits.len());
        let message = "expected 1 to 64 DTMF digits (0 to 9, *, #, A to D) or pauses (w)";
        ensure(fits && digits.chars().all(is_digit_or_pause), message)
    } else {
        Ok(())
    }
}

/// Checks the pause that ends an utterance.
pub(super) fn check_pause(pause: Option<Seconds>) -> Result<(), String> {
    let is_valid = pause.is_none_or(|pause| PAUSE_RANGE.contains(&pause.0));
    ensure(is_valid, "pause_s: expected 0.2 to 60")
}

/// Returns the expected phrases as a recogniser gets them.
pub(super) fn join_hints(hints: &[String]) -> String {
    hints.join(", ").replace(char::is_control, " ")
}

/// Distinguishes an argument that is null from one that is absent.
pub(super) fn deserialize_present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}
