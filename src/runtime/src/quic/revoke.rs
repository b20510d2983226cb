//! Distributes certificate revocations between members.
//!
//! A revocation is one line of text that names a node. The [`Fabric`], which holds this node's QUIC
//! links to other nodes, sends all known revocations over each link when it comes up and after
//! every change. They carry the CA's signature, so any node may forward them. A revoked node's link
//! is closed with the revocation line as the reason, which makes an honest node stop.
//!
//! Revocations are sent as RPC requests (see [`rpc`]). A release that does not support them
//! responds with an error.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::{MemberState, View};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::fabric::Fabric;
use super::link::{self, CloseCode, LinkEnd};
use super::{rpc, tls};
use crate::pki::{AddOutcome, Revocations};
use crate::util::locked;

/// The prefix of a revocation request. The lines follow it.
pub(super) const REQUEST: &[u8] = b"\0revoked\n";
/// The responses: whether the member saved the revocations to disk.
const SAVED: &[u8] = b"kept";
const NOT_SAVED: &[u8] = b"not kept";
/// The delay before resending to a member that did not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The names of the members, grouped by how they handled a revocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationReport {
    /// Members that saved the revocation to disk.
    pub kept: Vec<String>,
    /// Members that enforce the revocation but could not save it.
    pub not_kept: Vec<String>,
    /// Members that did not respond. They receive the revocation over their next link.
    pub unreachable: Vec<String>,
}

/// Why a node rejected a revocation. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RevokeError {
    /// The node is not in a cluster.
    #[error("this node is not in a cluster")]
    Standalone,
    /// The line is malformed or was not signed by this cluster's CA.
    #[error("not a revocation signed by this cluster's CA")]
    Unsigned,
    /// The revocation applies to this node, which could not then report who received it.
    #[error("this is the node being revoked; send the revocation to another member")]
    Own,
}

impl Fabric {
    /// Applies an operator's revocation, sends it to the members of `view` and reports their
    /// responses.
    pub(crate) async fn revoke(
        self: &Arc<Self>,
        line: &str,
        view: &View,
    ) -> Result<RevocationReport, RevokeError> {
        let mut revocation = Revocations::default();
        let outcome = revocation.add(line, &locked(&self.tls).ca_pem);
        if outcome == AddOutcome::Invalid {
            return Err(RevokeError::Unsigned);
        }
        if self.is_revoked_in(&revocation) {
            return Err(RevokeError::Own);
        }

        let line: String = revocation.lines().collect();
        let mut responses = vec![(
            self.name.clone(),
            Ok(self.on_revocation_request(line.as_bytes()).await),
        )];

        let mut requests = JoinSet::new();
        // A member marked down may only be partitioned, so it is reported as unreachable.
        let others = view
            .members()
            .iter()
            .filter(|member| member.state != MemberState::Left);
        for member in others.filter(|member| member.id.node != self.node) {
            let fabric = self.clone();
            let node = member.id.node;
            let name = member.name.clone();
            let request = [REQUEST, line.as_bytes()].concat();
            // The line begins with the name of the revoked node, which gets no request.
            if line.split(' ').next() != Some(&*name) {
                requests.spawn(async move { (name, fabric.request(node, &request).await) });
            }
        }

        responses.extend(requests.join_all().await);
        responses.dyn_sort_by(|(name, _), (other, _)| name.cmp(other));

        let mut report = RevocationReport::default();
        for (name, response) in responses {
            match response.as_deref() {
                Ok(SAVED) => report.kept.push(name.to_string()),
                Ok(NOT_SAVED) => report.not_kept.push(name.to_string()),
                _ => report.unreachable.push(name.to_string()),
            }
        }
        Ok(report)
    }

    /// Waits until this node's own certificate is revoked, and returns an error message.
    pub(crate) async fn wait_until_revoked(&self) -> String {
        // This cannot fail, because the fabric owns the sender.
        let _ = self
            .revoked
            .subscribe()
            .wait_for(|revoked| self.is_revoked_in(revoked))
            .await;
        // Save the revocation first. Otherwise this node would not know of it after a restart, and
        // would serve alone until it met a member.
        self.save_revocations().await;
        "this node's certificate is revoked; create a new one with `callring pki issue`".to_owned()
    }

