//! Builds call listings and call details.
//!
//! An active call is described from memory. A hibernated (idle) call or a replica is described from
//! the encoded state in its record, without resuming it. Every member holds replicas, so a listing
//! normally includes only the calls that a shard owns, and each call appears once.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use callring_app::AnyApp;
use callring_app::internal_dialog::is_internal;
use callring_base::ids::{CallId, MemberId, NodeId};
use callring_base::limits::T1_X64;
use callring_base::sort::DynSort as _;
use callring_base::time::{Instant, millis};
use callring_cluster::wire::{Ending, Record};
use callring_sip::dialog::{Dialog, DialogRole, DialogState};
use callring_sip::effect::LegId;

use crate::io::{CallDetail, CallState, CallSummary};
use crate::shard::call_state::{CallSnapshot, from_and_to, uri_of};
use crate::shard::calls::CallTable;
use crate::shard::context::ShardContext;
use crate::shard::stored;

/// Read-only access to a shard's calls.
#[derive(Clone, Copy)]
pub(crate) struct Inspector<'a> {
    pub(crate) cx: &'a ShardContext,
    pub(crate) calls: &'a CallTable,
}

impl Inspector<'_> {
    /// Returns the call's owner, if this shard should list the call. A replica is listed only if
    /// its owner has gone and this member would take it over, or if it may be missing from the
    /// lists of `listing_owners`, the members that list their own calls for this request.
    pub(crate) fn owner_if_listed(
        &self,
        key: CallId,
        listing_owners: Option<&[MemberId]>,
    ) -> Option<NodeId> {
        let cluster = &self.cx.cluster;
        let (record, owned) = cluster.records().get(key)?;
        let is_listed = owned
            || cluster.records().is_successor_of(key)
            || listing_owners.is_some_and(|owners| cluster.records().is_unlisted_by(key, owners));
        is_listed.then_some(record.ballot.owner.node)
    }

    /// Returns whether the call's record shows that it has ended.
    pub(crate) fn has_tombstone(&self, key: CallId) -> bool {
        let record = self.cx.cluster.records().get(key);
        record.is_some_and(|(record, _)| record.end != Ending::No)
    }

    /// Returns whether an ended call would have been purged by now, but for its tasks.
    pub(crate) fn is_kept_for_tasks(&self, key: CallId, now: Instant) -> bool {
        let Some(call) = self.calls.get(key).filter(|call| call.has_final_tasks()) else {
            return false;
        };
        let age_ms = millis(now.since(call.started));
        let end = call.accounting.end;
        end.is_some_and(|end| age_ms.saturating_sub(end.at_ms) > millis(T1_X64))
    }

    /// Returns false if `text` is in none of the URIs and names that a listing shows of a call.
    pub(crate) fn may_contain(&self, key: CallId, text: &str) -> bool {
        match self.cx.cluster.records().get(key) {
            // An active call may have changed since its record was written.
            Some((_, true)) if self.calls.get(key).is_some() => true,
            Some((record, _)) => stored::may_contain(&record.state, text),
            None => false,
        }
    }

    /// Returns a call's entry for a listing.
    pub(crate) fn summary(&self, key: CallId, now: Instant) -> Option<CallSummary> {
        let (record, owned) = self.cx.cluster.records().get(key)?;
        self.describe(key, record, owned, now)
    }

    fn describe(
        &self,
        key: CallId,
        record: &Record,
        owned: bool,
        now: Instant,
    ) -> Option<CallSummary> {
        let summarise = |overview: Overview<'_>, app: &str, age_s: u64, peers: &[_]| {
            let Overview {
                dialog,
                state,
                legs,
            } = overview;
            let (from, to) = from_and_to(dialog);
            CallSummary {
                key,
                call_id: dialog.call_id.clone(),
                owner: record.ballot.owner,
                replicas: record.members.to_vec(),
                epoch: record.ballot.epoch,
                version: record.version,
                state,
                is_queued: false,
                app: app.to_owned(),
                legs,
                age_s,
                from: uri_of(from),
                to: uri_of(to),
                peers: peer_names(peers),
                degraded: record.degraded,
                transport: dialog.flow.transport().uri_name().to_owned(),
                flow_lost: self.cx.node.is_connection_lost(&dialog.flow),
                app_version: None,
            }
        };

        if owned && let Some(call) = self.calls.get(key) {
            let dialogs = call.sip.legs().map(|(_, leg)| leg.dialog());
            let overview = Overview::of(dialogs, call.sip.is_open(), call.sip.is_unacked())?;
            let age_s = now.since(call.started).as_secs();
            let mut summary = summarise(overview, call.app.name(), age_s, &call.peers);
            summary.flow_lost |= call.sip.first().is_disconnected();
            add_app_details(&mut summary, &*call.app, call.state.as_ref());
            return Some(summary);
        }

        let snapshot = stored::read_snapshot(&record.state).ok()?;
        let dialogs = snapshot.sip.dialogs();
        let is_open = snapshot
            .lingering
            .as_ref()
            .is_some_and(|lingering| !lingering.has_ended);
        let overview = Overview::of(dialogs, is_open, snapshot.sip.first_leg.is_unacked())?;

        // The call has aged since its state was written.
        let since = self.cx.cluster.records().state_age_ms(key, now);
        if snapshot.lingering.is_some() && !is_open && since > millis(T1_X64) {
            return None; // only retained to deduplicate its originate request
        }

        let age_s = u64::from(snapshot.age_ms.saturating_add(since) / 1_000);
        let mut summary = summarise(overview, &snapshot.app, age_s, &snapshot.peers);
        // Only a lingering call, which may outlive its legs, has such details. The others are not
        // decoded.
        if snapshot.lingering.is_some()
            && let Some(app) = self.cx.apps.named(&snapshot.app)
            && let Ok(state) = app.decode(snapshot.app_version, &snapshot.app_state)
        {
            add_app_details(&mut summary, &**app, state.as_ref());
        }
        Some(summary)
    }

    fn stored_app_state(&self, snapshot: &CallSnapshot) -> Option<String> {
        let app = self.cx.apps.named(&snapshot.app)?;
        let state = app.decode(snapshot.app_version, &snapshot.app_state).ok()?;
        Some(app.describe(state.as_ref()))
    }

    /// Returns the described states of those calls that this shard owns and that run `app`.
    pub(crate) fn app_states(&self, app: &str, keys: Vec<CallId>) -> Vec<(CallId, String)> {
        let state_of = |key| {
            let (record, true) = self.cx.cluster.records().get(key)? else {
                return None;
            };
            if let Some(call) = self.calls.get(key) {
                return (call.app.name() == app).then(|| call.app.describe(call.state.as_ref()));
            }

            let snapshot = stored::read_snapshot(&record.state).ok()?;
            (snapshot.app == app).then(|| self.stored_app_state(&snapshot))?
        };
        let states = keys
            .into_iter()
            .filter_map(|key| Some((key, state_of(key)?)));
        states.collect()
    }

    pub(crate) fn detail(&self, key: CallId, now: Instant) -> Option<CallDetail> {
        let (record, owned) = self.cx.cluster.records().get(key)?;
        let summary = self.describe(key, record, owned, now)?;
        let call = if owned { self.calls.get(key) } else { None };
        let mut detail = CallDetail {
            user: None,
            timers: Vec::new(),
            tasks: Vec::new(),
            owned,
            legs: Vec::new(),
            app_state: String::new(),
            held: self.cx.cluster.owned(key).held(),
            record_bytes: record.state.len(),
            summary,
        };

        if let Some(call) = call {
            let dialogs = call.sip.legs().map(|(_, leg)| leg.dialog());
            detail.legs = dialogs.map(dialog_line).collect();
            detail.app_state = call.app.describe(call.state.as_ref());
            let remaining_ms = |(id, at): &(_, Instant)| (*id, u64::from(millis(at.since(now))));
            detail.timers = call.timers.iter().map(remaining_ms).collect();
            detail.tasks = call.tasks.names();
            detail.user = call.user.as_deref().map(|(_, user)| user.clone());
        } else if let Ok(state) = stored::read_snapshot(&record.state) {
            detail.legs = state.sip.dialogs().map(dialog_line).collect();
            detail.app_state = self.stored_app_state(&state).unwrap_or_default();

            let age = self.cx.cluster.records().state_age_ms(key, now);
            let remaining_ms = |(id, ms): &(_, u32)| (*id, u64::from(ms.saturating_sub(age)));
            detail.timers = state.timers.iter().map(remaining_ms).collect();
            detail.tasks = state.tasks.names();
            detail.user = state.user.map(|(_, user)| user);
        }
        Some(detail)
    }
}

