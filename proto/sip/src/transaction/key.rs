//! Transaction keys, for matching responses (RFC 3261 17.1.3) and requests (17.2.3).
//!
//! Sent-by is compared without DNS or default ports, since a client's CANCEL and ACK repeat the
//! INVITE's top Via exactly.

use serde::{Deserialize, Serialize};

use crate::method::Method;
use callring_base::map::{Key, KeyedState, hash_untrusted};

/// The magic cookie that starts every RFC 3261 branch (8.1.1.7).
pub const COOKIE: &str = "z9hG4bK";

/// The key of a server transaction. An ACK has the key of the INVITE that it acknowledges.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TransactionKey {
    /// The key of a request with a unique branch (RFC 3261 17.2.3).
    Rfc3261 {
        /// The top Via's branch, compared byte by byte, cookie included.
        branch: Box<str>,
        /// The top Via's `host[:port]`, lower-case.
        sent_by: Box<str>,
        /// The method; INVITE for an ACK.
        method: Method,
    },
    /// The key of a request whose branch lacks the cookie or consists only of it (RFC 3261 17.2.3).
    Rfc2543 {
        /// The fields that identify the transaction.
        fields: Box<Rfc2543Fields>,
        /// The method; INVITE for an ACK.
        method: Method,
    },
}

/// The fields that identify a transaction without a unique branch (RFC 3261 17.2.3).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Rfc2543Fields {
    /// The Request-URI as received.
    pub request_uri: Box<str>,
    /// The To tag. It is empty in an INVITE's key, because the ACK carries the response's tag and a
    /// re-INVITE has its own CSeq number.
    pub to_tag: Box<str>,
    /// From tag; empty if there is none.
    pub from_tag: Box<str>,
    /// Call-ID.
    pub call_id: Box<str>,
    /// The number in CSeq.
    pub cseq: u32,
    /// The whole top Via value.
    pub top_via: Box<str>,
}

impl Key for TransactionKey {
    fn hash_in(&self, state: &KeyedState) -> u64 {
        hash_untrusted(self, state)
    }
}

impl TransactionKey {
    /// The key of a request with this top Via `branch`, sent-by and `method` (RFC 3261 17.2.3).
    ///
    /// `fallback` is called if the branch is missing, lacks the cookie, or is only the cookie,
    /// which several requests may share (RFC 4475 3.2.1, badbranch).
    #[must_use]
    pub fn server(
        branch: Option<&str>,
        sent_by_host: &str,
        sent_by_port: Option<u16>,
        method: &Method,
        fallback: impl FnOnce() -> Rfc2543Fields,
    ) -> Self {
        let method = match method {
            Method::Ack => Method::Invite,
            other => other.clone(),
        };

        match branch.filter(|branch| id_of_branch(branch).is_some()) {
            Some(branch) => Self::Rfc3261 {
                branch: branch.into(),
                sent_by: sent_by(sent_by_host, sent_by_port),
                method,
            },
            None => Self::rfc2543(fallback(), method),
        }
    }

    /// The method; INVITE for an ACK.
    #[must_use]
    pub fn method(&self) -> &Method {
        let (Self::Rfc3261 { method, .. } | Self::Rfc2543 { method, .. }) = self;
        method
    }

    /// The key of the INVITE that this CANCEL cancels (RFC 3261 9.2), or `None` for other methods.
    #[must_use]
    pub fn cancelled_invite(&self) -> Option<Self> {
        if *self.method() != Method::Cancel {
            return None;
        }

        let method = Method::Invite;
        Some(match self.clone() {
            Self::Rfc3261 {
                branch, sent_by, ..
            } => Self::Rfc3261 {
                branch,
                sent_by,
                method,
            },
            Self::Rfc2543 { fields, .. } => Self::rfc2543(*fields, method),
        })
    }

    /// Builds an RFC 2543 key. An INVITE's key omits the To tag, so that its ACK matches.
    fn rfc2543(mut fields: Rfc2543Fields, method: Method) -> Self {
        if method == Method::Invite {
            fields.to_tag = Box::default();
        }
        Self::Rfc2543 {
            fields: Box::new(fields),
            method,
        }
    }
}

/// The key of a client transaction (RFC 3261 17.1.3): branch and CSeq method.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientKey {
    /// The branch of our Via, compared byte by byte.
    pub branch: Box<str>,
    /// The method in CSeq.
    pub method: Box<str>,
}

impl ClientKey {
    /// The key of an outgoing request, or of a response with this top Via branch and CSeq method.
    #[must_use]
    pub fn new(branch: &str, cseq_method: &str) -> Self {
        Self {
            branch: branch.into(),
            method: cseq_method.into(),
        }
    }
}

