//! The workload of ordinary calls. Each caller calls `answer` or, through `b2bua`, its own callee.
//! The checks here compare what the UAs received with the nodes' state.

mod callee;
mod caller;
mod sequence;

use std::collections::BTreeMap;
use std::hash::Hash as _;
use std::net::SocketAddr;

use bytes::Bytes;
use callring_proto::app::{Apps, Signal};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::Duration;
use callring_proto::io::{ControlRequest, ControlResponse, Input};
use callring_proto::sip::{Message, Method};

use self::callee::{Callee, CalleeOptions};
use self::caller::{CallEnding, Caller, CallerState, FollowUp};
use crate::apps;
use crate::cluster::driver::{Driver, Workload};
use crate::cluster::env::{Env, Event};
use crate::invariants::{Invariant, outputs};
use crate::log::first_line;
use crate::node::name;
use crate::plan::{CALLS_START, FaultBudget, Plan};
use crate::random::random_us;
use crate::ua::{Host, Ua, UaContext, index_of, plain_response};

/// The time within which the end of one leg must reach the other. It covers failure detection,
/// takeover and retransmission of the BYE.
const BYE_DEADLINE: Duration = Duration::from_secs(12);

/// The callers and their callees. In timer events, the callees are numbered after the callers.
#[derive(Default)]
pub(crate) struct Calls {
    callers: Vec<Caller>,
    callees: Vec<Callee>,
    /// The caller and the call of each pending query for the application's state.
    queries: BTreeMap<u64, (usize, CallId)>,
}

impl Workload for Calls {
    fn apps(&self, plan: &Plan) -> Apps {
        match plan.b2bua {
            true => apps::b2bua(),
            false => apps::answer(plan),
        }
    }

    fn start(&mut self, env: &mut Env) {
        let within = u64::try_from(Plan::CALLS_WITHIN.as_micros()).expect("some seconds");
        for index in 0..env.plan.calls {
            let at = CALLS_START + random_us(&mut env.rng, 0..within);
            let caller = Caller::new(index, at, &env.plan, &mut env.rng);
            self.callers.push(caller);
            env.push(at, Event::UaTimer(index));
        }
    }

    fn on_timer(&mut self, env: &mut Env, index: usize) {
        if let Some(index) = index.checked_sub(self.callers.len()) {
            if env.is_due(self.callees[index].next_deadline()) {
                self.run_callee(env, index, Callee::on_timer);
            }
            return;
        }

        let caller = &self.callers[index];
        if !env.is_due(caller.next_deadline()) && caller.state != CallerState::Waiting {
            return;
        }
        if env.nodes.live().next().is_none() {
            return env.push(env.now + Duration::from_millis(500), Event::UaTimer(index));
        }
        self.run_caller(env, index, Caller::on_timer);
    }

    fn on_sip_output(&mut self, env: &mut Env, node: usize, to: SocketAddr, message: &Message) {
        if Host::Callees.has(to) {
            env.send_to_ua(node, to, message);
        } else if Host::Callers.has(to) {
            (env.now.as_nanos(), message.bytes()).hash(&mut env.trace);
            if !env.send_to_ua(node, to, message) {
                self.callers[index_of(to)].on_dropped(message);
            }
        }
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message) {
        let index = index_of(to);
        if Host::Callees.has(to) {
            return self.deliver_to_callee(env, index, from, message);
        }

        env.log(|| {
            format!(
                "phone {index} <- {} from {}",
                first_line(&message),
                name(from)
            )
        });

        let sealer = env.sealer.clone();
        if !message.is_request() {
            return self.run_caller(env, index, |ua, cx| ua.on_response(&message, &sealer, cx));
        }
        if *message.method() == Method::Options && message.to_tag().is_none() {
            return env.send_to_node(to, from, &plain_response(&message, 200));
        }

        if *message.method() == Method::Bye {
            check_bye_timing(env, index, &self.callers[index]);
        }
        self.run_caller(env, index, |ua, cx| {
            ua.on_request(&message, from, cx);
            None
        });
    }

    fn on_control_response(&mut self, env: &mut Env, ask: u64, response: ControlResponse) {
        let (Some((index, key)), ControlResponse::Call(Some(detail))) =
            (self.queries.remove(&ask), response)
        else {
            return;
        };

        let expected = format!("infos: {},", self.callers[index].infos);
        let state = detail.app_state;
        if !state.contains(&expected) {
            let violation = format!("{key:?}: phone saw {expected} state is {state}");
            env.report_for_leg(
                self.callers[index].call_id(),
                Invariant::LeaderCompleteness,
                violation,
            );
        }
    }

