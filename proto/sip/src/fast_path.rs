//! Single-pass fast paths for header values in their common form: conventional white space, no
//! escapes, no IPv6 address, no password and one Via per field (RFC 3261 25.1).
//!
//! A fast path never rejects a value. If it does not match, the general parsers in `header` and
//! `uri` decide.
//!
//! The results are *spans*: offset ranges in the message's *head*, which is the start line with the
//! header fields. The cursor may read past the end of its value, which lets it load 16 bytes at a
//! time and saves a bounds check in each step. It checks only once, at the end, that it has stopped
//! exactly where the value does.

use super::header;
use super::message::TopVia;
use super::scan::{self, ByteSet, Span, TOKEN, byte_set};
use super::simd::{qdtext_len, visible_len};
use super::uri::{NAME, USER};
use callring_base::limits;

/// A cursor over a header value.
///
/// The value is followed by a CR, white space or nothing, and no byte set here includes CR, so the
/// final position check detects any overrun.
pub(super) struct FastParser<'a> {
    /// The input from the cursor to the end of the head.
    rest: &'a [u8],
    head_len: usize,
    /// The number of bytes at the end of `rest` that follow the value.
    trailing: usize,
}

/// A name-addr that the fast path has matched.
pub(super) struct MatchedAddress {
    /// The value of the first `tag` parameter, if any.
    pub(super) tag: Option<Span>,
}

/// The bytes allowed in a parameter value, excluding parameter and list delimiters.
const VALUE: ByteSet = byte_set!(is_value_byte);

const fn is_value_byte(byte: u8) -> bool {
    header::is_plain_byte(byte) && byte != b',' && byte > b' '
}

/// The bytes allowed after the host of a URI without headers.
const TAIL: ByteSet = byte_set!(is_tail_byte);

const fn is_tail_byte(byte: u8) -> bool {
    super::uri::is_user_byte(byte) && byte != b'?' || byte == b':'
}

/// The bytes allowed in an unquoted display name.
const DISPLAY: ByteSet = byte_set!(is_display_byte);

const fn is_display_byte(byte: u8) -> bool {
    !matches!(byte, b',' | b';' | b'"' | b'<' | b'>') && byte >= b' '
}

impl<'a> FastParser<'a> {
    /// Creates a cursor at the start of `value` in `head`.
    #[inline(always)]
    fn new(head: &'a [u8], value: Span) -> Self {
        let value = value.range();
        Self {
            rest: head.get(value.start..).unwrap_or_default(),
            head_len: head.len(),
            trailing: head.len().wrapping_sub(value.end),
        }
    }

    /// Whether the whole value has been consumed.
    #[inline]
    const fn is_done(&self) -> bool {
        self.rest.len() == self.trailing
    }

