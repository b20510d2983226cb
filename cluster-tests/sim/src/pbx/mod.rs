//! The PBX workload (SIP.md S14): phones register, restart, subscribe and call at two servers. The
//! first may die, stall or return empty, and the spare may lack accounts. The phones must not
//! notice a spare that is not needed. After the faults, each running server must reach each phone
//! at its Contact, and each phone must get the NOTIFY of a running server.

mod endpoint;
mod false_outage;
mod outage;
mod phone;
mod server;

use std::net::SocketAddr;

use callring_apps::b2bua::B2bua;
use callring_apps::routing::{DialPlan, Matches, Peer, REGISTERED, Route, RoutingConfig};
use callring_observer::Exemption;
use callring_proto::app::{Apps, PeerRules, TaskRun};
use callring_proto::base::ids::MemberId;
use callring_proto::base::peer::PeerReportMap;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{HeaderName, Message, Method};
use callring_test_ua::{Outcome, TransactionNo};
use rand::RngExt as _;

use self::endpoint::Dialog;
use self::false_outage::FalseOutage;
use self::outage::{Outage, OutageKind};
use self::phone::Phone;
use self::server::Server;
use crate::cluster::driver::Workload;
use crate::cluster::env::{Env, Event};
use crate::cluster::store::WRITE_DELAY;
use crate::combined::script::fault_time;
use crate::invariants::Invariant;
use crate::media::{TICK, TICK_TIMER};
use crate::plan::{CALLS_START, Fault, Plan};
use crate::random::random_ms;
use crate::redial::peer_reports::PeerReports;
use crate::ua::{Host, index_of};

const DOMAIN: &str = "pbx.example.com";
const EXPIRES: &str = "3600";
/// The state that the servers notify at the audit.
const LAST_STATE: &str = "last";
/// The time from the audit to the checks. It outlasts a transaction.
const CHECK_TIME: Duration = Duration::from_secs(33);
/// The time in which the phones register at a server that has returned, and move there.
const RETURN_TIME: Duration = Duration::from_mins(1);
/// The default of `ban_s`, for which a login is blocked after a server has rejected it too often.
const BLOCK_TIME: Duration = Duration::from_mins(1);
/// After this many failed turns of the spare, a phone gets a longer expiry (NAMES.md N25).
const FAILED_TURNS_MAX: u32 = 3;
const FAILING_SPARE_GRANT: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(crate) struct PbxSite {
    phones: Vec<Phone>,
    servers: Vec<Server>,
    reports: PeerReports,
    outage: Outage,
    false_outage: FalseOutage,
    /// When the servers begin the audit. A server that returns needs time to get the phones back.
    audit_due: Option<Instant>,
    /// The subscriptions that the first server has forgotten, by Call-ID.
    forgotten: Vec<String>,
    audited_at: Option<Instant>,
    /// The OPTIONS requests of the audit, each with its server and user.
    qualified: Vec<(usize, String, TransactionNo)>,
}

fn dial_plan() -> DialPlan {
    let addresses = vec![Host::Servers.address(0), Host::Servers.address(1)];
    let route = |peer: Option<&str>, methods, to| Route {
        matches: Matches {
            peer: peer.map(str::to_owned),
            methods,
            ..Matches::default()
        },
        targets: to,
        ring_timeout: Duration::from_secs(20),
        is_proxy: true,
        ..Route::default()
    };

    let servers = addresses
        .iter()
        .map(|address| format!("sip:{address}"))
        .collect();
    let routes = RoutingConfig {
        routes: vec![
            route(
                Some("pbx"),
                vec![Method::Options, Method::Notify],
                vec![REGISTERED.into()],
            ),
            Route {
                server_authenticates: true,
                ..route(
                    None,
                    vec![Method::Register, Method::Subscribe, Method::Options],
                    servers,
                )
            },
        ],
        peers: vec![Peer {
            sources: vec![addresses[0].ip().into()],
            rules: PeerRules {
                name: "pbx".to_owned(),
                addresses,
                options_interval: Some(Duration::from_secs(1)),
                ..PeerRules::default()
            },
            ..Peer::default()
        }],
        ..RoutingConfig::default()
    };

    DialPlan::new(routes)
}

/// Whether a running node has the address of the dialog's next hop. docs/guarantees.md excludes a
/// request to a failed node's own address.
fn is_reachable(env: &Env, dialog: &Dialog) -> bool {
    env.nodes
        .live()
        .any(|(node, _)| Some(env.plan.addressing.address(node)) == dialog.next_hop())
}

