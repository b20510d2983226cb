//! Forks a call to a registered user's contacts, highest q-value first. The first to answer gets
//! the call (NAMES.md N16 to N18; RFC 3261 16.7).
//!
//! If a contact's flow is lost, the call waits and rings it as soon as it registers again.
//! Meanwhile it tries the Contact address directly, if the UA listens there, and sends a push
//! notification, if the UA requested them.
//!
//! The core reports the bindings whenever a UA registers. This module also polls while the call
//! waits, because the member that held the query may have failed.
//!
//! A handler that returns true has ended forking without an answer, so the next target is due.

use std::time::Duration;

use callring_app::{
    Binding, Callee, Command, Dial, EndCause, HangupOptions, Leg, LegId, Message, Reason, Reply,
    TaskError, TaskId, TimerId,
};

use super::bridge::{caller_invite, complete_invite};
use super::state::{Call, Fork, ForkState, explain};

/// The first task ID for push notifications.
pub(super) const PUSH_TASK: TaskId = 2;
/// Fires once it is known whether the member that holds a dialled flow is alive.
pub(super) const PROBE_TIMER: TimerId = 6;
const PROBE_DELAY: Duration = Duration::from_millis(250);
/// Fires when the bindings are to be polled again.
pub(super) const POLL_TIMER: TimerId = 4;
/// Fires when the ring timeout expires.
pub(super) const RING_TIMER: TimerId = 5;
/// The interval between polls. The first interval is shorter.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
const FIRST_POLL: Duration = Duration::from_secs(1);
/// The number of unanswered polls (16 s) after which the next lower q-value rings as well.
const POLLS_PER_LEVEL: u8 = 6;
/// The maximum number of bindings that one call rings.
const FORKS_MAX: usize = 20;

/// Starts forking to the bindings of `user`.
pub(super) fn begin(call: &mut Call<'_>, user: &str) {
    let ring = Duration::from_millis(call.state.ring_ms);
    call.state.ringing = Some(ForkState {
        user: user.to_owned(),
        ..ForkState::default()
    });
    call.look_up_bindings(user);
    call.set_timer(POLL_TIMER, FIRST_POLL);
    call.set_timer(RING_TIMER, ring);
}

/// Handles the result of a location lookup: dials the bindings that have not been dialled yet.
pub(super) fn on_bindings(
    call: &mut Call<'_>,
    (user, is_user): (&str, bool),
    bindings: &[Binding],
) -> bool {
    let callee = Callee::of(&call.state.trying).filter(|callee| callee.user == user);
    let matches = |binding: &&Binding| callee.is_some_and(|callee| callee.means(binding));
    let bindings: &[Binding] = &bindings.iter().filter(matches).cloned().collect::<Vec<_>>();
    update_unresponsive(call, bindings);
    let mut silent = unresponsive_forks(call);
    let invite = caller_invite(call);
    let ours = |ringing: &&mut ForkState| ringing.user == user;
    let (Some((_, invite)), Some(ringing)) = (invite, call.state.ringing.as_mut().filter(ours))
    else {
        return false; // The call was cancelled or answered.
    };
    silent.retain(|_| ringing.asked > 0); // Allow one poll interval for a response.
    follow_rebinding(ringing, bindings);
    let fresh = |binding: &&Binding| !ringing.called.contains(&binding.id);
    let is_new = |one: &&Binding| fresh(one) && one.is_there;
    let reachable: Vec<&Binding> = bindings.iter().filter(is_new).collect();
    let gone = |one: &Binding| ringing.gone.contains(&one.id);
    let absent = |one: &&Binding| !ringing.refused && (gone(one) || fresh(one) && !one.is_there);
    let unreachable: Vec<&Binding> = bindings.iter().filter(absent).collect();
    // A UA that wakes up may remove its old binding before it registers the new one.
    let waking = bindings.is_empty() && !ringing.woken.is_empty() && !ringing.refused;
    let waits = waking || !unreachable.is_empty();
    let level = next_level(ringing, &reachable);
    let capacity = FORKS_MAX.saturating_sub(ringing.called.len());
    let next = reachable.into_iter().filter(|one| one.weight >= level);
    for binding in next.take(capacity) {
        ring(call, binding, &invite);
    }
    for binding in unreachable.into_iter().filter(|one| one.weight >= level) {
        dial_contact(call, binding, &invite);
        send_push(call, binding);
    }
    // A suspended UA leaves its connection open.
    let is_silent = |one: &&Binding| silent.iter().any(|leg| leg.by == one.id);
    for binding in bindings.iter().filter(is_silent) {
        send_push(call, binding);
    }
    if waits || call.state.forks().next().is_some() {
        return false;
    }
    clear(call);
    if bindings.is_empty() || call.state.refusal.is_none() {
        // NAMES.md N17: 480 if the user has no bindings, 404 if the user is unknown.
        let is_unknown = bindings.is_empty() && !is_user;
        let (status, reason) = match is_unknown {
            true => (404, Reason::UnknownUser),
            false => (480, Reason::NotRegistered),
        };
        explain(call, status, reason);
        call.state.record_failure(Reply::new(status));
    }
    true
}

