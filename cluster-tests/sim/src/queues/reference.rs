//! The reference model of the queues, against which a [`History`] is judged.
//!
//! In the model, callers are ordered by priority and then by arrival. A free agent, or a leg that
//! dials a queue, is offered the first caller that has no other offer. An agent has one caller at
//! a time, and a caller has one conversation.

use std::ops::Range;

use callring_proto::base::time::{Duration, Instant};
use callring_test_ua::End;

use super::application::RING_TIME;
use super::history::{Caller, History, Leg, Purpose};
use super::logins::Logins;
use super::tolerance::{exemption, lag};
use crate::cluster::env::Env;
use crate::invariants::Invariant;
use crate::ua::{Host, index_of};

/// A time after the end of any run.
const NEVER: Instant = Instant::from_nanos(u64::MAX / 2);

/// A caller in the model.
struct Waiter<'a> {
    caller: &'a Caller,
    queue: &'static str,
    priority: u8,
    offers: Vec<Offer>,
}

/// An attempt to serve a caller.
struct Offer {
    /// `None` stands for a leg that has dialled the queue.
    agent: Option<usize>,
    /// The times between which it has begun.
    start: Range<Instant>,
    /// When the caller waits again, at the latest.
    until: Instant,
}

impl<'a> Waiter<'a> {
    fn of(caller: &'a Caller, history: &History) -> Option<Self> {
        let Purpose::Waits {
            queue, priority, ..
        } = caller.purpose
        else {
            return None;
        };

        let rung = history.legs_of(caller).map(|leg| Offer {
            agent: Some(index_of(leg.callee)),
            start: leg.sent..leg.sent,
            until: match leg.answered {
                Some(_) => NEVER,
                None => leg.closed.unwrap_or(leg.sent + RING_TIME),
            },
        });
        let taken = caller.connection.filter(|connection| connection.is_taken);
        let taken = taken.map(|connection| Offer {
            agent: None,
            start: connection.earliest..connection.latest,
            until: NEVER,
        });
        Some(Self {
            caller,
            queue,
            priority,
            offers: rung.chain(taken).collect(),
        })
    }

    /// Returns whether this caller certainly ranks before `other`.
    fn precedes(&self, other: &Self) -> bool {
        let times = self.caller.queued.zip(other.caller.announced);
        let is_earlier = times.is_some_and(|(queued, announced)| queued < announced);
        self.priority > other.priority || (self.priority == other.priority && is_earlier)
    }

    /// Returns whether it has had a place and no offer throughout `period`.
    fn waits_during(&self, period: &Range<Instant>) -> bool {
        let is_outside =
            |offer: &Offer| offer.until < period.start || period.end < offer.start.start;
        self.caller.queued.is_some_and(|at| at < period.start)
            && period.end < self.caller.ended.unwrap_or(NEVER)
            && self.offers.iter().all(is_outside)
    }

    /// Returns the times between which it has got its place.
    fn arrival(&self) -> Range<Instant> {
        self.caller.called..self.caller.queued.unwrap_or(NEVER)
    }
}

/// Reports the differences between the history and the model.
pub(super) fn check(env: &mut Env, history: &History, logins: &Logins) {
    let waiters = history
        .callers
        .iter()
        .filter_map(|caller| Waiter::of(caller, history));
    let waiters = Vec::from_iter(waiters);
    for waiter in &waiters {
        for offer in &waiter.offers {
            check_offer(env, waiter, offer, &waiters, logins);
        }
        check_one_conversation(env, history, waiter.caller);
        check_served(env, history, waiter.caller);
    }

    let to_agents = Vec::from_iter(
        history
            .legs
            .iter()
            .filter(|leg| Host::Callees.has(leg.callee)),
    );
    for (index, leg) in to_agents.iter().enumerate() {
        for earlier in to_agents[..index]
            .iter()
            .filter(|other| other.callee == leg.callee)
        {
            check_agent_is_free(env, history, earlier, leg);
        }
    }
    check_takers(env, history);
}

