//! The tickets at the host: merges what the shards report of each call, and keeps the queues, the
//! agents and the trunks in step with it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};

use super::queue::Rank;
use super::{Host, Stamp, stamp};
use crate::message::CallFact;
use crate::reporter::TOMBSTONE_LIFETIME;
use crate::term::ShardAddress;
use crate::ticket::{Assignment, Caller, CallerStage, Position, Role, Ticket, TicketId};

/// How long a taker gets no further caller after one was being connected to it. If that has
/// succeeded, the taker's ticket is withdrawn meanwhile.
const TAKER_DELAY: Duration = Duration::from_secs(1);

struct KnownCall {
    epoch: u32,
    /// The shard that owns it.
    source: ShardAddress,
    /// The numbers of its tickets.
    numbers: Vec<u32>,
    reported_at: Instant,
}

/// A ticket, with the decisions of the host that its call has yet to confirm.
pub(super) struct Entry {
    /// It has the effect of `place` and of `assignment`.
    pub(super) ticket: Ticket,
    pub(super) issued: Stamp,
    /// Whether the call's record has the ticket's place.
    pub(super) is_place_confirmed: bool,
    pub(super) assignment: Option<Assignment>,
    pub(super) is_refused: bool,
    /// When the unconfirmed decisions were last sent.
    pub(super) sent_at: Option<Instant>,
    /// The position that the call has been sent, and when.
    pub(super) told: Option<(Position, Instant)>,
    /// Whether that position is still to be sent.
    pub(super) is_position_due: bool,
    /// Until when a taker gets no caller.
    pub(super) rests_until: Option<Instant>,
}

impl Entry {
    pub(super) fn caller(&self) -> Option<&Caller> {
        match &self.ticket.role {
            Role::Caller(caller) => Some(caller),
            _ => None,
        }
    }

    fn is_confirmed(&self) -> bool {
        self.assignment.is_none()
            && !self.is_refused
            && (self.is_place_confirmed || self.ticket.place.is_none())
    }
}

fn is_connected(caller: &Caller) -> bool {
    matches!(caller.stage, CallerStage::Connected(_))
}

#[derive(Default)]
pub(super) struct Tickets {
    calls: BTreeMap<CallId, KnownCall>,
    /// The calls without tickets, each with the time of that report.
    tombstones: VecDeque<(Instant, CallId)>,
    /// The calls that their last owner has reported as moved, and that no other has reported yet.
    moving: BTreeSet<CallId>,
    pub(super) entries: BTreeMap<TicketId, Entry>,
    /// The tickets that wait for a place, in their order of arrival.
    pub(super) unplaced: BTreeSet<(Stamp, TicketId)>,
    pub(super) last_place: u64,
    /// The places that this member has given in its previous term, and that were not confirmed.
    inherited_places: BTreeMap<TicketId, u64>,
    /// The takers to which a caller is being connected, with the number of such callers.
    pub(super) taken: BTreeMap<TicketId, u32>,
    unconfirmed: BTreeSet<TicketId>,
    /// The tickets whose calls must be sent orders.
    pub(super) due: BTreeSet<TicketId>,
}

impl Tickets {
    /// Returns the table of the next term.
    pub(super) fn restart(self) -> Self {
        let entries = self.entries.iter();
        let unconfirmed = entries.filter(|(_, entry)| !entry.is_place_confirmed);
        let places = unconfirmed.filter_map(|(id, entry)| Some((*id, entry.ticket.place?)));
        Self {
            last_place: self.last_place,
            inherited_places: places.collect(),
            ..Self::default()
        }
    }

    pub(super) fn has_moving_calls(&self) -> bool {
        !self.moving.is_empty()
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    pub(super) fn source(&self, key: CallId) -> ShardAddress {
        self.calls[&key].source
    }

    /// Repeats the orders that were sent before `sent_before`, and forgets old tombstones.
    pub(super) fn retry(&mut self, sent_before: Instant, now: Instant) {
        let is_late = |id: &&TicketId| self.entries[*id].sent_at.is_none_or(|at| at <= sent_before);
        self.due.extend(self.unconfirmed.iter().filter(is_late));

        let is_old = |(at, _): &mut (Instant, CallId)| now.since(*at) >= TOMBSTONE_LIFETIME;
        while let Some((at, key)) = self.tombstones.pop_front_if(is_old) {
            let call = self.calls.get(&key);
            if call.is_some_and(|call| call.numbers.is_empty() && call.reported_at == at) {
                self.calls.remove(&key);
            }
        }
    }
}

impl Host {
    /// Replaces the tickets of a call, unless a later owner has reported them.
    pub(super) fn on_call(&mut self, source: ShardAddress, fact: CallFact, now: Instant) {
        let key = fact.key;
        let known = self.tickets.calls.get(&key);
        if known.is_some_and(|known| known.epoch > fact.epoch) {
            return;
        }

        let call = KnownCall {
            epoch: fact.epoch,
            source,
            numbers: fact.tickets.iter().map(|ticket| ticket.number).collect(),
            reported_at: now,
        };
        let has_new_owner = known.is_some_and(|known| known.source != source);
        let mut withdrawn = known.map_or_default(|known| known.numbers.clone());
        withdrawn.retain(|number| !call.numbers.contains(number));
        self.tickets.calls.insert(key, call);

        if fact.has_moved {
            self.tickets.moving.insert(key);
        } else {
            self.tickets.moving.remove(&key);
        }
        if fact.tickets.is_empty() {
            self.tickets.tombstones.push_back((now, key));
        }

        for number in withdrawn {
            self.withdraw(TicketId { call: key, number });
        }
        for ticket in fact.tickets {
            let id = TicketId {
                call: key,
                number: ticket.number,
            };
            let issued = stamp(now, fact.age_ms.saturating_sub(ticket.issued_ms));
            self.on_ticket(id, ticket, issued, now);

            if has_new_owner {
                // The previous owner may have lost any order.
                self.update(id, |entry| entry.told = None);
                self.tickets.due.insert(id);
            }
        }
    }

