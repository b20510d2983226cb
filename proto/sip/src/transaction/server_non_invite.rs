//! The non-INVITE server transaction (RFC 3261 17.2.2, as updated by RFC 4320).
//!
//! It never generates a response itself, not even a 100 (RFC 4320 4.1). The *TU* (transaction
//! user), which is the layer above, may hold a final response until the call's state is replicated.
//! The transaction receives the response only when it is released for sending.
//!
//! ```text
//!                      | request: to the TU
//!                      V
//!                +-----------+
//!   request: -   |  Trying   |----------------------+
//!                +-----------+                      |
//!   200-699 from TU |     | 1xx from TU: send       | 64*T1 without a final
//!   send            |     V                         | inform TU (RFC 4320)
//!                   |  +------------+               |
//!   request: send   |  | Proceeding |---------------+
//!   1xx: send       |  +------------+  or transport error: inform TU
//!                   |     | 200-699 from TU: send   |
//!                   V     V                         |
//!                +-----------+                      |
//!   request:     | Completed |                      |
//!   send         +-----------+                      |
//!                      | Timer J: -                 |
//!                      V                            |
//!                +------------+                     |
//!                | Terminated |<--------------------+
//!                +------------+
//! ```

use bytes::Bytes;
use callring_base::limits::T1_X64;
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};

use super::timer::{Remaining, Timer, TimerName, after};
use super::{Action, Failure};

/// A non-INVITE server transaction. `T` is [`Instant`] while it runs and [`Remaining`] in a
/// [`ServerNonInviteSnapshot`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerNonInvite<T = Instant> {
    /// Whether the transport is reliable, which makes Timer J zero.
    reliable: bool,
    /// Whether a failure has already been reported to the TU.
    failure_reported: bool,
    state: State<T>,
}

/// The form in which the transaction is stored in a call's replicated state.
pub type ServerNonInviteSnapshot = ServerNonInvite<Remaining>;

/// The states of RFC 3261 figure 8.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State<T = Instant> {
    /// The TU has not responded yet.
    Trying {
        /// The deadline for the final response.
        late: T,
    },
    /// The TU has sent a provisional response.
    Proceeding {
        /// The latest provisional response.
        last: Bytes,
        /// The deadline for the final response.
        late: T,
    },
    /// The final response has been sent, and is replayed for retransmitted requests.
    Completed {
        /// The final response.
        response: Bytes,
        /// Timer J, which ends the transaction.
        j: T,
    },
    /// The transaction has ended.
    Terminated,
}

impl ServerNonInvite {
    /// A transaction for a request just received.
    #[must_use]
    pub fn new(reliable: bool, now: Instant) -> Self {
        Self {
            reliable,
            failure_reported: false,
            state: State::Trying {
                late: after(now, T1_X64),
            },
        }
    }

    /// Handles a retransmission of the request.
    pub fn on_request(&mut self, actions: &mut Vec<Action>) {
        match &self.state {
            // RFC 3261 17.2.2: the most recent response is sent again.
            State::Proceeding { last: response, .. } | State::Completed { response, .. } => {
                actions.push(Action::Send(response.clone()));
            }
            // RFC 3261 17.2.2: discarded in Trying.
            State::Trying { .. } | State::Terminated => {}
        }
    }

    /// Replaces the stored response with the result of `with`, unless that is `None`.
    pub fn rewrite(&mut self, with: impl FnOnce(&Bytes) -> Option<Bytes>) {
        if let State::Proceeding { last: response, .. } | State::Completed { response, .. } =
            &mut self.state
            && let Some(rewritten) = with(response)
        {
            *response = rewritten;
        }
    }

    /// Sends a provisional response from the TU. RFC 4320 4.1 allows only a delayed 100.
    pub fn provisional(&mut self, response: Bytes, actions: &mut Vec<Action>) {
        match self.state {
            State::Trying { late } | State::Proceeding { late, .. } => {
                actions.push(Action::Send(response.clone()));
                self.state = State::Proceeding {
                    last: response,
                    late,
                };
            }
            State::Completed { .. } | State::Terminated => {}
        }
    }

    /// Sends a released final response.
    pub fn answer(&mut self, response: Bytes, now: Instant, actions: &mut Vec<Action>) {
        match self.state {
            State::Trying { .. } | State::Proceeding { .. } => {
                actions.push(Action::Send(response.clone()));

                // RFC 3261 17.2.2: Timer J is 64*T1, or zero over reliable transports.
                if self.reliable {
                    self.terminate(actions);
                } else {
                    self.state = State::Completed {
                        response,
                        j: after(now, T1_X64),
                    };
                }
            }
            // RFC 3261 17.2.2: other finals are discarded. RFC 4320 4.2: so are late ones.
            State::Completed { .. } | State::Terminated => {}
        }
    }

    /// Fires the timers that are due at `now`.
    pub fn on_timeout(&mut self, now: Instant, actions: &mut Vec<Action>) {
        match self.state {
            // RFC 4320 4.2: the client has already timed out, so send nothing, not even a 408.
            State::Trying { late } | State::Proceeding { late, .. } if late <= now => {
                self.report_failure(Failure::Timeout, actions);
                self.terminate(actions);
            }
            State::Completed { j, .. } if j <= now => self.terminate(actions),
            State::Trying { .. }
            | State::Proceeding { .. }
            | State::Completed { .. }
            | State::Terminated => {}
        }
    }

