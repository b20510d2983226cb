//! The [`Hooks`] through which an application routes, limits and accounts for the calls of a B2BUA.
//!
//! `app` runs the B2BUA and calls the hooks, `bridged_call` is their handle on a call, and `ids`
//! keeps their timers and tasks apart from those of the B2BUA.

mod app;
mod bridged_call;
mod ids;
pub(crate) mod state;

use std::fmt::Debug;

use callring_app::{Event, Message, Reply, Source};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::app::HookedB2bua;
pub use self::bridged_call::BridgedCall;
pub use self::state::HookedState;
use crate::media::relay_session::CallSide;
use crate::routing::{Plan, Router};

/// The decisions and side effects of a B2BUA that has state of its own. Pass it to
/// [`B2bua::with_hooks`](crate::B2bua::with_hooks).
///
/// The rules of [`App`](callring_app::App) apply: keep all data about a call in its state, and do
/// not block. A hook may run again on another node after a failure, but only one run takes effect.
pub trait Hooks: Send + Sync + 'static {
    /// The per-call state. It is stored apart from the state of the B2BUA itself.
    type State: Serialize + DeserializeOwned + Default + Debug + Send + 'static;

    /// The version of [`Hooks::State`]. See [`App::STATE_VERSION`](callring_app::App).
    const STATE_VERSION: u16 = 1;

    /// Returns the name that identifies the application in records and on the command line.
    fn name(&self) -> &'static str;

    /// Converts the postcard-encoded [`Hooks::State`] of an earlier version. Returns `None` if that
    /// version cannot be converted.
    #[must_use]
    fn upgrade(version: u16, state: &[u8]) -> Option<Self::State> {
        let _ = (version, state);
        None
    }

    /// Routes a new call with [`BridgedCall::connect`] or [`BridgedCall::reject`]. To decide later,
    /// start a task or a timer, and call one of them in [`Hooks::on_event`]. A call that is still
    /// undecided after three minutes is rejected with 500.
    fn on_invite(&self, call: &mut BridgedCall<'_, Self::State>, invite: &Message);

    /// Called when the callee has answered. A transfer or a redial does not repeat it.
    fn on_answer(&self, call: &mut BridgedCall<'_, Self::State>) {
        let _ = call;
    }

    /// Called before an in-dialog request from `side`, such as an INFO or a REFER, is forwarded.
    /// Return a final response to send that instead.
    fn on_request(
        &self,
        call: &mut BridgedCall<'_, Self::State>,
        side: CallSide,
        request: &Message,
    ) -> Option<Reply> {
        let _ = (call, side, request);
        None
    }

    /// Handles the events of the hooks' own timers, tasks and shared records, [`Event::Signal`] and
    /// [`Event::Adopted`].
    fn on_event(&self, call: &mut BridgedCall<'_, Self::State>, event: Event) {
        let _ = (call, event);
    }

    /// Called last for every call whose state a node can read, whether or not it was answered, and
    /// also after another hook has panicked. A task that it starts survives the node's failure.
    fn on_end(&self, call: &mut BridgedCall<'_, Self::State>) {
        let _ = call;
    }

    /// Returns the router that identifies peers, and that routes the transfers and redirects which
    /// a [`Plan`] asks the B2BUA to execute. The default has no peers, and rejects those with 403.
    fn router(&self) -> &dyn Router {
        &reject_all
    }
}

fn reject_all(_: &Message, _: Source<'_>) -> Result<Plan, Reply> {
    Err(Reply::new(403))
}
