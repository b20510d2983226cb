//! The keys of a report map that do not name a peer.
//!
//! Cluster members exchange a map of reports about the configured peers, by the peer's name. That
//! map also carries cluster-wide state about *servers*, the individual addresses of peers, under
//! keys that begin with a tab. No peer has such a name, so a member of an older release ignores
//! those keys. The key determines which field of the report is used, and how two reports are
//! merged: see [`ReportKind`].

use std::net::SocketAddr;

/// The key of the report whose `down` lists the addresses within a Retry-After period.
pub const OVERLOAD_REPORT: &str = "\toverloaded";
/// The key of the addresses that have just missed a ping.
pub const MISSED_REPORT: &str = "\tmissed";
/// The key of the peers whose call limits delay a *redial*, the replacement of a leg whose server
/// was lost. Each peer is represented by one of its addresses.
pub const REDIALS_REPORT: &str = "\tredials";
/// The key of the addresses that stopped responding less than `STALL_MAX` ago.
#[doc(hidden)]
pub const STALLED_REPORT: &str = "\tstalled";
/// The key of the unresponsive addresses whose calls are being redialled to other servers.
#[doc(hidden)]
pub const REPLACED_REPORT: &str = "\treplaced";
/// The key of the addresses whose port has just been found closed.
#[doc(hidden)]
pub const CLOSED_REPORT: &str = "\tclosed";
/// The key of the addresses at which an INVITE has recently had no response.
pub const TIMED_OUT_REPORT: &str = "\ttimeouts";

/// The keys of the kind [`ReportKind::AddressSet`].
const ADDRESS_SETS: &[&str] = &[
    OVERLOAD_REPORT,
    MISSED_REPORT,
    REDIALS_REPORT,
    STALLED_REPORT,
    REPLACED_REPORT,
    CLOSED_REPORT,
    TIMED_OUT_REPORT,
];
/// The prefix of the keys of the kind [`ReportKind::Drain`]. The server's address follows it.
const DRAIN_PREFIX: &str = "\tdrain ";

/// What the report under a key contains.
#[derive(Clone, Copy)]
pub(super) enum ReportKind {
    /// The load and health of a peer, or a counter, which uses only `calls`.
    PeerOrCounter,
    /// A set of server addresses, in `down`.
    AddressSet,
    /// A server's drain setting, encoded in `calls`.
    Drain,
}

impl ReportKind {
    pub(super) fn of(key: &str) -> Self {
        if key.starts_with(DRAIN_PREFIX) {
            Self::Drain
        } else if ADDRESS_SETS.contains(&key) {
            Self::AddressSet
        } else {
            Self::PeerOrCounter
        }
    }
}

/// Returns the key of the report whose `calls` counts the incoming and outgoing legs with a server.
#[must_use]
pub fn calls_report(server: SocketAddr) -> String {
    format!("\tcalls {server}")
}

/// Returns the key of the report whose `calls` counts the incoming legs from a server.
#[doc(hidden)]
#[must_use]
pub fn placed_report(server: SocketAddr) -> String {
    format!("\tplaced {server}")
}

/// Returns the key of a server's drain setting.
pub(super) fn drain_key(server: SocketAddr) -> String {
    format!("{DRAIN_PREFIX}{server}")
}

/// Returns the server of a [`drain_key`], or `None` for another key.
pub(super) fn server_of_drain_key(key: &str) -> Option<SocketAddr> {
    key.strip_prefix(DRAIN_PREFIX)?.parse().ok()
}
