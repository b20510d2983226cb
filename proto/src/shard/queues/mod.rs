//! Connects the shard's part in the queues to its calls, its records and the other shards
//! (QUEUES.md).

mod buckets;

use std::collections::BTreeSet;
use std::sync::Arc;

use callring_app::{Callee, PeerTable, agent};
use callring_base::ids::CallId;
use callring_base::map::RING_SEGMENTS;
use callring_base::time::{Duration, Instant};
use callring_cluster::view::{MemberInfo, Role};
use callring_cluster::wire::Frame;
use callring_queues::{
    CallTickets, Effect, Environment, Login, Message, Order, QueueError, Request, ShardAddress,
    Term, TrunkLimits,
};
use callring_sip::method::Method;

use super::calls::CallsHandler;
use super::common::{ChangedTickets, Settling, codec, forward, key_of_user};
use super::context::ShardContext;
use super::registrar;
use crate::io::{ControlResponse, Input};

/// The interval at which the agents' registrations and the ownership of the buckets are read.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a shard checks whether the orphans of a failed member have been adopted.
const SETTLE_INTERVAL: Duration = Duration::from_millis(25);
/// How long the queues wait for that. Without a majority, nobody adopts them.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of records after which a search or a count lets the shard serve other inputs.
const RECORDS_PER_STEP: usize = 2_000;

/// The limits of the trunks, as this shard knows them.
struct Limits<'a>(&'a PeerTable, Instant);

impl Environment for Limits<'_> {
    fn trunk_limits(&self, trunk: &str) -> TrunkLimits {
        let Self(peers, now) = self;
        let rules = peers.named(trunk);
        let max_cps = rules.and_then(|rules| rules.max_cps);
        TrunkLimits {
            max_calls: rules.and_then(|rules| rules.max_calls),
            counted_calls: peers.counted_calls(trunk, *now),
            free_rate: max_cps.map(|max| max.saturating_sub(peers.attempt_rate(trunk, *now))),
        }
    }
}

/// Derives the term from the membership view.
pub(crate) fn on_view(cx: &mut ShardContext, now: Instant) {
    let me = ShardAddress {
        member: cx.node.me(),
        shard: cx.node.shard,
    };
    // An edge owns no calls, and release 0.1 cannot read the frames.
    let takes_part = |info: &&MemberInfo| {
        info.known && info.meta.role == Role::Member && !info.meta.is_release_0_1()
    };
    let shards_of = |info: &MemberInfo| match info.id == me.member {
        true => cx.node.shards,
        false => info.meta.shards.max(1),
    };
    let members = cx.node.view.live().filter(takes_part);
    let term = Term::of(members.map(|info| (info.id, shards_of(info))).collect());

    let queues = &mut cx.queues;
    if queues.core.set_term(me, term, now) {
        queues.settling = Some(Settling {
            until: now + SETTLE_TIMEOUT,
            has_adopted: false,
            awaited: BTreeSet::new(),
        });
    }
}

/// Applies the queues that the applications configure.
pub(crate) fn on_apps(cx: &mut ShardContext, now: Instant) {
    cx.queues
        .core
        .set_listed_agents(cx.apps.listed_agents(), now);
}

/// Passes the request of an operator or an API client to the host.
pub(crate) fn on_request(cx: &mut ShardContext, id: u64, request: Request, now: Instant) {
    // A user that has been removed can still be logged out.
    if let Request::SetLogin(_, agent, Login::Available | Login::Paused) = &request
        && Callee::of(&agent.target).is_some_and(|callee| !cx.auth.has_user(callee.user))
    {
        let response = ControlResponse::Queues(Err(QueueError::UnknownUser));
        return cx.outbox.answer(id, response);
    }
    cx.queues.core.request(id, request, now);
}

pub(crate) fn on_frame(cx: &mut ShardContext, from: ShardAddress, body: &[u8], now: Instant) {
    match postcard::from_bytes(body) {
        Ok(message) => cx.queues.core.on_message(from, message, now),
        Err(error) => {
            cx.stats.frames_bad += 1;
            tracing::warn!(?from, %error, "dropping an undecodable message about queues");
        }
    }
}

pub(crate) fn on_timeout(cx: &mut ShardContext, now: Instant) {
    let queues = &mut cx.queues;
    if queues.next_deadline().is_none_or(|at| now < at) {
        return;
    }

    queues.core.on_timeout(now);
    queues.continue_at.take_if(|at| *at <= now);
    let is_refresh_due = queues.refresh_at.take_if(|at| *at <= now).is_some();
    if is_refresh_due && queues.core.reporter.is_watched() {
        refresh(cx, now);
    }
}

/// Reports the registrations and the buckets that this shard owns.
fn refresh(cx: &mut ShardContext, now: Instant) {
    // The reporter is moved out, because the lookups borrow the whole context.
    let mut reporter = std::mem::take(&mut cx.queues.core.reporter);
    let has_own_registrar = cx.apps.proxying(&Method::Register).is_none();
    reporter.update_registrations(|identity| {
        let domain = identity.rsplit_once('@').map(|(_, domain)| domain);
        let is_user = domain.is_some_and(|domain| cx.peers.local_domain(domain).is_some());
        !is_user
            || !has_own_registrar
            || registrar::has_phone(cx, key_of_user(&cx.ids.sealer, identity), now)
    });
    cx.queues.core.reporter = reporter;

    cx.queues.moved_calls.expire(now);
    buckets::report(cx, now);
    cx.queues.refresh_at = Some(now + REFRESH_INTERVAL);
}

