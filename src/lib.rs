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
//! | testing an application and its failover | `callring::testing`, with the `testing` feature |
//! | embedding a node | [`Node::start`] with a [`NodeConfig`] |
//! | a complete server program | `callring::Program`, with the `server` feature |
//!
//! `examples/` has a program for each.
//!
//! # Features
//!
//! All but `testing` are enabled by default.
//!
//! - `server`: the `callring` binary, and `Program`, which gives your application the same command
//!   line, configuration file, logging and admin interface. An embedded node does not need it:
//!   `callring = { version = "0.2", default-features = false }`.
//! - `rsip`: conversion to and from the types of the [rsip](https://docs.rs/rsip) crate
//!   (`Message::to_rsip`, `Reply::typed`).
//! - `redis`: a [`store`] in Redis.
//! - `otlp`: the export of traced calls to OpenTelemetry.
//! - `testing`: the module `testing`, which runs an application on a cluster in memory.

#[cfg(all(test, feature = "server"))]
mod golden_tests;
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
pub mod cli;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod config;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod preflight;
#[cfg(feature = "server")]
mod service;
#[cfg(feature = "server")]
mod service_manager;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod tools;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod trace;
#[cfg(feature = "server")]
mod vip;

// Applications.
#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(inline)]
pub use callring_proto::app::{
    App, AppSelection, Apps, BadLogin, BadUsers, Binding, BoxError, Call, CdrSink, Choose, Dial,
    Dialog, EndCause, EndedBy, Event, HangupOptions, HttpRequest, InDialogRequest, LegId, Login,
    Message, Method, MinorityPolicy, OriginateError, OutOfDialogRoute, Outcome, PeerLimitExceeded,
    PeerName, PeerRules, PlacementHint, Reason, RedialStage, RegistrarUrls, RegistrationLimits,
    Reliability, Reply, RequestId, SharedName, SharedRecord, SharedVersion, SignalError,
    SignalRejection, Source, Task, TaskError, TaskId, TaskOutcome, TaskRun, TimerId, Users,
};
#[doc(inline)]
pub use callring_proto::base::ids::CallId;
#[doc(inline)]
pub use callring_proto::base::peer::Registration;
#[doc(inline)]
pub use callring_proto::base::quota::{Quotas, SourcePinning};
#[doc(inline)]
pub use callring_proto::base::task::{Periodic, PeriodicRun};
// Nodes.
#[doc(inline)]
pub use callring_proto::io::{CallEnd, Histogram, RejectedRequest, Step, TraceRules};
// The parts of SIP messages and dialogs.
#[cfg(feature = "rsip")]
#[doc(no_inline)]
pub use callring_proto::rsip;
#[doc(inline)]
pub use callring_proto::sip::dialog::{DialogRole, DialogState, Session};
#[cfg(feature = "rsip")]
#[doc(inline)]
pub use callring_proto::sip::rsip_bridge::NotInRsip;
#[doc(inline)]
pub use callring_proto::sip::sdp::{self, Media};
#[doc(inline)]
pub use callring_proto::sip::{
    CSeq, Field, HeaderName, Host, Malformed, NameAddr, Param, Params, Scheme, SyntaxError, Uri,
    Via,
};
#[doc(inline)]
pub use callring_runtime::connections::{ConnectionCounts, ConnectionInfo, StreamStats};
#[doc(inline)]
pub use callring_runtime::membership::DuplicateNodeName;
#[doc(inline)]
pub use callring_runtime::node::{
    AdminService, ClusterConfig, DrainTimeout, MembershipPreset, Node, NodeConfig, NodeFailed,
    Placement, RevocationReport, RevokeError, Scope, SipCertificate, SipLimits, SipListener,
    StartError, Transport,
};
#[doc(inline)]
pub use callring_runtime::pki::Pki;
#[doc(inline)]
pub use callring_runtime::quic::FabricError;
#[doc(inline)]
pub use callring_runtime::stats::{FabricStats, FabricTotals, LinkStats, NodeStats};
#[doc(inline)]
pub use callring_runtime::tasks::Tasks;
#[doc(inline)]
pub use callring_runtime::trace_events::{TraceEvent, TraceEventKind, Tracing};
#[doc(inline)]
pub use callring_runtime::util::Dscp;
#[cfg(feature = "server")]
pub use cli::{Program, run, run_with};

#[cfg(feature = "testing")]
pub mod testing;

/// The built-in applications.
pub mod apps {
    #[doc(inline)]
    pub use callring_apps::routing::Router;
    #[doc(inline)]
    pub use callring_apps::{Answer, AnswerOptions, B2bua};

    /// The routing and the hooks of the [`B2bua`].
    pub mod b2bua {
        #[doc(inline)]
        pub use callring_apps::b2bua::{BridgedCall, CallSide, HookedB2bua, HookedState, Hooks};
        #[doc(inline)]
        pub use callring_apps::routing::{
            AddressField, Balance, FailoverPolicy, HeaderPolicy, Plan, Redirects, Router, Transfers,
        };
    }
}

/// The members of a cluster, as [`Node::view`] reports them, and its replication policy.
pub mod cluster {
    #[doc(inline)]
    pub use callring_proto::base::ids::{Incarnation, MemberId, NodeId, Version};
    #[doc(inline)]
    pub use callring_proto::cluster::policy::{
        AckPolicy, AlonePolicy, MergedPolicy, ReplicateFrom, Replication,
    };
    #[doc(inline)]
    pub use callring_proto::cluster::view::{
        MemberInfo, MemberState, Metadata, RecoveryState, Role, SharedIp, View,
    };
}

/// The paths over which endpoints reach the cluster: a connection, or a pair of UDP addresses.
pub mod flow {
    #[doc(inline)]
    pub use callring_proto::base::flow::{
        Connection, Flow, FlowId, OutboundListener, ShardPosition, TlsIdentity,
    };
}

/// The cluster's PKI: certificates and secrets that `callring pki` creates and `callring node`
/// reads.
///
/// A PKI directory contains `ca.pem`, `ca.key` (needed only to issue certificates), `cluster.key`
/// (the same on every node), `NAME.pem` and `NAME.key` for each node, and optionally `revoked`.
pub mod pki {
    #[doc(inline)]
    pub use callring_proto::sip::locator::{BadSealKeys, SealKey, SealKeys};
    #[doc(inline)]
    pub use callring_runtime::pki::{
        CA_KEY, CA_PEM, CLUSTER_KEY, ClusterSecrets, DEFAULT_DIR, Identity, PkiError, REVOKED,
        Revocations, load, secret,
    };
    #[cfg(feature = "server")]
    #[doc(inline)]
    pub use callring_runtime::pki::{check_name, init, issue, revoke};
}

/// Durable storage for a member's records, from which the cluster recovers after all members were
/// down: a file, Redis, or your own [`Store`](store::Store).
pub mod store {
    #[cfg(feature = "redis")]
    #[doc(inline)]
    pub use callring_runtime::store::Redis;
    #[doc(inline)]
    pub use callring_runtime::store::{Archive, Disk, EXPIRY, Key, Store, StoreOptions};
}

/// The registry of functions that durable tasks run, both built-in and an embedder's. Unlike the
/// core, they may wait, open connections and read clocks. Results return to the core as bytes.
pub mod tasks {
    #[doc(inline)]
    pub use callring_runtime::tasks::{Tasks, post};
}
