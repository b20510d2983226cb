//! The INVITE server transaction (RFC 3261 17.2.1, as updated by RFC 6026 7.1).
//!
//! It does not retransmit a 2xx. The UAS core does that (`retransmit_2xx`), because a 2xx is
//! acknowledged end to end.
//!
//! **Output commit.** The TU may hold a final response until other cluster members have replicated
//! the call's state. [`ServerInvite::success`] and [`ServerInvite::failure`] are called only when
//! it is released, and until then the transaction stays in Proceeding. A retransmitted request
//! therefore replays only released responses, and Timers G, H and L start at release. This needs no
//! extra state.
//!
//! ```text
//!                        | INVITE: to the TU
//!                        V 100 at once (streams) or if the TU is silent for 200 ms (UDP)
//!               +--------------------+
//!   INVITE      | Proceeding         |  101-199 from TU: send
//!   send last   |  (Silent until the |  Transport error: inform TU, stay
//!               |  first provisional)|
//!               +--------------------+
//!   300-699 from TU |            | 2xx from TU
//!   send            |            | send
//!                   V            +-----------+
//!            +-----------+                   V
//!   INVITE   |           | Timer G:   +------------+  INVITE: -
//!   send     | Completed | send       |            |  ACK: to the TU
//!            |           |            |  Accepted  |  2xx from TU: send
//!            +-----------+            |            |  Transport error: inform TU, stay
//!    Timer H   |      | ACK: -        +------------+
//!    inform TU |      V                      |
//!              | +-----------+               |
//!              | | Confirmed | ACK: -        |
//!              | +-----------+               |
//!              |      | Timer I: -           | Timer L: -
//!              V      V                      |
//!            +------------+                  |
//!            | Terminated |<-----------------+
//!            +------------+
//! ```

use bytes::Bytes;
use callring_base::limits::{T1_X64, T4};
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};

use super::timer::{Remaining, Retransmit, TRYING_AFTER, Timer, TimerName, after};
use super::{Action, Failure};

/// An INVITE server transaction. `T` is [`Instant`] while it runs and [`Remaining`] in a
/// [`ServerInviteSnapshot`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerInvite<T = Instant> {
    /// Whether the transport is reliable, which disables Timer G and makes Timer I zero.
    reliable: bool,
    /// Whether a failure has already been reported to the TU.
    failure_reported: bool,
    state: State<T>,
}

/// The form in which the transaction is stored in a call's replicated state.
pub type ServerInviteSnapshot = ServerInvite<Remaining>;

/// The states of RFC 3261 figure 7, as updated by RFC 6026. Proceeding is split at the first
/// provisional response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State<T = Instant> {
    /// RFC 3261's Proceeding before any response.
    Silent {
        /// The 100 to send if the TU does not respond in time.
        trying: Bytes,
        /// When to send it.
        trying_at: T,
    },
    /// A provisional response has been sent.
    Proceeding {
        /// The latest provisional response.
        last: Bytes,
    },
    /// 3xx-6xx sent, no ACK yet.
    Completed {
        /// The response.
        response: Bytes,
        /// Timer G, which retransmits the response; `None` on reliable transports.
        g: Option<Retransmit<T>>,
        /// Timer H, the deadline for the ACK.
        h: T,
    },
    /// The ACK for a 3xx-6xx has been received, and its retransmissions are absorbed.
    Confirmed {
        /// Timer I, which ends the transaction.
        i: T,
    },
    /// A 2xx has been sent, and retransmissions of the INVITE are absorbed.
    Accepted {
        /// Timer L, which ends the transaction.
        l: T,
    },
    /// The transaction has ended.
    Terminated,
}

impl ServerInvite {
    /// A transaction for an INVITE just received. `trying` is its complete 100 response.
    #[must_use]
    pub fn new(reliable: bool, trying: Bytes, now: Instant, actions: &mut Vec<Action>) -> Self {
        let state = if reliable {
            actions.push(Action::Send(trying.clone()));
            State::Proceeding { last: trying }
        } else {
            // RFC 3261 17.2.1: send 100 unless the TU responds within 200 ms.
            State::Silent {
                trying,
                trying_at: after(now, TRYING_AFTER),
            }
        };

        Self {
            reliable,
            failure_reported: false,
            state,
        }
    }

