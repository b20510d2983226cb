//! The replicated state of a call with hooks. `stored::hooks` defines its encoding.

use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use super::ids::IdTable;
use crate::b2bua::State;

/// The per-call state of a [`HookedB2bua`](super::HookedB2bua). It dereferences to the state of the
/// hooks.
#[derive(Default)]
pub struct HookedState<S> {
    pub(crate) b2bua: State,
    pub(crate) progress: Progress,
    pub(crate) hooks: S,
}

impl<S> Deref for HookedState<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.hooks
    }
}

impl<S: fmt::Debug> fmt::Debug for HookedState<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.hooks.fmt(f)
    }
}

/// How far the call has come, as its hooks see it.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// Whether the hooks have connected or rejected the call.
    pub(crate) is_routed: bool,
    /// The call's age at the answer.
    pub(crate) answered_at: Option<Duration>,
    /// The call's age when a party left it.
    pub(crate) ended_at: Option<Duration>,
    /// Whether the last hook has been called.
    pub(crate) is_finished: bool,
    pub(crate) timers: IdTable,
    pub(crate) tasks: IdTable,
}
