//! The node operations that the admin handler uses, as a trait so that tests can supply a fake.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use callring_proto::app::SignalError;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::view::View;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_runtime::node::Node;
use callring_runtime::stats::FabricStats;

/// The admin handler's interface to a node.
#[async_trait]
pub(crate) trait NodeApi: Send + Sync + 'static {
    /// Returns the current membership view.
    fn view(&self) -> Arc<View>;
    /// Sends a control request to this node's shards, and returns their responses.
    async fn query_shards(&self, request: ControlRequest) -> Vec<ControlResponse>;
    /// Removes a user's binding for `uri`, or all of the user's bindings.
    async fn unregister(&self, user: &str, uri: Option<&str>) -> Result<(), SignalError>;
    /// Sends a query to another member's admin handler. The error is meant for the log.
    async fn query_member(&self, node: NodeId, request: Bytes) -> Result<Bytes, String>;
    /// Starts or cancels a drain.
    async fn set_draining(&self, draining: bool);
    /// Requests that the process stop the node.
    fn request_stop(&self);
    /// Returns the counters of the links to the other nodes.
    fn fabric_stats(&self) -> FabricStats;
    /// Returns the real node, for operations that tests do not fake.
    fn node(&self) -> Option<&Node> {
        None
    }
}

#[async_trait]
impl NodeApi for Node {
    fn view(&self) -> Arc<View> {
        Self::view(self)
    }

    async fn query_shards(&self, request: ControlRequest) -> Vec<ControlResponse> {
        Self::query_shards(self, request).await
    }

    async fn unregister(&self, user: &str, uri: Option<&str>) -> Result<(), SignalError> {
        Self::unregister(self, user, uri).await
    }

    async fn query_member(&self, node: NodeId, request: Bytes) -> Result<Bytes, String> {
        Self::query_member(self, node, request)
            .await
            .map_err(|error| error.to_string())
    }

    async fn set_draining(&self, draining: bool) {
        Self::set_draining(self, draining).await;
    }

    fn request_stop(&self) {
        Self::request_stop(self);
    }

    fn fabric_stats(&self) -> FabricStats {
        Self::fabric_stats(self)
    }

    fn node(&self) -> Option<&Node> {
        Some(self)
    }
}
