//! The registration scenario: users with several UAs each, which register, change their contact and
//! unregister through any node. The contacts in every 200 are checked, and at the end each node is
//! queried for each user.

mod history;
mod ua;

use std::net::SocketAddr;

use callring_observer::Exemption;
use callring_proto::app::{Apps, Login, RegistrationLimits};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{HeaderName, Message};
use rand::RngExt as _;

use self::ua::{DesiredBinding, RegisteringUa};
use crate::apps;
use crate::cluster::driver::Workload;
use crate::cluster::env::{Env, Event};
use crate::invariants::Invariant;
use crate::log::first_line;
use crate::node::name;
use crate::plan::{CALLS_START, FaultBudget, Plan};
use crate::random::{random_ms, seeded};
use crate::ua::{UaContext, index_of};

const PASSWORD: &str = "secret";
const PHONES_PER_USER_MAX: usize = 4;
/// The pause between two actions of a UA, in milliseconds.
const PAUSE: std::ops::Range<u64> = 500..9_000;

/// Derives the scenario's plan from `seed`.
pub(crate) fn plan(seed: u64) -> Plan {
    Plan {
        users: seeded(seed, 4, 0).random_range(20..60),
        calls: 0,
        check_residue: false,
        ..Plan::draw(seed)
    }
}

fn user_name(index: usize) -> String {
    format!("user{index}")
}

/// The UAs that register or query.
#[derive(Default)]
pub(crate) struct Registrations {
    uas: Vec<RegisteringUa>,
}

impl Workload for Registrations {
    /// The registrar has a minimum expiry of a few seconds.
    fn apps(&self, plan: &Plan) -> Apps {
        let users = apps::users((0..plan.users).map(user_name), PASSWORD);
        let rules = RegistrationLimits {
            min_s: 4,
            ..RegistrationLimits::default()
        };
        apps::answer(plan).users(users.into()).registrar(rules)
    }

    fn start(&mut self, env: &mut Env) {
        for user in 0..env.plan.users {
            for _ in 0..env.rng.random_range(1..=PHONES_PER_USER_MAX) {
                let at = CALLS_START + random_ms(&mut env.rng, PAUSE);
                self.add_ua(env, user, None, at);
            }
        }
    }

    fn on_timer(&mut self, env: &mut Env, index: usize) {
        if !env.is_due(self.uas[index].next_deadline()) {
            return;
        }
        if env.nodes.live().next().is_none() {
            return env.push(env.now + Duration::from_secs(1), Event::UaTimer(index));
        }
        self.run_ua(env, index, RegisteringUa::on_timer);
    }

    fn on_sip_output(&mut self, env: &mut Env, node: usize, to: SocketAddr, message: &Message) {
        let index = index_of(to);
        env.log(|| {
            let contacts: Vec<&str> = message.values(HeaderName::Contact).collect();
            let line = first_line(message);
            format!("phone {index} <- {line} {contacts:?} from {}", name(node))
        });

        if message.status() == Some(200) {
            self.check_bindings(env, index, message);
        }
        env.send_to_ua(node, to, message);
    }

    fn deliver(&mut self, env: &mut Env, _: usize, to: SocketAddr, message: Message) {
        if env.nodes.live().next().is_none() {
            return;
        }

        let index = index_of(to);
        let was_done = self.uas[index].is_done();
        self.run_ua(env, index, |ua, cx| ua.on_response(&message, cx));
        if !was_done && self.uas[index].is_done() {
            self.plan_binding(env, index);
        }
    }

    /// Queries every node for every user's bindings.
    fn on_audit(&mut self, env: &mut Env) {
        for user in 0..env.plan.users {
            for (node, _) in Vec::from_iter(env.nodes.live()) {
                let at = env.now + random_ms(&mut env.rng, 0..2_000);
                self.add_ua(env, user, Some(node), at);
            }
        }
    }

