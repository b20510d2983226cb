//! The SIP message parser (RFC 3261 7, 18.3). It frames the head, indexes the header fields and
//! frames the body, each in one linear pass. Mandatory fields are checked in `validate`.
//!
//! The *head* is the start line with the header fields. The parser records each part as a span of
//! the input, instead of copying it. It first assumes a *plain* head, without folded lines or stray
//! control characters. If that is false, it normalises the head and starts again.
//!
//! A *fault* is a reason to reject the message, with its status code. Parsing continues after a
//! fault and reports the first, because the error response must echo the request's header fields.

use bytes::Bytes;
use smallvec::SmallVec;

use super::header::HeaderName;
use super::lines::{Line, NormalisedLines, PlainLines, normalise_head};
use super::message::{CoreFields, FieldSpan, Message, StartLine};
use super::method::Method;
use super::scan::{self, Fault, Span, SyntaxError, bad_request};
use super::utf8::MessageText;
use super::validate::{DeclaredLength, REPEATED_FIELD, Validator};
use callring_base::limits;

pub use super::scan::head_len;

/// The error for a message that cannot be parsed or is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{status} {reason}")]
pub struct Malformed {
    /// The status code with which to reject it.
    pub status: u16,
    /// A fixed description of the error. It never echoes the input.
    pub reason: &'static str,
    /// The partly parsed request, if it can be responded to: it is not an ACK and its top Via is
    /// valid. Use it only to build the response. `None` means that the input must be dropped.
    pub partial: Option<Box<Message>>,
}

/// The `reason` for a datagram that contains only line ends (RFC 5626 3.5.1).
const KEEP_ALIVE: &str = "keep-alive";

/// The `reason` for input whose first line is neither a request line nor a status line.
const NO_START_LINE: &str = "this is no start line of SIP";

/// The number of header fields that a message stores without allocating.
const INLINE_FIELDS: usize = 24;

/// Whether the lines of a head may be folded (RFC 3261 7.3.1).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Folds {
    /// The head is as received. If it has a fold, it must be normalised and parsed again.
    Possible,
    /// The head has been normalised.
    Removed,
}

/// Why a pass over a head was abandoned. After a pass over the head as received, the parser
/// normalises it and tries again. After that second pass, it reports [`NO_START_LINE`].
enum Abandoned {
    /// The line iterator yielded no request line or status line first.
    NoStartLine,
    /// A line continues the previous one.
    Folded,
    /// The line iterator stopped before the empty line, because the head is incomplete or has a
    /// stray control character.
    Unterminated,
}

impl Malformed {
    /// Whether the datagram was only a CRLF keep-alive rather than an error.
    #[must_use]
    pub fn is_keep_alive(&self) -> bool {
        self.reason == KEEP_ALIVE
    }

    const fn dropped(status: u16, reason: &'static str) -> Self {
        Self {
            status,
            reason,
            partial: None,
        }
    }
}

impl Message {
    /// Parses a datagram, or one message framed from a stream.
    ///
    /// # Errors
    /// If the input is not a SIP message, or RFC 3261 allows rejecting it. See [`Malformed`].
    pub fn parse(datagram: Bytes) -> Result<Self, Malformed> {
        let bytes = without_blank_lines(datagram);
        let is_blank = |byte: &u8| matches!(byte, b'\r' | b'\n' | 0);
        if bytes.iter().all(is_blank) {
            return Err(Malformed::dropped(400, KEEP_ALIVE));
        }

        parse_message(bytes)
    }

    /// Parses a request whose first fault is a repeated field. It may have further faults.
    #[cold]
    pub(super) fn parse_with_repeated_fields(datagram: Bytes) -> Option<Self> {
        let mut message = Self::unparsed(MessageText::new(without_blank_lines(datagram)));
        let fault = parse_normalised(&mut message)?;
        (fault.reason == REPEATED_FIELD && message.is_request()).then_some(message)
    }

    /// Wraps `text` in a message whose other fields are placeholders for the parser to fill.
    fn unparsed(text: MessageText) -> Self {
        Self {
            text,
            start: StartLine::NONE,
            method: Method::Invite,
            fields: SmallVec::new(),
            body_start: 0,
            core_fields: CoreFields::NONE,
        }
    }
}

