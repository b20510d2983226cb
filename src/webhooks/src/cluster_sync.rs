//! Shares workers and event watchers between members, by one-way messages that are sent in order
//! and in batches over the links between nodes.
//!
//! Any message may be lost: events are retried, and each member re-advertises its workers and
//! watchers periodically. Gossip is not used because it would take seconds to report a lost worker.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::ids::NodeId;
use callring_proto::cluster::view::View;
use callring_runtime::node::Node;
use callring_runtime::util::spawn;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, SetOnce, mpsc};
use tokio::time::{Instant, sleep, timeout};

use crate::RemoteApp;
use crate::RemoteApps;
use crate::health::AttemptOutcome;
use crate::locked;
use crate::member_paths::MemberPaths;
use crate::pool::{EventKey, WorkerCapacity, WorkerCriteria, WorkerJob};
use crate::twiml::indexers::Indexers;

/// The prefix of every batch. An incompatible format needs a new number, but variants may be
/// appended.
const BATCH_PREFIX: &[u8] = b"\0exchange1";
/// How often a member re-advertises, and how long an advertisement stays valid.
const ADVERTISE_INTERVAL: Duration = Duration::from_millis(300);
const ADVERTISEMENT_TTL: Duration = Duration::from_secs(1);
/// A short delay that batches changes, and lets a departed worker's last responses be sent first.
const DEBOUNCE: Duration = Duration::from_millis(2);
/// How long an event from another member waits for a local worker to have a free slot. That member
/// then tries another worker.
pub(crate) const SLOT_WAIT: Duration = Duration::from_millis(100);
/// The queue length per member, and the size at which a batch is closed.
const QUEUE_MAX: usize = 2_048;
const BATCH_BYTES: usize = 128 * 1024;

/// A message between members. `app` is the application's name, and `worker` is a worker's ID. The
/// encoding depends on the order of the variants and of their fields.
#[derive(Serialize, Deserialize)]
pub(crate) enum SyncMessage {
    /// Replaces all that the receiver knows of the sender's workers and watchers.
    Advertise {
        app: String,
        capacities: BTreeMap<u64, WorkerCapacity>,
        has_watchers: bool,
    },
    /// An event for one of the receiver's workers.
    Job {
        app: String,
        worker: u64,
        job: WorkerJob,
    },
    /// The outcome of a `Job`. `attempt` is `None` if the event was not sent to the worker.
    JobResult {
        app: String,
        worker: u64,
        key: EventKey,
        attempt: Option<AttemptOutcome>,
    },
    /// An event for the receiver's watchers.
    WatchedEvent { app: String, text: String },
    /// A caller at the sender waits for the recogniser, so the receiver's recordings give way.
    LateUtterance { app: String },
}

/// The outgoing queues to the other members.
#[derive(Default)]
pub(crate) struct ClusterSync {
    node: SetOnce<Node>,
    paths: Arc<MemberPaths>,
    outboxes: Mutex<HashMap<NodeId, mpsc::Sender<Vec<u8>>>>,
    /// Notified when a local worker or watcher connects or disconnects, and at a reload.
    pub(crate) changed: Notify,
}

/// What another member has last advertised about one application.
pub(crate) struct Advertisement {
    received_at: Instant,
    pub(crate) has_watchers: bool,
}

pub(crate) type Advertisements = HashMap<NodeId, Advertisement>;

impl ClusterSync {
    pub(crate) fn node(&self) -> Option<&Node> {
        self.node.get()
    }

    /// Queues a message for a member. Returns false if it was dropped.
    pub(crate) fn send(&self, to: NodeId, message: &SyncMessage) -> bool {
        let (Some(node), Ok(bytes)) = (self.node(), postcard::to_vec(message)) else {
            return false;
        };

        let mut outboxes = locked(&self.outboxes);
        let outbox = outboxes.entry(to).or_insert_with(|| {
            let (outbox, messages) = mpsc::channel(QUEUE_MAX);
            spawn(send_batches(node.clone(), self.paths.clone(), to, messages));
            outbox
        });

        // Events for watchers may use only half of the queue.
        if matches!(message, SyncMessage::WatchedEvent { .. }) && outbox.capacity() < QUEUE_MAX / 2
        {
            return false;
        }
        outbox.try_send(bytes).is_ok()
    }

    /// Makes the application's recordings on all members give way to a caller.
    fn report_late_utterance(&self, app: &RemoteApp, view: &View) {
        app.transcriptions.on_late_utterance();

        let message = SyncMessage::LateUtterance {
            app: app.config.settings.name.into(),
        };
        for member in view.live() {
            if member.id.node != view.me.node && !member.meta.is_release_0_1() {
                self.send(member.id.node, &message);
            }
        }
    }
}

async fn send_batches(
    node: Node,
    paths: Arc<MemberPaths>,
    to: NodeId,
    mut messages: mpsc::Receiver<Vec<u8>>,
) {
    while let Some(first) = messages.recv().await {
        let mut batch = [BATCH_PREFIX, &first].concat();
        while batch.len() < BATCH_BYTES
            && let Ok(message) = messages.try_recv()
        {
            batch.extend(message);
        }

        if let Err(error) = paths.query(&node, to, batch.into()).await {
            tracing::debug!(%error, "cannot send worker updates to a member");
            // The events queued meanwhile have been retried elsewhere.
            while messages.try_recv().is_ok() {}
        }
    }
}

