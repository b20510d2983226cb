//! Encodes and decodes rtpengine ng messages: a cookie, a space and a bencoded value.
//!
//! Bencode has four types: `3:abc` is a string, `i42e` an integer, `l…e` a list, and `d…e` a
//! dictionary of alternating keys and values. This module maps them to and from JSON values. Each
//! decoding function consumes what it has read from the start of `rest`.

use serde_json::{Map, Value};

/// Deeper than any message from rtpengine.
const DEPTH_MAX: usize = 16;

pub(crate) fn write(cookie: &str, value: &Value) -> Vec<u8> {
    format!("{cookie} {}", encode(value)).into_bytes()
}

/// Like `write` for a dictionary, with a further binary field `blob`.
pub(crate) fn write_with_blob(cookie: &str, dictionary: &Value, blob: &[u8]) -> Vec<u8> {
    // The field comes first, so the dictionary's own `d` is skipped.
    let head = format!("{cookie} d4:blob{}:", blob.len());
    [head.as_bytes(), blob, &encode(dictionary).as_bytes()[1..]].concat()
}

fn encode(value: &Value) -> String {
    let text = |text: &str| format!("{}:{text}", text.len());
    match value {
        Value::Null => text(""),
        Value::Bool(yes) => text(if *yes { "yes" } else { "no" }),
        Value::Number(number) => format!("i{number}e"),
        Value::String(string) => text(string),
        Value::Array(items) => format!("l{}e", items.iter().map(encode).collect::<String>()),
        Value::Object(fields) => {
            let pairs = fields.iter().map(|(key, value)| text(key) + &encode(value));
            format!("d{}e", pairs.collect::<String>())
        }
    }
}

/// Decodes the first message into its cookie, its value and the remaining bytes. Returns `None` if
/// it is incomplete or malformed.
pub(crate) fn read(mut bytes: &[u8]) -> Option<(&str, Value, &[u8])> {
    let cookie = until(&mut bytes, b' ')?;
    let value = value(&mut bytes, DEPTH_MAX)?;
    Some((cookie, value, bytes))
}

/// Consumes the text up to and including the byte `end`, and returns it without that byte.
fn until<'a>(rest: &mut &'a [u8], end: u8) -> Option<&'a str> {
    let at = rest.iter().position(|byte| *byte == end)?;
    std::str::from_utf8(rest.split_off(..=at)?.get(..at)?).ok()
}

/// Consumes the next byte if it equals `byte`, and returns whether it did.
fn skip(rest: &mut &[u8], byte: u8) -> bool {
    rest.first() == Some(&byte) && rest.split_off_first().is_some()
}

fn text(rest: &mut &[u8]) -> Option<String> {
    let length: usize = until(rest, b':')?.parse().ok()?;
    Some(String::from_utf8_lossy(rest.split_off(..length)?).into_owned())
}

fn value(rest: &mut &[u8], depth: usize) -> Option<Value> {
    let depth = depth.checked_sub(1)?;

    if skip(rest, b'i') {
        Some(until(rest, b'e')?.parse::<i64>().ok()?.into())
    } else if skip(rest, b'l') {
        let mut items = Vec::new();
        while !skip(rest, b'e') {
            items.push(value(rest, depth)?);
        }
        Some(items.into())
    } else if skip(rest, b'd') {
        let mut fields = Map::new();
        while !skip(rest, b'e') {
            fields.insert(text(rest)?, value(rest, depth)?);
        }
        Some(fields.into())
    } else {
        text(rest).map(Value::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_messages_are_decoded() {
        let value = serde_json::json!({"a": [-1, "é e"], "b": {}});
        let bytes = write("c", &value);
        assert_eq!(bytes, "c d1:ali-1e4:é ee1:bdee".as_bytes());
        assert_eq!(read(&bytes.repeat(2)), Some(("c", value, &bytes[..])));
        assert!((0..bytes.len()).all(|cut| read(&bytes[..cut]).is_none()));
        assert_eq!(read(format!("c {}", "l".repeat(60_000)).as_bytes()), None);
    }
}
