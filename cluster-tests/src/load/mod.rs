//! A call load generator. It places calls at a steady rate over a few sockets, holds them and sends
//! INFOs in them. Either the generator or the application ends each call.
//!
//! It is built from the demo's user agents, which are independent of the server's core. Each keeps
//! a capture for the observer.

mod stats;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use callring::tools::phone::{AckRule, CallNo, CallState, Phone, TransactionNo};
use callring_proto::sip::Method;
pub use stats::{LoadStats, RequestStats};

use crate::util::{TIMEOUT, eventually, new_phone};

/// The traffic that the generator sends in the background.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// New calls per second.
    pub calls_per_s: u32,
    /// INFO requests per second, each in an established call.
    pub infos_per_s: u32,
    /// The time from INVITE to BYE. `None` leaves it to the application to hang up.
    pub bye_after: Option<Duration>,
}

impl Pace {
    /// Only new calls, which the generator does not end.
    #[must_use]
    pub const fn calls(calls_per_s: u32) -> Self {
        Self {
            calls_per_s,
            infos_per_s: 0,
            bye_after: None,
        }
    }

    /// New calls that the generator ends after `duration`, and INFOs in them.
    #[must_use]
    pub const fn lasting(duration: Duration, calls_per_s: u32, infos_per_s: u32) -> Self {
        Self {
            calls_per_s,
            infos_per_s,
            bye_after: Some(duration),
        }
    }
}

/// A call that the generator has placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacedCall {
    /// The index of the user agent.
    pub phone: usize,
    /// The call's number within that user agent.
    pub call: CallNo,
    /// The node that the INVITE was sent to.
    pub target: SocketAddr,
    /// When the INVITE was sent.
    pub at: Instant,
}

/// An in-dialog request that the generator has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentRequest {
    /// The index of the user agent.
    pub phone: usize,
    /// The transaction's number within that user agent.
    pub exchange: TransactionNo,
}

/// A running call load generator. Dropping it stops its threads.
#[derive(Debug)]
pub struct CallLoad {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    phones: Vec<Phone>,
    state: Mutex<LoadState>,
    stop: AtomicBool,
}

#[derive(Debug)]
struct LoadState {
    pace: Pace,
    targets: Vec<SocketAddr>,
    placed: Vec<PlacedCall>,
    /// The calls that the generator has yet to end, oldest first.
    to_end: VecDeque<PlacedCall>,
    /// The latest INFO that the generator has sent in each call.
    last_infos: HashMap<(usize, CallNo), TransactionNo>,
    /// The round-robin position in `targets`. It also selects the call of each INFO.
    cursor: usize,
}

impl LoadState {
    /// Returns the next target, round-robin.
    fn next_target(&mut self) -> Option<SocketAddr> {
        self.cursor = self.cursor.wrapping_add(1);
        let count = self.targets.len();
        self.targets.get(self.cursor.checked_rem(count)?).copied()
    }
}

impl CallLoad {
    /// Creates `phones` user agents on loopback. They stay idle until `set` is called.
    #[must_use]
    pub fn new(phones: usize) -> Self {
        let shared = Arc::new(Shared {
            phones: (0..phones.max(1)).map(|_| new_phone()).collect(),
            state: Mutex::new(LoadState {
                pace: Pace::calls(0),
                targets: Vec::new(),
                placed: Vec::new(),
                to_end: VecDeque::new(),
                last_infos: HashMap::new(),
                cursor: 0,
            }),
            stop: AtomicBool::new(false),
        });

        let inner = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("load".into());
        let thread = thread.spawn(move || inner.run()).expect("a thread");
        Self {
            shared,
            thread: Some(thread),
        }
    }

    /// Sets the pace and the nodes that receive requests round-robin.
    pub fn set(&self, pace: Pace, targets: &[SocketAddr]) {
        let mut state = self.shared.state();
        state.pace = pace;
        state.targets = targets.to_vec();
    }