    /// Handles a retransmission of the INVITE.
    pub fn on_request(&mut self, actions: &mut Vec<Action>) {
        match &self.state {
            // RFC 3261 17.2.1: the most recent response is sent again.
            State::Proceeding { last: response } | State::Completed { response, .. } => {
                actions.push(Action::Send(response.clone()));
            }
            // RFC 6026 7.1: absorbed; the core retransmits the 2xx on its own.
            State::Accepted { .. } => {}
            // No response has been sent yet, or the ACK shows that the client has it.
            State::Silent { .. } | State::Confirmed { .. } | State::Terminated => {}
        }
    }

    /// Replaces the stored response with the result of `with`, unless that is `None`.
    pub fn rewrite(&mut self, with: impl FnOnce(&Bytes) -> Option<Bytes>) {
        if let State::Silent {
            trying: response, ..
        }
        | State::Proceeding { last: response }
        | State::Completed { response, .. } = &mut self.state
            && let Some(rewritten) = with(response)
        {
            *response = rewritten;
        }
    }

    /// Sends a provisional response from the TU.
    pub fn provisional(&mut self, response: Bytes, actions: &mut Vec<Action>) {
        match self.state {
            // RFC 3261 17.2.1: any number of provisionals.
            State::Silent { .. } | State::Proceeding { .. } => {
                actions.push(Action::Send(response.clone()));
                self.state = State::Proceeding { last: response };
            }
            State::Completed { .. }
            | State::Confirmed { .. }
            | State::Accepted { .. }
            | State::Terminated => {}
        }
    }

    /// Sends a released 2xx. In state Accepted, this is a retransmission by the UAS core or another
    /// 2xx.
    pub fn success(&mut self, response: Bytes, now: Instant, actions: &mut Vec<Action>) {
        match self.state {
            // RFC 6026 7.1: Proceeding goes to Accepted with Timer L, whatever the transport.
            State::Silent { .. } | State::Proceeding { .. } => {
                actions.push(Action::Send(response));
                self.state = State::Accepted {
                    l: after(now, T1_X64),
                };
            }
            // RFC 6026 7.1: further 2xx go to the transport.
            State::Accepted { .. } => actions.push(Action::Send(response)),
            // RFC 3261 17.2.1: other finals are discarded in Completed.
            State::Completed { .. } | State::Confirmed { .. } | State::Terminated => {}
        }
    }

    /// Sends a released 3xx-6xx.
    pub fn failure(&mut self, response: Bytes, now: Instant, actions: &mut Vec<Action>) {
        match self.state {
            // RFC 3261 17.2.1: Timer G over unreliable transports only, Timer H always.
            State::Silent { .. } | State::Proceeding { .. } => {
                actions.push(Action::Send(response.clone()));
                let g = (!self.reliable).then(|| Retransmit::start(now));
                self.state = State::Completed {
                    response,
                    g,
                    h: after(now, T1_X64),
                };
            }
            // RFC 3261 17.2.1: other finals are discarded in Completed.
            State::Completed { .. }
            | State::Confirmed { .. }
            | State::Accepted { .. }
            | State::Terminated => {}
        }
    }

    /// Handles a matching ACK.
    pub fn on_ack(&mut self, now: Instant, actions: &mut Vec<Action>) {
        match self.state {
            // RFC 3261 17.2.1: Timer I is T4, or zero over reliable transports.
            State::Completed { .. } if self.reliable => self.terminate(actions),
            State::Completed { .. } => self.state = State::Confirmed { i: after(now, T4) },
            // RFC 6026 7.1: pass an ACK in Accepted to the TU.
            State::Accepted { .. } => actions.push(Action::Deliver),
            State::Silent { .. }
            | State::Proceeding { .. }
            | State::Confirmed { .. }
            | State::Terminated => {}
        }
    }

