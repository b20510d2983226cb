//! Validates header fields in one pass: mandatory fields are present, single-valued fields occur
//! once, and values are well formed and within limits (RFC 3261 8.1.1, 8.2.2, 20).
//!
//! The parser decides with one bit test per field whether to call the [`Validator`]. Each header
//! has constant flags: its own bit if it is single-valued, and a bit for whether its value is
//! validated. The parser keeps a mask, [`CheckMask`], which starts with the validation bits and
//! gains each single-valued header's bit at its first occurrence. A field whose flags intersect the
//! mask is thus either one to validate or a duplicate. At the end, the mask shows which
//! single-valued fields are missing.
//!
//! Most values are first tried with [`FastParser`], which matches only their common form. A
//! mismatch is no error: the general parser then decides.

use super::fast_path::{FastParser, MatchedAddress};
use super::header::{CSeq, HeaderName, NameAddr, Via};
use super::message::{CoreFields, StartLine, TopVia};
use super::method::Method;
use super::scan::{self, ListValues, Span, SyntaxError};
use super::uri::Uri;
use callring_base::limits;

/// The fault of a message in which a single-valued field occurs more than once.
pub(super) const REPEATED_FIELD: &str = "a header field that must be single is not";

/// The declared Content-Length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeclaredLength {
    Absent,
    Invalid,
    Bytes(usize),
}

/// Validates a message's fields, caching their key values and the first *fault*, which is a reason
/// to reject the message. It continues after a fault, so that an error response can use every field
/// that parses.
pub(super) struct Validator<'a> {
    head: &'a str,
    start: StartLine,
    method: &'a mut Method,
    core_fields: &'a mut CoreFields,
    pub(super) content_length: DeclaredLength,
    /// The first fault.
    fault: Option<SyntaxError>,
    // The numbers of Via, Route, Record-Route and Contact values so far. Each has a limit.
    vias: usize,
    routes: usize,
    record_routes: usize,
    contacts: usize,
}

/// The flag for headers whose values are always validated.
const VALIDATE: u32 = 1 << 31;

/// The flag for headers that are validated only in requests, because routing and dialog creation
/// need them. A response is not dropped for these; code that uses one handles the parse error.
const VALIDATE_IN_REQUESTS: u32 = 1 << 30;

/// The mask of the flags for single-valued headers, one bit per header.
const SINGLE: u32 = VALIDATE_IN_REQUESTS - 1;

/// The flags of each header: its own bit if it is single-valued, and whether its value is
/// validated.
#[expect(clippy::indexing_slicing, reason = "the compiler runs it")]
const HEADER_FLAGS: [u32; 256] = {
    let mut flags = [0; 256];
    let mut next_bit = 1_u32;
    let mut names = HeaderName::KNOWN;
    while let Some((name, rest)) = names.split_first() {
        use HeaderName::{
            CSeq, CallId, Contact, ContentLength, From, MaxForwards, RecordRoute, Route, To, Via,
        };

        if name.is_single() {
            flags[*name as usize] = next_bit;
            next_bit <<= 1;
        }
        flags[*name as usize] |= match name {
            CSeq | CallId | ContentLength | From | To | Via => VALIDATE,
            Contact | MaxForwards | RecordRoute | Route => VALIDATE_IN_REQUESTS,
            _ => 0,
        };
        names = rest;
    }

    assert!(next_bit <= VALIDATE_IN_REQUESTS);
    flags
};

#[inline(always)]
fn header_flags(name: HeaderName) -> u32 {
    HEADER_FLAGS.get(name as usize).copied().unwrap_or_default()
}

/// The flags for which a field must be checked: the validation flags that apply to this message,
/// and the bits of the single-valued headers that have occurred in it so far.
///
/// One test thus finds both duplicates and values to validate.
#[derive(Clone, Copy)]
pub(super) struct CheckMask(u32);

impl CheckMask {
    /// Passes a field to `validator` if it needs a check, and records that its header has occurred.
    #[inline(always)]
    pub(super) fn visit(&mut self, name: HeaderName, value: Span, validator: &mut Validator<'_>) {
        let flags = header_flags(name);
        let checks = flags & self.0;
        if checks != 0 {
            validator.check_field(name, value, checks);
        }
        self.0 |= flags & SINGLE;
    }

    /// Whether the single-valued header `name` has occurred.
    fn contains(self, name: HeaderName) -> bool {
        self.0 & header_flags(name) & SINGLE != 0
    }
}

