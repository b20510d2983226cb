//! Parses the Twilio Media Streams messages from a bot. Unknown fields are ignored, and each error
//! names its field.
//!
//! A message with one frame of audio needs no allocation, unless it escapes characters.

use std::borrow::Cow;
use std::fmt;

use data_encoding::{BASE64_NOPAD, DecodeError};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::value::RawValue;

use crate::Audio;

const MARK_BYTES_MAX: usize = 1_024;

pub(crate) enum BotMessage {
    /// PCMU of any length.
    Media(Audio),
    Mark(String),
    Clear,
}

/// A JSON string, which borrows from the message unless it has an escape sequence.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// Selects the fields with these names from an object. The last of several with one name counts.
struct FieldSelector<const N: usize>([&'static str; N]);

impl<'a, const N: usize> Visitor<'a> for FieldSelector<N> {
    type Value = [Option<&'a RawValue>; N];

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut selected = [None; N];
        while let Some((Text(key), value)) = object.next_entry()? {
            if let Some(index) = self.0.iter().position(|name| *name == key) {
                selected[index] = Some(value);
            }
        }
        Ok(selected)
    }
}

/// Returns the unparsed values of the named fields of a JSON object.
fn fields<'a, const N: usize>(
    text: &'a str,
    names: [&'static str; N],
) -> serde_json::Result<[Option<&'a RawValue>; N]> {
    let mut parser = serde_json::Deserializer::from_str(text);
    let selected = parser.deserialize_map(FieldSelector(names))?;
    parser.end()?;
    Ok(selected)
}

fn string(value: Option<&RawValue>) -> Option<Cow<'_, str>> {
    let Text(text) = serde_json::from_str(value?.get()).ok()?;
    Some(text)
}

/// Returns a string in `object`, which is the value of the field `object_name`.
fn nested_string<'a>(
    object: Option<&'a RawValue>,
    object_name: &str,
    name: &'static str,
) -> Result<Cow<'a, str>, String> {
    let selected = object.and_then(|object| fields(object.get(), [name]).ok());
    let [value] = selected.ok_or_else(|| format!("{object_name}: expected an object"))?;
    string(value).ok_or_else(|| format!("{object_name}.{name}: expected a string"))
}

fn decode_audio(payload: &str) -> Result<Audio, DecodeError> {
    let encoded = payload.trim_end().trim_end_matches('=').as_bytes();
    let mut audio = Audio::new();
    audio.resize(BASE64_NOPAD.decode_len(encoded.len())?, 0);
    BASE64_NOPAD
        .decode_mut(encoded, &mut audio)
        .map_err(|partial| partial.error)?;
    Ok(audio)
}

/// Parses a message for the stream `stream_sid`. The message may omit that ID.
pub(crate) fn parse(text: &str, stream_sid: &str) -> Result<BotMessage, String> {
    let selected = fields(text, ["event", "streamSid", "media", "mark"]);
    let [event, given_sid, media, mark] = selected.map_err(|error| {
        format!(
            "expected a JSON object (line {}, column {})",
            error.line(),
            error.column()
        )
    })?;
    if string(given_sid).is_some_and(|given| given != stream_sid) {
        return Err("streamSid: expected the value from this connection's `start`".into());
    }

    match string(event).as_deref() {
        Some("media") => decode_audio(&nested_string(media, "media", "payload")?)
            .map(BotMessage::Media)
            .map_err(|error| format!("media.payload: expected Base64 ({error})")),
        Some("mark") => match nested_string(mark, "mark", "name")? {
            name if name.len() <= MARK_BYTES_MAX => Ok(BotMessage::Mark(name.into_owned())),
            _ => Err(format!(
                "mark.name: expected at most {MARK_BYTES_MAX} bytes"
            )),
        },
        Some("clear") => Ok(BotMessage::Clear),
        _ => Err("event: expected media, mark or clear".into()),
    }
}
