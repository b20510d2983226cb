//! The runtime's steps for a node with a store: it reads the store, waits for the other members,
//! loads the records and then writes the changes (PROTOCOL.md rule 31).

use std::ops::Range;

use callring_proto::base::ids::MemberId;
use callring_proto::base::time::Duration;
use callring_proto::cluster::recovery::RecoveryState;
use callring_proto::cluster::recovery::{Evidence, missing_nodes, others_serve};
use callring_proto::shard::Shard;
use rand::RngExt as _;

use super::driver::Driver;
use super::env::{Env, Event};
use super::setup::NodeSetup;
use super::store::{Recovery, WRITE_DELAY, WriteProgress};
use crate::node::name;

/// The interval at which a node advances its recovery and tracks the members.
const RECOVERY_TICK: Duration = Duration::from_millis(250);
/// The duration of a flush in microseconds. One in `SLOW_FLUSH_ODDS` takes longer than `silence`.
const FLUSH_US: Range<u64> = 200..5_000;
const SLOW_FLUSH_US: Range<u64> = 60_000..200_000;
const SLOW_FLUSH_ODDS: u32 = 40;

/// Reads the store of a node that starts, if it has one. The node numbers its incarnation by the
/// store and by the members that it reaches.
pub(super) fn begin(env: &mut Env, node: usize, setup: &mut NodeSetup) {
    if env.nodes.all[node].store.is_none() {
        return;
    }

    let now = env.now;
    let first_tick = env.after_us(1_000..250_000);
    let others = env.nodes.live().map(|(other, _)| other);
    let others = others.filter(|other| !env.net.is_cut(node, *other, now));
    let others = others.filter_map(|other| env.nodes.get(other));
    let known = others.map(|instance| instance.membership.highest_incarnation(&name(node)));
    let known = known.max();
    let store = env.nodes.all[node].store.as_mut().expect("checked above");

    store.recovery = Recovery::default();
    store.recovery.joined_at = known.map(|_| now + Duration::from_millis(100));
    store.read(now);
    let last = store.unloaded_head().members;
    let incarnation = &mut setup.identity.incarnation;
    incarnation.number = last.me.incarnation.number.max(known.unwrap_or(0)) + 1;
    setup.metadata.recovery = RecoveryState::Waiting(last.incarnations.into());
    env.push(first_tick, Event::Recover(node, incarnation.boot));
}

/// Advances the recovery of the process with this boot number, and writes its head.
pub(super) fn tick(driver: &mut Driver<'_>, node: usize, boot: u32) {
    let now = driver.env.now;
    let instance = driver.env.nodes.get(node);
    let Some(instance) = instance.filter(|instance| instance.me.incarnation.boot == boot) else {
        return;
    };

    if instance.paused.is_none() {
        if let Some(state) = advance(driver.env, node) {
            driver.publish(node, |metadata| metadata.recovery = state);
        }
        if let Some((store, instance)) = driver.env.nodes.store_mut(node) {
            store.write(instance, now);
            store.write_head(instance, now);
        }
        driver.drain(node);
    }
    let next = Event::Recover(node, boot);
    driver.env.push(now + RECOVERY_TICK, next);
}

/// Takes the next step of recovery, if one is due. Returns the state to publish.
fn advance(env: &mut Env, node: usize) -> Option<RecoveryState> {
    let now = env.now;
    let waits = env.nodes.all[node].metadata.recovery.is_waiting();
    let (store, instance) = env.nodes.store_mut(node)?;
    if !store.read(now) {
        return Some(RecoveryState::store_unread());
    }

    let (_, until) = store.recovery.unloaded.as_ref()?;
    let last = store.unloaded_head().members;
    let view = instance.membership.view();
    let is_complete = missing_nodes(&last, view).is_empty() || others_serve(&last, view);
    // The runtime waits for a seed's members, and for the report of each.
    let has_met = view.live().all(|member| member.known) && Some(now) >= store.recovery.joined_at;
    if now < *until && !(has_met && (is_complete || !waits)) {
        return None;
    }

    let evidence = evidence(env, node);
    let mutation = env.plan.stores.as_ref()?.mutation;
    let (store, instance) = env.nodes.store_mut(node)?;
    let loaded = store.load(instance, &evidence, mutation, now);
    store.write(instance, now);
    store.write_head(instance, now);

    for is_outdated in loaded {
        env.count("records loaded", 1);
        env.count("records outdated", is_outdated.into());
    }
    Some(RecoveryState::Recovered(last.incarnations.into()))
}

/// Collects the activity reports of the node and of the members that it reaches.
fn evidence(env: &Env, node: usize) -> Evidence {
    let mut evidence = Evidence::default();
    let now = env.now;
    let store_of = |node: usize| env.nodes.all[node].store.as_ref();
    let (Some(own), Some(instance)) = (store_of(node), env.nodes.get(node)) else {
        return evidence;
    };

    for (other, member) in env.nodes.live() {
        let Some(store) = store_of(other) else {
            continue;
        };

        let report = store.recovery.activity.report(store.wall(now));
        if other == node {
            evidence.add_own(member.node, report);
        } else if instance.membership.view().is_live(member) && !env.net.is_cut(node, other, now) {
            evidence.add(member.node, report, own.wall(now));
        }
    }

    evidence
}

/// Begins the writes that commits and acks wait for, if the plan has `ack = "disk"`. Returns
/// whether the node may have new outputs.
pub(super) fn begin_durable_write(env: &mut Env, node: usize, me: MemberId) -> bool {
    if !env.plan.stores.iter().any(|stores| stores.is_synchronous) {
        return false;
    }

    let now = env.now;
    let progress = env.nodes.store_mut(node);
    let progress = progress.map(|(store, instance)| store.begin_durable_write(instance, now));
    if progress == Some(WriteProgress::Begun) {
        let is_slow = env.rng.random_range(0..SLOW_FLUSH_ODDS) == 0;
        let at = env.after_us(if is_slow { SLOW_FLUSH_US } else { FLUSH_US });
        env.push(at, Event::Flushed(node, me.incarnation.boot));
    }

    progress == Some(WriteProgress::Ended)
}

/// Ends the durable write of the process with this boot number.
pub(super) fn end_durable_write(driver: &mut Driver<'_>, node: usize, boot: u32) {
    let now = driver.env.now;
    if let Some((store, instance)) = driver.env.nodes.store_mut(node)
        && instance.me.incarnation.boot == boot
    {
        if let Some(until) = instance.paused {
            let at = until.max(now) + Duration::from_millis(1);
            return driver.env.push(at, Event::Flushed(node, boot));
        }
        store.end_durable_write(instance, now);
        driver.drain(node);
    }
}

/// Schedules a write if the node has changes.
pub(super) fn schedule_write(env: &mut Env, node: usize, me: MemberId) {
    if let Some((store, instance)) = env.nodes.store_mut(node)
        && instance.shards.iter().any(Shard::has_unstored)
        && !std::mem::replace(&mut store.recovery.is_write_due, true)
    {
        env.push(
            env.now + WRITE_DELAY,
            Event::Write(node, me.incarnation.boot),
        );
    }
}

/// Runs the scheduled write of the process with this boot number.
pub(super) fn write(env: &mut Env, node: usize, boot: u32) {
    if let Some((store, instance)) = env.nodes.store_mut(node)
        && instance.me.incarnation.boot == boot
    {
        store.recovery.is_write_due = false;
        if instance.paused.is_none() {
            store.write(instance, env.now);
        }
    }
}