impl<'a> Validator<'a> {
    pub(super) const fn new(
        head: &'a str,
        start: StartLine,
        method: &'a mut Method,
        core_fields: &'a mut CoreFields,
    ) -> Self {
        Self {
            head,
            start,
            method,
            core_fields,
            content_length: DeclaredLength::Absent,
            fault: None,
            vias: 0,
            routes: 0,
            record_routes: 0,
            contacts: 0,
        }
    }

    /// The mask before the first field, with the validation flags for this kind of message.
    pub(super) const fn initial_mask(&self) -> CheckMask {
        CheckMask(if self.is_request() { !SINGLE } else { VALIDATE })
    }

    /// Validates a field that `flags` marks as a duplicate or as needing validation.
    fn check_field(&mut self, name: HeaderName, value: Span, flags: u32) {
        // Only list headers may occur more than once (RFC 3261 7.3.1).
        let result = if flags & SINGLE != 0 {
            Err(SyntaxError::new(REPEATED_FIELD))
        } else {
            self.check_value(name, value)
        };

        if let Err(error) = result {
            self.fault = self.fault.or(Some(error));
        }
    }

    /// The first fault, once `mask` has visited all fields.
    pub(super) fn fault(&self, mask: CheckMask) -> Option<SyntaxError> {
        self.fault
            .or(self.missing(mask))
            .or_else(|| self.check_request_uri().err())
    }

    /// The first missing mandatory field (RFC 3261 8.1.1).
    fn missing(&self, mask: CheckMask) -> Option<SyntaxError> {
        let has = |name| mask.contains(name);
        if self.vias == 0 {
            Some(SyntaxError::new("Via is missing"))
        } else if !has(HeaderName::CallId) {
            Some(SyntaxError::new("Call-ID is missing"))
        } else if !has(HeaderName::CSeq) {
            Some(SyntaxError::new("CSeq is missing"))
        } else if !has(HeaderName::From) || !has(HeaderName::To) {
            Some(SyntaxError::new("From or To is missing"))
        } else {
            None
        }
    }

