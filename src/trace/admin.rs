//! The trace routes, which merge all members' trace entries for a call.
//!
//! A call's messages may pass through several members, and each keeps only its own entries. A
//! request first finds the ring positions of the matching calls, and then fetches the entries at
//! those positions from every member. The entries' times are converted to this member's clock.
//!
//! Each member also copies the entries of traced calls to one other member, so that they survive
//! its failure. The merge removes the resulting duplicates.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use callring_proto::base::ids::CallId;
use callring_proto::base::sort::DynSort as _;
use callring_proto::io::{CallEvent, CallFilter, TraceRules};
use callring_runtime::http::server::{HttpError, JsonResult, Params, bad_request};
use callring_runtime::node::Node;
use callring_runtime::node::replies::Replies;
use callring_runtime::service_errors::CallError;
use callring_runtime::util::JoinSetExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::cluster::{TraceCluster, each_once, missing_members};
use super::failures::{self, FailuresResponse};
use super::history_routes::{self, search_members};
use super::search::{CALLS_MAX, CallSearch};
use super::{
    Entry, EntryKind, EntryQuery, TraceFilter, Tracer, TracerQueues, latest, now_us, pcap,
};

/// The route that returns SIP messages. They contain digest credentials and SRTP keys, so read-only
/// tokens may not use it.
pub(crate) const MESSAGES: &str = "/v1/trace";
/// The maximum number of entries that wait to be copied to another member.
const COPIES_MAX: usize = 2_048;
/// The size at which no more entries are added to one request with copies.
const COPY_BYTES: usize = 96 << 10;
const COPY_TIMEOUT: Duration = Duration::from_millis(500);

/// The response to `GET /v1/trace` and, without SIP messages, to `GET /v1/why`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceResponse {
    /// The matching calls, earliest first.
    pub calls: Vec<TracedCall>,
    /// Whether a member had more entries than fit in one response, so that the oldest messages are
    /// missing.
    pub more: bool,
    /// The parameter `before` that continues a search with earlier calls, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// Members that did not respond, or are down.
    pub unreachable: Vec<String>,
}

/// The trace entries of one call, and of other requests with its Call-ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedCall {
    /// The call key. It ends in sixteen zeros if the requests did not create a call.
    pub key: String,
    /// The entries, in time order.
    pub entries: Vec<Entry>,
    /// The errors of the services that the call used, in time order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<CallError>,
}

pub(crate) fn routes<C: TraceCluster>() -> Router<C> {
    Router::new()
        .route(MESSAGES, get(trace::<C>))
        .route("/v1/why", get(why::<C>))
        .route("/v1/failures", get(list_failures::<C>))
        .route("/v1/history", get(history_routes::history::<C>))
        .route("/v1/activity", get(history_routes::activity::<C>))
        .route("/v1/trace/follow", post(follow::<C>))
}

/// Records the node's trace events and copies them to another member, until the returned set is
/// dropped.
pub(crate) fn spawn(
    cluster: impl TraceCluster,
    node: Node,
    tracer: Arc<Tracer>,
    queues: TracerQueues,
) -> JoinSet<()> {
    let (copies, waiting) = mpsc::channel(COPIES_MAX);

    let mut tasks = JoinSet::new();
    tasks.spawn_boxed(async move { tracer.run(&node, queues, copies).await });
    tasks.spawn_boxed(copy_entries(cluster, waiting));
    tasks
}

/// The calls that a request selects.
enum Selection {
    Key(CallId),
    /// By the parties alone, which members of any release can search for.
    Parties(TraceFilter),
    Search(CallSearch),
}

/// Where the calls that match a filter are searched for.
#[derive(Clone, Copy)]
enum Search {
    /// In the members' trace buffers and leases.
    TracesOnly,
    /// Also among the calls in progress, which is much more expensive.
    TracesAndActiveCalls,
}

impl Selection {
    /// Takes the parameter `key`, which excludes the criteria of `search`.
    fn take(params: &mut Params, search: CallSearch) -> Result<Self, HttpError> {
        let parties = TraceFilter {
            from: search.from.clone(),
            to: search.to.clone(),
            call_id: search.call_id.clone(),
            limit: search.limit,
            last_us: None,
        };

        match (params.key()?, search.has_more_than_parties()) {
            (Some(key), false) if !parties.names_any() => Ok(Self::Key(key)),
            (None, false) if parties.names_any() => Ok(Self::Parties(parties)),
            (None, true) => Ok(Self::Search(search)),
            _ => Err(bad_request(
                "select a call with either key, or criteria such as from, to and call_id",
            )),
        }
    }
}

