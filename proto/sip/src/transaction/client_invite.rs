//! The INVITE client transaction (RFC 3261 17.1.1, as updated by RFC 6026 7.2).
//!
//! Timer A retransmits an INVITE or re-INVITE until a response arrives.
//!
//! The transaction sends the ACK for a 3xx-6xx, but does not build it. The *TU* (transaction user),
//! which is the layer above, acknowledges a 2xx. Proceeding has no timeout, so the TU must limit
//! the ringing time.
//!
//! ```text
//!                        | INVITE from TU: send
//!                        V
//!                 +-----------+ Timer A: send
//!                 |  Calling  |-------------------+
//!                 +-----------+                   | Timer B or transport error
//!   300-699          |   |   | 2xx                | inform TU
//!   ACK, to TU       |   |   | to TU              |
//!        +-----------+   |   +-------+            |
//!        |         1xx   V to TU     |            |
//!        |     +------------+        |            |
//!        |<----| Proceeding |------->|            |
//!        |     +------------+        |            |
//!        V        1xx: to TU         V            |
//!   +-----------+             +------------+      |
//!   | Completed | 300-699:    |  Accepted  | 2xx: |
//!   |           | ACK         |            | to TU|
//!   +-----------+             +------------+      |
//!        | Timer D: -                | Timer M: - |
//!        V                           V            |
//!   +------------------------------------------+  |
//!   |                Terminated                |<-+
//!   +------------------------------------------+
//! ```

use bytes::Bytes;
use callring_base::limits::T1_X64;
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};

use super::timer::{Remaining, Retransmit, Timer, TimerName, after};
use super::{Action, Failure};

/// An INVITE client transaction. `T` is [`Instant`] while it runs and [`Remaining`] in a
/// [`ClientInviteSnapshot`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientInvite<T = Instant> {
    /// Whether the transport is reliable, which disables Timer A and makes Timer D zero.
    reliable: bool,
    state: State<T>,
}

/// The form in which the transaction is stored in a call's replicated state.
pub type ClientInviteSnapshot = ClientInvite<Remaining>;

/// The states of RFC 3261 figure 5, as updated by RFC 6026.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State<T = Instant> {
    /// No response yet.
    Calling {
        /// The request as sent.
        request: Bytes,
        /// Timer A, which retransmits the request; `None` on reliable transports and after
        /// [`ClientInvite::stop_retransmitting`].
        a: Option<Retransmit<T>>,
        /// Timer B, the transaction timeout.
        b: T,
    },
    /// A provisional response has been received.
    Proceeding,
    /// A 3xx-6xx has been received and acknowledged.
    Completed {
        /// The ACK, sent again for each retransmitted response.
        ack: Bytes,
        /// Timer D, which ends the transaction.
        d: T,
    },
    /// A 2xx has been received. Further 2xx of any dialog are passed to the TU.
    Accepted {
        /// Timer M, which ends the transaction.
        m: T,
    },
    /// The transaction has ended.
    Terminated,
}

impl ClientInvite {
    /// Sends `request` and waits for its responses.
    #[must_use]
    pub fn new(reliable: bool, request: Bytes, now: Instant, actions: &mut Vec<Action>) -> Self {
        actions.push(Action::Send(request.clone()));

        // RFC 3261 17.1.1.2: Timer A over unreliable transports only, Timer B always.
        let a = (!reliable).then(|| Retransmit::start(now));
        let b = after(now, T1_X64);
        Self {
            reliable,
            state: State::Calling { request, a, b },
        }
    }