    /// Handles a failure to send a response.
    pub fn on_transport_error(&mut self, actions: &mut Vec<Action>) {
        match self.state {
            // RFC 3261 17.2.4: inform the TU and terminate.
            State::Proceeding { .. } => {
                self.report_failure(Failure::Transport, actions);
                self.terminate(actions);
            }
            // Unlike RFC 3261 17.2.4, and like RFC 6026 for INVITE, keep the response until Timer
            // J. Otherwise a retransmitted request would be executed twice.
            State::Completed { .. } => self.report_failure(Failure::Transport, actions),
            // Nothing is being sent in these states.
            State::Trying { .. } | State::Terminated => {}
        }
    }

    /// The timer that is due first.
    #[must_use]
    pub fn next_timer(&self) -> Option<Timer> {
        match self.state {
            State::Trying { late } | State::Proceeding { late, .. } => {
                Some(Timer::new(TimerName::Late, late))
            }
            State::Completed { j, .. } => Some(Timer::new(TimerName::J, j)),
            State::Terminated => None,
        }
    }

    /// When to call [`ServerNonInvite::on_timeout`] next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.next_timer().map(|timer| timer.at)
    }

    /// Takes a snapshot with deadlines relative to `now`.
    #[must_use]
    pub fn snapshot(&self, now: Instant) -> ServerNonInviteSnapshot {
        self.map(|deadline| Remaining::until(*deadline, now))
    }

    /// Restores a snapshot with deadlines relative to `now`.
    #[must_use]
    pub fn restore(snapshot: &ServerNonInviteSnapshot, now: Instant) -> Self {
        snapshot.map(|remaining| remaining.from(now))
    }

    fn report_failure(&mut self, failure: Failure, actions: &mut Vec<Action>) {
        if !self.failure_reported {
            self.failure_reported = true;
            actions.push(Action::Failed(failure));
        }
    }

    fn terminate(&mut self, actions: &mut Vec<Action>) {
        self.state = State::Terminated;
        actions.push(Action::Terminated);
    }
}

impl<T> ServerNonInvite<T> {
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

    /// Whether a final response has been released, or it is too late for one.
    #[must_use]
    pub const fn is_answered(&self) -> bool {
        matches!(self.state, State::Completed { .. } | State::Terminated)
    }

    fn map<U>(&self, time: impl Fn(&T) -> U) -> ServerNonInvite<U> {
        let state = match &self.state {
            State::Trying { late } => State::Trying { late: time(late) },
            State::Proceeding { last, late } => State::Proceeding {
                last: last.clone(),
                late: time(late),
            },
            State::Completed { response, j } => State::Completed {
                response: response.clone(),
                j: time(j),
            },
            State::Terminated => State::Terminated,
        };

        ServerNonInvite {
            reliable: self.reliable,
            failure_reported: self.failure_reported,
            state,
        }
    }
}

#[cfg(test)]
mod tests {
    use callring_base::time::Duration;

    use super::super::check::*;
    use super::*;

    const HARNESS: Harness<ServerNonInvite, ServerNonInviteSnapshot> = Harness {
        states: &["trying", "proceeding", "completed", "terminated"],
        machine,
        next_deadline: ServerNonInvite::next_deadline,
        on_timeout: ServerNonInvite::on_timeout,
        snapshot: ServerNonInvite::snapshot,
        restore: ServerNonInvite::restore,
    };

    fn machine(reliable: bool, state: &str) -> ServerNonInvite {
        let end = NOW + T1_X64;
        let state = match state {
            "trying" => State::Trying { late: end },
            "proceeding" => State::Proceeding {
                last: bytes("100"),
                late: end,
            },
            "completed" => State::Completed {
                response: bytes("200"),
                j: end,
            },
            "terminated" => State::Terminated,
            other => panic!("{other}"),
        };
        ServerNonInvite {
            reliable,
            failure_reported: false,
            state,
        }
    }

    #[test]
    fn transitions_match_the_documented_table() {
        let events = &["request", "1xx", "final", "timeout", "error"];
        let apply = |machine: &mut ServerNonInvite, event: &str, actions: &mut _| match event {
            "request" => machine.on_request(actions),
            "1xx" => machine.provisional(bytes("182"), actions),
            "final" => machine.answer(bytes("481"), NOW, actions),
            "error" => machine.on_transport_error(actions),
            other => panic!("{other}"),
        };
        HARNESS.check_table("server of other requests", events, apply);
    }

    #[test]
    fn times_out_without_sending_and_drops_a_late_response() {
        let mut unanswered = ServerNonInvite::new(false, NOW);
        assert_eq!(HARNESS.run_timers(&mut unanswered), times_out("", &[]));
        let mut actions = Vec::new();
        unanswered.answer(bytes("200"), NOW + T1_X64, &mut actions);
        assert_eq!(actions, []);
        let mut completed = machine(false, "completed");
        assert_eq!(HARNESS.run_timers(&mut completed), terminates(32_000));
    }

    #[test]
    fn timer_j_counts_from_release() {
        let mut machine = ServerNonInvite::new(false, NOW);
        let released = NOW + Duration::from_secs(20);
        let mut actions = Vec::new();
        machine.answer(bytes("200"), released, &mut actions);
        let j = Timer::new(TimerName::J, released + T1_X64);
        assert_eq!(machine.next_timer(), Some(j));
        machine.on_transport_error(&mut actions);
        machine.on_transport_error(&mut actions);
        machine.on_request(&mut actions);
        assert_eq!(text(&actions), "send 200; failed transport; send 200");
    }

    #[test]
    fn each_state_survives_a_takeover() {
        HARNESS.check_takeovers(0, 10_000);
    }
}