/// Checks that the agent is logged in, and that no caller before this one was left waiting.
fn check_offer(
    env: &mut Env,
    waiter: &Waiter<'_>,
    offer: &Offer,
    all: &[Waiter<'_>],
    logins: &Logins,
) {
    let lag = lag(&env.plan, offer.start.start).max(lag(&env.plan, offer.start.end));
    let since = Instant::START + offer.start.start.since(Instant::START).saturating_sub(lag);
    let period = since..offer.start.end + lag;
    let label = &waiter.caller.label;
    let at = offer.start.end;

    if let Some(agent) = offer.agent
        && logins.is_available(agent, waiter.queue, &period) == Some(false)
    {
        let violation = format!("agent{agent} is not logged in, and rings for {label} at {at:?}");
        env.report_unless(
            exemption(&env.plan, &period),
            Invariant::LoginsKept,
            violation,
        );
    }

    for other in all.iter().filter(|other| other.waits_during(&period)) {
        let serves = |agent| logins.is_available(agent, other.queue, &period) == Some(true);
        if other.queue != waiter.queue && !offer.agent.is_some_and(serves) {
            continue;
        }

        env.exercise.ranks_compared += 1;
        if other.precedes(waiter) {
            let periods = [period.clone(), waiter.arrival(), other.arrival()];
            let exemption = periods
                .iter()
                .find_map(|period| exemption(&env.plan, period));
            let violation = format!("{label} overtakes {} at {at:?}", other.caller.label);
            env.report_unless(exemption, Invariant::ServedInOrder, violation);
        }
    }
}

/// Checks that no two agents stay in a conversation with the caller. If several answer at once, all
/// but one are hung up.
fn check_one_conversation(env: &mut Env, history: &History, caller: &Caller) {
    let end = caller.ended.unwrap_or(NEVER);
    let answered = history
        .legs_of(caller)
        .filter_map(|leg| Some(leg.answered?..end.min(leg.first_end().unwrap_or(NEVER))));
    let taken = caller.connection.filter(|connection| connection.is_taken);
    let conversations = Vec::from_iter(answered.chain(taken.map(|taken| taken.latest..end)));

    for (index, one) in conversations.iter().enumerate() {
        for other in &conversations[..index] {
            let both = one.start.max(other.start)..one.end.min(other.end);
            if both.start + lag(&env.plan, both.start) + retransmission_time(env) < both.end {
                let violation = format!("{} talks to two agents during {both:?}", caller.label);
                env.report_unless(exemption(&env.plan, &both), Invariant::OneAgent, violation);
            }
        }
    }
}

/// Returns how long the loss of SIP datagrams may delay a message.
const fn retransmission_time(env: &Env) -> Duration {
    Duration::from_secs(if env.plan.loss > 0 { 4 } else { 0 })
}

/// Checks that a caller is not hung up while it waits, and that a patient one is served.
fn check_served(env: &mut Env, history: &History, caller: &Caller) {
    let has_agent = history.legs_of(caller).any(|leg| leg.answered.is_some());
    let is_served = caller
        .connection
        .is_some_and(|connection| connection.is_taken || has_agent);
    env.exercise.queued_callers += u64::from(is_served);
    if is_served || caller.answered.is_none() {
        return;
    }

    let label = &caller.label;
    if matches!(caller.end, Some(End::Remote | End::Lost(481))) && !has_agent {
        let violation = format!("{label} is dropped while it waits, at {:?}", caller.ended);
        env.report_for_leg(&caller.call_id, Invariant::CallersServed, violation);
    } else if matches!(
        caller.purpose,
        Purpose::Waits {
            is_patient: true,
            ..
        }
    ) && caller
        .ended
        .is_none_or(|at| at >= env.plan.audit_time() + super::PATIENCE)
    {
        env.report(Invariant::CallersServed, format!("{label} is never served"));
    }
}

/// Checks that a queue has not dialled `leg` while its agent had `earlier`.
fn check_agent_is_free(env: &mut Env, history: &History, earlier: &Leg, leg: &Leg) {
    let is_queued = |caller: &Caller| matches!(caller.purpose, Purpose::Waits { .. });
    let (Some(first), Some(second)) = (history.caller_of(earlier), history.caller_of(leg)) else {
        return;
    };
    if !is_queued(second) || earlier.key == leg.key {
        return;
    }
    let Some(received) = earlier.received else {
        return;
    };

    // The host learns of a call outside the queues only from a report.
    let lag = lag(&env.plan, leg.sent);
    let start = if is_queued(first) {
        received
    } else {
        received + lag
    };
    // The cluster has given up a leg whose answer has not reached it in time.
    let is_connected =
        earlier.answered.is_some() && (first.connection.is_some() || !is_queued(first));
    let timeout = (!is_connected).then(|| earlier.sent + RING_TIME);
    let ends = [earlier.first_end(), first.ended, timeout];
    let end = ends.into_iter().flatten().min().unwrap_or(NEVER);

    if start < leg.received.unwrap_or(leg.sent) && leg.sent < end {
        let violation = format!(
            "agent{} has {} from {received:?} to {end:?}, and rings for {} at {:?}",
            index_of(leg.callee),
            first.label,
            second.label,
            leg.sent
        );
        let exemption = exemption(&env.plan, &(earlier.sent..leg.sent));
        env.report_unless(exemption, Invariant::OneCaller, violation);
    }
}

/// Checks that no leg takes two callers from a queue, and that no caller is taken twice.
fn check_takers(env: &mut Env, history: &History) {
    let mut taken = Vec::new();
    for taker in history
        .callers
        .iter()
        .filter(|caller| !caller.taken.is_empty())
    {
        env.exercise.taken_callers += 1;
        let exemption = exemption(&env.plan, &(taker.called..taker.ended.unwrap_or(NEVER)));
        if taker.taken.len() > 1 {
            let violation = format!("{} takes {:?}", taker.label, taker.taken);
            env.report_unless(exemption, Invariant::OneCaller, violation);
        }
        if let Some(caller) = taker.taken.iter().find(|caller| taken.contains(caller)) {
            env.report_unless(
                exemption,
                Invariant::OneAgent,
                format!("{caller} is taken twice"),
            );
        }
        taken.extend(&taker.taken);
    }
}