/// The 2xx to a SUBSCRIBE does not wait for its record (NAMES.md N26).
fn unstored(plan: &Plan, accepted: Instant) -> Option<Exemption> {
    let writing = accepted..accepted + 2 * WRITE_DELAY;
    let is_cut = plan.faults.iter().any(|(at, fault)| {
        matches!(fault, Fault::PowerCut { .. }) && writing.contains(&(CALLS_START + *at))
    });
    is_cut.then_some(Exemption::SubscriptionNotStored)
}

impl PbxSite {
    fn run_outage(&mut self, env: &mut Env) {
        let outage = &mut self.outage;
        let server = &mut self.servers[0];
        if outage.begins_at.take_if(|at| *at <= env.now).is_some() {
            env.log(|| format!("server0 stops: {:?}", outage.kind));
            env.exercise.server_failures += 1;
            server.is_up = false;
        }

        let is_dead = !server.is_up && outage.needs_spare();
        if self.false_outage.check(env, &self.reports, is_dead) {
            for phone in &mut self.phones {
                phone.may_notice_spare = true;
            }
        }

        if outage.ends_at.take_if(|at| *at <= env.now).is_some() {
            env.log(|| "server0 returns".to_owned());
            server.is_up = true;
            if outage.kind == OutageKind::ReturnsEmpty {
                server.bindings.clear();
                self.forgotten
                    .extend(std::mem::take(&mut server.subscriptions).into_keys());
                for phone in &mut self.phones {
                    phone.refresh_by(env.now + random_ms(&mut env.rng, 0..20_000));
                }
            }
        }
    }

    fn had_false_outage(&self) -> bool {
        self.phones.iter().any(|phone| phone.may_notice_spare)
    }

    fn check_return(&self, env: &mut Env) {
        let first = &self.servers[0];
        if !first.is_up {
            return;
        }

        for phone in self
            .phones
            .iter()
            .filter(|phone| phone.served_by != first.endpoint.label)
        {
            let violation = format!("{} stays on the spare", phone.endpoint.label);
            env.report(Invariant::SpareInvisible, violation);
        }
    }

    fn audit(&mut self, env: &mut Env) {
        self.audited_at = Some(env.now);
        for (at, server) in self.servers.iter_mut().enumerate() {
            if !server.is_up {
                continue;
            }

            for dialog in server.subscriptions.clone().values() {
                server.notify(env, dialog, LAST_STATE);
            }
            for user in self.phones.iter().map(|phone| &phone.endpoint.label) {
                if server.refused.contains(user) {
                    continue;
                }

                let Some(target) = server.bindings.get(user).cloned() else {
                    env.report(Invariant::BindingsKept, format!("server{at} lacks {user}"));
                    continue;
                };
                let contact = Dialog {
                    target,
                    ..Dialog::default()
                };

                if is_reachable(env, &contact) {
                    let number = server.qualify(env, user, contact.target);
                    self.qualified.push((at, user.clone(), number));
                }
            }
        }
    }

    fn check_bindings(&self, env: &mut Env) {
        for (server, user, number) in &self.qualified {
            let endpoint = &self.servers[*server].endpoint;
            let response = match endpoint.outcome(*number) {
                Some(Outcome::Answered(response)) => Some(&response.message),
                _ => None,
            };
            if response.and_then(|response| response.header(HeaderName::Subject)) != Some(user) {
                let status = response.and_then(Message::status);
                let violation = format!("{} gets {status:?} from {user}", endpoint.label);
                env.report(Invariant::BindingsKept, violation);
            }
        }
    }

    fn check_lamps(&self, env: &mut Env) {
        for phone in self.phones.iter().filter(|phone| phone.lamp != LAST_STATE) {
            let call_id = &phone.subscription.call_id;
            let dialog = self
                .servers
                .iter()
                .find_map(|server| server.subscriptions.get(call_id));

            if dialog.is_none_or(|dialog| is_reachable(env, dialog)) {
                let violation = format!(
                    "{call_id}, accepted at {:?}, is silent",
                    phone.subscribed_at
                );
                let has_failed = self
                    .servers
                    .iter()
                    .any(|server| !server.is_up && server.subscriptions.contains_key(call_id))
                    || self.forgotten.contains(call_id);
                let exemption = unstored(&env.plan, phone.subscribed_at).filter(|_| has_failed);

                env.checker.report_unless(
                    exemption,
                    env.now,
                    Invariant::SubscriptionsKept,
                    violation,
                );
            }
        }
    }
}