fn parse_selection(params: &mut Params) -> Result<Selection, HttpError> {
    let search = CallSearch::take(params)?;
    Selection::take(params, search)
}

/// `GET /v1/trace`: the entries of the selected calls, as JSON or as a pcap file.
async fn trace<C: TraceCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> Result<Response, HttpError> {
    let selection = parse_selection(&mut params)?;
    let is_pcap = match params.take("format").as_deref() {
        Some("pcap") => true,
        Some("json") | None => false,
        Some(_) => return Err(bad_request("format must be json or pcap")),
    };

    let response = fetch_selected(&cluster, selection, params).await?;
    if !is_pcap {
        return Ok(Json(response).into_response());
    }

    let entries = response.calls.iter().flat_map(|call| &call.entries);
    let mut file = pcap::head();
    file.extend(entries.flat_map(pcap::record));
    Ok(([(CONTENT_TYPE, "application/vnd.tcpdump.pcap")], file).into_response())
}

/// `GET /v1/why`: the same entries without the SIP messages.
async fn why<C: TraceCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<TraceResponse> {
    let selection = parse_selection(&mut params)?;

    let mut response = fetch_selected(&cluster, selection, params).await?;
    for call in &mut response.calls {
        call.entries
            .retain(|entry| !matches!(entry.what, EntryKind::Message(_)));
    }
    Ok(Json(response))
}

/// Fetches the selected calls. The only parameter that may be left in `params` is `last_s`, which
/// limits the response to the entries of that many past seconds.
async fn fetch_selected(
    cluster: &impl TraceCluster,
    selection: Selection,
    mut params: Params,
) -> Result<TraceResponse, HttpError> {
    let last_s = params
        .take("last_s")
        .map(|text| text.parse::<u32>())
        .transpose()
        .map_err(|_| bad_request("last_s must be a number"))?;
    params.finish()?;

    // A client that follows a trace polls with `last_s`, so that request must be cheap.
    let search = match last_s {
        Some(_) => Search::TracesOnly,
        None => Search::TracesAndActiveCalls,
    };
    let last_us = last_s.map(|seconds| u64::from(seconds) * 1_000_000);
    let keys = match selection {
        Selection::Key(key) => vec![key],
        Selection::Parties(filter) => {
            find_keys(cluster, TraceFilter { last_us, ..filter }, search).await
        }
        Selection::Search(search) => return Ok(fetch_found(cluster, search, last_us).await),
    };
    Ok(fetch_calls(cluster, keys, last_us).await)
}

/// Fetches one page of the history. The first page also has the matching calls in progress.
async fn fetch_found(
    cluster: &impl TraceCluster,
    search: CallSearch,
    last_us: Option<u64>,
) -> TraceResponse {
    let (running, ended) = tokio::join!(
        running_calls(cluster, &search),
        search_members(cluster, search.clone())
    );

    // A call and the requests with its Call-ID are shown together.
    let mut keys = Vec::from_iter(ended.calls.iter().rev().map(|end| end.key).chain(running));
    let mut positions = HashSet::new();
    keys.retain(|key| positions.insert(key.position));

    let mut response = fetch_calls(cluster, keys, last_us).await;
    response.next = ended.next;
    response.unreachable = each_once([response.unreachable, ended.unreachable].concat());
    response
}

/// Returns the calls in progress that match, oldest first. They have no reason and no MOS yet.
async fn running_calls(cluster: &impl TraceCluster, search: &CallSearch) -> Vec<CallId> {
    let needs_end = search.reason.is_some() || search.mos_below.is_some();
    if needs_end || search.before.is_some() || search.since_us > Some(now_us()) {
        return Vec::new();
    }

    let seconds_ago = |at_us: u64| now_us().saturating_sub(at_us) / 1_000_000;
    let filter = CallFilter {
        limit: search.limit,
        running: true,
        number: search.number.clone(),
        from: search.from.clone(),
        to: search.to.clone(),
        call_id: search.call_id.clone(),
        peer: search.peer.clone(),
        older_s: search.until_us.map(seconds_ago),
        ..CallFilter::default()
    };
    let mut calls = Vec::from_iter(cluster.active_calls(filter).await);
    calls.dyn_sort_by_key(|(_, age_s)| Reverse(*age_s));
    calls.into_iter().map(|(key, _)| key).collect()
}

