//! The workload of phones. Each caller calls `answer` or, through `b2bua`, its own callee. Both
//! parties send INFO, re-INVITE and BYE to the Contact that they were given. The workload has no
//! checks of its own.

use std::net::SocketAddr;

use callring_apps::routing::Plan as Route;
use callring_apps::{Answer, AnswerOptions, B2bua};
use callring_observer::{Settings, by_to_user};
use callring_proto::app::{Apps, RegistrationLimits, Reply, Source};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::Duration;
use callring_proto::sip::{Message, Uri};
use callring_test_ua::CallState;

use super::phone::{PASSWORD, Phone, RETRY};
use super::{WorkloadKind, script};
use crate::apps::{self, DOMAIN};
use crate::cluster::driver::Workload;
use crate::cluster::env::Env;
use crate::plan::Plan;
use crate::ua::{Host, index_of};

const RING_TIMEOUT: Duration = Duration::from_secs(30);

/// The phones. The caller of call `i` has the index `2 * i`, and its callee the next.
pub(crate) struct Phones {
    kind: WorkloadKind,
    all: Vec<Phone>,
}

fn user(call: usize) -> String {
    format!("call{call}")
}

fn label(index: usize) -> String {
    format!("{}{}", ["caller", "callee"][index % 2], index / 2)
}

fn answer() -> Answer {
    Answer::new(AnswerOptions {
        ring: Duration::from_millis(700),
        ..AnswerOptions::default()
    })
}

impl Phones {
    fn b2bua(&self) -> B2bua {
        let is_registrar = self.kind == WorkloadKind::Registrar;
        B2bua::new(move |invite: &Message, _: Source<'_>| {
            let called = Uri::parse(invite.request_uri()).ok();
            let call = called.and_then(|uri| uri.user?.strip_prefix("call")?.parse().ok());
            let call = call.ok_or_else(|| Reply::new(404))?;
            let target = match is_registrar {
                true => format!("registered:{}@{DOMAIN}", user(call)),
                false => format!("sip:{}@{}", user(call), Host::Callees.address(call)),
            };
            Ok(Route {
                ring_timeout: RING_TIMEOUT,
                ..Route::to(&target)
            })
        })
    }

    /// Adds the registrar, if the workload has one.
    fn with_registrar(&self, apps: Apps, plan: &Plan) -> Apps {
        if self.kind != WorkloadKind::Registrar {
            return apps;
        }

        let users = apps::users((0..plan.calls).map(user), PASSWORD);
        apps.users(users.into())
            .registrar(RegistrationLimits::default())
    }
}

impl Workload for Phones {
    fn apps(&self, plan: &Plan) -> Apps {
        match plan.b2bua {
            true => self.with_registrar(self.b2bua().into(), plan),
            false => answer().into(),
        }
    }

    fn apps_of(&self, env: &Env, node: usize) -> Apps {
        let plan = &env.plan;
        let Some(versions) = plan.versions else {
            return self.apps(plan);
        };

        let incarnations = env.nodes.all[node].incarnations;
        match plan.b2bua {
            true => self.with_registrar(versions.apps(self.b2bua(), node, incarnations), plan),
            false => versions.apps(answer(), node, incarnations),
        }
    }

    fn observer_settings(&self) -> Settings {
        Settings {
            call_name: by_to_user,
            relays_info: self.kind != WorkloadKind::Answer,
            ..Settings::default()
        }
    }

    fn start(&mut self, env: &mut Env) {
        for call in 0..env.plan.calls {
            let [caller, mut callee] = script::draw(&env.plan, &mut env.rng);
            if self.kind != WorkloadKind::Registrar {
                callee.registers_at = None;
            }

            for (host, script) in [(Host::Callers, caller), (Host::Callees, callee)] {
                let index = self.all.len();
                let address = host.address(call);
                self.all
                    .push(Phone::new(address, &label(index), user(call), script));
                self.step(env, index);
            }
        }
    }

    fn on_timer(&mut self, env: &mut Env, index: usize) {
        if self.all[index].timer.take_if(|at| *at <= env.now).is_some() {
            self.step(env, index);
        }
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message) {
        let index = 2 * index_of(to) + usize::from(Host::Callees.has(to));
        self.all[index].receive(env, from, &message);
        self.step(env, index);
    }

    /// Omits the calls of which no record is left. The endpoint checker judges those.
    fn established_calls(&self, env: &Env) -> Vec<CallId> {
        let callers = self.all.iter().step_by(2);
        let calls = callers.flat_map(|phone| phone.agent.calls());
        let calls = calls.filter(|call| call.state == CallState::Answered);
        let locators = calls.filter_map(|call| {
            let tag = call.remote_tag.as_ref()?;
            env.sealer.open_tag(call.call_id.as_bytes(), tag)
        });
        let is_held = |key: &CallId| env.nodes.has_live_call(*key);

        locators
            .map(|locator| locator.call)
            .filter(is_held)
            .collect()
    }

    fn is_done(&self, _: &Env) -> bool {
        self.all.iter().all(Phone::is_done)
    }

    fn finish(&mut self, env: &mut Env) {
        for caller in self.all.iter().step_by(2) {
            let was_answered = caller
                .agent
                .calls()
                .iter()
                .any(callring_test_ua::Call::was_answered);
            env.exercise.calls += 1;
            env.exercise.answered += u64::from(was_answered);
        }
    }
}

impl Phones {
    pub(crate) const fn new(kind: WorkloadKind) -> Self {
        let all = Vec::new();
        Self { kind, all }
    }

    /// Returns the caller and the callee of a call.
    pub(crate) fn parties(&self, call: usize) -> &[Phone; 2] {
        &self.all.as_chunks().0[call]
    }

    pub(crate) fn parties_mut(&mut self, call: usize) -> &mut [Phone; 2] {
        &mut self.all.as_chunks_mut().0[call]
    }

    fn step(&mut self, env: &mut Env, index: usize) {
        let is_callee_unregistered = self.all[index | 1..]
            .first()
            .is_some_and(Phone::is_unregistered);
        let phone = &mut self.all[index];
        let now = env.now;
        if is_callee_unregistered && env.is_due(phone.script.calls_at) {
            // The caller waits until the callee is registered, but not beyond the audit.
            phone.script.calls_at = (now < env.plan.audit_time()).then_some(now + RETRY);
        }
        phone.run(env, index);
    }
}
