//! A caller's way through a queue: its entry, the agents that ring for it, and its exit (QUEUES.md
//! Q1).
//!
//! The host only proposes. The call accepts one assignment at a time, and dials each agent as a
//! party that the application does not see until it has answered.

use callring_app::queues::{Caller, CallerStage, Miss, QueueName, Role, Strategy};
use callring_app::{Command, HangupOptions};

use super::commands::Activity;
use super::enqueue_command::{Enqueue, QUEUE_PREFIX};
use super::events::AppEvent;
use super::inbox::InboxEntry;
use super::legs::Legs;
use super::pacing;
use super::party::{FAILED, LOST, Party, PartyId};
use super::queue_ticket::{DialWait, QueueEntry, new_ticket};
use super::stream_end_cause::StreamEnd;

/// Executes an `enqueue` command. If the party waits in that queue, only its options change.
pub(super) fn enter(legs: &mut Legs<'_>, party_id: PartyId, command: Enqueue) {
    let waiting_in = legs.parties[party_id].queue_wait();
    if waiting_in.is_none_or(|entry| entry.caller().queue.name != command.name) {
        leave(legs, party_id, "stopped");
        legs.schedule_answer(party_id);
        legs.parties.unjoin(party_id);
        if legs.parties[party_id].two_way_stream().is_some() {
            legs.end_main_stream(party_id, StreamEnd::Stopped);
        }
        legs.parties[party_id].is_held = false;
    }

    let mut caller = Caller {
        queue: QueueName {
            app: legs.settings.name.to_owned(),
            name: command.name.clone(),
        },
        priority: command.priority(),
        has_returned: false,
        max: command.max(),
        agents: command.agents().expect("the command has been checked"),
        ring: command.ring(),
        stage: CallerStage::Waiting,
        misses: Vec::new(),
    };

    let party = &mut legs.parties[party_id];
    let (ticket, position, note) = match party.queue.take() {
        Some(mut entry) => {
            let before = entry.revise();
            caller.has_returned = before.has_returned;
            caller.stage = before.stage.clone();
            *before = caller;
            (entry.ticket, entry.position, entry.note)
        }
        None => {
            let ticket = new_ticket(legs.numbers.next(), Role::Caller(caller), legs.now);
            (ticket, None, None)
        }
    };
    party.queue = Some(Box::new(QueueEntry {
        ticket,
        music: command.music,
        is_kept: command.keep,
        max_wait: command.max_wait_s.map(|seconds| seconds.0),
        is_overdue: false,
        position,
        note,
    }));
}

/// Makes a party wait for a caller, if its target is a queue.
pub(super) fn start_taker(legs: &mut Legs<'_>, party_id: PartyId, note: Option<String>) {
    let party = &mut legs.parties[party_id];
    let Some(dialing) = &mut party.dialing else {
        return;
    };
    let is_queue = |target: &mut String| target.starts_with(QUEUE_PREFIX);
    let Some(target) = dialing.untried.pop_if(is_queue) else {
        return;
    };

    let queue = QueueName {
        app: legs.settings.name.to_owned(),
        name: target[QUEUE_PREFIX.len()..].to_owned(),
    };
    let ticket = new_ticket(legs.numbers.next(), Role::Taker { queue, note }, legs.now);
    party.dial_wait = Some(Box::new(DialWait::new(ticket, dialing.ring_ms)));
    party.cdr.to = target;

    // Its partner gets ringback meanwhile, as from a phone that rings.
    party.has_rung = true;
    if legs.parties.partner_of(party_id).is_some() {
        legs.ring();
    }
}

/// Returns the parties that have been dialled for a caller.
fn attempts(legs: &Legs<'_>, caller: PartyId) -> Vec<PartyId> {
    let number = legs.parties[caller].number;
    let is_attempt = |party: &Party| {
        party
            .queue_attempt
            .as_ref()
            .is_some_and(|attempt| attempt.caller == number)
    };
    let ids = legs.parties.ids();
    ids.filter(|party_id| is_attempt(&legs.parties[*party_id]))
        .collect()
}

/// Detaches the parties that were dialled for a caller, and hangs up those that still ring.
fn drop_attempts(legs: &mut Legs<'_>, caller: PartyId, options: &HangupOptions) {
    for party_id in attempts(legs, caller) {
        legs.parties[party_id].queue_attempt = None;
        if legs.parties[party_id].is_dialing() {
            legs.cancel_forks(party_id, options);
            legs.hang_up(party_id);
        }
    }
}

/// Removes the events with a party's position that have not been delivered.
pub(super) fn withdraw_positions(legs: &mut Legs<'_>, party_id: PartyId) {
    let party = Some(legs.parties[party_id].number);
    legs.events.inbox.withdraw_if(|entry| {
        matches!(entry, InboxEntry::Event(event) if event.party == party && event.kind() == "queue_position")
    });
}

