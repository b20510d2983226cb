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
use callring_runtime::node::Node;
use callring_runtime::shard::{TraceEvent, TraceEventKind};
use callring_runtime::util::{BatchPacer, locked};
use tokio::sync::{Notify, mpsc};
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
    /// Notified when the configuration or the leases change.
    changed: Notify,
    /// Notified once the shards have been sent their first rules.
    pub(crate) started: Notify,
    flush_requested: Notify,
    /// Notified once the events that preceded the request have been passed to the history.
    flushed: Notify,
}

impl Tracer {
    /// Creates a tracer, which receives no events before [`Tracer::run`].
    ///
    /// # Errors
    /// If the thread of the history cannot be started.
    pub fn new(config: TraceConfig) -> Result<Arc<Self>, String> {
        let history = History::start(config.history.clone())?;
        let state = TracerState {
            traced: TraceBuffer::new(config.traced_bytes),
            config,
            hep_password: None,
            leases: Vec::new(),
        };

        Ok(Arc::new(Self {
            state: Mutex::new(state),
            history,
            changed: Notify::new(),
            started: Notify::new(),
            flush_requested: Notify::new(),
            flushed: Notify::new(),
        }))
    }

    /// Replaces the configuration.
    pub fn configure(&self, config: TraceConfig) {
        self.history.configure(config.history.clone());
        let mut state = locked(&self.state);
        state.traced.set_budget(config.traced_bytes);
        state.config = config;

        self.changed.notify_one();
    }

    /// Writes all events so far to the history, before the node stops.
    pub(crate) async fn flush(&self) {
        self.flush_requested.notify_one();
        let written = async {
            self.flushed.notified().await;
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
    /// Returns false if there are too many leases.
    pub fn lease(&self, filter: TraceFilter, rules: TraceRules) -> bool {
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

        self.changed.notify_one();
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
    pub async fn run(&self, node: &Node, copies: mpsc::Sender<Entry>) {
        let (event_sender, mut events) = mpsc::channel::<TraceEvent>(QUEUE_MAX);
        let mut collector = Collector::new(node, copies);
        let mut batch = Vec::new();
        let mut pacer = BatchPacer::default();

        let (mut rules, mut next_expiry) = self.rules();
        self.connect_tasks(node, event_sender.clone());
        node.trace(rules.clone(), event_sender.clone()).await;
        self.started.notify_one();

        loop {
            // The rules change with the configuration, and when a lease starts or expires.
            let wakeup = tokio::select! {
                _ = events.recv_many(&mut batch, QUEUE_MAX) => Wakeup::Events,
                Some(end) = collector.next_sampled_end() => Wakeup::SampledEnd(end),
                () = self.changed.notified() => Wakeup::Rules,
                () = sleep_until(next_expiry) => Wakeup::Rules,
                () = self.flush_requested.notified() => Wakeup::Flush,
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
                Wakeup::Rules => {
                    (rules, next_expiry) = self.rules();
                    node.trace(rules.clone(), event_sender.clone()).await;
                }
                Wakeup::Flush => {
                    while let Ok(event) = events.try_recv() {
                        self.keep_own(collector.on_event(event), &mut collector, &rules);
                    }
                    while let Some(end) = collector.next_sampled_end().await {
                        self.keep_own(Some(end), &mut collector, &rules);
                    }
                    self.flushed.notify_one();
                }
            }
        }
    }

    /// Makes the node's tasks send their events to the queue of the shards' events.
    fn connect_tasks(&self, node: &Node, queue: mpsc::Sender<TraceEvent>) {
        let count_dropped = self.history.drop_counter();
        let timelines = node.tasks().errors().timelines();
        timelines.connect(move |key, event| {
            let event = TraceEvent::now(key, TraceEventKind::Step(Box::new(Step::Event(event))));
            if queue.try_send(event).is_err() {
                count_dropped();
            }
        });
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
    Rules,
    Flush,
}
