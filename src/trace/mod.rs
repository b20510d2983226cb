//! What a node remembers of calls after they have happened, and where it sends that.
//!
//! | file | what lives there |
//! |---|---|
//! | here | takes what the shards tell; what is traced, and for how long |
//! | `entry` | one thing that a member has seen, as JSON |
//! | `book` | the latest of them, within a budget |
//! | `story` | pure: entries to sentences |
//! | `pcap` | pure: messages as a file for Wireshark and sngrep |
//! | `hep` | messages to Homer |
//! | `otlp` | ended calls to OpenTelemetry |
//!
//! No call waits for anything here, and none depends on it. Knows of other members only that one of
//! them takes copies.

mod book;
mod entry;
mod hep;
#[cfg(feature = "otlp")]
mod otlp;
pub mod pcap;
pub mod story;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::io::TraceRules;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until};

use self::book::Book;
pub use self::book::{Sought, Wanted, latest};
pub use self::entry::{End, Entry, LegEnd, Packet, What, now_us};
use self::hep::Hep;
use crate::Node;
use crate::http::Url;
use crate::locked::locked;

/// What shards have told, and waits. More: counted in `callring_traces_dropped_total`.
const WAITING_MAX: usize = 4_096;
/// It is taken as often as this: to wake somebody costs a shard more than all else in it.
const PAUSE: Duration = Duration::from_millis(10);
/// Who follow calls at a time.
const LEASES_MAX: usize = 16;
/// For so long what somebody follows is traced, unless he asks again.
pub const LEASE: Duration = Duration::from_secs(30);

/// `[trace]`, validated.
#[derive(Clone, Debug)]
pub struct TraceConfig {
    /// Which calls.
    pub rules: TraceRules,
    /// Bytes for what is kept of those, and for the ends and takeovers of all others.
    pub budgets: [usize; 2],
    /// `host:port` of a HEP collector, and who we are there.
    pub hep: Option<(String, u32)>,
    /// Where OTLP spans are posted.
    pub otlp: Option<Url>,
}

#[derive(Debug)]
struct Kept {
    config: TraceConfig,
    /// What somebody follows, what is traced for that, and until when.
    leases: Vec<(Sought, TraceRules, Instant)>,
    /// Of traced calls, and of the others: neither pushes the other out.
    books: [Book; 2],
}

/// A node's memory of calls.
#[derive(Debug)]
pub struct Tracer {
    kept: Mutex<Kept>,
    changed: Notify,
}

impl Tracer {
    /// It hears of nothing before [`Tracer::run`].
    #[must_use]
    pub fn new(config: TraceConfig) -> Arc<Self> {
        let kept = Kept {
            books: config.budgets.map(Book::new),
            config,
            leases: Vec::new(),
        };
        Arc::new(Self {
            kept: Mutex::new(kept),
            changed: Notify::new(),
        })
    }

    /// This holds from now on.
    pub fn configure(&self, config: TraceConfig) {
        let mut kept = locked(&self.kept);
        for (book, budget) in kept.books.iter_mut().zip(config.budgets) {
            book.limit(budget);
        }
        kept.config = config;
        self.changed.notify_one();
    }

    /// For a [`LEASE`] these calls are traced too, and found as `sought`. False: too many are
    /// followed already.
    pub fn lease(&self, sought: Sought, rules: TraceRules) -> bool {
        let (leases, now) = (&mut locked(&self.kept).leases, Instant::now());
        let is_same = |(known, other): (&Sought, &TraceRules)| {
            known.means_the_same(&sought) && (sought.names_any() || *other == rules)
        };
        leases.retain(|(known, other, until)| !is_same((known, other)) && *until > now);
        let has_room = leases.len() < LEASES_MAX;
        leases.extend(has_room.then_some((sought, rules, now + LEASE)));
        self.changed.notify_one();
        has_room
    }

    /// What is traced just now, and until when at least.
    fn rules(&self) -> (TraceRules, Instant) {
        let (kept, now) = (locked(&self.kept), Instant::now());
        let (mut all, mut next) = (kept.config.rules.clone(), now + Duration::from_hours(24));
        for (_, rules, until) in kept.leases.iter().filter(|(.., until)| *until > now) {
            all.numbers.extend_from_slice(&rules.numbers);
            all.keys.extend_from_slice(&rules.keys);
            next = next.min(*until);
        }
        (all, next)
    }

    /// Keeps what another member has seen: it may be gone when somebody asks.
    pub fn keep(&self, entries: Vec<Entry>) {
        let [traced, _] = &mut locked(&self.kept).books;
        entries.into_iter().for_each(|entry| traced.push(entry));
    }

    /// The positions of the latest calls that are sought, each with the time when it began.
    #[must_use]
    pub fn find(&self, sought: &Sought) -> Vec<(u64, u64)> {
        let kept = locked(&self.kept);
        let mut found = book::find(&kept.books, sought);
        // Nothing in the middle of a call says who has called whom.
        let same = kept
            .leases
            .iter()
            .filter(|one| one.0.means_the_same(sought));
        let standing = same.flat_map(|(_, rules, _)| &rules.keys);
        found.extend(standing.map(|key| (key.position, 0)));
        found
    }

    /// What is known here of these calls, and whether there is more than that.
    #[must_use]
    pub fn entries(&self, wanted: &Wanted) -> (Vec<Entry>, bool) {
        book::entries(&locked(&self.kept).books, wanted)
    }

    /// Listens to `node` for as long as it is polled. What it sees of traced calls goes to `copies`
    /// too, as far as there is room.
    pub async fn run(&self, node: &Node, copies: mpsc::Sender<Entry>) {
        let (to, mut told) = mpsc::channel(WAITING_MAX);
        let (member, boot) = (Arc::<str>::from(node.name()), node.me().incarnation.boot);
        let (mut serials, mut batch, mut hep) = (0.., Vec::new(), Hep::default());
        #[cfg(feature = "otlp")]
        let spans = otlp::Exporter::start();
        let (mut rules, mut next) = self.rules();
        node.trace(rules.clone(), to.clone()).await;
        loop {
            let is_news = tokio::select! {
                _ = told.recv_many(&mut batch, WAITING_MAX) => false,
                () = self.changed.notified() => true,
                () = sleep_until(next) => true,
            };
            if is_news {
                (rules, next) = self.rules();
                node.trace(rules.clone(), to.clone()).await;
                continue;
            }
            if !rules.is_empty() {
                let collector = locked(&self.kept).config.hep.clone();
                hep.aim(collector).await;
            }
            for (tapped, serial) in batch.drain(..).zip(&mut serials) {
                let entry = Entry::of(tapped, (member.clone(), boot, serial));
                let is_traced = matches!(entry.what, What::Message(_))
                    || entry.key.is_traced() && !rules.is_empty()
                    || rules.keys.contains(&entry.key);
                let mut kept = locked(&self.kept);
                if is_traced {
                    hep.send(&entry);
                    #[cfg(feature = "otlp")]
                    spans.tell(kept.config.otlp.as_ref(), &entry);
                    let _ = copies.try_send(entry.clone()); // this member still has it
                }
                kept.books[usize::from(!is_traced)].push(entry);
            }
            sleep(PAUSE).await;
        }
    }
}
