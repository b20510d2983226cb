//! A user's record: reads and writes it, holds outputs until it is replicated, merges it and lists
//! it.
//!
//! The record's owner reads and writes it. Replicas, and members that take the record over, also
//! merge it with their own copies. Bindings are stored with their remaining lifetimes, so each read
//! subtracts the age of the record.

use bytes::Bytes;

use crate::io::{PhoneSummary, UserSummary};
use crate::shard::common::{GatedOutput, Trigger};
use crate::shard::context::ShardContext;
use callring_base::ids::CallId;
use callring_base::limits::HELD_OUTPUTS_PER_CALL_MAX;
use callring_base::task::{Task, TaskRun};
use callring_base::time::{Instant, millis};
use callring_cluster::named_record::{AgedState, NamedRecordMerge};
use callring_cluster::wire::Ending;
use callring_sip::registrar::{Binding, Bindings};

/// The maximum number of due entries processed in one batch.
pub(super) const DUE_MAX: usize = 128;

/// Returns the bindings of a user whose record this shard owns, or `None` if there are none yet.
pub(super) fn load_bindings(cx: &ShardContext, key: CallId, now: Instant) -> Option<Bindings> {
    let (state, age) = cx.cluster.state(key, now)?;
    Bindings::read(&state, millis(age))
}

/// Writes changed bindings to their record, and replicates it.
pub(super) fn store_bindings(
    cx: &mut ShardContext,
    key: CallId,
    bindings: &Bindings,
    now: Instant,
) {
    cx.cluster.replicate(key, bindings.write(), Ending::No, now);
}

/// Holds an output until the record is replicated. Returns false if too many outputs are already
/// held.
pub(crate) fn try_hold(
    cx: &mut ShardContext,
    key: CallId,
    held: GatedOutput,
    now: Instant,
) -> bool {
    // Half of the limit is reserved for REGISTER responses.
    let has_capacity = cx.cluster.held(key) < HELD_OUTPUTS_PER_CALL_MAX / 2;
    if has_capacity {
        held.hold(&mut cx.cluster, key, Trigger::Input, now);
    }
    has_capacity
}

/// Like `try_hold`, for a task, which starts once the record is replicated.
pub(super) fn try_run_task(
    cx: &mut ShardContext,
    key: CallId,
    number: u32,
    task: Task,
    now: Instant,
) -> bool {
    let epoch = cx.cluster.epoch(key).unwrap_or_default();
    let run = TaskRun {
        key,
        number,
        epoch,
        task,
    };
    try_hold(cx, key, GatedOutput::Run(run.into()), now)
}

/// Returns the address-of-record without its scheme: `alice@example.com`.
pub(super) fn user_of(bindings: &Bindings) -> &str {
    bindings.aor().trim_start_matches("sip:")
}

/// Keeps one flow per UA instance: the first that is reachable (`is_there`), or else the first.
/// `phones` must be sorted with the most preferred binding first (NAMES.md N18).
pub(crate) fn keep_best_flows(phones: &mut Vec<Binding>) {
    let all = phones.clone();
    let is_same_ua = |binding: &Binding, other: &Binding| {
        let distinct_flows =
            binding.reg_id.is_some() && other.reg_id.is_some() && binding.reg_id != other.reg_id;
        distinct_flows && binding.instance.is_some() && binding.instance == other.instance
    };

    let mut index = 0;
    phones.retain(|phone| {
        let has_better = all.iter().enumerate().any(|(other_index, other)| {
            let is_better = (other.is_there && !phone.is_there)
                || (other.is_there == phone.is_there && other_index < index);
            is_same_ua(phone, other) && is_better
        });
        index += 1;
        !has_better
    });
}

/// The merge rules for users' bindings.
#[derive(Debug)]
pub(crate) struct BindingsMerge;

fn read(state: AgedState<'_>) -> Bindings {
    Bindings::read(state.state, state.age_ms).unwrap_or_default()
}

impl NamedRecordMerge for BindingsMerge {
    fn join(&self, _kind: u8, left: AgedState<'_>, right: AgedState<'_>) -> Bytes {
        read(left).join(read(right)).write()
    }

    /// Returns whether merging `contained` into `container` would add nothing.
    fn has_all(&self, _kind: u8, container: AgedState<'_>, contained: AgedState<'_>) -> bool {
        read(container).has_all(&read(contained))
    }

    /// Returns the state with which a new owner continues. The bindings are extended, because the
    /// previous owner may have granted refreshes that it did not replicate.
    fn inherit(&self, _kind: u8, state: AgedState<'_>) -> Bytes {
        let mut bindings = read(state);
        bindings.inherit();
        bindings.write()
    }

    fn lasts_ms(&self, _kind: u8, state: &[u8]) -> u32 {
        Bindings::lasts_ms(state)
    }
}

/// Returns a user's entry for a listing.
pub(crate) fn describe(cx: &ShardContext, key: CallId, now: Instant) -> Option<UserSummary> {
    let (record, _) = cx.cluster.record(key)?;
    let bindings = Bindings::read(&record.state, cx.cluster.state_age_ms(key, now))?;
    let user = user_of(&bindings).to_owned();
    if !cx.auth.has_user(&user) {
        return None; // the user has been removed
    }

    let phones = bindings.phones().into_iter().map(|phone| PhoneSummary {
        is_there: phone.is_there && cx.flows(None).can_reach(&phone),
        uri: phone.uri,
        weight: phone.weight,
        expires_s: phone.expires_s,
        routes: phone.routes,
        member: phone.flow.ingress,
        transport: phone.flow.transport().uri_name().to_owned(),
        remote: phone.flow.remote,
        instance: phone.instance,
        reg_id: phone.reg_id,
        agent: phone.agent,
    });
    Some(UserSummary {
        key,
        user,
        owner: record.ballot.owner,
        replicas: record.members.to_vec(),
        epoch: record.ballot.epoch,
        version: record.version,
        phones: phones.collect(),
        subscription: None,
    })
}