/// Parses `bytes` directly into the returned value, because moving a freshly written message costs
/// more than parsing it.
fn parse_message(bytes: Bytes) -> Result<Message, Malformed> {
    let mut result = Ok(Message::unparsed(MessageText::new(bytes)));
    if let Ok(message) = &mut result
        && let Some(fault) = parse_in_place(message)
    {
        result = result.and_then(|message| Err(malformed(message, fault)));
    }
    result
}

/// Parses the text of `message` in place. Returns the fault, if any.
#[inline(always)]
fn parse_in_place(message: &mut Message) -> Option<Fault> {
    match read_head(message, Folds::Possible, PlainLines::new) {
        Ok(summary) => finish(message, &summary, None),
        Err(_) => parse_normalised(message),
    }
}

/// The slow path: normalises the head and parses it from the start. Returns the fault, if any.
#[cold]
fn parse_normalised(message: &mut Message) -> Option<Fault> {
    let normalised = normalise_head(message.text.bytes().clone());
    *message = Message::unparsed(MessageText::new(normalised.bytes));

    let lines = |head| NormalisedLines::new(head, normalised.head_len);
    match read_head(message, Folds::Removed, lines) {
        Ok(summary) => finish(message, &summary, normalised.fault),
        Err(_) => Some(bad_request(NO_START_LINE)),
    }
}

/// Truncates the body to Content-Length. Returns the message's fault, if any.
///
/// Faults take precedence in this order: the message's size, a fault found while normalising, a
/// malformed line, the body's length, and a missing or invalid field.
#[inline(always)]
fn finish(
    message: &mut Message,
    summary: &HeadSummary,
    normalisation_fault: Option<Fault>,
) -> Option<Fault> {
    let size = message.bytes().len();
    let too_large = (size > limits::SIP_MESSAGE_BYTES_MAX).then_some(Fault {
        status: 513,
        reason: "the message is too large",
    });
    let fault = too_large.or(normalisation_fault).or(summary.syntax_fault);

    match body_length(
        summary.content_length,
        size.saturating_sub(message.body_start),
    ) {
        Ok(length) => {
            let end = message.body_start.saturating_add(length);
            message.text.truncate(end);
            fault.or(summary.field_fault)
        }
        Err(length_fault) => fault.or(Some(length_fault)),
    }
}

/// Builds the error for `fault`, and attaches the message if a response can be sent to it.
#[cold]
fn malformed(message: Message, fault: Fault) -> Malformed {
    // An ACK never gets a response (RFC 3261 17.1.1.3).
    let answerable = message.is_request() && message.method != Method::Ack;
    Malformed {
        status: fault.status,
        reason: fault.reason,
        partial: (answerable && message.core_fields.via.is_some()).then(|| Box::new(message)),
    }
}

/// RFC 3261 7.5: empty lines before the start line are ignored.
fn without_blank_lines(datagram: Bytes) -> Bytes {
    if !datagram.starts_with(b"\r\n") {
        return datagram;
    }

    let (pairs, _) = datagram.as_chunks::<2>();
    let blank_lines = pairs.iter().take_while(|pair| *pair == b"\r\n").count();

    let mut bytes = datagram;
    bytes.split_off(blank_lines.saturating_mul(2).min(bytes.len()))
}

/// The Content-Length of a complete head, or `None` if it has none, for framing streams. Folds,
/// compact forms and case are handled as in [`Message::parse`].
///
/// # Errors
/// If the start line is invalid, or Content-Length is not a number or has conflicting values. The
/// start of the next message is then unknown.
pub fn declared_length(head: &Bytes) -> Result<Option<usize>, SyntaxError> {
    let text = MessageText::new(head.clone());
    let plain = text.scope();
    if let Ok(length) = scan_content_length(plain, Folds::Possible, PlainLines::new(plain)) {
        return Ok(length);
    }

    // An invalid length is retried too, because its value may continue on a folded line.
    let normalised = normalise_head(head.clone());
    let text = MessageText::new(normalised.bytes);
    let unfolded = text.scope();
    let lines = NormalisedLines::new(unfolded, normalised.head_len);
    scan_content_length(unfolded, Folds::Removed, lines).map_err(LengthError::to_syntax_error)
}

/// Why [`scan_content_length`] could not determine the length of the body.
#[derive(Clone, Copy)]
enum LengthError {
    /// The head could not be read to its end, for one of the reasons in [`Abandoned`].
    UnreadableHead,
    NotANumber,
    /// Two Content-Length fields have different values.
    Conflicting,
}

