//! Originates more calls than their trunk has channels, and checks how they are paced
//! (QUEUES.md Q7).

use callring_proto::base::ids::CallId;
use callring_proto::base::time::Instant;
use callring_proto::io::ControlRequest;
use callring_proto::shard::originate_once;
use callring_proto::sip::Message;
use serde_json::json;

use super::application::CHANNELS;
use super::history::{History, Leg};
use super::scripts::draw_time;
use super::tolerance::exemption;
use super::{REQUEST_RETRY, ask};
use crate::cluster::env::Env;
use crate::invariants::Invariant;
use crate::remote::APP;
use crate::ua::Host;

const CALLS: usize = 16;
/// The ring timeout. It is long enough for the audit to find a call that has lost its rejection.
const RING_S: u64 = 20;
/// The channels that paced calls may use. They leave a fifth free.
const PACED_CHANNELS: usize = (CHANNELS - CHANNELS.div_ceil(5)) as usize;

/// A request for a call. It is repeated until it is accepted.
struct Order {
    key: CallId,
    request: ControlRequest,
    first_sent: Instant,
    due: Option<Instant>,
    asks: Vec<u64>,
}

#[derive(Default)]
pub(super) struct Campaign {
    orders: Vec<Order>,
}

impl Campaign {
    pub(super) fn draw(env: &mut Env) -> Self {
        let orders = (0..CALLS).map(|number| {
            let to = format!("sip:lead{number}@{}", Host::Carrier.address(0));
            let from = format!("sip:order{number}@example.net");
            let body = json!({"to": to, "from": from, "ring_s": RING_S});
            let request = originate_once(&env.sealer, APP, &to, body.to_string().into());
            let ControlRequest::OriginateOnce { key, .. } = request else {
                unreachable!("the function returns this variant");
            };

            let first_sent = draw_time(env);
            Order {
                key,
                request,
                first_sent,
                due: Some(first_sent),
                asks: Vec::new(),
            }
        });
        Self {
            orders: orders.collect(),
        }
    }

    pub(super) fn on_tick(&mut self, env: &mut Env) {
        for order in &mut self.orders {
            if env.is_due(order.due) {
                order.due = Some(env.now + REQUEST_RETRY);
                order.asks.push(ask(env, order.request.clone()));
            }
        }
    }

    pub(super) fn on_accepted(&mut self, ask: u64) {
        if let Some(order) = self
            .orders
            .iter_mut()
            .find(|order| order.asks.contains(&ask))
        {
            order.due = None;
        }
    }

    pub(super) fn is_done(&self, history: &History) -> bool {
        let is_over = |order: &Order| {
            let mut legs = history.legs.iter();
            legs.any(|leg| leg.key == order.key && leg.first_end().is_some())
        };
        self.orders.iter().all(is_over)
    }

    pub(super) fn finish(&self, env: &mut Env, history: &History) {
        let legs = Vec::from_iter(
            history
                .legs
                .iter()
                .filter(|leg| Host::Carrier.has(leg.callee)),
        );
        for (number, order) in self.orders.iter().enumerate() {
            let own = Vec::from_iter(legs.iter().filter(|leg| leg.key == order.key));
            let answered = own.iter().filter(|leg| leg.answered.is_some()).count();
            if own.is_empty() || answered > 1 {
                let last = own.last().map_or(order.first_sent, |leg| leg.sent);
                let violation =
                    format!("order{number} has {} legs, {answered} answered", own.len());
                let exemption = exemption(&env.plan, &(order.first_sent..last));
                env.report_unless(exemption, Invariant::CallsPaced, violation);
            }
        }

        for (index, leg) in legs.iter().enumerate() {
            check_channels(env, leg, &legs[..index]);
        }
    }
}

/// Checks that a message does not refuse an incoming call for lack of a channel. The endpoint
/// checker would excuse that during a fault, like any call that fails before its answer.
pub(super) fn check_admission(env: &mut Env, message: &Message) {
    if message.status() == Some(503) && message.header_named("Reason") == Some("Q.850;cause=34") {
        let violation = format!("{} finds the trunk full", message.call_id());
        let exemption = exemption(&env.plan, &(env.now..env.now));
        env.report_unless(exemption, Invariant::CallsPaced, violation);
    }
}

/// Checks that the trunk had a channel for `leg`.
fn check_channels(env: &mut Env, leg: &Leg, earlier: &[&Leg]) {
    let is_open = |other: &&&Leg| {
        other.key != leg.key
            && other.received.is_some()
            && other.first_end().is_none_or(|end| leg.sent < end)
    };
    let open = Vec::from_iter(earlier.iter().filter(is_open));
    env.exercise.full_trunks += u64::from(open.len() + 1 == PACED_CHANNELS);

    if open.len() >= PACED_CHANNELS {
        let others = Vec::from_iter(open.iter().map(|other| &other.call_id));
        let violation = format!(
            "{} at {:?} is dialled beside {others:?}",
            leg.call_id, leg.sent
        );
        let exemption = exemption(&env.plan, &(open[0].sent..leg.sent));
        env.report_unless(exemption, Invariant::CallsPaced, violation);
    }
}