/// Formats `host[:port]` in lower case. This runs for every request, so it allocates exactly once.
fn sent_by(host: &str, port: Option<u16>) -> Box<str> {
    // The length of the colon and the port's digits.
    let port_len = match port {
        None => 0,
        Some(..10) => 2,
        Some(..100) => 3,
        Some(..1_000) => 4,
        Some(..10_000) => 5,
        Some(_) => 6,
    };

    let mut text = String::with_capacity(host.len().saturating_add(port_len));
    text.push_str(host);
    text.make_ascii_lowercase();
    if let Some(port) = port {
        use std::fmt::Write as _;
        // Writing to a `String` cannot fail.
        let _ = write!(text, ":{port}");
    }
    text.into()
}

/// The part of `branch` after the magic cookie, or `None` if the cookie is missing or nothing
/// follows it.
#[doc(hidden)]
pub fn id_of_branch(branch: &str) -> Option<&str> {
    let (cookie, id) = branch.split_at_checked(COOKIE.len())?;
    (cookie.eq_ignore_ascii_case(COOKIE) && !id.is_empty()).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(to_tag: &str, call_id: &str) -> Rfc2543Fields {
        Rfc2543Fields {
            request_uri: "sip:bob@example.com".into(),
            to_tag: to_tag.into(),
            from_tag: "a".into(),
            call_id: call_id.into(),
            cseq: 7,
            top_via: "SIP/2.0/UDP host;branch=1".into(),
        }
    }

    fn key(branch: &str, host: &str, port: Option<u16>, method: &str) -> TransactionKey {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        TransactionKey::server(Some(branch), host, port, &method, || fields("", "other"))
    }

    fn rfc2543_key(
        branch: Option<&str>,
        method: &str,
        to_tag: &str,
        call_id: &str,
    ) -> TransactionKey {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        TransactionKey::server(branch, "host", None, &method, || fields(to_tag, call_id))
    }

    #[test]
    fn server_key_is_branch_sent_by_and_method() {
        let invite = key("z9hG4bKx", "Host.Example", Some(5060), "INVITE");
        for (branch, host, port, method, same) in [
            ("z9hG4bKx", "host.example", Some(5060), "INVITE", true),
            ("z9hG4bKx", "host.example", Some(5060), "ACK", true),
            ("z9hG4bKX", "host.example", Some(5060), "INVITE", false),
            ("z9hG4bKx", "host.example", Some(5070), "INVITE", false),
            ("z9hG4bKx", "host.example", None, "INVITE", false),
            ("z9hG4bKx", "other.example", Some(5060), "INVITE", false),
            ("z9hG4bKx", "host.example", Some(5060), "BYE", false),
        ] {
            let other = key(branch, host, port, method);
            assert_eq!(invite == other, same, "{other:?}");
        }
    }

    #[test]
    fn cancel_has_its_own_key_and_maps_to_the_invite() {
        let cancel = key("z9hG4bKx", "h", None, "CANCEL");
        let invite = key("z9hG4bKx", "h", None, "INVITE");
        assert_ne!(cancel, invite);
        assert_eq!(cancel.cancelled_invite(), Some(invite.clone()));
        assert_eq!(invite.cancelled_invite(), None);
        let cancel = rfc2543_key(None, "CANCEL", "t", "c");
        assert_eq!(
            cancel.cancelled_invite(),
            Some(rfc2543_key(None, "INVITE", "t", "c"))
        );
    }

    #[test]
    fn non_unique_branch_falls_back_to_rfc_2543_matching() {
        let branches = ["", "1", "z9hG4b", "z9hG4bK", "éééé"].map(Some);
        for branch in branches.into_iter().chain([None]) {
            let key = |method, to_tag, call_id| rfc2543_key(branch, method, to_tag, call_id);
            let invite = key("INVITE", "", "call");
            let is_rfc2543 = matches!(invite, TransactionKey::Rfc2543 { .. });
            assert!(is_rfc2543, "{branch:?}");
            assert_ne!(invite, key("INVITE", "", "another call"), "{branch:?}");
            // The ACK carries the response's To tag, which the INVITE did not have.
            assert_eq!(invite, key("ACK", "ours", "call"), "{branch:?}");
            assert_ne!(key("BYE", "t", "call"), key("BYE", "u", "call"));
        }
    }

    #[test]
    fn a_response_is_matched_by_branch_and_cseq_method() {
        let key = |method| ClientKey::new("z9hG4bKx", method);
        assert_eq!(key("BYE"), key("BYE"));
        assert_ne!(key("INVITE"), key("CANCEL"));
    }
}