/// Reports the end of a party's wait to the application, the timeline and the CDRs.
pub(super) fn report_exit(
    legs: &mut Legs<'_>,
    party_id: PartyId,
    entry: &QueueEntry,
    reason: &str,
    agent: Option<&str>,
) {
    let queue = &entry.caller().queue.name;
    let ms = entry.waited(legs.now);
    let taker = match entry.caller().stage {
        CallerStage::Connecting(taker) if reason == "connected" => Some(taker.call),
        _ => None,
    };

    withdraw_positions(legs, party_id);
    let event = AppEvent::Dequeued {
        queue,
        reason,
        ms,
        agent,
        taker_call: taker.map(|key| key.to_string()),
        note: entry.note.as_deref().filter(|_| taker.is_some()),
    };
    legs.queue_event(party_id, &event);

    legs.record_wait(party_id, ms);
    let seconds = ms as f64 / 1_000.0;
    let text = format!("left the queue {queue:?} after {seconds:.1} s: {reason}");
    legs.call.push_command(Command::Note(text));
}

/// Gives up a party's ticket. If it still waits, the application gets `dequeued` with this reason.
pub(super) fn leave(legs: &mut Legs<'_>, party_id: PartyId, reason: &str) {
    let Some(entry) = legs.parties[party_id].queue.take() else {
        return;
    };

    drop_attempts(legs, party_id, &HangupOptions::default());
    if !entry.is_connected() {
        report_exit(legs, party_id, &entry, reason, None);
    }
}

/// Executes a `stop` command for the queue. It does nothing once the party has been connected.
pub(super) fn stop(legs: &mut Legs<'_>, party_id: PartyId) {
    if legs.parties[party_id].queue_wait().is_some() {
        leave(legs, party_id, "stopped");
    }
}

/// Returns `agent`, or the first of `agent2`, `agent3` and so on that no visible party has.
pub(super) fn agent_name(legs: &Legs<'_>) -> String {
    let mut names = (1..).map(|count| match count {
        1 => "agent".to_owned(),
        _ => format!("agent{count}"),
    });
    let is_free = |name: &String| {
        let party_id = legs.parties.by_name(name);
        party_id.is_none_or(|party_id| !legs.parties[party_id].is_live())
    };
    names.find(is_free).expect("the names do not run out")
}

/// Handles the answer of a party. If a queue has dialled it, returns the caller to join it to.
pub(super) fn on_answered(legs: &mut Legs<'_>, party_id: PartyId) -> Option<PartyId> {
    // The wait of a party that is dialled into a queue begins now.
    if let Some(entry) = &mut legs.parties[party_id].queue {
        entry.ticket.issued_ms = legs.now;
    }

    let attempt = legs.parties[party_id].queue_attempt.take()?;
    let caller_id = legs.parties.by_number(attempt.caller)?;
    let mut entry = legs.parties[caller_id].queue.take()?;
    drop_attempts(legs, caller_id, &HangupOptions::elsewhere());

    let agent = attempt.agent.as_ref();
    report_exit(
        legs,
        caller_id,
        &entry,
        "connected",
        agent.map(|agent| &*agent.target),
    );
    entry.revise().stage = CallerStage::Connected(agent.map(|agent| agent.identity.clone()));
    let awaits_join = entry.note.is_some();

    legs.ivr().stop(caller_id, Some(Activity::Collect));
    let name = agent_name(legs);
    legs.parties.reveal(party_id, name);
    legs.parties[party_id].queue_attempt = Some(attempt);

    let number = legs.parties[party_id].number;
    let caller = &mut legs.parties[caller_id];
    if entry.is_kept {
        caller.outlived_partners.insert(number);
    }
    caller.queue = Some(entry);
    caller.prompt_delays_join = false;
    if awaits_join {
        caller.stop_prompt();
    }
    (!awaits_join).then_some(caller_id)
}

/// Returns why an agent whose party has failed has not taken its caller.
fn miss_of(party: &Party) -> Miss {
    let is_declined = matches!(party.cdr.status, 486 | 600 | 603);
    if party.has_rung || is_declined {
        Miss::Unanswered
    } else {
        Miss::Unreachable
    }
}

/// Frees the agent of a party whose endpoint another has replaced, as in an attended transfer.
pub(super) fn on_replaced(legs: &mut Legs<'_>, party_id: PartyId) {
    if let Some(attempt) = legs.parties[party_id].queue_attempt.take()
        && let Some(caller_id) = legs.parties.by_number(attempt.caller)
    {
        legs.parties[caller_id].queue = None;
    }
}

/// Frees the agent of a party for which another phone answers.
pub(super) fn on_picked_up(party: &mut Party) {
    if let Some(attempt) = &mut party.queue_attempt {
        attempt.agent = None;
    }
}

