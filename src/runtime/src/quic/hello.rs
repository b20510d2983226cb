//! The hello exchange on a connection's first stream, which identifies each node's incarnation and
//! decides whether a link is established.
//!
//! A hello is rejected if the receiver knows a later incarnation of the sender, if the two share no
//! version of the wire protocol, or if its name is not the name in the sender's certificate. Each
//! message is a fixed-size head, which gives the length, and a body.

use std::time::Duration;

use callring_proto::base::ids::{Incarnation, NodeId};
use callring_proto::cluster::wire::{Greeting, HELLO_HEAD_BYTES, Hello, HelloRefusal, VERSION};
use tokio::time::timeout;

use super::tls;
use crate::util::max_plausible_number;

/// The timeout for the handshake and for each step of the hello exchange.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a handshake or hello exchange failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HelloError {
    #[error("timed out waiting for the QUIC handshake or hello")]
    Timeout,
    #[error("cannot read its hello: {0}")]
    Stream(String),
    #[error("rejected: {0:?}")]
    Rejected(HelloRefusal),
    #[error("it has been superseded by a later incarnation: {0:?}")]
    Outdated(Incarnation),
    #[error("unexpected response to hello")]
    Unexpected,
    #[error("its certificate has no node name")]
    NoNodeName,
    #[error("its incarnation or session number is implausibly high")]
    ImplausibleNumber,
    #[error("a link already exists")]
    AlreadyLinked,
    #[error("connection failed: {0}")]
    Connection(String),
    #[error("TLS authentication failed: {0}")]
    TlsAuth(String),
}

impl From<quinn::ConnectionError> for HelloError {
    fn from(error: quinn::ConnectionError) -> Self {
        match tls::auth_failure(&error) {
            Some(reason) => Self::TlsAuth(reason),
            None => Self::Connection(error.to_string()),
        }
    }
}

pub(super) async fn write(
    stream: &mut quinn::SendStream,
    greeting: &Greeting,
) -> Result<(), HelloError> {
    let bytes = greeting.encode();
    match timeout(HELLO_TIMEOUT, stream.write_all(&bytes)).await {
        Err(_) => Err(HelloError::Timeout),
        Ok(result) => result.map_err(|error| HelloError::Stream(error.to_string())),
    }
}

pub(super) async fn read(stream: &mut quinn::RecvStream) -> Result<Greeting, HelloError> {
    let stream_error = |error: quinn::ReadExactError| HelloError::Stream(error.to_string());
    let decode_error =
        |error: callring_proto::cluster::wire::DecodeError| HelloError::Stream(error.to_string());

    timeout(HELLO_TIMEOUT, async {
        let mut head = [0; HELLO_HEAD_BYTES];
        stream.read_exact(&mut head).await.map_err(stream_error)?;
        let mut body = vec![0; Greeting::body_length(&head).map_err(decode_error)?];
        stream.read_exact(&mut body).await.map_err(stream_error)?;
        Greeting::decode_body(&body).map_err(decode_error)
    })
    .await
    .map_err(|_| HelloError::Timeout)?
}

/// Like [`read`], but rejects incarnation or session numbers so high that `sender` could exhaust
/// them.
pub(super) async fn read_plausible(
    sender: &str,
    stream: &mut quinn::RecvStream,
) -> Result<Greeting, HelloError> {
    let greeting = read(stream).await?;

    let number = highest_number(&greeting);
    if number > max_plausible_number().into() {
        tracing::warn!(
            by = sender,
            number,
            "rejected a member's hello with an implausibly high number; its private key may be \
             stolen"
        );
        return Err(HelloError::ImplausibleNumber);
    }
    Ok(greeting)
}

/// Returns the highest of the incarnation numbers and the scaled session number in a greeting.
fn highest_number(greeting: &Greeting) -> u64 {
    match greeting {
        Greeting::Hello(hello) | Greeting::Welcome(hello) => {
            // `known` is the incarnation number that the sender reports as used by the receiver.
            let incarnation = hello.incarnation.number.max(hello.known);
            // A session number rises with every attempt to link the two nodes, so it may be 2^16
            // times as high as an incarnation number.
            let scaled_session = hello.session >> 16;
            u64::from(incarnation).max(scaled_session)
        }
        Greeting::IncarnationReply { known, .. } => (*known).into(),
        Greeting::Refused(HelloRefusal::Superseded { by }) => by.number.into(),
        Greeting::IncarnationQuery | Greeting::Refused(_) => 0,
    }
}

/// Checks whether node `me` may accept `hello`. `name` is the name in the sender's certificate, and
/// `latest` is the sender's latest known incarnation.
pub(super) fn check(
    hello: &Hello,
    name: &str,
    me: NodeId,
    latest: Option<Incarnation>,
) -> Result<(), HelloRefusal> {
    if hello.name != name || hello.incarnation.number == 0 || hello.shards == 0 {
        return Err(HelloRefusal::Invalid);
    }
    if NodeId::of(name) == me {
        return Err(HelloRefusal::SameNode);
    }
    // The two nodes need a common version of the wire protocol.
    if !hello.has_common_version() {
        return Err(HelloRefusal::Version {
            min: VERSION,
            max: VERSION,
        });
    }

    match latest {
        Some(by) if by > hello.incarnation => Err(HelloRefusal::Superseded { by }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_hellos_are_rejected() {
        let good = Hello {
            name: "b".into(),
            incarnation: Incarnation { number: 2, boot: 1 },
            address: ([127, 0, 0, 1], 1).into(),
            shards: 1,
            wire_min: VERSION,
            wire_max: VERSION,
            session: 0,
            known: 0,
        };
        let me = NodeId::of("a");
        let check = |hello: &Hello, latest| check(hello, "b", me, latest);
        assert_eq!(check(&good, None), Ok(()));
        assert_eq!(check(&good, Some(good.incarnation)), Ok(()));
        let by = Incarnation { number: 3, boot: 0 };
        assert_eq!(check(&good, Some(by)), Err(HelloRefusal::Superseded { by }));
        let renamed = Hello {
            name: "c".into(),
            ..good.clone()
        };
        assert_eq!(check(&renamed, None), Err(HelloRefusal::Invalid));
        let future = Hello {
            wire_min: VERSION + 1,
            wire_max: VERSION + 1,
            ..good.clone()
        };
        assert!(matches!(
            check(&future, None),
            Err(HelloRefusal::Version { .. })
        ));
        let own = super::check(&good, "b", NodeId::of("b"), None);
        assert_eq!(own, Err(HelloRefusal::SameNode));
    }
}
