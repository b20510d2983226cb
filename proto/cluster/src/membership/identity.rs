//! A member's identity in gossip, and the gossip codec.
//!
//! An identity is small because every message carries several. Other attributes are metadata, which
//! travels separately.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use foca::{Header, Member, Message, PostcardCodec};
use serde::{Deserialize, Serialize};

use callring_base::ids::{Incarnation, MemberId, NodeId};

/// The longest node name in bytes. A message with a longer one is rejected.
pub const NAME_BYTES_MAX: usize = 64;

/// A node's name, incarnation and cluster address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The name in the node's certificate.
    pub name: Arc<str>,
    /// The address at which other nodes connect to it, fixed for the incarnation.
    pub addr: SocketAddr,
    /// The incarnation.
    pub incarnation: Incarnation,
}

impl Identity {
    /// Returns the member ID.
    #[must_use]
    pub fn member(&self) -> MemberId {
        MemberId {
            node: NodeId::of(&self.name),
            incarnation: self.incarnation,
        }
    }

    /// Returns this identity with a higher incarnation number.
    pub(super) fn raised_to(&self, number: u32) -> Self {
        let incarnation = Incarnation {
            number,
            ..self.incarnation
        };
        Self {
            incarnation,
            ..self.clone()
        }
    }

    /// Returns a nameless identity for the node at `addr`. [`GossipCodec`] accepts announcements to
    /// it.
    pub(super) fn anonymous(addr: SocketAddr) -> Self {
        Self {
            name: "".into(),
            addr,
            incarnation: Incarnation::default(),
        }
    }
}

impl foca::Identity for Identity {
    // The name, because a node may return at another socket address.
    type Addr = Arc<str>;

    fn renew(&self) -> Option<Self> {
        Some(self.raised_to(self.incarnation.number.checked_add(1)?))
    }

    fn addr(&self) -> Arc<str> {
        self.name.clone()
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.incarnation > adversary.incarnation
    }
}

/// The reason why a gossip message cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum DecodeError {
    #[error("not a gossip message: {0}")]
    Malformed(#[from] <PostcardCodec as foca::Codec<Identity>>::Error),
    #[error("a member's name must have 1 to {NAME_BYTES_MAX} bytes")]
    BadName,
}

/// The gossip codec: postcard, plus validation of node names.
#[derive(Clone, Debug)]
pub(super) struct GossipCodec {
    /// This node's name.
    pub(super) name: Arc<str>,
}

impl foca::Codec<Identity> for GossipCodec {
    type Error = DecodeError;

    fn encode_header(
        &mut self,
        header: &Header<Identity>,
        buf: impl BufMut,
    ) -> Result<(), DecodeError> {
        Ok(PostcardCodec.encode_header(header, buf)?)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<Identity>, DecodeError> {
        let mut header: Header<Identity> = PostcardCodec.decode_header(buf)?;
        check_name(&header.src)?;

        // A joining node knows only the seed's address.
        if header.message == Message::Announce && header.dst.name.is_empty() {
            header.dst.name = self.name.clone();
        }
        Ok(header)
    }

    fn encode_member(
        &mut self,
        member: &Member<Identity>,
        buf: impl BufMut,
    ) -> Result<(), DecodeError> {
        Ok(PostcardCodec.encode_member(member, buf)?)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Member<Identity>, DecodeError> {
        let member: Member<Identity> = PostcardCodec.decode_member(buf)?;
        check_name(member.id())?;
        Ok(member)
    }
}

fn check_name(identity: &Identity) -> Result<(), DecodeError> {
    if (1..=NAME_BYTES_MAX).contains(&identity.name.len()) {
        Ok(())
    } else {
        Err(DecodeError::BadName)
    }
}