/// Updates and returns the lowest weight that rings. `reachable` has the bindings not yet dialled.
fn next_level(ringing: &mut ForkState, reachable: &[&Binding]) -> u16 {
    let best = reachable.iter().map(|one| one.weight).max().unwrap_or(0);
    if ringing.legs.is_empty() {
        (ringing.level, ringing.asked) = (best, 0);
    } else if ringing.asked >= POLLS_PER_LEVEL {
        (ringing.level, ringing.asked) = (best.min(ringing.level), 0);
    }
    ringing.level
}

/// Moves a ringing leg to its device's new binding if the device has registered over another flow.
/// A second leg would appear as a second call.
fn follow_rebinding(ringing: &mut ForkState, bindings: &[Binding]) {
    for binding in bindings.iter().filter(|one| one.is_there) {
        let mut legs = ringing.legs.iter_mut();
        let same = legs.find(|one| one.phone == binding.phone && one.by != binding.id);
        if let Some(fork) = same.filter(|_| !ringing.called.contains(&binding.id)) {
            fork.by = binding.id;
            ringing.called.push(binding.id);
        }
    }
}

/// Dials a binding over the flow on which it registered.
fn ring(call: &mut Call<'_>, binding: &Binding, invite: &Message) {
    dial(call, binding, invite, |from| Dial::to_phone(binding, from));
    call.set_timer(PROBE_TIMER, PROBE_DELAY);
    if let Some(ringing) = &mut call.state.ringing {
        ringing.called.push(binding.id);
        if binding.wake.is_some() && !ringing.sleepers.contains(&binding.phone) {
            ringing.sleepers.push(binding.phone);
        }
    }
}

/// Starts a leg to a binding. `to` builds the INVITE from the caller's From.
fn dial(
    call: &mut Call<'_>,
    binding: &Binding,
    invite: &Message,
    to: impl FnOnce(&str) -> Dial,
) -> LegId {
    let dial = to(&call.at(call.state.caller).dialog().remote_uri);
    let dial = complete_invite(call, dial, invite);
    let mut dial = super::replaces::direct_to_dialog(call, dial, invite);
    // Waking takes longer than the failover timeout.
    dial.others &= binding.wake.is_none();
    let (leg, by, phone) = (call.dial(dial), binding.id, binding.phone);
    if let Some(ringing) = &mut call.state.ringing {
        ringing.legs.push(Fork { leg, by, phone });
    }
    leg
}

/// Clears the forking state and its timers. Returns the legs that still ring.
fn clear(call: &mut Call<'_>) -> Vec<LegId> {
    call.cancel_timer(POLL_TIMER);
    call.cancel_timer(PROBE_TIMER);
    call.cancel_timer(RING_TIMER);
    let ringing = call.state.ringing.take();
    let legs = ringing.map_or_else(Vec::new, |ringing| ringing.legs);
    legs.into_iter().map(|one| one.leg).collect()
}

/// Cancels the other forks once one has answered, with a Reason that suppresses the missed call
/// (RFC 3326).
pub(super) fn on_answered(call: &mut Call<'_>, winner: LegId) {
    for leg in clear(call).into_iter().filter(|leg| *leg != winner) {
        call.at(leg).hang_up_with(HangupOptions::elsewhere());
    }
}

