//! The routing webhook: the JSON request that a durable task posts, and its response.
//!
//! A route with a webhook posts a description of the INVITE before it dials. The response may name
//! targets, add header fields or reject the call. If the request fails or the response is invalid,
//! the route's own targets apply. The task is durable: a member that takes the call over repeats
//! it.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use callring_app::{Message, Task, TaskOutcome};
use callring_sip::Uri;
use serde::{Deserialize, Serialize};

use crate::common::{Headers, header_uri, is_among};

/// The size limit for the names and values of the header fields in a response.
const HEADERS_BYTES_MAX: usize = 8 * 1024;

/// Header fields left out of `headers`. They are irrelevant to routing or have their own JSON
/// field.
const OMITTED_HEADERS: [&str; 8] = [
    "Via",
    "CSeq",
    "Content-Length",
    "Content-Type",
    "From",
    "To",
    "Call-ID",
    "Max-Forwards",
];

/// The JSON description of an INVITE that is posted to the webhook.
#[derive(Debug, Serialize)]
struct RouteQuery<'a> {
    method: &'a str,
    /// Request-URI.
    uri: &'a str,
    from: &'a str,
    to: &'a str,
    call_id: &'a str,
    /// The source address.
    source: IpAddr,
    /// The `[[peer]]` of that address.
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<&'a str>,
    /// Further header fields, in order. A field with a compact name is listed under both names.
    headers: Vec<(&'a str, &'a str)>,
}

/// The webhook's response. If it has neither targets nor a rejection, the route's own targets
/// apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RouteResponse {
    /// The targets, tried in order.
    #[serde(default)]
    pub(crate) to: Vec<String>,
    /// The ring timeout per target.
    pub(crate) ring_timeout_s: Option<u64>,
    /// The status code with which to reject the call.
    pub(crate) refuse: Option<u16>,
    /// The reason phrase of that rejection.
    pub(crate) reason: Option<String>,
    /// Header fields for the INVITE to every target. They replace those of the same name.
    #[serde(default)]
    pub(crate) headers: Headers,
}

fn posted_headers(invite: &Message) -> Vec<(&str, &str)> {
    let fields = invite.fields();
    let fields = fields.filter(|field| !is_among(field.full_name(), &OMITTED_HEADERS));
    let headers = fields.flat_map(|field| {
        let compact = Some(field.name_text).filter(|name| *name != field.full_name());
        let names = [field.full_name()].into_iter().chain(compact);
        names.map(move |name| (name, field.value))
    });
    headers.collect()
}

/// Returns the task that posts `invite` to the routing webhook at `url`. The INVITE has come from
/// the address `source`, which belongs to `peer`.
#[must_use]
pub fn task(
    url: &str,
    timeout: Duration,
    invite: &Message,
    source: IpAddr,
    peer: Option<&str>,
) -> Task {
    let query = RouteQuery {
        method: invite.method().as_str(),
        uri: invite.request_uri(),
        from: header_uri(invite, "From"),
        to: header_uri(invite, "To"),
        call_id: invite.call_id(),
        source,
        peer,
        headers: posted_headers(invite),
    };
    Task::post(url, &query).timeout(timeout)
}

/// Returns the targets in a webhook's response, if it is valid.
pub(crate) fn targets_in(response: &Bytes) -> Vec<String> {
    // The B2BUA logs an invalid response when it handles the same outcome.
    parse_response(Ok(response.clone())).map_or_else(|_| Vec::new(), |response| response.to)
}

/// Parses the webhook's response.
///
/// # Errors
/// A message for the log if the request failed or the response is invalid.
pub(crate) fn parse_response(outcome: TaskOutcome) -> Result<RouteResponse, String> {
    let bytes = outcome.map_err(|error| error.to_string())?;
    let response: RouteResponse =
        serde_json::from_slice(&bytes).map_err(|error| error.to_string())?;

    let has_empty_user = |to: &&String| Uri::parse(to).is_ok_and(|uri| uri.user == Some(""));
    if let Some(to) = response.to.iter().find(has_empty_user) {
        return Err(format!("the target {to} has an empty user part"));
    }

    let Headers(headers) = &response.headers;
    let headers_bytes: usize = headers
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    if headers_bytes > HEADERS_BYTES_MAX {
        return Err("headers: more than 8 KiB".to_owned());
    }

    match response.refuse {
        Some(status) if !(300..=699).contains(&status) => Err(format!(
            "refuse is {status}; expected a status from 300 to 699"
        )),
        _ => Ok(response),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compact_header_is_listed_under_both_names() {
        let invite = "INVITE sip:b@c SIP/2.0\r\nv: SIP/2.0/UDP a;branch=z9hG4bK1\r\n\
                      f: <sip:a@a>;tag=1\r\nt: <sip:b@c>\r\ni: 1\r\nCSeq: 1 INVITE\r\n\
                      Max-Forwards: 70\r\ns: sales\r\nX-A: 1\r\n\r\n";
        let invite = Message::parse(invite.into()).unwrap();
        let expected = [("Subject", "sales"), ("s", "sales"), ("X-A", "1")];
        assert!(posted_headers(&invite).ends_with(&expected));
    }

    #[test]
    fn target_with_an_empty_user_is_invalid() {
        let parsed = parse_response(Ok(br#"{"to": ["sip:@192.0.2.1"]}"#.to_vec().into()));
        let expected = "the target sip:@192.0.2.1 has an empty user part";
        assert_eq!(parsed.unwrap_err(), expected);
    }
}
