//! The names that methods of [`Node`] had in earlier releases.

use bytes::Bytes;
use callring_proto::app::{Apps, OriginateError, Users};
use callring_proto::base::ids::{CallId, MemberId, NodeId};
use callring_proto::io::{ControlRequest, ControlResponse};

use crate::node::{Node, SipCertificate, SipLimits, StartError};
use crate::pki::Identity;
use crate::runtime::{DuplicateNodeName, FabricError};

impl Node {
    #[doc(hidden)]
    #[deprecated(note = "use `member_id`")]
    #[must_use]
    pub fn me(&self) -> MemberId {
        self.member_id()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `query_shards`")]
    pub async fn ask(&self, request: ControlRequest) -> Vec<ControlResponse> {
        self.query_shards(request).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `query_member`")]
    pub async fn ask_member(&self, node: NodeId, request: Bytes) -> Result<Bytes, FabricError> {
        self.query_member(node, request).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `request_stop`")]
    pub fn ask_to_stop(&self) {
        self.request_stop();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `stop_requested`")]
    pub async fn stop_asked(&self) {
        self.stop_requested().await;
    }

    #[doc(hidden)]
    #[deprecated(note = "use `duplicate_names`")]
    #[must_use]
    pub fn twins(&self) -> Vec<DuplicateNodeName> {
        self.duplicate_names()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `originate`")]
    pub async fn begin(&self, order: impl Into<Bytes>) -> Result<CallId, OriginateError> {
        self.originate(order).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `originate_once`")]
    pub async fn begin_once(
        &self,
        app: &str,
        id: &str,
        order: impl Into<Bytes>,
    ) -> Result<(CallId, bool), OriginateError> {
        self.originate_once(app, id, order).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reload_certificates`")]
    pub fn renew_certificates(&self, all: &[SipCertificate]) -> Result<(), StartError> {
        self.reload_certificates(all)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reload_users`")]
    pub async fn renew_users(&self, users: Users) {
        self.reload_users(users).await;
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reload_identity`")]
    pub async fn renew_identity(&self, identity: Identity) -> Result<(), StartError> {
        self.reload_identity(identity).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reload_limits`")]
    pub fn renew_limits(&self, limits: SipLimits) {
        self.reload_limits(limits);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reload_apps`")]
    pub async fn renew_apps(&self, apps: Apps, config_hash: u64) {
        self.reload_apps(apps, config_hash).await;
    }
}
