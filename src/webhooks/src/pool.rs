//! One application's pool of WebSocket workers on all members: their free slots, the events that
//! wait for one, and the jobs in flight.
//!
//! Each worker advertises its *slots*, which is the number of events that it handles at once. An
//! event takes a [`Lease`] on one slot, and is then sent as a *job*.
//!
//! Each member counts only its own leases, so several may lease the same slot of a remote worker.
//! The member to which that worker is connected decides: it takes a lease of its own for each
//! forwarded job, and reports the worker as full if it gets none.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::ids::{CallId, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use crate::cluster_sync::{ClusterSync, SLOT_WAIT, SyncMessage};
use crate::health::{AttemptOutcome, FailureKind};
use crate::locked;

/// The maximum number of workers of one application per member.
pub(crate) const WORKERS_MAX: usize = 256;
/// After a timeout, a worker gets no event for this long if another worker could take it.
const COOLDOWN: Duration = Duration::from_secs(5);
/// After a failure, a worker is ranked last for this long. Otherwise broken local workers would
/// hide a healthy remote one.
const FAILURE_PENALTY: Duration = Duration::from_mins(1);

/// Identifies an event by its call and its `id`.
pub(crate) type EventKey = (CallId, String);

/// The capacity that a worker advertises.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WorkerCapacity {
    pub(crate) slots: usize,
    /// The state versions that it supports. If empty, it supports all.
    pub(crate) versions: Vec<String>,
}

/// An event that is sent to a worker.
#[derive(Serialize, Deserialize)]
pub(crate) struct WorkerJob {
    pub(crate) key: EventKey,
    /// The version of the call's application state, which the worker must support.
    pub(crate) version: Option<String>,
    pub(crate) body: String,
    pub(crate) timeout: Duration,
    /// For how long the event has already waited. The worker's member queues it accordingly.
    pub(crate) waited: Duration,
    /// Whether it may wait for the slot at another member, because all eligible workers were busy.
    pub(crate) queues: bool,
}

/// The criteria by which a worker is selected for an event.
pub(crate) struct WorkerCriteria {
    pub(crate) version: Option<String>,
    /// The worker at which the event has just failed.
    pub(crate) avoid_worker: Option<u64>,
    /// If set, only this local worker is eligible, because another member has selected it.
    pub(crate) only_worker: Option<u64>,
    /// When the event started waiting. The oldest is served first, regardless of its member.
    pub(crate) waiting_since: Instant,
}

#[derive(Clone)]
enum WorkerRoute {
    Local(mpsc::Sender<String>),
    Remote(NodeId),
}

struct PoolWorker {
    route: WorkerRoute,
    capacity: WorkerCapacity,
    /// The number of its slots that this member has leased.
    leases: usize,
    /// The jobs in flight. A result of `None` means that the job was not sent to the worker.
    jobs: HashMap<EventKey, oneshot::Sender<Option<AttemptOutcome>>>,
    last_used: Option<Instant>,
    /// The time of its last timeout, unless it has responded in time since.
    timed_out_at: Option<Instant>,
    /// The time of its last failure of any kind, unless a later attempt has not failed.
    failed_at: Option<Instant>,
    /// When its member last reported that other members' jobs occupy all its slots.
    full_at: Option<Instant>,
}

impl PoolWorker {
    fn new(route: WorkerRoute) -> Self {
        Self {
            route,
            capacity: WorkerCapacity::default(),
            leases: 0,
            jobs: HashMap::new(),
            last_used: None,
            timed_out_at: None,
            failed_at: None,
            full_at: None,
        }
    }

    const fn is_local(&self) -> bool {
        matches!(self.route, WorkerRoute::Local(_))
    }

    const fn is_free(&self) -> bool {
        self.leases < self.capacity.slots
    }

    fn supports(&self, version: Option<&String>) -> bool {
        let WorkerCapacity { slots, versions } = &self.capacity;
        *slots > 0
            && (versions.is_empty() || version.is_none_or(|version| versions.contains(version)))
    }

    /// Returns when its member reported it as full, if that was within [`SLOT_WAIT`].
    fn recently_full_at(&self) -> Option<Instant> {
        self.full_at.filter(|at| at.elapsed() < SLOT_WAIT)
    }

    /// Returns whether it is cooling down after a timeout. After [`COOLDOWN`] that is true only
    /// while it has a job, so that it is probed with one job at a time.
    fn is_cooling_down(&self) -> bool {
        self.timed_out_at
            .is_some_and(|at| self.leases > 0 || at.elapsed() < COOLDOWN)
    }
}

#[derive(Default)]
struct PoolState {
    workers: BTreeMap<u64, PoolWorker>,
    /// The events without a lease, oldest first.
    waiting: VecDeque<(WorkerCriteria, oneshot::Sender<Lease>)>,
}

