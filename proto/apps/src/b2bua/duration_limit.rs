//! Hangs up a call that has reached the limit on its duration.
//!
//! The timer belongs to the call and not to its state, so it runs on through transfers and redials.

use callring_app::{EndedBy, Reason, TimerId};

use super::state::Call;

/// Fires when the limit is reached.
pub(super) const TIMER: TimerId = 15;

/// Starts the timer at the call's first answer.
pub(super) fn start_if_answered(call: &mut Call<'_>) {
    if call.state.answered
        && let Some(limit) = call.state.max_duration.take()
    {
        call.set_timer(TIMER, limit);
    }
}

pub(super) fn on_timer(call: &mut Call<'_>) {
    call.explain_end(Reason::DurationLimit.by(EndedBy::Callring));
    call.hang_up_all();
}
