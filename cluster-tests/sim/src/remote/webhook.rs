//! The server of a remote application. It is slow, fails and has an outage, and it checks the order
//! of the events that it receives. An unplugged node does not reach it.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use callring_apps::remote::task_payloads::{
    DeliveryOutcome, DeliveryResult, EventDelivery, REFRESH_EVENT, SEND_CALLBACK,
};
use callring_apps::remote::{Remote, Settings};
use callring_apps::routing::Plan as Route;
use callring_proto::app::{Apps, Reply, Source, TaskError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::Message;
use rand::RngExt as _;
use serde_json::{Value, json};

use super::application::{EventLog, ReceivedEvent};
use super::customer::APP;
use super::twiml::{TwimlServer, Violation};
use crate::cluster::env::Env;
use crate::combined::WorkloadKind;
use crate::invariants::Invariant;
use crate::media::process::Process;
use crate::node::name;
use crate::plan::{CALLS_START, Fault, FaultBudget, Plan};
use crate::random::random_ms;

const TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the nodes have a media engine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MediaEngine {
    Present,
    Absent,
}

/// An event for which a script returns the commands.
pub(crate) struct Delivery<'a> {
    pub(crate) body: &'a Value,
    /// The event and its detail, such as `digits 3`.
    pub(crate) event: &'a str,
    /// A random number that distinguishes two responses to the same event.
    pub(crate) nonce: u16,
}

impl Delivery<'_> {
    fn phone_uri(&self) -> &str {
        let uris = [&self.body["state"]["phone"], &self.body["from"]];
        uris.into_iter().find_map(Value::as_str).unwrap_or_default()
    }

    /// Returns the address of the call's first phone.
    pub(crate) fn phone(&self) -> SocketAddr {
        let host = self.phone_uri().rsplit('@').next().unwrap_or_default();
        host.parse().expect("a phone's URI has its address")
    }
}

#[derive(Debug, Default)]
pub(crate) struct Webhook {
    pub(super) event_log: EventLog,
    /// The period in which the application is unavailable.
    outage: Option<Range<Instant>>,
    /// The calls whose `over` event got a response.
    pub(super) over: Vec<CallId>,
    /// Responds in place of a script.
    pub(crate) twiml: Option<TwimlServer>,
    has_recogniser: bool,
}

/// Returns the time from which each call must have a single history. A paused or unplugged member
/// cannot cause a second one.
fn linear_from(plan: &Plan) -> Instant {
    let is_harmless = |fault| matches!(fault, Fault::Pause { .. } | Fault::Unplug { .. });
    let has_one_side = plan.faults.iter().all(|(_, fault)| is_harmless(*fault));
    match plan.budget == FaultBudget::Within || plan.combination.is_some() && has_one_side {
        true => Instant::START,
        false => plan.audit_time(),
    }
}

fn report_fault(env: &mut Env, key: CallId, violation: &str) {
    let exemption = env.checker.split_exemption(key);
    let violation = format!("{key:?}: {violation}");
    env.checker
        .report_unless(exemption, env.now, Invariant::EventsInOrder, violation);
}

impl Webhook {
    pub(crate) fn new(kind: WorkloadKind) -> Self {
        Self {
            twiml: (kind == WorkloadKind::Twiml).then(TwimlServer::default),
            has_recogniser: matches!(kind, WorkloadKind::Speech | WorkloadKind::Streams),
            ..Self::default()
        }
    }

    /// Checks that the last callback of each leg has arrived.
    pub(crate) fn finish(&self, env: &mut Env) {
        for (key, sid) in self.twiml.iter().flat_map(TwimlServer::unfinished) {
            report_fault(env, *key, &format!("the end of {sid} is not reported"));
        }
    }

    fn on_callback(&mut self, env: &mut Env, node: usize, run: &TaskRun) {
        let twiml = self.twiml.as_mut().filter(|_| env.reaches_endpoints(node));
        let verdict = twiml.map(|twiml| twiml.on_callback(run.key, &run.task.payload));
        if verdict.is_some()
            && env.checker.may_be_split(env.now)
            && let Some(member) = env.nodes.member(node)
        {
            env.checker.on_served(run.key, member);
        }

        if let Some(Err(violation)) = &verdict {
            report_fault(env, run.key, violation);
        }
        let at = env.after_us(100..300_000);
        let process = Process::at(env, node).expect("the node has an output");

        process.finish_task(
            env,
            at,
            run,
            verdict.map(|_| Bytes::new()).ok_or(TaskError::TimedOut),
        );
    }

