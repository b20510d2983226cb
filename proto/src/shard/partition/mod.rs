//! What a shard does about partitions: it finds out whether it is the one that is cut off, and
//! reconciles the calls that have had two owners (PROTOCOL.md rules 22, 29 and 36).

mod contact_probe;
mod discarded;
mod fork;
mod reconcile;
mod repair;
mod superseded_legs;

pub(crate) use self::contact_probe::ContactProbes;
pub(crate) use self::discarded::{DiscardedRecord, DiscardedRecords};
pub(crate) use self::reconcile::{Reconciler, SenderAction};
pub(crate) use self::repair::DialogRepair;
pub(crate) use self::superseded_legs::SupersededLegs;