    /// Handles a matching response. `ack` builds the ACK for a 3xx-6xx (RFC 3261 17.1.1.3).
    /// [`Action::Deliver`] means that the response must be passed to the TU.
    pub fn on_response(
        &mut self,
        status: u16,
        ack: impl FnOnce() -> Bytes,
        now: Instant,
        actions: &mut Vec<Action>,
    ) {
        match (&self.state, status) {
            // RFC 3261 17.1.1.2: a provisional response stops Timers A and B.
            (State::Calling { .. } | State::Proceeding, 100..=199) => {
                actions.push(Action::Deliver);
                self.state = State::Proceeding;
            }
            // RFC 6026 7.2: Timer M, whatever the transport.
            (State::Calling { .. } | State::Proceeding, 200..=299) => {
                actions.push(Action::Deliver);
                self.state = State::Accepted {
                    m: after(now, T1_X64),
                };
            }
            // RFC 3261 17.1.1.2: Timer D is at least 32 s, or zero over reliable transports.
            (State::Calling { .. } | State::Proceeding, 300..=699) => {
                let ack = ack();
                actions.push(Action::Send(ack.clone()));
                actions.push(Action::Deliver);

                if self.reliable {
                    self.terminate(actions);
                } else {
                    let d = after(now, T1_X64);
                    self.state = State::Completed { ack, d };
                }
            }
            // RFC 3261 17.1.1.2: retransmit the ACK without informing the TU.
            (State::Completed { ack, .. }, 300..=699) => actions.push(Action::Send(ack.clone())),
            // RFC 6026 7.2: pass every 2xx to the TU.
            (State::Accepted { .. }, 200..=299) => actions.push(Action::Deliver),
            // Ignore late responses and invalid status codes.
            _ => {}
        }
    }

    /// Stops Timer A, so that a request that is no longer wanted is not retransmitted. Timer B
    /// keeps running, and responses are handled as before.
    pub fn stop_retransmitting(&mut self) {
        if let State::Calling { a, .. } = &mut self.state {
            *a = None;
        }
    }

    /// Fires the timers that are due at `now`.
    pub fn on_timeout(&mut self, now: Instant, actions: &mut Vec<Action>) {
        match &mut self.state {
            // RFC 3261 17.1.1.2: Timer B.
            State::Calling { b, .. } if *b <= now => {
                actions.push(Action::Failed(Failure::Timeout));
                self.terminate(actions);
            }
            // RFC 3261 17.1.1.2: Timer A doubles without the T2 cap.
            State::Calling {
                request,
                a: Some(a),
                ..
            } if a.at <= now => {
                actions.push(Action::Send(request.clone()));
                a.double(now);
            }
            State::Completed { d: end, .. } | State::Accepted { m: end } if *end <= now => {
                self.terminate(actions);
            }
            State::Calling { .. }
            | State::Proceeding
            | State::Completed { .. }
            | State::Accepted { .. }
            | State::Terminated => {}
        }
    }

    /// Handles a failure to send the request or its ACK.
    pub fn on_transport_error(&mut self, actions: &mut Vec<Action>) {
        match self.state {
            // RFC 3261 17.1.4: inform the TU and terminate.
            State::Calling { .. } | State::Proceeding | State::Completed { .. } => {
                actions.push(Action::Failed(Failure::Transport));
                self.terminate(actions);
            }
            // Nothing is being sent in these states.
            State::Accepted { .. } | State::Terminated => {}
        }
    }

    /// The timer that is due first.
    #[must_use]
    pub fn next_timer(&self) -> Option<Timer> {
        match &self.state {
            State::Calling { a, b, .. } => {
                let b = Timer::new(TimerName::B, *b);
                Some(a.map_or(b, |a| b.earlier(Timer::new(TimerName::A, a.at))))
            }
            State::Completed { d, .. } => Some(Timer::new(TimerName::D, *d)),
            State::Accepted { m } => Some(Timer::new(TimerName::M, *m)),
            State::Proceeding | State::Terminated => None,
        }
    }

    /// When to call [`ClientInvite::on_timeout`] next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.next_timer().map(|timer| timer.at)
    }

    /// Takes a snapshot with deadlines relative to `now`.
    #[must_use]
    pub fn snapshot(&self, now: Instant) -> ClientInviteSnapshot {
        self.map(|deadline| Remaining::until(*deadline, now))
    }

    /// Restores a snapshot with deadlines relative to `now`.
    #[must_use]
    pub fn restore(snapshot: &ClientInviteSnapshot, now: Instant) -> Self {
        snapshot.map(|remaining| remaining.from(now))
    }

    fn terminate(&mut self, actions: &mut Vec<Action>) {
        self.state = State::Terminated;
        actions.push(Action::Terminated);
    }
}

impl<T> ClientInvite<T> {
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

