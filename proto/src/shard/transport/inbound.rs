//! An out-of-dialog request on its way through the ingress.

use bytes::Bytes;

use callring_base::flow::Flow;
use callring_sip::message::Message;

/// A received request and its flow.
pub(crate) struct InboundRequest {
    pub(crate) flow: Flow,
    pub(crate) bytes: Bytes,
    pub(crate) request: Message,
    /// How many times a member has forwarded it to another that should serve it.
    pub(crate) hops: u8,
}

impl InboundRequest {
    /// Parses a request again that was queued or submitted as bytes.
    pub(crate) fn parse(flow: Flow, bytes: Bytes, hops: u8) -> Option<Self> {
        let request = Message::parse(bytes.clone()).ok()?;
        Some(Self {
            flow,
            bytes,
            request,
            hops,
        })
    }
}
