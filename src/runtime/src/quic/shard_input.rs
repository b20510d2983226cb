//! What the links deliver to a shard.

use bytes::Bytes;
use callring_proto::base::ids::MemberId;

use super::LinkSender;

/// Input to a shard from the fabric. A single queue keeps a link's frames between its `Up` and
/// `Down`. `session` is the number of the link, which rises with each new link to the same node.
#[derive(Debug)]
pub(crate) enum FabricInput {
    /// A link was established, and `sender` sends on it.
    Up {
        member: MemberId,
        session: u64,
        shards: u16,
        sender: LinkSender,
    },
    /// A link was closed.
    Down { member: MemberId, session: u64 },
    /// The member's cluster port is closed.
    PortClosed(MemberId),
    /// A frame arrived.
    Frame {
        from: MemberId,
        session: u64,
        bytes: Bytes,
    },
}
