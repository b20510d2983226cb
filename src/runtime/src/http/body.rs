//! Reads a response body within a size limit, decompresses it and removes a byte order mark.

use std::io::Read as _;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use http_body_util::BodyExt as _;
use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::header::CONTENT_ENCODING;

use super::error::{HttpError, broken};
use crate::util::spawn_blocking;

/// JSON must not begin with a byte order mark, but a parser may ignore one (RFC 8259 8.1).
const UTF8_BOM: &[u8] = "\u{feff}".as_bytes();

/// Returns the body. If it is unreadable or exceeds `max` bytes, before or after decompression,
/// returns its start and the error.
pub(super) async fn read_body(
    headers: &HeaderMap,
    body: Incoming,
    max: usize,
) -> (Bytes, Option<HttpError>) {
    let mut bytes = Vec::new();
    let mut error = receive(body, &mut bytes, max).await.err();

    if is_gzip(headers) && !bytes.is_empty() {
        let decoded = spawn_blocking(move || decompress(&bytes, max)).await;
        let (plain, gzip_error) =
            decoded.unwrap_or_else(|error| (Vec::new(), Some(broken(&error))));
        bytes = plain;
        error = error.or(gzip_error);
    }

    let start = if bytes.starts_with(UTF8_BOM) {
        UTF8_BOM.len()
    } else {
        0
    };
    (Bytes::from(bytes).slice(start..), error)
}

async fn receive(mut body: Incoming, bytes: &mut Vec<u8>, max: usize) -> Result<(), HttpError> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| broken(&error))?;
        let data = frame.into_data().unwrap_or_default();

        let room = max - bytes.len();
        bytes.extend_from_slice(&data[..data.len().min(room)]);
        if data.len() > room {
            return Err(HttpError::TooLarge(max));
        }
    }
    Ok(())
}

/// RFC 9110 8.4.1.3 makes `x-gzip` an alias.
fn is_gzip(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_ENCODING).is_some_and(|coding| {
        let is = |name: &[u8]| coding.as_bytes().eq_ignore_ascii_case(name);
        is(b"gzip") || is(b"x-gzip")
    })
}

fn decompress(compressed: &[u8], max: usize) -> (Vec<u8>, Option<HttpError>) {
    // One byte above the limit shows that the body is too large.
    let limit = (max as u64).saturating_add(1);
    let mut plain = Vec::new();
    let mut decoder = MultiGzDecoder::new(compressed).take(limit);
    let error = match decoder.read_to_end(&mut plain) {
        Ok(length) if length > max => Some(HttpError::TooLarge(max)),
        Ok(_) => None,
        Err(error) => Some(HttpError::Broken(format!(
            "the response is not valid gzip: {error}"
        ))),
    };
    (plain, error)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    #[test]
    fn decompression_is_bounded_and_detects_truncation() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&vec![b' '; 100_000]).unwrap();
        let compressed = encoder.finish().unwrap();
        let (plain, error) = decompress(&compressed, 100_000);
        assert_eq!((plain.len(), error), (100_000, None));
        let (plain, error) = decompress(&compressed, 999);
        assert_eq!(
            (plain.len(), error),
            (1_000, Some(HttpError::TooLarge(999)))
        );
        let (_, error) = decompress(&compressed[..compressed.len() - 4], 100_000);
        assert!(matches!(error, Some(HttpError::Broken(_))), "{error:?}");
    }
}
