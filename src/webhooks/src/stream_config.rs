//! Parses and validates the settings of audio streams in `[app.NAME]`.

use std::collections::BTreeMap;
use std::time::Duration;

use callring_apps::remote::check_commands;
use callring_runtime::config_reader::{Section, Sourced, Validator};
use serde_json::{Value, json};

use crate::BotUrl;

const URLS_MAX: usize = 16;
const STREAMS_DEFAULT: u64 = 1_000;
const STREAMS_MAX: u64 = 20_000;
/// For how long a bot may send nothing, unless `timeout_ms` is set.
const QUIET_DEFAULT: Duration = Duration::from_secs(60);

/// What happens when a connection ends without a close frame, and the bot's server still accepts
/// connections.
#[derive(Clone, Copy, Debug)]
pub enum OnDisconnect {
    /// The stream connects again.
    Resume,
    /// The stream connects again, unless the previous connection ended in the same way.
    ResumeOnce,
    /// The stream ends.
    End,
}

impl OnDisconnect {
    fn validate(given: Option<&Sourced<String>>, check: &mut Validator) -> Self {
        let Some(given) = given else {
            return Self::ResumeOnce;
        };

        match &*given.value {
            "resume" => Self::Resume,
            "resume_once" => Self::ResumeOnce,
            "end" => Self::End,
            _ => {
                check.error(given, r#"expected "resume", "resume_once" or "end""#);
                Self::ResumeOnce
            }
        }
    }
}

/// An application's stream settings, validated.
#[derive(Clone, Debug)]
pub struct StreamConfig {
    pub urls: Vec<BotUrl>,
    pub parameters: BTreeMap<String, String>,
    /// The most streams that one member hosts.
    pub max: usize,
    pub on_disconnect: OnDisconnect,
    /// The default of `connect_first` in `stream` commands.
    pub connects_first: bool,
    /// For how long a bot may send neither a message nor a pong.
    pub quiet_max: Duration,
}

/// The settings of [`StreamConfig`] as written.
#[derive(Clone, Debug)]
pub(crate) struct RawStreams {
    pub(crate) urls: Vec<Sourced<String>>,
    parameters: Option<Sourced<Value>>,
    max: Option<Sourced<u64>>,
    on_disconnect: Option<Sourced<String>>,
    connect_first: Option<Sourced<bool>>,
}

fn parameters(given: &Value) -> Result<BTreeMap<String, String>, String> {
    let table = given
        .as_object()
        .ok_or(r#"expected a table, such as { language = "de" }"#)?;

    let text = |name: &String, value: &Value| match value {
        _ if matches!(&**name, "from_number" | "to_number") => {
            Err(format!("{name} is set from the call"))
        }
        Value::String(text) => Ok((name.clone(), text.clone())),
        Value::Number(_) | Value::Bool(_) => Ok((name.clone(), value.to_string())),
        _ => Err(format!("{name:?}: expected a string")),
    };
    let all: BTreeMap<_, _> = table
        .iter()
        .map(|(name, value)| text(name, value))
        .collect::<Result<_, _>>()?;

    // The last part of the error is the reason, without the place in the command.
    check_commands(&json!([{"stream": {"parameters": all}}]).to_string())
        .map_err(|reason| reason.rsplit(": ").take(1).collect::<String>())?;
    Ok(all)
}

impl RawStreams {
    pub(crate) fn read(app: &mut Section<'_, '_>) -> Self {
        Self {
            urls: app.strings("stream"),
            parameters: app.json("stream_parameters"),
            max: app.number("max_streams"),
            on_disconnect: app.string("on_disconnect"),
            connect_first: app.boolean("connect_first"),
        }
    }

    /// Returns the defaults of the keys that are not set.
    pub(crate) fn defaults(&self) -> impl Iterator<Item = (&'static str, Value)> {
        let mut defaults = Vec::new();
        if self.max.is_none() {
            defaults.push(("max_streams", json!(STREAMS_DEFAULT)));
        }
        if self.on_disconnect.is_none() {
            defaults.push(("on_disconnect", json!("resume_once")));
        }
        if self.connect_first.is_none() {
            defaults.push(("connect_first", json!(true)));
        }
        defaults.into_iter()
    }

    /// `timeout` is `timeout_ms`, if that is set.
    pub(crate) fn validate(
        &self,
        check: &mut Validator,
        allow_plain: bool,
        has_media: bool,
        timeout: Option<Duration>,
    ) -> StreamConfig {
        if let Some(excess) = self.urls.get(URLS_MAX) {
            check.error(excess, format!("too many URLs; the limit is {URLS_MAX}"));
        }

        let parse = |given: &Sourced<String>| {
            BotUrl::parse(given.value.trim(), allow_plain)
                .map_err(|reason| check.error(given, reason))
                .ok()
        };
        let urls = self.urls.iter().filter_map(parse).collect();
        if let Some(first) = self.urls.first()
            && !has_media
        {
            check.error(
                first,
                "a stream needs a media engine; add a [[media]] table",
            );
        }

        let read = |given: &Sourced<Value>| {
            parameters(&given.value)
                .map_err(|reason| check.error(given, reason))
                .ok()
        };
        StreamConfig {
            urls,
            parameters: self.parameters.as_ref().and_then(read).unwrap_or_default(),
            max: check.number(self.max.as_ref(), 1, STREAMS_MAX, STREAMS_DEFAULT),
            on_disconnect: OnDisconnect::validate(self.on_disconnect.as_ref(), check),
            connects_first: self.connect_first.as_ref().is_none_or(|given| given.value),
            quiet_max: timeout.unwrap_or(QUIET_DEFAULT),
        }
    }
}
