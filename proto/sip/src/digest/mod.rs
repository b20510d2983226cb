//! Digest authentication, as client and as server (RFC 7616, RFC 8760, RFC 3261 22).
//!
//! Passwords never appear in any output, including `Debug`.

mod challenge;
mod client;
mod hash;
mod params;
#[doc(hidden)]
pub mod relay;
mod server;
mod users;

pub use client::{BadLogin, ChallengeOutcome, DigestClient, Login};
pub use hash::{Hash, SignedRequest};
pub use params::{nonce_of, realm_of, username_of};
pub use server::{AuthResult, ClaimedIdentity, DigestServer, Source};
