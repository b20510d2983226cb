//! The INVITE with which a test places a call.

use std::net::SocketAddr;

use bytes::Bytes;

/// The SDP offer of an [`Invite`].
#[derive(Clone, Debug)]
pub(super) enum Offer {
    Generated,
    Given(Bytes),
    Delayed,
}

/// The INVITE of [`Cluster::call`](super::Cluster::call). A SIP URI converts into it.
#[derive(Clone, Debug)]
#[must_use]
pub struct Invite {
    pub(super) uri: String,
    pub(super) from: String,
    pub(super) to: String,
    pub(super) source: SocketAddr,
    pub(super) headers: Vec<(String, String)>,
    pub(super) offer: Offer,
}

impl Invite {
    /// Creates an INVITE with this Request-URI and To URI. It is sent by `sip:caller@example.com`
    /// from 192.0.2.9:5060, and offers PCMU and PCMA.
    pub fn new(uri: &str) -> Self {
        Self {
            uri: uri.to_owned(),
            from: "sip:caller@example.com".to_owned(),
            to: uri.to_owned(),
            source: ([192, 0, 2, 9], 5060).into(),
            headers: Vec::new(),
            offer: Offer::Generated,
        }
    }

    /// Sets the From URI.
    pub fn from(mut self, uri: &str) -> Self {
        uri.clone_into(&mut self.from);
        self
    }

    /// Sets the To URI.
    pub fn to(mut self, uri: &str) -> Self {
        uri.clone_into(&mut self.to);
        self
    }

    /// Sets the caller's IPv4 address and port.
    pub fn source(mut self, address: SocketAddr) -> Self {
        self.source = address;
        self
    }

    /// Adds a header field.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sets the SDP offer.
    pub fn sdp(mut self, offer: impl Into<Bytes>) -> Self {
        self.offer = Offer::Given(offer.into());
        self
    }

    /// Leaves the offer to the 2xx. The ACK then has the answer.
    pub fn without_sdp(mut self) -> Self {
        self.offer = Offer::Delayed;
        self
    }
}

impl From<&str> for Invite {
    fn from(uri: &str) -> Self {
        Self::new(uri)
    }
}
