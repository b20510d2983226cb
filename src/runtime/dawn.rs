//! The start of a node that has a store: what lay there, whom it waits for, and whether it takes
//! its records up (PROTOCOL.md rule 31). Afterwards it keeps the store told of who is there.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use callring_proto::base::ids::NodeId;
use callring_proto::cluster::night::{Evening, Night, Verdict};
use callring_proto::cluster::view::{Role, View};
use callring_proto::sip::locator::Sealer;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use super::Running;
use super::control::Command;
use super::parts::system;
use super::scribe::{self, HEAD, Page};
use super::shard_loop::{LocalInput, Records, ShardPort};
use crate::locked::locked;
use crate::node::{NodeConfig, StartError};
use crate::spawn::spawn;
use crate::store::Keeping;

/// For so long after a start a member that comes late still brings its records. Others remember the
/// calls that have ended meanwhile (rule 13).
const MORNING: Duration = Duration::from_mins(5);
/// Records that a shard is given at a time.
const RESTORED: usize = 256;
/// How long others may take to follow who has taken its records up.
const FOLLOW: Duration = Duration::from_secs(5);
const AGAIN: Duration = Duration::from_millis(500);

/// What a store had.
pub(super) struct Dawn {
    keeping: Keeping,
    /// Tells this cluster's records from another's.
    cluster: u64,
    evening: Evening,
    records: Vec<Vec<u8>>,
}

impl Dawn {
    /// None: this node has no store, or holds nothing.
    pub(super) async fn read(
        config: &NodeConfig,
        keys: &watch::Receiver<Arc<Sealer>>,
    ) -> Option<Self> {
        let holds = config.cluster.is_some() && config.role == Role::Member;
        let keeping = config.store.clone().filter(|_| holds)?;
        let (until, mut told) = (Instant::now() + keeping.patience, false);
        // It may come up later than we do.
        let all = loop {
            let store = keeping.store.clone();
            match spawn_blocking(move || locked(&store).list()).await {
                Ok(Ok(all)) => break all,
                Ok(Err(error)) if !std::mem::replace(&mut told, true) => {
                    warn!(%error, "the store can't be read; the node waits a while for it");
                }
                _ if Instant::now() >= until => break Vec::new(),
                _ => sleep(AGAIN).await,
            }
        };
        let (head, records): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| one.0 == HEAD);
        let head = head.first().and_then(|(_, bytes)| scribe::decode(bytes));
        let (cluster, node) = (keys.borrow().position(b"store"), NodeId::of(&config.name));
        let evening = head.and_then(|((of, evening), _): ((u64, Evening), _)| {
            (of == cluster && evening.me.node == node).then_some(evening)
        });
        if evening.is_none() && !records.is_empty() {
            warn!("the store does not say that its records are this node's: they are dropped");
        }
        let records = records.into_iter().filter(|_| evening.is_some());
        Some(Self {
            records: records.map(|(_, bytes)| bytes).collect(),
            evening: evening.unwrap_or_default(),
            keeping,
            cluster,
        })
    }

    /// The number of the life that wrote it.
    pub(super) const fn life(&self) -> u32 {
        self.evening.me.incarnation.number
    }

    /// What the node says at first.
    pub(super) fn night(&self) -> Night {
        Night::Waits(self.evening.lives.as_slice().into())
    }

    async fn verdict(&self, mut views: watch::Receiver<Arc<View>>) -> Verdict {
        let (until, mut told) = (Instant::now() + self.keeping.patience, 0);
        loop {
            let verdict = self.evening.judge(&views.borrow_and_update());
            let Verdict::Wait(missing) = &verdict else {
                return verdict;
            };
            let (missing, of) = (missing.len(), self.evening.lives.len());
            if std::mem::replace(&mut told, missing) != missing {
                let limit_s = self.keeping.patience.as_secs();
                info!(
                    missing,
                    of, limit_s, "the node waits for members that may have calls in their stores"
                );
            }
            tokio::select! {
                Ok(()) = views.changed() => {}
                () = sleep_until(until) => {
                    warn!(missing, of, "some members have not come back; calls go on without them");
                    return Verdict::Restore;
                }
            }
        }
    }

    /// Returns when the node can serve.
    pub(super) async fn run(mut self, running: &Running) -> Result<(), StartError> {
        let mut views = running.views();
        let _ = views.wait_for(|view| view.member(view.me).is_some()).await; // or the node ends
        let verdict = self.verdict(views.clone()).await;
        let (found, mut night) = (self.records.len(), Night::Woke(self.evening.lives.into()));
        if verdict != Verdict::Restore {
            info!(
                found,
                "others have gone on without this node: its stored records are dropped"
            );
            self.records.clear();
            let is_over = verdict == Verdict::LivedOn;
            night = if is_over {
                Night::Over
            } else {
                Night::Woke([].into())
            };
        }
        if self.records.is_empty() {
            let store = self.keeping.store.clone();
            let _ = spawn_blocking(move || locked(&store).clear()).await; // the first write tells
        }
        let way = scribe::start(
            self.keeping.store,
            running.ports.clone(),
            running.counters.clone(),
        );
        let way = way.map_err(|source| system("the store's thread", source))?;
        // An error in sending: the shard has ended.
        for port in running.ports.iter() {
            let begin = Records::To(way.clone(), self.keeping.waits);
            let _ = port.local.send(LocalInput::Records(begin)).await;
        }
        restore(&running.ports, &self.records).await;
        if !self.records.is_empty() {
            info!(
                records = found,
                "all members were down; calls go on from the store"
            );
        }
        say(&running.commands, night).await;
        let commands = running.commands.downgrade();
        spawn(keep_told(self.cluster, views.clone(), way, commands));
        let all_serve = |view: &Arc<View>| !view.live().any(|one| one.meta.night.waits());
        let _ = timeout(FOLLOW, views.wait_for(all_serve)).await; // shards wait on by themselves
        Ok(())
    }
}

