//! Splits a message head (start line and headers) into lines, and normalises folded lines and stray
//! control characters (RFC 3261 7.3.1, 25.1). Each step is a single linear pass.
//!
//! There are two iterators. [`PlainLines`] is for the common case: it finds the control characters
//! of 64 bytes at a time as a bit mask, and visits only the set bits. If it meets a NUL, or a bare
//! CR or LF, the parser calls [`normalise_head`] and uses the simpler [`NormalisedLines`].

use bytes::Bytes;
use memchr::{memchr, memchr3_iter};
use smallvec::SmallVec;

use super::scan::{self, Fault, bad_request, head_len};
use super::simd::{BLOCK, controls};
use callring_base::limits;

/// The next line of a head, as byte offsets.
pub(super) enum Line {
    /// A line, from its first byte to its CR.
    Text(usize, usize),
    /// A line that may end with white space.
    Untrimmed(usize, usize),
    /// The empty line that ends the head, with the head's total length.
    End(usize),
}

/// The fast line iterator, for a head that has no NUL and has CR and LF only as line ends. For any
/// other head, or an incomplete one, it stops without [`Line::End`]. The caller must detect
/// folding.
pub(super) struct PlainLines<'a> {
    /// The input that is searched for the end of the head. It may include the body.
    scope: &'a [u8],
    /// The offset of the next line.
    begin: usize,
    /// The end offset of the current block.
    block_end: usize,
    /// A bit mask of the block's unprocessed control characters.
    controls_left: u64,
}

impl<'a> PlainLines<'a> {
    pub(super) const fn new(head: &'a str) -> Self {
        Self {
            scope: head.as_bytes(),
            begin: 0,
            block_end: 0,
            controls_left: 0,
        }
    }

    /// Loads the control character mask of the next block. Returns `None` at the end of the input.
    #[inline(always)]
    fn next_block(&mut self) -> Option<()> {
        let start = self.block_end;
        let end = start.wrapping_add(BLOCK);
        let mask = match self.scope.get(start..end).and_then(<[u8]>::first_chunk) {
            Some(block) => controls(block),
            None => last_controls(self.scope, start)?,
        };

        // Skip the LF of a CRLF that started in the previous block, by clearing the lowest bit.
        let starts_with_lf = self.begin > start;
        self.controls_left = mask & (u64::MAX << u32::from(starts_with_lf));
        self.block_end = end;
        Some(())
    }
}

/// The control character mask of the final, partial block, which starts at `from`.
#[cold]
fn last_controls(scope: &[u8], from: usize) -> Option<u64> {
    let mut block = [u8::MAX; BLOCK];
    let rest = scope.get(from..)?;
    block.get_mut(..rest.len())?.copy_from_slice(rest);
    (!rest.is_empty()).then(|| controls(&block))
}

impl Iterator for PlainLines<'_> {
    type Item = Line;

    #[inline(always)]
    fn next(&mut self) -> Option<Line> {
        loop {
            while self.controls_left == 0 {
                self.next_block()?;
            }

            // Take the lowest set bit, which is the next control character, and clear it.
            let offset = self.controls_left.trailing_zeros() as usize;
            let begin = self.begin;
            let at = self.block_end.wrapping_sub(BLOCK).wrapping_add(offset);
            self.controls_left &= self.controls_left.wrapping_sub(1);

            // Match the line's last byte and its CRLF together. An empty line never matches.
            let from = at.wrapping_sub(1);
            let around = self.scope.get(from..from.wrapping_add(3));
            let line = match around.and_then(<[u8]>::first_chunk) {
                Some([last, b'\r', b'\n']) if *last > b' ' => Line::Text(begin, at),
                _ => match classify_control(self.scope, begin, at) {
                    Control::EndsHead { len } => return Some(Line::End(len)),
                    Control::EndsLine => Line::Untrimmed(begin, at),
                    Control::InsideLine => continue,
                    Control::Stray => return None,
                },
            };

            // Skip the LF too.
            self.controls_left &= self.controls_left.wrapping_sub(1);
            self.begin = at.wrapping_add(2);
            return Some(line);
        }
    }
}

/// The role of a control character in a head.
enum Control {
    /// The CR of the empty line that ends a head of `len` bytes.
    EndsHead { len: usize },
    /// The CR of a CRLF after a line's text.
    EndsLine,
    /// A character such as a tab, which is part of the line.
    InsideLine,
    /// A NUL, or a bare CR or LF, which a plain head cannot contain.
    Stray,
}

