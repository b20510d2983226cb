//! The host's decisions: gives tickets their places and their assignments, and sends the orders.

use std::collections::{BTreeMap, BTreeSet};

use callring_base::time::Instant;

use super::Host;
use super::queue::{Queue, Rank};
use crate::limits::RINGING_MAX;
use crate::message::Body;
use crate::shard::{Effect, Environment, Outbox};
use crate::ticket::{
    Agent, Assignment, Caller, CallerStage, Instruction, Order, QueueName, Role, Strategy, TicketId,
};

impl Host {
    /// Gives each new ticket a place, or refuses it if its queue is full.
    pub(super) fn admit(&mut self, now: Instant) {
        while let Some(&(_, id)) = self.tickets.unplaced.first() {
            let caller = self.tickets.entries[&id].caller().cloned();
            let is_full = caller.as_ref().is_some_and(|caller| {
                let queue = self.queues.entry(&caller.queue);
                caller.stage == CallerStage::Waiting && queue.size() >= queue.max_for(caller.max)
            });
            if is_full {
                self.update(id, |entry| entry.is_refused = true);
                continue;
            }

            self.tickets.last_place += 1;
            let place = self.tickets.last_place;
            self.update(id, |entry| entry.ticket.place = Some(place));

            if let Some(caller) = caller {
                let queue = self.queues.entry(&caller.queue);
                let position = queue.position_of_latest(Rank::of(id, &caller, place));
                let position = queue.position(position, &caller, now);
                self.tell(id, position, now);
            }
        }
    }

    /// Assigns takers and agents to the first callers. Where queues share an agent, the caller with
    /// the best rank of all gets it.
    pub(super) fn assign_callers(&mut self, now: Instant) {
        for name in self.agents.take_affected_queues() {
            self.queues.mark(name);
        }

        let first = |queue: &Queue| queue.unassigned.first().copied();
        let marked = self.queues.take_marked();
        let queues = marked.iter().filter_map(|name| self.queues.get(name));
        let mut heads = BTreeSet::from_iter(queues.filter_map(first));

        while let Some(Rank { id, .. }) = heads.pop_first() {
            let caller = self.tickets.entries[&id].caller();
            let caller = caller.expect("a queue has only callers");
            let name = caller.queue.clone();
            let queue = self.queues.get(&name).expect("it has a caller");

            let taker = self.free_taker(queue, now);
            if let Some(assignment) = taker.or_else(|| self.free_agents(queue, caller, now)) {
                self.assign(id, assignment);
                heads.extend(self.queues.get(&name).and_then(first));
            }
        }

        for name in &marked {
            if let Some((id, assignment)) = self.further_agents(name, now) {
                self.assign(id, assignment);
            }
        }
    }

    /// Returns the agents that have become free while all others ring for a queue's first caller,
    /// if no caller is left without an assignment.
    fn further_agents(&self, name: &QueueName, now: Instant) -> Option<(TicketId, Assignment)> {
        let queue = self.queues.get(name)?;
        let id = queue.callers.first_key_value()?.0.id;
        let entry = &self.tickets.entries[&id];
        let caller = entry.caller()?;

        let takes_more = queue.unassigned.is_empty()
            && entry.assignment.is_none()
            && caller.ring.strategy == Strategy::All
            && matches!(caller.stage, CallerStage::Ringing(_));
        if !takes_more {
            return None;
        }
        Some((id, self.free_agents(queue, caller, now)?))
    }

    fn free_taker(&self, queue: &Queue, now: Instant) -> Option<Assignment> {
        queue.takers.iter().find_map(|(_, id)| {
            let entry = &self.tickets.entries[id];
            let is_free = !self.tickets.taken.contains_key(id)
                && entry.rests_until.is_none_or(|until| until <= now);
            match &entry.ticket.role {
                Role::Taker { note, .. } if is_free => Some(Assignment::Taker(*id, note.clone())),
                _ => None,
            }
        })
    }

    fn free_agents(&self, queue: &Queue, caller: &Caller, now: Instant) -> Option<Assignment> {
        let complete_for = self.links.complete_for();
        let members = queue.members.iter().filter(|(_, member)| !member.is_paused);
        let mut free = Vec::from_iter(members.filter_map(|(identity, member)| {
            let preference = self.agents.preference(identity, complete_for, now)?;
            Some((preference, identity, &member.target))
        }));
        free.sort_unstable();

        let count = match caller.ring.strategy {
            Strategy::LongestIdle if !free.first()?.0.is_unreachable => 1,
            // Unreachable agents are tried together, so that the caller waits for only one timeout.
            Strategy::LongestIdle | Strategy::All => RINGING_MAX - caller.stage.agents().len(),
        };
        let agents = free
            .into_iter()
            .take(count)
            .map(|(_, identity, target)| Agent {
                identity: identity.clone(),
                target: target.clone(),
            });
        let agents = Vec::from_iter(agents);
        (!agents.is_empty()).then_some(Assignment::Agents(agents))
    }

    pub(super) fn grant_channels(&mut self, environment: &dyn Environment, now: Instant) {
        let complete_for = self.links.complete_for();
        while let Some((id, trunk)) = self.trunks.next_grant(environment, complete_for, now) {
            self.assign(id, Assignment::Trunk(trunk));
        }
    }

    /// Reserves what the assignment names, until the call reports another revision of the ticket.
    fn assign(&mut self, id: TicketId, assignment: Assignment) {
        self.update(id, |entry| {
            match (&mut entry.ticket.role, &assignment) {
                (Role::Caller(caller), Assignment::Agents(agents)) => {
                    caller.stage.add_ringing(agents);
                }
                (Role::Caller(caller), Assignment::Taker(taker, _)) => {
                    caller.stage = CallerStage::Connecting(*taker);
                }
                (Role::Outbound { granted, .. }, Assignment::Trunk(index)) => {
                    *granted = Some(*index);
                }
                _ => unreachable!("the assignment was made for this role"),
            }
            entry.assignment = Some(assignment);
            entry.sent_at = None;
        });
    }

    /// Sends the orders that are due, in one message to each shard.
    pub(super) fn send_orders(&mut self, outbox: &mut Outbox, now: Instant) {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        let mut overdue = BTreeSet::new();

        for id in std::mem::take(&mut self.tickets.due) {
            let shard = self.tickets.source(id.call);
            let entry = self.tickets.entries.get_mut(&id);
            let entry = entry.expect("a withdrawn ticket is not due");
            let is_position_due = std::mem::take(&mut entry.is_position_due);
            if entry.sent_at.replace(now).is_some() && !is_position_due {
                overdue.insert(shard);
            }

            let place = entry.ticket.place;
            let place = place.filter(|_| is_position_due || !entry.is_place_confirmed);
            let position = entry.told.map(|(position, _)| position);
            let revision = entry.ticket.revision;
            let assignment = entry.assignment.clone();
            let instructions = [
                entry.is_refused.then_some(Instruction::Refuse),
                place.map(|place| Instruction::Place(place, position)),
                assignment.map(|assignment| Instruction::Assign(revision, assignment)),
            ];

            for instruction in instructions.into_iter().flatten() {
                let order = Order {
                    number: id.number,
                    instruction,
                };
                by_shard.entry(shard).or_default().push((id.call, order));
            }
        }

        for (shard, orders) in by_shard {
            let session = self.links.session(shard);
            outbox.send(shard, Body::Orders { session, orders });
        }
        outbox
            .effects
            .extend(overdue.into_iter().map(Effect::Overdue));
    }
}
