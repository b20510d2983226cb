//! The offer/answer scenario: pairs of UAs negotiate media through `b2bua`. They differ in their
//! support of PRACK and UPDATE (RFC 3262, RFC 3311), in which side offers, in early media and in
//! later changes. A call's owner crashes as a random message is sent. At the end each UA must have
//! the other's latest SDP.

mod media;
mod profile;
mod ua;

use std::net::SocketAddr;

use callring_proto::app::Apps;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{Message, Method};
use rand::RngExt as _;

use self::profile::UaProfile;
use self::ua::MediaUa;
use crate::apps;
use crate::cluster::driver::Workload;
use crate::cluster::env::{Env, Event};
use crate::invariants::Invariant;
use crate::log::first_line;
use crate::node::name;
use crate::plan::{CALLS_START, Fault, FaultBudget, Kind, OfferAnswerPlan, Plan};
use crate::random::{random_ms, seeded};
use crate::ua::{DialogState, Ua, UaContext, index_of, plain_response};

/// The time without messages after which the scenario is over. It exceeds every retry delay.
const QUIET: Duration = Duration::from_secs(40);
/// The time at which the fault phase ends.
const FAULTS_END_AT: Duration = Duration::from_secs(20);

/// Derives the scenario's plan from `seed`.
pub(crate) fn plan(seed: u64) -> Plan {
    let rng = &mut seeded(seed, 3, 0);
    let downtime = random_ms(rng, 100..5_000);
    let restarts = rng.random_range(0..2) == 0;
    let restart_after = restarts.then_some(downtime);
    let nth = rng.random_range(1..=260);
    let is_sent = rng.random_range(0..2) == 0;
    let crashes = rng.random_range(0..6) > 0;
    let crash = crashes.then_some((nth, is_sent, restart_after));

    Plan {
        b2bua: true,
        offer_answer: Some(OfferAnswerPlan { pairs: 10, crash }),
        kind: crash.map_or(Kind::Calm, |_| Kind::Crash),
        budget: FaultBudget::Within,
        calls: 0,
        faults: Vec::new(),
        trigger: None,
        faults_end_at: FAULTS_END_AT,
        check_residue: false,
        ..Plan::draw(seed)
    }
}

/// The pairs of UAs. The callers come first, in the order of their pairs.
#[derive(Default)]
pub(crate) struct Negotiations {
    uas: Vec<MediaUa>,
    callee_profiles: Vec<UaProfile>,
    /// The number of messages sent to UAs.
    sent: u32,
    /// When the last one was sent.
    last_sent_at: Option<Instant>,
}

impl Workload for Negotiations {
    fn apps(&self, _: &Plan) -> Apps {
        apps::b2bua()
    }

    fn start(&mut self, env: &mut Env) {
        for pair in 0..env.plan.offer_answer.map_or(0, |plan| plan.pairs) {
            let at = CALLS_START + random_ms(&mut env.rng, 0..Plan::CALLS_WITHIN.as_secs() * 1_000);
            let [caller, callee] = [(); 2].map(|()| UaProfile::draw(&mut env.rng));
            env.log(|| format!("talk {pair}: {caller:?}\n   calls {callee:?}"));
            self.callee_profiles.push(callee);
            self.uas.push(MediaUa::caller(pair, caller, at));
            env.push(at, Event::UaTimer(pair));
        }
    }

    fn on_timer(&mut self, env: &mut Env, index: usize) {
        if env.is_due(self.uas[index].next_deadline()) {
            self.run_ua(env, index, MediaUa::on_timer);
        }
    }

    /// Sends the message, and crashes the owner of its call if the plan's crash is due.
    fn on_sip_output(&mut self, env: &mut Env, node: usize, to: SocketAddr, message: &Message) {
        self.sent += 1;
        self.last_sent_at = Some(env.now);
        let crash = env.plan.offer_answer.and_then(|plan| plan.crash);
        if let Some((_, is_sent, restart_after)) = crash.filter(|(nth, ..)| *nth == self.sent) {
            let owner = |key| env.nodes.holdings(key).find(|(_, holding)| holding.owned);
            let owner = env.call_of(message).and_then(owner);
            let crash = Fault::crash(owner.map_or(node, |(owner, _)| owner), restart_after);
            env.push(env.now, Event::Fault(crash));
            if !is_sent {
                return;
            }
        }
        env.send_to_ua(node, to, message);
    }

