//! Tests of the cluster layer on a simulated fabric.
//!
//! Every frame is encoded and decoded, time is virtual, and all randomness comes from one seed. A
//! checker verifies the guarantees of PROTOCOL.md section 1. There is no SIP and no SWIM: calls are
//! logs of steps, and the tests build the views.

mod anti_entropy;
mod checker;
mod contention;
mod durable_writes;
mod evidence;
mod faults;
mod fuzz;
mod handover;
mod heartbeats;
mod lazy_records;
mod mutations;
mod named_record;
mod net;
mod queries;
mod record_age;
mod reports;
mod rules;
mod scenario;
mod script;
mod shard_silence;
mod uncovered;
mod witnesses;
mod world;
