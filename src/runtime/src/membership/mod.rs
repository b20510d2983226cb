//! This node's membership of the cluster. The `control` task runs the membership protocol, and
//! `metadata` gossips what each member publishes about itself.

pub(crate) mod admission_weight;
pub(crate) mod control;
pub(crate) mod duplicate_name;
pub(crate) mod former_members;
pub(crate) mod join;
pub(crate) mod metadata;
mod nonce_epoch;
pub(crate) mod shared_ips;

#[cfg(feature = "server")]
pub use admission_weight::BACK_OFF_PERCENT;
pub use duplicate_name::DuplicateNodeName;
pub use nonce_epoch::NONCE_EPOCH;