/// An error in sending: the shard has ended.
async fn restore(ports: &[ShardPort], records: &[Vec<u8>]) {
    let shards = u16::try_from(ports.len()).unwrap_or(u16::MAX);
    for some in records.chunks(RESTORED) {
        let mut each = vec![Vec::new(); ports.len()];
        for record in some.iter().filter_map(|bytes| scribe::record(bytes)) {
            each[usize::from(record.key.shard(shards))].push(record);
        }
        for (port, records) in ports.iter().zip(each) {
            let (done, taken) = tokio::sync::oneshot::channel();
            let found = Records::Found(records, done);
            let _ = port.local.send(LocalInput::Records(found)).await;
            let _ = taken.await;
        }
    }
}

async fn say(commands: &mpsc::Sender<Command>, night: Night) {
    let command = Command::Say(Box::new(|meta| meta.night = night));
    let _ = commands.send(command).await; // an error: the node ends
}

/// Tells the store who is there, as long as the node runs.
async fn keep_told(
    cluster: u64,
    mut views: watch::Receiver<Arc<View>>,
    way: SyncSender<Page>,
    commands: mpsc::WeakSender<Command>,
) {
    let (mut evening, mut noon) = (Evening::default(), Some(Instant::now() + MORNING));
    loop {
        let next = evening.next(&views.borrow_and_update());
        if next != evening {
            let page = Page(vec![(HEAD, Some(scribe::encode(&(cluster, &next))))], None);
            let way = way.clone();
            let _ = spawn_blocking(move || way.send(page).is_ok()).await;
            evening = next;
        }
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = sleep_until(noon.unwrap_or_else(Instant::now)), if noon.is_some() => {
                noon = None;
                if let Some(commands) = commands.upgrade() {
                    say(&commands, Night::Over).await;
                }
            }
        }
    }
}
