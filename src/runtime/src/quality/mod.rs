//! The audio quality of the legs that pass a media engine.
//!
//! The owner of a call takes a [`Sample`] of each endpoint's counters every few seconds, and before
//! it deletes the endpoint from the engine. The [`QualityLedger`] adds them up across engines, and
//! `score` turns the sums into a [`LegQuality`] for each leg. `peers` aggregates those by peer.

mod ledger;
mod peers;
mod report;
mod sample;
mod score;

pub use self::ledger::{AudioChange, CallFacts, QualityLedger};
pub use self::peers::{PeerLoss, PeerQuality};
pub use self::report::{DirectionQuality, LOSSY, LegQuality, Tenths};
pub use self::sample::{ReceiverReports, Sample, SequenceState};
