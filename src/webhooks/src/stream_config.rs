//! Parses and validates the settings of audio streams in `[app.NAME]`.

use std::collections::BTreeMap;
use std::time::Duration;

use callring_apps::remote::check_commands;
use callring_runtime::config_reader::keys::{
    Boolean, Json, Key, Number, Reload, Sharing, Text, Texts, declare_keys,
};
use callring_runtime::config_reader::{Sourced, Validator};
use serde_json::{Value, json};

use crate::BotUrl;
use crate::config::{ALLOW_PLAIN, RawRemote};

const URLS_MAX: usize = 16;
/// For how long a bot may send nothing, unless `timeout_ms` is set.
const QUIET_DEFAULT: Duration = Duration::from_secs(60);

declare_keys! {
    pub(crate) table "app.NAME" with reload(Reload::Rule);

    /// The WebSocket URLs of bots that speak Twilio's Media Streams protocol, tried in order.
    /// Without `url`, the application connects every call to one. See docs/agents.md. Default:
    /// none.
    const STREAM: Key<Texts> = Key::texts("stream")
        .sharing(Sharing::Presence)
        .example(r#"["wss://bot-a.example.com/ws", "wss://bot-b.example.com/ws"]"#);

    /// The custom parameters that every stream sends to its bot. Default: none.
    const STREAM_PARAMETERS: Key<Json> =
        Key::json("stream_parameters").example(r#"{ language = "de" }"#);

    /// The maximum number of the application's streams and conference participants on one member
    /// ({range}). Default: {default}.
    const MAX_STREAMS: Key<Number> = Key::number("max_streams", 1..=20_000, || 1_000);

    /// What follows a bot's connection that ends without a close frame while its server keeps
    /// accepting: "resume", "resume_once" or "end". Default: {default}.
    const ON_DISCONNECT: Key<Text> = Key::text("on_disconnect", Some("resume_once"));

    /// Whether a stream connects to its bot before the call is answered. Default: {default}.
    const CONNECT_FIRST: Key<Boolean> = Key::boolean("connect_first", true);
}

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
    fn validate(check: &mut Validator, raw: &RawRemote) -> Self {
        match &*ON_DISCONNECT.value(raw) {
            "resume" => Self::Resume,
            "resume_once" => Self::ResumeOnce,
            "end" => Self::End,
            _ => {
                let given = ON_DISCONNECT.given(raw).expect("the default is valid");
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

/// `timeout` is `timeout_ms`, if that is set.
pub(crate) fn validate(
    check: &mut Validator,
    raw: &RawRemote,
    has_media: bool,
    timeout: Option<Duration>,
) -> StreamConfig {
    if let Some(excess) = STREAM.given(raw).get(URLS_MAX) {
        check.error(excess, format!("too many URLs; the limit is {URLS_MAX}"));
    }

    let parse = |given: &Sourced<String>| {
        BotUrl::parse(given.value.trim(), ALLOW_PLAIN.value(raw))
            .map_err(|reason| check.error(given, reason))
            .ok()
    };
    let urls = STREAM.given(raw).iter().filter_map(parse).collect();
    if let Some(first) = STREAM.given(raw).first()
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
        parameters: STREAM_PARAMETERS
            .given(raw)
            .and_then(read)
            .unwrap_or_default(),
        max: MAX_STREAMS.value(check, raw),
        on_disconnect: OnDisconnect::validate(check, raw),
        connects_first: CONNECT_FIRST.value(raw),
        quiet_max: timeout.unwrap_or(QUIET_DEFAULT),
    }
}