impl LengthError {
    const fn to_syntax_error(self) -> SyntaxError {
        SyntaxError::new(match self {
            Self::UnreadableHead => NO_START_LINE,
            Self::NotANumber => "Content-Length is no number",
            Self::Conflicting => "there are several Content-Lengths",
        })
    }
}

/// Returns the Content-Length in `lines`, or `None` if the head has no such field.
///
/// Faults that do not affect framing are ignored here. [`Message::parse`] reports them later.
fn scan_content_length(
    head: &str,
    folds: Folds,
    mut lines: impl Iterator<Item = Line>,
) -> Result<Option<usize>, LengthError> {
    // The contents of the start line are not needed.
    let mut start = StartLine::NONE;
    let mut method = Method::Invite;
    if let FirstLine::NotSip = start_line(head, lines.next(), &mut start, &mut method) {
        return Err(LengthError::UnreadableHead);
    }

    let mut declared = None;
    for line in lines {
        let (at, end) = match line {
            Line::Text(at, end) | Line::Untrimmed(at, end) => (at, end),
            Line::End(_) => return Ok(declared),
        };
        if folds == Folds::Possible && is_continuation(head, at) {
            return Err(LengthError::UnreadableHead);
        }

        let Ok(field) = parse_field(head, at, end) else {
            continue;
        };
        if field.name != HeaderName::ContentLength {
            continue;
        }

        let length = scan::number(head.get(field.value.range()).unwrap_or_default())
            .and_then(|length| usize::try_from(length).ok())
            .ok_or(LengthError::NotANumber)?;
        if declared.is_some_and(|earlier| earlier != length) {
            return Err(LengthError::Conflicting);
        }

        declared = Some(length);
    }
    Err(LengthError::UnreadableHead)
}

/// Whether the line at `at` starts with white space and so continues the previous one (RFC 3261
/// 7.3.1).
fn is_continuation(head: &str, at: usize) -> bool {
    !head.as_bytes().get(at).is_some_and(scan::is_not_blank)
}

/// The result of parsing a head.
struct HeadSummary {
    /// The first malformed line.
    syntax_fault: Option<Fault>,
    /// The first missing or invalid header field.
    field_fault: Option<Fault>,
    content_length: DeclaredLength,
}

/// Parses the start line and all header fields into `message`. `lines` creates the line iterator
/// for the message's text.
///
/// A malformed header line is skipped, and the summary has the first such fault.
#[inline(always)]
fn read_head<'a, L: Iterator<Item = Line>>(
    message: &'a mut Message,
    folds: Folds,
    lines: impl FnOnce(&'a str) -> L,
) -> Result<HeadSummary, Abandoned> {
    let head = message.text.scope();
    let mut lines = lines(head);
    let mut syntax_fault =
        match start_line(head, lines.next(), &mut message.start, &mut message.method) {
            FirstLine::Valid => None,
            FirstLine::Faulty(fault) => Some(fault),
            FirstLine::NotSip => return Err(Abandoned::NoStartLine),
        };

    let mut validator = Validator::new(
        head,
        message.start,
        &mut message.method,
        &mut message.core_fields,
    );
    let mut check_mask = validator.initial_mask();

    // The inline elements are overwritten in order, and the unused ones are cut off at the end.
    // Further fields collect in `overflow`.
    message.fields = SmallVec::from([FieldSpan::NONE; INLINE_FIELDS]);
    let mut inline_fields = message.fields.iter_mut();
    let mut overflow = Vec::new();

    for line in lines {
        let (at, end) = match line {
            Line::Text(at, end) | Line::Untrimmed(at, end) => (at, end),
            Line::End(head_len) => {
                message.body_start = head_len;
                let unused = inline_fields.len();
                message
                    .fields
                    .truncate(INLINE_FIELDS.saturating_sub(unused));
                if !overflow.is_empty() {
                    message.fields.extend(overflow);
                }

                return Ok(HeadSummary {
                    syntax_fault,
                    field_fault: validator.fault(check_mask).map(Fault::from),
                    content_length: validator.content_length,
                });
            }
        };

        // `fast_field` does not match a continuation line, so folds are detected on the slow path.
        let canonical_field = match line {
            Line::Text(..) => fast_field(head.as_bytes(), at, end),
            _ => None,
        };
        let field = match canonical_field {
            Some(field) => field,
            None if folds == Folds::Possible && is_continuation(head, at) => {
                return Err(Abandoned::Folded);
            }
            None => match parse_field(head, at, end) {
                Ok(field) => field,
                Err(reason) => {
                    syntax_fault = syntax_fault.or(Some(bad_request(reason)));
                    continue;
                }
            },
        };

        match inline_fields.next() {
            Some(element) => *element = field,
            None if overflow.len() < OVERFLOW_MAX => overflow.push(field),
            None => {
                syntax_fault =
                    syntax_fault.or(Some(bad_request("there are too many header fields")));
                continue;
            }
        }

        check_mask.visit(field.name, field.value, &mut validator);
    }
    Err(Abandoned::Unterminated)
}

