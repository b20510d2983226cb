//! The remote application scenario, with an application that is slow, fails and has outages. It
//! checks that responses are applied in the order of events, that accepted inputs are delivered,
//! that each originate request creates one call and each timer one callback, and that `over` is
//! delivered.

mod application;
mod customer;
mod twiml;
mod webhook;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_proto::app::{Apps, TaskRun};
use callring_proto::base::ids::MemberId;
use callring_proto::base::time::Instant;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_proto::sip::Message;
use rand::RngExt as _;

pub(crate) use self::customer::APP;
use self::customer::Customer;
pub(crate) use self::webhook::{Delivery, MediaEngine, Webhook};
use crate::cluster::driver::{Driver, Workload};
use crate::cluster::env::{Env, Event};
use crate::invariants::Invariant;
use crate::log::first_line;
use crate::node::name;
use crate::plan::{CALLS_START, FaultBudget, Plan};
use crate::random::{choose, random_ms};
use crate::ua::{Host, index_of};

/// The customers, and the state of the application that they call.
#[derive(Debug, Default)]
pub(crate) struct Customers {
    all: Vec<Customer>,
    webhook: Webhook,
    /// For each pending control request, the customer and its count of accepted signals at the
    /// time.
    requests: BTreeMap<u64, (usize, u32)>,
    /// Whether any customer was unfinished at the last check.
    is_busy: bool,
}

/// Derives the scenario's plan from `seed`.
pub(crate) fn plan(seed: u64) -> Plan {
    Plan {
        customers: 24,
        calls: 0,
        check_residue: false,
        ..Plan::draw(seed)
    }
}

impl Workload for Customers {
    fn apps(&self, _: &Plan) -> Apps {
        self.webhook.apps(MediaEngine::Absent)
    }

    fn start(&mut self, env: &mut Env) {
        self.webhook.start(env);
        self.is_busy = true;
        for index in 0..env.plan.customers {
            let starts_at = CALLS_START + random_ms(&mut env.rng, 0..7_000);
            let stays = env.plan.audit_at().mul_f64(env.rng.random::<f64>().powi(3));
            let address = Host::Customers.address(index);
            self.all
                .push(Customer::new(index, address, starts_at + stays));
            env.push(starts_at, Event::UaTimer(index));
        }
    }

    fn on_timer(&mut self, env: &mut Env, index: usize) {
        let next = env.now + random_ms(&mut env.rng, 20..700);
        env.push(next, Event::UaTimer(index));
        let repeats = env.rng.random_range(0..20) == 0 && env.plan.budget == FaultBudget::Within;
        let customer = &mut self.all[index];
        customer.agent.on_time(env.now.since(Instant::START));

        let request = customer.step(&env.sealer, env.plan.addressing.address(0), env.now);
        let repeats = repeats && customer.is_originated;
        let late = || repeats.then(|| customer.originate_request(&env.sealer));
        if let Some(request) = request.or_else(late) {
            let signals = customer.signals;
            for _ in 0..env.rng.random_range(1..=3) {
                self.send_control_request(env, index, signals, request.clone());
            }
        }

        send_from(env, index, &mut self.all[index]);
        let busy =
            |customer: &Customer| !self.is_over(customer) || customer.open_dialog().is_some();
        self.is_busy = self.all.iter().any(busy);
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message) {
        let index = index_of(to);
        let line = first_line(&message);
        let call = message.call_id();
        env.log(|| format!("customer {index} <- {line} of {call} from {}", name(from)));

        let customer = &mut self.all[index];
        let clock = env.now.since(Instant::START);
        let bytes = message.bytes().clone();
        customer
            .agent
            .on_datagram(clock, env.plan.addressing.address(from), bytes);
        send_from(env, index, customer);
    }

    fn on_task(&mut self, env: &mut Env, node: usize, _: MemberId, run: &TaskRun) {
        self.webhook.on_task(env, node, run, application::call_back);
    }

    fn on_control_response(&mut self, env: &mut Env, ask: u64, response: ControlResponse) {
        if let Some((index, signals)) = self.requests.remove(&ask) {
            env.log(|| format!("customer {index} received {response:?}"));
            self.all[index].on_control_response(signals, &response);
        }
    }

    fn is_done(&self, _: &Env) -> bool {
        !self.is_busy
    }

    /// After a partition steps may be missing, but every call must end.
    fn finish(&mut self, env: &mut Env) {
        let within = env.plan.budget == FaultBudget::Within;
        let crashes = env.plan.has_crashes();
        for (index, customer) in self.all.iter().enumerate() {
            env.exercise.calls += 1;
            env.exercise.answered += u64::from(customer.key.is_some());
            let mut violations = Vec::new();
            let is_due = within && (customer.is_originated || customer.key.is_some() || !crashes);
            if is_due || customer.has_left() && !crashes {
                if !self.is_over(customer) {
                    violations.push("no `over`".to_owned());
                }
                let open = customer.open_dialog();
                violations.extend(open.map(|call| format!("{} hangs", call.call_id)));
            }

            let last = customer
                .key
                .and_then(|key| self.webhook.event_log.last.get(&key));
            if within && let Some((last, _)) = last {
                violations.extend(customer.compare(last));
            }

            for violation in violations {
                let violation = format!("customer {index} {:?}: {violation}", customer.key);
                env.report(Invariant::AcceptedTold, violation);
            }
        }
    }
}

impl Customers {
    fn is_over(&self, customer: &Customer) -> bool {
        customer
            .key
            .is_some_and(|key| self.webhook.over.contains(&key))
    }

    fn send_control_request(
        &mut self,
        env: &mut Env,
        index: usize,
        signals: u32,
        request: ControlRequest,
    ) {
        if let ControlRequest::Signal { key, .. } | ControlRequest::OriginateOnce { key, .. } =
            request
            && let Some(node) = random_live_node(env)
        {
            let ask = env.next_ask();
            self.requests.insert(ask, (index, signals));
            env.log(|| format!("customer {index} asks {} {request:?}", name(node)));
            Driver::new(env, self).ask(node, key, ask, request);
        }
    }
}

pub(crate) fn random_live_node(env: &mut Env) -> Option<usize> {
    let cx = env.ua_context();
    choose(cx.rng, &cx.live)
}

/// Sends each request of a customer to a random live node, and each response to its destination.
fn send_from(env: &mut Env, index: usize, customer: &mut Customer) {
    while let Some(out) = customer.agent.poll_send() {
        let message = Message::parse(out.bytes).expect("a UA's own message can be parsed");
        let node = match message.is_request() {
            true => random_live_node(env),
            false => (0..env.plan.nodes).find(|node| env.plan.addressing.address(*node) == out.to),
        };
        if let Some(node) = node {
            let from = customer.address;
            let bytes = customer::with_digit(&message);
            env.send_logged(format_args!("customer {index}"), from, node, &bytes);
        }
    }
}