    /// The unconsumed part of the value.
    #[inline]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a head has at most 65,535 bytes"
    )]
    const fn remaining(&self) -> Span {
        let end = self.head_len.wrapping_sub(self.trailing);
        Span::between(self.offset(), end as u16)
    }

    /// The cursor's offset in the head.
    #[inline]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a head has at most 65,535 bytes"
    )]
    const fn offset(&self) -> u16 {
        self.head_len.wrapping_sub(self.rest.len()) as u16
    }

    /// Consumes `byte` if it comes next, and returns whether it did.
    #[inline]
    fn eat(&mut self, byte: u8) -> bool {
        self.skip(&[byte])
    }

    /// Consumes `text` if it comes next, and returns whether it did.
    #[inline(always)]
    fn skip<const N: usize>(&mut self, text: &[u8; N]) -> bool {
        match self.rest.split_first_chunk() {
            Some((first, rest)) if first == text => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    /// Consumes and returns the next run of bytes in `set`.
    #[inline(always)]
    fn run(&mut self, set: &ByteSet) -> &'a [u8] {
        let length = set.span(self.rest);
        let (run, rest) = self.rest.split_at_checked(length).unwrap_or_default();
        self.rest = rest;
        run
    }

    /// Like `run`, but returns the span.
    #[inline(always)]
    fn span(&mut self, set: &ByteSet) -> Span {
        let run = self.run(set);
        self.span_of(run)
    }

    /// The span of `run`, which must have just been consumed.
    #[inline(always)]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a head has at most 65,535 bytes"
    )]
    const fn span_of(&self, run: &[u8]) -> Span {
        let end = self.offset();
        Span::between(end.wrapping_sub(run.len() as u16), end)
    }

    /// Consumes a number of up to nine digits.
    #[inline(always)]
    fn number(&mut self) -> Option<u32> {
        let mut sum = 0_u32;
        let mut length = 0_usize;
        while let Some((byte, rest)) = self.rest.split_first()
            && byte.is_ascii_digit()
        {
            // The low four bits of an ASCII digit are its value.
            sum = sum.wrapping_mul(10).wrapping_add(u32::from(byte & 15));
            length = length.wrapping_add(1);
            self.rest = rest;
        }

        // `scan::scanned` counts the examined bytes for the tests of linear running time, and does
        // nothing outside tests.
        scan::scanned(length);
        (1..10).contains(&length).then_some(sum)
    }

    /// Consumes the rest of a quoted string, including the closing quote. Returns false if it has
    /// escapes or does not close.
    #[inline(always)]
    fn skip_quoted(&mut self) -> bool {
        while let Some((window, rest)) = self.rest.split_first_chunk() {
            let length = qdtext_len(window);
            scan::scanned(length);
            if length < window.len() {
                self.rest = self.rest.get(length..).unwrap_or_default();
                return self.eat(b'"');
            }
            self.rest = rest;
        }
        false
    }

    /// Consumes `host[:port]`, where the host is not an IPv6 address.
    #[inline(always)]
    fn host(&mut self) -> Option<(Span, Option<u16>)> {
        let host = self.span(&NAME);
        if host.is_empty() {
            return None;
        }

        if !self.eat(b':') {
            return Some((host, None));
        }
        let port = u16::try_from(self.number()?).ok()?;
        Some((host, Some(port)))
    }

    /// Consumes one parameter after its semicolon.
    #[inline]
    fn param(&mut self) -> Option<(&'a [u8], Option<&'a [u8]>)> {
        let name = self.run(&TOKEN);
        let value = self.eat(b'=').then(|| self.run(&VALUE));
        (!name.is_empty()).then_some((name, value))
    }

    /// Parses a Via (RFC 3261 20.42) into `found`, and returns whether the fast path matched.
    pub(super) fn via(head: &'a [u8], raw: Span, found: &mut Option<TopVia>) -> bool {
        let mut parser = Self::new(head, raw);
        if !parser.skip(b"SIP/2.0/") {
            return false;
        }

        let transport = parser.span(&TOKEN);
        if transport.is_empty() || !parser.eat(b' ') {
            return false;
        }
        let Some((host, port)) = parser.host() else {
            return false;
        };

        let mut via = TopVia {
            raw,
            transport,
            host,
            params: parser.remaining(),
            branch: None,
            received: None,
            maddr: None,
            port,
            rport: None,
        };

        while !parser.is_done() {
            if !parser.eat(b';') || !parser.via_param(&mut via) {
                return false;
            }
        }

        let fits = |branch: Span| branch.len() <= limits::SIP_TOKEN_BYTES_MAX;
        if !via.branch.is_none_or(fits) {
            return false;
        }

        *found = Some(via);
        true
    }

    /// Consumes one Via parameter, and stores it in `via` if it is the first with its name. Returns
    /// false if the fast path does not match.
    #[inline(always)]
    fn via_param(&mut self, via: &mut TopVia) -> bool {
        if self.skip(b"branch=") {
            let value = self.span(&VALUE);
            via.branch = via.branch.or(Some(value));
            return true;
        }

        if let [b'r', b'p', b'o', b'r', b't', b';' | b'\r', ..] = self.rest {
            // `Some(None)` is an `rport` without a value.
            via.rport = via.rport.or(Some(None));
            return self.skip(b"rport");
        }

        let Some((name, text)) = self.param() else {
            return false;
        };
        let value = text.map(|text| self.span_of(text));

        // The numbers are the lengths of the names, so that most names need no comparison.
        match name.len() {
            6 if name.eq_ignore_ascii_case(b"branch") => via.branch = via.branch.or(value),
            8 if name.eq_ignore_ascii_case(b"received") => via.received = via.received.or(value),
            5 if name.eq_ignore_ascii_case(b"maddr") => via.maddr = via.maddr.or(value),
            5 if name.eq_ignore_ascii_case(b"rport") => {
                let text = text.and_then(|text| std::str::from_utf8(text).ok());
                let port = text.and_then(|text| text.parse().ok());
                via.rport = via.rport.or(Some(port));
            }
            _ => {}
        }
        true
    }

    /// Consumes a `sip:` URI without headers.
    #[inline(always)]
    fn uri(&mut self) -> Option<()> {
        if !self.skip(b"sip:") {
            return None;
        }

        let start = self.rest;
        // Most telephone numbers start with a plus.
        self.eat(b'+');
        if self.run(&USER).is_empty() || !self.eat(b'@') {
            // There is no user part, so those bytes belong to the host.
            self.rest = start;
        }

        self.host()?;
        if self.rest.first() == Some(&b';') {
            self.run(&TAIL);
        }
        Some(())
    }

    /// Whether `value` is a simple `sip:` URI without headers.
    pub(super) fn is_uri(head: &'a [u8], value: Span) -> bool {
        let mut parser = Self::new(head, value);
        parser.uri().is_some() && parser.is_done()
    }

    /// Parses a name-addr. Returns `None` if the fast path does not match.
    pub(super) fn address(head: &'a [u8], value: Span) -> Option<MatchedAddress> {
        let mut parser = Self::new(head, value);
        if parser.eat(b'"') {
            if !parser.skip_quoted() {
                return None;
            }
            parser.eat(b' ');
        } else if parser.rest.first() != Some(&b'<') {
            parser.run(&DISPLAY);
        }

        if !parser.eat(b'<') {
            return None;
        }
        parser.uri()?;
        if !parser.eat(b'>') {
            return None;
        }

        let mut tag = None;
        while parser.eat(b';') {
            let value = if parser.skip(b"tag=") {
                parser.run(&VALUE)
            } else {
                let (name, value) = parser.param()?;
                if !name.eq_ignore_ascii_case(b"tag") {
                    continue;
                }
                value?
            };

            if value.is_empty() {
                return None;
            }
            tag = tag.or(Some(parser.span_of(value)));
        }

        parser.is_done().then_some(MatchedAddress { tag })
    }

    /// Whether `value` has no white space or control characters.
    pub(super) fn is_word(head: &'a [u8], value: Span) -> bool {
        let mut parser = Self::new(head, value);
        while let Some((window, rest)) = parser.rest.split_first_chunk() {
            let length = visible_len(window);
            scan::scanned(length);
            if length < window.len() {
                return parser.rest.len().wrapping_sub(length) == parser.trailing;
            }
            parser.rest = rest;
        }
        false
    }

    /// Parses a value that is a single decimal number.
    pub(super) fn whole_number(head: &'a [u8], value: Span) -> Option<u32> {
        let mut parser = Self::new(head, value);
        let number = parser.number()?;
        parser.is_done().then_some(number)
    }

    /// Parses a CSeq whose method is `method`, and returns its number (RFC 3261 20.16).
    pub(super) fn cseq(head: &'a [u8], value: Span, method: &[u8]) -> Option<u32> {
        let mut parser = Self::new(head, value);
        let number = parser.number()?;
        let spaced = parser.eat(b' ');
        let length = parser.rest.len().checked_sub(parser.trailing)?;
        (spaced && parser.rest.get(..length) == Some(method)).then_some(number)
    }
}

