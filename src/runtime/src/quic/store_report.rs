//! The request by which a recovering node asks a member for its [`ActivityReport`].
//!
//! A node that restarts with records in its store must find out whether their calls went on without
//! it. The report gives the times at which nodes were last seen to serve. It is requested over the
//! [`Fabric`], which holds the QUIC links to other nodes.

use bytes::Bytes;
use callring_proto::base::extension::with_prefix;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::recovery::ActivityReport;

use super::fabric::Fabric;
use super::rpc::FabricError;
use crate::store::Reporter;

/// The request, and the start of its response.
pub(super) const REQUEST: &[u8] = b"\0store report\n";

impl Fabric {
    pub(crate) fn set_store_reporter(&self, store_reporter: Reporter) {
        self.store_reporter.get_or_init(|| store_reporter);
    }

    /// Builds the response to a request. It has no report until this node's recovery has installed
    /// the reporter.
    pub(super) fn on_store_report_request(&self) -> Bytes {
        let report = self.store_reporter.get().map(|report| report());
        with_prefix(REQUEST, &report).into()
    }

    /// Requests a member's report. The caller retries after any error.
    pub(crate) async fn request_store_report(
        &self,
        node: NodeId,
    ) -> Result<ActivityReport, FabricError> {
        let response = self.request(node, REQUEST).await?;
        let report = response
            .strip_prefix(REQUEST)
            .and_then(|report| postcard::from_bytes::<Option<ActivityReport>>(report).ok());
        // A member that is still starting has no report yet.
        report.flatten().ok_or(FabricError::NoService)
    }
}