async fn list_failures<C: TraceCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<FailuresResponse> {
    let limit = params.limit(CALLS_MAX)?;
    params.finish()?;

    let replies = cluster.failures(limit).await;
    Ok(Json(FailuresResponse {
        unreachable: missing_members(&replies),
        failures: failures::latest(replies.by_node.into_values().flatten().collect(), limit),
    }))
}

/// Starts or renews the lease with which all members trace the selected calls. Responds with the
/// names of the unreachable members.
async fn follow<C: TraceCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<Vec<String>> {
    let parties = CallSearch::take_parties(&mut params)?;
    let selection = Selection::take(&mut params, parties)?;
    params.finish()?;

    let (keys, filter) = match selection {
        Selection::Key(key) => (vec![key], TraceFilter::default()),
        Selection::Parties(filter) => {
            let active = cluster.active_calls(call_filter(&filter)).await;
            (Vec::from_iter(active.into_keys()), filter)
        }
        Selection::Search(_) => unreachable!("only the parties were taken"),
    };
    // Active calls are traced by their keys, and new ones by the text of `from`, or else of `to`.
    let numbers = filter.from.iter().chain(&filter.to);
    let rules = TraceRules {
        keys,
        numbers: numbers.take(1).cloned().collect(),
        ..TraceRules::default()
    };

    let replies = cluster.lease(filter, rules).await;
    if replies.own() != Some(&true) {
        let text = "too many traces are being followed; try again in 30 s";
        return Err(HttpError(StatusCode::TOO_MANY_REQUESTS, text.into()));
    }
    Ok(Json(replies.unreachable))
}

fn call_filter(filter: &TraceFilter) -> CallFilter {
    CallFilter {
        limit: filter.limit,
        from: filter.from.clone(),
        to: filter.to.clone(),
        call_id: filter.call_id.clone(),
        ..CallFilter::default()
    }
}

/// Returns the keys of the matching calls. A call that is found only in the traces has just its
/// ring position, with a nonce of 0.
async fn find_keys(
    cluster: &impl TraceCluster,
    filter: TraceFilter,
    search: Search,
) -> Vec<CallId> {
    let active = match search {
        Search::TracesAndActiveCalls => cluster.active_calls(call_filter(&filter)).await,
        Search::TracesOnly => BTreeMap::new(),
    };
    let limit = filter.limit;
    let replies = cluster.find(filter).await;

    // An active call need not have any entry yet, so its start is derived from its age.
    let mut found = BTreeMap::new();
    found.extend(replies.by_node.into_values().flatten());
    for (key, age_s) in &active {
        let began_us = now_us().saturating_sub(age_s.saturating_mul(1_000_000));
        found.entry(key.position).or_insert(began_us);
    }

    latest(found, limit)
        .into_iter()
        .map(|(position, _)| {
            let active_key = active.keys().find(|key| key.position == position);
            active_key.copied().unwrap_or(CallId { position, nonce: 0 })
        })
        .collect()
}

/// Fetches and merges the members' entries and errors for these calls, with all times converted to
/// this member's clock.
async fn fetch_calls(
    cluster: &impl TraceCluster,
    keys: Vec<CallId>,
    last_us: Option<u64>,
) -> TraceResponse {
    let positions = Vec::from_iter(keys.iter().map(|key| key.position));
    let sent_us = now_us();
    let errors = cluster.call_errors(positions.clone());
    let replies = async {
        let replies = cluster
            .entries(EntryQuery {
                positions,
                last_us,
                with_events: true,
            })
            .await;
        (replies, now_us().max(sent_us))
    };
    let ((replies, received_us), errors) = tokio::join!(replies, errors);

    let unreachable = missing_members(&replies);
    let view = replies.view;
    let mut by_identity = BTreeMap::new();
    let mut clock_offsets = HashMap::new();
    let mut truncated = false;
    for (node, reply) in replies.by_node {
        // The member read its clock between `sent_us` and `received_us`. If its time lies outside
        // that interval, its offset is the smallest correction that moves it inside. A negative
        // offset wraps around, and is therefore added with wrapping too.
        let local_us = reply.now_us.clamp(sent_us, received_us);
        clock_offsets.insert(view.name(node), local_us.wrapping_sub(reply.now_us));
        by_identity.extend(
            reply
                .entries
                .into_iter()
                .map(|entry| (entry.identity(), entry)),
        );
        truncated |= reply.more;
    }

    let mut entries: Vec<Entry> = by_identity.into_values().collect();
    for entry in &mut entries {
        let offset = clock_offsets
            .get(&entry.member)
            .copied()
            .unwrap_or_default();
        entry.at_us = entry.at_us.wrapping_add(offset);
    }
    entries.dyn_sort_by_key(|entry| entry.at_us);

    let mut errors = merge_errors(errors, &clock_offsets);
    if let Some(last_us) = last_us {
        errors.retain(|(_, error)| error.at_us >= sent_us.saturating_sub(last_us));
    }

    TraceResponse {
        calls: keys
            .into_iter()
            .map(|key| extract_call(key, &mut entries, &mut errors))
            .collect(),
        more: truncated,
        next: None,
        unreachable,
    }
}

