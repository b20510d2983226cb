//! Drives [`Forking`] for a route whose target is a registered user. Each fork is a leg.
//!
//! [`Forking`] decides which bindings ring and when they are cancelled, and is shared with the
//! webhook applications. This module supplies its side effects, and maps its timers and push tasks
//! to the IDs of a B2BUA call.

use std::time::Duration;

use callring_app::{
    Binding, Callee, Dial, HangupOptions, Leg, LegId, Message, Reply, Task, TaskId, TimerId,
};
use callring_sip::registrar::proxied;

use super::bridge::complete_invite;
use super::legs::invite_being_dialled;
use super::outcome::NextTarget;
use super::state::{Call, TargetKind, set_failure_reason};
use super::{replaces, ringing};
use crate::routing::dialler::forking::{
    ForkDialler, ForkDriver, ForkPath, ForkTimer, Forking, ForkingEnd, UserBindings,
};
use crate::routing::dialler::rights::{ChosenBy, Target};
use crate::routing::dialler::ringing::RING_BEFORE_NEXT;
use crate::routing::{AddressField, Router};

/// The first task ID for push notifications.
pub(super) const PUSH_TASK: TaskId = 2;
/// The timer ID of each of the forking's timers.
const TIMERS: [(TimerId, ForkTimer); 3] = [
    (4, ForkTimer::Poll),
    (5, ForkTimer::Ring),
    (6, ForkTimer::Probe),
];

/// Executes the actions of a [`Forking`] on a B2BUA call.
pub(super) struct Driver<'a> {
    call: Call<'a>,
    /// The INVITE that the forks repeat, and the router. They are needed only to dial.
    invite: Option<(Message, &'a dyn Router)>,
}

impl ForkDriver<LegId> for Driver<'_> {
    fn leg(&self, fork: LegId) -> Option<&Leg> {
        self.call.context().legs.leg(fork)
    }

    fn cancel(&mut self, fork: LegId, options: HangupOptions) {
        self.call.at(fork).hang_up_with(options);
    }

    fn look_up(&mut self, user: &str) {
        self.call.look_up_bindings(user);
    }

    fn push(&mut self, number: TaskId, task: Task) {
        self.call.run_task(PUSH_TASK + number, task.best_effort());
    }

    fn set_timer(&mut self, timer: ForkTimer, after: Duration) {
        for (id, _) in TIMERS.into_iter().filter(|(_, kind)| *kind == timer) {
            self.call.set_timer(id, after);
        }
    }

    fn best_failure(&self) -> Option<u16> {
        self.call
            .state
            .best_failure
            .as_ref()
            .map(|best| best.status)
    }

    fn record_failure(&mut self, failure: Reply) {
        self.call.state.record_failure(failure);
    }
}

impl ForkDialler<LegId> for Driver<'_> {
    fn dial(&mut self, binding: &Binding, path: ForkPath) -> Option<LegId> {
        let (invite, router) = self.invite.as_ref()?;
        let call = &mut self.call;

        let from = &call.at(call.state.caller).dialog().remote_uri;
        let mut dial = match path {
            ForkPath::Contact => Dial::new(&binding.uri, from),
            ForkPath::Flow => Dial::to_phone(binding, from),
        };
        dial = complete_invite(call, dial, invite);
        dial.ring_timeout = ringing::timeout(*router, call);

        // If a UA registers at a PBX through callring, the PBX gets a Contact with a token, and
        // sends its calls for the UA to that Contact. The token selects one binding.
        if Callee::of(&call.state.current_target).is_some_and(proxied::is_token)
            && let Some(uri) = proxied::uri_with_number(invite, binding)
        {
            // Some gateways take the number from To.
            if call.state.header_policy.address(AddressField::To).is_none() {
                dial.to = format!("<{uri}>");
            }
            dial.target = uri;
        }

        dial = replaces::direct_to_dialog(call, dial, invite);
        // With `others` set, the core soon gives up on a silent target in favour of the next one.
        // Waking a UA by push notification (`wake`) takes longer, so the flag is then cleared.
        dial.has_alternative &= binding.wake.is_none();

        let user = call.state.current_target.clone();
        let target = Target::new(&user, ChosenBy::Registration(binding));
        let priority = call.state.priority();
        target
            .dialled_as(invite.request_uri())
            .start_leg(call, *router, dial, priority)
            .ok()
    }
}

