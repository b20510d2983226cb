//! Logs agents in and pauses them through control requests, and checks at the audit that the
//! acknowledged changes have lasted (QUEUES.md Q6).

use std::collections::BTreeMap;
use std::ops::Range;

use callring_proto::base::time::Instant;
use callring_proto::io::ControlRequest;
use callring_proto::queues::{
    AgentState, CallerSelection, Login, QueueDetail, Request, Response, Status,
};

use super::application::{
    REGISTERED_AGENT, SALES, SALES_AGENT, SUPPORT, SUPPORT_AGENTS, agent, queue_name, target,
};
use super::tolerance::exemption;
use super::{REQUEST_RETRY, ask};
use crate::cluster::env::Env;
use crate::combined::script::fault_time;
use crate::invariants::Invariant;
use crate::plan::CALLS_START;

/// The only change of one agent's login to one queue. It is repeated until it is acknowledged.
struct Change {
    agent: usize,
    queue: &'static str,
    login: Login,
    first_sent: Instant,
    due: Instant,
    asks: Vec<u64>,
    acknowledged: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Logins {
    changes: Vec<Change>,
    audited_at: Option<Instant>,
    /// The queues that the audit has yet to see, by the number of their request.
    unseen: BTreeMap<u64, &'static str>,
}

impl Logins {
    pub(super) fn draw(env: &mut Env) -> Self {
        let mut later = || fault_time(&env.plan, &mut env.rng);
        let changes = [
            (REGISTERED_AGENT, SALES, Login::Available, CALLS_START),
            (2, SUPPORT, Login::Available, CALLS_START),
            (3, SALES, Login::Available, later()),
            (3, SUPPORT, Login::Available, later()),
            (SUPPORT_AGENTS[1], SUPPORT, Login::Paused, later()),
        ];
        let changes = changes.map(|(agent, queue, login, due)| Change {
            agent,
            queue,
            login,
            first_sent: due,
            due,
            asks: Vec::new(),
            acknowledged: None,
        });
        Self {
            changes: changes.into(),
            ..Self::default()
        }
    }

    /// Returns whether an agent takes the callers of a queue throughout `period`, or `None` if that
    /// may change in it.
    pub(super) fn is_available(
        &self,
        agent: usize,
        queue: &str,
        period: &Range<Instant>,
    ) -> Option<bool> {
        let is_listed = match queue {
            SALES => agent == SALES_AGENT,
            _ => SUPPORT_AGENTS.contains(&agent),
        };
        let mut changes = self.changes.iter();
        match changes.find(|change| (change.agent, change.queue) == (agent, queue)) {
            Some(change) if change.acknowledged.is_some_and(|at| at < period.start) => {
                Some(change.login == Login::Available)
            }
            Some(change) if change.first_sent <= period.end => None,
            _ => Some(is_listed),
        }
    }

    pub(super) fn on_tick(&mut self, env: &mut Env) {
        for change in &mut self.changes {
            if change.acknowledged.is_none() && change.due <= env.now {
                let queue = queue_name(change.queue);
                let request = Request::SetLogin(queue, agent(change.agent), change.login);
                change.asks.push(ask(env, ControlRequest::Queues(request)));
                change.due = env.now + REQUEST_RETRY;
            }
        }
    }

    pub(super) fn audit(&mut self, env: &mut Env) {
        self.audited_at = Some(env.now);
        for queue in [SALES, SUPPORT] {
            let callers = CallerSelection::Range { skip: 0, limit: 0 };
            let request = ControlRequest::Queues(Request::Show(queue_name(queue), callers));
            self.unseen.insert(ask(env, request), queue);
        }
    }

    pub(super) fn on_response(&mut self, env: &mut Env, ask: u64, response: Response) {
        match (self.unseen.remove(&ask), response) {
            (Some(queue), Ok(Status::Queue(detail))) => self.compare(env, queue, &detail),
            (Some(queue), response) => {
                let violation = format!("the request for {queue} gets {response:?}");
                let exemption = exemption(&env.plan, &(env.now..env.now));
                env.report_unless(exemption, Invariant::LoginsKept, violation);
            }
            (None, Ok(_)) => {
                let mut changes = self.changes.iter_mut();
                if let Some(change) = changes.find(|change| change.asks.contains(&ask)) {
                    change.acknowledged.get_or_insert(env.now);
                }
            }
            (None, Err(_)) => {}
        }
    }

    fn compare(&self, env: &mut Env, queue: &str, detail: &QueueDetail) {
        for change in self.changes.iter().filter(|change| change.queue == queue) {
            let target = target(change.agent);
            let found = detail.agents.iter().find(|status| status.agent == target);
            let state = found.map(|status| status.state);
            let is_kept = match (change.login, state) {
                (_, None) => false,
                // A call hides whether the agent has paused.
                (_, Some(AgentState::Ringing | AgentState::Talking)) => true,
                (login, Some(state)) => (login == Login::Paused) == (state == AgentState::Paused),
            };

            if !is_kept || change.acknowledged.is_none() {
                let violation = format!(
                    "{target} is {state:?} in {queue}; {:?} was acknowledged at {:?}",
                    change.login, change.acknowledged
                );
                let period = change.first_sent..change.acknowledged.unwrap_or(change.first_sent);
                let exemption = exemption(&env.plan, &period);
                env.report_unless(exemption, Invariant::LoginsKept, violation);
            }
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.audited_at.is_some() && self.unseen.is_empty()
    }

    pub(super) fn finish(&self, env: &mut Env) {
        for queue in self.unseen.values() {
            let violation = format!("the request for {queue} has no response");
            env.report(Invariant::LoginsKept, violation);
        }
    }
}