    /// Fires the timers that are due at `now`.
    pub fn on_timeout(&mut self, now: Instant, actions: &mut Vec<Action>) {
        match &mut self.state {
            State::Silent { trying, trying_at } if *trying_at <= now => {
                let trying = trying.clone();
                self.provisional(trying, actions);
            }
            // RFC 3261 17.2.1: when Timer H fires, inform the TU that no ACK arrived.
            State::Completed { h, .. } if *h <= now => {
                self.report_failure(Failure::Timeout, actions);
                self.terminate(actions);
            }
            // RFC 3261 17.2.1: Timer G doubles up to T2.
            State::Completed {
                response,
                g: Some(g),
                ..
            } if g.at <= now => {
                actions.push(Action::Send(response.clone()));
                g.double_to_t2(now);
            }
            State::Confirmed { i: end } | State::Accepted { l: end } if *end <= now => {
                self.terminate(actions);
            }
            State::Silent { .. }
            | State::Proceeding { .. }
            | State::Completed { .. }
            | State::Confirmed { .. }
            | State::Accepted { .. }
            | State::Terminated => {}
        }
    }

    /// Handles a failure to send a response.
    ///
    /// The TU is informed and the state does not change (RFC 6026 7.1), so a retransmission of the
    /// INVITE on another flow gets the same response.
    pub fn on_transport_error(&mut self, actions: &mut Vec<Action>) {
        match self.state {
            State::Proceeding { .. } | State::Completed { .. } | State::Accepted { .. } => {
                self.report_failure(Failure::Transport, actions);
            }
            // Nothing is being sent in these states.
            State::Silent { .. } | State::Confirmed { .. } | State::Terminated => {}
        }
    }

    /// The timer that is due first.
    #[must_use]
    pub fn next_timer(&self) -> Option<Timer> {
        match &self.state {
            State::Silent { trying_at, .. } => Some(Timer::new(TimerName::Trying, *trying_at)),
            State::Completed { g, h, .. } => {
                let h = Timer::new(TimerName::H, *h);
                Some(g.map_or(h, |g| h.earlier(Timer::new(TimerName::G, g.at))))
            }
            State::Confirmed { i } => Some(Timer::new(TimerName::I, *i)),
            State::Accepted { l } => Some(Timer::new(TimerName::L, *l)),
            State::Proceeding { .. } | State::Terminated => None,
        }
    }

    /// When to call [`ServerInvite::on_timeout`] next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.next_timer().map(|timer| timer.at)
    }

    /// Takes a snapshot with deadlines relative to `now`.
    #[must_use]
    pub fn snapshot(&self, now: Instant) -> ServerInviteSnapshot {
        self.map(|deadline| Remaining::until(*deadline, now))
    }

    /// Restores a snapshot with deadlines relative to `now`.
    #[must_use]
    pub fn restore(snapshot: &ServerInviteSnapshot, now: Instant) -> Self {
        snapshot.map(|remaining| remaining.from(now))
    }

    /// Reports the first failure only, since the transaction continues after a transport error.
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

impl<T> ServerInvite<T> {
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

    /// Whether a final response has been released.
    #[must_use]
    pub const fn is_answered(&self) -> bool {
        !matches!(self.state, State::Silent { .. } | State::Proceeding { .. })
    }