impl Workload for PbxSite {
    fn apps(&self, _: &Plan) -> Apps {
        Apps::from(B2bua::new(dial_plan())).chosen_by(dial_plan())
    }

    fn start(&mut self, env: &mut Env) {
        for index in 0..env.plan.calls {
            let starts_at = match env.rng.random() {
                true => fault_time(&env.plan, &mut env.rng),
                false => CALLS_START + random_ms(&mut env.rng, 0..1_000),
            };
            self.phones.push(Phone::new(index, starts_at));
        }

        self.servers = vec![Server::new(0), Server::new(1)];
        self.outage = Outage::draw(env);

        for phone in &mut self.phones {
            let restarts_at = fault_time(&env.plan, &mut env.rng);
            phone.restarts_at = env.rng.random_bool(0.3).then_some(restarts_at);
            phone.needs_no_spare = !self.outage.needs_spare();
            if phone.needs_no_spare && env.rng.random_bool(0.2) {
                self.servers[1].refused.insert(phone.endpoint.label.clone());
            }
        }
        env.push(env.now, Event::UaTimer(TICK_TIMER));
    }

    fn on_timer(&mut self, env: &mut Env, _: usize) {
        env.push(env.now + TICK, Event::UaTimer(TICK_TIMER));
        self.reports.on_tick(env);
        self.run_outage(env);
        if self.audit_due.take_if(|at| *at <= env.now).is_some() {
            self.audit(env);
        }

        for phone in &mut self.phones {
            phone.run(env);
        }

        for server in self.servers.iter_mut().filter(|server| server.is_up) {
            server.endpoint.run(env);
        }
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message) {
        if Host::Servers.has(to) {
            let server = &mut self.servers[index_of(to)];
            if server.is_up && server.endpoint.receive(env, from, &message) {
                server.on_request(env, from, &message);
            }
        } else {
            let phone = &mut self.phones[index_of(to)];
            if phone.endpoint.receive(env, from, &message) {
                phone.on_request(env, from, &message);
            }
            phone.run(env);
        }
    }

    /// The only tasks are port checks, and the host of a stopped server does not respond.
    fn on_task(&mut self, _: &mut Env, _: usize, _: MemberId, _: &TaskRun) {}

    fn on_peer_reports(&mut self, env: &mut Env, node: usize, shard: u16, reports: PeerReportMap) {
        self.false_outage.on_reports(node, shard, &reports);
        self.reports.publish(env, node, shard, reports);
    }

    /// Returns the longest time for which the documented limits can delay the phones' return to the
    /// first server, or their registration at the spare.
    fn audit_delay(&self) -> Duration {
        let spare = &self.servers[1];
        let had_false_outage = self.had_false_outage();
        let mut time = Duration::ZERO;

        if had_false_outage && !spare.refused.is_empty() {
            time += BLOCK_TIME;
        }
        if had_false_outage || self.outage.kind == OutageKind::ReturnsEmpty {
            time += RETURN_TIME;
        }
        if spare
            .challenges
            .values()
            .any(|count| *count >= FAILED_TURNS_MAX)
        {
            time = time.max(FAILING_SPARE_GRANT);
        }
        time
    }

    fn on_audit(&mut self, env: &mut Env) {
        self.audit_due = Some(env.now + self.audit_delay());

        // The first server's registrations may be in doubt until it uses them (NAMES.md N27).
        if self.had_false_outage() && self.servers[0].is_up {
            let first = &mut self.servers[0];
            for (user, target) in first.bindings.clone() {
                first.qualify(env, &user, target);
            }
        }
    }

    fn is_done(&self, env: &Env) -> bool {
        env.is_due(self.audited_at.map(|at| at + CHECK_TIME))
    }

    fn finish(&mut self, env: &mut Env) {
        self.check_bindings(env);
        self.check_lamps(env);
        self.check_return(env);
        let now = env.now;
        let nodes = env.nodes.all.iter_mut();
        let shards = nodes
            .flat_map(|node| &mut node.instance)
            .flat_map(|instance| instance.summaries(now));
        let counted: u64 = shards.map(|summary| summary.subscriptions).sum();

        // A server may have accepted a SUBSCRIBE that its phone has given up.
        let accepted: usize = self
            .servers
            .iter()
            .map(|server| server.subscriptions.len())
            .sum();
        let accepted = accepted + self.forgotten.len();
        if !(1..=accepted as u64).contains(&counted) {
            let violation = format!("gauges report {counted} of {accepted} subscriptions");
            env.report(Invariant::CountersTrue, violation);
        }
    }
}
