//! Tests whether a member's cluster address is reachable, with a QUIC handshake and a
//! `IncarnationQuery` query. That query only asks for the sender's last incarnation number, so the
//! member does not link to the sender.
//!
//! Packets are padded to the link MTU, so a response also validates the path for full-size packets.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use callring_proto::cluster::wire::Greeting;
use tokio::time::timeout;

use super::dial::prefer_tls_failure;
use super::hello::{self, HELLO_TIMEOUT, HelloError};
use super::link::{self, CloseCode};
use super::tls::{self, ANY_NAME, FabricTls};
use crate::pki::Pki;

/// How long to wait for the final packet to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The result of a successful probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResponse {
    /// The name in the responder's certificate.
    pub name: String,
    /// The round-trip time.
    pub rtt: Duration,
}

/// Why a probe failed, with a one-line description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeError {
    /// A node responded, but one end does not trust the other's certificate.
    TlsAuth(String),
    /// No valid response arrived, or the probe could not be sent.
    NoResponse(String),
}

/// Probes `address` as node `name`, using these certificates.
pub async fn probe(
    pki: &Pki,
    name: &str,
    address: SocketAddr,
) -> Result<ProbeResponse, ProbeError> {
    let local_error = |text: String| ProbeError::NoResponse(text);
    let tls = FabricTls::new(pki, name).map_err(|error| local_error(error.to_string()))?;
    let mut client = tls.client;
    let mut transport = tls::transport();
    transport.pad_to_mtu(true);
    client.transport_config(Arc::new(transport));

    let any = match address {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let endpoint = quinn::Endpoint::client(any).map_err(|error| local_error(error.to_string()))?;

    let attempt = async {
        let connecting = endpoint
            .connect_with(client, address, ANY_NAME)
            .map_err(|error| HelloError::Connection(error.to_string()))?;
        let connection = timeout(HELLO_TIMEOUT, connecting)
            .await
            .map_err(|_| HelloError::Timeout)??;
        let result = query(&connection)
            .await
            .map_err(|error| prefer_tls_failure(&connection, error));
        link::close(&connection, CloseCode::Refused, "thanks");
        result
    };

    let outcome = attempt.await.map_err(|error| match error {
        HelloError::TlsAuth(reason) => ProbeError::TlsAuth(reason),
        error => ProbeError::NoResponse(error.to_string()),
    });
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    outcome
}

async fn query(connection: &quinn::Connection) -> Result<ProbeResponse, HelloError> {
    let name = tls::peer_name(connection).ok_or(HelloError::NoNodeName)?;
    let (mut send, mut receive) = connection.open_bi().await?;
    hello::write(&mut send, &Greeting::IncarnationQuery).await?;
    match hello::read(&mut receive).await? {
        Greeting::IncarnationReply { .. } => Ok(ProbeResponse {
            name,
            rtt: connection.rtt(),
        }),
        _ => Err(HelloError::Unexpected),
    }
}
