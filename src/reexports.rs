//! The modules that `callring` exports from `callring-runtime` and `callring-media`.
//!
//! Each lists its public items by name, so that an item which is public only for the program does
//! not become part of the API. The glob imports give the program the rest under the same path.

/// The cluster's PKI: certificates and secrets that `callring pki` creates and `callring node`
/// reads.
///
/// A PKI directory contains `ca.pem`, `ca.key` (needed only to issue certificates), `cluster.key`
/// (the same on every node), `NAME.pem` and `NAME.key` for each node, and optionally `revoked`.
pub mod pki {
    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub use callring_runtime::pki::rotation;
    #[cfg(feature = "server")]
    pub(crate) use callring_runtime::pki::*;
    #[doc(inline)]
    pub use callring_runtime::pki::{
        CA_KEY, CA_PEM, CLUSTER_KEY, ClusterSecrets, DEFAULT_DIR, Identity, PkiError, REVOKED,
        Revocations, load, secret,
    };
    #[doc(hidden)]
    pub use callring_runtime::pki::{Pki, USUAL_DIR};
    #[cfg(feature = "server")]
    #[doc(inline)]
    pub use callring_runtime::pki::{check_name, init, issue, revoke};

    #[cfg(feature = "server")]
    #[doc(hidden)]
    pub mod tokens {
        pub use callring_runtime::pki::tokens::{Issued, Token, TokenRecord, list, open, revoke};
    }
}

/// Durable storage for a member's records, from which the cluster recovers after all members were
/// down: a file, Redis, or your own [`Store`](store::Store).
pub mod store {
    #[cfg(feature = "redis")]
    #[doc(inline)]
    pub use callring_runtime::store::Redis;
    #[cfg(feature = "server")]
    pub(crate) use callring_runtime::store::*;
    #[doc(inline)]
    pub use callring_runtime::store::{Archive, Disk, EXPIRY, Key, Store, StoreOptions};
    #[doc(hidden)]
    pub use callring_runtime::store::{DiskContents, Keeping};
}

/// The registry of functions that durable tasks run, both built-in and an embedder's. Unlike the
/// core, they may wait, open connections and read clocks. Results return to the core as bytes.
pub mod tasks {
    #[doc(hidden)]
    pub use callring_runtime::tasks::TaskResult;
    #[doc(inline)]
    pub use callring_runtime::tasks::{Tasks, post};
}

// The remaining modules are public for the binary, the tests and the paths of earlier releases.

#[doc(hidden)]
pub mod node {
    #[allow(deprecated)]
    pub use callring_runtime::node::NodeHandle;
    #[cfg(feature = "server")]
    pub(crate) use callring_runtime::node::*;
    pub use callring_runtime::node::{
        AdminService, ClusterConfig, DrainTimeout, LEAVE_FLUSH, MembershipPreset, NONCE_EPOCH,
        Node, NodeConfig, NodeFailed, Pki, Placement, RevocationReport, RevokeError, Scope,
        SipCertificate, SipLimits, SipListener, StartError, Transport, Undrained,
    };
}

#[doc(hidden)]
pub use callring_runtime::dns;

#[doc(hidden)]
pub mod text_file {
    pub use callring_runtime::util::text_file::{
        CONFIG_MAX, PEM_MAX, SECRET_MAX, TextFileCause, TextFileError, USERS_MAX, read, read_from,
    };
}

#[doc(hidden)]
pub mod http {
    #[cfg(feature = "server")]
    pub(crate) use callring_runtime::http::*;
    pub use callring_runtime::http::{Client, Failed, HttpError, Url};
}

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod media {
    pub(crate) use callring_media::media::*;
    pub use callring_media::media::{
        Capacity, Drain, Engine, EngineConfig, EngineId, EngineReport, EngineSession, Engines,
        Fault, MediaError, Session, with_media_tasks, with_sound,
    };

    pub mod pcm {
        pub(crate) use callring_media::audio::pcm::tone;
        pub use callring_media::audio::pcm::{RATE, from_alaw, from_ulaw, wav};
    }
}

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod remote {
    pub(crate) use callring_media::remote::*;
    pub use callring_media::remote::{
        Application, Exchange, Outlet, RemoteApp, RemoteApps, WebhookClient,
    };
}
