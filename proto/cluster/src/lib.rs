//! The cluster layer: membership, the hash ring, call ownership and replication, as sans-IO state
//! machines.
//!
//! It knows nothing of SIP. Listener addresses are opaque strings here, and call states are opaque
//! bytes. Rule numbers refer to PROTOCOL.md, numbers such as S3.1 to SIP.md, and numbers such as N2
//! to NAMES.md.
//!
//! One member *owns* each call, and replicates its *record* to a few others. The call's outputs,
//! such as SIP messages, are held until the replicas have acknowledged the state behind them. If
//! the owner fails, a replica *claims* the call and collects *promises* from the others, as in the
//! first phase of Paxos. A *named record*, such as a user's registrations, is owned and replicated
//! in the same way, but its competing states are merged.
//!
//! Each *shard*, or worker thread, has one [`Cluster`], which owns a set of tables. Each part of
//! the protocol has a handler that borrows only the tables that it may use. Handlers do not call
//! back into each other: they queue work, which the dispatcher runs before the next input.
//!
//! | term | defined by |
//! |---|---|
//! | ballot, epoch | [`Ballot`](callring_base::ids::Ballot) |
//! | rank, tombstone | [`Record`](wire::Record) |
//! | release mark | [`Release`](wire::Release) |
//! | signal | `wire/relay.rs` |
//! | named record | [`named_record`] |
//! | store, outdated | [`recovery`] |
//! | claim, successor | `claim.rs` |
//! | reservation, arbiter, verdict | `setup/mod.rs` |
//! | silent, echo, isolated | `context/failure_detector.rs` |
//! | gone, contact, and the predicates about members | `context/mod.rs` |
//! | session | `context/links.rs` |
//! | reader, interim owner | `owner/readers.rs` |
//! | witness | `context/witnesses.rs` |
//! | segment | `maintenance/anti_entropy.rs` |
//!
//! | module | responsibility | rules |
//! |---|---|---|
//! | `dispatch`, `api` | the inputs, outputs and parts of `Cluster`; rejoining | 15, 22 |
//! | `claim` | takeover | 9, 10, 12, 13, 15 |
//! | `ownership` | acks and fencing | 5, 8 |
//! | `replica` | replicas and promises | 4, 11, 18 |
//! | `lookups` | routing to a call's owner | 9 |
//! | `setup` | which member answers an initial INVITE | 27, SIP.md S3 |
//! | `maintenance` | handover, repair, anti-entropy | 16, 17, 19, 21 |
//! | `recovery` | restoring records from persistent storage | 31 |
//! | `stored` | the layouts of store entries and of extension fields | 31 |
//! | `records` | the record table, and this member's role for each call | 4, 8, 13 |
//! | `owner` | an owned call and its held outputs (output commit) | 5 to 8, 14, 17, 20, 23, 40 |
//! | `lineage` | what a record descends from | 20, 22 |
//! | `context` | view, links, failure detection, the majority, timers | 1, 18, 26, 36 |
//! | `membership`, `view`, `ring` | SWIM and the hash ring | 1, 3, 37 |

mod api;
mod claim;
mod context;
mod dispatch;
pub mod effect;
mod lineage;
mod lookups;
mod maintenance;
pub mod membership;
mod message_queue;
pub mod named_record;
mod owner;
mod ownership;
pub mod policy;
mod records;
pub mod recovery;
mod replica;
pub mod ring;
mod sabotage;
mod setup;
pub mod stats;
mod stored;
#[cfg(test)]
mod test_fixtures;
#[cfg(test)]
mod tests;
pub mod view;
pub mod wire;
mod work_queue;

pub use api::{
    Connectivity, ConnectivityMut, Gauges, Outage, Owned, OwnedMut, Persistence, RecordStatus,
    Records, Routing, Setup, SetupMut, TableSizes,
};
pub use dispatch::Cluster;
pub use owner::{Fork, Reconciled};
pub use sabotage::{Break, Sabotage};
pub use setup::{AUTHENTICATED, PlacementConstraint};
