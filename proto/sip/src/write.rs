//! Builds SIP messages in one exactly sized allocation, and rejects values that could inject a line
//! break (RFC 3261 7, 8.1.1, 8.2.6, 18.2; RFC 3581).
//!
//! A builder borrows its values and checks them only in `build`. It then runs the same
//! serialisation code twice: first to count the bytes, and then to fill a buffer of that size.

mod request;
mod response;

use std::borrow::Cow;
use std::net::SocketAddr;

use callring_base::limits;
pub use request::{RequestBuilder, ack_of, cancel_of};
pub use response::ResponseBuilder;
use smallvec::SmallVec;

use super::header::{HeaderName, Via};
use super::scan;

/// Why a message could not be built from the given values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// A value has a CR, LF or NUL.
    #[error("the value of {0} contains a line break or NUL")]
    LineBreak(&'static str),
    /// A header name, method or tag is not a token.
    #[error("{0} is not a valid SIP token")]
    NotAToken(&'static str),
    /// The Request-URI is invalid or has headers.
    #[error("the Request-URI is invalid, or has headers after a `?`")]
    NotAUri,
    /// An additional header duplicates one that the builder generates.
    #[error("{0} is set by the builder and cannot be added")]
    Owned(&'static str),
    /// A mandatory field was not given.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// The status code is not between 100 and 699.
    #[error("the status code must be between 100 and 699")]
    BadStatus,
    /// The message would exceed the size limit.
    #[error(
        "the message would be larger than {} bytes",
        limits::SIP_MESSAGE_BYTES_MAX
    )]
    TooLarge,
}

/// The destination of the response to a request with this top Via, over UDP or a new connection
/// (RFC 3261 18.2.2, RFC 3581 4). `maddr` is ignored, since it would let a sender direct responses
/// at a third party.
#[must_use]
pub fn response_target(top_via: &Via<'_>, source: SocketAddr) -> SocketAddr {
    match top_via.rport {
        Some(_) => source,
        None => SocketAddr::new(source.ip(), top_via.sent_by_port()),
    }
}

/// The additional header fields and the body of a message.
#[derive(Clone, Debug, Default)]
struct ExtraContent<'a> {
    fields: SmallVec<(Cow<'a, str>, Cow<'a, str>), 8>,
    content_type: Option<Cow<'a, str>>,
    body: Cow<'a, [u8]>,
}

impl<'a> ExtraContent<'a> {
    fn push(&mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>) {
        self.fields.push((name.into(), value.into()));
    }

    /// Rejects a header that the builder generates itself, an invalid name, or a line break.
    fn check(&self) -> Result<(), BuildError> {
        for (name, value) in &self.fields {
            match HeaderName::from_bytes(name.as_bytes()) {
                owned @ (HeaderName::ContentLength
                | HeaderName::CSeq
                | HeaderName::CallId
                | HeaderName::From
                | HeaderName::To) => return Err(BuildError::Owned(owned.as_str())),
                HeaderName::Other if !scan::is_token(name) => {
                    return Err(BuildError::NotAToken("a header name"));
                }
                _ => check_value("a header", value)?,
            }
        }

        check_value(
            "Content-Type",
            self.content_type.as_deref().unwrap_or_default(),
        )
    }

    /// Writes the additional fields, Content-Type, Content-Length and the empty line after them.
    fn write(&self, out: &mut impl Sink) {
        for (name, value) in &self.fields {
            line(out, name, value);
        }
        if let Some(content_type) = &self.content_type {
            line(out, "Content-Type", content_type);
        }

        out.put("Content-Length: ");
        out.number(self.body.len());
        out.put("\r\n\r\n");
    }
}

/// The output of serialisation: a byte counter in the first pass, and a buffer in the second.
trait Sink {
    fn bytes(&mut self, bytes: &[u8]);

    #[inline]
    fn put(&mut self, text: &str) {
        self.bytes(text.as_bytes());
    }

    /// Writes a decimal number.
    fn number(&mut self, number: usize) {
        let mut digits = [b'0'; 20];
        let mut rest = number;
        let mut used = 0_usize;
        for digit in digits.iter_mut().rev() {
            *digit = b'0'.saturating_add(u8::try_from(rest % 10).unwrap_or_default());
            rest /= 10;
            used = used.saturating_add(1);
            if rest == 0 {
                break;
            }
        }

        let from = digits.len().saturating_sub(used);
        self.bytes(digits.get(from..).unwrap_or_default());
    }
}

/// Rejects a value with a CR, LF or NUL. `field` names it in the error.
fn check_value(field: &'static str, value: &str) -> Result<(), BuildError> {
    if memchr::memchr3(b'\r', b'\n', 0, value.as_bytes()).is_some() {
        return Err(BuildError::LineBreak(field));
    }
    Ok(())
}

fn line(out: &mut impl Sink, name: &str, value: &str) {
    raw_line(out, name, value.as_bytes());
}

/// Writes a header field with a raw value.
fn raw_line(out: &mut impl Sink, name: &str, value: &[u8]) {
    out.put(name);
    out.put(": ");
    out.bytes(value);
    out.put("\r\n");
}

/// Evaluates `$head` twice: to measure the message, and then to write it into a buffer of that
/// exact size, which becomes `Bytes` without another allocation.
macro_rules! render {
    ($out:ident => $head:expr, $body:expr) => {{
        let mut size = $crate::write::Size($body.len());
        {
            let $out = &mut size;
            $head;
        }
        if size.0 > callring_base::limits::SIP_MESSAGE_BYTES_MAX {
            return Err(BuildError::TooLarge);
        }

        let mut bytes = Vec::with_capacity(size.0);
        {
            let $out = &mut bytes;
            $head;
        }
        bytes.extend_from_slice($body);
        Ok(Bytes::from(bytes))
    }};
}
use render;

/// A sink that only counts bytes.
struct Size(usize);

impl Sink for Size {
    #[inline]
    fn bytes(&mut self, bytes: &[u8]) {
        self.0 = self.0.saturating_add(bytes.len());
    }
}

impl Sink for Vec<u8> {
    #[inline]
    fn bytes(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests;