/// Forgets the workers and watchers of the members that have stopped advertising them.
fn expire_advertisements(app: &RemoteApp) {
    let mut advertised = locked(&app.advertisements);
    let expired = advertised.extract_if(|_, last| last.received_at.elapsed() > ADVERTISEMENT_TTL);
    for (member, _) in expired {
        app.pool.set_remote_workers(member, BTreeMap::new());
    }
}

impl RemoteApps {
    pub fn paths(&self) -> &MemberPaths {
        &self.cluster_sync.paths
    }

    /// Waits until [`Self::serve`] has been given the node. Calls that the node has recovered from
    /// its store can run tasks before that.
    pub(crate) async fn started_node(&self) -> &Node {
        self.cluster_sync.node.wait().await
    }

    /// Advertises this node's workers and watchers to the other members, and maintains the index of
    /// each TwiML application's storage, for as long as it is polled.
    pub async fn serve(self: Arc<Self>, node: Node) {
        let sync = &self.cluster_sync;
        drop(sync.node.set(node)); // A repeated call keeps the first node.
        let node = self.started_node().await;

        let mut indexers = Indexers::default();
        // An application without workers or watchers is advertised once more, to withdraw them.
        let mut active = BTreeSet::new();
        loop {
            let apps = self.all_apps();
            if apps.is_empty() {
                sync.changed.notified().await;
                continue;
            }

            let view = node.view();
            let live = view.live().map(|member| member.id.node);
            let others: Vec<NodeId> = live.filter(|member| *member != view.me.node).collect();
            locked(&sync.outboxes).retain(|member, _| others.contains(member));
            indexers.update(&apps, &view);

            for app in &apps {
                let name = app.config.settings.name;
                let capacities = app.pool.local_capacities();
                let has_watchers = app.watchers.count() > 0;
                let is_active = has_watchers || !capacities.is_empty();
                let was_active = active.remove(name);
                if is_active || was_active {
                    let message = SyncMessage::Advertise {
                        app: name.into(),
                        capacities,
                        has_watchers,
                    };
                    for member in &others {
                        sync.send(*member, &message);
                    }
                }
                active.extend(is_active.then_some(name));

                expire_advertisements(app);
                if app.transcriptions.has_late_utterance() {
                    sync.report_late_utterance(app, &view);
                }
            }

            let _ = timeout(ADVERTISE_INTERVAL, sync.changed.notified()).await;
            sleep(DEBOUNCE).await;
        }
    }

    /// Handles a batch from another member. Returns false if the request is for another subsystem.
    pub fn on_batch(self: &Arc<Self>, from: NodeId, request: &[u8]) -> bool {
        let Some(mut batch) = request.strip_prefix(BATCH_PREFIX) else {
            return false;
        };

        while let Ok((message, rest)) = postcard::take_from_bytes(batch) {
            self.on_message(from, message);
            batch = rest;
        }
        true
    }

    /// Handles one message. One about an application that this node lacks is ignored, except that a
    /// `Job` gets a result.
    fn on_message(self: &Arc<Self>, from: NodeId, message: SyncMessage) {
        match message {
            SyncMessage::LateUtterance { app } => {
                if let Some(app) = self.app(&app) {
                    app.transcriptions.on_late_utterance();
                }
            }
            SyncMessage::Advertise {
                app,
                capacities,
                has_watchers,
            } => {
                let Some(app) = self.app(&app) else { return };
                let advertisement = Advertisement {
                    received_at: Instant::now(),
                    has_watchers,
                };
                locked(&app.advertisements).insert(from, advertisement);
                app.pool.set_remote_workers(from, capacities);
            }
            SyncMessage::Job { app, worker, job } => {
                spawn(self.clone().deliver_forwarded_job(from, app, worker, job));
            }
            SyncMessage::JobResult {
                app,
                worker,
                key,
                attempt,
            } => {
                if let Some(app) = self.app(&app) {
                    app.pool.complete(worker, &key, attempt);
                }
            }
            SyncMessage::WatchedEvent { app, text } => {
                if let Some(app) = self.app(&app) {
                    app.watchers.broadcast(&text.into());
                }
            }
        }
    }

    /// Delivers another member's event to a local worker.
    async fn deliver_forwarded_job(
        self: Arc<Self>,
        from: NodeId,
        app: String,
        worker: u64,
        job: WorkerJob,
    ) {
        let key = job.key.clone();
        let now = Instant::now();
        let criteria = WorkerCriteria {
            version: job.version.clone(),
            avoid_worker: None,
            only_worker: Some(worker),
            waiting_since: now.checked_sub(job.waited).unwrap_or(now),
        };

        let attempt = async {
            // With a zero timeout, the job gets a slot only if one is free now.
            let slot_wait = if job.queues {
                SLOT_WAIT
            } else {
                Duration::ZERO
            };
            let pool = self.app(&app)?.pool.clone();
            let lease = timeout(slot_wait, pool.lease(criteria))
                .await
                .ok()
                .flatten()?;
            lease.send(job, &self.cluster_sync).await
        };
        let attempt = attempt.await;
        self.cluster_sync.send(
            from,
            &SyncMessage::JobResult {
                app,
                worker,
                key,
                attempt,
            },
        );
    }
}
