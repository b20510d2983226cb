//! What a dial plan specifies about the peers that take part in transfers and redirects.

use std::collections::BTreeSet;

/// Whether callring executes the REFERs and redirects of a peer or a route, or forwards them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transfers {
    /// Execute those that would reach one of the registrar's phones from a party with other rights,
    /// or the other way round (SIP.md S13).
    #[default]
    Auto,
    /// Execute all of them.
    Execute,
    /// Forward them, unless the route or the sender's peer has `Execute`.
    Pass,
}

/// The settings and the properties of the peers that decide whether callring executes a transfer.
/// Each set has the names of peers.
#[derive(Clone, Debug, Default)]
pub struct TransferRules {
    /// Whether phones register with callring itself.
    pub(crate) has_phones: bool,
    /// The peers with [`Transfers::Execute`].
    pub(crate) executing: BTreeSet<String>,
    /// The peers with [`Transfers::Pass`].
    pub(crate) passing: BTreeSet<String>,
    /// The peers that cannot be trunks: a route passes REGISTER to them, leaves authentication to
    /// them, or redials their lost calls.
    pub(crate) own_servers: BTreeSet<String>,
    /// The peers over whose addresses a route balances its calls, unless callring registers there.
    pub(crate) balanced: BTreeSet<String>,
}

impl TransferRules {
    /// Returns whether the servers of two peers, which may be the same peer, belong to a farm.
    pub(crate) fn is_farm(&self, one: &str, other: &str) -> bool {
        let are_own_servers = self.own_servers.contains(one) && self.own_servers.contains(other);
        are_own_servers || (one == other && self.balanced.contains(one))
    }
}
