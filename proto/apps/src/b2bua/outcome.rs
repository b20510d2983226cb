//! The results with which a feature module hands control back to the module that has called it.

/// Whether a handler that gets the first look at an event has dealt with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(super) enum Dispatch {
    /// The event needs no further handling.
    Consumed,
    /// The event also needs its ordinary handling. The handler may have changed the state.
    Continue,
}

/// Whether the call must give up its current target and dial the next.
///
/// The feature modules return this instead of dialling, because `attempt` imports them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextTarget {
    Due,
    NotDue,
}
