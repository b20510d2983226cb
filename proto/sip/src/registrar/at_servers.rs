//! Which servers of a PBX have the registrations of one user's endpoints (NAMES.md N27).

use serde::{Deserialize, Serialize};

/// An endpoint's registration at one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AtServer {
    /// The server's SIP URI.
    pub target: String,
    /// The status with which it has refused the latest REGISTER.
    pub refusal: Option<u16>,
    /// Whether it may have restarted since it last used the Contact.
    pub is_in_doubt: bool,
    /// Whether it has been out of service since it last had a REGISTER of the endpoint.
    pub is_awaiting: bool,
    /// The milliseconds left of the expiry that it has granted.
    pub left_ms: u32,
}

impl AsRef<str> for AtServer {
    fn as_ref(&self) -> &str {
        &self.target
    }
}

/// An endpoint's registrations at the servers of its route.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EndpointAtServers {
    /// The last part of its token.
    pub id: String,
    /// Whether its calls go to one server, so that the others are spares.
    pub has_spares: bool,
    /// The servers, most preferred first.
    pub servers: Vec<AtServer>,
    /// The milliseconds left of the expiry that the endpoint has got.
    pub refresh_ms: u32,
}

impl EndpointAtServers {
    /// Returns whether `server` has a registration that lasts until the endpoint's next refresh.
    #[must_use]
    pub fn is_known_at(&self, server: &AtServer) -> bool {
        !server.is_in_doubt && server.left_ms >= self.refresh_ms.max(1)
    }
}

/// The registrations of a user's endpoints, one for each binding at most. A merge keeps the
/// greater value, and the next refreshes restore what only the other had.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AtServers {
    /// The number of changes.
    pub version: u64,
    /// The endpoints whose routes have several servers.
    pub endpoints: Vec<EndpointAtServers>,
}

impl AtServers {
    pub(super) fn age_by(&mut self, ms: u32) {
        for endpoint in &mut self.endpoints {
            endpoint.refresh_ms = endpoint.refresh_ms.saturating_sub(ms);
            for server in &mut endpoint.servers {
                server.left_ms = server.left_ms.saturating_sub(ms);
            }
        }
    }
}
