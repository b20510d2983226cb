//! Serves the audio of a recording. As at Twilio, its SID is the only credential.

use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, IF_RANGE, RANGE,
};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::IntoResponse as _;
use callring_runtime::http::server::connection_slots::ConnectionPermit;
use callring_twiml::is_sid;
use callring_webhooks::twiml::Twiml;
use callring_webhooks::twiml::archive::Format;
use futures_util::TryStreamExt as _;

use super::{RestResult, not_found};

/// Returns the bytes that a Range header selects, which are none if it is unsatisfiable. Returns
/// `None` for one that is invalid or has several ranges, which is ignored (RFC 9110 14.2).
fn parse_range(header: &str, length: u64) -> Option<Range<u64>> {
    let (first, last) = header.strip_prefix("bytes=")?.trim().split_once('-')?;
    Some(match (first, last) {
        ("", count) => length.saturating_sub(count.parse().ok()?)..length,
        (first, "") => first.parse().ok()?..length,
        (first, last) => {
            let first = first.parse().ok()?;
            let last = last.parse().ok().filter(|last: &u64| *last >= first)?;
            first..last.saturating_add(1).min(length)
        }
    })
}

/// The part of a file that a response has.
struct ResponseRange {
    status: StatusCode,
    /// The bytes to send.
    range: Range<u64>,
    /// The value of Content-Range, if the response needs that header.
    content_range: Option<String>,
}

impl ResponseRange {
    /// Selects the `requested` bytes of a file of `length` bytes, or all of them for `None`.
    fn new(requested: Option<Range<u64>>, length: u64) -> Self {
        match requested {
            None => Self {
                status: StatusCode::OK,
                range: 0..length,
                content_range: None,
            },
            Some(range) if range.is_empty() => Self {
                status: StatusCode::RANGE_NOT_SATISFIABLE,
                range: 0..0,
                content_range: Some(format!("bytes */{length}")),
            },
            Some(range) => Self {
                status: StatusCode::PARTIAL_CONTENT,
                content_range: Some(format!("bytes {}-{}/{length}", range.start, range.end - 1)),
                range,
            },
        }
    }
}

/// Serves `SID`, `SID.wav` or `SID.mp3`.
pub(super) async fn serve(
    twiml: &Twiml,
    name: &str,
    request: &Parts,
    permit: Arc<ConnectionPermit>,
) -> RestResult {
    let missing = || not_found(&request.uri);
    let (sid, format) = match name.split_once('.').unwrap_or((name, "wav")) {
        (sid, "wav") if is_sid(sid, "RE") => (sid, Format::Wav),
        (sid, "mp3") if is_sid(sid, "RE") => (sid, Format::Mp3),
        _ => return Err(missing()),
    };
    let archive = twiml.storage.as_ref().ok_or_else(missing)?;
    let audio = archive.audio(sid, format).await?.ok_or_else(missing)?;

    // A stored file never changes. However, another member may have served the other audio format
    // for the same URL. The length distinguishes the two formats, and so suffices as the ETag.
    let length = audio.length;
    let etag = format!("\"{length:x}\"");
    let header = |name| request.headers.get(name)?.to_str().ok();
    let is_same_file = header(IF_RANGE).is_none_or(|client_etag| client_etag == etag);
    let requested = match header(RANGE) {
        Some(range) if is_same_file && request.method == Method::GET => parse_range(range, length),
        _ => None,
    };
    let ResponseRange {
        status,
        range,
        content_range,
    } = ResponseRange::new(requested, length);

    let content_type = match audio.format {
        Format::Wav => "audio/x-wav",
        Format::Mp3 => "audio/mpeg",
    };
    let fields = [
        (CONTENT_TYPE, content_type.to_owned()),
        (CONTENT_LENGTH, (range.end - range.start).to_string()),
        (ACCEPT_RANGES, "bytes".to_owned()),
        (ETAG, etag),
    ];
    let content_range = content_range.map(|value| [(CONTENT_RANGE, value)]);

    let body = match request.method {
        Method::HEAD => Body::empty(),
        _ => {
            let chunks = archive.download(&audio, range).await?;
            // A download that makes progress may outlast the connection's lifetime limit.
            let chunks = chunks.inspect_ok(move |_| permit.on_progress());
            Body::from_stream(chunks.inspect_err(|error| {
                tracing::warn!(%error, "the download of a recording has failed");
            }))
        }
    };
    Ok((status, fields, content_range, body).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_limited_to_the_file_or_ignored() {
        for (header, expected) in [
            ("bytes=0-1", Some(0..2)),
            ("bytes=4-", Some(4..10)),
            ("bytes=4-99", Some(4..10)),
            ("bytes=-3", Some(7..10)),
            ("bytes=-99", Some(0..10)),
            ("bytes=10-", Some(10..10)),
            ("bytes=5-4", None),
            ("bytes=0-1,4-5", None),
            ("seconds=0-1", None),
        ] {
            assert_eq!(parse_range(header, 10), expected, "{header}");
        }
    }
}