/// Handles a fork whose INVITE was rejected or timed out.
pub(super) fn on_failed(call: &mut Call<'_>, leg: LegId, rejection: Option<Reply>) -> bool {
    let has_push = call.state.ringing.as_ref().is_some_and(|ringing| {
        let mut legs = ringing.legs.iter();
        legs.any(|one| one.leg == leg && ringing.sleepers.contains(&one.phone))
    });
    match rejection {
        None if has_push => on_ended(&mut call.at(leg), EndCause::Lost),
        Some(rejection) if Binding::is_unreached(rejection.status, has_push) => {
            on_ended(&mut call.at(leg), EndCause::Rejected);
        }
        _ => return on_rejected(call, leg, rejection.unwrap_or_else(|| Reply::new(408))),
    }
    false
}

/// Removes a fork whose UA has rejected the call. Other forks keep ringing or are dialled next.
fn on_rejected(call: &mut Call<'_>, leg: LegId, rejection: Reply) -> bool {
    let Some(ringing) = &mut call.state.ringing else {
        return false;
    };
    ringing.legs.retain(|one| one.leg != leg);
    ringing.refused = true;
    let (is_last, is_global) = (ringing.legs.is_empty(), rejection.status >= 600);
    // 486 is the most informative response, so only a 6xx replaces it.
    if is_global || call.state.refusal.iter().all(|best| best.status != 486) {
        call.state.record_failure(rejection);
    }
    if is_global {
        // RFC 3261 21.6: a global failure ends all forks.
        for other in clear(call) {
            call.at(other).hang_up();
        }
        call.state.targets.clear();
    } else if is_last {
        look_up(call); // Finds the next q-value.
    }
    is_global
}

/// Looks up the user's bindings again.
fn look_up(call: &mut Call<'_>) {
    if let Some(ringing) = &call.state.ringing {
        call.push_command(Command::FindPhones(ringing.user.clone()));
    }
}

/// Polls the bindings, in case a UA registered without the call's owner being notified.
pub(super) fn on_poll(call: &mut Call<'_>) {
    if let Some(ringing) = &mut call.state.ringing {
        ringing.asked = ringing.asked.saturating_add(1);
        look_up(call);
        call.set_timer(POLL_TIMER, POLL_INTERVAL);
    }
}

/// Ends forking at the ring timeout.
pub(super) fn on_ring_timeout(call: &mut Call<'_>) {
    let has_rung = unresponsive_forks(call).len() < call.state.forks().count();
    let legs = clear(call);
    let (status, reason) = match (legs.is_empty(), has_rung) {
        (true, _) => (480, Reason::NotRegistered),
        (false, true) => (408, Reason::NoAnswer),
        (false, false) => (408, Reason::NoResponse),
    };
    explain(call, status, reason);
    for leg in legs {
        call.at(leg).hang_up();
    }
    call.state.record_failure(Reply::new(status));
}

/// Stops forking because the caller hung up or the call was answered otherwise.
pub(super) fn stop(call: &mut Call<'_>) {
    if call.state.ringing.is_some() {
        clear(call);
    }
}

/// Removes a fork whose UA was unreachable, or which a failed member had dialled.
pub(super) fn on_ended(call: &mut Call<'_>, cause: EndCause) {
    let leg = call.leg();
    let Some(ringing) = &mut call.state.ringing else {
        return;
    };
    let Some(at) = ringing.legs.iter().position(|one| one.leg == leg) else {
        return;
    };
    let id = ringing.legs.remove(at).by;
    if cause == EndCause::Lost {
        ringing.called.retain(|one| *one != id); // It will be redialled.
    } else {
        ringing.gone.push(id);
    }
    look_up(call); // Finds a new flow or the next q-value.
}

/// Returns the forks that have received no provisional response with a To tag.
fn unresponsive_forks(call: &Call<'_>) -> Vec<Fork> {
    let has_tag = |leg: &Leg| !leg.dialog().remote_tag.is_empty();
    let is_silent = |one: &&Fork| !call.context().legs.leg(one.leg).is_some_and(has_tag);
    call.state.forks().filter(is_silent).copied().collect()
}