impl PoolState {
    /// Selects a free worker.
    ///
    /// A worker is *suspect* if it is cooling down, or if this event has just failed at it. The
    /// event waits for a busy worker rather than use a more suspect one that is free.
    fn choose(&self, criteria: &WorkerCriteria) -> Option<u64> {
        let eligible = self.workers.iter().filter(|(id, worker)| {
            let is_selected = criteria
                .only_worker
                .is_none_or(|only_worker| only_worker == **id && worker.is_local());
            is_selected && worker.supports(criteria.version.as_ref())
        });

        let suspicion = |id: u64, worker: &PoolWorker| {
            (worker.is_cooling_down(), criteria.avoid_worker == Some(id))
        };
        let least_suspicion = eligible
            .clone()
            .map(|(id, worker)| suspicion(*id, worker))
            .min()?;
        let free = eligible
            .filter(|(id, worker)| worker.is_free() && suspicion(**id, worker) == least_suspicion);

        // Prefer a worker without a recent failure, then a local one, then one that was not full,
        // and then the least loaded and the least recently used.
        let best = free.min_by_key(|(_, worker)| {
            let failed_at = worker.failed_at.filter(|at| at.elapsed() < FAILURE_PENALTY);
            (
                failed_at,
                !worker.is_local(),
                worker.recently_full_at(),
                worker.leases,
                worker.last_used,
            )
        });
        best.map(|(id, _)| *id)
    }
}

/// One application's workers. Clones share the same pool.
#[derive(Clone)]
pub(crate) struct WorkerPool {
    app: &'static str,
    state: Arc<Mutex<PoolState>>,
}

/// A reserved slot of a worker. Dropping it releases the slot.
pub(crate) struct Lease {
    pool: WorkerPool,
    pub(crate) worker: u64,
    /// The event that has been sent under this lease.
    key: Option<EventKey>,
}

impl WorkerPool {
    pub(crate) fn new(app: &'static str) -> Self {
        Self {
            app,
            state: Arc::default(),
        }
    }

    /// Applies `change`, then assigns the free slots to waiting events.
    fn update_and_assign(&self, change: impl FnOnce(&mut PoolState)) {
        let mut served = Vec::new();
        let mut state = locked(&self.state);
        change(&mut state);

        let mut index = 0;
        while let Some((criteria, waiter)) = state.waiting.get(index) {
            if waiter.is_closed() {
                state.waiting.remove(index);
            } else if !state.workers.values().any(PoolWorker::is_free) {
                break;
            } else if let Some(id) = state.choose(criteria)
                && let Some(worker) = state.workers.get_mut(&id)
            {
                worker.leases += 1;
                worker.last_used = Some(Instant::now());
                served.extend(state.waiting.remove(index).map(|(_, waiter)| (waiter, id)));
            } else {
                index += 1;
            }
        }

        drop(state); // An unclaimed lease locks it on drop.
        for (waiter, worker) in served {
            let _ = waiter.send(Lease {
                pool: self.clone(),
                worker,
                key: None,
            });
        }
    }

    /// Waits for a free slot.
    pub(crate) async fn lease(&self, criteria: WorkerCriteria) -> Option<Lease> {
        let (waiter, lease) = oneshot::channel();
        self.update_and_assign(|PoolState { waiting, .. }| {
            let index =
                waiting.partition_point(|(other, _)| other.waiting_since <= criteria.waiting_since);
            waiting.insert(index, (criteria, waiter));
        });
        lease.await.ok()
    }

    /// Adds a local worker, initially without slots. Returns its ID, or `None` if there are too
    /// many.
    pub(crate) fn join(&self, events: mpsc::Sender<String>) -> Option<u64> {
        let id = getrandom::u64().ok()?;
        let workers = &mut locked(&self.state).workers;
        if workers.values().filter(|worker| worker.is_local()).count() >= WORKERS_MAX {
            return None;
        }

        workers.insert(id, PoolWorker::new(WorkerRoute::Local(events)));
        Some(id)
    }

    pub(crate) fn set_capacity(&self, id: u64, capacity: WorkerCapacity) {
        self.update_and_assign(|state| {
            if let Some(worker) = state.workers.get_mut(&id) {
                worker.capacity = capacity;
            }
        });
    }

    /// Removes a worker. Its jobs fail immediately, so that they are retried.
    pub(crate) fn leave(&self, id: u64) {
        self.update_and_assign(|state| drop(state.workers.remove(&id)));
    }

    /// Returns the capacity of each local worker.
    pub(crate) fn local_capacities(&self) -> BTreeMap<u64, WorkerCapacity> {
        let state = locked(&self.state);
        let local = state.workers.iter().filter(|(_, worker)| worker.is_local());
        local
            .map(|(id, worker)| (*id, worker.capacity.clone()))
            .collect()
    }

