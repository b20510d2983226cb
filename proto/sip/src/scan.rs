//! Character classes and scanners shared by all parsers (RFC 3261 25.1, 7.3.1). Each scanner makes
//! one pass over its input and does not allocate.
//!
//! A [`ByteSet`] is a character class, and a [`Span`] is a position in a message. The parsers must
//! take linear time on any input. To test that, scanners report the bytes that they
//! examine to [`scanned`], which does nothing outside tests.

use std::ops::Range;

use memchr::{memchr, memchr2, memchr3};

use super::simd::{common_len, position};

/// Counts `bytes` examined bytes. The complexity tests use this count because timing would depend
/// on the machine.
#[cfg(test)]
pub(super) fn scanned(bytes: usize) {
    work::BYTES.with(|sum| sum.set(sum.get().saturating_add(bytes)));
}

/// Does nothing outside tests.
#[cfg(not(test))]
#[inline(always)]
pub(super) const fn scanned(_bytes: usize) {}

/// The counter of examined bytes.
#[cfg(test)]
pub(super) mod work {
    use std::cell::Cell;

    thread_local! {
        pub(crate) static BYTES: Cell<usize> = const { Cell::new(0) };
    }

    /// Runs `work` and returns its result with the number of bytes that it examined.
    pub(crate) fn of<T>(work: impl FnOnce() -> T) -> (T, usize) {
        BYTES.with(|sum| sum.set(0));
        let done = work();
        (done, BYTES.with(Cell::get))
    }
}

/// A syntax error in part of a message. Its text is fixed and never echoes the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct SyntaxError {
    /// A description of the error.
    pub reason: &'static str,
}

impl SyntaxError {
    pub(super) const fn new(reason: &'static str) -> Self {
        Self { reason }
    }
}

/// A byte range within a message's head. A message has at most 65,535 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Span {
    start: u16,
    end: u16,
}

impl Span {
    #[inline]
    pub(super) fn new(range: Range<usize>) -> Self {
        let offset = |at: usize| u16::try_from(at).unwrap_or(u16::MAX);
        Self {
            start: offset(range.start),
            end: offset(range.end),
        }
    }

    /// The span of `part`, a slice of `whole`.
    #[inline]
    pub(super) fn of(whole: &[u8], part: &str) -> Self {
        let start = (part.as_ptr() as usize).saturating_sub(whole.as_ptr() as usize);
        Self::new(start..start.saturating_add(part.len()))
    }

    #[inline]
    pub(super) const fn between(start: u16, end: u16) -> Self {
        Self { start, end }
    }

    #[inline]
    pub(super) fn len(self) -> usize {
        usize::from(self.end.saturating_sub(self.start))
    }

    #[inline]
    pub(super) const fn is_empty(self) -> bool {
        self.start >= self.end
    }

    #[inline]
    pub(super) fn range(self) -> Range<usize> {
        usize::from(self.start)..usize::from(self.end)
    }
}

/// A lookup table for a character class. It must include every [common](crate::simd::is_common)
/// byte, because runs of those are skipped without a lookup.
pub(super) struct ByteSet([bool; 256]);

impl ByteSet {
    pub(super) const fn new(set: [bool; 256]) -> Self {
        Self(set)
    }

    #[inline]
    pub(super) fn contains(&self, byte: u8) -> bool {
        self.0.get(usize::from(byte)).copied().unwrap_or_default()
    }

    #[inline]
    pub(super) fn contains_all(&self, text: &str) -> bool {
        scanned(text.len());
        // No early exit: the branch would cost more than scanning the rest of the text.
        text.bytes()
            .fold(true, |all, byte| all & self.contains(byte))
    }

    /// The number of leading bytes of `bytes` that are in the set.
    #[inline(always)]
    pub(super) fn span(&self, bytes: &[u8]) -> usize {
        // Skip common bytes with SIMD first, which usually covers the whole run.
        let length = bytes.first_chunk().map_or(0, common_len);
        let run_ends = bytes.get(length).is_none_or(|byte| !self.contains(*byte));
        let length = if run_ends {
            length
        } else {
            self.span_from(bytes, length)
        };

        scanned(length);
        length
    }

    /// Continues `span` after the first `length` bytes.
    #[inline(never)]
    fn span_from(&self, bytes: &[u8], mut length: usize) -> usize {
        while bytes.get(length).is_some_and(|byte| self.contains(*byte)) {
            length = length.wrapping_add(1);
            if let Some(window) = bytes.get(length..).and_then(<[u8]>::first_chunk) {
                length = length.wrapping_add(common_len(window));
            }
        }
        length
    }
}

