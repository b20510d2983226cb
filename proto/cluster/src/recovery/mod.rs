//! Recovery of records from a store after a restart (PROTOCOL.md rule 31).
//!
//! A node can write its records to a *store*, so that calls survive an outage of the whole cluster.
//! What it reads back may be out of date: other members may have continued or ended those calls
//! while it was down. A stored record is therefore checked against the cluster before it is used:
//!
//! 1. The node parses the store's entries into [`Contents`]: the records, and a [`Head`] that lists
//!    the members that had a store when it was written.
//! 2. It waits a limited time for those members to rejoin ([`missing_nodes`]). It stops waiting if
//!    another member has survived the outage or has stopped waiting itself ([`others_serve`]).
//! 3. It asks the members when they last saw each node serve calls ([`ActivityReport`]). From the
//!    replies ([`Evidence`]) it estimates each record's age, and whether the call may have changed
//!    since. Such a record is *outdated*.
//! 4. It passes the records that may still be needed to
//!    [`Persistence::load`](crate::Persistence::load), which asks the members about each. A record
//!    whose call has an owner or has ended is dropped. One that no running member has becomes a
//!    replica, from which the call is taken over as usual. If it is outdated, an endpoint must
//!    first confirm that the call still exists.
//!
//! While the node runs, it notes when it sees each member serve ([`Activity`]) and writes that to
//! the head, for step 3 of a later recovery.

mod evidence;
mod last_membership;
mod pending;
mod startup;

pub use evidence::{Activity, ActivityReport, AssessedRecord, Evidence};
pub use last_membership::LastMembership;
pub(crate) use pending::{PendingRecords, QUERY_MARKER, RecoveryHandler, RecoveryReply};
pub use pending::{ProbeEvent, RecoveryCounts};
pub(crate) use startup::AbsentStores;
pub use startup::{LATE_JOIN, missing_nodes, others_serve};

pub use crate::stored::{Change, Contents, EXPIRY, Head, Key, StoredRecord, encode_change};
pub use crate::view::RecoveryState;
