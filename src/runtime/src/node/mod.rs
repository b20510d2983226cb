//! The embedding API: [`NodeConfig`] describes a node, and [`Node`] is the handle to a running one.
//!
//! Configuration files, the environment and the command line are handled by the server program.
//!
//! The *sealer* holds the secrets that the members share. It encrypts a call's *key*, its
//! cluster-wide [`CallId`], into SIP tags and decrypts it again, and computes the keyed hashes by
//! which members agree on the key of a user or call.

pub(crate) mod assemble;
#[cfg(feature = "server")]
pub mod coverage;
mod drain;
#[cfg(feature = "server")]
mod key_user;
mod node_runtime;
pub mod ready;
#[cfg(feature = "server")]
pub mod replies;
mod shard_requests;
mod shutdown;
mod store_host;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{Apps, BoxError, OriginateError, SignalError, Users};
use callring_proto::base::ids::{CallId, MemberId, NodeId};
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::cluster::view::View;
use callring_proto::io::{ControlRequest, ControlResponse, TraceRules};
use callring_proto::queues;
pub use callring_proto::shard::Scope;
use callring_proto::shard::{Shard, originate_once, unregister};
use tokio::sync::{mpsc, watch};

pub use self::drain::DrainTimeout;
pub(crate) use self::node_runtime::NodeRuntime;
#[doc(hidden)] // for the replay of captures
pub use self::shutdown::LEAVE_FLUSH;
use self::shutdown::shut_down;
pub use crate::config::{
    ClusterConfig, MembershipPreset, NodeConfig, Placement, SipCertificate, SipLimits, SipListener,
    StartError, Transport,
};
use crate::connections::{ConnectionInfo, StreamStats};
use crate::membership::DuplicateNodeName;
pub use crate::membership::NONCE_EPOCH;
use crate::pki::Identity;
pub use crate::pki::Pki;
use crate::quic::FabricError;
pub use crate::quic::{AdminService, RevocationReport, RevokeError};
use crate::shard::Recording;
use crate::stats::{FabricStats, NodeStats};
use crate::trace_events::{TraceEvent, Tracing};

/// The reason why a node has failed permanently or has stopped. Other members take over its calls.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NodeFailed(String);

/// A handle to a running node. Clones refer to the same node, which runs until [`Node::stop`] or
/// [`Node::shutdown`] is called or the last clone is dropped.
#[derive(Clone)]
pub struct Node {
    #[doc(hidden)]
    pub runtime: Arc<NodeRuntime>,
}

impl Node {
    /// Starts a node. On return, its sockets are bound, a seed has responded or timed out, and its
    /// store has been read. [`Node::ready`] waits until it serves.
    ///
    /// Tasks and SIP connections run on the caller's tokio runtime, which must have IO and time
    /// enabled. The shards and the links to other members have threads of their own.
    ///
    /// # Errors
    /// [`StartError`]. Nothing is left running.
    pub async fn start(config: NodeConfig) -> Result<Self, StartError> {
        Self::start_with_version(config, env!("BUILD_VERSION")).await
    }

    /// Starts a node that reports `version` to the other members. The server program passes its
    /// own, because this crate is not rebuilt when only the program changes.
    #[doc(hidden)]
    pub async fn start_with_version(config: NodeConfig, version: &str) -> Result<Self, StartError> {
        let runtime = Arc::new(NodeRuntime::start(config, version, Shard::new).await?);
        Ok(Self { runtime })
    }

    /// Waits until the node is ready for new calls, as the readiness probe `/readyz` defines that:
    /// it has started, is not draining, is not cut off from most members, and all its shards
    /// respond. A node whose [`MinorityPolicy`](callring_proto::app::MinorityPolicy) is `Wait` is
    /// cut off until it has met another member. The wait has no timeout.
    ///
    /// # Errors
    /// [`NodeFailed`] if the node fails or stops first.
    pub async fn ready(&self) -> Result<(), NodeFailed> {
        ready::wait(self).await
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.runtime.name
    }

    /// The ID of the node's current incarnation.
    #[must_use]
    pub fn member_id(&self) -> MemberId {
        self.view().me
    }

