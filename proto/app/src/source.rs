//! Identifies the sender of a request.

use std::net::IpAddr;

/// What is known about the sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source<'b> {
    /// The source IP address, as seen by the node that received the request.
    pub address: IpAddr,
    /// The configured peer, such as a trunk, with a host name that resolves to this address (see
    /// [`PeerRules::names`](super::PeerRules::names)).
    pub peer: Option<&'b str>,
    /// The DNS names in the sender's verified TLS certificate. Empty if it presented none.
    pub names: &'b [String],
    /// The authenticated user, as `name@realm`. See [`Apps::users`](super::Apps::users).
    pub user: Option<&'b str>,
    /// Whether the sender is a web page whose origin the listener does not list. Any site can make
    /// a browser connect, so the address and the certificate identify a peer only with a `user`.
    pub is_web_page: bool,
}

impl From<IpAddr> for Source<'_> {
    /// Creates a source of which only the address is known.
    fn from(address: IpAddr) -> Self {
        Self {
            address,
            peer: None,
            names: &[],
            user: None,
            is_web_page: false,
        }
    }
}
