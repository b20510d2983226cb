//! Call queues, their agents and the pacing of outbound calls (QUEUES.md).
//!
//! A call's record holds its [`Ticket`]s. Each shard has one [`Queues`], whose *reporter* sends the
//! tickets of the shard's calls to the *host*. The host orders them, and sends each call an
//! [`Order`] when it is that call's turn. It replicates nothing, and is rebuilt from the reports
//! whenever the members change.
//!
//! This crate knows nothing about SIP. Agents and trunks are opaque strings.

mod directory;
mod host;
pub mod limits;
mod message;
mod reporter;
mod request;
mod shard;
mod term;
mod ticket;

pub use self::directory::{BUCKET_LIFETIME, BUCKETS, BucketValue, BucketWrite, Login};
pub use self::host::{ListedAgents, TrunkLimits};
pub use self::message::{Activity, Message};
pub use self::reporter::{CallTickets, Reporter};
pub use self::request::{
    AgentState, AgentStatus, CallerSelection, CallerStatus, QueueDetail, QueueError, QueueStatus,
    QueueTotals, Request, Response, Status, TrunkStatus,
};
pub use self::shard::{Effect, Environment, Queues};
pub use self::term::{ShardAddress, Term};
pub use self::ticket::{
    Agent, Assignment, Caller, CallerStage, Instruction, Miss, Order, Position, QueueName,
    RingOptions, Role, Strategy, Ticket, TicketId, WaitingDial,
};
