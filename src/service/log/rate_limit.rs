//! Rate-limits log events per call site. Unauthenticated traffic can trigger an event a hundred
//! thousand times a second, so only a few lines are written and the rest are counted. Each source
//! address also has a small quota of its own, so that one source cannot hide the others.
//!
//! Only a limited number of sources get a quota, which an attacker could use up with spoofed
//! addresses. The events of all sources are therefore also counted, in a table of fixed size, and
//! further quotas are reserved for the sources that cause many events.
//!
//! Debug and trace events are not limited.

use std::collections::HashMap;
use std::fmt;
use std::hash::BuildHasher as _;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::quota::Net;
use callring_runtime::util::locked;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The number of lines that one call site may write per window.
const LINES_MAX: u32 = 20;
/// The number of lines that each source is guaranteed per window.
const SOURCE_LINES: u32 = 5;
/// The number of sources that get that guarantee.
const SOURCES_MAX: usize = 200;
/// The numbers of events at which a source reaches each tier. Each tier has quotas for another
/// `SOURCES_MAX` sources. To use up the quotas of a tier, each spoofed source must cause as many
/// events as that tier requires.
const SOURCE_TIERS: [u8; 3] = [0, 8, 64];
/// The number of hashed event counters. Sources may share one.
const COUNTERS: u64 = 8_192;
/// The length of a window, and so the longest delay until suppressed lines are reported.
pub(super) const WINDOW: Duration = Duration::from_secs(10);
/// The targets that are never limited, because each of their lines records an authorised action or
/// event.
const EXEMPT_TARGETS: [&str; 5] = [
    "callring::audit",
    "callring::calls",
    "callring::cdr",
    "callring::log",
    "callring::members",
];

/// A `tracing` layer that rate-limits events. Clones share their counters.
#[derive(Clone, Default)]
pub(super) struct LogRateLimiter(Arc<Mutex<HashMap<Identifier, CallSite>>>);

/// The counters of a call site that has logged in the current window.
struct CallSite {
    /// The lines written.
    lines: u32,
    /// The lines charged to each source that has a quota.
    lines_by_source: HashMap<Net, u32>,
    /// The events of all sources, by the hash of the source.
    events_by_hash: HashMap<u64, u8>,
    /// The events that were not written.
    suppressed: u64,
    /// The message of the first event.
    text: String,
}

/// Whether an event can be written within the quota of its source.
#[derive(PartialEq, Eq)]
enum SourceQuota {
    Available,
    /// The event names no source, or its source has no quota or has used it up.
    Unavailable,
}

impl CallSite {
    /// Counts the event against the source address that it names, if it names one.
    fn charge_source(&mut self, event: &Event<'_>) -> SourceQuota {
        let mut source = SourceVisitor::default();
        event.record(&mut source);
        let Some(net) = source.0 else {
            return SourceQuota::Unavailable;
        };

        let counter = self.lines_by_source.hasher().hash_one(net) % COUNTERS;
        let events = self.events_by_hash.entry(counter).or_default();
        *events = events.saturating_add(1);

        // A source that has caused more events gets a quota even if more sources already have one.
        let tiers = SOURCE_TIERS
            .iter()
            .filter(|threshold| *events >= **threshold)
            .count();
        let max_sources = SOURCES_MAX * tiers;
        if self.lines_by_source.len() >= max_sources && !self.lines_by_source.contains_key(&net) {
            return SourceQuota::Unavailable;
        }

        let lines = self.lines_by_source.entry(net).or_default();
        *lines = lines.saturating_add(1);
        if *lines <= SOURCE_LINES {
            SourceQuota::Available
        } else {
            SourceQuota::Unavailable
        }
    }
}

impl LogRateLimiter {
    /// Starts a new window and logs how many lines the last one suppressed.
    pub(super) fn next_window(&self) {
        let sites = std::mem::take(&mut *locked(&self.0));
        for site in sites.into_values().filter(|site| site.suppressed > 0) {
            let CallSite {
                suppressed, text, ..
            } = site;
            tracing::warn!(
                target: "callring::log",
                left_out = suppressed,
                like = text,
                "log lines suppressed"
            );
        }
    }

    /// Counts an event, and returns whether it is to be written.
    fn charge(&self, event: &Event<'_>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO || EXEMPT_TARGETS.contains(&metadata.target()) {
            return true;
        }

        let mut sites = locked(&self.0);
        let site = sites.entry(metadata.callsite()).or_insert_with(|| {
            let mut text = MessageVisitor::default();
            event.record(&mut text);
            CallSite {
                lines: 0,
                lines_by_source: HashMap::new(),
                events_by_hash: HashMap::new(),
                suppressed: 0,
                text: text.0,
            }
        });

        if site.charge_source(event) == SourceQuota::Available || site.lines < LINES_MAX {
            site.lines += 1;
            return true;
        }

        site.suppressed += 1;
        false
    }
}

/// Filters for all layers at once. A per-layer filter would need an `enabled` call before each
/// event, which a call site that is always enabled skips.
impl<S: Subscriber> Layer<S> for LogRateLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        self.charge(event)
    }
}

/// Extracts an event's message without its other fields, which may hold untrusted data.
#[derive(Default)]
struct MessageVisitor(String);

impl Visit for MessageVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.0 = format!("{value:?}");
        }
    }
}

/// Extracts the source address that an event refers to.
#[derive(Default)]
struct SourceVisitor(Option<Net>);

impl Visit for SourceVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if matches!(field.name(), "source" | "remote") {
            let address = format!("{value:?}").parse::<SocketAddr>();
            self.0 = address.ok().map(|address| Net::source(address.ip()));
        }
    }
}
