//! Stateless screening of out-of-dialog requests: method, URI scheme, extensions and content, in
//! that order (RFC 3261 8.2.1 to 8.2.3). The same request always gets the same response, including
//! the tag (RFC 3261 8.2.7).

use super::capabilities::{ALLOW, EVENTS, SUPPORTED, package};
use super::dialog::has_sdp;
use super::dialog::session_timer::{MIN_SE, is_too_small};
use super::header::{HeaderName, Params};
use super::message::Message;
use super::method::Method;
use super::uri::Scheme;

/// The body type that an INVITE must contain if it has a body. It may be one part of a multipart
/// body.
const ACCEPT: &str = "application/sdp";

/// What to do with an out-of-dialog request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScreenResult {
    /// The request may create a call.
    Call,
    /// Respond statelessly.
    Answer {
        /// The status code.
        status: u16,
        /// Additional header fields.
        headers: Vec<(&'static str, String)>,
    },
}

impl ScreenResult {
    fn status(status: u16) -> Self {
        Self::Answer {
            status,
            headers: Vec::new(),
        }
    }

    fn with(status: u16, name: &'static str, value: impl Into<String>) -> Self {
        Self::Answer {
            status,
            headers: vec![(name, value.into())],
        }
    }
}

/// Screens a request without a To tag. `events` lists the event packages that allow out-of-dialog
/// subscriptions. `forwarded` is true if the request will be passed on to another user agent, which
/// then checks extensions and body types instead.
#[must_use]
pub fn screen(request: &Message, events: &[&str], forwarded: bool) -> ScreenResult {
    // RFC 3261 8.2.1.
    match request.method() {
        Method::Invite | Method::Options | Method::Subscribe => {}
        Method::Notify if is_keep_alive(request) => return ScreenResult::status(200),
        // An unknown method.
        Method::Ext(_) => return ScreenResult::with(501, "Allow", ALLOW),
        // These need a dialog or transaction, and the request has matched none.
        Method::Bye
        | Method::Info
        | Method::Update
        | Method::Prack
        | Method::Notify
        | Method::Cancel => {
            return ScreenResult::status(481);
        }
        // Out-of-dialog REFER is not supported (RFC 3515 2.4.2).
        Method::Refer => return ScreenResult::status(403),
        _ => return ScreenResult::with(405, "Allow", ALLOW),
    }

    // An unsupported Request-URI scheme (RFC 3261 8.2.2.1).
    let scheme = request.uri().map(|uri| uri.scheme);
    if !matches!(
        scheme,
        Ok(Scheme::Sip | Scheme::Sips | Scheme::Tel | Scheme::Urn)
    ) {
        return ScreenResult::status(416);
    }

    // An unsupported extension in Require (RFC 3261 8.2.2.3).
    if !forwarded && let Some(unknown) = unsupported(request) {
        return ScreenResult::with(420, "Unsupported", unknown);
    }

    // An INVITE or SUBSCRIBE creates a dialog. Without a Contact, it would have no remote target
    // (RFC 3261 8.1.1.8).
    if request.method().may_begin() && request.contact().is_none() {
        return ScreenResult::status(400);
    }
    if *request.method() == Method::Subscribe {
        return screen_subscribe(request, events);
    }

    // A session interval below our minimum (RFC 4028 9).
    if *request.method() == Method::Invite && is_too_small(request) {
        return ScreenResult::with(422, "Min-SE", MIN_SE.to_string());
    }

    if *request.method() == Method::Options {
        return ScreenResult::Answer {
            status: 200,
            headers: vec![
                ("Allow", ALLOW.to_owned()),
                ("Accept", ACCEPT.to_owned()),
                ("Supported", SUPPORTED.join(", ")),
            ],
        };
    }

    screen_content(request, forwarded)
}

/// Whether a NOTIFY only keeps a NAT mapping open. Some phones register again if such a NOTIFY is
/// rejected.
#[doc(hidden)]
#[must_use]
pub fn is_keep_alive(notify: &Message) -> bool {
    let event = package(notify.header(HeaderName::Event).unwrap_or_default());
    event.eq_ignore_ascii_case("keep-alive") || event.eq_ignore_ascii_case("keepalive")
}

/// Rejects an unknown event package with 489 (RFC 6665 4.2.1.1, 8.3.2).
fn screen_subscribe(request: &Message, events: &[&str]) -> ScreenResult {
    let requested = package(request.header(HeaderName::Event).unwrap_or_default());
    if events
        .iter()
        .any(|event| event.eq_ignore_ascii_case(requested))
    {
        return ScreenResult::Call;
    }

    // `EVENTS` is "refer", the package that is available within calls.
    let allowed: Vec<&str> = [EVENTS].iter().chain(events).copied().collect();
    ScreenResult::with(489, "Allow-Events", allowed.join(", "))
}

/// The unsupported option tags in the request's Require, comma-separated, or `None` if there are
/// none (RFC 3261 8.2.2.3).
#[must_use]
pub fn unsupported(request: &Message) -> Option<String> {
    let is_supported = |tag: &str| {
        SUPPORTED
            .iter()
            .any(|supported| supported.eq_ignore_ascii_case(tag))
    };
    let unknown: Vec<&str> = request.require().filter(|tag| !is_supported(tag)).collect();
    (!unknown.is_empty()).then(|| unknown.join(", "))
}

/// Checks an INVITE's content type, content encoding and Accept (RFC 3261 8.2.3, 21.4.7).
fn screen_content(invite: &Message, forwarded: bool) -> ScreenResult {
    let content_type = media_type(invite.content_type().unwrap_or_default());
    let disposition = invite.header(HeaderName::ContentDisposition);
    let handling = disposition.and_then(|value| Params::new(value).get("handling"));
    let is_optional = handling.is_some_and(|param| param.text().eq_ignore_ascii_case("optional"));
    let is_sdp_or_empty =
        matches!(content_type.as_str(), "" | "application/sdp") || invite.body().is_empty();
    // Other parts of a multipart body may accompany the SDP (RFC 5621).
    if !is_sdp_or_empty && !is_optional && !forwarded && !has_sdp(invite) {
        return ScreenResult::with(415, "Accept", ACCEPT);
    }

    let is_encoded = invite
        .values(HeaderName::ContentEncoding)
        .any(|coding| !coding.eq_ignore_ascii_case("identity"));
    if is_encoded {
        return ScreenResult::Answer {
            status: 415,
            headers: vec![
                ("Accept", ACCEPT.to_owned()),
                ("Accept-Encoding", "identity".to_owned()),
            ],
        };
    }

    let sdp_accepted = invite.header(HeaderName::Accept).is_none()
        || invite.values(HeaderName::Accept).any(|range| {
            let range = media_type(range);
            matches!(range.as_str(), "application/sdp" | "application/*" | "*/*")
        });
    if !sdp_accepted && !forwarded {
        return ScreenResult::status(406);
    }

    ScreenResult::Call
}

/// The fields from which a stateless response's To tag is derived. The ACK repeats all of them.
#[must_use]
pub fn stateless_parts(request: &Message) -> [String; 4] {
    let via = request.top_via().ok();
    [
        request.branch().unwrap_or_default().to_owned(),
        via.map(|via| format!("{}:{}", via.host, via.port.unwrap_or(0)))
            .unwrap_or_default(),
        request.from_tag().unwrap_or_default().to_owned(),
        request.call_id().to_owned(),
    ]
}

/// A Content-Type or Accept value without its parameters, in lower case.
fn media_type(value: &str) -> String {
    let bare = value.split(';').next().unwrap_or_default();
    bare.trim().to_ascii_lowercase()
}