/// Looks up the bindings again if a fork has not responded, since its UA may have another flow.
pub(super) fn on_probe_timer(call: &mut Call<'_>) {
    if !unresponsive_forks(call).is_empty() {
        look_up(call);
    }
}

/// Dials the Contact of a binding whose flow is lost, once, if the UA listens there.
fn dial_contact(call: &mut Call<'_>, binding: &Binding, invite: &Message) {
    let fresh = |ringing: &ForkState| {
        ringing.sought.len() < FORKS_MAX
            && ringing.sought.iter().all(|(_, id)| *id != binding.id)
            && ringing.legs.iter().all(|one| one.phone != binding.phone)
    };
    if binding.listens() && call.state.ringing.as_ref().is_some_and(fresh) {
        let leg = dial(call, binding, invite, |from| Dial::new(&binding.uri, from));
        if let Some(ringing) = &mut call.state.ringing {
            ringing.sought.push((leg, binding.id));
        }
    }
}

/// Handles unresponsive forks whose UA has registered again or lost its flow. The UA must ring
/// once, without waiting on a path that may be dead: a connection that we opened, or a proxy's old
/// one.
fn update_unresponsive(call: &mut Call<'_>, bindings: &[Binding]) {
    for Fork { leg, by, phone } in unresponsive_forks(call) {
        let flow = call.at(leg).dialog().flow.clone();
        let replaced = bindings.iter().all(|one| one.id != by);
        let Some(ringing) = &mut call.state.ringing else {
            return;
        };
        let direct = ringing.sought.contains(&(leg, by));
        // The member with the flow had failed undetected.
        let is_lost = |one: &Binding| one.id == by && !one.is_there && one.listens();
        if !direct && bindings.iter().any(is_lost) {
            ringing.called.retain(|one| *one != by);
            cancel_fork(call, leg);
            continue;
        }
        let is_new = |one: &&Binding| one.is_there && replaced && !ringing.called.contains(&one.id);
        let mut fresh = bindings.iter().filter(is_new);
        let same_port = |one: &&Binding| {
            !flow.is_stream() && one.routes.is_empty() && one.flow.remote == flow.remote
        };
        if let Some(restarted) = fresh.clone().find(same_port) {
            // Our INVITE is still being retransmitted to that port.
            let own = ringing.legs.iter_mut().filter(|one| one.leg == leg);
            own.for_each(|one| one.phone = restarted.phone);
        } else if fresh.any(|one| one.phone == phone && (direct || !one.routes.is_empty())) {
            cancel_fork(call, leg);
        }
    }
}

/// Cancels a fork whose UA is dialled over another flow, without causing a missed call.
fn cancel_fork(call: &mut Call<'_>, leg: LegId) {
    if let Some(ringing) = &mut call.state.ringing {
        ringing.legs.retain(|one| one.leg != leg);
    }
    call.at(leg).hang_up_with(HangupOptions::elsewhere());
}

/// Sends one push notification to a UA that requested them (RFC 8599 5.6.2).
fn send_push(call: &mut Call<'_>, binding: &Binding) {
    let fresh =
        |one: &&mut ForkState| one.woken.len() < FORKS_MAX && !one.woken.contains(&binding.phone);
    if let (Some(task), Some(ringing)) = (&binding.wake, call.state.ringing.as_mut().filter(fresh))
    {
        let id = PUSH_TASK + TaskId::try_from(ringing.woken.len()).unwrap_or_default();
        ringing.woken.push(binding.phone);
        call.run_task(id, task.clone());
    }
}

/// Handles a failed push request. It is retried at the next lookup of the bindings.
pub(super) fn on_push_failed(call: &mut Call<'_>, id: TaskId, reason: &TaskError) {
    tracing::warn!(
        key = ?call.id(),
        why = %reason,
        "request to `push_url` failed; a call makes up to three attempts"
    );
    let tries = |one: &&mut ForkState| one.woken.iter().filter(|phone| **phone == 0).count() < 2;
    let ringing = call.state.ringing.as_mut().filter(tries);
    if let Some(phone) = ringing.and_then(|one| one.woken.get_mut(usize::from(id - PUSH_TASK))) {
        *phone = 0; // Not removed: indexes are task IDs.
    }
}
