//! The fabric: one QUIC endpoint per node, one link per pair of members.
//!
//! | file | what lives there |
//! |---|---|
//! | `tls` | certificates, verification, transport settings |
//! | `hello` | the first stream of a connection |
//! | `table` | who is linked, wanted, known; pure bookkeeping |
//! | `fabric` | the endpoint, and what control may ask for |
//! | `accept`, `dial` | the two sides of a handshake |
//! | `places` | who may begin a handshake when many want to |
//! | `link` | one link's queues and tasks |
//! | `service` | requests between members |
//! | `store_report` | the request of a node that recovers from its store |
//! | `revoke` | certificates that count no more |
//! | `renew` | other certificates while it runs |
//! | `probe` | knocking without a link to come of it |
//! | `knock` | whether anybody listens where a member was |
//! | `window` | how much may be under way on a link |
//!
//! May use the shards' ports and the wire's headers. Knows nothing of calls, SIP, or who ought to
//! be a member: control says whom to be linked with.

mod accept;
mod dial;
mod fabric;
mod hello;
mod knock;
mod link;
mod places;
#[cfg(feature = "server")]
mod probe;
mod renew;
mod revoke;
mod service;
mod store_report;
mod table;
#[cfg(test)]
mod tests;
mod tls;
mod window;

pub(crate) use fabric::{Fabric, FabricConfig, FabricEvent, YouAre};
pub(crate) use link::{FarEnd, LinkSender};
#[cfg(feature = "server")]
pub(crate) use probe::{Unreached, probe};
#[cfg(feature = "server")]
pub(crate) use tls::MTU_BYTES;

/// Takes any certificate of this CA.
#[cfg(test)]
pub(crate) fn any_member(
    roots: rustls::RootCertStore,
) -> std::sync::Arc<dyn rustls::client::danger::ServerCertVerifier> {
    tls::any_member(roots)
}
