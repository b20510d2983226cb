//! The wire protocol between nodes: frames with a fixed header and a postcard body.
//!
//! postcard is not self-describing, so bodies are frozen per protocol version. Every link uses
//! [`VERSION`]. A record's `state` is opaque, so a replica can store and return what it cannot
//! parse. `proto/tests/golden/` has a sample of every frame.

mod codec;
mod forwarded;
mod frame;
mod hello;
mod logins;
mod named_record;
mod peer_connection;
mod record;
mod relay;
mod setup;

pub use codec::{Address, DecodeError, HEADER_BYTES, Header, decode, encode, peek, split};
pub(crate) use forwarded::Forwarded;
pub use frame::{
    AntiEntropySummary, Bans, Batch, Claim, ClaimRejection, FailureHint, Frame, Gaps,
    HandoverRequest, Isolated, Keys, Locate, LocateResult, Located, Missed, Ping, Pong, Promise,
    PromiseRecord, RejectedRecord, RejectionReason, Release, ReplicaMark, ReplicationAck, TakeOver,
};
pub use hello::{Greeting, HELLO_HEAD_BYTES, Hello, HelloRefusal};
pub use logins::{LoginEndpoint, LoginEvent, LoginFailure, LoginReport};
pub use named_record::{MergeAck, MergeRequest};
pub use peer_connection::{ConnectionSearch, PeerConnection};
pub(crate) use record::PLACEHOLDER_OWNER;
pub use record::{Ending, Lease, Members, Record};
pub use relay::{Egress, LateRelay, NotOwner, Relay, RelayPayload, SignalAnswer};
pub use setup::{
    Abstention, InviteOutcome, OutcomeBatch, Reservation, ReservationBatch, ReservationResult,
    SilenceQuery, SilenceReply, Submit, TransactionQuery, TransactionReply, Verdict, Verdicts,
};

pub use crate::stored::strip_envelope;

/// The protocol version of every link.
pub const VERSION: u8 = 4;
