//! What routes and applications share for converting digits between INFO and RTP.

use callring_app::{Leg, Message, Method};

use super::ivr::DIGIT_TONE_MS;
use super::sdp::has_telephone_events;
use crate::common::Body;

/// The maximum number of digits that wait for the engine to send them to one call's endpoints.
pub(crate) const WAITING_DIGITS_MAX: usize = 64;

/// Returns whether this is the response of a UA that takes no digits by INFO.
pub(crate) fn rejects_info(response: &Message) -> bool {
    *response.method() == Method::Info && matches!(response.status(), Some(405 | 415 | 488 | 501))
}

/// Returns whether a UA lacks RFC 4733 events, and lists INFO in its Allow.
pub(crate) fn needs_info(leg: &Leg) -> bool {
    let dialog = leg.dialog();
    let lists_info = dialog.peer_allow.is_some() && leg.allows(&Method::Info);
    lists_info && !has_telephone_events(&dialog.session.remote)
}

/// Returns the body of an INFO with this digit.
pub(crate) fn info_body(digit: char) -> Body {
    let body = format!("Signal={digit}\r\nDuration={DIGIT_TONE_MS}\r\n");
    Some(("application/dtmf-relay".to_owned(), body.into()))
}
