//! Lets a task run only while its shard has the right to act for the call (PROTOCOL.md rule 24).
//!
//! The shard renews a short lease for each run, and the run is polled only under a valid lease.
//! That covers every retry and every wait in a queue. After a stall of the process, the lease has
//! expired before the shard has noticed the stall.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use callring_proto::base::task::TaskRun;
use callring_proto::base::time::Instant as ShardInstant;
use callring_proto::shard::TaskRight;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::util::Clock;

/// The validity of a lease. By default, a longer stall starts a grace period (rule 26).
const LEASE_TIME: Duration = Duration::from_millis(200);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(50);
/// A run that has had no lease for this long is dropped, which frees its permits and connections.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// When a lease expires, or `None` while it is suspended.
type Expiry = Option<Instant>;

fn is_valid(expiry: Expiry) -> bool {
    expiry.is_some_and(|at| Instant::now() < at)
}

/// The leases of one shard's runs. The runner's concurrency limit bounds their number.
#[derive(Default)]
pub(super) struct TaskLeases {
    runs: Vec<(TaskRun, watch::Sender<Expiry>)>,
    /// The leases of the runs from this index on have yet to be updated. They are new, or a renewal
    /// is under way.
    next_index: usize,
    /// When all leases are next renewed. `None` while there are no runs.
    renew_at: Option<ShardInstant>,
}

impl TaskLeases {
    /// Returns the lease of a new run. It is suspended until the next [`Self::renew`].
    pub(super) fn add(&mut self, run: &TaskRun) -> TaskLease {
        let (sender, receiver) = watch::channel(None);
        self.runs.push((run.clone(), sender));
        TaskLease(receiver)
    }

    pub(super) const fn next_deadline(&self) -> Option<ShardInstant> {
        self.renew_at
    }

    /// Updates the leases that are new or due with the rights that their runs have at `now`.
    pub(super) fn renew(
        &mut self,
        clock: Clock,
        now: ShardInstant,
        mut right_of: impl FnMut(&TaskRun) -> TaskRight,
    ) {
        if self.renew_at.take_if(|at| *at <= now).is_some() {
            self.next_index = 0;
        }

        while let Some((run, sender)) = self.runs.get(self.next_index) {
            // A closed channel means that the run has ended.
            let right = if sender.is_closed() {
                None
            } else {
                Some(right_of(run))
            };
            let next = (right == Some(TaskRight::Granted)).then(|| clock.wake_at(now + LEASE_TIME));
            // Extending a valid lease does not wake the run.
            sender.send_if_modified(|expiry| {
                let was_valid = is_valid(std::mem::replace(expiry, next));
                was_valid != next.is_some()
            });

            match right {
                Some(TaskRight::Granted | TaskRight::Suspended) => self.next_index += 1,
                // Dropping the sender revokes the lease.
                Some(TaskRight::Revoked) | None => drop(self.runs.swap_remove(self.next_index)),
            }
        }

        if !self.runs.is_empty() {
            self.renew_at.get_or_insert(now + RENEWAL_INTERVAL);
        }
    }
}

/// Why a run has no result.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    TimedOut,
    /// The lease is revoked, or has been invalid for [`PAUSE_MAX`].
    LeaseLost,
}

/// The right of one run to have effects.
pub(super) struct TaskLease(watch::Receiver<Expiry>);

impl TaskLease {
    /// Waits until the lease is valid. Returns false if it is revoked.
    pub(super) async fn acquire(&mut self) -> bool {
        let is_granted = self.0.wait_for(|expiry| is_valid(*expiry)).await.is_ok();
        // A shard that has stopped leaves its last expiry behind.
        is_granted && self.0.has_changed().is_ok()
    }

    /// Polls `work` while the lease is valid. Only that time counts towards `limit`.
    pub(super) async fn run<T>(
        &mut self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Interruption> {
        let mut work = pin!(work);
        let mut deadline = Instant::now() + limit;
        let current = self.0.clone();

        loop {
            let leased = poll_fn(|cx| {
                let expiry = *current.borrow();
                match is_valid(expiry) {
                    true => work.as_mut().poll(cx).map(Some),
                    false => Poll::Ready(None),
                }
            });
            tokio::select! {
                result = timeout_at(deadline, leased) => {
                    if let Some(output) = result.map_err(|_| Interruption::TimedOut)? {
                        return Ok(output);
                    }
                }
                changed = self.0.changed() => changed.map_err(|_| Interruption::LeaseLost)?,
            }

            let paused_at = Instant::now();
            if timeout(PAUSE_MAX, self.acquire()).await != Ok(true) {
                return Err(Interruption::LeaseLost);
            }
            deadline += paused_at.elapsed();
        }
    }
}
