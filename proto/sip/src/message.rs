//! A parsed SIP message (RFC 3261 7): the received bytes and an index of its header fields. Typed
//! values are parsed on demand, and clones share the bytes.
//!
//! The index consists of *spans*: offset ranges in the head, which is the start line with the
//! header fields. The values that every message needs, such as the Call-ID, the tags and the top
//! Via, are located once during parsing. Any other header is found by a linear search of the index.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

use super::header::{CSeq, HeaderName, NameAddr, Params, Via};
use super::method::Method;
use super::scan::{self, ListValues, Span, SyntaxError};
use super::uri::{Host, Uri};
use super::utf8::MessageText;

/// A received SIP message whose mandatory header fields are present and well formed.
///
/// The exception is [`Malformed::partial`](super::Malformed::partial), which is suitable only for
/// building a response. Its accessors return empty values for missing fields.
///
/// In the head, line folds are replaced by spaces and invalid UTF-8 bytes by `?`.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    pub(super) text: MessageText,
    pub(super) start: StartLine,
    /// The request's method or, for a response, the method in its CSeq.
    pub(super) method: Method,
    /// The header fields, in order.
    pub(super) fields: SmallVec<FieldSpan, 24>,
    /// The offset of the body, which is also the length of the head.
    pub(super) body_start: usize,
    pub(super) core_fields: CoreFields,
}

/// The parsed start line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartLine {
    Request { uri: Span },
    Response { status: u16, reason: Span },
}

impl StartLine {
    /// A placeholder used before parsing.
    pub(super) const NONE: Self = Self::Response {
        status: 0,
        reason: Span::between(0, 0),
    };
}

/// The values needed for every message, cached during validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CoreFields {
    pub(super) cseq: u32,
    pub(super) call_id: Span,
    pub(super) from_tag: Option<Span>,
    pub(super) to_tag: Option<Span>,
    pub(super) via: Option<TopVia>,
}

impl CoreFields {
    /// A placeholder used before parsing.
    pub(super) const NONE: Self = Self {
        cseq: 0,
        call_id: Span::between(0, 0),
        from_tag: None,
        to_tag: None,
        via: None,
    };
}

/// The spans of the parts of the top Via.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TopVia {
    pub(super) raw: Span,
    pub(super) transport: Span,
    pub(super) host: Span,
    pub(super) params: Span,
    pub(super) branch: Option<Span>,
    pub(super) received: Option<Span>,
    pub(super) maddr: Option<Span>,
    pub(super) port: Option<u16>,
    /// `Some(None)` for an `rport` parameter without a port.
    pub(super) rport: Option<Option<u16>>,
}

impl TopVia {
    /// Records the spans of `via`, which must have been parsed from `head`.
    pub(super) fn of(head: &[u8], via: &Via<'_>) -> Self {
        let span = |part| Span::of(head, part);
        Self {
            raw: span(via.raw),
            transport: span(via.transport),
            host: span(via.host.as_str()),
            params: span(via.params.as_str()),
            branch: via.branch.map(span),
            received: via.received.map(span),
            maddr: via.maddr.map(span),
            port: via.port,
            rport: via.rport,
        }
    }

    /// Rebuilds the Via from the `head` that it was parsed from.
    #[inline]
    pub(super) fn to_via(self, head: &str) -> Via<'_> {
        let text = |span: Span| head.get(span.range()).unwrap_or_default();
        Via {
            transport: text(self.transport),
            host: Host::new(text(self.host)),
            port: self.port,
            branch: self.branch.map(text),
            received: self.received.map(text),
            rport: self.rport,
            maddr: self.maddr.map(text),
            params: Params::new(text(self.params)),
            raw: text(self.raw),
        }
    }
}

/// The name and spans of a header field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FieldSpan {
    pub(super) name: HeaderName,
    pub(super) name_text: Span,
    pub(super) value: Span,
}

impl FieldSpan {
    /// A placeholder used before parsing. It is all zeros, which is fastest to write.
    pub(super) const NONE: Self = Self {
        name: HeaderName::Accept,
        name_text: Span::between(0, 0),
        value: Span::between(0, 0),
    };
}

/// A header field, including unknown ones, as needed for forwarding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field<'a> {
    /// The recognised name.
    pub name: HeaderName,
    /// Its name, as received.
    pub name_text: &'a str,
    /// Its value, trimmed, unfolded.
    pub value: &'a str,
}

impl<'a> Field<'a> {
    /// The name as received, or the full name in place of a compact one (RFC 3261 7.3.3).
    #[must_use]
    pub fn full_name(&self) -> &'a str {
        if self.name_text.len() == 1 && self.name != HeaderName::Other {
            self.name.as_str()
        } else {
            self.name_text
        }
    }
}

