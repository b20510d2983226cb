//! Dials outgoing links in the background: the QUIC handshake and the client side of the hello
//! exchange.
//!
//! The remote node is identified by its certificate, never by the dialled address.
//!
//! Both nodes of a pair may dial at the same time. Each link between them therefore gets a *session
//! number*: the hello carries the highest that this node knows, and the accepting side chooses a
//! higher one. A link whose session is not the highest known is abandoned.

use std::net::SocketAddr;
use std::sync::Arc;

use callring_proto::base::ids::NodeId;
use callring_proto::cluster::wire::{Greeting, HelloRefusal};
use tokio::time::timeout;

use super::accept::{own_hello, remote_member};
use super::fabric::{Fabric, FabricEvent, PendingLink, SeedResponse, jitter};
use super::hello::{self, HELLO_TIMEOUT, HelloError};
use super::link::{self, CloseCode};
use super::old_release::{self, TooOld};
use super::tls::{self, ANY_NAME};
use crate::util::locked;

/// Dials `address` and runs the resulting link until it ends.
pub(super) async fn run(fabric: Arc<Fabric>, address: SocketAddr) {
    let result = open_link(&fabric, address).await;
    let now = fabric.clock.now();
    fabric
        .table()
        .end_dial(address, result.is_ok(), now, jitter());

    match result {
        Ok(pending) => fabric.run_link(pending).await,
        Err(HelloError::AlreadyLinked) => {}
        Err(error) => {
            fabric.counters.dials_failed.increment();
            tracing::debug!(%address, %error, "cannot connect to a member");
            match error {
                HelloError::Rejected(HelloRefusal::Superseded { by }) => {
                    let _ = fabric.events.send(FabricEvent::Superseded(by)).await;
                }
                HelloError::TlsAuth(reason) => log_auth_failure(&fabric, address, &reason),
                _ => {}
            }
        }
    }
}

fn log_auth_failure(fabric: &Fabric, address: SocketAddr, reason: &str) {
    let now = fabric.clock.now();
    if let Some(suppressed) = fabric.table().permit_warning(now) {
        tracing::warn!(
            %address,
            reason,
            passed_over = suppressed,
            "cannot link to this address: TLS authentication failed"
        );
    }
}

/// Performs the QUIC handshake, and rejects a revoked certificate.
async fn connect(fabric: &Fabric, address: SocketAddr) -> Result<quinn::Connection, HelloError> {
    let client = locked(&fabric.tls).client.clone();
    let connecting = fabric
        .endpoint
        .connect_with(client, address, ANY_NAME)
        .map_err(|error| HelloError::Connection(error.to_string()))?;
    let connection = timeout(HELLO_TIMEOUT, connecting)
        .await
        .map_err(|_| HelloError::Timeout)??;

    if fabric.close_if_revoked(&connection) {
        return Err(HelloError::TlsAuth("its certificate is revoked".into()));
    }
    Ok(connection)
}

/// Connects and exchanges hellos. Closes the connection if the exchange fails.
async fn open_link(fabric: &Fabric, address: SocketAddr) -> Result<PendingLink, HelloError> {
    let connection = connect(fabric, address).await?;
    let result = exchange_hellos(fabric, address, &connection).await;
    result.map_err(|error| {
        fabric.learn_revocation_from_close(&connection);
        let error = prefer_tls_failure(&connection, error);
        link::close(&connection, CloseCode::Refused, "hello failed");
        error
    })
}

/// Replaces `error` with the TLS failure that closed the connection, if any. In TLS 1.3 the client
/// finishes its handshake before the server has checked its certificate, so a rejection first
/// appears as a failed hello.
pub(super) fn prefer_tls_failure(connection: &quinn::Connection, error: HelloError) -> HelloError {
    let reason = connection.close_reason();
    let failure = reason.as_ref().and_then(tls::auth_failure);
    failure.map_or(error, HelloError::TlsAuth)
}

async fn exchange_hellos(
    fabric: &Fabric,
    address: SocketAddr,
    connection: &quinn::Connection,
) -> Result<PendingLink, HelloError> {
    let name = tls::peer_name(connection).ok_or(HelloError::NoNodeName)?;
    let node = NodeId::of(&name);

    let (incarnation, own) = {
        let mut table = fabric.table();
        table.record_address(address, node);
        if node == fabric.node {
            return Err(HelloError::Rejected(HelloRefusal::SameNode));
        }
        if table.links.contains_key(&node) {
            return Err(HelloError::AlreadyLinked);
        }

        let incarnation = table
            .incarnation
            .ok_or(HelloError::Rejected(HelloRefusal::NotReady))?;
        let known = table.used_incarnation_number(node);
        (
            incarnation,
            own_hello(fabric, incarnation, table.highest_session(node), known),
        )
    };

    let (mut send, mut receive) = connection.open_bi().await?;
    hello::write(&mut send, &Greeting::Hello(own)).await?;
    let remote_hello = match hello::read_plausible(&name, &mut receive).await? {
        Greeting::Welcome(hello) => hello,
        Greeting::Refused(refusal) => {
            if let HelloRefusal::Version { max, .. } = refusal
                && let Some(reason) = TooOld::by_wire_version(max)
            {
                old_release::warn(&mut fabric.table(), &name, &reason, fabric.clock.now());
            }
            return Err(HelloError::Rejected(refusal));
        }
        _ => return Err(HelloError::Unexpected),
    };

    let mut table = fabric.table();
    old_release::check(&mut table, &name, &remote_hello, fabric.clock.now())
        .map_err(HelloError::Rejected)?;
    match hello::check(
        &remote_hello,
        &name,
        fabric.node,
        table.latest_incarnation(node),
    ) {
        // The remote node's incarnation is lower than one that its name has already had. The next
        // hello to that node reports a higher number as used, which makes it rejoin with a new
        // incarnation.
        Err(HelloRefusal::Superseded { by }) => {
            table.note_outdated(node);
            return Err(HelloError::Outdated(by));
        }
        checked => checked.map_err(HelloError::Rejected)?,
    }
    if !table.record_session(node, remote_hello.session) {
        return Err(HelloError::AlreadyLinked);
    }

    Ok(PendingLink {
        connection: connection.clone(),
        remote: remote_member(connection, &name, &remote_hello),
        incarnation,
        session: remote_hello.session,
        dialled: true,
        streams: (send, receive),
    })
}

/// Queries the node at `address` for the highest incarnation number it knows for this node's name.
pub(super) async fn query_incarnation(
    fabric: &Fabric,
    address: SocketAddr,
) -> Result<SeedResponse, HelloError> {
    let connection = connect(fabric, address).await?;
    let exchange = async {
        let name = tls::peer_name(&connection).ok_or(HelloError::NoNodeName)?;
        if NodeId::of(&name) == fabric.node {
            return Err(HelloError::Rejected(HelloRefusal::SameNode));
        }

        let (mut send, mut receive) = connection.open_bi().await?;
        hello::write(&mut send, &Greeting::IncarnationQuery).await?;
        match hello::read_plausible(&name, &mut receive).await? {
            Greeting::IncarnationReply { known, me } => Ok(SeedResponse {
                highest_incarnation_number: known,
                is_member: me.is_some(),
            }),
            _ => Err(HelloError::Unexpected),
        }
    };

    let response = exchange
        .await
        .map_err(|error| prefer_tls_failure(&connection, error));
    fabric.learn_revocation_from_close(&connection);
    link::close(&connection, CloseCode::Refused, "thanks");
    response
}
