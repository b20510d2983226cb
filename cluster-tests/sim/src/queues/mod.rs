//! The queues workload (QUEUES.md). Callers wait in two queues whose agents answer, decline or let
//! it ring, and a campaign shares a trunk with incoming calls. The workload keeps a [`History`] of
//! what the endpoints and the application observe, which [`reference`] judges at the end.

mod application;
mod campaign;
mod history;
mod logins;
mod reference;
mod scripts;
mod tolerance;

use std::net::SocketAddr;

use callring_apps::remote::task_payloads::{EventDelivery, REFRESH_EVENT};
use callring_observer::Settings;
use callring_proto::app::{Apps, TaskRun};
use callring_proto::base::ids::MemberId;
use callring_proto::base::peer::PeerReportMap;
use callring_proto::base::time::Duration;
use callring_proto::io::{ControlRequest, ControlResponse, Input};
use callring_proto::sip::Message;
use callring_test_ua::CallNo;
use rand::RngExt as _;
use serde_json::Value;

use self::campaign::Campaign;
use self::history::History;
use self::logins::Logins;
use crate::cluster::driver::Workload;
use crate::cluster::env::{Env, Event};
use crate::combined::phone::Phone;
use crate::media::{TICK, TICK_TIMER};
use crate::node::{Inbound, name};
use crate::plan::Plan;
use crate::random::choose;
use crate::redial::peer_reports::PeerReports;
use crate::remote::Webhook;

/// How long after the audit a caller that has not been served gives up.
const PATIENCE: Duration = Duration::from_mins(2);
/// The time after which a control request without success is sent again. It outlasts the time for
/// which a node retries one.
const REQUEST_RETRY: Duration = Duration::from_secs(6);

#[derive(Default)]
pub(crate) struct CallCentre {
    phones: Vec<Phone>,
    webhook: Webhook,
    reports: PeerReports,
    logins: Logins,
    campaign: Campaign,
    history: History,
}

/// Sends a control request to a random member that is ready, and returns its number.
fn ask(env: &mut Env, request: ControlRequest) -> u64 {
    let id = env.next_ask();
    let ready = env.ready_nodes();
    let node = choose(&mut env.rng, &ready);

    if let Some((node, me)) = node.and_then(|node| Some((node, env.nodes.member(node)?))) {
        let shard = match &request {
            ControlRequest::OriginateOnce { key, .. } => key.shard(env.plan.shards),
            _ => env.rng.random_range(0..env.plan.shards),
        };
        env.log(|| format!("{} gets request {id}: {request:?}", name(node)));
        let input = Input::Control { id, request };
        env.push_input(env.now, (node, me), Inbound::Shard(shard, input));
    }
    id
}

/// Names a call after its From URI, which the legs of agents take from the caller.
fn by_from_uri(invite: &Message) -> Option<String> {
    Some(invite.from().ok()?.uri.as_str().to_owned())
}

impl CallCentre {
    fn index_of(&self, address: SocketAddr) -> usize {
        let index = self
            .phones
            .iter()
            .position(|phone| phone.address == address);
        index.expect("the cluster sends only to the phones")
    }

    fn step(&mut self, env: &mut Env, index: usize) {
        let phone = &mut self.phones[index];
        phone.run(env, index);
        self.history.on_phone(phone, env.now);
    }

    /// Notes an event that reaches the application. A caller that is connected hangs up soon.
    fn on_event(&mut self, env: &mut Env, run: &TaskRun) {
        let delivery: EventDelivery = postcard::from_bytes(&run.task.payload).expect("an event");
        let event: Value = serde_json::from_str(&delivery.body).expect("JSON");

        if let Some(address) = self.history.on_event(run.key, &event, env.now) {
            let index = self.index_of(address);
            let until = env.now + scripts::talk_time(&mut env.rng);
            let script = &mut self.phones[index].script;
            script.hangs_up_at = script.hangs_up_at.min(Some(until));
            self.step(env, index);
        }
    }
}

impl Workload for CallCentre {
    fn apps(&self, _: &Plan) -> Apps {
        application::apps()
    }

    fn observer_settings(&self) -> Settings {
        Settings {
            call_name: by_from_uri,
            // A caller and a leg that has dialled its queue end together, although they are two
            // calls. The reference model checks that no caller is hung up while it waits.
            application_hangs_up: true,
            forks: true,
            ..Settings::default()
        }
    }

    fn start(&mut self, env: &mut Env) {
        self.webhook.start(env);
        self.logins = Logins::draw(env);
        self.campaign = Campaign::draw(env);
        self.phones = scripts::draw_phones(env, &mut self.history);

        for index in 0..self.phones.len() {
            self.step(env, index);
        }
        env.push(env.now, Event::UaTimer(TICK_TIMER));
    }

    fn on_timer(&mut self, env: &mut Env, index: usize) {
        if index == TICK_TIMER {
            env.push(env.now + TICK, Event::UaTimer(TICK_TIMER));
            self.reports.on_tick(env);
            self.logins.on_tick(env);
            self.campaign.on_tick(env);
        } else if self.phones[index]
            .timer
            .take_if(|at| *at <= env.now)
            .is_some()
        {
            self.step(env, index);
        }
    }

    fn on_sip_output(&mut self, env: &mut Env, node: usize, to: SocketAddr, message: &Message) {
        if env.reaches_endpoints(node) {
            self.history.on_sent(env, to, message);
            campaign::check_admission(env, message);
        }
        env.send_to_ua(node, to, message);
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message) {
        let index = self.index_of(to);
        let phone = &mut self.phones[index];
        let next = CallNo(phone.agent.calls().len());
        phone.receive(env, from, &message);

        if phone.agent.calls().len() > next.0 {
            let script = scripts::draw_callee(env, to);
            phone.script.by_call.insert(next, script);
        }
        self.step(env, index);
    }

    fn on_task(&mut self, env: &mut Env, node: usize, _: MemberId, run: &TaskRun) {
        if run.task.name != REFRESH_EVENT && env.reaches_endpoints(node) {
            self.on_event(env, run);
        }
        self.webhook.on_task(env, node, run, application::respond);
    }

    fn on_peer_reports(&mut self, env: &mut Env, node: usize, shard: u16, reports: PeerReportMap) {
        self.reports.publish(env, node, shard, reports);
    }

    fn on_control_response(&mut self, env: &mut Env, ask: u64, response: ControlResponse) {
        env.log(|| format!("request {ask} gets {response:?}"));
        match response {
            ControlResponse::Queues(response) => self.logins.on_response(env, ask, response),
            ControlResponse::OriginatedOnce(Ok(_)) => self.campaign.on_accepted(ask),
            _ => {}
        }
    }

    fn on_audit(&mut self, env: &mut Env) {
        self.logins.audit(env);
    }

    fn audit_delay(&self) -> Duration {
        PATIENCE
    }

    fn is_done(&self, _: &Env) -> bool {
        self.logins.is_done()
            && self.phones.iter().all(Phone::is_done)
            && self.campaign.is_done(&self.history)
    }

    fn finish(&mut self, env: &mut Env) {
        for caller in &self.history.callers {
            env.exercise.calls += 1;
            env.exercise.answered += u64::from(caller.answered.is_some());
        }

        reference::check(env, &self.history, &self.logins);
        self.logins.finish(env);
        self.campaign.finish(env, &self.history);
    }
}