pub(super) fn on_timer(legs: &mut Legs<'_>, party_id: PartyId) {
    if let Some(entry) = &mut legs.parties[party_id].queue
        && entry
            .deadline()
            .is_some_and(|deadline| deadline <= legs.now)
    {
        entry.is_overdue = true;
        // No further agents join those that ring, or the ringing might never end.
        entry.revise().ring.strategy = Strategy::LongestIdle;
    }
    pacing::on_timer(legs, party_id);
}

/// Returns whether a party has dialled the queue in which it waits, and so could take itself.
fn dials_own_queue(legs: &Legs<'_>, party_id: PartyId) -> bool {
    let entry = legs.parties[party_id].queue_wait();
    let own = entry.map(|entry| &entry.caller().queue);
    let paired = legs.parties.paired_with(party_id).into_iter();
    paired
        .filter_map(|other| legs.parties[other].dial_wait.as_ref())
        .any(|wait| matches!(&wait.ticket.role, Role::Taker { queue, .. } if Some(queue) == own))
}

/// Takes the parties out of their queues that no longer wait for an agent.
pub(super) fn reconcile(legs: &mut Legs<'_>) {
    for party_id in legs.parties.ids() {
        if legs.parties[party_id].queue.is_none() {
            continue;
        }
        let is_bridged = legs.parties.bridged_to(party_id).is_some();
        let party = &mut legs.parties[party_id];
        let entry = party.queue.as_mut().expect("the party has an entry");

        if entry.is_connected() {
            entry.note.take_if(|_| is_bridged);
        } else if is_bridged {
            leave(legs, party_id, "joined");
        } else if party.is_hangup_pending {
            leave(legs, party_id, "left");
        } else if entry.is_overdue && entry.caller().stage == CallerStage::Waiting {
            leave(legs, party_id, "timeout");
        } else if dials_own_queue(legs, party_id) {
            leave(legs, party_id, "stopped");
        }
    }

    // The attempts that have failed lead to no event, so they need not wait for the application,
    // behind which they would pile up in an outage.
    let is_failed_attempt = |party: &Party| {
        party.is_superseded
            && !party.is_live()
            && party.cdr.answered_ms.is_none()
            && !party.cdr.incoming
    };
    while let Some(party_id) = legs.parties.find(is_failed_attempt) {
        let number = legs.parties[party_id].number;
        legs.events.inbox.withdraw(&InboxEntry::PartyEnded(number));
        legs.parties.remove(number, legs.now);
    }
}

impl Legs<'_> {
    /// Handles the end of a party, before its partners are hung up.
    pub(super) fn end_waits(&mut self, party_id: PartyId, cause: &str) {
        pacing::on_party_ending(self, party_id);

        // The two legs of a connection that awaits its `join` end together, like bridged ones.
        let entry = self.parties[party_id].queue.as_ref();
        let awaits_join = entry.is_some_and(|entry| entry.is_connected() && entry.note.is_some());
        let takers = if awaits_join {
            attempts(self, party_id)
        } else {
            Vec::new()
        };
        leave(self, party_id, "left");
        for taker in takers {
            self.hang_up(taker);
        }

        let party = &mut self.parties[party_id];
        let miss = (cause == FAILED).then(|| miss_of(party));
        let is_dialing = party.is_dialing();
        let Some(attempt) = party.queue_attempt.take() else {
            return;
        };
        let Some(caller_id) = self.parties.by_number(attempt.caller) else {
            return;
        };
        let is_bridged = self.parties.bridged_to(caller_id) == Some(party_id);
        let Some(entry) = &mut self.parties[caller_id].queue else {
            return;
        };
        let identity = attempt.agent.map(|agent| agent.identity);

        if is_dialing {
            entry.note = None;
            let caller = entry.revise();
            let mut ringing = caller.stage.agents().to_vec();
            ringing.retain(|other| Some(other) != identity.as_ref());
            caller.stage = match ringing.is_empty() {
                true => CallerStage::Waiting,
                false => CallerStage::Ringing(ringing),
            };
            caller.misses.extend(identity.zip(miss));
        } else if cause == LOST && (is_bridged || entry.note.is_some()) {
            entry.ticket.issued_ms = self.now;
            entry.note = None;
            entry.position = None;
            entry.is_overdue = false;
            let caller = entry.revise();
            caller.has_returned = true;
            caller.stage = CallerStage::Waiting;
            caller.misses = Vec::from_iter(identity.zip(Some(Miss::Unreachable)));
            self.parties.unjoin(party_id);
        } else {
            let ends_caller = entry.note.is_some() && !entry.is_kept;
            self.parties[caller_id].queue = None;
            if ends_caller {
                self.hang_up(caller_id);
            }
        }
    }
}