#[cfg(test)]
mod tests {
    use super::super::header::{CSeq, NameAddr, Via};
    use super::super::method::Method;
    use super::super::scan::ListValues;
    use super::super::uri::Uri;
    use super::*;

    /// Fragments for generating values: common ones, and ones on which the parsers might disagree.
    const PIECES: [&str; 46] = [
        "SIP/2.0/UDP",
        "SIP/2.0/",
        "sip/2.0/tcp",
        " ",
        " ",
        "  ",
        "\t",
        "host",
        "192.0.2.1",
        "a.b.",
        "-",
        "[2001:db8::1]",
        ":",
        ":5060",
        ":99999",
        ":0",
        ";",
        ";",
        "branch",
        "=",
        "z9hG4bK-1",
        "rport",
        "rport=",
        "received",
        "maddr",
        "tag",
        ";tag=",
        "TAG",
        "sip:",
        "sip:",
        "sips:",
        "tel:+1",
        "user",
        "@",
        "us er",
        ":pass",
        "%41",
        "%4",
        "<",
        ">",
        "\"",
        "\\",
        ",",
        "?a=b",
        "é",
        "*",
    ];

    /// Valid values to mutate, so that many inputs still match a fast path.
    const VALUES: [&str; 9] = [
        "SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK-1;rport",
        "SIP/2.0/TLS host;received=192.0.2.9;rport=5;branch=z9hG4bK",
        "\"A. Person\" <sip:user@host:5062;transport=udp>;tag=1",
        "Person <sip:host>;tag=x;other=y",
        "<sip:user@192.0.2.1>",
        "sip:user@host;lr",
        "4711 INVITE",
        "1 BYE",
        "349",
    ];

