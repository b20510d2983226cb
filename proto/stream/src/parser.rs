//! Parses the messages of a bot. Unknown fields are ignored, and each error names its field.

use std::collections::BTreeMap;

use data_encoding::BASE64_NOPAD;
use serde_json::value::RawValue;

const MARK_BYTES_MAX: usize = 1_024;

type Fields<'a> = BTreeMap<String, &'a RawValue>;

pub(crate) enum BotMessage {
    /// PCMU of any length.
    Media(Vec<u8>),
    Mark(String),
    Clear,
}

fn string(fields: &Fields<'_>, name: &str) -> Option<String> {
    serde_json::from_str(fields.get(name)?.get()).ok()
}

fn nested_string(fields: &Fields<'_>, object: &str, name: &str) -> Result<String, String> {
    let inner = fields
        .get(object)
        .and_then(|raw| serde_json::from_str(raw.get()).ok());
    let inner = inner.ok_or_else(|| format!("{object}: expected an object"))?;
    string(&inner, name).ok_or_else(|| format!("{object}.{name}: expected a string"))
}

/// Parses a message for the stream `stream_sid`. The message may omit that ID.
pub(crate) fn parse(text: &str, stream_sid: &str) -> Result<BotMessage, String> {
    let fields: Fields<'_> = serde_json::from_str(text).map_err(|error| {
        format!(
            "expected a JSON object (line {}, column {})",
            error.line(),
            error.column()
        )
    })?;
    if string(&fields, "streamSid").is_some_and(|given| given != stream_sid) {
        return Err("streamSid: expected the value from this connection's `start`".into());
    }
    match string(&fields, "event").as_deref() {
        Some("media") => {
            let payload = nested_string(&fields, "media", "payload")?;
            let audio = BASE64_NOPAD.decode(payload.trim_end().trim_end_matches('=').as_bytes());
            let audio = audio.map_err(|error| format!("media.payload: expected Base64 ({error})"));
            audio.map(BotMessage::Media)
        }
        Some("mark") => match nested_string(&fields, "mark", "name")? {
            name if name.len() <= MARK_BYTES_MAX => Ok(BotMessage::Mark(name)),
            _ => Err(format!(
                "mark.name: expected at most {MARK_BYTES_MAX} bytes"
            )),
        },
        Some("clear") => Ok(BotMessage::Clear),
        _ => Err("event: expected media, mark or clear".into()),
    }
}
