//! The back-to-back user agent (B2BUA): bridges an incoming leg to an outgoing one.
//!
//! It gets targets from a `Router` and tries them in order. It forwards responses, re-INVITEs,
//! UPDATEs, INFOs and REFERs between the legs, or executes a REFER itself, and ends each leg when
//! the other ends. Both legs are stored in one replicated record.
//!
//! The *current leg* is the one to which a `Call` handle refers: at first the leg of the event, and
//! another after `call.at(leg)`. A *target* is a URI to which a route sends a call.
//!
//! The modules form layers, and each imports only from its own layer and those below it:
//!
//! 1. Types and pure functions, such as `offer_answer`.
//! 2. `state`, the queries in `legs`, and the translation of messages in `bridge`.
//! 3. `plan`, which applies a route with the help of `challenges` and `redial`.
//! 4. The features, such as `transfer`, `replaces`, `forking` and `in_dialog`. If the next target
//!    is due, they return that to their caller.
//! 5. `attempt`, which dials the targets and responds to the caller, and `replacement`.
//! 6. This module, which dispatches the events, and `media_relay`, `auto_relay` and `hooks`, which
//!    wrap it.

mod attempt;
mod auto_answer;
pub mod auto_relay;
mod bridge;
mod challenges;
mod delayed_offer;
mod duration_limit;
mod forking;
mod forwarding;
pub(crate) mod hooks;
mod in_dialog;
mod legs;
mod mark;
pub mod media_relay;
mod nat;
mod offer_answer;
mod outcome;
mod peer_profiles;
mod plan;
mod redial;
mod redirect;
mod refer;
mod reinvite;
mod relay_need;
pub(crate) mod relay_queue;
mod relay_tones;
mod replacement;
mod replaces;
mod ringing;
mod silent_pbx;
pub(crate) mod state;
mod transfer;

use std::fmt;
use std::sync::Arc;

use callring_app::{
    App, Call, Event, LegId, Message, Method, PeerRules, Reply, RequestId, TaskId, TaskOutcome,
    TimerId,
};

pub use self::hooks::{BridgedCall, HookedB2bua, HookedState, Hooks};
use self::mark::NO_MARK;
use self::outcome::{Dispatch, NextTarget};
use self::replaces::{LookupResult, LookupStart};
pub use self::state::State;
pub use crate::media::relay_session::CallSide;
use crate::routing::dialler::forking::{UserBindings, log_push_failure};
use crate::routing::{B2BUA_APP, Router};

/// The timer IDs that the submodules use.
const TIMERS: std::ops::RangeInclusive<TimerId> = reinvite::RETRY_TIMER..=duration_limit::TIMER;

/// A back-to-back user agent that routes each incoming call and bridges the two legs.
#[derive(Clone)]
pub struct B2bua {
    router: Arc<dyn Router>,
}

impl fmt::Debug for B2bua {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("B2bua")
    }
}

impl B2bua {
    /// Creates a B2BUA that routes calls with `router`: a [`Router`], or a closure
    /// `Fn(&Message, Source<'_>) -> Result<Plan, Reply>`.
    #[must_use]
    pub fn new(router: impl Router) -> Self {
        Self {
            router: Arc::new(router),
        }
    }

    /// Creates a B2BUA with state of its own, which `hooks` route, limit and account for.
    #[must_use]
    pub const fn with_hooks<H: Hooks>(hooks: H) -> HookedB2bua<H> {
        HookedB2bua { hooks }
    }
}

/// Takes the steps that any event may have made due. Each checks the state for itself.
fn take_due_steps(router: &dyn Router, call: &mut Call<'_, State>) {
    attempt::dial_transfer(router, call);
    replacement::advance(call);
    reinvite::sync_sdp(call, None);
    duration_limit::start_if_answered(call);
}

fn handle_event(router: &dyn Router, call: &mut Call<'_, State>, event: Event) {
    // A replacement by another call, or a redial of a lost server, takes its own events first.
    if replacement::on_event(router, call, &event) == Dispatch::Consumed {
        return;
    }
    if redial::on_event(router, call, &event) == Dispatch::Consumed {
        return;
    }

    match event {
        Event::Request {
            id,
            message,
            initial: true,
        } => {
            let route = router.route(&message, call.source());
            attempt::on_invite(router, call, id, &message, route);
        }
        Event::Request { id, message, .. } if *message.method() == Method::Refer => {
            on_refer(router, call, id, &message);
        }
        Event::Request { id, message, .. } => {
            if auto_answer::is_forbidden(router, call, &message) {
                return call.respond(id, Reply::new(403));
            }
            in_dialog::forward(call, id, &message, None);
        }
        Event::Progress {
            mark: NO_MARK,
            message,
        } => attempt::on_progress(router, call, &message),
        Event::Response {
            mark: NO_MARK,
            method: Method::Invite,
            message,
        } if attempt::is_current_attempt(call) => {
            attempt::on_final_response(router, call, message.as_ref());
        }
        Event::Response {
            mark,
            method,
            message,
        } => in_dialog::on_response(call, mark, &method, message.as_ref()),
        Event::Ended { cause, message } => {
            attempt::on_ended(router, call, cause, message.as_ref());
        }
        Event::Adopted => {
            call.state.adoptions = call.state.adoptions.saturating_add(1);
            in_dialog::on_adopted(call);
            reinvite::on_adopted(call);
            replaces::on_adopted(router, call);
        }
        Event::Ack { message } => in_dialog::on_ack(call, &message),
        Event::Task { id, outcome } => on_task(router, call, id, outcome),
        Event::Cancelled(id) => in_dialog::on_cancelled(call, id),
        Event::Signal(body) => match replaces::on_signal(router, call, &body) {
            Some(result) => on_dialog_found(router, call, result),
            None => reinvite::on_signal(call, &body),
        },
        Event::Bindings {
            user,
            phones,
            is_user,
        } => {
            let lookup = UserBindings {
                user: &user,
                user_exists: is_user,
                bindings: &phones,
            };
            if forking::on_bindings(router, call, lookup) == NextTarget::Due {
                attempt::dial_next_unless_cancelled(router, call);
            }
        }
        Event::Timer(id) => on_timer(router, call, id),
        // A UA has changed its SDP in an exchange that the core completed itself: in a PRACK,
        // or in the response to a refresh.
        Event::SdpChanged { message } => {
            call.state.sdp_sync.reset();
            if *message.method() == Method::Prack {
                delayed_offer::on_caller_answered(call);
            }
        }
        _ => {}
    }
}