/// Slow path for the control character at `at`, in a line that starts at `begin`.
#[cold]
fn classify_control(scope: &[u8], begin: usize, at: usize) -> Control {
    match scope.get(at..) {
        Some([b'\r', b'\n', ..]) if at == begin => Control::EndsHead {
            len: at.wrapping_add(2),
        },
        Some([b'\r', b'\n', ..]) => Control::EndsLine,
        Some([0 | b'\r' | b'\n', ..]) | None => Control::Stray,
        Some(_) => Control::InsideLine,
    }
}

/// The line iterator for a head that [`normalise_head`] has processed.
pub(super) struct NormalisedLines<'a> {
    head: &'a [u8],
    begin: usize,
}

impl<'a> NormalisedLines<'a> {
    pub(super) fn new(head: &'a str, head_len: usize) -> Self {
        Self {
            head: head.as_bytes().get(..head_len).unwrap_or_default(),
            begin: 0,
        }
    }
}

impl Iterator for NormalisedLines<'_> {
    type Item = Line;

    fn next(&mut self) -> Option<Line> {
        let begin = self.begin;
        let end = line_end(self.head, begin);
        if end == begin {
            return Some(Line::End(self.head.len()));
        }

        self.begin = end.saturating_add(2).min(self.head.len());
        Some(Line::Untrimmed(begin, end))
    }
}

/// The result of [`normalise_head`].
pub(super) struct Normalised {
    /// The whole message, with its head normalised.
    pub(super) bytes: Bytes,
    pub(super) head_len: usize,
    pub(super) fault: Option<Fault>,
}

/// Slow path for a head that is not plain: removes its folds and stray control characters.
pub(super) fn normalise_head(bytes: Bytes) -> Normalised {
    let scope = bytes.get(..limits::SIP_MESSAGE_BYTES_MAX).unwrap_or(&bytes);
    let (head_len, fault) = match head_len(scope) {
        Some(len) => (len, None),
        None => (scope.len(), Some(bad_request("the head does not end"))),
    };

    // `scan::scanned` counts the examined bytes for the tests of linear running time, and does
    // nothing outside tests.
    scan::scanned(head_len);

    let (bytes, control_fault) = normalise(bytes, head_len);
    Normalised {
        bytes,
        head_len,
        fault: fault.or(control_fault),
    }
}

/// Replaces line folds and stray control characters with spaces, so that no offsets change. A stray
/// control character is also reported as a fault.
fn normalise(bytes: Bytes, head_len: usize) -> (Bytes, Option<Fault>) {
    let head = bytes.get(..head_len).unwrap_or_default();
    scan::scanned(head.len());
    let mut fault = None;
    let mut blanks: SmallVec<usize, 8> = SmallVec::new();

    for at in memchr3_iter(b'\r', b'\n', 0, head) {
        let byte_at = |index: Option<usize>| index.and_then(|index| head.get(index)).copied();
        let before = byte_at(at.checked_sub(1));
        let after = byte_at(at.checked_add(1));
        let paired = match byte_at(Some(at)) {
            Some(b'\r') => after == Some(b'\n'),
            Some(b'\n') => before == Some(b'\r'),
            // RFC 3261 25.1: a NUL is allowed as a quoted pair, and nowhere else.
            _ => before == Some(b'\\'),
        };

        if !paired {
            fault = Some(bad_request(
                "a control character stands outside a quoted pair",
            ));
            blanks.push(at);
        } else if before == Some(b'\r') && matches!(after, Some(b' ' | b'\t')) {
            // RFC 3261 7.3.1: a line that begins with white space continues the one before.
            blanks.extend([at.saturating_sub(1), at]);
        }
    }

    if blanks.is_empty() {
        return (bytes, fault);
    }

    let mut copy = bytes.to_vec();
    for at in blanks {
        if let Some(byte) = copy.get_mut(at) {
            *byte = b' ';
        }
    }
    (Bytes::from(copy), fault)
}

/// The offset of the CR that ends the line starting at `from`, or the head's length. After
/// normalisation, every CR is part of a CRLF.
fn line_end(head: &[u8], from: usize) -> usize {
    let rest = head.get(from..).unwrap_or_default();
    memchr(b'\r', rest).map_or(head.len(), |at| from.saturating_add(at))
}
