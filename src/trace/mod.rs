//! Call tracing: keeps the events of a node's calls, and exports them by HEP and OTLP.
//!
//! The shards send their events to the node's [`Tracer`] through a bounded queue, and drop them if
//! it is full, so tracing never delays or affects a call. The timeline and the end of every call go
//! into the `history`. Rules select the *traced* calls, whose SIP messages and processing steps are
//! buffered in memory. The rules come from `[trace]`, and from *leases*: temporary rules that a
//! client renews for as long as it follows a trace.
//!
//! Each member keeps only what it has observed. `admin` and `history_routes` merge the members'
//! entries.

pub(crate) mod admin;
mod buffer;
pub(crate) mod cluster;
mod collector;
pub(crate) mod config;
mod correlation;
mod entry;
pub mod explain;
mod failures;
mod hep;
mod history;
mod history_routes;
pub(crate) mod metrics;
#[cfg(feature = "otlp")]
mod otlp;
#[cfg(feature = "otlp")]
mod otlp_export;
pub mod pcap;
mod search;
mod time_span;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::io::{Step, TraceRules};
use callring_runtime::node::{Node, NodeConfig};
use callring_runtime::trace_events::{TraceEvent, TraceEventKind, Tracing};
use callring_runtime::util::{BatchPacer, locked};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::buffer::TraceBuffer;
pub use self::buffer::{EntryQuery, TraceFilter, latest};
use self::collector::Collector;
pub use self::config::TraceConfig;
pub use self::entry::{End, Entry, EntryKind, LegEnd, Packet, now_us};
pub use self::failures::{Failure, FailuresResponse};
use self::hep::HepPassword;
use self::history::History;
pub use self::history::HistoryConfig;
pub(crate) use self::history::{Bucket, HistoryStats};
pub(crate) use self::search::CallSearch;

/// The maximum number of events queued by the shards. Further events are dropped, and counted in
/// `callring_traces_dropped_total`.
const QUEUE_MAX: usize = 16_384;
/// How long a stopping node waits for its history.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of traces that can be followed at once.
const LEASES_MAX: usize = 16;
/// How long a followed call is traced unless the client renews the lease.
pub const LEASE: Duration = Duration::from_secs(30);

/// The extra rules for a trace that a client follows.
#[derive(Debug)]
struct Lease {
    /// The client's search, which identifies the lease when it is renewed.
    filter: TraceFilter,
    /// The calls and numbers to trace.
    rules: TraceRules,
    expiry: Instant,
}

#[derive(Debug)]
struct TracerState {
    config: TraceConfig,
    hep_password: Option<HepPassword>,
    leases: Vec<Lease>,
    traced: TraceBuffer,
}

/// Collects, buffers and exports a node's trace entries.
#[derive(Debug)]
pub struct Tracer {
    state: Mutex<TracerState>,
    pub(crate) history: History,
    events: mpsc::Sender<TraceEvent>,
    /// Each request has a channel that reports its completion.
    requests: mpsc::Sender<(Request, oneshot::Sender<()>)>,
}

/// The receiving ends of a tracer's queues, for [`Tracer::run`].
#[derive(Debug)]
pub struct TracerQueues {
    events: mpsc::Receiver<TraceEvent>,
    requests: mpsc::Receiver<(Request, oneshot::Sender<()>)>,
}

/// What the tracer's task is asked to do.
#[derive(Debug)]
enum Request {
    /// Gives the shards the current rules.
    ApplyRules,
    /// Passes the events that preceded the request to the history.
    Flush,
}

impl Tracer {
    /// Creates a tracer. Its events stay in the queues until [`Tracer::run`].
    ///
    /// # Errors
    /// If the thread of the history cannot be started.
    pub fn new(config: TraceConfig) -> Result<(Arc<Self>, TracerQueues), String> {
        let history = History::start(config.history.clone())?;
        let state = TracerState {
            traced: TraceBuffer::new(config.traced_bytes),
            config,
            hep_password: None,
            leases: Vec::new(),
        };

        let (event_sender, events) = mpsc::channel(QUEUE_MAX);
        let (request_sender, requests) = mpsc::channel(1);
        let tracer = Self {
            state: Mutex::new(state),
            history,
            events: event_sender,
            requests: request_sender,
        };
        Ok((Arc::new(tracer), TracerQueues { events, requests }))
    }