/// Builds at compile time the set of bytes for which `$holds` is true.
macro_rules! byte_set {
    ($holds:path) => {{
        let mut set = [false; 256];
        let mut byte = 0_u8;
        let mut rest: &mut [bool] = &mut set;
        while let Some((first, after)) = rest.split_first_mut() {
            *first = $holds(byte);
            assert!(*first || !$crate::simd::is_common(byte));
            byte = byte.wrapping_add(1);
            rest = after;
        }
        $crate::scan::ByteSet::new(set)
    }};
}
pub(super) use byte_set;

/// RFC 3261 25.1 `token`.
pub(super) const TOKEN: ByteSet = byte_set!(is_token_byte);

/// The number of leading digits in `bytes`.
#[inline]
pub(super) fn digits(bytes: &[u8]) -> usize {
    let is_not_digit = |byte: &u8| !byte.is_ascii_digit();
    let length = bytes.iter().position(is_not_digit).unwrap_or(bytes.len());
    scanned(length);
    length
}

const fn is_token_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric()
        || matches!(
            byte,
            b'-' | b'.' | b'!' | b'%' | b'*' | b'_' | b'+' | b'`' | b'\'' | b'~'
        )
}

/// Whether `text` is a non-empty `token`.
#[inline]
pub(super) fn is_token(text: &str) -> bool {
    !text.is_empty() && TOKEN.contains_all(text)
}

/// Trims spaces and tabs from both ends.
#[inline]
pub(super) fn trim(text: &str) -> &str {
    let bytes = text.as_bytes();
    match (bytes.first(), bytes.last()) {
        (Some(first), Some(last)) if is_not_blank(first) && is_not_blank(last) => text,
        _ => trim_slow(text),
    }
}

pub(super) const fn is_not_blank(byte: &u8) -> bool {
    !matches!(byte, b' ' | b'\t')
}

fn trim_slow(text: &str) -> &str {
    let bytes = text.as_bytes();
    let Some(first) = bytes.iter().position(is_not_blank) else {
        scanned(bytes.len());
        return "";
    };

    let last = bytes.iter().rposition(is_not_blank).unwrap_or(first);
    scanned(bytes.len().saturating_add(first).saturating_sub(last));
    text.get(first..=last).unwrap_or_default()
}

/// The index of the first `byte`. The standard library's `char` search is several times slower on
/// such short strings.
#[inline]
pub(super) fn find(text: &str, byte: u8) -> Option<usize> {
    let bytes = text.as_bytes();
    let in_window = bytes.first_chunk().map(|window| position(window, byte));
    let found = match in_window {
        Some(at) if at < 16 => in_window,
        _ => memchr(byte, bytes),
    };
    count_search(bytes, found)
}

/// Counts the bytes examined by a search that stopped at `found` or at the end.
#[inline]
fn count_search(bytes: &[u8], found: Option<usize>) -> Option<usize> {
    scanned(found.map_or(bytes.len(), |at| at.saturating_add(1)));
    found
}

/// Splits around the first `byte`, which must be ASCII.
#[inline]
pub(super) fn cut(text: &str, byte: u8) -> Option<(&str, &str)> {
    let (before, rest) = text.split_at_checked(find(text, byte)?)?;
    Some((before, rest.get(1..)?))
}

/// Splits before the first `byte`. The second part is empty if there is none.
#[inline]
pub(super) fn cut_before(text: &str, byte: u8) -> (&str, &str) {
    find(text, byte)
        .and_then(|at| text.split_at_checked(at))
        .unwrap_or((text, ""))
}

/// The bytes of `whole` that follow its subslice `part`.
pub(super) fn after<'a>(whole: &'a [u8], part: &str) -> &'a [u8] {
    let start = (part.as_ptr() as usize).saturating_sub(whole.as_ptr() as usize);
    whole
        .get(start.saturating_add(part.len())..)
        .unwrap_or_default()
}

/// Parses a decimal number, saturating on overflow. Returns `None` unless `text` is one or more
/// digits.
#[inline]
pub(super) fn number(text: &str) -> Option<u64> {
    scanned(text.len());
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let append_digit = |sum: u64, byte: u8| {
        sum.saturating_mul(10)
            .saturating_add(u64::from(byte.saturating_sub(b'0')))
    };
    Some(text.bytes().fold(0, append_digit))
}

