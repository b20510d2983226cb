//! callring: SIP applications whose calls survive the death of a node.
//!
//! An application handles each [`Event`] of a call and acts through [`Call`]. Its per-call state is
//! part of the call's record, which is replicated to other nodes. When a node dies, another node
//! handles the next request in the same dialog.
//!
//! ```no_run
#![doc = include_str!("../examples/uas.rs")]
//! ```
//!
//! This program runs standalone. Set [`NodeConfig::cluster`] to make it a cluster member; the
//! application does not change.
//!
//! # Where to start
//!
//! | | |
//! |---|---|
//! | writing an application | [`App`], with [`Event`], [`Call`] and [`Reply`] |
//! | SIP messages and DTMF | [`Message`], [`Message::digit`] |
//! | SDP | [`Reply::accept`] answers an offer with the given [`Media`] |
//! | outgoing calls | [`Dial`], used by [`Call::dial`] within a call or by [`Node::originate`] |
//! | asynchronous work: databases, HTTP | [`Call::run_task`], with functions in [`Tasks`] |
//! | values shared by all calls of a cluster | [`Call::shared`] |
//! | connecting endpoints | [`apps::B2bua`], with routing in code |
//! | embedding a node | [`Node::start`] with a [`NodeConfig`] |
//! | a complete server program | `callring::run`, with the `server` feature |
//!
//! `examples/` has a program for each.
//!
//! # Features
//!
//! All are enabled by default.
//!
//! - `server`: the `callring` binary, and `run`, which gives your application the same command
//!   line, configuration file, logging and admin interface. An embedded node does not need it:
//!   `callring = { version = "0.1", default-features = false }`.
//! - `rsip`: conversion to and from the types of the [rsip](https://docs.rs/rsip) crate
//!   (`Message::to_rsip`, `Reply::typed`).
//! - `redis`: a [`store`] in Redis.
//! - `otlp`: the export of traced calls to OpenTelemetry.

#[cfg(all(test, feature = "server"))]
mod golden_tests;
mod legacy;
mod reexports;
#[cfg(feature = "server")]
mod registrar;

// Modules of the server program. They are public for its tests and are not a stable API.
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod admin;
#[cfg(feature = "server")]
mod api;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod capture;
#[cfg(feature = "server")]
mod cdr;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod config;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod demo;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod preflight;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod service;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod trace;

#[cfg(feature = "server")]
use callring_media::http_client_config;
#[cfg(feature = "server")]
use callring_runtime::{config_reader, service_errors};
use callring_runtime::{runtime, util};

pub use callring_proto as proto;
#[doc(inline)]
pub use callring_proto::app::{
    App, AppSelection, Apps, BoxError, Call, Dial, EndCause, Event, LegId, Message, Method,
    OriginateError, PlacementHint, Reply, RequestId, SharedName, SharedRecord, SharedVersion,
    SignalError, SignalRejection, Source, Task, TaskError, TaskOutcome, TaskRun,
};
#[doc(inline)]
pub use callring_proto::base::ids::CallId;
#[doc(inline)]
pub use callring_proto::base::quota::{Quotas, SourcePinning};
#[doc(inline)]
pub use callring_proto::base::task::{Periodic, PeriodicRun};
#[cfg(feature = "rsip")]
#[doc(no_inline)]
pub use callring_proto::rsip;
#[doc(inline)]
pub use callring_proto::sip::sdp::{self, Media};
pub use legacy::*;
#[doc(inline)]
pub use node::{
    AdminService, ClusterConfig, DrainTimeout, MembershipPreset, Node, NodeConfig, NodeFailed,
    Placement, RevocationReport, RevokeError, Scope, SipCertificate, SipLimits, SipListener,
    StartError, Transport,
};
#[doc(inline)]
pub use pki::Pki;
pub use reexports::*;
#[doc(inline)]
pub use runtime::{
    ConnectionCounts, ConnectionInfo, DuplicateNodeName, FabricError, FabricStats, FabricTotals,
    LinkStats, NodeStats, StreamStats, TraceEvent, TraceEventKind,
};
#[doc(hidden)]
pub use runtime::{RecordedEvent, Recording};
#[cfg(feature = "server")]
pub use service::{run, run_with};
#[doc(inline)]
pub use tasks::Tasks;
#[doc(inline)]
pub use util::Dscp;

// The names of earlier releases.
#[cfg(feature = "server")]
#[doc(hidden)]
pub use self::remote as exchange;
#[doc(hidden)]
pub use self::{
    AppSelection as Choice, ConnectionCounts as Connections, ConnectionInfo as Standing,
    DrainTimeout as Undrained, DuplicateNodeName as Twin, EndCause as Cause,
    OriginateError as BeginError, PeriodicRun as Tick, PlacementHint as Placing, Quotas as Shares,
    RecordedEvent as Recorded, RevocationReport as Revoked, RevokeError as NotRevoked,
    SharedRecord as Shared, SignalRejection as Refusal, SourcePinning as Pin, TraceEvent as Tapped,
    TraceEventKind as Seen,
};
