//! The request by which a recovering node asks a member for its [`ActivityReport`].
//!
//! A node that restarts with records in its store must find out whether their calls went on without
//! it. The report gives the times at which nodes were last seen to serve. It is requested over the
//! [`Fabric`], which holds the QUIC links to other nodes.

use bytes::Bytes;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::recovery::ActivityReport;

use super::fabric::Fabric;
use super::rpc::FabricError;
use crate::store::Reporter;

/// The request, and the start of its response. A release from before these reports passes the
/// request to its admin service. That responds with an error in JSON, which lacks this prefix.
pub(super) const REQUEST: &[u8] = b"\0store report\n";

impl Fabric {
    pub(crate) fn set_store_reporter(&self, store_reporter: Reporter) {
        self.store_reporter.get_or_init(|| store_reporter);
    }

    /// Builds the response to a request. It has no report until this node's recovery has installed
    /// the reporter.
    pub(super) fn on_store_report_request(&self) -> Bytes {
        let report = self.store_reporter.get().map(|report| report());
        let response = postcard::to_extend(&report, REQUEST.to_vec());
        response.unwrap_or_default().into()
    }

    /// Requests a member's report. Returns `None` if it runs a release without reports.
    ///
    /// The caller retries after any error.
    pub(crate) async fn request_store_report(
        &self,
        node: NodeId,
    ) -> Result<Option<ActivityReport>, FabricError> {
        let response = match self.request(node, REQUEST).await {
            // A release that supports reports serves this request without an admin service. A
            // member that has no handler for it therefore runs an older release.
            Err(FabricError::NoService) => return Ok(None),
            response => response?,
        };
        let Some(report) = response.strip_prefix(REQUEST) else {
            return Ok(None);
        };

        let report: Option<ActivityReport> = postcard::from_bytes(report).ok().flatten();
        // The member supports reports, but has sent none, usually because it is still starting.
        // Here, `NoService` only makes the caller retry.
        report.map(Some).ok_or(FabricError::NoService)
    }
}
