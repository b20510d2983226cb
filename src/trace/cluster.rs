//! What the routes of tracing and of the history need from the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use callring_proto::base::ids::{CallId, NodeId};
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::{MemberState, View};
use callring_proto::io::{CallFilter, TraceRules};
use callring_runtime::node::replies::Replies;
use callring_runtime::service_errors::CallError;

use super::buffer::{CallStart, EntryQuery, TraceFilter};
use super::entry::Entry;
use super::failures::Failure;
use super::history::Bucket;
use super::search::CallSearch;

const DOWN_SUFFIX: &str = " (down)";

/// One member's reply to an [`EntryQuery`].
pub(crate) struct MemberEntries {
    pub(crate) entries: Vec<Entry>,
    /// Whether the size limit left some out.
    pub(crate) more: bool,
    /// The member's wall-clock time in microseconds.
    pub(crate) now_us: u64,
}

/// The cluster operations that tracing needs. Most run the method of the same name on every
/// member's tracer or history.
#[async_trait]
pub(crate) trait TraceCluster: Clone + Send + Sync + 'static {
    fn view(&self) -> Arc<View>;
    /// Returns the newest matching calls that still exist in the cluster, with their ages in
    /// seconds.
    async fn active_calls(&self, filter: CallFilter) -> BTreeMap<CallId, u64>;
    async fn find(&self, filter: TraceFilter) -> Replies<Vec<CallStart>>;
    async fn entries(&self, query: EntryQuery) -> Replies<MemberEntries>;
    /// Returns the service errors of the calls at these ring positions, each with its position.
    async fn call_errors(&self, positions: Vec<u64>) -> Replies<Vec<(u64, CallError)>>;
    async fn failures(&self, limit: usize) -> Replies<Vec<Failure>>;
    async fn search(&self, search: CallSearch) -> Replies<Vec<Entry>>;
    async fn activity(&self, since_us: u64, bucket_us: u64) -> Replies<Vec<Bucket>>;
    /// Makes every member trace the calls that `rules` selects for a limited time, as a lease. A
    /// member's reply is true if it has accepted the lease.
    async fn lease(&self, filter: TraceFilter, rules: TraceRules) -> Replies<bool>;
    /// Sends copies of entries to one other member, which stores them.
    async fn send_copies(&self, member: NodeId, entries: Vec<Entry>, time_limit: Duration);
}

/// Returns the members whose entries are missing: those without a reply, and those that are down.
pub(super) fn missing_members<T>(replies: &Replies<T>) -> Vec<String> {
    let view = &replies.view;
    let mut missing = replies.unreachable.clone();
    if replies.own().is_none() {
        missing.push(view.name(view.me.node).to_string());
    }

    let members = view.members().iter();
    let down = members.filter(|member| member.state == MemberState::Down);
    missing.extend(down.map(|member| format!("{}{DOWN_SUFFIX}", member.name)));
    each_once(missing)
}

/// Sorts missing members, and lists one that is down only as such.
pub(super) fn each_once(mut missing: Vec<String>) -> Vec<String> {
    let all = missing.clone();
    missing.retain(|name| !all.contains(&format!("{name}{DOWN_SUFFIX}")));
    missing.dyn_sort();
    missing.dedup();
    missing
}
