//! Routes a request through the dial plan, and applies the route to the call's state. A new call,
//! a forwarded one and a transfer all pass here.
//!
//! Applying a route fills in the targets in the order in which to try them, the header policy, the
//! ring timeout and the failover policy.

use callring_app::{Message, Reply, Source, Task, TaskId};

use super::state::Call;
use super::{auto_answer, challenges, redial};
use crate::common::ms;
use crate::routing::dialler::internal::InternalTarget;
use crate::routing::{Plan, Router, Transfers, balance};

/// The task that queries the routing webhook.
pub(super) const ROUTE_TASK: TaskId = 1;

/// Routes `request`, which came from `source`, and stores the route in the call's state. `invite`
/// is the INVITE that the targets are sent, which differs from `request` in a transfer or a
/// forwarding. Returns the task of the route's webhook, if it has one.
///
/// # Errors
/// The rejection, if the request has no route. The state is then unchanged.
pub(super) fn route_and_apply(
    router: &dyn Router,
    call: &mut Call<'_>,
    request: &Message,
    source: Source<'_>,
    invite: &Message,
) -> Result<Option<Task>, Reply> {
    if let Some(route) = router.application_route(request, source) {
        let target = InternalTarget::application(route, request.request_uri());
        let target = target.ok_or_else(|| Reply::new(404))?;
        apply_plan(router, call, Plan::default(), request, source, invite);
        call.state.current_target.clear();
        call.state.set_internal_target(target);
        return Ok(None);
    }

    let plan = router.route(request, source)?;
    Ok(apply_plan(router, call, plan, request, source, invite))
}

/// Like [`route_and_apply`], with the plan that the router has returned.
pub(super) fn apply_plan(
    router: &dyn Router,
    call: &mut Call<'_>,
    mut plan: Plan,
    request: &Message,
    source: Source<'_>,
    invite: &Message,
) -> Option<Task> {
    // An INVITE with credentials returns to the server that challenged it, despite load balancing.
    let retry = challenges::targets_of_retry(call, request, &plan);
    call.state.targets = retry.unwrap_or_else(|| balance::ordered_targets(call, &mut plan));
    call.state.header_policy = plan.header_policy;
    auto_answer::restrict(router, call, invite, source);

    call.state.redial = None;
    if plan.redials {
        redial::prepare(call, plan.hold, invite);
    }
    challenges::drop_other_targets(call, request);

    call.state.redirect_history.redirects = plan.redirects;
    call.state.ring_ms = ms(plan.ring_timeout);
    call.state.passes_transfers = plan.transfers == Transfers::Pass;
    call.state.failover = plan.failover;
    call.state.early_media = plan.early_media;
    // An emergency call remains one if it is forwarded.
    call.state.is_emergency |= plan.is_emergency;
    call.state.rings_again = plan.rings_again || call.state.is_emergency;
    call.state.executes_transfers |= plan.transfers == Transfers::Execute;

    plan.webhook
}
