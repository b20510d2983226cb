//! Lets a new call wait for a PBX that has stopped responding, because the PBX may only have
//! stalled (NAMES.md N27).
//!
//! A call normally skips a target that has missed an OPTIONS ping (it is *down*), and soon leaves
//! one that does not respond. The next target of a PBX route is a spare PBX, however. The spare may
//! lack the trunk, and a call that begins there stays there. A PBX is therefore dialled for up to
//! 8 s, unless it counts as *lost* earlier. Once it is lost, the phones' requests fail over too.

use std::time::Duration;

use callring_app::{Dial, TimerId};
use callring_sip::leg::Leg;

use super::outcome::NextTarget;
use super::state::Call;
use crate::common::peer_table;
use crate::routing::{Router, dialler};

/// Fires periodically, to check whether the OPTIONS pings have found the PBX lost.
pub(super) const CHECK_TIMER: TimerId = 13;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Ends the wait whatever the pings show. It follows the INVITE's retransmission at 7.5 s.
pub(super) const LIMIT_TIMER: TimerId = 14;
const LIMIT: Duration = Duration::from_secs(8);

/// Removes and returns the next target. A PBX that is down or has timed out keeps its place until
/// it is lost.
pub(super) fn take_target(
    router: &dyn Router,
    call: &Call<'_>,
    targets: &mut Vec<String>,
) -> Option<String> {
    let peers = peer_table(call);
    let first = targets
        .iter()
        .position(|target| !peers.is_target_lost(target));
    let is_stalled_pbx = |target: &str| {
        (call.is_target_down(target) || peers.has_target_timed_out(target)) && router.is_pbx(target)
    };

    match first {
        Some(index) if is_stalled_pbx(&targets[index]) => Some(targets.remove(index)),
        _ => dialler::take_target(call, targets),
    }
}

/// If the current target is a PBX and other targets remain, replaces the core's short timeout for a
/// first response with this module's timers.
pub(super) fn begin_wait(router: &dyn Router, call: &mut Call<'_>, dial: &mut Dial) {
    if dial.has_alternative && router.is_pbx(&call.state.current_target) {
        // With `others` set, the core would give up on a silent target after a short time.
        dial.has_alternative = false;
        call.set_timer(CHECK_TIMER, CHECK_INTERVAL);
        call.set_timer(LIMIT_TIMER, LIMIT);
    }
}

/// Handles one of the timers. The next target is due if the wait is over and one of the remaining
/// targets is up.
pub(super) fn on_timer(router: &dyn Router, call: &mut Call<'_>, id: TimerId) -> NextTarget {
    let context = call.context();
    let leg = call.state.callee.and_then(|leg| context.legs.leg(leg));
    let is_waiting_for_pbx =
        leg.is_some_and(Leg::awaits_first_response) && router.is_pbx(&call.state.current_target);
    if !is_waiting_for_pbx {
        call.cancel_timer(LIMIT_TIMER);
        return NextTarget::NotDue;
    }

    call.set_timer(CHECK_TIMER, CHECK_INTERVAL);

    let has_spare = call
        .state
        .targets
        .iter()
        .any(|target| !call.is_target_down(target));
    let is_wait_over =
        || id == LIMIT_TIMER || peer_table(call).is_target_lost(&call.state.current_target);
    if has_spare && is_wait_over() {
        NextTarget::Due
    } else {
        NextTarget::NotDue
    }
}
