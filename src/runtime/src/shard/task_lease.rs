//! Lets a task run only while its shard may still act for the call. A member that takes the call
//! over runs the task again, so a run that continued here would duplicate its effects (PROTOCOL.md
//! rule 24).
//!
//! A *task* is an operation that an application has the node perform, such as an HTTP request. A
//! *run* is one execution of it, outside the shard's thread.
//!
//! The shard renews a short lease for each run, and the run is polled only under a valid lease. The
//! check thus precedes every retry within the run, and follows every wait in a queue. After a stall
//! of the process, the lease has expired even if the shard has not noticed the stall yet.
//!
//! A lease is a `watch` channel from the shard ([`TaskLeases`]) to the run ([`TaskLease`]). It is
//! in one of three states:
//!
//! - *Valid*: the channel has an expiry time in the future, and the run proceeds.
//! - *Suspended* or expired: another member may have the call, so the run waits.
//! - *Revoked*: the shard has closed the channel, and the run ends.
//!
//! All of this applies to the task functions that are registered with `Tasks::fenced`. The runner
//! lets any other function finish once it has started under a valid lease.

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

/// The validity of a lease. With the default settings, it is the length of a stall after which the
/// shard assumes that other members may have taken its calls over (PROTOCOL.md rule 26).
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
pub(crate) struct TaskLeases {
    runs: Vec<LeasedRun>,
    /// The leases of the runs from this index on have yet to be updated. They are new, or a renewal
    /// is under way.
    next_index: usize,
    /// When all leases are next renewed. `None` while there are no runs.
    renew_at: Option<ShardInstant>,
}

/// The shard's end of one run's lease.
struct LeasedRun {
    run: TaskRun,
    /// Dropping this revokes the lease. It is closed once the run has ended.
    expiry: watch::Sender<Expiry>,
}

impl LeasedRun {
    /// Sets the expiry. The run is woken only if that makes its lease valid or invalid.
    fn set_expiry(&self, next: Expiry) {
        self.expiry.send_if_modified(|expiry| {
            let was_valid = is_valid(*expiry);
            *expiry = next;
            was_valid != next.is_some()
        });
    }
}

impl TaskLeases {
    /// Returns the lease of a new run. It is suspended until the next [`Self::renew`].
    pub(crate) fn add(&mut self, run: &TaskRun) -> TaskLease {
        let (sender, receiver) = watch::channel(None);
        self.runs.push(LeasedRun {
            run: run.clone(),
            expiry: sender,
        });
        TaskLease(receiver)
    }

    pub(crate) const fn next_deadline(&self) -> Option<ShardInstant> {
        self.renew_at
    }

    /// Updates the leases that are new or due with the rights that their runs have at `now`.
    pub(crate) fn renew(
        &mut self,
        clock: Clock,
        now: ShardInstant,
        mut right_of: impl FnMut(&TaskRun) -> TaskRight,
    ) {
        if self.renew_at.is_some_and(|at| at <= now) {
            self.renew_at = None;
            self.next_index = 0;
        }

        while let Some(leased) = self.runs.get(self.next_index) {
            let has_ended = leased.expiry.is_closed();
            let right = if has_ended {
                TaskRight::Revoked
            } else {
                right_of(&leased.run)
            };

            match right {
                TaskRight::Granted => {
                    leased.set_expiry(Some(clock.wake_at(now + LEASE_TIME)));
                    self.next_index += 1;
                }
                TaskRight::Suspended => {
                    leased.set_expiry(None);
                    self.next_index += 1;
                }
                TaskRight::Revoked => {
                    leased.set_expiry(None);
                    self.runs.swap_remove(self.next_index);
                }
            }
        }

        if !self.runs.is_empty() {
            self.renew_at.get_or_insert(now + RENEWAL_INTERVAL);
        }
    }
}

/// Why a run has no result.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Interruption {
    TimedOut,
    /// The lease is revoked, or has been invalid for [`PAUSE_MAX`].
    LeaseLost,
}

/// The run's end of a lease.
pub(crate) struct TaskLease(watch::Receiver<Expiry>);

impl TaskLease {
    /// Waits until the lease is valid. Returns false if it is revoked.
    pub(crate) async fn acquire(&mut self) -> bool {
        let is_granted = self.0.wait_for(|expiry| is_valid(*expiry)).await.is_ok();
        // A shard that has stopped leaves its last expiry behind, which may still be in the future.
        is_granted && !self.is_revoked()
    }

    fn is_revoked(&self) -> bool {
        self.0.has_changed().is_err()
    }

    /// Polls `work` while the lease is valid. Only that time counts towards `limit`.
    pub(crate) async fn run<T>(
        &mut self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Interruption> {
        let mut work = pin!(work);
        let mut deadline = Instant::now() + limit;
        let current = self.0.clone();

        loop {
            // This yields the work's output, or `None` if it finds the lease invalid.
            let leased = poll_fn(|cx| {
                let expiry = *current.borrow();
                if !is_valid(expiry) {
                    return Poll::Ready(None);
                }
                work.as_mut().poll(cx).map(Some)
            });
            tokio::select! {
                result = timeout_at(deadline, leased) => match result {
                    Ok(Some(output)) => return Ok(output),
                    Ok(None) => {}
                    Err(_) => return Err(Interruption::TimedOut),
                },
                changed = self.0.changed() => changed.map_err(|_| Interruption::LeaseLost)?,
            }

            // The lease has expired or changed. Wait until it is valid, and extend the deadline by
            // that pause.
            let paused_at = Instant::now();
            if timeout(PAUSE_MAX, self.acquire()).await != Ok(true) {
                return Err(Interruption::LeaseLost);
            }
            deadline += paused_at.elapsed();
        }
    }
}