/// Starts to look up the dialog that a REFER names. Without a lookup, the REFER continues at once.
fn on_refer(router: &dyn Router, call: &mut Call<'_, State>, id: RequestId, refer: &Message) {
    if replaces::start_lookup(router, call, id, refer) == LookupStart::Skipped {
        let result = LookupResult {
            leg: call.leg(),
            request: id,
            dialog: None,
        };
        on_dialog_found(router, call, result);
    }
}

fn on_task(router: &dyn Router, call: &mut Call<'_, State>, id: TaskId, outcome: TaskOutcome) {
    match (id, outcome) {
        (plan::ROUTE_TASK, outcome) => attempt::on_route_response(router, call, outcome),
        (forking::PUSH_TASK.., Err(reason)) => {
            log_push_failure(call.id(), &reason);
            if let Some(forking) = &mut call.state.forking {
                forking.on_push_failed(id - forking::PUSH_TASK);
            }
        }
        _ => {}
    }
}

fn on_timer(router: &dyn Router, call: &mut Call<'_, State>, id: TimerId) {
    match id {
        replaces::LOOKUP_TIMER => {
            // The lookups have timed out. Their requests continue as if no dialog was found.
            for lookup in std::mem::take(&mut call.state.lookups) {
                let result = LookupResult {
                    leg: lookup.leg,
                    request: lookup.id,
                    dialog: None,
                };
                on_dialog_found(router, call, result);
            }
        }
        replaces::REFERRAL_TIMER => replaces::close_referral_window(call),
        attempt::PROGRESS_TIMER => attempt::on_progress_timeout(router, call),
        silent_pbx::CHECK_TIMER | silent_pbx::LIMIT_TIMER => {
            if silent_pbx::on_timer(router, call, id) == NextTarget::Due {
                attempt::on_progress_timeout(router, call);
            }
        }
        duration_limit::TIMER => duration_limit::on_timer(call),
        transfer::RELEASE_TIMER => transfer::on_release_timer(call),
        in_dialog::OVERDUE_TIMER => in_dialog::on_overdue(call),
        reinvite::RETRY_TIMER => reinvite::on_retry(call),
        _ => {
            if forking::on_timer(router, call, id) == NextTarget::Due {
                attempt::dial_next_unless_cancelled(router, call);
            }
        }
    }
}

/// Resumes a request after the lookup of the dialog that it refers to.
fn on_dialog_found(router: &dyn Router, call: &mut Call<'_, State>, result: LookupResult) {
    let LookupResult {
        leg,
        request: id,
        dialog,
    } = result;
    let mut call = call.at(leg);
    let Some(message) = call.open_request(id) else {
        return; // The request was cancelled.
    };

    match message.method() {
        Method::Refer if transfer::executes_refer_to(router, &call, dialog.as_ref()) => {
            transfer::on_refer(router, &mut call, id, &message, dialog);
        }
        Method::Refer => {
            let location = dialog.map(|found| found.location);
            in_dialog::forward(&mut call, id, &message, location.as_ref());
        }
        _ => attempt::dial_named_dialog(router, &mut call, id, &message, dialog),
    }
}

impl App for B2bua {
    type State = State;

    const STATE_VERSION: u16 = 5;

    const FORWARDS_INVITES: bool = true;

    const FORWARDS_EVENTS: bool = true;

    fn peers(&self) -> Vec<PeerRules> {
        self.router.peers()
    }

    fn redial_targets<'s>(&self, state: &'s State, leg: LegId) -> Option<&'s [String]> {
        state.redial_targets(leg)
    }

    fn name(&self) -> &'static str {
        B2BUA_APP
    }

    fn on_event(&self, call: &mut Call<'_, State>, event: Event) {
        if replacement::reject_other_encryption(call, &event) == Dispatch::Continue {
            handle_event(&*self.router, call, event);
        }
        take_due_steps(&*self.router, call);
    }
}
