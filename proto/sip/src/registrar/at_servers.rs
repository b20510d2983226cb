//! Which servers of a PBX have the registrations of one user's endpoints (NAMES.md N27).
//!
//! callring can forward an endpoint's REGISTER to a PBX that has several servers. If only one of
//! them gets the endpoint's calls, the others are *spares*. For each endpoint and server, the
//! user's replicated bindings store the granted expiry and the latest rejection, so that any
//! cluster member can determine which servers still have the registration.

use serde::{Deserialize, Serialize};

/// An endpoint's registration at one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AtServer {
    /// The server's SIP URI.
    pub target: String,
    /// The status with which the server rejected the latest REGISTER, if it did.
    pub refusal: Option<u16>,
    /// Whether the server may have lost the registration: it may have restarted since it last
    /// accepted the REGISTER or sent a request to the endpoint's Contact.
    pub is_in_doubt: bool,
    /// Whether the server has been out of service since it last received the endpoint's REGISTER.
    pub is_awaiting: bool,
    /// The milliseconds left of the expiry that the server granted.
    pub left_ms: u32,
}

impl AsRef<str> for AtServer {
    fn as_ref(&self) -> &str {
        &self.target
    }
}

/// An endpoint's registrations at the servers to which its REGISTER can be routed.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EndpointAtServers {
    /// The endpoint's ID; see [`super::proxied::endpoint_id`].
    pub id: String,
    /// Whether the endpoint's calls go to one server, so that the others are spares.
    pub has_spares: bool,
    /// The servers, most preferred first.
    pub servers: Vec<AtServer>,
    /// The milliseconds left of the expiry that was granted to the endpoint.
    pub refresh_ms: u32,
}

impl EndpointAtServers {
    /// Returns whether `server` has a registration that lasts until the endpoint's next refresh.
    #[must_use]
    pub fn is_known_at(&self, server: &AtServer) -> bool {
        !server.is_in_doubt && server.left_ms >= self.refresh_ms.max(1)
    }
}

/// The registrations of a user's endpoints, one for each binding at most.
///
/// A merge of two replicas keeps the whole value with the higher `version`, which is the first
/// field in the derived ordering. Entries that only the discarded value had return with the
/// endpoints' next refreshes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AtServers {
    /// The number of changes.
    pub version: u64,
    /// The endpoints whose routes have several servers.
    pub endpoints: Vec<EndpointAtServers>,
}

impl AtServers {
    /// Subtracts the time that has passed since the value was serialised from all expiries.
    pub(crate) fn age_by(&mut self, ms: u32) {
        for endpoint in &mut self.endpoints {
            endpoint.refresh_ms = endpoint.refresh_ms.saturating_sub(ms);
            for server in &mut endpoint.servers {
                server.left_ms = server.left_ms.saturating_sub(ms);
            }
        }
    }
}