    fn next(state: &mut u64) -> usize {
        *state ^= *state << 13;
        *state ^= *state >> 7;
        *state ^= *state << 17;
        usize::try_from(*state >> 33).unwrap_or_default()
    }

    fn random_value(state: &mut u64) -> String {
        let mut text = String::new();
        let whole = !next(state).is_multiple_of(4);
        if whole {
            text.push_str(VALUES[next(state) % VALUES.len()]);
        }
        for _ in 0..next(state) % if whole { 3 } else { 12 } {
            let piece = PIECES[next(state) % PIECES.len()];
            let at = next(state) % text.len().saturating_add(1);
            let end = at.saturating_add(next(state) % 3).min(text.len());
            if whole && text.is_char_boundary(at) && text.is_char_boundary(end) {
                text.replace_range(at..end, piece);
            } else {
                text.push_str(piece);
            }
        }
        scan::trim(&text).to_owned()
    }

    /// Asserts that each fast path that matches agrees with the general parser, and counts the
    /// matches.
    fn agree(text: &str, matches: &mut [usize; 6]) {
        let whole = Span::new(0..text.len());
        // Follow the value with more lines, to detect overruns.
        let head = format!("{text}\r\nVia: SIP/2.0/UDP h\r\n\r\n");
        let head = head.as_bytes();
        let is_one_value = || ListValues::new(text).eq([text]);
        let mut via = None;
        if FastParser::via(head, whole, &mut via) {
            matches[0] += 1;
            let (read, whole) =
                Via::parse_checked(text).unwrap_or_else(|bad| panic!("{text}: {bad}"));
            assert_eq!(via.map(|via| via.to_via(text)), Some(read), "{text}");
            assert!(whole, "{text}");
            assert!(is_one_value(), "{text}");
        }
        if let Some(MatchedAddress { tag }) = FastParser::address(head, whole) {
            matches[1] += 1;
            let read = NameAddr::parse_with_tag(text).unwrap_or_else(|bad| panic!("{text}: {bad}"));
            let tag = tag.and_then(|tag| text.get(tag.range()));
            assert_eq!(tag, read.1, "{text}");
            assert!(is_one_value(), "{text}");
        }
        if FastParser::is_uri(head, whole) {
            matches[2] += 1;
            let read = Uri::parse(text).unwrap_or_else(|bad| panic!("{text}: {bad}"));
            assert!(!read.has_headers(), "{text}");
        }
        for method in [Method::Invite, Method::Bye] {
            if let Some(number) = FastParser::cseq(head, whole, method.as_str().as_bytes()) {
                matches[3] += 1;
                let read = CSeq::parse(text).unwrap_or_else(|bad| panic!("{text}: {bad}"));
                assert_eq!(CSeq { number, method }, read);
            }
        }
        if FastParser::is_word(head, whole) {
            matches[4] += 1;
            assert!(!text.contains([' ', '\t', '\0']), "{text}");
        }
        if let Some(number) = FastParser::whole_number(head, whole) {
            matches[5] += 1;
            assert_eq!(scan::number(text), Some(u64::from(number)), "{text}");
        }
    }

    #[test]
    fn fast_paths_agree_with_the_general_parsers() {
        let (mut state, mut matches) = (0x5eed_0001_u64, [0; 6]);
        for _ in 0..300_000 {
            agree(&random_value(&mut state), &mut matches);
        }
        assert!(matches.iter().all(|count| *count > 5_000), "{matches:?}");
    }
}
