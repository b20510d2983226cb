//! Bounds the operations that are open at one dependency, such as a server or a directory, so that
//! a slow one cannot take the node's threads, tasks and memory from the users of others.
//!
//! A [`Bulkhead`] lets some operations run and some more wait, and refuses the rest at once. A
//! dependency *hangs* if it has completed none of its open operations for a while. Further ones
//! would only wait for their timeouts, so they are refused earlier, apart from a few probes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::locked;

/// A dependency that hangs gets only probes once this many operations are open, or as many as may
/// run.
const HUNG_OPEN_MAX: usize = 256;
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The size of a [`Bulkhead`].
#[derive(Clone, Copy, Debug)]
pub struct BulkheadLimits {
    pub running: usize,
    pub waiting: usize,
    /// The time without a completed operation after which the dependency hangs.
    pub hangs_after: Duration,
}

impl BulkheadLimits {
    /// The limits of one host for one kind of webhook. A request occupies one of the node's 4,096
    /// task runs, whether it runs or waits, so none waits.
    pub const WEBHOOK_HOST: Self = Self {
        running: 1_024,
        waiting: 0,
        hangs_after: Duration::from_secs(5),
    };
}

/// Why an operation has not been started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BulkheadRefusal {
    #[error("it already has {0} open requests, which is the limit")]
    Full(usize),
    #[error("it hangs, and has completed none of its open requests")]
    Hanging,
}

/// One dependency's share of the node. Clones share it.
#[derive(Clone, Debug)]
pub struct Bulkhead(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limits: BulkheadLimits,
    running: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The operations that run or wait.
    open: usize,
    /// When an operation last completed, or one began while none was open.
    progress_at: Instant,
    admitted_at: Instant,
}

/// Counts one operation as open.
#[derive(Debug)]
struct Admission(Arc<Shared>);

impl Drop for Admission {
    fn drop(&mut self) {
        locked(&self.0.state).open -= 1;
    }
}

/// The right to run one operation. Dropping it means that the operation was abandoned.
#[derive(Debug)]
pub(super) struct Permit {
    admission: Admission,
    _running: OwnedSemaphorePermit,
}

impl Permit {
    /// Ends an operation that has got a result, which may be an error.
    pub(super) fn complete(self) {
        locked(&self.admission.0.state).progress_at = Instant::now();
    }
}

impl Bulkhead {
    pub fn new(limits: BulkheadLimits) -> Self {
        let now = Instant::now();
        Self(Arc::new(Shared {
            limits,
            running: Arc::new(Semaphore::new(limits.running)),
            state: Mutex::new(State {
                open: 0,
                progress_at: now,
                admitted_at: now,
            }),
        }))
    }

    /// Runs an operation when it is its turn. Apply a timeout around this function and not inside
    /// `operation`, so that it covers the wait and does not count as a completion.
    pub async fn run<T>(&self, operation: impl Future<Output = T>) -> Result<T, BulkheadRefusal> {
        let permit = self.enter().await?;
        let result = operation.await;
        permit.complete();
        Ok(result)
    }

    /// Waits for the turn of an operation, unless it is refused.
    pub(super) async fn enter(&self) -> Result<Permit, BulkheadRefusal> {
        let admission = self.admit()?;
        Ok(Permit {
            _running: self.wait_for_turn().await,
            admission,
        })
    }

    /// Waits for the turn of an operation that must not be refused.
    pub(super) async fn wait_for_turn(&self) -> OwnedSemaphorePermit {
        let permit = self.0.running.clone().acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    fn admit(&self) -> Result<Admission, BulkheadRefusal> {
        let limits = self.0.limits;
        let mut state = locked(&self.0.state);
        let now = Instant::now();
        if state.open == 0 {
            state.progress_at = now;
        }

        if state.open >= limits.running + limits.waiting {
            return Err(BulkheadRefusal::Full(state.open));
        }
        let hangs = now - state.progress_at >= limits.hangs_after;
        let is_probe = now - state.admitted_at >= PROBE_INTERVAL;
        if hangs && !is_probe && state.open >= limits.running.min(HUNG_OPEN_MAX) {
            return Err(BulkheadRefusal::Hanging);
        }

        state.open += 1;
        state.admitted_at = now;
        Ok(Admission(self.0.clone()))
    }

    /// Returns for how long the dependency has completed nothing, if it hangs.
    #[cfg(feature = "server")]
    fn hanging_for(&self) -> Option<Duration> {
        let state = locked(&self.0.state);
        let silence = state.progress_at.elapsed();
        (state.open > 0 && silence >= self.0.limits.hangs_after).then_some(silence)
    }
}

/// Equal bulkheads for dependencies that are not known in advance, by name. Each exists only while
/// it is in use.
#[derive(Debug)]
pub struct Bulkheads {
    limits: BulkheadLimits,
    by_name: Mutex<HashMap<String, Weak<Shared>>>,
}

impl Bulkheads {
    pub fn new(limits: BulkheadLimits) -> Self {
        Self {
            limits,
            by_name: Mutex::default(),
        }
    }

    pub fn of(&self, name: &str) -> Bulkhead {
        let mut by_name = locked(&self.by_name);
        if let Some(shared) = by_name.get(name).and_then(Weak::upgrade) {
            return Bulkhead(shared);
        }

        by_name.retain(|_, shared| shared.strong_count() > 0);
        let bulkhead = Bulkhead::new(self.limits);
        by_name.insert(name.to_owned(), Arc::downgrade(&bulkhead.0));
        bulkhead
    }

    /// Returns the dependencies that hang.
    #[cfg(feature = "server")]
    pub(super) fn hanging(&self) -> Vec<Stall> {
        let stall = |(name, shared): (&String, &Weak<Shared>)| {
            Some(Stall {
                name: name.clone(),
                seconds: Bulkhead(shared.upgrade()?).hanging_for()?.as_secs(),
            })
        };
        locked(&self.by_name).iter().filter_map(stall).collect()
    }
}

/// A dependency that does not respond, as a member reports it for the status.
#[cfg(feature = "server")]
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Stall {
    pub name: String,
    /// For how long it has not responded.
    pub seconds: u64,
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    const LIMITS: BulkheadLimits = BulkheadLimits {
        running: 2,
        waiting: 2,
        hangs_after: Duration::from_secs(5),
    };

    #[tokio::test(start_paused = true)]
    async fn operations_run_then_wait_then_are_refused_and_others_are_unaffected() {
        let bulkheads = Bulkheads::new(LIMITS);
        let slow = bulkheads.of("slow");
        let running = [slow.enter().await.unwrap(), slow.enter().await.unwrap()];
        assert!(timeout(PROBE_INTERVAL, slow.enter()).await.is_err());

        let waiting = [slow.admit().unwrap(), slow.admit().unwrap()];
        let refused = bulkheads.of("slow").run(async {}).await;
        assert_eq!(refused, Err(BulkheadRefusal::Full(4)));
        assert_eq!(bulkheads.of("other").run(async { 7 }).await, Ok(7));

        drop((running, waiting));
        assert_eq!(slow.run(async { 7 }).await, Ok(7));
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_dependency_gets_only_probes_until_it_completes_an_operation() {
        let bulkhead = Bulkhead::new(LIMITS);
        let first = bulkhead.enter().await.unwrap();
        let _second = bulkhead.enter().await.unwrap();
        advance(LIMITS.hangs_after).await;

        let _probe = bulkhead.admit().unwrap();
        assert_eq!(bulkhead.admit().unwrap_err(), BulkheadRefusal::Hanging);

        first.complete();
        bulkhead.admit().unwrap();
    }
}
