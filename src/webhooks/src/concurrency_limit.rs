//! A concurrency limit (bulkhead) for each event destination, so that a slow or dead one cannot
//! starve the others.
//!
//! A *run* is one execution of the task that delivers a call's event, with its retries. A call has
//! at most one, and a new run cancels the previous one. There are two limits: a run must be
//! admitted, and each of its requests needs a permit. An event that is not admitted waits in its
//! call's record, except that of a new call, which is rejected.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_apps::remote::task_payloads::DeliveryOutcome;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::millis;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::Instant;

use crate::health::RetryHistory;
use crate::locked;

/// The maximum number of delivery runs per node, over all destinations. One destination may hold no
/// more runs than remain free, so some capacity is always left for another destination.
pub(crate) const RUNS_MAX: usize = 3_072;
/// The spacing between retries of events that were not admitted. Each retry costs a record update.
const RETRY_GAP: Duration = Duration::from_millis(1);
/// The bounds of the delay before such a retry.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

pub(crate) struct ConcurrencyLimit {
    /// Permits for requests in flight.
    pub(crate) permits: Semaphore,
    max_in_flight: usize,
    state: Arc<Mutex<LimitState>>,
}

/// The current delivery run of a call.
struct Run {
    /// Dropping it cancels the run.
    cancel: oneshot::Sender<()>,
    next_try: NextTry,
    is_outdated: Arc<AtomicBool>,
}

#[derive(Default)]
struct LimitState {
    runs: HashMap<CallId, Run>,
    /// The retry histories of events between two runs, by event `id`. Losing one only costs a few
    /// extra attempts.
    histories: HashMap<String, RetryHistory>,
    /// The time of the latest retry that has been scheduled for an event that was not admitted.
    last_retry: Option<Instant>,
}

/// The next unused attempt number of a call's event, which a request carries as `try`. A cancelled
/// run never stores its count in the call's record, so the run that replaces it takes this counter
/// over.
///
/// The event's number is in the upper 32 bits, so the count of a later event always exceeds that of
/// an earlier one.
#[derive(Clone, Default)]
pub(crate) struct NextTry(Arc<AtomicU64>);

impl NextTry {
    /// Raises the value for the event number `n` to at least `tries`, and returns it.
    pub(crate) fn raise(&self, n: u32, tries: u32) -> u32 {
        let event_base = u64::from(n) << 32;
        let before = self
            .0
            .fetch_max(event_base | u64::from(tries), Ordering::Relaxed);

        // The value of an earlier event gives 0, and that of a later one does not fit.
        match u32::try_from(before.saturating_sub(event_base)) {
            Ok(stored) => stored.max(tries),
            Err(_) => tries,
        }
    }
}

/// The work that one destination has.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Load {
    /// The requests that await a response.
    pub(crate) in_flight: usize,
    /// The admitted runs that have no request in flight.
    pub(crate) waiting: usize,
}

/// Admission for one delivery run. Dropping it releases the capacity.
pub(crate) struct RunPermit<'a> {
    limit: &'a ConcurrencyLimit,
    call: CallId,
    /// Resolves when the call starts another run. This run must then send nothing more.
    pub(crate) replaced: oneshot::Receiver<()>,
    pub(crate) next_try: NextTry,
    /// Set when the legs in the run's event have changed.
    pub(crate) is_outdated: Arc<AtomicBool>,
    _capacity: SemaphorePermit<'a>,
}

impl ConcurrencyLimit {
    pub(crate) fn new(max_in_flight: usize) -> Self {
        Self {
            permits: Semaphore::new(max_in_flight),
            max_in_flight,
            state: Arc::default(),
        }
    }

    /// Adopts the runs of the limit that this one replaces, so that a call's next run still cancels
    /// its previous one.
    pub(crate) fn share_runs(&mut self, previous: &Self) {
        self.state = previous.state.clone();
    }