/// Splits at the first `separator` outside quoted strings. The second part is `None` if there is no
/// such separator.
#[inline]
pub(super) fn split_outside_quotes(text: &str, separator: u8) -> (&str, Option<&str>) {
    split_outside::<false>(text, separator)
}

/// Splits at the first `separator` outside quoted strings (and, if `ANGLES`, outside `<...>`).
fn split_outside<const ANGLES: bool>(text: &str, separator: u8) -> (&str, Option<&str>) {
    // Without `ANGLES`, the third byte to search for just repeats the quote.
    let open = if ANGLES { b'<' } else { b'"' };
    let bytes = text.as_bytes();

    let mut at = 0_usize;
    while let Some(found) = find_from(bytes, at, |rest| memchr3(separator, b'"', open, rest)) {
        let next = found.saturating_add(1);
        let closed = match bytes.get(found) {
            Some(b'"') => quote_end(bytes, next),
            Some(b'<') => find_from(bytes, next, |rest| memchr(b'>', rest)),
            _ => {
                return text
                    .split_at_checked(found)
                    .map_or((text, None), |(before, rest)| (before, rest.get(1..)));
            }
        };
        let Some(closed) = closed else { break };
        at = closed.saturating_add(1);
    }
    (text, None)
}

/// Runs `find` on the bytes from offset `from`, and returns an index into all of `bytes`.
fn find_from(bytes: &[u8], from: usize, find: impl Fn(&[u8]) -> Option<usize>) -> Option<usize> {
    let rest = bytes.get(from..)?;
    let found = count_search(rest, find(rest));
    found.map(|at| from.saturating_add(at))
}

/// The index of the closing quote of the string whose content starts at `from`.
fn quote_end(bytes: &[u8], mut from: usize) -> Option<usize> {
    loop {
        let at = find_from(bytes, from, |rest| memchr2(b'"', b'\\', rest))?;
        if bytes.get(at) == Some(&b'"') {
            return Some(at);
        }
        // Skip the backslash and the byte that it escapes.
        from = at.saturating_add(2);
    }
}

/// The values of a comma-separated header field, trimmed, in order. Empty ones are skipped.
#[derive(Clone, Debug)]
pub(super) struct ListValues<'a> {
    rest: Option<&'a str>,
}

impl<'a> ListValues<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { rest: Some(text) }
    }
}

impl<'a> Iterator for ListValues<'a> {
    type Item = &'a str;
    fn next(&mut self) -> Option<&'a str> {
        while let Some(rest) = self.rest {
            let (value, after) = split_outside::<true>(rest, b',');
            self.rest = after;
            let value = trim(value);
            if !value.is_empty() {
                return Some(value);
            }
        }
        None
    }
}

/// Parses a leading quoted string. Returns its content, with escapes intact, and the remaining
/// text.
pub(super) fn quoted_string(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix('"')?;
    let (content, rest) = inner.split_at_checked(quote_end(inner.as_bytes(), 0)?)?;
    Some((content, rest.get(1..)?))
}

/// A parse error: a status code and a reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) status: u16,
    pub(super) reason: &'static str,
}

pub(super) const fn bad_request(reason: &'static str) -> Fault {
    Fault {
        status: 400,
        reason,
    }
}

impl From<SyntaxError> for Fault {
    fn from(error: SyntaxError) -> Self {
        bad_request(error.reason)
    }
}

/// The length of the first message's head including its empty line, or `None` if the head is
/// incomplete. Stream transports use this for framing.
#[must_use]
pub fn head_len(bytes: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, b"\r\n\r\n").map(|at| at.saturating_add(4))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_split_outside_quotes_and_angle_brackets() {
        let check = |text: &str, want: &[&str]| {
            assert_eq!(ListValues::new(text).collect::<Vec<_>>(), want, "{text}");
        };
        check("", &[]);
        check("a, b ,c", &["a", "b", "c"]);
        check(",,a,,", &["a"]);
        check(r#""a, \" b" <sip:x>, c"#, &[r#""a, \" b" <sip:x>"#, "c"]);
        check(
            "<sip:a,b@h;x=1,2>;q=1,<sip:c>",
            &["<sip:a,b@h;x=1,2>;q=1", "<sip:c>"],
        );
        check(r#""open, and so on"#, &[r#""open, and so on"#]);
    }

    #[test]
    fn numbers_saturate_and_reject_signs() {
        assert_eq!(number("0068"), Some(68));
        assert_eq!(number("99999999999999999999999"), Some(u64::MAX));
        for bad in ["", "+1", "-1", "1 ", "five"] {
            assert_eq!(number(bad), None, "{bad}");
        }
    }
}
