//! Applies the host's orders to a call: a place, a refusal or an assignment (QUEUES.md Q1).

use callring_app::Command;
use callring_app::queues::{Assignment, CallerStage, Instruction, Order, Position};

use super::arguments::{Name, Seconds, StringList, is_uri};
use super::commands::Dial;
use super::events::AppEvent;
use super::legs::Legs;
use super::party::{Party, PartyId};
use super::queue::{agent_name, leave, withdraw_positions};
use super::queue_ticket::{QueueAttempt, TakenCaller};
use super::setup::LegSetup;
use super::{pacing, queue_taker};

/// Applies an order of the host.
pub(super) fn on_order(setup: &mut LegSetup<'_>, order: Order) {
    let legs = &mut setup.legs;
    let holds_ticket = |party: &Party| {
        let entry = party.queue_wait();
        entry.is_some_and(|entry| entry.ticket.number == order.number)
    };
    let Some(party_id) = legs.parties.find(holds_ticket) else {
        return pacing::on_order(legs, order);
    };
    let entry = legs.parties[party_id].queue.as_mut();
    let entry = entry.expect("the party holds the ticket");

    match order.instruction {
        Instruction::Place(place, position) => {
            entry.ticket.place.get_or_insert(place);
            if let Some(position) = position {
                on_position(legs, party_id, position);
            }
        }
        Instruction::Refuse if entry.ticket.place.is_none() => leave(legs, party_id, "full"),
        Instruction::Assign(revision, assignment) if revision == entry.ticket.revision => {
            accept(setup, party_id, assignment);
        }
        Instruction::Refuse | Instruction::Assign(..) => {}
    }
}

fn on_position(legs: &mut Legs<'_>, party_id: PartyId, mut position: Position) {
    let Some(entry) = &mut legs.parties[party_id].queue else {
        return;
    };
    let before = entry.position;
    // A new host has no estimate yet.
    position.interval_ms = position
        .interval_ms
        .or(before.and_then(|before| before.interval_ms));
    entry.position = Some(position);
    if before.is_some_and(|before| before.position == position.position) {
        return;
    }

    withdraw_positions(legs, party_id);
    let party = &legs.parties[party_id];
    let standing = party
        .queue
        .as_ref()
        .and_then(|entry| entry.standing(legs.now));
    let standing = standing.expect("the entry has a position");
    let event = match before {
        Some(_) => AppEvent::QueuePosition(standing),
        None => {
            let text = format!(
                "entered the queue {:?} as number {}",
                standing.queue, position.position
            );
            legs.call.push_command(Command::Note(text));
            AppEvent::Queued(standing)
        }
    };
    party.queue_event(&mut legs.events.inbox, &event);
}

/// Dials a party for a caller. The application does not see it yet.
fn dial_for(setup: &mut LegSetup<'_>, attempt: QueueAttempt, mut dial: Dial) -> PartyId {
    dial.name = Some(Name(agent_name(&setup.legs)));
    let party_id = setup.dial(dial);
    let party = &mut setup.legs.parties[party_id];
    party.is_superseded = true;
    party.queue_attempt = Some(attempt);
    party_id
}

fn accept(setup: &mut LegSetup<'_>, party_id: PartyId, assignment: Assignment) {
    let now = setup.legs.now;
    let party = &mut setup.legs.parties[party_id];
    let number = party.number;
    // The agent of a party that we have dialled sees that party's number.
    let from = Some(party.cdr.to.clone())
        .filter(|to| !party.cdr.incoming && to.starts_with("sip") && is_uri(to));
    let entry = party.queue.as_mut().expect("the party holds the ticket");
    let waited = entry.waited(now);
    let caller = entry.revise();
    caller.misses.clear();

    match assignment {
        Assignment::Agents(agents) => {
            caller.stage.add_ringing(&agents);
            let ring_s = Some(Seconds(caller.ring.ring_ms));
            for agent in agents {
                let dial = Dial {
                    to: StringList(vec![agent.target.clone()]),
                    from: from.clone(),
                    ring_s,
                    ..Dial::default()
                };
                let attempt = QueueAttempt {
                    caller: number,
                    agent: Some(agent),
                };
                dial_for(setup, attempt, dial);
            }
        }
        Assignment::Taker(taker, note) if taker.call == setup.legs.call.id() => {
            queue_taker::connect_locally(setup, party_id, taker, note);
        }
        Assignment::Taker(taker, note) => {
            caller.stage = CallerStage::Connecting(taker);
            entry.note = note;
            let caller = TakenCaller {
                call: setup.legs.call.id(),
                waited_ms: waited,
                leg: (setup.legs.is_twiml).then(|| setup.legs.parties[party_id].name().to_owned()),
            };
            let (dial, target) = queue_taker::dial(taker, caller);
            let attempt = QueueAttempt {
                caller: number,
                agent: None,
            };
            let dialled = dial_for(setup, attempt, dial);
            setup.legs.parties[dialled].internal_target = Some(target);
        }
        Assignment::Trunk(_) => {}
    }
}
