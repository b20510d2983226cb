//! The registrar (RFC 3261 10.3): pure functions that apply REGISTER requests to a user's bindings
//! and merge replicas. The caller provides storage, replication and time.
//!
//! A REGISTER passes through these steps:
//!
//! 1. [`screen`] rejects unsupported extensions and foreign domains, and returns the
//!    address-of-record (AOR).
//! 2. The caller authenticates the request and loads that user's [`Bindings`].
//! 3. [`Bindings::apply`] applies the request and returns the response. Its [`BindingChange`]
//!    indicates whether the bindings must be replicated.
//!
//! Three functions compute an AOR: [`aor_of`] for any SIP URI, [`aor_among`] for a URI in one of
//! the local domains, and [`aor_in`] for the To header of a request.

// For endpoints that register at a PBX behind callring: which of its servers have the registration.
#[doc(hidden)]
pub mod at_servers;
mod bindings;
mod dormant;
pub(crate) mod entry;
mod gruu;
// For the same endpoints: the user names and Contact URIs under which the PBX knows them.
#[doc(hidden)]
pub mod proxied;
mod push;
mod request;
mod sequence;
#[cfg(test)]
mod tests;
mod update;

pub use bindings::{Binding, Bindings};
pub use gruu::Callee;
pub use push::{PushParams, TokenId};
pub use request::{RegisterRejection, aor_among, aor_in, aor_of, flow_to_bind, screen};
pub use update::{BindingChange, RegisterPolicy, RegisterResponse, RegistrationLimits};