/// The maximum number of header fields beyond those that a message stores inline.
const OVERFLOW_MAX: usize = limits::SIP_HEADERS_MAX.saturating_sub(INLINE_FIELDS);

/// Parses the line `at..end` of `head` as a header field.
fn parse_field(head: &str, at: usize, end: usize) -> Result<FieldSpan, &'static str> {
    const NO_COLON: &str = "a header field has no colon";
    let line = head.get(at..end).ok_or(NO_COLON)?;
    let bytes = line.as_bytes();

    let mut name_len = scan::TOKEN.span(bytes);
    let mut colon = name_len;
    if bytes.get(name_len) != Some(&b':') {
        // RFC 3261 25.1 HCOLON allows white space before the colon.
        colon = scan::find(line, b':').ok_or(NO_COLON)?;
        let name = scan::trim(line.get(..colon).unwrap_or_default());
        if !scan::is_token(name) || !line.starts_with(name) {
            return Err("a header field's name is no token");
        }
        name_len = name.len();
    }

    let name = bytes.get(..name_len).unwrap_or_default();
    if name.is_empty() {
        return Err("a header field's name is no token");
    }

    let text = line.get(colon.saturating_add(1)..).unwrap_or_default();
    let value = scan::trim(text.strip_prefix(' ').unwrap_or(text));
    if value.len() > limits::SIP_HEADER_BYTES_MAX {
        return Err("a header field is too long");
    }

    Ok(FieldSpan {
        name: HeaderName::from_bytes(name),
        name_text: Span::new(at..at.saturating_add(name_len)),
        value: Span::of(head.as_bytes(), value),
    })
}

/// Fast path for a line without trailing white space: matches a known, canonically spelt header
/// name followed by a colon and one space.
#[inline(always)]
#[expect(
    clippy::cast_possible_truncation,
    reason = "a head has at most 65,535 bytes"
)]
fn fast_field(head: &[u8], at: usize, end: usize) -> Option<FieldSpan> {
    let (name, length) = HeaderName::match_canonical(head.get(at..)?)?;
    // `scan::scanned` counts the examined bytes for the tests of linear running time, and does
    // nothing outside tests.
    scan::scanned(length);

    let colon = at.wrapping_add(length);
    // Names contain no CR, so the line cannot end before the colon, or at a byte above space.
    let [_, space, first] = head.get(colon..colon.wrapping_add(3))?.first_chunk()?;

    let fits = end.wrapping_sub(colon) <= limits::SIP_HEADER_BYTES_MAX;
    let is_canonical = *space == b' ' && *first > b' ' && fits;
    is_canonical.then_some(FieldSpan {
        name,
        name_text: Span::between(at as u16, colon as u16),
        value: Span::between(colon.wrapping_add(2) as u16, end as u16),
    })
}

/// The outcome of parsing the first line of a head.
enum FirstLine {
    /// A request line or status line without a fault.
    Valid,
    /// A request line or status line for which the message is rejected.
    Faulty(Fault),
    /// The line is missing, or is not recognisable as either kind.
    NotSip,
}

/// Parses the first line into `start` and, for a request, `method`.
fn start_line(
    head: &str,
    line: Option<Line>,
    start: &mut StartLine,
    method: &mut Method,
) -> FirstLine {
    let Some(Line::Text(_, end) | Line::Untrimmed(_, end)) = line else {
        return FirstLine::NotSip;
    };

    let line = head.get(..end).unwrap_or_default();
    if let Some(status) = fast_status_line(line.as_bytes()) {
        *start = status;
        return FirstLine::Valid;
    }

    if line
        .get(..4)
        .is_some_and(|start| start.eq_ignore_ascii_case("SIP/"))
    {
        return status_line(head.as_bytes(), line, start);
    }

    request_line(head.as_bytes(), line, start, method)
}

