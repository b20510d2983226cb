//! Reads and revises the tickets of a call's parties (QUEUES.md Q1).

use callring_app::Message;
use callring_app::queues::{Role, Ticket};

use super::enqueue_command::QUEUE_PREFIX;
use super::party::Party;
use super::queue_ticket::QueueEntry;
use super::state::State;
use crate::redial::reports_loss;

/// A new owner raises each revision by this, which exceeds all changes that the previous owner may
/// have made without committing them.
const REVISIONS_PER_OWNER: u64 = 1 << 20;

impl Party {
    /// Returns its place in a queue, unless it has been connected.
    pub(super) fn queue_wait(&self) -> Option<&QueueEntry> {
        self.queue.as_deref().filter(|entry| !entry.is_connected())
    }

    /// Returns whether it was dialled as `queue:NAME`.
    pub(super) fn is_taker(&self) -> bool {
        !self.cdr.incoming && self.cdr.to.starts_with(QUEUE_PREFIX)
    }

    /// Returns whether it leads to a call whose BYE reports the loss of the taker's endpoint.
    pub(super) fn has_lost_taker(&self, bye: Option<&Message>) -> bool {
        let attempt = self.queue_attempt.as_ref();
        attempt.is_some_and(|attempt| attempt.agent.is_none()) && bye.is_some_and(reports_loss)
    }

    /// Returns whether its dialling waits for a caller or for a trunk.
    pub(super) fn is_dial_waiting(&self) -> bool {
        self.dial_wait
            .as_ref()
            .is_some_and(|wait| wait.until.is_some())
    }

    pub(super) fn waits_for_trunk(&self) -> bool {
        let role = self.dial_wait.as_ref().map(|wait| &wait.ticket.role);
        matches!(role, Some(Role::Outbound { granted: None, .. }))
    }
}

impl State {
    /// Returns the tickets that the host must know.
    pub(super) fn tickets(&self) -> Vec<Ticket> {
        let mut tickets = Vec::new();
        for party in self.parties.iter() {
            // A party that is being dialled enters its queue when it answers.
            let entry = party.queue.as_ref().filter(|_| !party.is_dialing());
            let wait = party.dial_wait.as_ref().filter(|wait| !wait.is_dialled);
            tickets.extend(entry.map(|entry| entry.ticket.clone()));
            tickets.extend(wait.map(|wait| wait.ticket.clone()));
        }
        tickets
    }

    /// Invalidates the assignments that were made for the call's previous owner.
    pub(super) fn revise_tickets(&mut self) {
        for party in self.parties.iter_mut() {
            let entry = party.queue.as_mut().map(|entry| &mut entry.ticket);
            let wait = party.dial_wait.as_mut().map(|wait| &mut wait.ticket);
            for ticket in entry.into_iter().chain(wait) {
                ticket.revision += REVISIONS_PER_OWNER;
            }
        }
    }

    pub(super) fn waits_for_trunk(&self) -> bool {
        self.parties.iter().any(Party::waits_for_trunk)
    }
}
