//! Rewrites a malformed message whose meaning is clear into a well-formed one (SIP.md S10).
//!
//! A request can be rejected with 400, so only its line ends, display names and repeated identical
//! fields are repaired. A response cannot be rejected, and a dropped 2xx leaves the callee without
//! an ACK. The result has new bytes, so that replicated call state and other cluster members see
//! only well-formed messages.

use std::borrow::Cow;

use bytes::Bytes;

use crate::dialog::body::find_sdp;
use crate::header::{HeaderName, NameAddr, Params, Via};
use crate::message::Message;
use crate::method::Method;
use crate::scan;
use callring_base::limits;

/// Repairs a message that [`Message::parse`] has rejected. Returns `None` if that is not possible.
#[cold]
#[must_use]
pub fn repair(bytes: &Bytes) -> Option<Message> {
    if bytes.len() > limits::SIP_MESSAGE_BYTES_MAX {
        return None;
    }

    let text = bytes.trim_ascii_start();
    let repaired = if text.starts_with(b"SIP/2.0 ") {
        repair_response(text)?
    } else if let Some(request) = with_carriage_returns(text) {
        request
    } else if let Some(request) = with_quoted_names(text) {
        request
    } else {
        without_repeated_fields(&Message::parse_with_repeated_fields(bytes.clone())?)?
    };
    Message::parse(repaired.into()).ok()
}

/// Repairs a message that has been parsed from `bytes`, but whose SDP would be lost: it lacks a
/// Content-Type, or its Content-Length is too small. Returns `None` for any other message.
#[inline]
#[must_use]
pub fn recover_sdp(message: &Message, bytes: &[u8]) -> Option<Message> {
    let has_excess = bytes.len() > message.bytes().len();
    let lacks_type = !message.body().is_empty() && message.content_type().is_none();
    if has_excess || lacks_type {
        with_whole_sdp(message, bytes)
    } else {
        None
    }
}

/// Rewrites a message with all bytes after its head as the body, if those are SDP.
#[cold]
fn with_whole_sdp(message: &Message, bytes: &[u8]) -> Option<Message> {
    use Method::{Ack, Invite, Prack, Update};

    let (head, body) = split_head(bytes.trim_ascii_start());
    let lines = || body.trim_ascii().split(|byte| *byte == b'\n');
    let is_field = |line: &[u8]| matches!(line.trim_ascii(), [] | [b'a'..=b'z', b'=', ..]);
    let is_sdp = lines().next()?.trim_ascii() == b"v=0" && lines().all(is_field);

    let is_complete = message.sdp().trim_ascii() == body.trim_ascii();
    let has_other_type = message
        .content_type()
        .is_some_and(|content_type| find_sdp(content_type, body).is_none());
    let may_have_sdp = matches!(message.method(), Invite | Ack | Prack | Update);
    if !is_sdp || is_complete || has_other_type || !may_have_sdp {
        return None;
    }

    let mut head = format!("{}\r\n", head.lines().next()?);
    for field in message.fields() {
        if !matches!(
            field.name,
            HeaderName::ContentType | HeaderName::ContentLength
        ) {
            head.extend([field.name_text, ": ", field.value, "\r\n"]);
        }
    }
    head.push_str("Content-Type: application/sdp\r\n");
    head.extend(["Content-Length: ", &body.len().to_string(), "\r\n\r\n"]);
    Message::parse([head.as_bytes(), body].concat().into()).ok()
}

/// Rewrites a request whose head has no CR at all. A mixture of line ends would be ambiguous.
fn with_carriage_returns(bytes: &[u8]) -> Option<Vec<u8>> {
    let (head, body) = split_head(bytes);
    let original = bytes.get(..bytes.len().checked_sub(body.len())?)?;
    let is_plain = original.ends_with(b"\n\n") && !original.contains(&b'\r');
    is_plain.then(|| [head.replace('\n', "\r\n").as_bytes(), b"\r\n\r\n", body].concat())
}

/// Rewrites a request whose From or To has a display name that is not quoted correctly.
fn with_quoted_names(bytes: &[u8]) -> Option<Vec<u8>> {
    let head_length = bytes.windows(4).position(|end| end == b"\r\n\r\n")?;
    let (head, rest) = bytes.split_at_checked(head_length)?;
    let head = std::str::from_utf8(head).ok()?;

    let repair_line = |line: &str| {
        let (name, value) = scan::cut(line, b':')?;
        let field = HeaderName::from_bytes(name.trim_end().as_bytes());
        let is_address = matches!(field, HeaderName::From | HeaderName::To);
        is_address.then(|| Some(format!("{name}: {}", quote_display_name(value)?)))?
    };
    let lines = head.split("\r\n");
    let lines = lines.map(|line| repair_line(line).map_or(Cow::from(line), Cow::from));
    let repaired = Vec::from_iter(lines).join("\r\n");
    (repaired != head).then(|| [repaired.as_bytes(), rest].concat())
}

