//! Identifiers of nodes, members, calls and ballots. Each is a small `Copy` value with a total
//! order.
//!
//! A member is a node name *and* an incarnation, so that a restarted node is not mistaken for its
//! earlier run (PROTOCOL.md rule 1). Two copies of a call's record are ordered by (epoch, owner,
//! version), so that all members select the same copy as the newer one (rule 2).

use std::fmt;
use std::hash::Hasher as _;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

/// A node's ID: a fixed hash of the name in its certificate.
///
/// The protocol compares IDs; names appear only in configuration and output. Membership rejects a
/// node whose ID collides with that of another name in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The id of the node called `name`.
    #[must_use]
    pub fn of(name: &str) -> Self {
        let mut hash = SipHasher24::new_with_keys(0x6361_6c6c_7269_6e67, 0x6e6f_6465_206e_616d);
        hash.write(name.as_bytes());
        Self(hash.finish())
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{:04x}", self.0 >> 48)
    }
}

/// One run of a node. The number increases with each restart, and the boot ID distinguishes two
/// runs that had no knowledge of each other. It is never derived from the wall clock (PROTOCOL.md
/// rule 1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Incarnation {
    /// One more than the highest number that other members knew for this node at startup.
    pub number: u32,
    /// A random value chosen at startup.
    pub boot: u32,
}

impl fmt::Debug for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.number)
    }
}

/// A cluster member: one incarnation of a node. A restarted node is a different member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct MemberId {
    /// The node.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
}

impl MemberId {
    /// The placeholder owner of records that were restored from disk or Redis after a restart of
    /// the whole cluster. Every member regards it as down, so that a live member takes those calls
    /// over (PROTOCOL.md rule 31).
    pub const DARK: Self = Self {
        node: NodeId(1),
        incarnation: Incarnation { number: 0, boot: 0 },
    };
}

impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}#{:?}", self.node, self.incarnation)
    }
}

/// The ownership of a call: an epoch and the member that owns the call in it (PROTOCOL.md rule 2).
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Increases with each change of owner.
    pub epoch: u32,
    /// The member that owns the call at this epoch.
    pub owner: MemberId,
}

/// The version of a call's state. It increases with each change and is not reset by a change of
/// owner.
pub type Version = u64;

/// The key of a call (KEY on the command line): a position on the hash ring and a nonce chosen at
/// call setup. Several calls can share a SIP Call-ID, but not a key (SIP.md S2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct CallId {
    /// The position on the hash ring: a keyed hash of the first leg's Call-ID.
    pub position: u64,
    /// A random value chosen at call setup.
    pub nonce: u64,
}

/// Nonces below this value are reserved for *named records*, and give the record's kind. Such a
/// record is replicated like a call, but its key is derived from a name (NAMES.md N1).
pub const KINDS: u64 = 256;
/// The kind of named record that holds a user's bindings.
pub const USER: u8 = 1;
/// The kind of named record that holds a periodic task.
pub const TASK: u8 = 2;
/// The kind of named record that applications share.
pub const SHARED: u8 = 3;
/// The kind of named record that holds a proxied subscription.
#[doc(hidden)]
pub const SUBSCRIPTION: u8 = 4;

/// A traced call has this marker in the highest 16 bits of its nonce.
const TRACE_MARKER: u64 = 0x7ace;
const TRACE_MARKER_SHIFT: u32 = 48;

impl CallId {
    /// Whether the call is traced. Tags and branches contain the key, so any member can determine
    /// this from any message of any leg without a lookup.
    #[must_use]
    pub const fn is_traced(self) -> bool {
        self.nonce >> TRACE_MARKER_SHIFT == TRACE_MARKER
    }

    /// Returns the key for a new call with its trace marker set or cleared.
    #[must_use]
    pub const fn traced(mut self, traced: bool) -> Self {
        if traced {
            self.nonce = TRACE_MARKER << TRACE_MARKER_SHIFT | self.nonce >> 16;
        } else if self.is_traced() {
            // The random nonce happens to have the marker, so one bit of it is flipped.
            self.nonce ^= 1 << 63;
        }
        self
    }

    /// The kind of named record that this key refers to (NAMES.md N1), or `None` for a call, whose
    /// nonce is random.
    #[must_use]
    pub fn kind(self) -> Option<u8> {
        u8::try_from(self.nonce).ok().filter(|kind| *kind > 0)
    }

    /// Whether this is the key of a named record rather than a call.
    #[must_use]
    pub fn is_name(self) -> bool {
        self.kind().is_some()
    }

    /// The key's 16 bytes, which callring's tags and Via branches carry in encrypted form.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        ((u128::from(self.position) << 64) | u128::from(self.nonce)).to_be_bytes()
    }

    /// The inverse of [`CallId::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let bits = u128::from_be_bytes(bytes);
        let low = |value: u128| u64::try_from(value & u128::from(u64::MAX)).unwrap_or_default();
        Self {
            position: low(bits >> 64),
            nonce: low(bits),
        }
    }

    /// The index of the shard that handles this call on a node with `shards`
    /// shards.
    #[must_use]
    pub fn shard(self, shards: u16) -> u16 {
        shard_of(self.position, shards)
    }
}

/// The shard for `position` on a node with `shards` shards.
#[must_use]
pub fn shard_of(position: u64, shards: u16) -> u16 {
    // Use the low bits, because the high bits determine the place on the ring.
    let shards = u64::from(shards.max(1));
    let shard = if shards.is_power_of_two() {
        // The same result without a division.
        position & (shards - 1)
    } else {
        position % shards
    };
    u16::try_from(shard).unwrap_or_default()
}

impl fmt::Display for CallId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.position, self.nonce)
    }
}

impl fmt::Debug for CallId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for a call key that is not 32 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a call key of 32 hexadecimal digits, as shown by `callring calls`")]
pub struct BadCallId;

impl FromStr for CallId {
    type Err = BadCallId;
    fn from_str(text: &str) -> Result<Self, BadCallId> {
        // A Media Streams bot receives the key as a `callSid`, with the prefix `CA`.
        let text = text
            .strip_prefix("CA")
            .filter(|key| key.len() == 32)
            .unwrap_or(text);
        if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(BadCallId);
        }

        let bits = u128::from_str_radix(text, 16).map_err(|_| BadCallId)?;
        Ok(Self::from_bytes(bits.to_be_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips_through_text_and_bytes() {
        let id = CallId {
            position: 0x0123_4567_89ab_cdef,
            nonce: 7,
        };
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(format!("CA{id}").parse(), Ok(id));
        assert_eq!(CallId::from_bytes(id.to_bytes()), id);
        for bad in [
            "",
            "12",
            "+1234567890123456789012345678901",
            &"g".repeat(32),
        ] {
            assert_eq!(bad.parse::<CallId>(), Err(BadCallId), "{bad}");
        }
    }

    #[test]
    fn ballots_compare_epoch_first_then_owner() {
        let member = |node, number| MemberId {
            node: NodeId(node),
            incarnation: Incarnation { number, boot: 0 },
        };
        let ballot = |epoch, owner| Ballot { epoch, owner };
        assert!(ballot(2, member(1, 1)) > ballot(1, member(9, 9)));
        assert!(ballot(2, member(3, 1)) > ballot(2, member(2, 9)));
        assert!(ballot(2, member(3, 2)) > ballot(2, member(3, 1)));
    }
}
