//! Accepts incoming links: the QUIC handshake and the server side of the hello exchange.
//!
//! A client without a valid certificate fails in the handshake, which logs one line.
//!
//! The dialling node sends the first message. `IncarnationQuery` only asks which incarnation number
//! (the number of one run of a node) the sender's name last had, and creates no link. `Hello`
//! requests a link, and the response is `Welcome` with the link's session number, or `Refused`. The
//! session number rises with each new link between the two nodes. Until that response, the
//! connection occupies one of the limited [`HandshakeSlots`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::cluster::wire::{Greeting, Hello, HelloRefusal, VERSION};
use tokio::time::timeout;

use super::fabric::{Fabric, FabricEvent, PendingLink};
use super::handshake_slots::{HandshakeSlots, HandshakeSource};
use super::hello::{self, HELLO_TIMEOUT, HelloError};
use super::link::{self, CloseCode, RemoteMember};
use super::{old_release, tls};
use crate::util::spawn;

/// How long to wait for the remote end to close a finished connection.
const LINGER: Duration = Duration::from_secs(2);

/// Accepts connections until the endpoint closes.
pub(super) async fn run(fabric: Arc<Fabric>) {
    let mut slots = HandshakeSlots::default();
    while let Some(incoming) = fabric.endpoint.accept().await {
        let source = source(&fabric, &incoming);
        let Some(slot) = slots.acquire(source, fabric.clock.now()) else {
            // A QUIC Retry makes the client prove its address, after which it may get a slot.
            if incoming.may_retry() {
                let _ = incoming.retry();
            } else {
                incoming.ignore(); // the client retransmits its Initial packet
            }
            continue;
        };

        let fabric = fabric.clone();
        spawn(async move {
            // The slot completes if it is evicted in favour of another source.
            let pending = tokio::select! {
                pending = receive(&fabric, incoming) => pending,
                _ = slot => None,
            };
            if let Some(pending) = pending {
                fabric.run_link(pending).await;
            }
        });
    }
}

/// Classifies a client for the limits on concurrent handshakes.
fn source(fabric: &Fabric, incoming: &quinn::Incoming) -> HandshakeSource {
    let remote = incoming.remote_address();
    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
    if !incoming.remote_address_validated() {
        HandshakeSource::Unvalidated
    } else if fabric.table().is_member_address(remote) {
        HandshakeSource::Member(remote)
    } else {
        HandshakeSource::non_member(remote)
    }
}

/// Performs the handshake and hello exchange, during which the caller holds a slot.
async fn receive(fabric: &Fabric, incoming: quinn::Incoming) -> Option<PendingLink> {
    let remote = incoming.remote_address();
    let connection = handshake(fabric, incoming).await?;
    if fabric.close_if_revoked(&connection) {
        log_rejection(fabric, remote, "its certificate is revoked");
        return None;
    }

    match respond_to_hello(fabric, &connection).await {
        Ok(Some(pending)) => return Some(pending),
        Ok(None) => {
            let _ = timeout(LINGER, connection.closed()).await;
        }
        Err(error) => {
            fabric.learn_revocation_from_close(&connection);
            tracing::debug!(%remote, %error, "hello rejected");
            fabric.counters.hellos_refused.increment();
            link::close(&connection, CloseCode::Refused, "refused");
        }
    }
    None
}

/// Completes the QUIC handshake. Returns `None` if it fails or times out.
async fn handshake(fabric: &Fabric, incoming: quinn::Incoming) -> Option<quinn::Connection> {
    let remote = incoming.remote_address();
    let accepted = match incoming.accept() {
        Ok(connecting) => timeout(HELLO_TIMEOUT, connecting).await.ok()?,
        Err(error) => Err(error),
    };

    match accepted {
        Ok(connection) => Some(connection),
        Err(error) => {
            match tls::auth_failure(&error) {
                Some(reason) => log_rejection(fabric, remote, &reason),
                // The remote end went away, or this node is stopping.
                None => tracing::debug!(%remote, %error, "handshake not completed"),
            }
            None
        }
    }
}

fn log_rejection(fabric: &Fabric, remote: SocketAddr, reason: &str) {
    fabric.counters.handshakes_refused.increment();
    let now = fabric.clock.now();
    if let Some(suppressed) = fabric.table().permit_warning(now) {
        tracing::warn!(
            %remote,
            reason,
            passed_over = suppressed,
            "rejected a connection to the cluster port: TLS authentication failed"
        );
    }
}

