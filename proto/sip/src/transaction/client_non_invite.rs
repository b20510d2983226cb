//! The non-INVITE client transaction (RFC 3261 17.1.2).
//!
//! The TU receives one final response. Over UDP,
//! retransmissions of that response are absorbed for T4.
//!
//! ```text
//!                      | request from TU: send
//!                      V
//!                +-----------+
//!   Timer E      |  Trying   |------------------+
//!   send         +-----------+                  |
//!     200-699       |     | 1xx: to TU          |
//!     to TU         |     V                     | Timer F or transport error
//!                   |  +------------+           | inform TU
//!   Timer E: send   |  | Proceeding |-----------+
//!   1xx: to TU      |  +------------+           |
//!                   |     | 200-699: to TU      |
//!                   V     V                     |
//!                +-----------+                  |
//!   any          | Completed |                  |
//!   response: -  +-----------+                  |
//!                      | Timer K: -             |
//!                      V                        |
//!                +------------+                 |
//!                | Terminated |<----------------+
//!                +------------+
//! ```

use bytes::Bytes;
use callring_base::limits::{T1_X64, T4};
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};

use super::timer::{Remaining, Retransmit, Timer, TimerName, after};
use super::{Action, Failure};

/// A non-INVITE client transaction. `T` is [`Instant`] while it runs and [`Remaining`] in a
/// [`ClientNonInviteSnapshot`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientNonInvite<T = Instant> {
    /// Whether the transport is reliable, which disables Timer E and makes Timer K zero.
    reliable: bool,
    state: State<T>,
}

/// The form in which the transaction is stored in a call's replicated state.
pub type ClientNonInviteSnapshot = ClientNonInvite<Remaining>;

/// The states of RFC 3261 figure 6.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State<T = Instant> {
    /// No response yet.
    Trying(Pending<T>),
    /// A provisional response has been received.
    Proceeding(Pending<T>),
    /// A final response has been received, and its retransmissions are absorbed.
    Completed {
        /// Timer K, which ends the transaction.
        k: T,
    },
    /// The transaction has ended.
    Terminated,
}

/// A request that waits for its final response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending<T = Instant> {
    /// The request as sent.
    pub request: Bytes,
    /// Timer E, which retransmits the request; `None` on reliable transports.
    pub e: Option<Retransmit<T>>,
    /// Timer F, the transaction timeout.
    pub f: T,
}

impl ClientNonInvite {
    /// Sends `request` and waits for its response.
    #[must_use]
    pub fn new(reliable: bool, request: Bytes, now: Instant, actions: &mut Vec<Action>) -> Self {
        actions.push(Action::Send(request.clone()));

        // RFC 3261 17.1.2.2: Timer E over unreliable transports only, Timer F always.
        let e = (!reliable).then(|| Retransmit::start(now));
        let state = State::Trying(Pending {
            request,
            e,
            f: after(now, T1_X64),
        });
        Self { reliable, state }
    }

    /// Handles a matching response. [`Action::Deliver`] means that it must be passed to the TU.
    pub fn on_response(&mut self, status: u16, now: Instant, actions: &mut Vec<Action>) {
        match (&self.state, status) {
            // RFC 3261 17.1.2.2: pass provisional responses to the TU; Timer E keeps running.
            (State::Trying(pending) | State::Proceeding(pending), 100..=199) => {
                actions.push(Action::Deliver);
                self.state = State::Proceeding(pending.clone());
            }
            // RFC 3261 17.1.2.2: Timer K is T4, or zero over reliable transports.
            (State::Trying(_) | State::Proceeding(_), 200..=699) => {
                actions.push(Action::Deliver);
                if self.reliable {
                    self.terminate(actions);
                } else {
                    self.state = State::Completed { k: after(now, T4) };
                }
            }
            // RFC 3261 17.1.2.2: Completed absorbs responses. Invalid status codes are ignored.
            _ => {}
        }
    }

    /// Fires the timers that are due at `now`.
    pub fn on_timeout(&mut self, now: Instant, actions: &mut Vec<Action>) {
        match &mut self.state {
            // RFC 3261 17.1.2.2: Timer F, in both states.
            State::Trying(pending) | State::Proceeding(pending) if pending.f <= now => {
                actions.push(Action::Failed(Failure::Timeout));
                self.terminate(actions);
            }
            // RFC 3261 17.1.2.2: Timer E doubles up to T2.
            State::Trying(Pending {
                request,
                e: Some(e),
                ..
            }) if e.at <= now => {
                actions.push(Action::Send(request.clone()));
                e.double_to_t2(now);
            }
            // RFC 3261 17.1.2.2: Timer E is T2 after a provisional.
            State::Proceeding(Pending {
                request,
                e: Some(e),
                ..
            }) if e.at <= now => {
                actions.push(Action::Send(request.clone()));
                e.at_t2(now);
            }
            State::Completed { k } if *k <= now => self.terminate(actions),
            State::Trying(_)
            | State::Proceeding(_)
            | State::Completed { .. }
            | State::Terminated => {}
        }
    }

    /// Handles a failure to send the request.
    pub fn on_transport_error(&mut self, actions: &mut Vec<Action>) {
        match self.state {
            // RFC 3261 17.1.4: inform the TU and terminate.
            State::Trying(_) | State::Proceeding(_) => {
                actions.push(Action::Failed(Failure::Transport));
                self.terminate(actions);
            }
            State::Completed { .. } | State::Terminated => {}
        }
    }