    /// Changes the target nodes and keeps the pace.
    pub fn set_targets(&self, targets: &[SocketAddr]) {
        self.shared.state().targets = targets.to_vec();
    }

    /// Removes a dead node from the targets and retransmits its pending requests to the others.
    /// Returns the number of rerouted requests.
    pub fn remove_target(&self, dead: SocketAddr) -> usize {
        let mut state = self.shared.state();
        state.targets.retain(|target| *target != dead);

        let mut moved = 0;
        for phone in &self.shared.phones {
            if let Some(next) = state.next_target() {
                moved += phone.reroute(dead, next);
            }
        }
        moved
    }

    /// Stops new calls and INFOs. Scheduled BYEs are still sent.
    pub fn pause(&self) {
        let mut state = self.shared.state();
        state.pace.calls_per_s = 0;
        state.pace.infos_per_s = 0;
    }

    /// Returns the user agents.
    #[must_use]
    pub fn phones(&self) -> &[Phone] {
        &self.shared.phones
    }

    /// Returns all calls placed so far.
    #[must_use]
    pub fn placed(&self) -> Vec<PlacedCall> {
        self.shared.state().placed.clone()
    }

    /// Returns the established calls.
    #[must_use]
    pub fn held(&self) -> Vec<PlacedCall> {
        let mut placed = self.placed();
        let states: Vec<Vec<CallState>> = self.shared.phones.iter().map(states).collect();
        placed.retain(|placed| states[placed.phone][placed.call.0] == CallState::Answered);
        placed
    }

    /// Returns the number of established calls.
    #[must_use]
    pub fn held_count(&self) -> usize {
        let all = self.shared.phones.iter().flat_map(states);
        all.filter(|state| is_established(*state)).count()
    }

    /// Waits until at least `count` calls are established. Returns false on timeout.
    pub fn wait_held(&self, count: usize, timeout: Duration) -> bool {
        eventually(timeout, || self.held_count() >= count)
    }

    /// Waits until no call is established. Returns false on timeout.
    pub fn wait_ended(&self) -> bool {
        eventually(TIMEOUT, || self.held_count() == 0)
    }

    /// Sends an in-dialog request to `to`.
    pub fn request(&self, call: &PlacedCall, method: Method, to: SocketAddr) -> SentRequest {
        let exchange = self.shared.phones[call.phone].request(call.call, method, to);
        SentRequest {
            phone: call.phone,
            exchange,
        }
    }

    /// Sends a request in each of `calls`, `per_s` per second, round-robin over `targets`. Then
    /// waits until each has a final response or has timed out.
    pub fn request_all(
        &self,
        calls: &[PlacedCall],
        method: &Method,
        targets: &[SocketAddr],
        per_s: u32,
    ) -> Vec<SentRequest> {
        let started = Instant::now();
        let mut requests = Vec::new();
        for (call, n) in calls.iter().zip(0u32..) {
            let due = started + Duration::from_secs(1) * n / per_s;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let to = targets[n as usize % targets.len()];
            requests.push(self.request(call, method.clone(), to));
        }

        let until = Instant::now() + TIMEOUT;
        for request in &requests {
            let remaining = until.saturating_duration_since(Instant::now());
            let _ = self.shared.phones[request.phone].wait(remaining, |agent| {
                agent
                    .exchange(request.exchange)
                    .outcome
                    .as_ref()
                    .map(|_| ())
            });
        }
        requests
    }
}

fn states(phone: &Phone) -> Vec<CallState> {
    phone.look(|agent| agent.calls().iter().map(|call| call.state).collect())
}