    /// Admits a run for `call`. `is_new` means that the application has not seen this call yet.
    pub(crate) fn admit<'a>(
        &'a self,
        call: CallId,
        is_new: bool,
        node_capacity: &'a Semaphore,
    ) -> Result<RunPermit<'a>, DeliveryOutcome> {
        let mut state = locked(&self.state);
        // Removing the call's previous run cancels it.
        let next_try = state.runs.remove(&call).map(|run| run.next_try);

        // A destination may have no more runs than the node has left. New calls are rejected
        // earlier, once there are twice as many runs as requests may be in flight.
        let count = state.runs.len();
        let is_busy = count >= 2 * self.max_in_flight;
        let fits = count < node_capacity.available_permits() && !(is_new && is_busy);

        match node_capacity.try_acquire() {
            Ok(_capacity) if fits => {
                let (cancel, replaced) = oneshot::channel();
                let next_try = next_try.unwrap_or_default();
                let is_outdated = Arc::<AtomicBool>::default();
                let run = Run {
                    cancel,
                    next_try: next_try.clone(),
                    is_outdated: is_outdated.clone(),
                };
                state.runs.insert(call, run);

                Ok(RunPermit {
                    limit: self,
                    call,
                    replaced,
                    next_try,
                    is_outdated,
                    _capacity,
                })
            }
            _ if is_new => Err(DeliveryOutcome::Overloaded),
            // The event of an existing call is retried, after the others that were not admitted.
            _ => {
                let now = Instant::now();
                let next = state.last_retry.unwrap_or(now) + RETRY_GAP;
                let pause = (next - now).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
                state.last_retry = Some(now + pause);
                Err(DeliveryOutcome::Later(millis(pause)))
            }
        }
    }

    pub(crate) fn mark_outdated(&self, call: CallId) {
        if let Some(run) = locked(&self.state).runs.get(&call) {
            run.is_outdated.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn take_history(&self, id: &str) -> RetryHistory {
        locked(&self.state).histories.remove(id).unwrap_or_default()
    }

    pub(crate) fn store_history(&self, id: &str, history: RetryHistory) {
        let histories = &mut locked(&self.state).histories;
        if histories.len() >= RUNS_MAX {
            histories.clear(); // Most belong to calls that have moved.
        }
        histories.insert(id.to_owned(), history);
    }

    /// Returns the current gauges.
    pub(crate) fn load(&self) -> Load {
        let in_flight = self.max_in_flight - self.permits.available_permits();
        let waiting = locked(&self.state).runs.len().saturating_sub(in_flight);
        Load { in_flight, waiting }
    }
}

impl Drop for RunPermit<'_> {
    fn drop(&mut self) {
        self.replaced.close();
        let runs = &mut locked(&self.limit.state).runs;
        // The entry may belong to a run that has replaced this one, whose channel is still open.
        if runs
            .get(&self.call)
            .is_some_and(|run| run.cancel.is_closed())
        {
            runs.remove(&self.call);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(nonce: u64) -> CallId {
        CallId { position: 0, nonce }
    }

    #[test]
    fn dead_applications_leave_capacity_for_others() {
        let (node_capacity, limits) = (
            Semaphore::new(RUNS_MAX),
            [256; 4].map(ConcurrencyLimit::new),
        );
        let permits = [(0, true), (1, false), (2, false), (3, true)].map(|(at, is_new)| {
            let all =
                (0..10_000).flat_map(|nonce| limits[at].admit(call(nonce), is_new, &node_capacity));
            all.collect::<Vec<_>>()
        });
        assert_eq!(permits.map(|all| all.len()), [512, 1_280, 640, 320]);
        assert_eq!(
            (node_capacity.available_permits(), limits[1].load()),
            (
                RUNS_MAX,
                Load {
                    in_flight: 0,
                    waiting: 0
                }
            )
        );
    }

    #[test]
    fn new_run_supersedes_the_previous_one() {
        let (node_capacity, limit) = (Semaphore::new(RUNS_MAX), ConcurrencyLimit::new(1));
        let [mut old, mut new] =
            [1, 1].map(|number| limit.admit(call(number), false, &node_capacity).unwrap());
        assert_eq!(
            old.replaced.try_recv(),
            Err(oneshot::error::TryRecvError::Closed)
        );
        drop(old);
        assert_eq!(
            new.replaced.try_recv(),
            Err(oneshot::error::TryRecvError::Empty)
        );
    }
}
