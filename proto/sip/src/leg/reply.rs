//! `Reply`, an application's response parameters, and building the SIP response from it (RFC 3261
//! 8.2.6, 12.1.1; RFC 3262 3).

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::flow_switch::is_inbound;
use super::session_timer::TimerPreference;
use crate::capabilities::{ALLOW, SUPPORTED_VALUE};
use crate::dialog::body::find_sdp;
use crate::dialog::session_timer::{SessionTimer, supports_timer};
use crate::message::Message;
use crate::method::Method;
use crate::write::{BuildError, ResponseBuilder};
use callring_base::flow::Flow;

const SESSION_EXPIRES: &str = "Session-Expires";
/// The suffix of a Session-Expires preference which marks the UA as registered with this cluster.
const REGISTERED_SUFFIX: &str = ";refresher=uas";

/// How a provisional response to INVITE is sent (RFC 3262 3). If the caller requires 100rel, all
/// but 100 are sent reliably.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reliability {
    /// Unreliably.
    #[default]
    Plain,
    /// Reliably if the caller supports 100rel.
    Wanted,
    /// Reliably; a caller without 100rel support is rejected with 421.
    Needed,
}

/// An application's response to a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// 101 to 699.
    pub status: u16,
    /// A custom reason phrase.
    pub reason: Option<String>,
    /// Additional header fields. `Session-Expires` in a 2xx is only a preference; see
    /// [`Reply::session_expires`].
    pub headers: Vec<(String, String)>,
    /// Content-Type and body. The call maintains the SDP `o=` version, incrementing it only when
    /// the SDP changes (RFC 3264 8).
    pub body: Option<(String, Bytes)>,
    /// How a provisional response is sent.
    pub reliability: Reliability,
}

impl Reply {
    /// A response with only a status code.
    #[must_use]
    pub fn new(status: u16) -> Self {
        Self {
            status,
            ..Self::default()
        }
    }

    /// Adds a header field.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sets the body.
    #[must_use]
    pub fn body(mut self, content_type: &str, body: impl Into<Bytes>) -> Self {
        self.body = Some((content_type.to_owned(), body.into()));
        self
    }

    /// Sets how a provisional response is sent.
    #[must_use]
    pub fn reliably(mut self, reliability: Reliability) -> Self {
        self.reliability = reliability;
        self
    }

    /// Sets the session interval to use if the caller requests none (RFC 4028 9).
    #[must_use]
    pub fn session_expires(self, seconds: u32) -> Self {
        self.header(SESSION_EXPIRES, &seconds.to_string())
    }

    /// Like `session_expires`, for a UA that is registered with this cluster.
    #[doc(hidden)]
    pub fn session_expires_registered(self, seconds: u32) -> Self {
        self.header(SESSION_EXPIRES, &format!("{seconds}{REGISTERED_SUFFIX}"))
    }

    /// The session timer that the application requests in this 2xx, for a request received on
    /// `flow`.
    pub(super) fn timer_preference(&self, flow: &Flow) -> Option<TimerPreference> {
        let (_, value) = self
            .headers
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(SESSION_EXPIRES))?;
        Some(TimerPreference {
            seconds: value.trim_end_matches(REGISTERED_SUFFIX).parse().ok()?,
            inbound_connection: is_inbound(flow),
            registered: value.ends_with(REGISTERED_SUFFIX),
        })
    }

    /// Whether the body contains SDP.
    #[must_use]
    pub fn is_described(&self) -> bool {
        self.body
            .as_ref()
            .is_some_and(|(content_type, body)| find_sdp(content_type, body).is_some())
    }

    /// Whether this is a 2xx.
    pub(super) const fn is_2xx(&self) -> bool {
        200 <= self.status && self.status < 300
    }
}

/// The dialog-dependent content of a response.
#[derive(Clone, Debug, Default)]
pub(super) struct ResponseContext<'a> {
    pub(super) local_tag: &'a str,
    /// Our Contact, if the response refreshes the target.
    pub(super) contact: Option<String>,
    /// The dialog is early, so a response with a Contact also copies Record-Route.
    pub(super) is_early: bool,
    /// The negotiated session timer, for a 2xx that refreshes the session.
    pub(super) timer: Option<SessionTimer>,
    /// Set for a reliable provisional response.
    pub(super) rseq: Option<u32>,
}

/// Builds the response to `request`.
pub(super) fn write_reply(
    request: &Message,
    reply: &Reply,
    flow: &Flow,
    context: ResponseContext<'_>,
) -> Result<Bytes, BuildError> {
    let mut builder = ResponseBuilder::new(request, reply.status)
        .to_tag(context.local_tag)
        .source(flow.remote);
    if let Some(reason) = &reply.reason {
        builder = builder.reason(reason.as_str());
    }

    if let Some(contact) = context.contact {
        builder = builder
            .contact(Cow::Owned::<str>(contact))
            .header("Allow", ALLOW)
            .header("Supported", SUPPORTED_VALUE);
        if context.is_early {
            builder = builder.with_record_route(); // RFC 3261 12.1.1
        }
    } else if *request.method() == Method::Options && reply.status < 300 {
        builder = builder
            .header("Allow", ALLOW)
            .header("Supported", SUPPORTED_VALUE)
            .header("Accept", "application/sdp");
    }

    if let Some(timer) = context.timer {
        builder = builder.header(SESSION_EXPIRES, timer.in_response());
        if supports_timer(request) {
            builder = builder.header("Require", "timer"); // RFC 4028 9
        }
    }
    if let Some(rseq) = context.rseq {
        builder = builder
            .header("Require", "100rel")
            .header("RSeq", rseq.to_string());
    }

    // The application's Session-Expires is only a preference. The negotiated one is written above.
    for (name, value) in &reply.headers {
        if !name.eq_ignore_ascii_case(SESSION_EXPIRES) {
            builder = builder.header(name.as_str(), value.as_str());
        }
    }
    if let Some((content_type, body)) = &reply.body {
        builder = builder.body(content_type.as_str(), body.as_ref());
    }

    builder.build()
}
