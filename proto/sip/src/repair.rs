//! Rewrites a malformed message whose meaning is clear into a well-formed one (SIP.md S10).
//!
//! A request can be rejected with 400, so only repeated identical fields are removed from it. A
//! response cannot be rejected, and a dropped 2xx leaves the callee without an ACK. The result has
//! new bytes, so that replicated call state and other cluster members see only well-formed
//! messages.

use std::borrow::Cow;

use bytes::Bytes;

use crate::header::{HeaderName, NameAddr, Params, Via};
use crate::message::Message;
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
    } else {
        without_repeated_fields(&Message::parse_with_repeated_fields(bytes.clone())?)?
    };
    Message::parse(repaired.into()).ok()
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
