//! The trunk scenario: the cluster registers with a carrier that challenges every REGISTER, and
//! pings it with OPTIONS. Once the faults have ended, one member does each, and receives every
//! response.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use callring_proto::app::{App, Apps, Call, Event as AppEvent, Login, PeerRules};
use callring_proto::base::peer::Registration;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::io::{DutyKind, DutyState};
use callring_proto::sip::{HeaderName, Message, Method, NameAddr, ResponseBuilder};

use crate::cluster::driver::Workload;
use crate::cluster::env::Env;
use crate::invariants::Invariant;
use crate::log::first_line;
use crate::node::name;
use crate::plan::Plan;
use crate::ua::Host;

/// The lifetime that the carrier grants. It is short, so that refreshes coincide with faults.
const GRANTED_S: u32 = 10;
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// Half of T1. An earlier copy of a request stems from a frame to the holder of the virtual IP that
/// the network has duplicated.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(250);
/// How long a run continues after its audit. It covers the back-off after a REGISTER has timed out.
const SETTLE: Duration = Duration::from_secs(50);

/// Derives the scenario's plan from `seed`.
pub(crate) fn plan(seed: u64) -> Plan {
    Plan {
        trunk: true,
        calls: 0,
        check_residue: false,
        ..Plan::draw(seed)
    }
}

/// An application that only declares the carrier.
struct TrunkApp;

impl App for TrunkApp {
    type State = ();

    fn name(&self) -> &'static str {
        "trunk"
    }

    fn peers(&self) -> Vec<PeerRules> {
        let address = Host::Carrier.address(0);
        vec![PeerRules {
            name: "carrier".to_owned(),
            addresses: vec![address],
            options_interval: Some(PING_INTERVAL),
            register: Some(Registration {
                aor: format!("sip:account@{address}"),
                expires_s: 600,
            }),
            ..PeerRules::default()
        }]
    }

    fn on_event(&self, _: &mut Call<'_, ()>, _: AppEvent) {}
}

/// The carrier's registrar.
#[derive(Default)]
pub(crate) struct Carrier {
    /// When each registered Contact expires.
    bindings: BTreeMap<String, Instant>,
    /// When each request after the audit was first sent, by branch.
    first_sent: BTreeMap<String, Instant>,
}

impl Carrier {
    /// Notes a request, and returns whether its transaction has sent it before.
    fn is_retransmission(&mut self, branch: &str, now: Instant) -> bool {
        let first = self.first_sent.entry(branch.to_owned()).or_insert(now);
        now.since(*first) >= RETRANSMISSION_MIN
    }

    /// Applies an authenticated REGISTER, and returns the Contact values of its 200.
    fn register(&mut self, request: &Message, now: Instant) -> Vec<String> {
        for value in request.values(HeaderName::Contact) {
            let contact = NameAddr::parse(value).expect("a node's own Contact can be parsed");
            let expires = contact.params.get("expires");
            let is_removed = expires.is_some_and(|expires| expires.text() == "0");
            let granted = Duration::from_secs(if is_removed { 0 } else { GRANTED_S.into() });
            let uri = contact.uri.as_str().to_owned();
            self.bindings.insert(uri, now + granted);
        }

        self.bindings.retain(|_, until| *until > now);
        let value = |(uri, until): (&String, &Instant)| {
            format!("<{uri}>;expires={}", until.since(now).as_secs())
        };
        self.bindings.iter().map(value).collect()
    }
}

impl Workload for Carrier {
    fn apps(&self, _: &Plan) -> Apps {
        let login = Arc::new(Login::new("account", "secret").expect("a plain name"));
        Apps::from(TrunkApp).logins(move |_| Some(Arc::clone(&login)))
    }

    fn start(&mut self, _: &mut Env) {}

    fn on_timer(&mut self, _: &mut Env, _: usize) {}

    /// Without faults or loss, a retransmission means that a response did not reach the sender.
    /// Each request then also leaves through the holder of the virtual IP.
    fn on_sip_output(&mut self, env: &mut Env, node: usize, to: SocketAddr, message: &Message) {
        let branch = message.branch().unwrap_or_default();
        let is_reliable = env.now >= env.plan.audit_time() && env.plan.loss == 0;
        if is_reliable && self.is_retransmission(branch, env.now) {
            let violation = format!("{} retransmits {}", name(node), first_line(message));
            env.report(Invariant::TrunkKept, violation);
        }

        let virtual_ip = env.virtual_ip.as_ref();
        let holder = virtual_ip.and_then(|ip| ip.settled_holder(env.now));
        if is_reliable && holder.is_some_and(|holder| holder != node) {
            let line = first_line(message);
            let violation = format!("{} sends {line} without the virtual IP", name(node));
            env.report(Invariant::TrunkKept, violation);
        }
        env.send_to_ua(node, to, message);
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, request: Message) {
        env.log(|| format!("carrier <- {} from {}", first_line(&request), name(from)));
        let response = |status| ResponseBuilder::new(&request, status).to_tag("carrier");
        let response = if *request.method() != Method::Register {
            response(200)
        } else if request.header_named("Authorization").is_none() {
            let nonce = env.now.as_nanos();
            let challenge = format!("Digest realm=\"carrier\", nonce=\"{nonce}\"");
            response(401).header("WWW-Authenticate", challenge)
        } else {
            env.exercise.registered += 1;
            let contacts = self.register(&request, env.now).into_iter();
            contacts.fold(response(200), |all, contact| all.header("Contact", contact))
        };
        let bytes = response.build().expect("a response can be written");
        env.send_logged(format_args!("carrier"), to, from, &bytes);
    }

    fn is_done(&self, env: &Env) -> bool {
        env.now >= env.plan.audit_time() + SETTLE
    }

    /// Checks that one live member runs each duty with success, and that the carrier has its
    /// Contact. With loss, the latest attempt may have failed or be late.
    fn finish(&mut self, env: &mut Env) {
        let now = env.now;
        let mut duties = Vec::new();
        for node in 0..env.plan.nodes {
            let instance = env.nodes.get_mut(node);
            let summaries = instance.map_or_else(Vec::new, |instance| instance.summaries(now));
            let own = summaries.into_iter().flat_map(|summary| summary.duties);
            duties.extend(own.map(|duty| (node, duty)));
        }

        for kind in [DutyKind::Options, DutyKind::Register] {
            let owners = Vec::from_iter(duties.iter().filter(|(_, duty)| duty.kind == kind));
            let violation = match owners[..] {
                [_] if env.plan.loss > 0 => continue,
                [(node, duty)] if duty.state == DutyState::Done => {
                    let contact = format!("sip:account@{}", env.plan.addressing.address(*node));
                    let mut live = self.bindings.iter().filter(|(_, until)| **until > now);
                    let is_bound = live.next().is_some_and(|(uri, _)| *uri == contact);
                    if kind == DutyKind::Options || is_bound && live.next().is_none() {
                        continue;
                    }
                    format!("the carrier has {:?} instead of {contact}", self.bindings)
                }
                [] if env.nodes.live().next().is_none() => continue,
                _ => format!("the duty {kind:?} is {owners:?}"),
            };
            env.report(Invariant::TrunkKept, violation);
        }
    }
}
