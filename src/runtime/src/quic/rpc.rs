//! Request and response RPC between members, with one bidirectional stream of their link per
//! request.
//!
//! A request is all the bytes of its stream, so it needs no framing. The response begins with one
//! byte that says whether the node has a handler. The [`Fabric`], which holds the links, itself
//! serves the requests of [`revoke`] and [`store_report`], which it recognises by their prefix.
//! Other requests go to the [`AdminService`].

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::ids::NodeId;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::fabric::Fabric;
use super::link::LinkEnd;
use super::{revoke, store_report};

/// The timeout for a whole request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum size of a request.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a response, such as a long list of calls.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// First byte of a response whose payload follows.
const RESPONSE: &[u8] = &[1];
/// First byte of a response from a node without a request handler.
const NO_SERVICE: &[u8] = &[0];

/// A handler for the requests that other members send with
/// [`Node::query_member`](crate::node::Node::query_member).
pub type AdminService =
    Arc<dyn Fn(NodeId, Bytes) -> Pin<Box<dyn Future<Output = Bytes> + Send>> + Send + Sync>;

/// Why a request to another member got no response. The member may still have processed it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FabricError {
    /// This node is standalone.
    #[error("this node is not in a cluster")]
    Standalone,
    /// There is no link to the member.
    #[error("no link to this member")]
    NoLink,
    /// No response arrived within this many milliseconds.
    #[error("no response within {0} ms")]
    Timeout(u64),
    /// The member has no request handler installed.
    #[error("the member does not serve requests")]
    NoService,
    /// The request or response exceeds this many bytes.
    #[error("the request or response is larger than {0} bytes")]
    TooLarge(usize),
    /// The link failed, or the response was malformed.
    #[error("the link to the member failed: {0}")]
    Link(String),
}

/// The sending side of a request. It is reset when it is dropped, because QUIC would otherwise
/// deliver an abandoned request when a failed link returns.
struct RequestStream(quinn::SendStream);

impl Drop for RequestStream {
    fn drop(&mut self) {
        // This fails if the whole request has been acknowledged.
        let _ = self.0.reset(quinn::VarInt::from_u32(0));
    }
}

/// Sends a request to the remote member and returns its response.
pub(super) async fn request(
    connection: &quinn::Connection,
    request: &[u8],
) -> Result<Bytes, FabricError> {
    let exchange = async {
        let link_error = |error: &dyn std::fmt::Display| FabricError::Link(error.to_string());
        let (send, mut receive) = connection
            .open_bi()
            .await
            .map_err(|error| link_error(&error))?;
        let mut send = RequestStream(send);
        send.0
            .write_all(request)
            .await
            .map_err(|error| link_error(&error))?;
        send.0.finish().map_err(|error| link_error(&error))?;

        let response = receive.read_to_end(RESPONSE_BYTES_MAX).await;
        let mut response = Bytes::from(response.map_err(|error| match error {
            quinn::ReadToEndError::TooLong => FabricError::TooLarge(RESPONSE_BYTES_MAX),
            quinn::ReadToEndError::Read(error) => link_error(&error),
        })?);

        let kind = response.split_to(response.len().min(1));
        match &*kind {
            RESPONSE => Ok(response),
            NO_SERVICE => Err(FabricError::NoService),
            _ => Err(FabricError::Link("malformed response".into())),
        }
    };

    if request.len() > REQUEST_BYTES_MAX {
        return Err(FabricError::TooLarge(REQUEST_BYTES_MAX));
    }
    let millis = u64::try_from(REQUEST_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
    timeout(REQUEST_TIMEOUT, exchange)
        .await
        .unwrap_or(Err(FabricError::Timeout(millis)))
}

/// Serves the remote end's requests until the connection closes.
pub(super) async fn accept(
    fabric: Arc<Fabric>,
    connection: quinn::Connection,
    from: NodeId,
) -> LinkEnd {
    let mut responses = JoinSet::new();
    loop {
        tokio::select! {
            stream = connection.accept_bi() => match stream {
                Ok((send, receive)) => {
                    let work = serve(fabric.clone(), send, receive, from);
                    responses.spawn_on(
                        async { timeout(REQUEST_TIMEOUT, work).await },
                        &fabric.background,
                    );
                }
                Err(error) => return LinkEnd::stream(error),
            },
            Some(done) = responses.join_next() => {
                if let Err(error) = done && error.is_panic() {
                    tracing::error!(
                        %error,
                        "internal error (panic) while serving another member's request; no \
                         response is sent"
                    );
                }
            }
        }
    }
}

/// Reads one request from node `from`, and writes its response.
async fn serve(
    fabric: Arc<Fabric>,
    mut send: quinn::SendStream,
    mut receive: quinn::RecvStream,
    from: NodeId,
) {
    let Ok(request) = receive.read_to_end(REQUEST_BYTES_MAX).await else {
        return;
    };

    let payload = if let Some(lines) = request.strip_prefix(revoke::REQUEST) {
        Some(fabric.on_revocation_request(lines).await)
    } else if request == store_report::REQUEST {
        Some(fabric.on_store_report_request())
    } else if let Some(service) = fabric.admin_service() {
        Some(service(from, request.into()).await)
    } else {
        None
    };
    let mut chunks = match payload {
        Some(payload) => vec![Bytes::from_static(RESPONSE), payload],
        None => vec![Bytes::from_static(NO_SERVICE)],
    };

    // The requester may have gone away.
    if send.write_all_chunks(&mut chunks).await.is_ok() && send.finish().is_ok() {
        fabric.counters.requests_served.increment();
    }
}
