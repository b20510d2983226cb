//! The shard: one worker thread's share of a node. It joins the SIP stack, the cluster layer and
//! the applications into one sans-IO state machine.
//!
//! Each call runs on one member of the cluster, its *owner*. The call's *record* is its encoded
//! state, which is replicated to other members so that one of them can take over. The *gate* holds
//! outputs until the state behind them is replicated (output commit).
//!
//! To run a [`Shard`], pass it inputs and drain [`Shard::poll_output`]. Then sleep until the next
//! input or [`Shard::next_deadline`]. At the deadline, call [`Shard::handle_timeout`] and drain
//! again.
//!
//! ```text
//!   Input::Sip ──> ingress ──> the call runs (sip, app) ──> its record, its outputs
//!                    │                                        │           │
//!                    │                                   replication    gate ── policy
//!                    │                                                    │      │
//!                    └─ not here: route to owner          sent at once <──┘    held
//!                                                         sent <── Effect::Release ┘
//! ```
//!
//! A shard consists of components, each of which borrows only the state that it needs. Components
//! never call back: they return follow-up work to the dispatcher. A new feature with its own timers
//! is one more component. It keeps its own state, takes the shard context as an argument, and gets
//! its inputs and timeouts from the dispatcher.
//!
//! Imports run in one direction. `common` is at the bottom, then come the services `transport`,
//! `admission` and `auth`, the `context` that holds them, the components, and `dispatch` on top.

mod admission;
mod allow;
mod auth;
mod call_runner;
mod call_state;
mod calls;
mod cdr_queue;
pub mod commit_policy;
mod common;
mod config;
mod connections;
mod context;
mod dialog_probes;
mod dispatch;
mod duties;
mod forwarded_response;
mod incoming_call;
mod ingress;
mod inspect;
mod originate;
mod orphan_dialogs;
mod partition;
mod peers;
mod pending_requests;
mod periodic;
mod proxy;
mod queues;
mod registrar;
mod shared_record;
mod startup_hold;
mod stored;
mod subscriptions;
mod trace;
mod transport;

pub use admission::Pace;
pub use calls::task_right::TaskRight;
pub use config::{Listener, Reach, Scope, ShardConfig, SharedAddress};
pub use dispatch::Shard;
pub use dispatch::test_probe::{RecordProbe, ShardTableSizes};
pub use originate::originate_once;
pub use peers::register_now;
pub use registrar::unregister;
pub use stored::plain_state;
