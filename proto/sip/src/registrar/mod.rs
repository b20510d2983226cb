//! The registrar (RFC 3261 10.3): pure functions that apply REGISTER requests to a user's bindings
//! and merge replicas. The caller provides storage, replication and time.

#[doc(hidden)]
pub mod at_servers;
mod bindings;
mod entry;
mod gruu;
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
pub use push::PushParams;
pub use request::{RegisterRejection, aor_among, aor_in, aor_of, flow_to_bind, screen};
pub use update::{BindingChange, RegisterPolicy, RegisterResponse, RegistrationLimits};

// The names of earlier releases.
#[doc(hidden)]
pub use self::{
    Binding as Phone, BindingChange as Change, Bindings as Book, PushParams as Push,
    RegisterPolicy as Terms, RegisterRejection as Refusal, RegisterResponse as Answer,
    RegistrationLimits as Rules,
};
