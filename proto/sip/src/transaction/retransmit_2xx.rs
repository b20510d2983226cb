//! Retransmits a 2xx to an INVITE until its ACK arrives (RFC 3261 13.3.1.4).
//!
//! It runs alongside the INVITE server transaction, which sends the first copy and absorbs
//! retransmitted INVITEs (RFC 6026). It retransmits on every transport, because the ACK is end to
//! end and any hop may be unreliable.
//!
//! ```text
//!        | the transaction has sent the 2xx
//!        V
//!   +-----------+  T1, 2*T1, .. T2: send
//!   |  Waiting  |
//!   +-----------+
//!     |       | 64*T1: inform TU (which ends the session with BYE)
//!     | ACK   |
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

/// A 2xx awaiting its ACK. `T` is [`Instant`] while it runs and [`Remaining`] in an
/// [`UnackedSuccessSnapshot`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnackedSuccess<T = Instant> {
    /// No ACK yet.
    Waiting {
        /// The 2xx as sent.
        response: Bytes,
        /// The retransmission timer.
        again: Retransmit<T>,
        /// The deadline for the ACK.
        gives_up: T,
    },
    /// Acknowledged or timed out.
    Terminated,
}

/// The form in which the machine is stored in a call's replicated state.
pub type UnackedSuccessSnapshot = UnackedSuccess<Remaining>;

// RFC 3261 13.3.1.4: the interval doubles from T1 up to T2. After 64*T1 the dialog is confirmed,
// but the session is ended. `Success` and `Unacked` are the names of the two timers.
retransmit_until_acknowledged! {
    UnackedSuccess, backoff: double_to_t2, retransmit: Success, timeout: Unacked
}

impl UnackedSuccess {
    /// Handles the dialog's ACK, whatever its branch.
    pub fn on_ack(&mut self, actions: &mut Vec<Action>) {
        self.terminate(actions);
    }
}

impl<T> UnackedSuccess<T> {
    /// The 2xx while it is unacknowledged, to replay for a retransmitted INVITE.
    #[must_use]
    pub const fn response(&self) -> Option<&Bytes> {
        match self {
            Self::Waiting { response, .. } => Some(response),
            Self::Terminated => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::check::*;
    use super::*;

    const HARNESS: Harness<UnackedSuccess, UnackedSuccessSnapshot> = Harness {
        states: &["waiting", "terminated"],
        machine,
        next_deadline: UnackedSuccess::next_deadline,
        on_timeout: UnackedSuccess::on_timeout,
        snapshot: UnackedSuccess::snapshot,
        restore: UnackedSuccess::restore,
    };

    fn machine(_reliable: bool, state: &str) -> UnackedSuccess {
        match state {
            "waiting" => UnackedSuccess::new(bytes("200"), NOW),
            _ => UnackedSuccess::Terminated,
        }
    }

    #[test]
    fn transitions_match_the_documented_table() {
        let title = "the 2xx until its ACK";
        let events = &["ack", "timeout", "end"];
        HARNESS.check_table(title, events, |machine, _, actions| machine.on_ack(actions));
    }

    #[test]
    fn interval_doubles_to_t2_and_times_out_once() {
        let fired = HARNESS.run_timers(&mut machine(false, "waiting"));
        assert_eq!(fired, times_out("200", DOUBLING_TO_T2));
    }

    #[test]
    fn each_state_survives_a_takeover() {
        HARNESS.check_takeovers(500, 1_000);
        for state in HARNESS.states {
            let machine = machine(false, state);
            let mut successor = UnackedSuccess::restore(&machine.snapshot(NOW), Instant::START);
            assert_eq!(successor.response(), machine.response());
            let mut actions = Vec::new();
            successor.on_ack(&mut actions);
            assert_eq!(actions.is_empty(), *state == "terminated");
        }
    }
}