    /// Whether it is still waiting for a final response.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self.state, State::Calling { .. } | State::Proceeding)
    }

    /// Whether it is still waiting for its first response.
    #[must_use]
    pub(crate) const fn is_calling(&self) -> bool {
        matches!(self.state, State::Calling { .. })
    }

    /// Whether a 2xx has been received and Timer M is running.
    #[must_use]
    pub const fn is_accepted(&self) -> bool {
        matches!(self.state, State::Accepted { .. })
    }

    /// Copies the transaction, converting each deadline with `time`.
    fn map<U>(&self, time: impl Fn(&T) -> U) -> ClientInvite<U> {
        let state = match &self.state {
            State::Calling { request, a, b } => State::Calling {
                request: request.clone(),
                a: a.as_ref().map(|a| a.map(&time)),
                b: time(b),
            },
            State::Proceeding => State::Proceeding,
            State::Completed { ack, d } => State::Completed {
                ack: ack.clone(),
                d: time(d),
            },
            State::Accepted { m } => State::Accepted { m: time(m) },
            State::Terminated => State::Terminated,
        };

        ClientInvite {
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

    const HARNESS: Harness<ClientInvite, ClientInviteSnapshot> = Harness {
        states: &[
            "calling",
            "proceeding",
            "completed",
            "accepted",
            "terminated",
        ],
        machine,
        next_deadline: ClientInvite::next_deadline,
        on_timeout: ClientInvite::on_timeout,
        snapshot: ClientInvite::snapshot,
        restore: ClientInvite::restore,
    };

    fn machine(reliable: bool, state: &str) -> ClientInvite {
        let end = NOW + T1_X64;
        let state = match state {
            "calling" => State::Calling {
                request: bytes("INVITE"),
                a: (!reliable).then(|| Retransmit::start(NOW)),
                b: end,
            },
            "proceeding" => State::Proceeding,
            "completed" => State::Completed { ack: ack(), d: end },
            "accepted" => State::Accepted { m: end },
            "terminated" => State::Terminated,
            other => panic!("{other}"),
        };
        ClientInvite { reliable, state }
    }

    fn ack() -> Bytes {
        bytes("ACK")
    }

    #[test]
    fn transitions_match_the_documented_table() {
        let events = &["1xx", "2xx", "3xx-6xx", "no status", "timeout", "error"];
        let apply = |machine: &mut ClientInvite, event: &str, actions: &mut _| match event {
            "1xx" => machine.on_response(183, ack, NOW, actions),
            "2xx" => machine.on_response(202, ack, NOW, actions),
            "3xx-6xx" => machine.on_response(486, ack, NOW, actions),
            "no status" => {
                for status in [0, 99, 700, u16::MAX] {
                    machine.on_response(status, ack, NOW, actions);
                }
            }
            "error" => machine.on_transport_error(actions),
            other => panic!("{other}"),
        };
        HARNESS.check_table("INVITE client", events, apply);
    }

    #[test]
    fn timer_a_doubles_until_timer_b_and_is_off_on_streams() {
        let mut actions = Vec::new();
        let mut udp = ClientInvite::new(false, bytes("INVITE"), NOW, &mut actions);
        assert_eq!(text(&actions), "send INVITE");
        assert_eq!(HARNESS.run_timers(&mut udp), times_out("INVITE", DOUBLING));
        let mut stream = ClientInvite::new(true, bytes("INVITE"), NOW, &mut actions);
        assert_eq!(HARNESS.run_timers(&mut stream), times_out("INVITE", &[]));
    }

    #[test]
    fn proceeding_has_no_timeout_and_rejection_is_acked() {
        let mut machine = machine(false, "calling");
        let mut actions = Vec::new();
        machine.on_response(180, ack, NOW, &mut actions);
        assert_eq!(machine.next_deadline(), None);
        let later = NOW + Duration::from_secs(1_800);
        machine.on_response(486, ack, later, &mut actions);
        machine.on_response(486, ack, later + Duration::from_secs(31), &mut actions);
        assert_eq!(text(&actions), "deliver; send ACK; deliver; send ACK");
        assert_eq!(machine.next_deadline(), Some(later + T1_X64));
    }

    #[test]
    fn every_2xx_is_delivered_until_timer_m() {
        let mut machine = machine(false, "proceeding");
        let mut actions = Vec::new();
        machine.on_response(200, ack, NOW, &mut actions);
        machine.on_response(200, ack, NOW + Duration::from_secs(31), &mut actions);
        assert_eq!(text(&actions), "deliver; deliver");
        assert_eq!(HARNESS.run_timers(&mut machine), terminates(32_000));
        machine.on_response(200, ack, NOW + T1_X64, &mut actions);
        assert_eq!(actions.len(), 2);
    }

    #[test]
    fn each_state_survives_a_takeover() {
        HARNESS.check_takeovers(0, 400);
    }
}