/// Quotes the display name of a malformed address. Returns `None` if that text may be more than a
/// name: another URI, a parameter, or a quoted string that goes on.
fn quote_display_name(value: &str) -> Option<String> {
    let (name, address) = scan::cut_before(value, b'<');
    let is_only_name = !name.contains([':', '=', '>', '\\', '\r', '\n'])
        && name.matches('"').count().is_multiple_of(2);
    let needs_quotes = NameAddr::parse(value).is_err() && !address.is_empty();
    (is_only_name && needs_quotes)
        .then(|| format!("\"{}\" {address}", name.replace('"', "").trim()))
}

/// Rewrites a request with one copy of each single-valued field. Returns `None` if the copies of a
/// field differ, or if the repeated field identifies the request.
fn without_repeated_fields(request: &Message) -> Option<Vec<u8>> {
    use HeaderName::{CSeq, CallId, From, To};

    let mut head = format!("{} {} SIP/2.0\r\n", request.method(), request.request_uri());
    let mut singles = Vec::new();
    for field in request.fields() {
        if let Some((_, first_value)) = singles.iter().find(|(name, _)| *name == field.name) {
            let identifies_request = matches!(field.name, From | To | CallId | CSeq);
            if identifies_request || *first_value != field.value {
                return None;
            }
            continue;
        }

        if field.name.is_single() {
            singles.push((field.name, field.value));
        }
        head.extend([field.name_text, ": ", field.value, "\r\n"]);
    }
    Some([head.as_bytes(), b"\r\n", request.body()].concat())
}

/// Rewrites a response without unreadable fields and repeated single-valued ones, with From, To and
/// Via repaired, and with a Content-Length that matches the body.
fn repair_response(bytes: &[u8]) -> Option<Vec<u8>> {
    let (unfolded, mut body) = split_head(bytes);
    let mut lines = unfolded.lines();
    let status_line: Vec<&str> = lines.next()?.split_ascii_whitespace().collect();
    let mut head = status_line.join(" ") + "\r\n";

    let mut singles = Vec::new();
    for (name_text, value) in lines.filter_map(|line| scan::cut(line, b':')) {
        let name_text = scan::trim(name_text);
        let value = scan::trim(value);
        let name = HeaderName::from_bytes(name_text.as_bytes());
        let readable = scan::is_token(name_text) && value.len() <= limits::SIP_HEADER_BYTES_MAX;
        if !readable || singles.contains(&name) {
            continue;
        }
        if name.is_single() {
            singles.push(name);
        }

        let value = match name {
            HeaderName::ContentLength => {
                let length = value.parse::<usize>().ok();
                body = length.and_then(|length| body.get(..length)).unwrap_or(body);
                continue;
            }
            HeaderName::From | HeaderName::To => repair_address(value)?,
            HeaderName::Via => repair_vias(value)?.into(),
            _ => value.into(),
        };
        head.extend([name_text, ": ", &value, "\r\n"]);
    }

    head.extend(["Content-Length: ", &body.len().to_string(), "\r\n\r\n"]);
    Some([head.as_bytes(), body].concat())
}

/// Returns the unfolded head, with LF between its lines, and the body. A line may end without CR,
/// and the empty line may be missing.
fn split_head(bytes: &[u8]) -> (String, &[u8]) {
    let mut head = String::new();
    let mut rest = bytes;
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        rest = rest.get(line.len()..).unwrap_or_default();
        match line {
            b"\n" | b"\r\n" => break,
            // A folded line continues the previous one, so it gets no line break.
            [b' ' | b'\t', ..] => {}
            _ if head.is_empty() => {}
            _ => head.push('\n'),
        }
        head += &String::from_utf8_lossy(line.trim_ascii_end()).replace(['\r', '\0'], " ");
    }
    (head, rest)
}

/// Reduces a malformed From or To value to its URI and its well-formed parameters.
fn repair_address(value: &str) -> Option<Cow<'_, str>> {
    if NameAddr::parse(value).is_ok_and(|address| address.tag() != Some("")) {
        return Some(value.into());
    }

    let (uri, params) = match value.rsplit_once('<') {
        Some((_, rest)) => scan::cut(rest, b'>')?,
        None => scan::cut_before(value, b';'),
    };
    let uri = scan::trim(uri).replace(' ', "%20");
    Some(format!("<{uri}>{}", well_formed_params(Params::new(params))).into())
}

/// Removes the malformed parameters from each value of a Via field.
fn repair_vias(list: &str) -> Option<String> {
    let mut vias = Vec::new();
    for value in scan::ListValues::new(list) {
        let params = well_formed_params(Via::parse(value).ok()?.params);
        let (without_params, _) = scan::cut_before(value, b';');
        vias.push(format!("{without_params}{params}"));
    }
    Some(vias.join(", "))
}

/// The text of `params` without malformed parameters and empty tags.
fn well_formed_params(params: Params<'_>) -> String {
    let kept = params.iter().filter(|param| {
        let empty_tag = param.is("tag") && param.text().is_empty();
        param.is_well_formed() && !empty_tag
    });
    kept.flat_map(|param| [";", param.raw]).collect()
}