impl Drop for CallLoad {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, its message has already been printed.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, LoadState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        let mut pacer = Pacer::new();
        while !self.stop.load(Ordering::Relaxed) {
            let mut state = self.state();
            let Pace {
                calls_per_s,
                infos_per_s,
                bye_after,
            } = state.pace;

            let now = Instant::now();
            let (calls, infos) = pacer.due(now, calls_per_s, infos_per_s);
            for _ in 0..calls {
                self.place_call(&mut state, now);
            }
            for _ in 0..infos {
                self.send_info(&mut state);
            }
            if let Some(after) = bye_after {
                self.end_old(&mut state, now, after);
            }

            drop(state);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn place_call(&self, state: &mut LoadState, now: Instant) {
        let Some(target) = state.next_target() else {
            return;
        };

        let phone = state.placed.len() % self.phones.len();
        let (call, _) = self.phones[phone].invite(target, AckRule::Source);
        let placed = PlacedCall {
            phone,
            call,
            target,
            at: now,
        };
        state.placed.push(placed);
        state.to_end.push_back(placed);
    }

    /// Sends an INFO in a pseudo-randomly chosen call, if that call is established and has no INFO
    /// under way. One that overtook another through a faster node would make that fail with 500
    /// (RFC 3261 12.2.2).
    fn send_info(&self, state: &mut LoadState) {
        let Some(target) = state.next_target() else {
            return;
        };

        let count = state.to_end.len();
        let Some(pick) = state.cursor.wrapping_mul(7_919).checked_rem(count) else {
            return;
        };
        let PlacedCall { phone, call, .. } = state.to_end[pick];
        let last = state.last_infos.get(&(phone, call));
        let is_ready = self.phones[phone].look(|agent| {
            is_established(agent.call(call).state)
                && last.is_none_or(|last| agent.exchange(*last).outcome.is_some())
        });
        if is_ready {
            let info = self.phones[phone].request(call, Method::Info, target);
            state.last_infos.insert((phone, call), info);
        }
    }

    fn end_old(&self, state: &mut LoadState, now: Instant, after: Duration) {
        while let Some(call) = state.to_end.front().copied()
            && now.saturating_duration_since(call.at) >= after
        {
            state.to_end.pop_front();
            let Some(target) = state.next_target() else {
                return;
            };

            match self.phones[call.phone].look(|agent| agent.call(call.call).state) {
                CallState::Answered => {
                    let _ = self.phones[call.phone].request(call.call, Method::Bye, target);
                }
                CallState::Calling | CallState::Ringing if !after.is_zero() => {
                    state.to_end.push_back(PlacedCall { at: now, ..call });
                }
                _ => {}
            }
        }
    }
}

fn is_established(state: CallState) -> bool {
    state == CallState::Answered
}

/// Converts rates into the number of events due. It catches up on missed events, but on no more
/// than one second's worth after a stall.
#[derive(Debug)]
struct Pacer {
    last: Instant,
    /// The fractional events carried over: `elapsed * rate` minus those already returned.
    calls: f64,
    infos: f64,
}

impl Pacer {
    fn new() -> Self {
        Self {
            last: Instant::now(),
            calls: 0.0,
            infos: 0.0,
        }
    }

    fn due(&mut self, now: Instant, calls_per_s: u32, infos_per_s: u32) -> (u32, u32) {
        let elapsed = now
            .saturating_duration_since(self.last)
            .as_secs_f64()
            .min(1.0);
        self.last = now;

        let take = |carried: &mut f64, rate: u32| {
            *carried += elapsed * f64::from(rate);
            let whole = carried.trunc();
            *carried -= whole;
            // At most a second's worth.
            (0..=rate).rfind(|n| f64::from(*n) <= whole).unwrap_or(0)
        };
        (
            take(&mut self.calls, calls_per_s),
            take(&mut self.infos, infos_per_s),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pacer_keeps_its_rate() {
        let mut pacer = Pacer::new();
        let started = pacer.last;
        let mut total = 0;
        for ms in (3..=10_000).step_by(7) {
            let (calls, infos) = pacer.due(started + Duration::from_millis(ms), 200, 0);
            assert_eq!(infos, 0);
            total += calls;
        }
        assert!((1_998..=2_000).contains(&total), "{total}");
    }
}