    fn ringing_at(&self, node: usize) -> usize {
        self.callers
            .iter()
            .filter(|ua| ua.is_ringing_at(node))
            .count()
    }

    fn established_calls(&self, _: &Env) -> Vec<CallId> {
        self.callers
            .iter()
            .filter_map(Caller::established_call)
            .collect()
    }

    fn is_done(&self, _: &Env) -> bool {
        self.callers.iter().all(Caller::is_done) && self.callees.iter().all(Callee::is_done)
    }

    /// Checks that no callee is left ringing or in an orphaned dialog, and that no answered call
    /// was lost.
    fn finish(&mut self, env: &mut Env) {
        let is_lost = |env: &Env, ua: &Caller| ua.key.is_some_and(|key| env.is_lost(key));
        for callee in &self.callees {
            let excused = !env.nodes.has_majority() || is_lost(env, &self.callers[callee.caller]);
            if !excused && let Some(violation) = callee.check_terminated() {
                let violation = format!("phone {}: {violation}", callee.caller);
                env.report_for_leg(
                    &callee.ua.call().call_id,
                    Invariant::AnsweredKept,
                    violation,
                );
            }
        }

        for (index, ua) in self.callers.iter().enumerate() {
            if let Some(violation) = ua.check_served(&env.plan)
                && !is_lost(env, ua)
            {
                env.report(
                    Invariant::AnsweredKept,
                    format!("phone {index}: {violation}"),
                );
            }

            env.exercise.calls += 1;
            env.exercise.answered += u64::from(ua.answered.is_some());
            env.rejected += ua.rejected;
        }
    }
}

