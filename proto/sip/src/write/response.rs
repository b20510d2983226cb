//! Builds responses, copying the required header fields from the request (RFC 3261 8.2.6, 18.2.1).

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;

use super::{BuildError, ExtraContent, Sink, check_value, raw_line, render};
use crate::header::{HeaderName, Via};
use crate::message::Message;
use crate::{scan, status};

/// Builds the response to a request.
#[derive(Clone, Debug)]
pub struct ResponseBuilder<'a> {
    request: &'a Message,
    status: u16,
    reason: Option<Cow<'a, str>>,
    source: Option<SocketAddr>,
    to_tag: Option<Cow<'a, str>>,
    record_route: bool,
    extra: ExtraContent<'a>,
}

impl<'a> ResponseBuilder<'a> {
    /// Starts a response with the registered reason phrase. It copies every Via verbatim and in
    /// order, From, To, Call-ID, CSeq and, for a 100, Timestamp.
    #[must_use]
    pub fn new(request: &'a Message, status: u16) -> Self {
        Self {
            request,
            status,
            reason: None,
            source: None,
            to_tag: None,
            record_route: false,
            extra: ExtraContent::default(),
        }
    }

    /// Sets the request's source address, from which the top Via gets `received` and `rport`. Omit
    /// this for a relayed request, which already has them.
    #[must_use]
    pub fn source(mut self, source: SocketAddr) -> Self {
        self.source = Some(source);
        self
    }

    /// Sets the tag to add to To if it has none.
    #[must_use]
    pub fn to_tag(mut self, tag: impl Into<Cow<'a, str>>) -> Self {
        self.to_tag = Some(tag.into());
        self
    }

    /// Overrides the registered reason phrase.
    #[must_use]
    pub fn reason(mut self, reason: impl Into<Cow<'a, str>>) -> Self {
        self.reason = Some(reason.into());
        self
    }

    /// Copies Record-Route, as a response that creates a dialog must (RFC 3261 12.1.1).
    #[must_use]
    pub fn with_record_route(mut self) -> Self {
        self.record_route = true;
        self
    }

    /// Contact, a complete value (`<sip:...>`).
    #[must_use]
    pub fn contact(self, value: impl Into<Cow<'a, str>>) -> Self {
        self.header(HeaderName::Contact.as_str(), value)
    }

    /// Adds any other header field.
    #[must_use]
    pub fn header(mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>) -> Self {
        self.extra.push(name, value);
        self
    }

    /// The body and its Content-Type.
    #[must_use]
    pub fn body(
        mut self,
        content_type: impl Into<Cow<'a, str>>,
        body: impl Into<Cow<'a, [u8]>>,
    ) -> Self {
        self.extra.content_type = Some(content_type.into());
        self.extra.body = body.into();
        self
    }

    /// Serialises the response.
    ///
    /// # Errors
    /// If the status code is out of range, a value contains a line break, a name is not a token, or
    /// the message is too large.
    pub fn build(self) -> Result<Bytes, BuildError> {
        if !(100..700).contains(&self.status) {
            return Err(BuildError::BadStatus);
        }
        self.extra.check()?;
        check_value(
            "the reason phrase",
            self.reason.as_deref().unwrap_or_default(),
        )?;
        if self
            .to_tag
            .as_deref()
            .is_some_and(|tag| !scan::is_token(tag))
        {
            return Err(BuildError::NotAToken("a tag"));
        }

        let top_via = self.source.map(|source| ReceivedVia {
            via: self.request.top_via().ok(),
            source,
        });
        let body: &[u8] = &self.extra.body;
        render!(out => self.write_head(out, top_via.as_ref()), body)
    }