    fn is_done(&self, _: &Env) -> bool {
        self.uas.iter().all(RegisteringUa::is_done)
    }
}

impl Registrations {
    fn add_ua(&mut self, env: &mut Env, user: usize, query_node: Option<usize>, at: Instant) {
        let index = self.uas.len();
        let login = Login::new(&user_name(user), PASSWORD).expect("a plain name");
        self.uas
            .push(RegisteringUa::new(index, user, login, query_node, at));
        env.push(at, Event::UaTimer(index));
    }

    /// Schedules a UA's next change of binding, unless it would come after the audit.
    fn plan_binding(&mut self, env: &mut Env, index: usize) {
        let ua = &mut self.uas[index];
        let at = env.now + random_ms(&mut env.rng, PAUSE);
        if at >= env.plan.audit_time() {
            return;
        }
        let Some(desired) = ua.desired.as_mut() else {
            return;
        };

        let brief = env.rng.random_range(0..8) == 0;
        let contact = desired.contact;
        let expires = if brief { 5 } else { 600 };
        let (contact, expires) = match env.rng.random_range(0..6) {
            0 if contact.is_some() => (None, 0),
            3.. if contact.is_some() => (contact, expires),
            _ => (Some(contact.unwrap_or(index as u32 * 1_000) + 1), expires),
        };
        *desired = DesiredBinding { contact, expires };
        ua.next = Some(at);
        env.push(at, Event::UaTimer(index));
    }

    /// Lets a UA handle an event, and executes its output.
    fn run_ua(
        &mut self,
        env: &mut Env,
        index: usize,
        handle: impl FnOnce(&mut RegisteringUa, &mut UaContext<'_>),
    ) {
        let mut cx = env.ua_context();
        handle(&mut self.uas[index], &mut cx);
        let violations = cx.violations;
        self.uas[index].ua.flush(env, format_args!("phone {index}"));
        for (invariant, violation) in violations {
            report(env, invariant, env.now, violation);
        }
        env.set_ua_timer(index, self.uas[index].next_deadline());
    }

    /// Checks the contacts in a 200 to UA `index`.
    fn check_bindings(&mut self, env: &mut Env, index: usize, message: &Message) {
        let now = env.now;
        let cseq = message.cseq_number();
        let requester = &self.uas[index];
        let sent = requester
            .ua
            .agent
            .exchanges()
            .iter()
            .find(|exchange| exchange.cseq == cseq);
        let sent_at = sent.map_or(now, |exchange| Instant::START + exchange.sent_at);
        let contacts = message.values(HeaderName::Contact);
        let uris = Vec::from_iter(contacts.filter_map(|contact| contact.split(['<', '>']).nth(1)));
        let uas = self.uas.iter().enumerate();

        for (nth, ua) in uas.filter(|(_, ua)| ua.user == requester.user) {
            let listed: Vec<u32> = uris.iter().filter_map(|uri| ua.number_of(uri)).collect();
            let own_cseq = (nth == index).then_some(cseq);
            if let Some(violation) = ua.history.check_listed(&listed, sent_at, now, own_cseq) {
                let violation = format!("UA {index} received binding {nth}: {violation}");
                report(env, Invariant::BindingsKept, sent_at, violation);
            }
        }
        env.exercise.registered += 1;
        self.uas[index].history.record_accepted(cseq, now);
    }
}

/// Reports a violation, unless the run's faults excuse it. Beyond the fault budget any binding may
/// be lost, and each side of a partition knows only its own.
fn report(env: &mut Env, invariant: Invariant, sent_at: Instant, violation: String) {
    let is_split = env.plan.budget == FaultBudget::Split;
    let exemption = if is_split && sent_at < env.plan.audit_time() {
        Some(Exemption::BothSidesServed)
    } else {
        (env.plan.exceeds_ack() && env.plan.has_crashes()).then_some(Exemption::TooManyFaults)
    };
    env.report_unless(exemption, invariant, violation);
}