    /// Makes the shards and the tasks of a node send their events to this tracer. A node already
    /// serves calls while it starts.
    pub(crate) fn connect(&self, node: &mut NodeConfig) {
        node.tracing = Some(Tracing {
            rules: self.rules().0,
            events: self.events.clone(),
        });

        let queue = self.events.clone();
        let count_dropped = self.history.drop_counter();
        node.tasks.errors().timelines().connect(move |key, event| {
            let event = TraceEvent::now(key, TraceEventKind::Step(Box::new(Step::Event(event))));
            if queue.try_send(event).is_err() {
                count_dropped();
            }
        });
    }

    /// Returns when the task has completed the request, or has ended.
    async fn request(&self, request: Request) {
        let (done, completed) = oneshot::channel();
        let _ = self.requests.send((request, done)).await;
        let _ = completed.await;
    }

    /// Replaces the configuration. Returns when it applies to new calls.
    pub async fn configure(&self, config: TraceConfig) {
        self.history.configure(config.history.clone());
        {
            let mut state = locked(&self.state);
            state.traced.set_budget(config.traced_bytes);
            state.config = config;
        }

        self.request(Request::ApplyRules).await;
    }

    /// Writes all events so far to the history, before the node stops.
    pub(crate) async fn flush(&self) {
        let written = async {
            self.request(Request::Flush).await;
            self.history.flush().await
        };
        if !matches!(timeout(FLUSH_TIMEOUT, written).await, Ok(Ok(()))) {
            tracing::warn!("the call history does not respond, and may lack the latest calls");
        }
    }

    /// Replaces the password of HEP packets.
    pub(crate) fn set_hep_password(&self, password: Option<HepPassword>) {
        locked(&self.state).hep_password = password;
    }

    /// Also traces the calls that `rules` selects, for one [`LEASE`], and lets `filter` find them.
    /// Returns when the rules apply, or false if there are too many leases.
    pub async fn lease(&self, filter: TraceFilter, rules: TraceRules) -> bool {
        let is_added = self.add_lease(filter, rules);
        if is_added {
            self.request(Request::ApplyRules).await;
        }
        is_added
    }

    fn add_lease(&self, filter: TraceFilter, rules: TraceRules) -> bool {
        let leases = &mut locked(&self.state).leases;
        let now = Instant::now();
        // A renewal replaces its lease. A lease for one call key has an empty filter, so its rules
        // identify it instead.
        let is_renewed = |lease: &Lease| {
            lease.filter.selects_same_calls(&filter) && (filter.names_any() || lease.rules == rules)
        };
        leases.retain(|lease| !is_renewed(lease) && lease.expiry > now);

        let has_room = leases.len() < LEASES_MAX;
        if has_room {
            leases.push(Lease {
                filter,
                rules,
                expiry: now + LEASE,
            });
        }
        has_room
    }

    /// Returns the rules in effect, including those of leases, and the time of the next expiry.
    fn rules(&self) -> (TraceRules, Instant) {
        let state = locked(&self.state);
        let now = Instant::now();

        let mut rules = state.config.rules.clone();
        // Without a lease, any distant time will do.
        let mut next_expiry = now + Duration::from_hours(24);
        for lease in state.leases.iter().filter(|lease| lease.expiry > now) {
            rules.numbers.extend_from_slice(&lease.rules.numbers);
            rules.keys.extend_from_slice(&lease.rules.keys);
            next_expiry = next_expiry.min(lease.expiry);
        }

        (rules, next_expiry)
    }

    /// Stores copies of another member's entries, so that they outlive that member.
    pub fn keep(&self, entries: Vec<Entry>) {
        let mut state = locked(&self.state);
        for entry in entries {
            state.traced.push(entry);
        }
    }

    /// Returns the latest matching calls, each as its ring position and its start time in
    /// microseconds.
    pub(crate) async fn find(&self, filter: &TraceFilter) -> Result<Vec<(u64, u64)>, String> {
        let search = CallSearch {
            since_us: filter.last_us.map(|span| now_us().saturating_sub(span)),
            from: filter.from.clone(),
            to: filter.to.clone(),
            call_id: filter.call_id.clone(),
            limit: filter.limit,
            ..CallSearch::default()
        };
        let stored = self.history.search(search).await?;
        let state = locked(&self.state);
        let mut found = buffer::find(&state.traced, &stored, filter);

        // A call that was already in progress when its lease began has only in-dialog entries,
        // which do not name the caller and the callee. Such calls are added from the lease's keys.
        let followed = state
            .leases
            .iter()
            .filter(|lease| lease.filter.selects_same_calls(filter))
            .flat_map(|lease| &lease.rules.keys);
        found.extend(followed.map(|key| (key.position, 0)));
        Ok(found)
    }