fn peer_names(peers: &[(LegId, String)]) -> Vec<String> {
    let mut names: Vec<String> = peers.iter().map(|(_, name)| name.clone()).collect();
    names.dyn_sort();
    names.dedup();
    names
}

/// Adds what only the application's state shows of a call.
fn add_app_details(summary: &mut CallSummary, app: &dyn AnyApp, state: &(dyn Any + Send)) {
    summary.app_version = version(app, state);
    if summary.state == CallState::Legless
        && let Some(dial) = app.waiting_dial(state)
    {
        summary.is_queued = true;
        summary.from = uri_of(&dial.from);
        summary.to = uri_of(&dial.to);
        summary.peers = dial.trunks;
    }
}

fn version(app: &dyn AnyApp, state: &(dyn Any + Send)) -> Option<String> {
    let version = AssertUnwindSafe(|| {
        if app.lingers() {
            app.version(state)
        } else {
            None
        }
    });
    catch_unwind(version).ok()?
}

/// What a listing shows of a call's dialogs.
struct Overview<'d> {
    /// The dialog that represents the call: the first that counts, if any does.
    dialog: &'d Dialog,
    state: CallState,
    /// The number of dialogs that count.
    legs: usize,
}

impl<'d> Overview<'d> {
    /// `is_open` means that the application keeps the call when its legs end. For such a call, and
    /// for one that continues without its first leg, ended legs do not count.
    fn of(
        dialogs: impl Iterator<Item = &'d Dialog>,
        is_open: bool,
        is_unacked: bool,
    ) -> Option<Self> {
        let dialogs = Vec::from_iter(dialogs);
        let first = *dialogs.first()?;
        let is_live = |dialog: &&Dialog| dialog.stage != DialogState::Ended;
        let mut live = dialogs.iter().copied().filter(is_live);
        // After a transfer, the call continues between two other legs.
        let is_transferred = !is_live(&first)
            && live.clone().count() > 1
            && live
                .any(|dialog| dialog.stage == DialogState::Confirmed || is_internal(&dialog.flow));

        let counts_ended_legs = !is_open && !is_transferred;
        let mut counted = dialogs
            .into_iter()
            .filter(|dialog| counts_ended_legs || is_live(dialog));
        let Some(dialog) = counted.next() else {
            return Some(Self {
                dialog: first,
                state: CallState::Legless,
                legs: 0,
            });
        };
        Some(Self {
            dialog,
            state: call_state(dialog.stage, is_unacked),
            legs: counted.count().saturating_add(1),
        })
    }
}

fn dialog_line(dialog: &Dialog) -> String {
    let direction = match dialog.orientation {
        DialogRole::Uas => "incoming",
        DialogRole::Uac => "outgoing",
    };
    let remote_seq = dialog.remote_seq.map(|seq| seq.to_string());
    let routes = match dialog.route_set.join(", ") {
        routes if routes.is_empty() => routes,
        routes => format!("; route set {routes}"),
    };

    format!(
        "{direction}, {}; local {} tag={} CSeq={}; remote {} tag={} CSeq={}; target {} at {}{routes}",
        format!("{:?}", dialog.stage).to_lowercase(),
        dialog.local_uri,
        dialog.local_tag,
        dialog.local_seq,
        dialog.remote_uri,
        dialog.remote_tag,
        remote_seq.as_deref().unwrap_or("none"),
        dialog.remote_target,
        dialog.flow.remote,
    )
}

/// Maps a dialog's stage to the state shown in listings.
fn call_state(stage: DialogState, unacked: bool) -> CallState {
    match stage {
        DialogState::Early => CallState::Early,
        DialogState::Confirmed if unacked => CallState::Answered,
        DialogState::Confirmed => CallState::Confirmed,
        DialogState::Ended => CallState::Ending,
    }
}
