//! The layouts that stores hold, and their conversion to the types that the protocol uses.
//!
//! Every later release must read them. [`Record`](crate::wire::Record),
//! [`LastMembership`](crate::recovery::LastMembership) and the lineage are stored as postcard
//! encodes them, so the order of their fields is frozen too.

mod entries;
mod envelope;

pub use entries::{Change, Contents, EXPIRY, Head, Key, StoredRecord, encode_change};
pub use envelope::strip_envelope;