    /// The timer that is due first.
    #[must_use]
    pub fn next_timer(&self) -> Option<Timer> {
        match &self.state {
            State::Trying(pending) | State::Proceeding(pending) => {
                let f = Timer::new(TimerName::F, pending.f);
                let e = pending.e.map(|e| Timer::new(TimerName::E, e.at));
                Some(e.map_or(f, |e| f.earlier(e)))
            }
            State::Completed { k } => Some(Timer::new(TimerName::K, *k)),
            State::Terminated => None,
        }
    }

    /// When to call [`ClientNonInvite::on_timeout`] next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.next_timer().map(|timer| timer.at)
    }

    /// Takes a snapshot with deadlines relative to `now`.
    #[must_use]
    pub fn snapshot(&self, now: Instant) -> ClientNonInviteSnapshot {
        self.map(|deadline| Remaining::until(*deadline, now))
    }

    /// Restores a snapshot with deadlines relative to `now`.
    #[must_use]
    pub fn restore(snapshot: &ClientNonInviteSnapshot, now: Instant) -> Self {
        snapshot.map(|remaining| remaining.from(now))
    }

    fn terminate(&mut self, actions: &mut Vec<Action>) {
        self.state = State::Terminated;
        actions.push(Action::Terminated);
    }
}

impl<T> ClientNonInvite<T> {
    /// The current state.
    #[must_use]
    pub const fn state(&self) -> &State<T> {
        &self.state
    }

    /// Whether the transaction has terminated.
    #[must_use]
    pub const fn is_terminated(&self) -> bool {
        matches!(self.state, State::Terminated)
    }

    fn map<U>(&self, time: impl Fn(&T) -> U) -> ClientNonInvite<U> {
        let map_pending = |pending: &Pending<T>| Pending {
            request: pending.request.clone(),
            e: pending.e.as_ref().map(|e| e.map(&time)),
            f: time(&pending.f),
        };
        let state = match &self.state {
            State::Trying(pending) => State::Trying(map_pending(pending)),
            State::Proceeding(pending) => State::Proceeding(map_pending(pending)),
            State::Completed { k } => State::Completed { k: time(k) },
            State::Terminated => State::Terminated,
        };

        ClientNonInvite {
            reliable: self.reliable,
            state,
        }
    }
}

#[cfg(test)]
mod tests {
    use callring_base::time::Duration;

    use super::super::check::*;
    use super::*;

    const HARNESS: Harness<ClientNonInvite, ClientNonInviteSnapshot> = Harness {
        states: &["trying", "proceeding", "completed", "terminated"],
        machine,
        next_deadline: ClientNonInvite::next_deadline,
        on_timeout: ClientNonInvite::on_timeout,
        snapshot: ClientNonInvite::snapshot,
        restore: ClientNonInvite::restore,
    };

    fn machine(reliable: bool, state: &str) -> ClientNonInvite {
        let pending = Pending {
            request: bytes("BYE"),
            e: (!reliable).then(|| Retransmit::start(NOW)),
            f: NOW + T1_X64,
        };
        let state = match state {
            "trying" => State::Trying(pending),
            "proceeding" => State::Proceeding(pending),
            "completed" => State::Completed { k: NOW + T4 },
            "terminated" => State::Terminated,
            other => panic!("{other}"),
        };
        ClientNonInvite { reliable, state }
    }

    #[test]
    fn transitions_match_the_documented_table() {
        let events = &["1xx", "final", "no status", "timeout", "error"];
        let apply = |machine: &mut ClientNonInvite, event: &str, actions: &mut _| match event {
            "1xx" => machine.on_response(199, NOW, actions),
            "final" => machine.on_response(200, NOW, actions),
            "no status" => {
                for status in [0, 99, 700, u16::MAX] {
                    machine.on_response(status, NOW, actions);
                }
            }
            "error" => machine.on_transport_error(actions),
            other => panic!("{other}"),
        };
        HARNESS.check_table("client of other requests", events, apply);
    }

    #[test]
    fn timer_e_doubles_to_t2_until_timer_f_fails_once() {
        let mut actions = Vec::new();
        let mut udp = ClientNonInvite::new(false, bytes("BYE"), NOW, &mut actions);
        assert_eq!(text(&actions), "send BYE");
        assert_eq!(
            HARNESS.run_timers(&mut udp),
            times_out("BYE", DOUBLING_TO_T2)
        );
        assert!(udp.is_terminated());
        let mut stream = ClientNonInvite::new(true, bytes("BYE"), NOW, &mut actions);
        assert_eq!(HARNESS.run_timers(&mut stream), times_out("BYE", &[]));
    }

    #[test]
    fn after_a_provisional_timer_e_is_t2() {
        let mut machine = machine(false, "trying");
        let mut actions = Vec::new();
        machine.on_timeout(NOW + Duration::from_millis(500), &mut actions);
        machine.on_response(100, NOW + Duration::from_millis(600), &mut actions);
        assert_eq!(text(&actions), "send BYE; deliver");
        let at = [1_500, 5_500, 9_500, 13_500, 17_500, 21_500, 25_500, 29_500];
        assert_eq!(HARNESS.run_timers(&mut machine), times_out("BYE", &at));
    }

    #[test]
    fn timer_k_absorbs_retransmissions_for_t4() {
        let mut machine = machine(false, "trying");
        let mut actions = Vec::new();
        machine.on_response(200, NOW, &mut actions);
        machine.on_response(200, NOW + T4 - Duration::from_nanos(1), &mut actions);
        assert_eq!(text(&actions), "deliver");
        assert_eq!(HARNESS.run_timers(&mut machine), terminates(5_000));
    }

    #[test]
    fn each_state_survives_a_takeover() {
        HARNESS.check_takeovers(0, 400);
    }
}