/// Responds to the dialling side's first message. Returns `None` if no link results, because it was
/// only a query or was rejected.
async fn respond_to_hello(
    fabric: &Fabric,
    connection: &quinn::Connection,
) -> Result<Option<PendingLink>, HelloError> {
    let name = tls::peer_name(connection).ok_or(HelloError::NoNodeName)?;
    let node = NodeId::of(&name);
    let (mut send, mut receive) = timeout(HELLO_TIMEOUT, connection.accept_bi())
        .await
        .map_err(|_| HelloError::Timeout)??;

    match hello::read_plausible(&name, &mut receive).await? {
        Greeting::IncarnationQuery => {
            let response = {
                let table = fabric.table();
                Greeting::IncarnationReply {
                    known: table.used_incarnation_number(node),
                    me: table
                        .incarnation
                        .map(|incarnation| (incarnation, fabric.address)),
                }
            };
            hello::write(&mut send, &response).await?;
            let _ = send.finish();
            Ok(None)
        }
        Greeting::Hello(remote_hello) => {
            if let Some(by) = superseded_by(fabric, &remote_hello) {
                let _ = fabric.events.send(FabricEvent::Superseded(by)).await;
                refuse(&mut send, HelloRefusal::NotReady).await?;
                return Ok(None);
            }

            let welcome = match accept_hello(fabric, &name, &remote_hello) {
                Ok(welcome) => welcome,
                Err(refusal) => {
                    tracing::debug!(peer = name, ?refusal, "link rejected");
                    refuse(&mut send, refusal).await?;
                    fabric.counters.hellos_refused.increment();
                    return Ok(None);
                }
            };

            let incarnation = welcome.incarnation;
            let session = welcome.session;
            hello::write(&mut send, &Greeting::Welcome(welcome)).await?;
            Ok(Some(PendingLink {
                connection: connection.clone(),
                remote: remote_member(connection, &name, &remote_hello),
                incarnation,
                session,
                dialled: false,
                streams: (send, receive),
            }))
        }
        _ => Err(HelloError::Unexpected),
    }
}

/// Sends a refusal as the stream's last message.
async fn refuse(send: &mut quinn::SendStream, refusal: HelloRefusal) -> Result<(), HelloError> {
    hello::write(send, &Greeting::Refused(refusal)).await?;
    let _ = send.finish();
    Ok(())
}

/// Returns a later incarnation of this node that the remote end knows, if any. A node that reached
/// no seed at startup has not learnt the numbers of its earlier runs, and may have chosen one that
/// is too low.
fn superseded_by(fabric: &Fabric, remote_hello: &Hello) -> Option<Incarnation> {
    let own = fabric.table().incarnation?;
    // `known` is the highest incarnation number that the remote end knows for this node's name,
    // plus one if this node is using the number of an earlier incarnation.
    let number = remote_hello.known;
    (number > own.number).then_some(Incarnation { number, boot: 0 })
}

/// Checks a hello, and returns this node's own hello with a new session number.
fn accept_hello(fabric: &Fabric, name: &str, remote_hello: &Hello) -> Result<Hello, HelloRefusal> {
    let node = NodeId::of(name);
    let mut table = fabric.table();
    old_release::check(&mut table, name, remote_hello, fabric.clock.now())?;
    hello::check(
        remote_hello,
        name,
        fabric.node,
        table.latest_incarnation(node),
    )?;

    let incarnation = table.incarnation.ok_or(HelloRefusal::NotReady)?;
    let session = table.next_session(fabric.node, node, remote_hello.session);
    let known = table.used_incarnation_number(node);
    Ok(own_hello(fabric, incarnation, session, known))
}

/// Builds this node's hello. `known` is the highest incarnation number that the other node is known
/// to have used.
pub(super) fn own_hello(
    fabric: &Fabric,
    incarnation: Incarnation,
    session: u64,
    known: u32,
) -> Hello {
    Hello {
        name: fabric.name.to_string(),
        incarnation,
        address: fabric.address,
        shards: u16::try_from(fabric.inboxes.len()).unwrap_or(u16::MAX),
        wire_min: VERSION,
        wire_max: VERSION,
        session,
        known,
    }
}

/// Describes the remote end from its certificate and hello.
pub(super) fn remote_member(
    connection: &quinn::Connection,
    name: &str,
    hello: &Hello,
) -> RemoteMember {
    RemoteMember {
        name: name.into(),
        member: MemberId {
            node: NodeId::of(name),
            incarnation: hello.incarnation,
        },
        address: hello.address,
        shards: hello.shards,
        certificate: tls::peer_certificate(connection),
    }
}
