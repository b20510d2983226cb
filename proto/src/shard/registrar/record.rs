//! A user's record: reads and writes it, holds outputs until it is replicated, merges it and lists
//! it.
//!
//! The record's owner reads and writes it. Replicas, and members that take the record over, also
//! merge it with their own copies. Bindings are stored with their remaining lifetimes, so each read
//! subtracts the age of the record.
//!
//! The cluster layer stores calls and users' records alike, so a user's `key` has the type
//! `CallId`. It is derived from the user's name, and is not a SIP Call-ID.

use bytes::Bytes;
use callring_base::ids::CallId;
use callring_base::limits::HELD_OUTPUTS_PER_CALL_MAX;
use callring_base::task::{Task, TaskOrigin, TaskRun};
use callring_base::time::{Instant, millis};
use callring_cluster::named_record::{AgedState, NamedRecordMerge};
use callring_cluster::wire::Ending;
use callring_sip::registrar::{Binding, Bindings};

use crate::io::{BindingSummary, UserSummary};
use crate::shard::common::{GatedOutput, Trigger};
use crate::shard::context::ShardContext;

/// The maximum number of expired timers that one part of the registrar processes at a time. The
/// others stay due, and are processed at the next timeout.
pub(super) const DUE_MAX: usize = 128;

/// Returns the bindings of a user whose record this shard owns, or `None` if there are none yet.
pub(super) fn load_bindings(cx: &ShardContext, key: CallId, now: Instant) -> Option<Bindings> {
    let (state, age) = cx.cluster.owned(key).state(now)?;
    decode(&state, millis(age))
}

/// Decodes the state of a user's record. It is empty until the first REGISTER has been accepted.
/// Returns whether this shard owns a user's bindings, and a call could ring or wake one of them.
pub(crate) fn has_phone(cx: &ShardContext, key: CallId, now: Instant) -> bool {
    load_bindings(cx, key, now).is_some_and(|bindings| !bindings.current_and_dormant().is_empty())
}

fn decode(state: &[u8], age_ms: u32) -> Option<Bindings> {
    let bindings = Bindings::read(state, age_ms);
    if bindings.is_none() && !state.is_empty() {
        tracing::warn!(
            kind = "bindings",
            "cannot decode a record; treating it as empty"
        );
    }
    bindings
}

/// Writes changed bindings to their record, and replicates it.
pub(super) fn store_bindings(
    cx: &mut ShardContext,
    key: CallId,
    bindings: &Bindings,
    now: Instant,
) {
    // Unlike a call's record, a user's record is never marked as ended. It expires instead.
    cx.cluster
        .owned_mut(key)
        .replicate(bindings.write(), Ending::No, now);
}

/// Holds an output until the record is replicated. Returns false if too many outputs are already
/// held.
pub(crate) fn try_hold(
    cx: &mut ShardContext,
    key: CallId,
    held: GatedOutput,
    now: Instant,
) -> bool {
    // The outputs held for one record are limited. Those that pass through here, such as pushes and
    // forwarded MESSAGEs, get only half of that limit, so that they cannot block the responses to
    // the user's REGISTERs.
    let has_capacity = cx.cluster.owned(key).held() < HELD_OUTPUTS_PER_CALL_MAX / 2;
    if has_capacity {
        held.hold(&mut cx.cluster, key, Trigger::Input, now);
    }
    has_capacity
}

/// Like `try_hold`, for a task, which starts once the record is replicated. The task's outcome is
/// reported with its `number`.
pub(super) fn try_run_task(
    cx: &mut ShardContext,
    key: CallId,
    number: u32,
    task: Task,
    now: Instant,
) -> bool {
    let epoch = cx.cluster.owned(key).epoch().unwrap_or_default();
    let run = TaskRun {
        key,
        number,
        epoch,
        task,
        origin: TaskOrigin::Shard,
    };
    try_hold(cx, key, GatedOutput::Run(run.into()), now)
}

/// Returns the address-of-record without its scheme: `alice@example.com`.
pub(super) fn user_of(bindings: &Bindings) -> &str {
    bindings.aor().trim_start_matches("sip:")
}

/// Keeps one binding of each UA that has registered several, each with its own `reg-id` (RFC 5626).
/// That is the first that is reachable (`is_there`), or else the first. `bindings` must be sorted
/// with the most preferred first (NAMES.md N18).
pub(crate) fn keep_best_binding_per_ua(bindings: &mut Vec<Binding>) {
    let all = bindings.clone();
    let is_same_ua = |binding: &Binding, other: &Binding| {
        let has_other_reg_id =
            binding.reg_id.is_some() && other.reg_id.is_some() && binding.reg_id != other.reg_id;
        has_other_reg_id && binding.instance.is_some() && binding.instance == other.instance
    };

    let mut index = 0;
    bindings.retain(|binding| {
        let has_better = all.iter().enumerate().any(|(other_index, other)| {
            let is_better = (other.is_there && !binding.is_there)
                || (other.is_there == binding.is_there && other_index < index);
            is_same_ua(binding, other) && is_better
        });
        index += 1;
        !has_better
    });
}

/// The merge rules for users' bindings.
#[derive(Debug)]
pub(crate) struct BindingsMerge;

fn read(state: AgedState<'_>) -> Bindings {
    decode(state.state, state.age_ms).unwrap_or_default()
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

    /// Returns for how many milliseconds after a write the record is kept.
    fn lasts_ms(&self, _kind: u8, state: &[u8]) -> u32 {
        Bindings::retention_ms(state)
    }
}

/// Returns a user's entry for a listing.
pub(crate) fn describe(cx: &ShardContext, key: CallId, now: Instant) -> Option<UserSummary> {
    let (record, _) = cx.cluster.records().get(key)?;
    let bindings = Bindings::read(&record.state, cx.cluster.records().state_age_ms(key, now))?;
    let user = user_of(&bindings).to_owned();
    if !cx.auth.has_user(&user) {
        return None; // the user has been removed
    }

    // `flows` gets no key, so a binding's member need not respond on the shard of any particular
    // record.
    let summaries = super::pushes::wakeable_bindings(cx, &bindings)
        .into_iter()
        .map(|binding| BindingSummary {
            is_reachable: binding.is_there && cx.flows(None).can_reach(&binding),
            uri: binding.uri,
            weight: binding.weight,
            expires_s: binding.expires_s,
            routes: binding.routes,
            member: binding.flow.ingress,
            transport: binding.flow.transport().uri_name().to_owned(),
            remote: binding.flow.remote,
            instance: binding.instance,
            reg_id: binding.reg_id,
            agent: binding.agent,
        });
    Some(UserSummary {
        key,
        user,
        owner: record.ballot.owner,
        replicas: record.members.to_vec(),
        epoch: record.ballot.epoch,
        version: record.version,
        bindings: summaries.collect(),
        subscription: None,
    })
}
