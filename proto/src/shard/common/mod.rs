//! The lowest layer of a shard: small types that all its components use.

pub(crate) mod codec;
mod deadlines;
mod gate;
mod identifiers;
mod node;
mod outbox;
mod queue_state;
mod queued_cdr;
mod sent_reports;
mod stats;
mod text;

pub(crate) use self::deadlines::{Deadlines, earliest};
pub(crate) use self::gate::{GatedCluster, GatedOutput, Requester, Trigger};
pub(crate) use self::identifiers::{
    Identifiers, RECORD_HEADER, RunId, is_position_key, is_user, key_of_registration, key_of_user,
    position_key,
};
pub(crate) use self::node::LocalNode;
pub(crate) use self::outbox::{Outbox, forward};
pub(crate) use self::queue_state::{ChangedTickets, QueueState, Settling};
pub(crate) use self::queued_cdr::QueuedCdr;
pub(crate) use self::sent_reports::{SentReport, SentReports};
pub(crate) use self::stats::{ShardStats, histogram, label};
pub(crate) use self::text::truncate_text;