fn driver<'a>(call: &'a mut Call<'_>) -> Driver<'a> {
    let call = call.at(call.leg());
    Driver { call, invite: None }
}

/// Starts forking to the bindings of `user`.
pub(super) fn begin(call: &mut Call<'_>, user: &str) {
    // By default, a caller waits no longer than this for a phone that is not ringing.
    let ring = if ringing::has_default_timeout(call) {
        RING_BEFORE_NEXT
    } else {
        Duration::from_millis(call.state.ring_ms)
    };
    call.state.forking = Some(Forking::start(&mut driver(call), user, ring));
}

/// Runs a step of the forking, if the call has one. The next target is due if the forking has ended
/// without an answer.
pub(super) fn step(
    call: &mut Call<'_>,
    step: impl FnOnce(&mut Forking<LegId>, &mut Driver<'_>) -> Option<ForkingEnd>,
) -> NextTarget {
    // The forking is detached during the step, because the driver borrows the whole call.
    let Some(mut forking) = call.state.forking.take() else {
        return NextTarget::NotDue;
    };

    let end = step(&mut forking, &mut driver(call));
    let has_rejection = forking.has_rejection();
    call.state.forking = Some(forking);

    match end {
        None => return NextTarget::NotDue,
        Some(ForkingEnd::Unanswered(status, reason)) => set_failure_reason(call, status, reason),
        Some(ForkingEnd::Rejected) => {
            // The failover policy applies only if one of this user's UAs has rejected the call.
            if has_rejection && let Some(best) = &call.state.best_failure {
                call.state.on_rejected(best.status, TargetKind::User);
            }
        }
    }

    stop(call);
    NextTarget::Due
}

/// Handles the result of a location lookup, and dials the bindings that it has found.
pub(super) fn on_bindings(
    router: &dyn Router,
    call: &mut Call<'_>,
    lookup: UserBindings<'_>,
) -> NextTarget {
    let Some(invite) = invite_being_dialled(call) else {
        return NextTarget::NotDue; // The call was cancelled or answered.
    };

    let target = call.state.current_target.clone();
    step(call, |forking, driver| {
        // The driver of `step` cannot dial, because it has no INVITE.
        let mut dialler = Driver {
            call: driver.call.at(driver.call.leg()),
            invite: Some((invite, router)),
        };
        forking.on_bindings(&mut dialler, &target, lookup)
    })
}

/// Handles a timer if it belongs to the forking.
pub(super) fn on_timer(router: &dyn Router, call: &mut Call<'_>, id: TimerId) -> NextTarget {
    let Some((_, timer)) = TIMERS.into_iter().find(|(timer_id, _)| *timer_id == id) else {
        return NextTarget::NotDue;
    };

    // Forks that may ring longer end by the ring timeouts of their legs.
    let rings_on = timer == ForkTimer::Ring
        && ringing::has_default_timeout(call)
        && ringing::timeout(router, call) > RING_BEFORE_NEXT
        && call.state.forks().next().is_some();
    if rings_on {
        call.set_timer(id, RING_BEFORE_NEXT);
        return NextTarget::NotDue;
    }

    step(call, |forking, driver| forking.on_timer(driver, timer))
}

/// Ends the forking because the current leg has answered or has forwarded the call.
pub(super) fn on_answered(call: &mut Call<'_>) {
    let winner = call.dialled();
    step(call, |forking, driver| {
        forking.on_answered(driver, winner);
        None
    });
    stop(call);
}

/// Clears the forking state and its timers.
pub(super) fn stop(call: &mut Call<'_>) {
    if call.state.forking.take().is_some() {
        for (id, _) in TIMERS {
            call.cancel_timer(id);
        }
    }
}