    /// Returns the latest failed calls and rejected requests, up to `limit` of each.
    pub(crate) async fn failures(&self, limit: usize) -> Result<Vec<Failure>, String> {
        let search = CallSearch {
            failures_only: true,
            limit,
            ..CallSearch::default()
        };
        let stored = self.history.search(search).await?;

        // The buffer also has the traced calls of another member, which may have failed.
        let state = locked(&self.state);
        let traced = state.traced.latest_first().filter_map(Failure::of);
        let all = stored
            .iter()
            .filter_map(Failure::of)
            .chain(traced.take(limit));
        Ok(failures::latest(all.collect(), limit))
    }

    /// Returns the local entries of these calls, and whether the size limit left some out.
    pub(crate) async fn entries(&self, query: &EntryQuery) -> Result<(Vec<Entry>, bool), String> {
        let stored = self.history.entries(query.positions.clone()).await?;
        Ok(buffer::entries(&locked(&self.state).traced, &stored, query))
    }

    /// Collects the events of `node` until the future is dropped. Entries of traced calls also go
    /// to `copies`, unless it is full.
    pub async fn run(&self, node: &Node, queues: TracerQueues, copies: mpsc::Sender<Entry>) {
        let TracerQueues {
            mut events,
            mut requests,
        } = queues;
        let mut collector = Collector::new(node, copies);
        let mut batch = Vec::new();
        let mut pacer = BatchPacer::default();
        let (mut rules, mut next_expiry) = self.rules();

        loop {
            // The rules change with the configuration, and when a lease starts or expires.
            let (wakeup, done) = tokio::select! {
                _ = events.recv_many(&mut batch, QUEUE_MAX) => (Wakeup::Events, None),
                Some(end) = collector.next_sampled_end() => (Wakeup::SampledEnd(end), None),
                () = sleep_until(next_expiry) => (Wakeup::Request(Request::ApplyRules), None),
                Some((request, done)) = requests.recv() => (Wakeup::Request(request), Some(done)),
            };

            if !rules.is_empty() {
                let target = locked(&self.state).config.hep.clone();
                let password = locked(&self.state).hep_password.clone();
                collector.hep.set_collector(target, password).await;
            }

            match wakeup {
                Wakeup::Events => {
                    let pause = pacer.pause_after(batch.len(), Instant::now().into_std());
                    for event in batch.drain(..) {
                        self.keep_own(collector.on_event(event), &mut collector, &rules);
                    }
                    if let Some(pause) = pause {
                        sleep(pause).await;
                    }
                }
                Wakeup::SampledEnd(end) => self.keep_own(Some(end), &mut collector, &rules),
                Wakeup::Request(Request::ApplyRules) => {
                    (rules, next_expiry) = self.rules();
                    node.trace(rules.clone(), self.events.clone()).await;
                }
                Wakeup::Request(Request::Flush) => {
                    while let Ok(event) = events.try_recv() {
                        self.keep_own(collector.on_event(event), &mut collector, &rules);
                    }
                    while let Some(end) = collector.next_sampled_end().await {
                        self.keep_own(Some(end), &mut collector, &rules);
                    }
                }
            }

            if let Some(done) = done {
                let _ = done.send(()); // the requester may have gone
            }
        }
    }

    /// Stores an entry of this member, and exports it if its call is traced.
    fn keep_own(&self, entry: Option<Entry>, collector: &mut Collector, rules: &TraceRules) {
        let Some(entry) = entry else {
            return;
        };

        // The shards report messages only for traced calls. A step or an end is traced if its call
        // key has the trace marker, or if a lease names that key.
        let is_traced = match entry.what {
            EntryKind::Message(_) => true,
            EntryKind::Event(_) => false,
            EntryKind::Step(_) | EntryKind::End(_) => {
                (entry.key.is_traced() && !rules.is_empty()) || rules.keys.contains(&entry.key)
            }
        };
        if !is_traced {
            return self.history.add(entry);
        }

        if !entry.is_only_for_tracing() {
            self.history.add(entry.clone());
        }
        let mut state = locked(&self.state);
        collector.export(&entry, &state.config);
        state.traced.push(entry);
    }
}

/// Why the tracer's task has woken.
enum Wakeup {
    Events,
    SampledEnd(Entry),
    Request(Request),
}