/// Parses a request line into `start` and `method`.
#[inline(always)]
fn request_line(head: &[u8], line: &str, start: &mut StartLine, method: &mut Method) -> FirstLine {
    let Some((name, rest)) = scan::cut(line, b' ') else {
        return FirstLine::NotSip;
    };
    let Some(parsed_method) = Method::from_bytes(name.as_bytes()) else {
        return FirstLine::NotSip;
    };
    *method = parsed_method;

    let (uri, fault) = match rest.strip_suffix(" SIP/2.0") {
        Some(uri) => (uri, uri_fault(uri)),
        None => {
            let (uri, version) = rest.rsplit_once(' ').unwrap_or((rest, ""));
            (uri, version_fault(version).or(uri_fault(uri)))
        }
    };

    *start = StartLine::Request {
        uri: Span::of(head, uri),
    };
    fault.map_or(FirstLine::Valid, FirstLine::Faulty)
}

/// Checks the last word of a request line. Returns the fault, if any.
fn version_fault(version: &str) -> Option<Fault> {
    const NO_VERSION: Fault = bad_request("the request line does not end in a SIP version");

    let number = match version.split_at_checked(4) {
        Some((name, number)) if name.eq_ignore_ascii_case("SIP/") => number,
        _ => return Some(NO_VERSION),
    };
    let Some((major, minor)) = number.split_once('.') else {
        return Some(NO_VERSION);
    };
    if scan::number(major).is_none() || scan::number(minor).is_none() {
        return Some(NO_VERSION);
    }

    // RFC 3261 21.5.6.
    if (major, minor) != ("2", "0") {
        return Some(Fault {
            status: 505,
            reason: "the version of SIP is not 2.0",
        });
    }
    None
}

/// Checks the length of a Request-URI (RFC 3261 21.4.12). Returns the fault, if any.
fn uri_fault(uri: &str) -> Option<Fault> {
    if uri.len() <= limits::SIP_URI_BYTES_MAX {
        return None;
    }

    Some(Fault {
        status: 414,
        reason: "the Request-URI is too long",
    })
}

/// Fast path for a canonically formatted status line.
#[inline]
fn fast_status_line(line: &[u8]) -> Option<StartLine> {
    let (code, _) = line.strip_prefix(b"SIP/2.0 ")?.split_first_chunk()?;
    let [
        first @ b'1'..=b'6',
        second @ b'0'..=b'9',
        third @ b'0'..=b'9',
        b' ',
    ] = code
    else {
        return None;
    };

    // The low four bits of an ASCII digit are its value.
    let add = |sum: u16, digit: &u8| sum.wrapping_mul(10).wrapping_add(u16::from(digit & 15));
    Some(StartLine::Response {
        status: [first, second, third].into_iter().fold(0, add),
        reason: Span::new("SIP/2.0 200 ".len()..line.len()),
    })
}

/// Parses a status line into `start`.
fn status_line(head: &[u8], line: &str, start: &mut StartLine) -> FirstLine {
    let Some((version, rest)) = scan::cut(line, b' ') else {
        return FirstLine::NotSip;
    };

    // The space after the code is mandatory, but is often trimmed when the reason is empty.
    let (code, reason) = rest.split_once(' ').unwrap_or((rest, ""));
    let code = if code.len() == 3 {
        scan::number(code)
    } else {
        None
    };
    let status = code.and_then(|code| u16::try_from(code).ok());

    let fault = if !version.eq_ignore_ascii_case("SIP/2.0") {
        Some(Fault {
            status: 505,
            reason: "the version of SIP is not 2.0",
        })
    } else if !status.is_some_and(|status| (100..700).contains(&status)) {
        Some(bad_request("the status code is not between 100 and 699"))
    } else {
        None
    };

    *start = StartLine::Response {
        status: status.unwrap_or_default(),
        reason: Span::of(head, reason),
    };
    fault.map_or(FirstLine::Valid, FirstLine::Faulty)
}

/// The body's length. Bytes beyond Content-Length are discarded, and a shorter body is an error
/// (RFC 3261 18.3).
fn body_length(declared: DeclaredLength, available: usize) -> Result<usize, Fault> {
    match declared {
        DeclaredLength::Absent => Ok(available),
        DeclaredLength::Invalid => Err(bad_request("Content-Length is no number")),
        DeclaredLength::Bytes(length) if length > available => {
            Err(bad_request("the body is shorter than Content-Length"))
        }
        DeclaredLength::Bytes(length) => Ok(length),
    }
}
