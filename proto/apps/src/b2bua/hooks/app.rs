//! The application that runs the B2BUA and calls its hooks.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use callring_app::{
    App, Call, Command, EndedBy, Event, LegId, Message, PeerRules, Reason, Reply, TimerId,
};

use super::Hooks;
use super::bridged_call::{BridgedCall, Decisions};
use super::state::{HookedState, Progress};
use crate::b2bua::legs::caller_invite;
use crate::b2bua::{State, attempt, duration_limit, handle_event, reinvite, take_due_steps};
use crate::routing::Plan;
use crate::routing::dialler::internal::is_internal_leg;
use crate::routing::dialog_lookup::LookupSignal;

/// Fires if the hooks have not routed the call in time.
const ROUTING_TIMER: TimerId = duration_limit::TIMER + 1;
/// A proxy gives up on an INVITE after about this long (timer C, RFC 3261 16.6).
const ROUTING_TIMEOUT: Duration = Duration::from_mins(3);

/// A B2BUA with [`Hooks`], as [`B2bua::with_hooks`](crate::B2bua::with_hooks) returns it.
#[derive(Clone, Debug)]
pub struct HookedB2bua<H> {
    pub(in crate::b2bua) hooks: H,
}

impl<H: Hooks> App for HookedB2bua<H> {
    type State = HookedState<H::State>;

    const STATE_VERSION: u16 = H::STATE_VERSION;

    const FORWARDS_INVITES: bool = true;

    const FORWARDS_EVENTS: bool = true;

    fn name(&self) -> &'static str {
        self.hooks.name()
    }

    fn peers(&self) -> Vec<PeerRules> {
        self.hooks.router().peers()
    }

    fn upgrade(version: u16, state: &[u8]) -> Option<Self::State> {
        HookedState::decode_with(state, |own| H::upgrade(version, own))
    }

    fn redial_targets<'s>(&self, state: &'s Self::State, leg: LegId) -> Option<&'s [String]> {
        state.b2bua.redial_targets(leg)
    }

    fn on_event(&self, call: &mut Call<'_, Self::State>, event: Event) {
        let HookedState {
            mut b2bua,
            mut progress,
            hooks: mut state,
        } = std::mem::take(call.state);

        let mut handler = Handler {
            hooks: &self.hooks,
            call: call.with_state(&mut b2bua),
            progress: &mut progress,
            state: &mut state,
        };
        handler.run(event);

        *call.state = HookedState {
            b2bua,
            progress,
            hooks: state,
        };
    }
}

/// One call during one event.
struct Handler<'a, H: Hooks> {
    hooks: &'a H,
    call: Call<'a, State>,
    progress: &'a mut Progress,
    state: &'a mut H::State,
}