/// Passes the tickets whose records have been committed to the reporter.
fn publish_committed(cx: &mut ShardContext, now: Instant) {
    let queues = &mut cx.queues;
    let is_committed = |key: &CallId, changed: &mut ChangedTickets| {
        cx.cluster.owned(*key).has_committed(changed.version)
    };
    for (key, changed) in queues.uncommitted.extract_if(.., is_committed) {
        let committed = CallTickets {
            epoch: cx.cluster.owned(key).epoch().unwrap_or(0),
            age: now.since(changed.started),
            tickets: changed.tickets,
        };
        queues.core.reporter.publish(key, committed, now);
    }
}

/// Returns whether the node has met the other members since its start, or has stopped waiting for
/// them. Before that, its term may lack members that have a host already.
fn has_joined(cx: &mut ShardContext, now: Instant) -> bool {
    let is_held = cx.startup.poll_active(&cx.node, now);
    if is_held {
        cx.queues.continue_at = Some(now + SETTLE_INTERVAL);
    }
    !is_held
}

/// Returns whether the shard has reported every call and bucket that it has from the previous term.
fn is_settled(cx: &mut ShardContext, now: Instant) -> bool {
    if cx.queues.settling.is_some() {
        buckets::report(cx, now);
    }
    let queues = &mut cx.queues;
    let Some(settling) = &mut queues.settling else {
        return true;
    };

    if now < settling.until {
        let Some(gauges) = cx.cluster.count_gauges(RECORDS_PER_STEP) else {
            queues.continue_at = Some(now);
            return false;
        };
        if !settling.has_adopted {
            settling.awaited.extend(queues.uncommitted.keys());
        }
        settling.has_adopted = gauges.ownerless == 0 && gauges.activating == 0;
        settling
            .awaited
            .retain(|key| queues.uncommitted.contains_key(key));

        let reporter = &queues.core.reporter;
        let mut buckets = queues.uncommitted_buckets.iter();
        let has_buckets =
            buckets.all(|(index, (_, value))| reporter.has_bucket(*index, value.epoch));

        if !settling.has_adopted || !settling.awaited.is_empty() || !has_buckets {
            queues.continue_at = Some(now + SETTLE_INTERVAL);
            return false;
        }
    }

    queues.settling = None;
    true
}

/// Continues the search for the calls of newly watched agents. Returns whether it is finished.
fn search(calls: &mut CallsHandler<'_>, now: Instant) -> bool {
    let mut searched = 0;
    while let Some(segment) = calls.cx.queues.search_segment {
        if searched >= RECORDS_PER_STEP {
            calls.cx.queues.continue_at = Some(now);
            return false;
        }

        let records = calls.cx.cluster.records();
        let keys = Vec::from_iter(records.keys_in((segment, RING_SEGMENTS), false));
        searched += keys.len();
        for key in keys {
            calls.search_for_agents(key, now);
        }
        calls.cx.queues.search_segment = Some(segment + 1).filter(|next| *next < RING_SEGMENTS);
    }
    true
}

fn send(cx: &mut ShardContext, to: ShardAddress, message: Message) {
    if to.member == cx.node.me() {
        let input = Input::Queues(cx.node.shard, Arc::new(message));
        cx.outbox.push(forward(to.shard, input));
    } else {
        let frame = Frame::Queues(codec::encode(&message).into());
        cx.cluster
            .connectivity_mut()
            .send(to.member, to.shard, frame);
    }
}

fn deliver(calls: &mut CallsHandler<'_>, key: CallId, order: &Order, now: Instant) {
    // A member that is cut off may have lost its calls. The host repeats its order.
    if calls.calls.contains(key) && !calls.cx.cluster.connectivity().is_aside() {
        // A call that has ended withdraws its tickets itself.
        let _ = calls.on_signal(key, agent::order_signal(order), now);
    }
}

/// Takes one step for the queues. Returns false if there was nothing to do.
pub(crate) fn poll(calls: &mut CallsHandler<'_>, now: Instant) -> bool {
    let cx = &mut *calls.cx;
    if !cx.queues.uncommitted.is_empty() {
        publish_committed(cx, now);
    }
    if cx.queues.core.is_unused() {
        return false;
    }
    if cx.queues.core.reporter.is_watched() {
        let (peers, moved) = (&cx.peers, &cx.queues.moved_calls);
        let reporter = &mut cx.queues.core.reporter;
        reporter.update_trunks(|trunk| peers.local_calls(trunk) + moved.count(trunk));
        if cx.queues.has_bucket_changed {
            buckets::report(cx, now);
        }
    }

    let Some(effect) = cx.queues.core.poll(&Limits(&cx.peers, now), now) else {
        let is_due = cx.queues.core.reporter.is_incomplete() && cx.queues.continue_at.is_none();
        if !is_due || !has_joined(cx, now) || !is_settled(cx, now) || !search(calls, now) {
            return false;
        }
        refresh(calls.cx, now);
        calls.cx.queues.core.reporter.set_complete();
        return true;
    };

    match effect {
        Effect::Send(to, message) => send(cx, to, message),
        Effect::Overdue(shard) => {
            let mut connectivity = cx.cluster.connectivity_mut();
            connectivity.ping_shard(shard.member, shard.shard, now);
        }
        Effect::Order(key, order) => deliver(calls, key, &order, now),
        Effect::Write(write) => buckets::write(cx, write, now),
        Effect::FindAgents => cx.queues.search_segment = Some(0),
        Effect::Respond(id, response) => cx.outbox.answer(id, ControlResponse::Queues(response)),
    }
    true
}
