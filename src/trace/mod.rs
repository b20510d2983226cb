//! Call tracing: buffers the events of recent calls on a node, and exports them by HEP and OTLP.
//!
//! Tracing never delays or affects a call.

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
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until};

use self::buffer::TraceBuffer;
use self::hep::{HepExporter, HepPassword};
use crate::node::Node;
use crate::runtime::TraceEventKind;
use crate::util::{BatchPacer, locked};

pub use self::buffer::{EntryQuery, TraceFilter, latest};
pub use self::config::TraceConfig;
pub use self::entry::{End, Entry, EntryKind, LegEnd, Packet, now_us};
pub use self::failures::{Failure, FailuresResponse};

/// The maximum number of events queued by the shards. Further events are dropped, and counted in
/// `callring_traces_dropped_total`.
const QUEUE_MAX: usize = 4_096;
/// The buffer size for rejected requests, in bytes.
const REJECTIONS_BYTES: usize = 1 << 20;
/// The maximum number of traces that can be followed at once.
const LEASES_MAX: usize = 16;
/// How long a followed call is traced unless the client renews the lease.
pub const LEASE: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct TracerState {
    config: TraceConfig,
    hep_password: Option<HepPassword>,
    /// The followed traces, each with its filter, its extra rules and its expiry.
    leases: Vec<(TraceFilter, TraceRules, Instant)>,
    /// Separate buffers for traced calls, for other calls and for rejected requests, so that none
    /// evicts another's entries.
    buffers: [TraceBuffer; 3],
}

/// Collects, buffers and exports a node's trace entries.
#[derive(Debug)]
pub struct Tracer {
    state: Mutex<TracerState>,
    changed: Notify,
    /// Notified once the shards have been sent their first rules.
    pub(crate) started: Notify,
}

impl Tracer {
    /// Creates a tracer, which receives no events before [`Tracer::run`].
    #[must_use]
    pub fn new(config: TraceConfig) -> Arc<Self> {
        let [traced, others] = config.budgets;
        let state = TracerState {
            buffers: [traced, others, REJECTIONS_BYTES].map(TraceBuffer::new),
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
        for (buffer, budget) in state.buffers.iter_mut().zip(config.budgets) {
            buffer.set_budget(budget);
        }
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
        let (leases, now) = (&mut locked(&self.state).leases, Instant::now());
        let is_same = |(known, other): (&TraceFilter, &TraceRules)| {
            known.selects_same_calls(&filter) && (filter.names_any() || *other == rules)
        };
        leases.retain(|(known, other, until)| !is_same((known, other)) && *until > now);
        let has_room = leases.len() < LEASES_MAX;
        leases.extend(has_room.then_some((filter, rules, now + LEASE)));
        self.changed.notify_one();
        has_room
    }

    /// Returns the rules in effect, including those of leases, and the time of the next expiry.
    fn rules(&self) -> (TraceRules, Instant) {
        let (state, now) = (locked(&self.state), Instant::now());
        let (mut all, mut next) = (state.config.rules.clone(), now + Duration::from_hours(24));
        for (_, rules, until) in state.leases.iter().filter(|(.., until)| *until > now) {
            all.numbers.extend_from_slice(&rules.numbers);
            all.keys.extend_from_slice(&rules.keys);
            next = next.min(*until);
        }
        (all, next)
    }

    /// Stores entries replicated from another member, so that they outlive it.
    pub fn keep(&self, entries: Vec<Entry>) {
        let [traced, ..] = &mut locked(&self.state).buffers;
        entries.into_iter().for_each(|entry| traced.push(entry));
    }

    /// Returns the positions of the latest matching calls, each with its start time.
    #[must_use]
    pub fn find(&self, filter: &TraceFilter) -> Vec<(u64, u64)> {
        let state = locked(&self.state);
        let mut found = buffer::find(&state.buffers, filter);
        // In-dialog entries do not name the caller and callee, so add the followed calls by key.
        let same = state
            .leases
            .iter()
            .filter(|one| one.0.selects_same_calls(filter));
        let active = same.flat_map(|(_, rules, _)| &rules.keys);
        found.extend(active.map(|key| (key.position, 0)));
        found
    }

    /// Returns the latest failed calls and rejected requests, up to `limit` of each.
    #[must_use]
    pub fn failures(&self, limit: usize) -> Vec<Failure> {
        let state = locked(&self.state);
        let latest = |buffer: &TraceBuffer| -> Vec<Failure> {
            let failures = buffer.latest_first().filter_map(Failure::of);
            failures.take(limit).collect()
        };
        failures::latest(state.buffers.iter().flat_map(latest).collect(), limit)
    }

    /// Returns the local entries of these calls, and whether the size limit left some out.
    #[must_use]
    pub fn entries(&self, query: &EntryQuery) -> (Vec<Entry>, bool) {
        buffer::entries(&locked(&self.state).buffers, query)
    }

    /// Collects the events of `node` until the future is dropped. Entries of traced calls also go
    /// to `copies`, unless it is full.
    pub async fn run(&self, node: &Node, copies: mpsc::Sender<Entry>) {
        let (to, mut events) = mpsc::channel(QUEUE_MAX);
        let (member, boot) = (
            Arc::<str>::from(node.name()),
            node.member_id().incarnation.boot,
        );
        let (mut serials, mut batch) = (0.., Vec::new());
        let mut pacer = BatchPacer::default();
        let mut hep = HepExporter::new(node.tasks().errors().clone());
        #[cfg(feature = "otlp")]
        let spans = otlp_export::Exporter::start(node.tasks());
        let (mut rules, mut next) = self.rules();
        node.trace(rules.clone(), to.clone()).await;
        self.started.notify_one();
        loop {
            let rules_changed = tokio::select! {
                _ = events.recv_many(&mut batch, QUEUE_MAX) => false,
                () = self.changed.notified() => true,
                () = sleep_until(next) => true,
            };
            if rules_changed {
                (rules, next) = self.rules();
                node.trace(rules.clone(), to.clone()).await;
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
                    // It is not stored, because members of earlier versions cannot read it.
                    hep.add_legs(event.key.position, call_ids);
                    continue;
                }
                let entry = Entry::from_event(event, (member.clone(), boot, serial));
                let is_traced = matches!(entry.what, EntryKind::Message(_))
                    || entry.key.is_traced() && !rules.is_empty()
                    || rules.keys.contains(&entry.key);
                let mut state = locked(&self.state);
                if is_traced {
                    hep.send(&entry);
                    #[cfg(feature = "otlp")]
                    spans.export(state.config.otlp.as_ref(), &entry);
                    // this member still has the entry
                    let _ = copies.try_send(entry.clone());
                }
                let buffer = match &entry.what {
                    EntryKind::End(end) if end.method.is_some() => 2,
                    _ => usize::from(!is_traced),
                };
                state.buffers[buffer].push(entry);
            }
            if let Some(pause) = pause {
                sleep(pause).await;
            }
        }
    }
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{EntryKind as What, EntryQuery as Wanted, TraceFilter as Sought, explain as story};
