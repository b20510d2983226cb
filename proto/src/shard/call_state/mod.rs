//! The state of one call, in memory and in its record.

mod accounting;
mod active_call;
mod anti_amplification;
mod compress;
mod index_entry;
mod lingering;
mod pending_setup;
mod tasks;

pub(crate) use self::accounting::{CallAges, Delivery, MainLegEnd, remote_party};
pub use self::active_call::plain_state;
pub(crate) use self::active_call::{
    ActiveCall, DeferredRequest, InstantCount, ProbeResult, StateV2, from_and_to, read_state,
    uri_of,
};
pub(crate) use self::anti_amplification::SendBudget;
pub(crate) use self::index_entry::{IndexEntry, SourceHash};
pub(crate) use self::lingering::dialog_hash;
pub(crate) use self::pending_setup::PendingSetup;