    fn withdraw(&mut self, id: TicketId) {
        let entry = self.take(id).expect("each number of a call has an entry");
        self.tickets.due.remove(&id);
        if let Some(caller) = entry.caller()
            && !is_connected(caller)
        {
            let totals = &mut self.queues.entry(&caller.queue).totals;
            if entry.is_refused {
                totals.refused += 1;
            } else {
                totals.left += 1;
            }
        }
    }

    fn on_ticket(&mut self, id: TicketId, mut ticket: Ticket, issued: Stamp, now: Instant) {
        let is_place_confirmed = ticket.place.is_some();
        let table = &mut self.tickets;
        table.last_place = table.last_place.max(ticket.place.unwrap_or(0));

        let Some(mut entry) = self.take(id) else {
            ticket.place = ticket.place.or(self.tickets.inherited_places.remove(&id));
            if let Role::Caller(caller) = &ticket.role {
                self.queues.on_caller(caller, issued, &mut self.agents);
            }
            let entry = Entry {
                ticket,
                issued,
                is_place_confirmed,
                assignment: None,
                is_refused: false,
                sent_at: None,
                told: None,
                is_position_due: false,
                rests_until: None,
            };
            return self.insert(id, entry);
        };

        entry.is_place_confirmed = is_place_confirmed;
        entry.is_refused &= !is_place_confirmed;
        entry.ticket.place = ticket.place.or(entry.ticket.place);
        // With the same revision, the call may still accept the assignment.
        if ticket.revision != entry.ticket.revision {
            if let (Some(before), Role::Caller(after)) = (entry.caller(), &ticket.role) {
                self.on_stage_change(before, after, entry.issued, now);
                if after.agents != before.agents {
                    self.queues
                        .on_caller(after, stamp(now, 0), &mut self.agents);
                }
                if is_connected(before) {
                    entry.issued = issued;
                    entry.told = None;
                }
            }
            entry.assignment = None;
            entry.ticket = Ticket {
                place: entry.ticket.place,
                ..ticket
            };
        }
        self.insert(id, entry);
    }

    /// Notes what has become of a caller's assignment.
    fn on_stage_change(&mut self, before: &Caller, after: &Caller, entered: Stamp, now: Instant) {
        for (identity, miss) in &after.misses {
            if before.stage.agents().contains(identity) && !after.stage.agents().contains(identity)
            {
                self.agents.on_miss(identity, *miss, now);
            }
        }

        if let CallerStage::Connecting(taker) = &before.stage
            && let Some(taker) = self.tickets.entries.get_mut(taker)
        {
            taker.rests_until = Some(now + TAKER_DELAY);
        }
        if is_connected(after) && !is_connected(before) {
            self.queues.entry(&after.queue).on_connected(entered, now);
        }
    }

    /// Changes an entry, and the tables that depend on it.
    pub(super) fn update(&mut self, id: TicketId, change: impl FnOnce(&mut Entry)) {
        let mut entry = self.take(id).expect("the entry exists");
        change(&mut entry);
        self.insert(id, entry);
    }

    /// Adds an entry to all tables.
    fn insert(&mut self, id: TicketId, entry: Entry) {
        let table = &mut self.tickets;
        let place = entry.ticket.place;
        let mut needs_place = place.is_none() && !entry.is_refused;

        match &entry.ticket.role {
            Role::Caller(caller) => {
                self.agents.hold(&caller.stage);
                if let CallerStage::Connecting(taker) = caller.stage {
                    *table.taken.entry(taker).or_default() += 1;
                }
                if is_connected(caller) {
                    needs_place = false;
                } else if let Some(place) = place {
                    let rank = Rank::of(id, caller, place);
                    self.queues.add_caller(rank, caller, entry.issued);
                }
            }
            Role::Taker { queue, .. } => {
                needs_place = false;
                self.queues.entry(queue).takers.insert((entry.issued, id));
                self.queues.mark(queue);
            }
            Role::Outbound { trunks, granted } => {
                needs_place &= granted.is_none();
                self.trunks.add(id, trunks, *granted, place);
            }
        }

        if needs_place {
            table.unplaced.insert((entry.issued, id));
        }
        if !entry.is_confirmed() {
            table.unconfirmed.insert(id);
            if entry.sent_at.is_none() {
                table.due.insert(id);
            }
        }
        table.entries.insert(id, entry);
    }

    /// Reverts [`Self::insert`].
    fn take(&mut self, id: TicketId) -> Option<Entry> {
        let table = &mut self.tickets;
        let entry = table.entries.remove(&id)?;
        table.unplaced.remove(&(entry.issued, id));
        table.unconfirmed.remove(&id);

        let place = entry.ticket.place;
        match &entry.ticket.role {
            Role::Caller(caller) => {
                self.agents.release(&caller.stage);
                if let CallerStage::Connecting(taker) = caller.stage {
                    let count = table.taken.entry(taker).or_default();
                    *count -= 1;
                    if *count == 0 {
                        table.taken.remove(&taker);
                    }
                }
                if let Some(place) = place.filter(|_| !is_connected(caller)) {
                    let rank = Rank::of(id, caller, place);
                    self.queues.remove_caller(rank, &caller.queue);
                }
            }
            Role::Taker { queue, .. } => {
                self.queues.entry(queue).takers.remove(&(entry.issued, id));
            }
            Role::Outbound { trunks, granted } => self.trunks.remove(id, trunks, *granted, place),
        }
        Some(entry)
    }
}
