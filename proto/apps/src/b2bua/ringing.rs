//! Selects the ring timeout of each target, and the targets that remain after it has rung.

use std::time::Duration;

use callring_app::Callee;

use super::state::Call;
use crate::common::peer_table;
use crate::routing::dialler::ringing::{
    RING_BEFORE_NEXT, RING_MAX, is_network_failure, is_same_callee,
};
use crate::routing::{Plan, Router};

/// Returns whether neither the route nor its webhook has set a ring timeout.
pub(super) fn has_default_timeout(call: &Call<'_>) -> bool {
    Duration::from_millis(call.state.ring_ms) == Plan::DEFAULT_RING_TIMEOUT
}

/// Returns how long the current target may ring.
pub(super) fn timeout(router: &dyn Router, call: &Call<'_>) -> Duration {
    if !has_default_timeout(call) {
        return Duration::from_millis(call.state.ring_ms);
    }

    // A target that is unlikely to respond is no reason to cancel one that rings.
    let is_responsive = |target: &&String| {
        !call.is_target_down(target) && !peer_table(call).has_target_timed_out(target)
    };
    let mut remaining = call.state.targets.iter().filter(is_responsive);
    if call.state.is_emergency {
        RING_MAX
    } else if remaining.any(|target| follows_ringing(router, call, target)) {
        RING_BEFORE_NEXT
    } else if Callee::of(&call.state.current_target).is_some() || call.state.transfer().is_some() {
        // A phone has no queue, and a transferred party gets no early media.
        Plan::DEFAULT_RING_TIMEOUT
    } else {
        RING_MAX
    }
}

/// Returns how long the current server may take to send a response other than 100, if another
/// target can take its place.
pub(super) fn progress_timeout(call: &Call<'_>) -> Option<Duration> {
    if call.state.targets.is_empty() {
        return None;
    }

    let configured = call.state.failover.progress_timeout;
    configured.or(has_default_timeout(call).then_some(RING_BEFORE_NEXT))
}

/// Returns whether `target` is still tried after the current target has rung.
fn follows_ringing(router: &dyn Router, call: &Call<'_>, target: &str) -> bool {
    let state = &call.state;
    let is_repetition = || is_same_callee(router, &call.state.current_target, target);
    !state.failover.stops_after_ringing && (state.rings_again || !is_repetition())
}

/// Records that the current target has rung, if that rules out another target.
pub(super) fn on_rung(router: &dyn Router, call: &mut Call<'_>) {
    let mut remaining = call.state.targets.iter();
    if remaining.any(|target| !follows_ringing(router, call, target)) {
        call.state.has_rung = true;
    }
}

/// Lets the same callee ring again if the current target's failure is not the callee's doing.
pub(super) fn on_failed(call: &mut Call<'_>, status: u16) {
    if is_network_failure(status) && !call.state.failover.stops_after_ringing {
        call.state.has_rung = false;
    }
}

/// Removes the targets that are ruled out because the current one has rung.
pub(super) fn drop_ruled_out_targets(router: &dyn Router, call: &mut Call<'_>) {
    if call.state.has_rung {
        let mut targets = std::mem::take(&mut call.state.targets);
        targets.retain(|target| follows_ringing(router, call, target));
        call.state.targets = targets;
        call.state.has_rung = false;
    }
}