    pub(crate) fn settings(engine: MediaEngine) -> Settings {
        let media = engine == MediaEngine::Present;
        Settings {
            name: APP,
            timeout: TIMEOUT,
            patience: Duration::from_mins(10),
            fallback: None,
            hold: None,
            legless: Duration::from_mins(10),
            dial_to: Vec::new(),
            media,
            recordings: media,
        }
    }

    /// Returns the application of a node, with or without a media engine.
    pub(crate) fn apps(&self, engine: MediaEngine) -> Apps {
        let router = |_: &Message, _: Source<'_>| Err::<Route, _>(Reply::new(404));

        Remote::new(Self::settings(engine), Arc::new(router))
            .twiml(self.twiml.is_some())
            .recogniser(self.has_recogniser)
            .into()
    }

    pub(crate) fn start(&mut self, env: &mut Env) {
        let start = CALLS_START + random_ms(&mut env.rng, 0..10_000);
        self.outage = Some(start..start + random_ms(&mut env.rng, 0..3_000));
    }

    /// Delivers an event from a node to the application `script`, and schedules the result.
    pub(crate) fn on_task(
        &mut self,
        env: &mut Env,
        node: usize,
        run: &TaskRun,
        script: fn(&Delivery<'_>) -> Value,
    ) {
        if run.task.name == REFRESH_EVENT {
            return; // A run makes only one attempt here.
        }
        if run.task.name == SEND_CALLBACK {
            return self.on_callback(env, node, run);
        }

        let delivery: EventDelivery = postcard::from_bytes(&run.task.payload).expect("an event");
        let (verdict, delay) = if env.reaches_endpoints(node) {
            let verdict = self.receive(env, node, run, &delivery, script);
            let delay_max_ms = [3, 3, 30, 600][env.rng.random_range(0..4)];
            (verdict, random_ms(&mut env.rng, 0..delay_max_ms))
        } else {
            (Some(DeliveryOutcome::Later(250)), TIMEOUT)
        };
        let result = verdict.map(|outcome| DeliveryResult {
            tries: delivery.tries + 1,
            clock_ms: 0,
            outcome,
        });
        let outcome = result.and_then(|result| postcard::to_vec(&result).ok());
        let outcome = outcome.map(Bytes::from).ok_or(TaskError::TimedOut);
        let process = Process::at(env, node).expect("the node has an output");
        process.finish_task(env, env.now + delay, run, outcome);
    }

    /// Checks and handles an event. Returns `None` if the task times out.
    fn receive(
        &mut self,
        env: &mut Env,
        node: usize,
        run: &TaskRun,
        delivery: &EventDelivery,
        script: fn(&Delivery<'_>) -> Value,
    ) -> Option<DeliveryOutcome> {
        let key = run.key;
        let epoch = run.epoch;
        let body = &serde_json::from_str(&delivery.body).expect("JSON");
        if let Some(twiml) = &mut self.twiml {
            env.log(|| {
                format!(
                    "{} interprets {key:?} {} at epoch {epoch}",
                    name(node),
                    delivery.event
                )
            });

            let (outcome, verdict) =
                twiml.respond(key, body, env.now.since(Instant::START).as_millis() as u64);
            match verdict {
                Ok(()) => {}
                Err(Violation::LostUpdate(series)) => {
                    report_fault(env, key, &format!("the update {series} is lost"));
                }
                Err(Violation::Other(violation)) => {
                    env.report(Invariant::EventsInOrder, format!("{key:?}: {violation}"));
                }
            }
            env.exercise.questions += 1;
            return Some(outcome);
        }

        let received = ReceivedEvent::from_json(body);
        let event = &received.event;
        env.log(|| format!("{} asks {key:?} {event} at epoch {epoch}", name(node)));
        env.exercise.questions += 1;

        let log = &mut self.event_log;
        let linear_from = linear_from(&env.plan);
        if let Some(violation) = log.record(key, delivery, &received, linear_from, env.now) {
            report_fault(env, key, &violation);
        }

        let is_down = self.outage.iter().any(|span| span.contains(&env.now));
        match env.rng.random_range(0..20) {
            0 => None,
            roll if is_down || roll == 1 => Some(DeliveryOutcome::Later(250)),
            _ => {
                self.over.retain(|call| *call != key);
                if event == "over" {
                    self.over.push(key);
                }

                let nonce = env.rng.random();
                let delivery = Delivery { body, event, nonce };
                let state =
                    json!({"phone": delivery.phone_uri(), "seen": received.handled_with(nonce)});
                let response = json!({"state": state, "do": script(&delivery)});
                Some(DeliveryOutcome::Answered(response.to_string()))
            }
        }
    }
}
