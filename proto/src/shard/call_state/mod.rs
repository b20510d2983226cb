//! The state of one call in memory. [`super::stored`] has its layout in a record.

mod accepted_signals;
mod accounting;
mod active_call;
mod anti_amplification;
mod index_entry;
mod lingering;
mod liveness;
mod lock;
mod pending_setup;
mod snapshot;
mod tasks;

pub(crate) use self::accepted_signals::{AcceptedSignals, SignalId};
pub(crate) use self::accounting::{Accounting, CallAges, Delivery, MainLegEnd, remote_party};
pub(crate) use self::active_call::{
    ActiveCall, DeferredRequest, InstantCount, LegSummary, ProbeResult, UnreadableCall,
    from_and_to, uri_of,
};
pub(crate) use self::anti_amplification::SendBudget;
pub(crate) use self::index_entry::{IndexEntry, SourceHash};
#[cfg(test)]
pub(crate) use self::lingering::Lingering;
pub(crate) use self::lingering::dialog_hash;
pub(crate) use self::liveness::{LivenessProbe, LivenessProbes};
pub(crate) use self::pending_setup::PendingSetup;
pub(crate) use self::snapshot::{CallSnapshot, SipSnapshot};
pub(crate) use self::tasks::{PendingTask, RejectedTask, Tasks};
