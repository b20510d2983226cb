//! Signals to a call, and the encoding of those that the core handles itself.
//!
//! A *signal* is a message from outside to a call, which reaches the call on whichever member owns
//! it. Its body is opaque bytes. The core's own signals are JSON objects with one field, whose
//! value is empty or is postcard data in hexadecimal.

use bytes::Bytes;
use callring_base::flow::FlowId;
use callring_base::tls_failure::TlsFailure;
use callring_sip::registrar::Binding;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A parsed signal body. The core handles JSON objects whose only field is `hangup`,
/// `ended_elsewhere`, `flow_lost` or `phones`. Any other body is parsed as [`Signal::App`], and
/// goes to the application unless it is [`Signal::MEDIA_STOPPED`] or a report of inactivity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Ends the call: `{"hangup":{}}`.
    HangUp,
    /// The UA ended the call at another member during a network partition (PROTOCOL.md rule 22):
    /// `{"ended_elsewhere":{}}`.
    EndedElsewhere,
    /// One of the call's connections was lost (FLOWS.md F2.3).
    FlowLost(FlowLost),
    /// The bindings that the call requested.
    Phones(Phones),
    /// A body that is delivered to the application.
    App(Bytes),
}

impl Signal {
    /// The body that ends a call.
    pub const HANG_UP: &'static [u8] = br#"{"hangup":{}}"#;
    /// A prefix that makes a signal conditional. The node removes the prefix and sends the signal
    /// only while that node is in contact with the cluster's majority.
    #[doc(hidden)]
    pub const WITH_MAJORITY: &'static [u8] = b"\0majority";

    /// The body that reports that the UA ended the call at another member.
    pub const ENDED_ELSEWHERE: &'static [u8] = br#"{"ended_elsewhere":{}}"#;

    /// The body that reports that the call's media has stopped. The core then probes the servers at
    /// the remote ends of the call's legs.
    pub const MEDIA_STOPPED: &'static [u8] = br#"{"callring_media_stopped":{}}"#;

    /// Parses a signal's body.
    #[must_use]
    pub fn read(body: Bytes) -> Self {
        let mut compact = body.to_vec();
        compact.retain(|byte| !byte.is_ascii_whitespace());

        if compact == Self::HANG_UP {
            Self::HangUp
        } else if compact == Self::ENDED_ELSEWHERE {
            Self::EndedElsewhere
        } else if let Some(lost) = FlowLost::read(&compact) {
            Self::FlowLost(lost)
        } else if let Some(phones) = Phones::read(&compact) {
            Self::Phones(phones)
        } else {
            Self::App(body)
        }
    }
}

/// Reports that a connection of a call was lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowLost {
    /// The connection.
    pub flow: FlowId,
    /// The low 16 bits of the ID of the node that was last seen to own the call. This helps to
    /// route the signal, because a ringing call may not be replicated yet, and then exists only at
    /// its owner.
    pub hint: u16,
    /// The branch of a request that could not be sent on the connection, if any.
    pub unsaid: Option<String>,
    /// Why the connection's TLS handshake has failed, if it has. It follows the other fields in the
    /// body, where 0.1.2 ignores it.
    #[serde(skip)]
    pub tls_failure: Option<TlsFailure>,
}

impl FlowLost {
    const HEAD: &'static [u8] = br#"{"flow_lost":""#;

    /// Encodes this as a signal's body.
    #[must_use]
    pub fn body(&self) -> Bytes {
        match self.tls_failure {
            Some(failure) => encode_hex(Self::HEAD, &(self, failure)),
            None => encode_hex(Self::HEAD, self),
        }
    }

    /// Decodes a signal's body. Returns `None` if it is of another kind.
    #[doc(hidden)]
    pub fn read(body: &[u8]) -> Option<Self> {
        match decode_hex(Self::HEAD, body) {
            Some((lost, failure)) => Some(Self {
                tls_failure: Some(failure),
                ..lost
            }),
            None => decode_hex(Self::HEAD, body),
        }
    }
}

/// The bindings of one user, as sent to a call that looked them up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Phones {
    /// The address-of-record, such as `alice@example.com`.
    pub user: String,
    /// The bindings, most preferred first.
    pub phones: Vec<Binding>,
}

impl Phones {
    const HEAD: &'static [u8] = br#"{"phones":""#;

    /// Encodes this as a signal's body.
    #[must_use]
    pub fn body(&self) -> Bytes {
        encode_hex(Self::HEAD, self)
    }

    fn read(body: &[u8]) -> Option<Self> {
        decode_hex(Self::HEAD, body)
    }
}

/// The end of a body whose only field is a hex string.
const TAIL: &[u8] = br#""}"#;

pub(crate) fn encode_hex(head: &[u8], value: &impl Serialize) -> Bytes {
    use std::fmt::Write as _;

    let mut text = String::new();
    for byte in postcard::to_vec(value).expect("writing to a Vec cannot fail") {
        let _ = write!(text, "{byte:02x}"); // writing to a `String` cannot fail
    }
    [head, text.as_bytes(), TAIL].concat().into()
}

pub(crate) fn decode_hex<T: DeserializeOwned>(head: &[u8], body: &[u8]) -> Option<T> {
    let text = body.strip_prefix(head)?.strip_suffix(TAIL)?;
    let text = std::str::from_utf8(text).ok()?;
    let bytes: Option<Vec<u8>> = text
        .as_bytes()
        .chunks(2)
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok())
        .collect();
    postcard::from_bytes(&bytes?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flow_lost_round_trips() {
        let lost = FlowLost {
            flow: FlowId {
                member: callring_base::ids::MemberId::default(),
                number: 77,
            },
            hint: 7,
            unsaid: Some("z9hG4bKx".into()),
            tls_failure: Some(TlsFailure::Alert(48)),
        };
        assert_eq!(Signal::read(lost.body()), Signal::FlowLost(lost));
        let other = Bytes::from_static(b"{\"flow_lost\":\"0\"}");
        assert_eq!(Signal::read(other.clone()), Signal::App(other));
    }

    #[test]
    fn hangup_with_fields_goes_to_the_application() {
        let spaced = Bytes::from_static(b"{ \"hangup\": {} }");
        assert_eq!(Signal::read(spaced), Signal::HangUp);
        let other = Bytes::from_static(b"{\"hangup\":{\"code\":1}}");
        assert_eq!(Signal::read(other.clone()), Signal::App(other));
    }
}
