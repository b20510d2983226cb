//! Call tracing: buffers the events of recent calls on a node, and exports them by HEP and OTLP.
//!
//! The shards send their events to the node's [`Tracer`] through a bounded queue, and drop them if
//! it is full, so tracing never delays or affects a call. Rules select the *traced* calls, of which
//! the SIP messages and processing steps are recorded. Of other calls, only the end and rare steps
//! such as a takeover are. The rules come from `[trace]`, and from *leases*: temporary rules that a
//! client renews for as long as it follows a trace.
//!
//! Each member buffers only what it has observed. The `admin` module merges the members' entries.

pub(crate) mod admin;
mod buffer;
pub(crate) mod config;
mod correlation;
mod entry;
pub mod explain;
mod failures;
mod hep;
#[cfg(feature = "otlp")]
mod otlp;
#[cfg(feature = "otlp")]
mod otlp_export;
pub mod pcap;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::io::{Step, TraceRules};
use callring_runtime::node::Node;
use callring_runtime::shard::{TraceEvent, TraceEventKind};
use callring_runtime::util::{BatchPacer, locked};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until};

use self::buffer::TraceBuffer;
pub use self::buffer::{EntryQuery, TraceFilter, latest};
pub use self::config::TraceConfig;
use self::entry::EntryId;
pub use self::entry::{End, Entry, EntryKind, LegEnd, Packet, now_us};
pub use self::failures::{Failure, FailuresResponse};
use self::hep::{HepExporter, HepPassword};

/// The maximum number of events queued by the shards. Further events are dropped, and counted in
/// `callring_traces_dropped_total`.
const QUEUE_MAX: usize = 4_096;
/// The buffer size for rejected requests, in bytes.
const REJECTIONS_BYTES: usize = 1 << 20;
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

/// The separate buffers for each kind of entry, so that a flood of one kind does not evict the
/// others.
#[derive(Debug)]
struct Buffers {
    traced: TraceBuffer,
    /// The ends and takeovers of the calls that are not traced.
    untraced: TraceBuffer,
    rejections: TraceBuffer,
}

impl Buffers {
    const fn all(&self) -> [&TraceBuffer; 3] {
        [&self.traced, &self.untraced, &self.rejections]
    }

    fn push(&mut self, entry: Entry, is_traced: bool) {
        let buffer = match &entry.what {
            EntryKind::End(end) if end.method.is_some() => &mut self.rejections,
            _ if is_traced => &mut self.traced,
            _ => &mut self.untraced,
        };
        buffer.push(entry);
    }
}

#[derive(Debug)]
struct TracerState {
    config: TraceConfig,
    hep_password: Option<HepPassword>,
    leases: Vec<Lease>,
    buffers: Buffers,
}

/// Collects, buffers and exports a node's trace entries.
#[derive(Debug)]
pub struct Tracer {
    state: Mutex<TracerState>,
    /// Notified when the configuration or the leases change.
    changed: Notify,
    /// Notified once the shards have been sent their first rules.
    pub(crate) started: Notify,
}

impl Tracer {
    /// Creates a tracer, which receives no events before [`Tracer::run`].
    #[must_use]
    pub fn new(config: TraceConfig) -> Arc<Self> {
        let [traced, untraced] = config.budgets;
        let state = TracerState {
            buffers: Buffers {
                traced: TraceBuffer::new(traced),
                untraced: TraceBuffer::new(untraced),
                rejections: TraceBuffer::new(REJECTIONS_BYTES),
            },
            config,
            hep_password: None,
            leases: Vec::new(),
        };

        Arc::new(Self {
            state: Mutex::new(state),
            changed: Notify::new(),
            started: Notify::new(),
        })
    }