    fn write_head(&self, out: &mut impl Sink, top_via: Option<&ReceivedVia<'_>>) {
        out.put("SIP/2.0 ");
        out.number(usize::from(self.status));
        out.put(" ");
        out.put(
            self.reason
                .as_deref()
                .unwrap_or_else(|| status::reason(self.status)),
        );
        out.put("\r\n");

        // A To that already has a tag is copied unchanged (RFC 3261 8.2.6.2).
        let to_tag = match self.request.to_tag() {
            Some(_) => None,
            None => self.to_tag.as_deref(),
        };
        self.write_vias(out, top_via);
        self.copy(out, HeaderName::From, None);
        self.copy(out, HeaderName::To, to_tag);
        self.copy(out, HeaderName::CallId, None);
        self.copy(out, HeaderName::CSeq, None);

        // RFC 3261 8.2.6.1.
        if self.status == 100 {
            self.copy(out, HeaderName::Timestamp, None);
        }
        if self.record_route {
            for value in self.request.raw_values(HeaderName::RecordRoute) {
                raw_line(out, HeaderName::RecordRoute.as_str(), value);
            }
        }

        self.extra.write(out);
    }

    /// Copies the first field called `name`, appending `tag`. A malformed request that is being
    /// rejected may have none or several.
    fn copy(&self, out: &mut impl Sink, name: HeaderName, tag: Option<&str>) {
        let Some(value) = self.request.raw(name) else {
            return;
        };
        let Some(tag) = tag else {
            return raw_line(out, name.as_str(), value);
        };

        out.put(name.as_str());
        out.put(": ");
        out.bytes(value);
        for text in [";tag=", tag, "\r\n"] {
            out.put(text);
        }
    }

    fn write_vias(&self, out: &mut impl Sink, top_via: Option<&ReceivedVia<'_>>) {
        let mut lines = self.request.raw_values(HeaderName::Via);
        if let Some(top_via) = top_via
            && let Some(first) = lines.next()
        {
            match &top_via.via {
                Some(via) => {
                    out.put("Via: ");
                    top_via.write(out, via);
                    out.bytes(scan::after(first, via.raw));
                    out.put("\r\n");
                }
                None => raw_line(out, "Via", first),
            }
        }

        for value in lines {
            raw_line(out, "Via", value);
        }
    }
}

/// Writes the top Via with `received` and `rport` for the request's source (RFC 3261 18.2.1, RFC
/// 3581 4).
struct ReceivedVia<'a> {
    via: Option<Via<'a>>,
    source: SocketAddr,
}

impl ReceivedVia<'_> {
    fn write(&self, out: &mut impl Sink, via: &Via<'_>) {
        let ip: IpAddr = self.source.ip().to_canonical();
        if via.rport.is_none() && via.host.ip().map(|ip| ip.to_canonical()) == Some(ip) {
            return out.put(via.raw);
        }

        let params_at = via.raw.len().saturating_sub(via.params.as_str().len());
        out.put(scan::trim(via.raw.get(..params_at).unwrap_or(via.raw)));

        let mut rport_written = false;
        for param in via.params.iter() {
            if param.is("rport") {
                if !rport_written {
                    out.put(";rport=");
                    out.number(usize::from(self.source.port()));
                }
                rport_written = true;
            } else if !param.is("received") {
                out.put(";");
                out.put(param.raw);
            }
        }

        out.put(";received=");
        write_ip(out, ip);
    }
}

fn write_ip(out: &mut impl Sink, ip: IpAddr) {
    match ip {
        IpAddr::V4(ip) => {
            for (at, octet) in ip.octets().into_iter().enumerate() {
                if at > 0 {
                    out.put(".");
                }
                out.number(usize::from(octet));
            }
        }
        IpAddr::V6(ip) => {
            // Use the standard library's compressed form.
            let mut text = SinkWriter(out);
            // A sink cannot fail.
            let _ = fmt::Write::write_fmt(&mut text, format_args!("{ip}"));
        }
    }
}

/// Adapts a sink to [`fmt::Write`].
struct SinkWriter<'a, S>(&'a mut S);

impl<S: Sink> fmt::Write for SinkWriter<'_, S> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.put(text);
        Ok(())
    }
}