impl<H: Hooks> Handler<'_, H> {
    fn run(&mut self, mut event: Event) {
        let is_end_of_leg = matches!(event, Event::Ended { .. });
        if self.claim_for_hooks(&mut event) {
            self.call_hook(|hooks, call| hooks.on_event(call, event));
        } else {
            self.on_b2bua_event(event);
        }
        take_due_steps(self.hooks.router(), &mut self.call);

        if self.call.state.answered && self.progress.answered_at.is_none() {
            self.progress.answered_at = Some(self.call.age());
            self.call_hook(H::on_answer);
        }
        if is_end_of_leg {
            self.on_leg_ended();
        }
    }

    /// Returns whether the event concerns only the hooks, and if so gives it the hooks' ID.
    fn claim_for_hooks(&mut self, event: &mut Event) -> bool {
        // A lock keeps its ID after the event that reports it as taken.
        let may_hold_lock =
            matches!(event, Event::Shared { outcome: Ok(record), .. } if record.written);
        let (table, id) = match event {
            Event::Timer(id) => (&mut self.progress.timers, id),
            Event::Task { id, .. } | Event::Shared { id, .. } => (&mut self.progress.tasks, id),
            Event::Signal(body) => {
                let is_lookup = serde_json::from_slice::<LookupSignal>(body).is_ok();
                return !is_lookup && !reinvite::is_signal(body);
            }
            _ => return false,
        };

        let Some(own_id) = table.lookup(*id) else {
            return false;
        };
        if !may_hold_lock {
            table.free(own_id);
        }
        *id = own_id;
        true
    }

    fn on_b2bua_event(&mut self, event: Event) {
        let router = self.hooks.router();
        match &event {
            // An internal leg joins a call that exists, so it needs no route.
            Event::Request {
                message,
                initial: true,
                ..
            } if !is_internal_leg(&self.call, self.call.leg()) => return self.on_invite(message),
            Event::Request {
                id,
                message,
                initial: false,
            } => {
                let side = self.call.state.side_of(self.call.leg());
                let reply = self.call_hook(|hooks, call| hooks.on_request(call, side, message));
                match reply {
                    Some(Some(reply)) => return self.call.respond(*id, reply),
                    // The hook has panicked, and the request gets a 500.
                    None if !self.progress.is_finished => return,
                    _ => {}
                }
            }
            Event::Timer(ROUTING_TIMER) => {
                return self.fail_routing("the hooks have not routed the call in three minutes");
            }
            Event::Adopted => {
                handle_event(router, &mut self.call, event);
                self.call_hook(|hooks, call| hooks.on_event(call, Event::Adopted));
                return;
            }
            _ => {}
        }
        handle_event(router, &mut self.call, event);
    }

    fn on_invite(&mut self, invite: &Message) {
        self.call.state.caller = self.call.leg();
        self.call.state.is_looped_back = self.call.is_looped_back();

        self.call.set_timer(ROUTING_TIMER, ROUTING_TIMEOUT);
        self.call_hook(|hooks, call| hooks.on_invite(call, invite));
    }

    /// Stops the call's duration when a party has left, and calls the last hook after the last leg.
    fn on_leg_ended(&mut self) {
        let state = &*self.call.state;
        let leg = self.call.leg();
        let is_party = leg == state.caller || (state.answered && state.callee == Some(leg));
        let is_last = self.call.legs().all(|(_, leg)| leg.ended().is_some());
        if is_party || is_last {
            self.progress.ended_at.get_or_insert(self.call.age());
        }

        if is_last {
            self.call_hook(H::on_end);
            self.progress.is_finished = true;
        }
    }

    /// Calls a hook and executes what it has requested. Returns `None` after the last hook, and if
    /// the hook panics. A panic ends the call in the ordinary way, so that `on_end` is called.
    fn call_hook<T>(
        &mut self,
        hook: impl FnOnce(&H, &mut BridgedCall<'_, H::State>) -> T,
    ) -> Option<T> {
        if self.progress.is_finished {
            return None;
        }

        let mut context = self.call.context();
        context.leg = self.call.state.caller;
        let mut commands = Vec::new();
        let mut decisions = Decisions::default();
        let duration = self.duration();
        let mut no_state = ();
        let mut call = BridgedCall {
            state: self.state,
            call: Call::new(context, &mut no_state, &mut commands),
            decisions: &mut decisions,
            duration,
            target: &self.call.state.current_target,
        };
        let Ok(result) = catch_unwind(AssertUnwindSafe(|| hook(self.hooks, &mut call))) else {
            self.call.push_command(Command::Panicked);
            return None;
        };

        for (leg, command) in commands {
            if let Some(command) = self.with_core_id(command) {
                self.call.at(leg).push_command(command);
            }
        }
        if let Some(route) = decisions.route {
            self.route(route);
        }
        if let Some(limit) = decisions.max_duration {
            match duration {
                Some(elapsed) => self
                    .call
                    .set_timer(duration_limit::TIMER, limit.saturating_sub(elapsed)),
                None => self.call.state.max_duration = Some(limit),
            }
        }
        Some(result)
    }

    fn duration(&self) -> Option<Duration> {
        let end = self.progress.ended_at.unwrap_or_else(|| self.call.age());
        Some(end.saturating_sub(self.progress.answered_at?))
    }

    /// Replaces the hooks' ID in a command. Returns `None` if it cancels an ID that is not in use.
    fn with_core_id(&mut self, command: Command) -> Option<Command> {
        let Progress { timers, tasks, .. } = self.progress;
        Some(match command {
            Command::SetTimer(id, after) => Command::SetTimer(timers.assign(id), after),
            Command::CancelTimer(id) => Command::CancelTimer(timers.free(id)?),
            Command::RunTask(id, task) => Command::RunTask(tasks.assign(id), task),
            Command::CancelTask(id) => Command::CancelTask(tasks.free(id)?),
            command => command,
        })
    }

    /// Applies the hooks' routing decision, if it is their first.
    fn route(&mut self, route: Result<Plan, Reply>) {
        let Some((id, invite)) = caller_invite(&self.call).filter(|_| !self.progress.is_routed)
        else {
            return;
        };
        if route.as_ref().is_err_and(|reply| reply.status < 300) {
            return self.fail_routing("the hooks have rejected the call with a status below 300");
        }
        self.progress.is_routed = true;
        self.call.cancel_timer(ROUTING_TIMER);

        let mut call = self.call.at(self.call.state.caller);
        match route {
            Ok(plan) => attempt::on_invite(self.hooks.router(), &mut call, id, &invite, Ok(plan)),
            Err(reply) => call.respond(id, reply),
        }
    }

    fn fail_routing(&mut self, problem: &str) {
        tracing::warn!(key = ?self.call.id(), "{problem}");
        self.call.push_command(Command::Warning(problem.to_owned()));
        self.call
            .explain_failure(500, Reason::ApplicationFailed.by(EndedBy::Callring));
        self.route(Err(Reply::new(500)));
    }
}