    /// Replaces the set of workers at another member.
    pub(crate) fn set_remote_workers(
        &self,
        member: NodeId,
        capacities: BTreeMap<u64, WorkerCapacity>,
    ) {
        self.update_and_assign(|PoolState { workers, .. }| {
            let is_at_member = |worker: &PoolWorker| match worker.route {
                WorkerRoute::Remote(host) => host == member,
                WorkerRoute::Local(_) => false,
            };
            workers.retain(|id, worker| !is_at_member(worker) || capacities.contains_key(id));
            for (id, capacity) in capacities.into_iter().take(WORKERS_MAX) {
                let new = || PoolWorker::new(WorkerRoute::Remote(member));
                workers.entry(id).or_insert_with(new).capacity = capacity;
            }
        });
    }

    /// Completes a job. Returns false if nothing was waiting for its result.
    pub(crate) fn complete(
        &self,
        id: u64,
        key: &EventKey,
        attempt: Option<AttemptOutcome>,
    ) -> bool {
        let waiter = self
            .with_worker(id, |worker| worker.jobs.remove(key))
            .flatten();
        waiter.is_some_and(|waiter| waiter.send(attempt).is_ok())
    }

    fn with_worker<T>(&self, id: u64, work: impl FnOnce(&mut PoolWorker) -> T) -> Option<T> {
        locked(&self.state).workers.get_mut(&id).map(work)
    }
}

impl Lease {
    /// Makes one attempt. Returns `None` if the worker turns out to have no free slot.
    pub(crate) async fn send(
        mut self,
        mut job: WorkerJob,
        cluster_sync: &ClusterSync,
    ) -> Option<AttemptOutcome> {
        let (waiter, result) = oneshot::channel();
        self.key = Some(job.key.clone());
        // The worker may have left, or have changed its versions, since it was leased.
        let route = self.pool.with_worker(self.worker, |worker| {
            if !worker.supports(job.version.as_ref()) {
                return None;
            }
            worker.jobs.insert(job.key.clone(), waiter);
            // If the worker was just reported as full, the job may wait for a slot at its member.
            job.queues = worker.recently_full_at().is_some();
            Some(worker.route.clone())
        })??;

        let mut time_limit = job.timeout;
        let is_sent = match route {
            WorkerRoute::Local(events) => events.try_send(job.body).is_ok(),
            WorkerRoute::Remote(member) => {
                time_limit += 3 * SLOT_WAIT; // That member's timeout should fire first.
                cluster_sync.send(
                    member,
                    &SyncMessage::Job {
                        app: self.pool.app.into(),
                        worker: self.worker,
                        job,
                    },
                )
            }
        };

        if !is_sent {
            return Some(AttemptOutcome::Failed(
                FailureKind::Unavailable,
                "the queue to the worker is full".into(),
            ));
        }

        let attempt = match timeout(time_limit, result).await {
            Ok(Ok(Some(attempt))) => attempt,
            // The worker's member has found no free slot.
            Ok(Ok(None)) => {
                let full_at = Some(Instant::now());
                self.pool
                    .with_worker(self.worker, |worker| worker.full_at = full_at);
                return None;
            }
            Ok(Err(_)) => {
                AttemptOutcome::Failed(FailureKind::NotRunning, "the worker disconnected".into())
            }
            Err(_) => {
                AttemptOutcome::Failed(FailureKind::Timeout, "no response within timeout_ms".into())
            }
        };

        let timed_out_at =
            matches!(attempt, AttemptOutcome::Failed(FailureKind::Timeout, _)).then(Instant::now);
        let failed_at = matches!(attempt, AttemptOutcome::Failed(..)).then(Instant::now);
        self.pool.with_worker(self.worker, |worker| {
            worker.timed_out_at = timed_out_at;
            worker.failed_at = failed_at;
        });
        Some(attempt)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.pool.update_and_assign(|state| {
            let Some(worker) = state.workers.get_mut(&self.worker) else {
                return;
            };
            worker.leases = worker.leases.saturating_sub(1);
            // A later lease may have sent the same event again. Its entry is still open, and must
            // stay.
            if let Some(key) = &self.key
                && worker.jobs.get(key).is_some_and(oneshot::Sender::is_closed)
            {
                worker.jobs.remove(key);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_remote_worker_is_preferred_to_failing_local_one() {
        let mut state = PoolState::default();
        for (id, route) in (1..).zip([
            WorkerRoute::Local(mpsc::channel(1).0),
            WorkerRoute::Remote(NodeId::of("b")),
        ]) {
            state
                .workers
                .entry(id)
                .or_insert(PoolWorker::new(route))
                .capacity
                .slots = 1;
        }
        let waiting_since = Instant::now();
        let criteria = WorkerCriteria {
            version: None,
            avoid_worker: None,
            only_worker: None,
            waiting_since,
        };
        assert_eq!(state.choose(&criteria), Some(1));
        state
            .workers
            .entry(1)
            .and_modify(|worker| worker.failed_at = Some(waiting_since));
        assert_eq!(state.choose(&criteria), Some(2));
    }
}