/// Moves the entries and errors at the position of `key` into a call.
fn extract_call(
    key: CallId,
    entries: &mut Vec<Entry>,
    errors: &mut Vec<(u64, CallError)>,
) -> TracedCall {
    let mut entries: Vec<Entry> = entries
        .extract_if(.., |entry| entry.key.position == key.position)
        .collect();
    let mut errors = errors
        .extract_if(.., |(position, _)| *position == key.position)
        .map(|(_, error)| error)
        .collect();

    // `key` may have only the position, so a complete key from the entries is preferred.
    let complete_key = entries
        .iter()
        .rev()
        .map(|entry| entry.key)
        .find(|key| key.nonce != 0);
    move_stored_errors(&mut entries, &mut errors);
    TracedCall {
        key: complete_key.unwrap_or(key).to_string(),
        entries,
        errors,
    }
}

/// Turns the entries that are errors into `errors`. A member counts the repetitions of an error
/// only in memory, so such an error takes precedence over its entry.
fn move_stored_errors(entries: &mut Vec<Entry>, errors: &mut Vec<CallError>) {
    entries.retain(|entry| {
        let EntryKind::Event(event) = &entry.what else {
            return true;
        };
        let CallEvent::Error {
            service,
            target,
            text,
        } = &**event
        else {
            return true;
        };

        let is_same = |error: &CallError| error.member == *entry.member && error.text == *text;
        if !errors.iter().any(is_same) {
            errors.push(CallError {
                at_us: entry.at_us,
                member: entry.member.to_string(),
                service: service.clone(),
                target: target.clone(),
                text: text.clone(),
                count: 1,
            });
        }
        false
    });
    errors.dyn_sort_by_key(|error| error.at_us);
}

/// Returns all members' errors in time order, converted to this member's clock.
fn merge_errors(
    replies: Replies<Vec<(u64, CallError)>>,
    clock_offsets: &HashMap<Arc<str>, u64>,
) -> Vec<(u64, CallError)> {
    let mut merged = Vec::new();
    for (node, errors) in replies.by_node {
        let member = replies.view.name(node);
        let offset = clock_offsets.get(&member).copied().unwrap_or_default();
        for (position, mut error) in errors {
            error.member = member.to_string();
            error.at_us = error.at_us.wrapping_add(offset);
            merged.push((position, error));
        }
    }

    merged.dyn_sort_by_key(|(_, error)| error.at_us);
    merged
}

/// Sends the queued entries to another member in batches, until the queue is closed.
async fn copy_entries(cluster: impl TraceCluster, mut waiting: mpsc::Receiver<Entry>) {
    while let Some(first) = waiting.recv().await {
        let mut bytes = first.weight();
        let mut entries = vec![first];
        while bytes < COPY_BYTES
            && let Ok(entry) = waiting.try_recv()
        {
            bytes += entry.weight();
            entries.push(entry);
        }

        let view = cluster.view();
        let others = view
            .live()
            .map(|member| member.id)
            .filter(|id| *id != view.me);
        // Choose the next member in id order, wrapping around. A member in another site (data
        // centre) is preferred, so that the entries survive the loss of this site.
        let next = others.min_by_key(|id| {
            let is_in_own_site = !view.is_off_site(*id);
            let wraps_around = *id < view.me;
            (is_in_own_site, wraps_around, *id)
        });
        if let Some(next) = next {
            // A failure is harmless: this member still has the entries.
            cluster.send_copies(next.node, entries, COPY_TIMEOUT).await;
        }
    }
}
