//! A message's bytes with a head that is validated as UTF-8 once, rather than on every access.
//!
//! Header values are returned as `&str`, but a body may be binary. Most messages are valid UTF-8
//! as a whole, and are sliced without further checks. With a binary body, each access validates
//! only the requested part. Invalid bytes in the head are replaced one for one, so offsets stay the
//! same.

use bytes::Bytes;
use bytestring::ByteString;

use super::scan::{self, Span};
use callring_base::limits;

/// A message's bytes, of which at least the head is valid UTF-8.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MessageText {
    /// The whole message is valid UTF-8.
    Whole(ByteString),
    /// The body is not valid UTF-8.
    Head(Bytes),
}

impl MessageText {
    /// Wraps `bytes`, replacing invalid UTF-8 in the head with `?`.
    pub(super) fn new(bytes: Bytes) -> Self {
        // `scan::scanned` counts the examined bytes for the tests of linear running time, and does
        // nothing outside tests.
        scan::scanned(bytes.len());
        match ByteString::from_utf8(bytes) {
            Ok(text) => Self::Whole(text),
            Err(error) => Self::repaired(error.utf8_error().valid_up_to(), error.into_bytes()),
        }
    }

    /// Handles input that is valid only in its first `valid_len` bytes. It is copied only if the
    /// invalid bytes start in the head.
    #[cold]
    fn repaired(valid_len: usize, bytes: Bytes) -> Self {
        let scope = bytes.get(..limits::SIP_MESSAGE_BYTES_MAX).unwrap_or(&bytes);
        let head_len = scan::head_len(scope).unwrap_or(scope.len());
        if valid_len >= head_len {
            return Self::Head(bytes);
        }

        let mut copy = bytes.to_vec();
        replace_invalid(&mut copy, head_len);
        match ByteString::from_utf8(Bytes::from(copy)) {
            Ok(text) => Self::Whole(text),
            Err(error) => Self::Head(error.into_bytes()),
        }
    }

    /// Returns text that starts with the head. `len` is an upper bound for the head's length, and
    /// limits how much must be validated again if the body is binary.
    #[inline]
    pub(super) fn head(&self, len: usize) -> &str {
        match self {
            Self::Whole(text) => text,
            Self::Head(bytes) => valid_prefix(bytes.get(..len).unwrap_or(bytes)),
        }
    }

    /// Returns the text in which the parser looks for the head: the valid prefix of the input, up
    /// to the maximum message size.
    #[inline]
    pub(super) fn scope(&self) -> &str {
        let text = self.head(limits::SIP_MESSAGE_BYTES_MAX);
        if text.len() <= limits::SIP_MESSAGE_BYTES_MAX {
            return text;
        }

        let end = text.floor_char_boundary(limits::SIP_MESSAGE_BYTES_MAX);
        text.get(..end).unwrap_or_default()
    }

    #[inline]
    pub(super) const fn bytes(&self) -> &Bytes {
        match self {
            Self::Whole(text) => text.as_bytes(),
            Self::Head(bytes) => bytes,
        }
    }

    /// The text at `span` in the head.
    #[inline]
    pub(super) fn get(&self, span: Span) -> &str {
        match self {
            Self::Whole(text) => text.get(span.range()).unwrap_or_default(),
            Self::Head(bytes) => {
                let bytes = bytes.get(span.range()).unwrap_or_default();
                std::str::from_utf8(bytes).unwrap_or_default()
            }
        }
    }

    /// Truncates to `len` bytes, which must include the head.
    #[inline]
    pub(super) fn truncate(&mut self, len: usize) {
        if len < self.bytes().len() {
            let mut bytes = self.bytes().clone();
            bytes.truncate(len);
            // Validate again: the cut may split a character or remove the invalid bytes.
            *self = Self::new(bytes);
        }
    }
}

fn valid_prefix(bytes: &[u8]) -> &str {
    bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid())
}

/// Replaces each invalid UTF-8 byte in the head with `?`.
fn replace_invalid(bytes: &mut [u8], head_len: usize) {
    let head = bytes.get(..head_len).unwrap_or_default().to_vec();
    let mut at = 0_usize;
    for chunk in head.utf8_chunks() {
        at = at.saturating_add(chunk.valid().len());
        for _ in chunk.invalid() {
            if let Some(byte) = bytes.get_mut(at) {
                *byte = b'?';
            }
            at = at.saturating_add(1);
        }
    }
}
