//! What a dial plan specifies about the peers that take part in transfers and redirects.

use std::collections::BTreeSet;

/// The peers and routes whose REFERs and redirects are forwarded, although the default may be to
/// execute them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PassedTransfers {
    /// The names of the peers.
    pub peers: BTreeSet<String>,
    /// The positions of the routes in the table.
    pub routes: BTreeSet<usize>,
}

/// The settings and the properties of the peers that decide whether callring executes a transfer.
/// Each set has the names of peers.
#[derive(Clone, Debug, Default)]
pub struct TransferRules {
    /// Whether phones register with callring itself.
    pub(crate) has_phones: bool,
    /// The peers whose REFERs and redirects are always executed.
    pub(crate) executing: BTreeSet<String>,
    pub(crate) passed: PassedTransfers,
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