    fn deliver(&mut self, env: &mut Env, from: usize, to: SocketAddr, message: Message) {
        let known = self
            .uas
            .iter()
            .position(|party| party.ua.call().call_id == message.call_id());
        env.log(|| {
            let line = first_line(&message);
            let known = known.unwrap_or(usize::MAX);
            let sdp = String::from_utf8_lossy(message.body());
            let media = sdp.lines().find_map(|line| line.strip_prefix("m=audio "));
            let media = media.unwrap_or_default();
            format!("{to} {known} <- {line} {media} from {}", name(from))
        });

        match (known, message.is_request(), message.method()) {
            (Some(index), ..) => self.run_ua(env, index, |ua, cx| match message.is_request() {
                true => ua.on_request(&message, from, cx),
                false => ua.on_response(&message, cx),
            }),
            (None, false, _) | (None, _, Method::Ack) => {}
            (None, _, Method::Invite) if message.to_tag().is_none() => {
                self.create_callee(env, index_of(to), message, from);
            }
            (None, ..) => env.send_to_node(to, from, &plain_response(&message, 481)),
        }
    }

    /// Whether no message has been sent for `QUIET`.
    fn is_done(&self, env: &Env) -> bool {
        self.last_sent_at.is_none_or(|at| env.now.since(at) > QUIET)
    }

    /// Checks the final state of each pair.
    fn finish(&mut self, env: &mut Env) {
        let (callers, callees) = self.uas.split_at(self.callee_profiles.len());
        for (pair, caller) in callers.iter().enumerate() {
            env.exercise.calls += 1;
            env.exercise.answered += u64::from(caller.ua.state() == DialogState::Established);
            let callees_in = |state| {
                callees
                    .iter()
                    .filter(move |callee| (callee.pair, callee.ua.state()) == (pair, state))
            };
            let up = Vec::from_iter(callees_in(DialogState::Established));
            let rings = callees_in(DialogState::Early).next().is_some();
            let violation = match (caller.ua.state(), up.as_slice()) {
                (DialogState::Established, [callee]) => sdp_mismatch(caller, callee),
                (DialogState::Terminated, []) if !rings => None,
                (state, up) => Some(format!("caller {state:?}, {} phones up, {rings}", up.len())),
            };
            if let Some(violation) = violation {
                env.report(Invariant::SameMedia, format!("talk {pair}: {violation}"));
            }
        }
    }
}

impl Negotiations {
    /// Creates a callee for an initial INVITE. It supersedes the pair's earlier callees.
    fn create_callee(&mut self, env: &mut Env, pair: usize, invite: Message, node: usize) {
        let index = self.uas.len();
        let profile = self.callee_profiles[pair].clone();
        let mut base = 10_000;
        for ua in self.uas.iter_mut().filter(|ua| ua.pair == pair) {
            ua.is_superseded = !ua.is_caller();
            base += 1_000;
        }

        let ua = Ua::callee(pair, index, &invite, node, &env.ua_context());
        let ua = MediaUa::callee(pair, profile, base, ua, invite, env.now);
        env.set_ua_timer(index, ua.next_deadline());
        self.uas.push(ua);
    }

    /// Lets a UA handle an event, and executes its output.
    fn run_ua(
        &mut self,
        env: &mut Env,
        index: usize,
        handle: impl FnOnce(&mut MediaUa, &mut UaContext<'_>),
    ) {
        let party = &mut self.uas[index];
        let mut cx = env.ua_context();
        handle(party, &mut cx);
        let violations = cx.violations;
        let pair = party.pair;
        let from = party.ua.address;

        env.set_ua_timer(index, party.next_deadline());
        party.ua.flush(env, format_args!("{from} {index}"));
        if party.is_superseded {
            return;
        }

        for (invariant, violation) in violations {
            env.report(
                invariant,
                format!("talk {pair}, phone {index}: {violation}"),
            );
        }
    }
}

/// Describes the mismatch if either UA lacks the other's latest SDP.
fn sdp_mismatch(caller: &MediaUa, callee: &MediaUa) -> Option<String> {
    let ports = |from: &MediaUa, to: &MediaUa| (from.media.local_port, to.media.remote_port);
    let from_caller = ports(caller, callee);
    let from_callee = ports(callee, caller);

    let has_arrived = |(sent, received)| sent == received;
    if has_arrived(from_caller) && has_arrived(from_callee) {
        return None;
    }

    Some(format!(
        "SDP as sent and received: caller {from_caller:?}, callee {from_callee:?}"
    ))
}
