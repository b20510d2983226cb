//! A sans-IO SIP stack (RFC 3261 and extensions): message parsing and building, transactions,
//! dialogs, digest authentication, a registrar and DNS resolution.
//!
//! A `leg` is one dialog with its transactions, and a `call` is a set of legs. One cluster member,
//! the *owner*, runs a call. It replicates the call's state as a *record*, from which another
//! member can take the call over. The lints below ensure that no network input can cause a panic.
#![cfg_attr(
    not(test),
    deny(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::indexing_slicing,
        clippy::string_slice,
        clippy::arithmetic_side_effects,
        clippy::panic,
        clippy::unreachable
    )
)]

pub mod call;
mod capabilities;
#[cfg(test)]
mod complexity_tests;
pub mod dialog;
pub mod digest;
mod dtmf;
pub mod effect;
mod fast_path;
pub mod framing;
pub mod header;
pub mod htdigest;
pub mod leg;
mod lines;
pub mod locator;
pub mod message;
pub mod method;
pub mod nat;
pub mod orphan_2xx;
pub mod parse;
pub mod register_client;
pub mod registrar;
pub mod repair;
pub mod resolve;
#[cfg(feature = "rsip")]
pub mod rsip_bridge;
mod scan;
pub mod screening;
pub mod sdp;
mod simd;
pub mod stateless_proxy;
pub mod status;
mod stored;
pub mod stun;
#[cfg(test)]
mod testing;
pub mod transaction;
pub mod uri;
mod utf8;
mod validate;
pub mod write;

pub use header::{CSeq, HeaderName, NameAddr, Param, Params, Via};
pub use message::{Field, Message};
pub use method::Method;
pub use parse::Malformed;
pub use scan::SyntaxError;
pub use uri::{Host, Scheme, Uri, UriBuf};
pub use write::{BuildError, RequestBuilder, ResponseBuilder};
