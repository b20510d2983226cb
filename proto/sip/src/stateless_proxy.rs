//! Stateless proxying of out-of-dialog requests and their responses (RFC 3261 16.6, 16.7, 16.11).
//! Routing and authorisation are left to the caller.

use std::borrow::Cow;
use std::net::SocketAddr;

use bytes::Bytes;
use callring_base::flow::Flow;

use super::header::{HeaderName, Via};
use super::message::{Field, Message};
use super::write::{BuildError, RequestBuilder, ResponseBuilder, response_target};

/// The routing information for forwarding a request.
#[derive(Clone, Debug)]
pub struct Forwarding<'a> {
    /// Request-URI.
    pub target: &'a str,
    /// Route values.
    pub routes: &'a [String],
    /// The flow to send on.
    pub flow: &'a Flow,
    /// The branch of our Via.
    pub branch: &'a str,
    /// The sender's header fields to forward, in addition to From, To, Call-ID and CSeq.
    pub headers: &'a [(String, String)],
}

/// Builds the forwarded copy of `request`, which was received from `source`.
///
/// # Errors
/// As for [`RequestBuilder::build`].
pub fn forward_request(
    request: &Message,
    source: SocketAddr,
    forwarding: &Forwarding<'_>,
) -> Result<Bytes, BuildError> {
    // Only the response builder adds `received` and `rport` to the top Via. Build a throwaway
    // response, whose status does not matter, and read the Via values from it.
    let echo = ResponseBuilder::new(request, 100).source(source).build()?;
    let echo = Message::parse(echo).map_err(|_| BuildError::Missing("Via"))?;

    let Forwarding {
        target,
        routes,
        flow,
        branch,
        headers,
    } = forwarding;
    let transport = flow.transport().via_name();
    let sent_by = &flow.advertise;
    let mut vias = format!("SIP/2.0/{transport} {sent_by};branch={branch};rport");
    for via in echo.values(HeaderName::Via) {
        vias += ", ";
        vias += via;
    }

    let field = |name| request.header(name).unwrap_or_default();
    let hops = request.max_forwards().unwrap_or(70).saturating_sub(1);
    let mut builder = RequestBuilder::new(request.method().clone(), *target)
        .via_value(vias)
        .routes(routes.iter().map(String::as_str))
        .from(field(HeaderName::From))
        .to(field(HeaderName::To))
        .call_id(request.call_id())
        .cseq(request.cseq_number())
        .max_forwards(hops)
        .headers(*headers);
    if let Some(content_type) = request.content_type() {
        builder = builder.body(content_type, request.body());
    }
    builder.build()
}

/// Returns `request` with one header field prepended, to pass information between cluster members.
#[must_use]
pub fn with_field(request: &Message, name: &str, value: &str) -> Bytes {
    let mut parts = request
        .bytes()
        .trim_ascii_start()
        .splitn(2, |byte| *byte == b'\n');
    let request_line = parts.next().unwrap_or_default();
    let rest = parts.next().unwrap_or_default();
    [
        request_line,
        format!("\n{name}: {value}\r\n").as_bytes(),
        rest,
    ]
    .concat()
    .into()
}

/// The second Via of `response`, which identifies the sender of the original request.
#[must_use]
pub fn upstream_via(response: &Message) -> Option<Via<'_>> {
    let via = response.values(HeaderName::Via).nth(1)?;
    Via::parse(via).ok()
}

/// Removes our Via from `response`. Returns the upstream address and the response to forward.
#[must_use]
pub fn forward_response(response: &Message) -> Option<(SocketAddr, Bytes)> {
    forward_response_with(response, |field| field.value.into())
}

/// Like [`forward_response`], with the values that `rewrite` returns for the header fields.
#[doc(hidden)]
pub fn forward_response_with<'m>(
    response: &'m Message,
    rewrite: impl Fn(&Field<'m>) -> Cow<'m, str>,
) -> Option<(SocketAddr, Bytes)> {
    let via = upstream_via(response)?;
    let port = via.port.unwrap_or(5060);
    let host = via.received_ip().or_else(|| via.host.ip())?;
    let upstream = response_target(&via, SocketAddr::new(host, port));

    let status = response.status()?;
    let mut text = format!("SIP/2.0 {status} {}\r\n", response.reason());
    for via in response.values(HeaderName::Via).skip(1) {
        text += &format!("Via: {via}\r\n");
    }

    for field in response.fields() {
        // Always strip trust-domain headers: no state records whether both ends are trusted.
        let is_generated = matches!(field.name, HeaderName::Via | HeaderName::ContentLength);
        if !is_generated && !is_trust_domain_header(field.name_text) {
            text += &format!("{}: {}\r\n", field.name_text, rewrite(&field));
        }
    }

    text += &format!("Content-Length: {}\r\n\r\n", response.body().len());
    Some((upstream, [text.as_bytes(), response.body()].concat().into()))
}

/// Whether a header is valid only within a trust domain (RFC 3325, 5502, 5806, 7044, 7315, 8496).
#[must_use]
pub fn is_trust_domain_header(name: &str) -> bool {
    const NAMES: [&str; 16] = [
        "CC-Diversion",
        "Diversion",
        "History-Info",
        "P-Access-Network-Info",
        "P-Asserted-Identity",
        "P-Associated-URI",
        "P-Called-Party-ID",
        "P-Charge-Info",
        "P-Charging-Function-Addresses",
        "P-Charging-Vector",
        "P-Preferred-Identity",
        "P-Served-User",
        "P-Visited-Network-ID",
        "Path",
        "Remote-Party-ID",
        "Service-Route",
    ];
    NAMES.iter().any(|known| known.eq_ignore_ascii_case(name))
}
