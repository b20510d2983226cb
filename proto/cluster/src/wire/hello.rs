//! The handshake between two nodes, on the first stream of a connection.
//!
//! It negotiates the protocol version, so its own layout cannot depend on that. It has a fixed head
//! with its own format number, and a postcard body that is frozen per format. The transport, not
//! this module, checks the name against the certificate.
//!
//! An *incarnation* identifies one run of a node, and a *session* is the number of one link between
//! two nodes.

use std::net::SocketAddr;

use callring_base::extension::append;
use callring_base::ids::Incarnation;
use serde::{Deserialize, Serialize};

use super::VERSION;
use super::codec::DecodeError;

/// The format this build writes and reads.
const HELLO_FORMAT: u8 = 1;
/// The length of the head in bytes: magic, format and body length.
pub const HELLO_HEAD_BYTES: usize = 6;
/// The largest body accepted, in bytes.
const HELLO_BYTES_MAX: usize = 1_024;

const MAGIC: [u8; 3] = [0xCA, 0x11, 0x0E];
/// The offset of the body length in the head, after the magic number and the format.
const LENGTH_OFFSET: usize = 4;

/// A handshake message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Greeting {
    /// A starting node asks which incarnations of it are known. The reply is `IncarnationReply`.
    IncarnationQuery,
    /// The reply to `IncarnationQuery`, after which the connection closes.
    IncarnationReply {
        /// The highest incarnation number known for the requester's name, or 0 if it is unknown.
        known: u32,
        /// The sender's incarnation and address, if it has chosen an incarnation yet.
        me: Option<(Incarnation, SocketAddr)>,
    },
    /// The connecting side requests a link.
    Hello(Hello),
    /// The listening side accepts. `session` is the link's session.
    Welcome(Hello),
    /// The listening side rejects the link.
    Refused(HelloRefusal),
}

/// Describes one end of a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The node's name.
    pub name: String,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The address at which other nodes connect to it.
    pub address: SocketAddr,
    /// How many shards it runs.
    pub shards: u16,
    /// The oldest protocol version that it reads.
    pub wire_min: u8,
    /// The highest protocol version that it reads and writes.
    pub wire_max: u8,
    /// In `Hello`, the highest session that this end has had with the other node. In `Welcome`, the
    /// link's session.
    pub session: u64,
    /// The highest incarnation number that this end knows for the other's name, plus one if the
    /// other is using the number of an earlier incarnation.
    pub known: u32,
}

/// The reason why a link was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelloRefusal {
    /// A later incarnation of the same name is known.
    Superseded {
        /// That incarnation.
        by: Incarnation,
    },
    /// The two ends have no protocol version in common.
    Version {
        /// The oldest version that the rejecting side reads.
        min: u8,
        /// The newest version that it reads.
        max: u8,
    },
    /// The rejecting side has not chosen its incarnation yet.
    NotReady,
    /// Both ends are the same node.
    SameNode,
    /// The name does not match the certificate, or the message was malformed.
    Invalid,
}

impl Hello {
    /// Returns whether the other end and this build have a protocol version in common.
    #[must_use]
    pub fn has_common_version(&self) -> bool {
        (self.wire_min..=self.wire_max).contains(&VERSION)
    }
}

impl Greeting {
    /// Encodes the head and body.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&[HELLO_FORMAT, 0, 0]);

        append(self, &mut out);
        let length = u16::try_from(out.len().saturating_sub(HELLO_HEAD_BYTES)).unwrap_or(u16::MAX);
        if let Some(field) = out.get_mut(LENGTH_OFFSET..HELLO_HEAD_BYTES) {
            field.copy_from_slice(&length.to_be_bytes());
        }
        out
    }

    /// Returns the length of the body that follows this head.
    ///
    /// # Errors
    /// [`DecodeError`] if the head has a bad magic number, format or length.
    pub fn body_length(head: &[u8; HELLO_HEAD_BYTES]) -> Result<usize, DecodeError> {
        let [m0, m1, m2, format, l0, l1] = *head;
        if [m0, m1, m2] != MAGIC {
            return Err(DecodeError::Magic);
        }
        if format != HELLO_FORMAT {
            return Err(DecodeError::Version(format));
        }

        let length = usize::from(u16::from_be_bytes([l0, l1]));
        if length > HELLO_BYTES_MAX {
            return Err(DecodeError::Large(length));
        }
        Ok(length)
    }

    /// Reads the body that follows a head.
    ///
    /// # Errors
    /// [`DecodeError::Body`] if it does not decode.
    pub fn decode_body(body: &[u8]) -> Result<Self, DecodeError> {
        postcard::from_bytes(body).map_err(|source| DecodeError::Body { kind: 0, source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            name: "sip-1".into(),
            incarnation: Incarnation { number: 3, boot: 9 },
            address: SocketAddr::from(([10, 0, 0, 1], 7060)),
            shards: 2,
            wire_min: 1,
            wire_max: 1,
            session: 5,
            known: 2,
        }
    }

    /// Nodes of every version start with these bytes, so they must never change.
    #[test]
    fn format_one_is_frozen() {
        let bytes = Greeting::Hello(hello()).encode();
        let golden: &[u8] = &[
            0xCA, 0x11, 0x0E, 1, 0, 21, // head
            2, 5, b's', b'i', b'p', b'-', b'1', 3, 9, // variant, name, incarnation
            0, 10, 0, 0, 1, 0x94, 0x37, // address: IPv4, port as varint
            2, 1, 1, 5, 2, // shards, versions, session, known
        ];
        let head: [u8; HELLO_HEAD_BYTES] = golden[..HELLO_HEAD_BYTES].try_into().unwrap();
        assert_eq!(bytes, golden);
        assert_eq!(Greeting::body_length(&head), Ok(golden.len() - 6));
        assert_eq!(
            Greeting::decode_body(&golden[6..]),
            Ok(Greeting::Hello(hello()))
        );
    }

    /// A bad magic number, format and length give distinct errors, and a truncated body does not
    /// panic.
    #[test]
    fn malformed_handshakes_are_rejected() {
        assert_eq!(Greeting::body_length(b"GET / "), Err(DecodeError::Magic));
        assert_eq!(
            Greeting::body_length(&[0xCA, 0x11, 0x0E, 9, 0, 1]),
            Err(DecodeError::Version(9))
        );
        assert_eq!(
            Greeting::body_length(&[0xCA, 0x11, 0x0E, 1, 0xff, 0xff]),
            Err(DecodeError::Large(0xffff))
        );
        let bytes = Greeting::Hello(hello()).encode();
        for cut in 0..bytes.len() - HELLO_HEAD_BYTES {
            assert!(Greeting::decode_body(&bytes[6..6 + cut]).is_err(), "{cut}");
        }
        let foreign = Hello {
            wire_min: 7,
            wire_max: 9,
            ..hello()
        };
        let ours = Hello {
            wire_max: VERSION,
            ..hello()
        };
        assert!(ours.has_common_version() && !foreign.has_common_version());
        let old = Hello {
            wire_min: 2,
            wire_max: 3,
            ..hello()
        };
        assert!(!old.has_common_version());
    }
}
