//! The application API: an [`App`] receives an [`Event`] and issues commands through a [`Call`].
//!
//! An application is synchronous and deterministic. Its state is plain data that is serialised with
//! the call, so the call's next owner continues from it after a failover. The same application runs
//! on a standalone node and in a cluster.

#[doc(hidden)]
pub mod agent;
mod application;
mod call;
mod erased;
mod event;
#[doc(hidden)]
pub mod inactivity;
#[doc(hidden)]
pub mod internal_dialog;
#[doc(hidden)]
pub mod pbx_rules;
mod peer_table;
mod registry;
#[doc(hidden)]
pub mod shared_record;
mod signal;
mod source;
mod unreadable;

pub use application::App;
pub use call::{Call, CallContext, Command, InDialogRequest, RedialStage, SkippedTarget, TimerId};
pub use callring_base::cdr::CdrSink;
pub use callring_base::error::{BoxError, OriginateError, SignalError, SignalRejection};
pub use callring_base::minority::MinorityPolicy;
pub use callring_base::peer::{PeerName, PeerRules};
pub use callring_base::reason::{EndedBy, Outcome, Reason};
pub use callring_base::task::{HttpRequest, Task, TaskError, TaskId, TaskOutcome, TaskRun};
#[doc(hidden)]
pub use callring_queues as queues;
pub use callring_sip::dialog::Dialog;
pub use callring_sip::digest::{BadLogin, Login};
pub use callring_sip::effect::{EndCause, LegId, RequestId};
pub use callring_sip::htdigest::{BadUsers, Users};
pub use callring_sip::leg::{Dial, HangupOptions, Leg, Reliability, Reply};
pub use callring_sip::message::Message;
pub use callring_sip::method::Method;
pub use callring_sip::registrar::{Binding, Callee, RegistrationLimits};
pub use erased::{AnyApp, AppStateError};
pub use event::Event;
pub use peer_table::{PeerLimitExceeded, PeerTable, PeerTarget};
#[doc(hidden)]
pub use registry::ProxyRoute;
pub use registry::{AppSelection, Apps, Choose, OutOfDialogRoute, PlacementHint, RegistrarUrls};
pub use shared_record::{SharedName, SharedRecord, SharedVersion};
pub use signal::{FlowLost, Phones, Signal};
pub use source::Source;
#[doc(hidden)]
pub use unreadable::UnreadableApp;
