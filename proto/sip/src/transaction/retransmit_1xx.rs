//! Retransmits a reliable provisional response until its PRACK arrives (RFC 3262 3).
//!
//! It runs alongside the INVITE server transaction, which sends the first copy and replays its
//! latest provisional response to a retransmitted INVITE. It retransmits on every transport,
//! because the PRACK is end to end and any hop may be unreliable.
//!
//! ```text
//!        | the transaction has sent the provisional response
//!        V
//!   +-----------+  T1, 2*T1, 4*T1, ..: send
//!   |  Waiting  |
//!   +-----------+
//!     |       | 64*T1: inform TU (which rejects the INVITE with 5xx)
//!     | PRACK |
//!     V       V
//!   +------------+
//!   | Terminated |
//!   +------------+
//! ```

use bytes::Bytes;
use callring_base::limits::T1_X64;
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};

use super::retransmit::retransmit_until_acknowledged;
use super::timer::{Remaining, Retransmit, Timer, TimerName, after};
use super::{Action, Failure};

/// A reliable provisional response awaiting its PRACK. `T` is [`Instant`] while it runs and
/// [`Remaining`] in an [`UnackedProvisionalSnapshot`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnackedProvisional<T = Instant> {
    /// No PRACK yet.
    Waiting {
        /// The response as sent.
        response: Bytes,
        /// The retransmission timer.
        again: Retransmit<T>,
        /// The deadline for the PRACK.
        gives_up: T,
    },
    /// Acknowledged or timed out.
    Terminated,
}

/// The form in which the machine is stored in a call's replicated state.
pub type UnackedProvisionalSnapshot = UnackedProvisional<Remaining>;

// RFC 3262 3: the interval doubles from T1, and after 64*T1 the request is rejected with a 5xx.
// `Reliable` and `Unpracked` are the names of the two timers.
retransmit_until_acknowledged! {
    UnackedProvisional, backoff: double, retransmit: Reliable, timeout: Unpracked
}

impl UnackedProvisional {
    /// Stops retransmitting, because the PRACK arrived or a final response was sent (RFC 3262 3).
    pub fn on_prack(&mut self, actions: &mut Vec<Action>) {
        self.terminate(actions);
    }
}

#[cfg(test)]
mod tests {
    use super::super::check::*;
    use super::*;

    const HARNESS: Harness<UnackedProvisional, UnackedProvisionalSnapshot> = Harness {
        states: &["waiting", "terminated"],
        machine,
        next_deadline: UnackedProvisional::next_deadline,
        on_timeout: UnackedProvisional::on_timeout,
        snapshot: UnackedProvisional::snapshot,
        restore: UnackedProvisional::restore,
    };

    fn machine(_reliable: bool, state: &str) -> UnackedProvisional {
        match state {
            "waiting" => UnackedProvisional::new(bytes("183"), NOW),
            _ => UnackedProvisional::Terminated,
        }
    }

    #[test]
    fn transitions_match_the_documented_table() {
        let title = "the reliable provisional until its PRACK";
        let events = &["prack", "timeout", "end"];
        HARNESS.check_table(title, events, |machine, _, actions| {
            machine.on_prack(actions);
        });
    }

    #[test]
    fn interval_doubles_until_timeout_at_64_t1() {
        let fired = HARNESS.run_timers(&mut machine(false, "waiting"));
        assert_eq!(fired, times_out("183", DOUBLING));
    }

    #[test]
    fn each_state_survives_a_takeover() {
        HARNESS.check_takeovers(500, 1_000);
    }
}