    #[inline(always)]
    fn check_value(&mut self, name: HeaderName, value: Span) -> Result<(), SyntaxError> {
        match name {
            HeaderName::Via => self.check_vias(value),
            HeaderName::CallId => {
                self.core_fields.call_id = value;
                self.check_call_id(value)
            }
            HeaderName::CSeq => self.check_cseq(value),
            HeaderName::From => {
                self.core_fields.from_tag = self.tag(value)?;
                Ok(())
            }
            HeaderName::To => {
                self.core_fields.to_tag = self.tag(value)?;
                Ok(())
            }
            HeaderName::ContentLength => {
                let length = self.number(value);
                self.content_length = length.map_or(DeclaredLength::Invalid, |length| {
                    DeclaredLength::Bytes(usize::try_from(length).unwrap_or(usize::MAX))
                });
                Ok(())
            }
            HeaderName::MaxForwards => self
                .number(value)
                .map(|_| ())
                .ok_or(SyntaxError::new("Max-Forwards is no number")),
            HeaderName::Route => {
                self.routes = self.check_addresses(name, value, self.routes)?;
                Ok(())
            }
            HeaderName::RecordRoute => {
                self.record_routes = self.check_addresses(name, value, self.record_routes)?;
                Ok(())
            }
            HeaderName::Contact => {
                self.contacts = self.check_addresses(name, value, self.contacts)?;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    const fn is_request(&self) -> bool {
        matches!(self.start, StartLine::Request { .. })
    }

    fn text(&self, span: Span) -> &'a str {
        self.head.get(span.range()).unwrap_or_default()
    }

    const fn head(&self) -> &'a [u8] {
        self.head.as_bytes()
    }

    fn number(&self, value: Span) -> Option<u64> {
        match FastParser::whole_number(self.head(), value) {
            Some(number) => Some(number.into()),
            None => scan::number(self.text(value)),
        }
    }

    fn span(&self, part: &str) -> Span {
        Span::of(self.head(), part)
    }

    /// Validates the values of one Via field, and caches the top one (RFC 3261 20.42).
    fn check_vias(&mut self, value: Span) -> Result<(), SyntaxError> {
        if self.vias == 0 && FastParser::via(self.head(), value, &mut self.core_fields.via) {
            self.vias = 1;
            return Ok(());
        }

        for value in ListValues::new(self.text(value)) {
            let first = self.vias == 0;
            self.vias = self.vias.saturating_add(1);
            let (via, well_formed) = Via::parse_checked(value)?;
            if first {
                self.core_fields.via = Some(TopVia::of(self.head(), &via));
            }

            if !well_formed {
                // "Torn" means that a parameter is empty or malformed.
                return Err(SyntaxError::new("a Via's parameters are torn"));
            }
            if via
                .branch
                .is_some_and(|branch| branch.len() > limits::SIP_TOKEN_BYTES_MAX)
            {
                return Err(SyntaxError::new("a branch is too long"));
            }
            if self.vias > limits::SIP_HOPS_MAX {
                return Err(SyntaxError::new("there are too many Vias"));
            }
        }
        Ok(())
    }

    /// Checks that the Call-ID is a single word of limited length (RFC 3261 20.8).
    fn check_call_id(&self, value: Span) -> Result<(), SyntaxError> {
        if value.is_empty() {
            return Err(SyntaxError::new("Call-ID is missing"));
        }
        if value.len() > limits::SIP_TOKEN_BYTES_MAX {
            return Err(SyntaxError::new("Call-ID is too long"));
        }

        let has_separator = |text: &str| memchr::memchr3(b' ', b'\t', 0, text.as_bytes()).is_some();
        if !FastParser::is_word(self.head(), value) && has_separator(self.text(value)) {
            return Err(SyntaxError::new("Call-ID is more than one word"));
        }
        Ok(())
    }

    /// Validates and caches the CSeq. In a request, its method must match the request line. In a
    /// response, it becomes the message's method (RFC 3261 8.1.1.5, 20.16).
    fn check_cseq(&mut self, value: Span) -> Result<(), SyntaxError> {
        if let Some(number) = FastParser::cseq(self.head(), value, self.method.as_str().as_bytes())
        {
            self.core_fields.cseq = number;
            return Ok(());
        }

        let cseq = CSeq::parse(self.text(value))?;
        self.core_fields.cseq = cseq.number;
        if !self.is_request() {
            *self.method = cseq.method;
        } else if *self.method != cseq.method {
            return Err(SyntaxError::new("CSeq names another method"));
        }
        Ok(())
    }

    /// Validates a From or To value, and returns the span of its tag.
    fn tag(&self, value: Span) -> Result<Option<Span>, SyntaxError> {
        if let Some(MatchedAddress { tag }) = FastParser::address(self.head(), value)
            && tag.is_none_or(|tag| tag.len() <= limits::SIP_TOKEN_BYTES_MAX)
        {
            return Ok(tag);
        }

        let (_, tag) = NameAddr::parse_with_tag(self.text(value))?;
        match tag {
            Some("") => Err(SyntaxError::new("a tag is empty")),
            Some(tag) if tag.len() > limits::SIP_TOKEN_BYTES_MAX => {
                Err(SyntaxError::new("a tag is too long"))
            }
            tag => Ok(tag.map(|tag| self.span(tag))),
        }
    }

    fn check_request_uri(&self) -> Result<(), SyntaxError> {
        let StartLine::Request { uri } = self.start else {
            return Ok(());
        };
        if FastParser::is_uri(self.head(), uri) {
            return Ok(());
        }

        let uri = Uri::parse(self.text(uri))?;
        // RFC 3261 19.1.1: a Request-URI has no headers.
        if uri.is_sip() && uri.has_headers() {
            return Err(SyntaxError::new("the Request-URI has headers"));
        }
        Ok(())
    }

    /// Validates a list of addresses that follows `count` earlier ones, and returns the new total.
    fn check_addresses(
        &self,
        name: HeaderName,
        value: Span,
        mut count: usize,
    ) -> Result<usize, SyntaxError> {
        if count < limits::SIP_HOPS_MAX && FastParser::address(self.head(), value).is_some() {
            return Ok(count.saturating_add(1));
        }

        for value in ListValues::new(self.text(value)) {
            // A REGISTER's Contact may be `*` (RFC 3261 10.2.2).
            let is_wildcard = name == HeaderName::Contact && value == "*";
            if !is_wildcard {
                NameAddr::parse(value)?;
            }

            count = count.saturating_add(1);
            if count > limits::SIP_HOPS_MAX {
                return Err(SyntaxError::new("there are too many routes or contacts"));
            }
        }
        Ok(count)
    }
}