    /// Replaces the configuration.
    pub fn configure(&self, config: TraceConfig) {
        let mut state = locked(&self.state);
        let [traced, untraced] = config.budgets;
        state.buffers.traced.set_budget(traced);
        state.buffers.untraced.set_budget(untraced);
        state.config = config;

        self.changed.notify_one();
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
            state.buffers.traced.push(entry);
        }
    }

    /// Returns the latest matching calls, each as its ring position and its start time in
    /// microseconds.
    #[must_use]
    pub fn find(&self, filter: &TraceFilter) -> Vec<(u64, u64)> {
        let state = locked(&self.state);
        let mut found = buffer::find(&state.buffers.all(), filter);

        // A call that was already in progress when its lease began has only in-dialog entries,
        // which do not name the caller and the callee. Such calls are added from the lease's keys.
        let followed = state
            .leases
            .iter()
            .filter(|lease| lease.filter.selects_same_calls(filter))
            .flat_map(|lease| &lease.rules.keys);
        found.extend(followed.map(|key| (key.position, 0)));
        found
    }

    /// Returns the latest failed calls and rejected requests, up to `limit` of each.
    #[must_use]
    pub fn failures(&self, limit: usize) -> Vec<Failure> {
        let state = locked(&self.state);
        let latest = |buffer: &TraceBuffer| -> Vec<Failure> {
            buffer
                .latest_first()
                .filter_map(Failure::of)
                .take(limit)
                .collect()
        };

        failures::latest(
            state.buffers.all().into_iter().flat_map(latest).collect(),
            limit,
        )
    }

    /// Returns the local entries of these calls, and whether the size limit left some out.
    #[must_use]
    pub fn entries(&self, query: &EntryQuery) -> (Vec<Entry>, bool) {
        buffer::entries(&locked(&self.state).buffers.all(), query)
    }

    /// Collects the events of `node` until the future is dropped. Entries of traced calls also go
    /// to `copies`, unless it is full.
    pub async fn run(&self, node: &Node, copies: mpsc::Sender<Entry>) {
        let (event_sender, mut events) = mpsc::channel::<TraceEvent>(QUEUE_MAX);
        let member = Arc::<str>::from(node.name());
        let boot = node.member_id().incarnation.boot;
        let mut serials = 0..;
        let mut batch = Vec::new();
        let mut pacer = BatchPacer::default();
        let mut hep = HepExporter::new(node.tasks().errors().clone());
        #[cfg(feature = "otlp")]
        let spans = otlp_export::Exporter::start(node.tasks());

        let (mut rules, mut next_expiry) = self.rules();
        node.trace(rules.clone(), event_sender.clone()).await;
        self.started.notify_one();

        loop {
            // The rules change with the configuration, and when a lease starts or expires.
            let rules_changed = tokio::select! {
                _ = events.recv_many(&mut batch, QUEUE_MAX) => false,
                () = self.changed.notified() => true,
                () = sleep_until(next_expiry) => true,
            };
            if rules_changed {
                (rules, next_expiry) = self.rules();
                node.trace(rules.clone(), event_sender.clone()).await;
                continue;
            }

            if !rules.is_empty() {
                let collector = locked(&self.state).config.hep.clone();
                let password = locked(&self.state).hep_password.clone();
                hep.set_collector(collector, password).await;
            }

            let pause = pacer.pause_after(batch.len(), Instant::now().into_std());
            for (event, serial) in batch.drain(..).zip(&mut serials) {
                if let TraceEventKind::Step(step) = &event.seen
                    && let Step::Dialled { call_ids } = &**step
                {
                    // This step only links the legs for HEP. It is not stored.
                    hep.add_legs(event.key.position, call_ids);
                    continue;
                }

                let entry = Entry::from_event(
                    event,
                    EntryId {
                        member: member.clone(),
                        boot,
                        serial,
                    },
                );
                // The shards report messages only for traced calls. Any other entry is traced if
                // its call key has the trace marker, or if a lease names that key.
                let is_traced = matches!(entry.what, EntryKind::Message(_))
                    || (entry.key.is_traced() && !rules.is_empty())
                    || rules.keys.contains(&entry.key);

                let mut state = locked(&self.state);
                if is_traced {
                    hep.send(&entry);
                    #[cfg(feature = "otlp")]
                    spans.export(state.config.otlp.as_ref(), &entry);
                    // If the queue is full, this member still has the entry.
                    let _ = copies.try_send(entry.clone());
                }
                state.buffers.push(entry, is_traced);
            }

            if let Some(pause) = pause {
                sleep(pause).await;
            }
        }
    }
}
