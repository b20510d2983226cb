//! Builds the test user agent's requests, responses and SDP.

use std::net::SocketAddr;

use bytes::Bytes;

use super::addresses::UaAddresses;
use super::call::Call;
use callring_sip::{HeaderName, Message, Method, NameAddr, RequestBuilder, ResponseBuilder};

pub(super) const ALLOW: &str = "INVITE, ACK, BYE, CANCEL, OPTIONS, INFO, UPDATE";
pub(super) const SDP: &str = "application/sdp";
/// The user name of an agent that has not registered.
pub(super) const USER: &str = "phone";

/// An SDP body with one audio stream: the answer to `offer`, or an offer if that is empty.
pub(super) fn sdp(addresses: UaAddresses, call: &Call, offer: &[u8]) -> String {
    let ip = addresses.local.ip();
    let family = if ip.is_ipv6() { "IP6" } else { "IP4" };
    let origin = format!("o=phone 1 {} IN {family} {ip}", call.sdp_version);

    if let Some(media) = &call.media {
        let body = media.answer(offer).unwrap_or_else(|_| media.offer());
        // Only the version of the origin may change during a call (RFC 3264 8).
        let generated = body.lines().find(|line| line.starts_with("o="));
        return body.replacen(generated.expect("SDP has an origin"), &origin, 1);
    }

    // The payload type and the encoding that are offered besides PCMU.
    let (port, payload_type, encoding) = match addresses.rtp_port {
        Some(port) => (port, 101, "telephone-event"),
        None => (40_000, 8, "PCMA"),
    };
    format!(
        "v=0\r\n{origin}\r\ns=-\r\nc=IN {family} {ip}\r\nt=0 0\r\n\
         m=audio {port} RTP/AVP 0 {payload_type}\r\na=rtpmap:0 PCMU/8000\r\n\
         a=rtpmap:{payload_type} {encoding}/8000\r\n"
    )
}

/// Begins a request with the headers that the call determines.
pub(super) fn request_head<'a>(
    addresses: UaAddresses,
    call: &'a Call,
    method: &Method,
    cseq: u32,
    branch: &'a str,
) -> RequestBuilder<'a> {
    let builder = RequestBuilder::new(method.clone(), call.target.as_str())
        .via(addresses.transport, addresses.local.to_string(), branch)
        .from(call.local.as_str())
        .to(call.remote.as_str())
        .call_id(call.call_id.as_str())
        .cseq(cseq)
        .routes(call.routes.iter().map(String::as_str));

    match method {
        Method::Invite | Method::Update => builder.contact(addresses.contact(&call.user)),
        _ => builder,
    }
}

/// Builds a request in `call`, or its initial request. `credentials` are authorisation headers to
/// add.
pub(super) fn request(
    addresses: UaAddresses,
    call: &Call,
    method: &Method,
    cseq: u32,
    branch: &str,
    credentials: &[(String, String)],
) -> Bytes {
    let mut builder = request_head(addresses, call, method, cseq, branch);
    match method {
        Method::Invite => {
            builder = builder
                .header("Allow", ALLOW)
                .body(SDP, sdp(addresses, call, &[]).into_bytes());
        }
        Method::Register => builder = builder.contact(addresses.contact(&call.user)),
        Method::Info => {
            builder = builder.body("application/dtmf-relay", b"Signal=5\r\nDuration=160\r\n");
        }
        _ => {}
    }

    for (name, value) in credentials {
        builder = builder.header(name.as_str(), value.as_str());
    }

    builder
        .build()
        .expect("all fields are generated or were parsed")
}

/// Whether the response with this status needs a Contact (RFC 3261 12.1.1, RFC 3311 5.2).
fn refreshes_target(request: &Message, status: u16) -> bool {
    matches!(request.method(), Method::Invite | Method::Update) && status < 300
}

/// Begins a response. It gets `tag` unless the request has a To tag.
pub(super) fn response_head<'a>(
    addresses: UaAddresses,
    request: &'a Message,
    source: SocketAddr,
    status: u16,
    tag: &'a str,
) -> ResponseBuilder<'a> {
    let builder = ResponseBuilder::new(request, status)
        .source(source)
        .to_tag(tag);

    if refreshes_target(request, status) {
        builder.contact(addresses.contact(USER))
    } else {
        builder
    }
}

/// Builds the response to `request`. It includes the SDP of `sdp_call`, if that is given. For
/// `is_strict`, see [`Agent::set_strict`](super::Agent::set_strict).
pub(super) fn response(
    addresses: UaAddresses,
    request: &Message,
    source: SocketAddr,
    status: u16,
    tag: &str,
    sdp_call: Option<&Call>,
    is_strict: bool,
) -> Bytes {
    let mut builder = response_head(addresses, request, source, status, tag);

    if is_strict && refreshes_target(request, status) {
        builder = builder.header("Allow", ALLOW);
        if let Some(expires) = request.header(HeaderName::SessionExpires) {
            builder = builder.header("Session-Expires", expires);
        }
    }

    if *request.method() == Method::Options {
        builder = builder.header("Allow", ALLOW).header("Accept", SDP);
    }
    if let Some(call) = sdp_call {
        builder = builder.body(SDP, sdp(addresses, call, request.sdp()).into_bytes());
    }

    builder
        .build()
        .expect("a response repeats what was read from a message")
}

/// The UAC's route set: Record-Route in reverse order (RFC 3261 12.1.2).
pub(super) fn routes(response: &Message) -> Vec<String> {
    let mut routes: Vec<String> = response
        .values(HeaderName::RecordRoute)
        .map(str::to_owned)
        .collect();
    routes.reverse();
    routes
}

/// The tag of a From or To value.
pub(super) fn tag(value: &str) -> Option<String> {
    NameAddr::parse(value).ok()?.tag().map(str::to_owned)
}
