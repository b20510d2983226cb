//! What a party's record has of its wait in a queue, for a caller or for a trunk (QUEUES.md Q1).

use callring_app::queues::{Agent, Caller, CallerStage, Position, Role, Ticket};
use callring_base::ids::CallId;
use serde::{Deserialize, Serialize};

use super::events::{PartyNumber, QueueStanding};
use crate::common::{Ms, is_default};

/// A party's place in a queue. It lasts until the end of the conversation with its agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueueEntry {
    /// Its role is [`Role::Caller`].
    pub(super) ticket: Ticket,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) music: Option<String>,
    /// Whether the party stays when its agent hangs up.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_kept: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) max_wait: Option<Ms>,
    /// Whether it has waited for `max_wait`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_overdue: bool,
    /// The latest position that the host has sent during this wait.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) position: Option<Position>,
    /// The note of the taker that it is assigned to. The bridge then waits for a `join`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) note: Option<String>,
}

impl QueueEntry {
    pub(super) fn caller(&self) -> &Caller {
        match &self.ticket.role {
            Role::Caller(caller) => caller,
            _ => unreachable!("an entry has the ticket of a caller"),
        }
    }

    /// Returns the caller for a change, which invalidates the assignments that are under way.
    pub(super) fn revise(&mut self) -> &mut Caller {
        self.ticket.revision += 1;
        match &mut self.ticket.role {
            Role::Caller(caller) => caller,
            _ => unreachable!("an entry has the ticket of a caller"),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(self.caller().stage, CallerStage::Connected(_))
    }

    pub(super) const fn waited(&self, now: Ms) -> Ms {
        now.saturating_sub(self.ticket.issued_ms)
    }

    pub(super) fn deadline(&self) -> Option<Ms> {
        let max_wait = self.max_wait?;
        (!self.is_overdue && !self.is_connected()).then_some(self.ticket.issued_ms + max_wait)
    }

    /// Returns what events show of its wait, once it has a position.
    pub(super) fn standing(&self, now: Ms) -> Option<QueueStanding<'_>> {
        let position = self.position?;
        let expected_ms = |interval_ms| interval_ms * u64::from(position.position);
        Some(QueueStanding {
            queue: &self.caller().queue.name,
            position: position.position,
            size: position.size,
            max: position.max,
            wait_s: self.waited(now) / 1_000,
            average_wait_s: position.average_wait_ms / 1_000,
            expected_wait_s: position
                .interval_ms
                .map(|ms| expected_ms(ms).div_ceil(1_000)),
        })
    }
}

/// Marks a party that a queue has dialled for a caller.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueueAttempt {
    pub(super) caller: PartyNumber,
    /// `None` if the party leads to the call of a taker, or of a phone that has picked it up.
    pub(super) agent: Option<Agent>,
}

/// The wait of a party that is being dialled, for a caller of a queue or for a trunk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct DialWait {
    /// Its role is [`Role::Taker`] or [`Role::Outbound`].
    pub(super) ticket: Ticket,
    /// When the party fails, unless its wait is over.
    pub(super) until: Option<Ms>,
    /// Whether the INVITE to the granted trunk has been sent, so that the trunk counts the leg.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_dialled: bool,
    #[serde(skip)]
    pub(super) taken: Option<TakenCaller>,
}

/// The caller that a taker has got.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct TakenCaller {
    pub(super) call: CallId,
    pub(super) waited_ms: Ms,
    /// The name of its leg in a TwiML call, which determines its `CallSid`.
    pub(super) leg: Option<String>,
}

impl DialWait {
    pub(super) const fn new(ticket: Ticket, timeout: Ms) -> Self {
        Self {
            until: Some(ticket.issued_ms + timeout),
            ticket,
            is_dialled: false,
            taken: None,
        }
    }
}

pub(super) const fn new_ticket(number: u32, role: Role, now: Ms) -> Ticket {
    Ticket {
        number,
        revision: 0,
        issued_ms: now,
        place: None,
        role,
    }
}
