//! Injects faults into the simulated cluster, and ends them.

use callring_proto::base::time::Duration;

use super::driver::Driver;
use super::env::{Env, Event};
use crate::combined::observation;
use crate::net::IDLE;
use crate::plan::Fault;

pub(crate) fn inject(driver: &mut Driver<'_>, fault: Fault) {
    let now = driver.env.now;
    let env = &mut *driver.env;
    env.log(|| format!("{fault:?}"));
    match fault {
        Fault::Crash {
            node,
            restart_after,
        } => {
            let host = if node % 2 == 1 {
                HostState::Up
            } else {
                HostState::Down
            };
            crash(driver, node, restart_after, host);
        }
        Fault::PowerCut {
            node,
            restart_after,
        } => {
            crash(driver, node, None, HostState::Down);
            schedule_restart(driver.env, node, restart_after);
        }
        Fault::Store { node, fault } => {
            if let Some(store) = &mut env.nodes.all[node].store {
                env.exercise.store_faults += 1;
                store.inject(fault, now, &mut env.rng);
            }
        }
        Fault::Pause { node, span } => pause(env, node, span),
        Fault::Cut { from, to, span } => {
            env.exercise.cuts += 1;
            cut(env, from, to, span);
        }
        Fault::Partition { one, other, span } => partition(env, one, other, span),
        Fault::Unplug { node, span } => {
            env.net.unplug(node, now + span);
            partition(env, 1 << node, !(1 << node), span);
        }
        Fault::Loss {
            nodes,
            permille,
            span,
        } => env.net.lose(nodes, permille, now + span),
        Fault::Isolate { node, span } => {
            env.exercise.isolated += 1;
            cut(env, !(1 << node), 1 << node, span);
        }
        Fault::SlowLink {
            from,
            to,
            delay,
            span,
        } => {
            env.exercise.slow += 1;
            let delay = u64::try_from(delay.as_micros()).expect("less than a second");
            env.net.impair(from, to, Some(delay), now + span);
        }
        Fault::SlowNode { node, delay, span } => {
            env.exercise.slow += 1;
            if let Some(instance) = env.nodes.get_mut(node) {
                instance.slow = Some((delay, now + span));
            }
        }
        Fault::Drain { node, span } => {
            env.exercise.drains += 1;
            driver.publish(node, |metadata| metadata.draining = true);
            driver.env.push(now + span, Event::Undrain(node));
        }
    }
    observation::on_fault(driver.env, fault);
    driver.workload.on_fault(driver.env, fault);
}

fn pause(env: &mut Env, node: usize, span: Duration) {
    let now = env.now;
    let Some(instance) = env.nodes.get_mut(node) else {
        return;
    };

    if instance.paused.is_none() {
        instance.paused_at = now;
    }
    let until = instance.paused.unwrap_or(now).max(now + span);
    instance.paused = Some(until);

    let me = instance.me;
    let links = instance.links.clone();
    env.exercise.pauses += 1;
    env.push(until, Event::Resume(node, me));

    if until > now + IDLE {
        for (member, session) in links {
            env.push(now + IDLE, Event::LinkDown(member, me, session));
        }
    }
}

fn partition(env: &mut Env, one: u32, other: u32, span: Duration) {
    env.exercise.cuts += 2;
    cut(env, one, other, span);
    cut(env, other, one, span);
}

/// The state of a host after its node has crashed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HostState {
    Up,
    Down,
}

/// Ends a node's process. A host that stays up reports the closed port.
fn crash(driver: &mut Driver<'_>, node: usize, restart_after: Option<Duration>, host: HostState) {
    let env = &mut *driver.env;
    collect_counters(env, node);
    let now = env.now;
    let Some(instance) = env.nodes.all[node].instance.take() else {
        return;
    };

    env.exercise.crashes += 1;
    env.exercise.lost_setups += driver.workload.ringing_at(node) as u64;
    env.net
        .on_crash(instance.me, env.plan.nodes, now, &mut env.rng);

    for (member, session) in &instance.links {
        env.push(now + IDLE, Event::LinkDown(*member, instance.me, *session));
        if host == HostState::Up
            && let Some(at) = env.nodes.node_of(*member)
        {
            let check = Event::PortCheck((at, *member), (node, instance.me));
            env.push(now + Duration::from_millis(40), check);
        }
    }
    env.nodes.crashed.push((now, instance));
    schedule_restart(env, node, restart_after);
}

fn schedule_restart(env: &mut Env, node: usize, after: Option<Duration>) {
    let at = after.map(|after| env.now + after);
    env.nodes.all[node].restarts_at = at;
    if let Some(at) = at {
        env.push(at, Event::Restart(node));
    }
}

/// Blocks all traffic from one set of nodes to another. A long cut times out their links: at
/// the receiver first, then at the sender.
fn cut(env: &mut Env, from: u32, to: u32, span: Duration) {
    let now = env.now;
    env.net.impair(from, to, None, now + span);
    if span <= IDLE {
        return;
    }

    for (node, me) in Vec::from_iter(env.nodes.live()) {
        for (other, member) in env.nodes.others(node) {
            let is_cut = from >> node & 1 == 1 && to >> other & 1 == 1;
            if is_cut && let Some(session) = env.nodes.session(node, member) {
                env.push(now + IDLE, Event::LinkDown(member, me, session));
                let later = env.after_us(0..2_000_000) + IDLE;
                env.push(later, Event::LinkDown(me, member, session));
            }
        }
    }
}

/// Ends all faults. Crashed nodes without a scheduled restart stay down.
pub(super) fn end_all(driver: &mut Driver<'_>) {
    driver.env.log(|| "all is well".to_owned());
    driver.env.trigger = None;
    driver.env.net.heal();
    for node in 0..driver.env.plan.nodes {
        let Some(instance) = driver.env.nodes.get_mut(node) else {
            continue;
        };

        instance.slow = None;
        instance.paused = instance.paused.and(Some(driver.env.now));
        let me = instance.me;
        driver.resume(node, me);
        if driver.env.nodes.all[node].metadata.draining {
            driver.publish(node, |metadata| metadata.draining = false);
        }
    }
}

/// Adds a node's counters to the run's totals before the node goes away.
pub(crate) fn collect_counters(env: &mut Env, node: usize) {
    if let Some(instance) = env.nodes.get_mut(node) {
        for summary in instance.summaries(env.now) {
            env.exercise.takeovers += summary.takeovers_total;
        }
    }
}