    fn is_revoked_in(&self, revoked: &Revocations) -> bool {
        CertificateDer::from_pem_slice(&self.pki.cert_pem)
            .is_ok_and(|own| revoked.line_for(&own).is_some())
    }

    /// Handles a revocation request and returns the response.
    pub(super) async fn on_revocation_request(&self, lines: &[u8]) -> Bytes {
        self.add_revocations(lines);
        let is_saved = self.save_revocations().await;
        Bytes::from_static(if is_saved { SAVED } else { NOT_SAVED })
    }

    /// Adds revocation lines, which must be sorted by node name, with one line per node. It stops
    /// at the first line that is forged or out of order, so that a sender cannot cause any number
    /// of signature checks.
    fn add_revocations(&self, lines: &[u8]) {
        let ca_pem = locked(&self.tls).ca_pem.clone();
        let mut previous_node = "";
        for line in str::from_utf8(lines).unwrap_or_default().lines() {
            let node = line.split_whitespace().next().unwrap_or_default();
            if node <= previous_node {
                return;
            }
            previous_node = node;

            let mut outcome = AddOutcome::Invalid;
            self.revoked.send_if_modified(|revoked| {
                outcome = revoked.add(line, &ca_pem);
                outcome == AddOutcome::Added
            });
            match outcome {
                AddOutcome::Added => tracing::warn!(node, "a node's certificates were revoked"),
                AddOutcome::Redundant => {}
                AddOutcome::Invalid => {
                    return tracing::warn!("ignoring a revocation that is not signed by the CA");
                }
            }
        }
    }

    /// Writes the revocations to disk, and returns whether that has succeeded.
    async fn save_revocations(&self) -> bool {
        let _guard = self.save_lock.lock().await;
        let revoked = self.revoked.borrow().clone();
        let saved = self.background.spawn_blocking(move || revoked.save()).await;

        if let Ok(Err(error)) = &saved {
            tracing::warn!(
                %error,
                "cannot save revocations, so after a restart this node must learn them from other \
                 members; copy the file there, or set CALLRING_STATE"
            );
        }
        matches!(saved, Ok(Ok(())))
    }

    /// Closes the connection if its certificate is revoked. Returns true if it is.
    pub(super) fn close_if_revoked(&self, connection: &quinn::Connection) -> bool {
        let revoked = self.revoked.borrow();
        let Some(line) = tls::peer_certificate(connection)
            .and_then(|certificate| revoked.line_for(&certificate))
        else {
            return false;
        };

        link::close(connection, CloseCode::Revoked, line);
        true
    }

    /// If the remote end closed the connection with a revocation line, adds that revocation.
    pub(super) fn learn_revocation_from_close(&self, connection: &quinn::Connection) {
        if let Some(quinn::ConnectionError::ApplicationClosed(close)) = connection.close_reason()
            && close.error_code == quinn::VarInt::from_u32(CloseCode::Revoked as u32)
        {
            self.add_revocations(&close.reason);
        }
    }
}

/// Sends all revocations to the remote end after each change. Returns when that end is itself
/// revoked.
pub(super) async fn watch(fabric: Arc<Fabric>, connection: quinn::Connection) -> LinkEnd {
    let mut revoked = fabric.revoked.subscribe();
    loop {
        let lines = revoked
            .borrow_and_update()
            .lines()
            .collect::<Vec<_>>()
            .join("\n");
        if fabric.close_if_revoked(&connection) {
            return LinkEnd::new(CloseCode::Revoked, "revoked");
        }

        let send = async {
            let request = [REQUEST, lines.as_bytes()].concat();
            while !lines.is_empty() && rpc::request(&connection, &request).await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
            std::future::pending::<()>().await;
        };
        // A remote end cannot delay its own revocation by not responding.
        tokio::select! {
            () = send => {}
            _ = revoked.changed() => {}
        }
    }
}