    /// Copies the transaction, converting each deadline with `time`.
    fn map<U>(&self, time: impl Fn(&T) -> U) -> ServerInvite<U> {
        let state = match &self.state {
            State::Silent { trying, trying_at } => State::Silent {
                trying: trying.clone(),
                trying_at: time(trying_at),
            },
            State::Proceeding { last } => State::Proceeding { last: last.clone() },
            State::Completed { response, g, h } => State::Completed {
                response: response.clone(),
                g: g.as_ref().map(|g| g.map(&time)),
                h: time(h),
            },
            State::Confirmed { i } => State::Confirmed { i: time(i) },
            State::Accepted { l } => State::Accepted { l: time(l) },
            State::Terminated => State::Terminated,
        };

        ServerInvite {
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

    const HARNESS: Harness<ServerInvite, ServerInviteSnapshot> = Harness {
        states: &[
            "silent",
            "proceeding",
            "completed",
            "confirmed",
            "accepted",
            "terminated",
        ],
        machine,
        next_deadline: ServerInvite::next_deadline,
        on_timeout: ServerInvite::on_timeout,
        snapshot: ServerInvite::snapshot,
        restore: ServerInvite::restore,
    };

    /// Constructs the state directly, to also cover states that a reliable transport cannot reach.
    fn machine(reliable: bool, state: &str) -> ServerInvite {
        let end = NOW + T1_X64;
        let state = match state {
            "silent" => State::Silent {
                trying: bytes("100"),
                trying_at: NOW + TRYING_AFTER,
            },
            "proceeding" => State::Proceeding { last: bytes("180") },
            "completed" => State::Completed {
                response: bytes("486"),
                g: (!reliable).then(|| Retransmit::start(NOW)),
                h: end,
            },
            "confirmed" => State::Confirmed { i: NOW + T4 },
            "accepted" => State::Accepted { l: end },
            "terminated" => State::Terminated,
            other => panic!("{other}"),
        };
        ServerInvite {
            reliable,
            failure_reported: false,
            state,
        }
    }

    #[test]
    fn transitions_match_the_documented_table() {
        let events = &[
            "request", "1xx", "2xx", "3xx-6xx", "ack", "timeout", "error",
        ];
        let apply = |machine: &mut ServerInvite, event: &str, actions: &mut _| match event {
            "request" => machine.on_request(actions),
            "1xx" => machine.provisional(bytes("183"), actions),
            "2xx" => machine.success(bytes("200"), NOW, actions),
            "3xx-6xx" => machine.failure(bytes("500"), NOW, actions),
            "ack" => machine.on_ack(NOW, actions),
            "error" => machine.on_transport_error(actions),
            other => panic!("{other}"),
        };
        HARNESS.check_table("INVITE server", events, apply);
    }

    #[test]
    fn trying_is_sent_at_once_over_streams_and_after_200_ms_over_udp() {
        let mut actions = Vec::new();
        let mut stream = ServerInvite::new(true, bytes("100"), NOW, &mut actions);
        assert_eq!(state_name(&stream), "proceeding");
        assert_eq!(text(&actions), "send 100");
        assert_eq!(HARNESS.run_timers(&mut stream), []);
        actions.clear();
        let mut udp = ServerInvite::new(false, bytes("100"), NOW, &mut actions);
        assert_eq!((&*state_name(&udp), &*text(&actions)), ("silent", ""));
        assert_eq!(HARNESS.run_timers(&mut udp), [(200, "send 100".to_owned())]);
        udp.on_request(&mut actions);
        assert_eq!(text(&actions), "send 100");
    }

    #[test]
    fn timer_g_doubles_to_t2_until_timer_h_fails_once() {
        let expected = times_out("486", DOUBLING_TO_T2);
        let mut udp = machine(false, "completed");
        assert_eq!(HARNESS.run_timers(&mut udp), expected);
        assert!(udp.is_terminated());
        let mut stream = machine(true, "completed");
        assert_eq!(HARNESS.run_timers(&mut stream), expected[10..]);
    }

    #[test]
    fn timers_i_and_l_terminate_without_failure() {
        let run = |reliable, state| HARNESS.run_timers(&mut machine(reliable, state));
        assert_eq!(run(false, "confirmed"), terminates(5_000));
        assert_eq!(run(false, "accepted"), terminates(32_000));
        assert_eq!(run(true, "accepted"), terminates(32_000));
    }

    #[test]
    fn failure_is_reported_once_across_a_takeover() {
        let mut machine = machine(false, "completed");
        let mut actions = Vec::new();
        machine.on_transport_error(&mut actions);
        machine.on_transport_error(&mut actions);
        machine = ServerInvite::restore(&machine.snapshot(NOW), NOW);
        machine.on_timeout(NOW + T1_X64, &mut actions);
        machine.on_timeout(NOW + T1_X64, &mut actions);
        assert_eq!(text(&actions), "failed transport; terminated");
    }

    #[test]
    fn late_timer_retransmits_once() {
        let mut machine = machine(false, "completed");
        let mut actions = Vec::new();
        machine.on_timeout(NOW + Duration::from_secs(20), &mut actions);
        assert_eq!(text(&actions), "send 486");
        assert_eq!(machine.next_deadline(), Some(NOW + Duration::from_secs(21)));
    }

    #[test]
    fn each_state_survives_a_takeover() {
        HARNESS.check_takeovers(0, 100);
    }
}