    /// The node's current membership view.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.runtime.view()
    }

    /// Subscribes to changes of the membership view.
    #[must_use]
    pub fn watch_view(&self) -> watch::Receiver<Arc<View>> {
        self.runtime.views.clone()
    }

    /// The bound and the advertised address of each SIP listener.
    #[must_use]
    pub fn sip_addrs(&self) -> &[(SocketAddr, Arc<str>)] {
        &self.runtime.sip
    }

    /// The advertised address for links from other members, or `None` for a standalone node.
    #[must_use]
    pub fn cluster_addr(&self) -> Option<SocketAddr> {
        Some(self.runtime.fabric.as_ref()?.address())
    }

    /// The bound address for links from other members, or `None` for a standalone node.
    #[must_use]
    pub fn cluster_bound(&self) -> Option<SocketAddr> {
        self.runtime.fabric.as_ref()?.bound()
    }

    /// The bound address of each SIP listener as `TRANSPORT://ADDRESS`, in the configured order.
    #[must_use]
    pub fn sip_urls(&self) -> &[String] {
        &self.runtime.urls
    }

    /// Sends a control request to this node's shards and collects the responses.
    ///
    /// A request about one call goes to that call's shard, an originate request to one shard, and
    /// any other to all shards. A shard is omitted if it does not respond in time: 1.5 seconds for
    /// a simple query, five for a listing of calls or users, and six for a signal or an originate
    /// request.
    #[doc(hidden)]
    pub async fn query_shards(&self, request: ControlRequest) -> Vec<ControlResponse> {
        self.runtime.query_shards(request).await
    }

    /// Delivers a signal to a call, on whichever member owns it. `{"hangup":{}}` ends the call; any
    /// other body reaches its application as [`callring_proto::app::Event::Signal`]. On success,
    /// the resulting state is replicated as the policy requires.
    ///
    /// # Errors
    /// [`SignalError`] if the signal was not accepted. [`SignalError::Unresponsive`] is returned if
    /// the shard does not respond in time.
    pub async fn signal(&self, key: CallId, body: impl Into<Bytes>) -> Result<(), SignalError> {
        let body = body.into();
        let responses = self
            .query_shards(ControlRequest::Signal { key, body })
            .await;
        signal_result(responses)
    }

    /// Sends a request to the host of the queues, on whichever member that runs.
    #[doc(hidden)]
    pub async fn queues(&self, request: queues::Request) -> queues::Response {
        match self
            .query_shards(ControlRequest::Queues(request))
            .await
            .pop()
        {
            Some(ControlResponse::Queues(response)) => response,
            _ => Err(queues::QueueError::Unavailable),
        }
    }

    /// Removes all bindings of `user` (such as `alice@example.com`), or only the one with the
    /// contact `uri`. The endpoint may register again.
    ///
    /// # Errors
    /// [`SignalError::NoCall`] if there is no such binding, or another [`SignalError`] if the
    /// removal failed.
    pub async fn unregister(&self, user: &str, uri: Option<&str>) -> Result<(), SignalError> {
        let request = unregister(&self.runtime.sealer.borrow(), user, uri);
        signal_result(self.query_shards(request).await)
    }

    /// Registers with `peer` at once. `peer` is the name of a trunk. Returns false if this node is
    /// not responsible for that registration.
    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub async fn register_now(&self, peer: &str) -> bool {
        let request = callring_proto::shard::register_now(&self.runtime.sealer.borrow(), peer);
        signal_result(self.query_shards(request).await).is_ok()
    }

    /// Returns a hash that all members compute alike, and that reveals nothing without their key.
    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub fn keyed_hash(&self, bytes: &[u8]) -> u64 {
        // `position` is the keyed hash that also places calls on the consistent hash ring.
        self.runtime.sealer.borrow().position(bytes)
    }

    /// Returns the key of a dialog's call, given its Call-ID and local tag. Returns `None` if this
    /// cluster did not generate the tag. The call may have ended.
    #[must_use]
    pub fn call_of(&self, call_id: &str, local_tag: &str) -> Option<CallId> {
        let sealer = self.runtime.sealer.borrow();
        Some(sealer.open_tag(call_id.as_bytes(), local_tag)?.call)
    }

    /// Sends a request to another member's admin service.
    ///
    /// # Errors
    /// [`FabricError`] if there is no link to the member, or no response within two seconds.
    pub async fn query_member(&self, node: NodeId, request: Bytes) -> Result<Bytes, FabricError> {
        let fabric = self
            .runtime
            .fabric
            .as_ref()
            .ok_or(FabricError::Standalone)?;
        fabric.request(node, &request).await
    }

    /// Installs the handler for other members' [`Node::query_member`] requests. Until then, they
    /// get [`FabricError::NoService`].
    pub fn set_admin_service(&self, service: AdminService) {
        if let Some(fabric) = &self.runtime.fabric {
            fabric.set_admin_service(service);
        }
    }

    /// Starts or cancels draining, and advertises that to the other members. A draining node hands
    /// its calls over and accepts no new ones. Returns once the shards have been updated.
    pub async fn set_draining(&self, draining: bool) {
        self.runtime.set_draining(draining).await;
    }

    /// Calls [`Node::set_draining`] and waits until the node owns no calls. If no other member can
    /// take them, it waits for them to end.
    ///
    /// # Errors
    /// [`DrainTimeout`] if calls remain after `timeout`, or a shard does not respond. The node
    /// keeps draining.
    ///
    /// There is one exception. If no other member is live, and the node has no store or
    /// [`Node::hang_up_at_stop`] was called, it hangs up the remaining calls and returns `Ok`.
    pub async fn drain(&self, timeout: Duration) -> Result<(), DrainTimeout> {
        self.runtime.drain(timeout).await
    }

    /// Asks the program that runs the node to stop it, as a termination signal would.
    pub fn request_stop(&self) {
        self.runtime.stop_requested.send_replace(true);
    }

    /// Waits until [`Node::request_stop`] has been called.
    pub async fn stop_requested(&self) {
        let mut requested = self.runtime.stop_requested.subscribe();
        // The sender lives as long as the node.
        let _ = requested.wait_for(|is_requested| *is_requested).await;
    }

    /// Makes [`Node::stop`] hang up the calls that no member can take over, even with a store.
    pub fn hang_up_at_stop(&self) {
        self.runtime
            .is_hang_up_requested
            .store(true, Ordering::Relaxed);
    }

    /// Stops counting a member that is down towards the majority, at this node. Returns false if
    /// the member is unknown or alive. Call it only if the member's machine is known to be off.
    pub async fn forget_member(&self, name: &str) -> bool {
        self.runtime.forget_member(NodeId::of(name)).await
    }

    /// The state of the store, if the node has one.
    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub fn store_health(&self) -> Option<&crate::store::Health> {
        self.runtime.store.as_deref()
    }

    /// Drains for up to the configured `stop_timeout`, then calls [`Node::shutdown`].
    ///
    /// If no member can take the calls over:
    /// - After [`Node::hang_up_at_stop`], the node hangs them up without waiting for them to end.
    /// - Otherwise, a node with a store writes them there and stops at once.
    /// - A node without a store waits for them to end. After the timeout, it hangs them up if no
    ///   other member is live. Within the same timeout, it waits for the tasks of ended calls.
    ///
    /// # Errors
    /// [`DrainTimeout`] if calls remained. The node has still stopped, and other members take over
    /// the calls that have replicas.
    pub async fn stop(&self) -> Result<(), DrainTimeout> {
        self.stop_after(std::future::ready(())).await
    }

    /// Whether another live member may take this node's calls.
    #[doc(hidden)]
    #[must_use]
    pub fn has_successor(&self) -> bool {
        self.runtime.has_successor()
    }

    /// Like [`Node::stop`], but runs `last_work` between the drain and the shutdown.
    #[doc(hidden)]
    pub async fn stop_after(
        &self,
        last_work: impl Future<Output = ()>,
    ) -> Result<(), DrainTimeout> {
        let deadline = tokio::time::Instant::now() + self.runtime.stop_timeout;
        let drained = self.runtime.drain_to_stop().await;
        if self.runtime.store.is_none() {
            self.runtime.wait_for_final_tasks(deadline).await;
        }
        last_work.await;
        self.runtime.wait_for_cdrs().await;

        self.shutdown().await;
        drained
    }

    /// Statistics on the links to other members, with their handshakes and messages.
    #[must_use]
    pub fn fabric_stats(&self) -> FabricStats {
        let fabric = self.runtime.fabric.as_ref();
        fabric.map_or_else(FabricStats::default, |fabric| fabric.stats())
    }

    /// The recent packet loss of each link.
    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub fn link_losses(&self) -> Vec<crate::quic::LinkLoss> {
        let fabric = self.runtime.fabric.as_ref();
        fabric.map_or_else(Vec::new, |fabric| fabric.link_losses())
    }

    /// Whether this node serves no SIP, because it is cut off from most members. A health check
    /// should then fail.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        let context = self.runtime.connection_context.get();
        context.is_some_and(|context| context.readiness.is_cut_off())
    }

    /// Statistics on the shards' datagrams and queues.
    #[must_use]
    pub fn node_stats(&self) -> NodeStats {
        self.runtime.counters.snapshot()
    }

    /// Returns the node's task functions, which hold its service errors and HTTP settings.
    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub fn tasks(&self) -> &crate::tasks::Tasks {
        &self.runtime.tasks
    }

    /// Statistics on SIP connections.
    #[must_use]
    pub fn stream_stats(&self) -> StreamStats {
        StreamStats {
            certificates: self.runtime.certificates.expiries(),
            ..self.runtime.connection_counters.snapshot()
        }
    }

    /// The established SIP connections, both inbound and outbound.
    #[must_use]
    pub fn connections(&self) -> Vec<ConnectionInfo> {
        let context = self.runtime.connection_context.get();
        context.map(|context| context.list()).unwrap_or_default()
    }

    /// Node names that two running nodes currently share, typically after a machine was cloned.
    /// Each of the two keeps displacing the other.
    #[must_use]
    pub fn duplicate_names(&self) -> Vec<DuplicateNodeName> {
        self.runtime
            .duplicates
            .recent_duplicates(self.runtime.clock.now())
    }

    /// Originates a call. `order` describes the call, and the application interprets it in
    /// [`App::begin`](callring_proto::app::App::begin). On return, the call's state is replicated
    /// as the policy requires and the INVITE is being sent. The application receives the outcome.
    ///
    /// # Errors
    /// [`OriginateError`] if no call was created, or if it is unknown whether one was.
    pub async fn originate(&self, order: impl Into<Bytes>) -> Result<CallId, OriginateError> {
        let order = order.into();
        let responses = self.query_shards(ControlRequest::Originate { order }).await;
        match responses.into_iter().next() {
            Some(ControlResponse::Originated(result)) => result,
            _ => Err(OriginateError::Unresponsive),
        }
    }

    /// Idempotently creates the call that application `app` has for `id`, without a SIP dialog yet
    /// (see [`App::check_originate`](callring_proto::app::App::check_originate)). Returns its key,
    /// and true if it is new.
    ///
    /// Repeating the request at any member, concurrently or up to an hour after the call has ended,
    /// returns the same call. On success, its state is replicated as the policy requires.
    ///
    /// # Errors
    /// [`OriginateError::Rejected`] if the application rejects `order`. After any other error the
    /// call may or may not exist, so retry with the same `id`.
    pub async fn originate_once(
        &self,
        app: &str,
        id: &str,
        order: impl Into<Bytes>,
    ) -> Result<(CallId, bool), OriginateError> {
        let request = originate_once(&self.runtime.sealer.borrow(), app, id, order.into());
        match self.query_shards(request).await.into_iter().next() {
            Some(ControlResponse::OriginatedOnce(result)) => result,
            _ => Err(OriginateError::Unresponsive),
        }
    }

    /// Returns whether the application would accept `order` in [`Node::originate_once`].
    #[doc(hidden)]
    pub fn check_originate(&self, app: &str, order: &[u8]) -> Result<(), BoxError> {
        let apps = self.runtime.apps.borrow();
        let app = apps.named(app).ok_or("no such application")?;
        app.check_originate(order)
    }

    /// Replaces the certificates used for new SIP connections, both inbound and outbound.
    /// Established connections are unaffected.
    ///
    /// # Errors
    /// [`StartError::Certificate`] if a certificate is unusable or has expired. The previous ones
    /// then stay in use.
    pub fn reload_certificates(&self, all: &[SipCertificate]) -> Result<(), StartError> {
        self.runtime.certificates.reload(all)
    }

    /// Replaces the digest credentials first set with [`Apps::users`]. Established calls continue.
    pub async fn reload_users(&self, users: Users) {
        self.runtime.reload_users(users).await;
    }

    /// Replaces `when` of the replication policy, whose default depends on the application.
    #[doc(hidden)]
    pub async fn reload_replicate_from(&self, when: ReplicateFrom) {
        self.runtime.reload_replicate_from(when).await;
    }

    /// Replaces the member's certificate, trusted CAs and the keys that encrypt call keys into
    /// tags. The private key and the cluster must be the same as before. Links whose remote
    /// certificate is not trusted any more are re-established one at a time.
    ///
    /// # Errors
    /// [`StartError::Pki`] or [`StartError::Keys`]. Nothing is changed.
    pub async fn reload_identity(&self, identity: Identity) -> Result<(), StartError> {
        self.runtime.reload_identity(identity).await
    }

    /// Replaces the rules and the channel of [`NodeConfig::tracing`]. Returns when every shard has
    /// been updated.
    pub async fn trace(&self, rules: TraceRules, events: mpsc::Sender<TraceEvent>) {
        self.runtime.trace(Tracing { rules, events }).await;
    }

    /// Starts capturing the shards' inputs from outside the cluster and their output to endpoints.
    /// The capture ends when the result is dropped or another capture starts.
    #[doc(hidden)]
    pub async fn record(&self) -> Recording {
        self.runtime.record().await
    }

    /// Replaces the connection limits, except for `move_rate`.
    pub fn reload_limits(&self, limits: SipLimits) {
        if let Some(context) = self.runtime.connection_context.get() {
            context.set_limits(limits);
        }
    }

    /// Replaces the applications with their routes, peers and quotas, and advertises `config_hash`
    /// to the other members. Returns when every shard has been updated.
    ///
    /// Existing calls keep their application, so `apps` must include every previous application
    /// name. The periodic tasks must be the same as at startup. A node that has users already keeps
    /// them, unless `apps` has none; [`Node::reload_users`] replaces them.
    pub async fn reload_apps(&self, apps: Apps, config_hash: u64) {
        self.runtime.reload_apps(apps, config_hash).await;
    }

    /// The names of nodes with revoked certificates. They may have been issued new ones since.
    #[must_use]
    pub fn revoked(&self) -> Vec<String> {
        let fabric = self.runtime.fabric.as_ref();
        fabric.map_or_else(Vec::new, |fabric| fabric.revoked.borrow().names())
    }

    /// Applies a line produced by `callring pki revoke` and sends it to all members. Links that use
    /// a revoked certificate are closed, and new ones are rejected.
    ///
    /// # Errors
    /// [`RevokeError`].
    pub async fn revoke(&self, line: &str) -> Result<RevocationReport, RevokeError> {
        let fabric = self
            .runtime
            .fabric
            .as_ref()
            .ok_or(RevokeError::Standalone)?;
        fabric.revoke(line, &self.view()).await
    }

    /// Waits until a shard fails or the node's certificate is revoked, and returns the reason. The
    /// node is then unusable: end the process, and other members take over its calls.
    pub async fn failed(&self) -> NodeFailed {
        NodeFailed(self.runtime.failed().await)
    }

    /// Leaves the cluster, closes links and sockets and joins the threads, within a few seconds. It
    /// does not drain; use [`Node::stop`] for that. Further calls return immediately.
    pub async fn shutdown(&self) {
        shut_down(&self.runtime).await;
    }
}

/// Extracts a signal's result from the shards' responses. A missing one is `Unresponsive`.
fn signal_result(responses: Vec<ControlResponse>) -> Result<(), SignalError> {
    match responses.into_iter().next() {
        Some(ControlResponse::Signal(result)) => result,
        _ => Err(SignalError::Unresponsive),
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("name", &self.name())
            .field("me", &self.member_id())
            .finish_non_exhaustive()
    }
}
