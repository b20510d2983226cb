//! The addresses that a user agent advertises.

use std::net::SocketAddr;

use callring_base::flow::Transport;

/// The addresses that a user agent writes into Via, Contact and SDP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UaAddresses {
    /// The local SIP address.
    pub local: SocketAddr,
    /// The SIP transport.
    pub transport: Transport,
    /// The RTP port, if the user agent receives audio.
    pub rtp_port: Option<u16>,
}

impl UaAddresses {
    /// The Contact value for `user` at this address.
    pub(super) fn contact(&self, user: &str) -> String {
        let Self {
            local, transport, ..
        } = self;

        match transport.uri_name() {
            "udp" => format!("<sip:{user}@{local}>"),
            other => format!("<sip:{user}@{local};transport={other}>"),
        }
    }
}