impl Calls {
    /// Lets a caller handle an event, and executes its output.
    fn run_caller(
        &mut self,
        env: &mut Env,
        index: usize,
        handle: impl FnOnce(&mut Caller, &mut UaContext<'_>) -> Option<FollowUp>,
    ) {
        let caller = &mut self.callers[index];
        let mut cx = env.ua_context();
        let follow_up = handle(caller, &mut cx);
        let violations = cx.violations;
        let key = caller.key;

        for bytes in caller.ua.flush(env, format_args!("phone {index}")) {
            let is_split = env.net.is_split(env.plan.nodes, env.now);
            let is_probe = caller.state == CallerState::Terminated && !bytes.starts_with(b"SIP/");
            env.exercise.byes_in_a_split += u64::from(bytes.starts_with(b"BYE ") && is_split);
            env.exercise.late_probes += u64::from(is_probe);
        }

        let prefixed = |violation| format!("phone {index} {key:?}: {violation}");
        for (invariant, violation) in violations {
            env.report_for_leg(
                self.callers[index].call_id(),
                invariant,
                prefixed(violation),
            );
        }

        if let Some(violation) =
            follow_up.and_then(|follow_up| self.follow_up(env, index, follow_up))
        {
            env.report_for_leg(
                self.callers[index].call_id(),
                Invariant::AnsweredKept,
                prefixed(violation),
            );
        }
        env.set_ua_timer(index, self.callers[index].next_deadline());
    }

    /// Executes a caller's follow-up. Describes the violation if its call turns out to be lost.
    fn follow_up(&mut self, env: &mut Env, index: usize, follow_up: FollowUp) -> Option<String> {
        let callees = self.callees.iter().filter(|callee| callee.caller == index);
        let mut callees_ended_at = callees.map(|callee| callee.ended_at);
        match follow_up {
            FollowUp::Signal(node, key) => {
                env.log(|| format!("hang up {key:?} at {}", name(node)));
                let ask = env.next_ask();
                let body = Bytes::from_static(Signal::HANG_UP);
                Driver::new(env, self).ask(node, key, ask, ControlRequest::Signal { key, body });
                None
            }
            FollowUp::CheckInfoCount(_) if env.plan.b2bua => None,
            FollowUp::CheckInfoCount(key) => {
                self.query_info_count(env, index, key);
                None
            }
            // An earlier transmission of the BYE must have ended the call (rule 22), so the highest
            // record must be a tombstone.
            FollowUp::CheckEnded(key) => {
                let holdings = env.nodes.holdings(key).map(|(_, holding)| holding);
                let highest = holdings.max_by_key(|holding| (holding.ballot, holding.version));
                (!highest.is_some_and(|holding| holding.ended)).then(|| "BYE got 481".to_owned())
            }
            // The callee's 481 may arrive before our BYE.
            FollowUp::CheckByeSent(_) if callees_ended_at.any(|at| at.is_some()) => None,
            // A node's BYE ends its dialog (RFC 3261 15.1.1) whether or not it arrives.
            FollowUp::CheckByeSent(violation) => {
                let key = self.callers[index].key;
                let history = key.and_then(|key| env.checker.histories.get(&key));
                let legs = history.into_iter().flat_map(|history| &history.legs);
                let own = legs.filter(|((call_id, _), _)| call_id == self.callers[index].call_id());
                let mut requests = own.flat_map(|(_, leg)| leg.requests.values());
                (!requests.any(|request| request.bye)).then_some(violation)
            }
            // That is a violation if the caller's callee ended long ago.
            FollowUp::ByeMissing => {
                let ended_at = callees_ended_at.min().flatten()?;
                (env.now.since(ended_at) > BYE_DEADLINE && env.nodes.has_majority())
                    .then(|| "the callee's BYE was not forwarded".to_owned())
            }
        }
    }

    /// Queries the owner to check that the application counted each answered INFO exactly once.
    fn query_info_count(&mut self, env: &mut Env, index: usize, key: CallId) {
        let ask = env.next_ask();
        self.queries.insert(ask, (index, key));
        // A stalled node may be a stale owner. If the latest owner has just crashed, only replicas
        // have the state.
        let holders = env.nodes.holdings(key);
        let ranks = holders.map(|(node, holding)| (holding.ballot, holding.owned, node));
        let highest = ranks.max();

        if let Some((_, true, node)) = highest
            && let Some(instance) = env.nodes.get_mut(node)
        {
            let shard = key.shard(env.plan.shards);
            let request = ControlRequest::Call(key);
            instance.handle_on_shard(shard.into(), Input::Control { id: ask, request }, env.now);
            Driver::new(env, self).drain(node);
        }
    }

    /// Delivers a message to the callee of `caller`. An initial INVITE creates a callee.
    fn deliver_to_callee(&mut self, env: &mut Env, caller: usize, from: usize, message: Message) {
        let line = first_line(&message);
        let call = message.call_id();
        env.log(|| format!("callee {caller} <- {line} of {call} from {}", name(from)));
        if let Some(index) = self
            .callees
            .iter()
            .position(|callee| callee.ua.call().call_id == call)
        {
            return self.run_callee(env, index, |ua, cx| ua.on_message(&message, from, cx));
        }

        if !message.is_request() || *message.method() == Method::Ack {
            return;
        }
        if *message.method() != Method::Invite || message.to_tag().is_some() {
            let address = Host::Callees.address(caller);
            let response = plain_response(&message, 481);
            return env.send_logged(format_args!("callee {caller}"), address, from, &response);
        }

        let index = self.callees.len();
        let hangs_up = self.callers[caller].end == CallEnding::AppTimer;
        let options = CalleeOptions {
            hangs_up,
            lossy: env.plan.loss > 0,
        };
        let cx = &mut env.ua_context();
        let ua = Ua::callee(caller, index, &message, from, cx);
        let callee = Callee::new(caller, ua, options, cx);
        env.set_ua_timer(self.callers.len() + index, callee.next_deadline());
        self.callees.push(callee);
    }

    /// Lets a callee handle an event, and executes its output.
    fn run_callee(
        &mut self,
        env: &mut Env,
        index: usize,
        handle: impl FnOnce(&mut Callee, &mut UaContext<'_>),
    ) {
        let callee = &mut self.callees[index];
        let mut cx = env.ua_context();
        handle(callee, &mut cx);
        let violations = cx.violations;
        let caller = callee.caller;
        callee.ua.flush(env, format_args!("callee {caller}"));

        for (invariant, violation) in violations {
            env.report_for_leg(
                &callee.ua.call().call_id,
                invariant,
                format!("callee {caller}: {violation}"),
            );
        }
        env.set_ua_timer(self.callers.len() + index, callee.next_deadline());
    }
}

/// Checks the timing of a BYE from a node, unless a signal or the callee caused it.
fn check_bye_timing(env: &mut Env, index: usize, ua: &Caller) {
    let (CallerState::Established, false, Some(invited), Some(answered)) =
        (ua.state, ua.has_signalled, ua.invited, ua.answered)
    else {
        return;
    };

    env.exercise.timer_byes += 1;
    let plan = &env.plan;
    if plan.b2bua {
        return; // The callee hung up.
    }

    let early = outputs::bye_not_early(plan, invited, env.now);
    let history = ua.key.and_then(|key| env.checker.histories.get(&key));
    let late = history.filter(|_| plan.loss == 0 && plan.budget == FaultBudget::Within);
    let late = late.and_then(|history| outputs::bye_not_late(plan, history, answered, env.now));
    for violation in early.into_iter().chain(late) {
        env.report(Invariant::TimersOnce, format!("phone {index}: {violation}"));
    }
}
