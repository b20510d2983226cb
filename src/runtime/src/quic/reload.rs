//! Reloads the certificates of the [`Fabric`], which holds this node's QUIC links to other nodes.
//! Existing links stay up while their certificates remain trusted.
//!
//! New connections use the new configuration at once. Links that the new CAs do not trust are then
//! closed one at a time, and reconnect with new certificates. Closing all at once would cut the
//! node off from the cluster.

use std::sync::Arc;
use std::time::Duration;

use super::fabric::Fabric;
use super::link::{self, CloseCode};
use super::tls::FabricTls;
use crate::config::StartError;
use crate::pki::Pki;
use crate::util::{HandleExt as _, locked};

/// The delay between closing two links, so that each reconnects before the next is closed.
const CLOSE_INTERVAL: Duration = Duration::from_millis(500);

/// Caps the number of intervals that a node waits before it closes its first link. In a large
/// cluster, several nodes then close links at the same time, but each member loses only a few links
/// at once.
const WAIT_INTERVALS_MAX: u32 = 120;

impl Fabric {
    /// See [`crate::node::Node::reload_identity`].
    pub(crate) fn reload(self: &Arc<Self>, pki: &Pki) -> Result<(), StartError> {
        if pki.cluster_id != self.pki.cluster_id || pki.key_pem != self.pki.key_pem {
            let reason =
                "the cluster ID or the node's private key has changed, which requires a restart";
            return Err(StartError::Pki(reason.to_owned()));
        }

        let tls = FabricTls::new(pki, &self.name)?;
        self.endpoint.set_server_config(Some(tls.server.clone()));
        *locked(&self.tls) = tls;

        // A former CA's revocations apply only to certificates that it issued.
        self.revoked
            .send_if_modified(|revoked| revoked.remove_unsigned(&pki.ca_pem));
        self.background
            .spawn_boxed(self.clone().close_untrusted_links());
        Ok(())
    }

    async fn close_untrusted_links(self: Arc<Self>) {
        // All members reload at the same time, so they close their links one node after the other,
        // in the order of their IDs. This node waits one interval per link for each node with a
        // lower ID.
        let wait_intervals = {
            let links = &self.table().links;
            links.keys().filter(|node| **node < self.node).count() * links.len()
        };
        let wait_intervals = u32::try_from(wait_intervals).unwrap_or(u32::MAX);
        tokio::time::sleep(CLOSE_INTERVAL * wait_intervals.min(WAIT_INTERVALS_MAX)).await;

        loop {
            // This also lets the response that confirms the reload go out first.
            tokio::time::sleep(CLOSE_INTERVAL).await;
            let table = self.table();
            let open: Vec<_> = table
                .links
                .values()
                .map(|entry| entry.connection.clone())
                .filter(|connection| connection.close_reason().is_none())
                .collect();
            drop(table);

            let tls = locked(&self.tls).clone();
            match open.iter().find(|connection| !tls.trusts(connection)) {
                Some(connection) => link::close(connection, CloseCode::Replaced, "CA changed"),
                None => return,
            }
        }
    }
}