impl Message {
    /// Whether it is a request.
    #[must_use]
    pub const fn is_request(&self) -> bool {
        matches!(self.start, StartLine::Request { .. })
    }

    /// The request's method or, for a response, the method in its CSeq.
    #[must_use]
    pub const fn method(&self) -> &Method {
        &self.method
    }

    /// The Request-URI as received; empty in a response.
    #[must_use]
    pub fn request_uri(&self) -> &str {
        match self.start {
            StartLine::Request { uri } => self.text(uri),
            StartLine::Response { .. } => "",
        }
    }

    /// The parsed Request-URI.
    ///
    /// # Errors
    /// If this is a response, or a partial request with an invalid Request-URI.
    pub fn uri(&self) -> Result<Uri<'_>, SyntaxError> {
        Uri::parse(self.request_uri())
    }

    /// The status code; none in a request.
    #[must_use]
    pub const fn status(&self) -> Option<u16> {
        match self.start {
            StartLine::Request { .. } => None,
            StartLine::Response { status, .. } => Some(status),
        }
    }

    /// The reason phrase as received; empty in a request.
    #[must_use]
    pub fn reason(&self) -> &str {
        match self.start {
            StartLine::Request { .. } => "",
            StartLine::Response { reason, .. } => self.text(reason),
        }
    }

    /// All header fields, in order.
    pub fn fields(&self) -> impl Iterator<Item = Field<'_>> + Clone {
        self.fields.iter().map(|field| Field {
            name: field.name,
            name_text: self.text(field.name_text),
            value: self.text(field.value),
        })
    }

    /// The value of the first field called `name`, unfolded.
    #[must_use]
    pub fn header(&self, name: HeaderName) -> Option<&str> {
        self.headers(name).next()
    }

    /// The values of all fields called `name`, one per line, in order. Unlike [`Message::values`],
    /// this does not split comma-separated lists.
    pub fn headers(&self, name: HeaderName) -> impl Iterator<Item = &str> + Clone {
        self.fields
            .iter()
            .filter(move |field| field.name == name)
            .map(|field| self.text(field.value))
    }

    /// The values of all fields called `name` in order, with comma-separated lists split. Do not
    /// use this for Date or the authentication headers, where a comma is not a separator.
    pub fn values(&self, name: HeaderName) -> impl Iterator<Item = &str> + Clone {
        self.headers(name).flat_map(ListValues::new)
    }

    /// All lines of the list header `name` as one value (RFC 3261 7.3.1).
    pub(crate) fn joined(&self, name: HeaderName) -> Option<String> {
        let mut lines = self.headers(name);
        let first = lines.next()?.to_owned();
        Some(lines.fold(first, |list, line| list + ", " + line))
    }

    /// Copies of the values that [`Message::values`] returns.
    pub(crate) fn owned_values(&self, name: HeaderName) -> Vec<String> {
        self.values(name).map(str::to_owned).collect()
    }

    /// The value of the first field with this name, ignoring case. The name may be an unknown one.
    #[must_use]
    pub fn header_named(&self, name: &str) -> Option<&str> {
        let known = HeaderName::from_bytes(name.as_bytes());
        let has_name = |field: &Field<'_>| match known {
            HeaderName::Other => field.name_text.eq_ignore_ascii_case(name),
            known => field.name == known,
        };
        self.fields().find(has_name).map(|field| field.value)
    }

    /// Whether the list header `name` (Require, Supported, Allow, ...) contains `token`, ignoring
    /// case.
    #[must_use]
    pub fn lists(&self, name: HeaderName, token: &str) -> bool {
        self.values(name)
            .any(|value| value.eq_ignore_ascii_case(token))
    }

    /// The Call-ID.
    #[must_use]
    #[inline]
    pub fn call_id(&self) -> &str {
        self.text(self.core_fields.call_id)
    }

    /// The CSeq.
    #[must_use]
    pub fn cseq(&self) -> CSeq {
        CSeq {
            number: self.core_fields.cseq,
            method: self.method.clone(),
        }
    }

    /// The CSeq's number.
    #[must_use]
    pub const fn cseq_number(&self) -> u32 {
        self.core_fields.cseq
    }

    /// From.
    ///
    /// # Errors
    /// Only in a partial message.
    pub fn from(&self) -> Result<NameAddr<'_>, SyntaxError> {
        NameAddr::parse(self.header(HeaderName::From).unwrap_or_default())
    }

    /// To.
    ///
    /// # Errors
    /// Only in a partial message.
    pub fn to(&self) -> Result<NameAddr<'_>, SyntaxError> {
        NameAddr::parse(self.header(HeaderName::To).unwrap_or_default())
    }

    /// The From tag. RFC 2543 messages may have none.
    #[must_use]
    #[inline]
    pub fn from_tag(&self) -> Option<&str> {
        self.core_fields.from_tag.map(|span| self.text(span))
    }

    /// The To tag.
    #[must_use]
    #[inline]
    pub fn to_tag(&self) -> Option<&str> {
        self.core_fields.to_tag.map(|span| self.text(span))
    }

    /// The top Via value.
    ///
    /// # Errors
    /// Never in practice: a message with an invalid top Via is dropped, even as a partial message.
    #[inline]
    pub fn top_via(&self) -> Result<Via<'_>, SyntaxError> {
        match self.core_fields.via {
            Some(via) => Ok(via.to_via(self.text.head(self.body_start))),
            None => Err(SyntaxError::new("Via is missing")),
        }
    }

    /// The top Via's branch.
    #[must_use]
    #[inline]
    pub fn branch(&self) -> Option<&str> {
        self.core_fields
            .via
            .and_then(|via| via.branch)
            .map(|span| self.text(span))
            .filter(|branch| !branch.is_empty())
    }

    /// Max-Forwards, capped at 255.
    #[must_use]
    pub fn max_forwards(&self) -> Option<u8> {
        let hops = scan::number(self.header(HeaderName::MaxForwards)?)?;
        Some(u8::try_from(hops).unwrap_or(u8::MAX))
    }

    /// The first Contact that is well formed and not `*`.
    #[must_use]
    pub fn contact(&self) -> Option<NameAddr<'_>> {
        self.values(HeaderName::Contact)
            .find_map(|value| NameAddr::parse(value).ok())
    }

    /// Expires in seconds, capped at 2^32-1 (RFC 3261 20.19).
    #[must_use]
    pub fn expires(&self) -> Option<u32> {
        let seconds = scan::number(self.header(HeaderName::Expires)?)?;
        Some(u32::try_from(seconds).unwrap_or(u32::MAX))
    }

    /// The option tags of Require.
    pub fn require(&self) -> impl Iterator<Item = &str> + Clone {
        self.values(HeaderName::Require)
    }

    /// Content-Type, with its parameters.
    #[must_use]
    pub fn content_type(&self) -> Option<&str> {
        self.header(HeaderName::ContentType)
    }

    /// The declared Content-Length, or `None` if it is missing or not a number.
    #[must_use]
    pub fn content_length(&self) -> Option<usize> {
        let length = scan::number(self.header(HeaderName::ContentLength)?)?;
        usize::try_from(length).ok()
    }

    /// The body.
    #[must_use]
    #[inline]
    pub fn body(&self) -> &[u8] {
        self.bytes().get(self.body_start..).unwrap_or_default()
    }

    /// The body, sharing the message's bytes.
    #[must_use]
    pub fn body_bytes(&self) -> Bytes {
        let mut bytes = self.bytes().clone();
        bytes.split_off(self.body_start.min(bytes.len()))
    }

    /// The whole message, from start line to end of body. Parsing these bytes gives the same
    /// message.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        self.text.bytes()
    }

    /// The raw value of the first field called `name`.
    pub(super) fn raw(&self, name: HeaderName) -> Option<&[u8]> {
        self.raw_values(name).next()
    }

    /// The raw values of all fields called `name`.
    pub(super) fn raw_values(&self, name: HeaderName) -> impl Iterator<Item = &[u8]> {
        self.fields
            .iter()
            .filter(move |field| field.name == name)
            .map(|field| self.bytes().get(field.value.range()).unwrap_or_default())
    }

    #[inline]
    fn text(&self, span: Span) -> &str {
        self.text.get(span)
    }
}

/// A message is serialised as its bytes.
impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.bytes())
    }
}

impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = serde_bytes::ByteBuf::deserialize(deserializer)?;
        Self::parse(Bytes::from(bytes.into_vec())).map_err(serde::de::Error::custom)
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.start {
            StartLine::Request { .. } => {
                write!(f, "{} {:?}", self.method, self.request_uri())?;
            }
            StartLine::Response { status, .. } => write!(f, "{status}")?,
        }

        write!(f, " cseq {} {}", self.core_fields.cseq, self.method)?;
        write!(
            f,
            " call-id {:?} body {}",
            self.call_id(),
            self.body().len()
        )
    }
}
