//! Connects a *taker*, which is a party that is dialled as `queue:NAME`, to the first caller of
//! that queue (QUEUES.md Q1).
//!
//! The caller's call dials the taker's over an internal dialog (SIP.md S7.2), and that leg answers
//! for the taker. Each call accepts only one such connection for a ticket. A call cannot dial
//! itself, so a caller of the taker's own call takes the taker's place instead.

use callring_app::internal_dialog::uri_for;
use callring_app::queues::{CallerStage, Role, TicketId};
use callring_app::{Message, Reply, RequestId};
use serde::{Deserialize, Serialize};

use super::arguments::StringList;
use super::commands::{Activity, Dial};
use super::party::{FAILED, Parties, PartyId};
use super::queue::report_exit;
use super::queue_ticket::TakenCaller;
use super::replacement;
use super::setup::LegSetup;
use crate::common::Headers;
use crate::routing::dialler::internal::{
    InternalTarget, NOT_REPLACEABLE, QUEUE_FIELD, ReplacementRequest,
};

/// What the caller's call shows as the target of its leg to a taker.
const TAKER_URI: &str = "sip:queue@callring.invalid";

/// The value of [`QUEUE_FIELD`], in JSON.
#[derive(Serialize, Deserialize)]
struct Connection {
    /// The number of the taker's ticket.
    ticket: u32,
    caller: TakenCaller,
}

/// Returns the command and the target with which the call of `caller` dials a taker.
pub(super) fn dial(taker: TicketId, caller: TakenCaller) -> (Dial, InternalTarget) {
    let target = InternalTarget {
        uri: uri_for(taker.call),
        party: TAKER_URI.to_owned(),
        tag: String::new(),
        is_early_only: false,
    };
    let connection = Connection {
        ticket: taker.number,
        caller,
    };
    let connection = serde_json::to_string(&connection).expect("all keys are strings");

    let dial = Dial {
        to: StringList(vec![target.uri.clone()]),
        headers: Headers(vec![(QUEUE_FIELD.to_owned(), connection)]),
        ..Dial::default()
    };
    (dial, target)
}

/// Returns the party that waits for a caller with the ticket of this number.
fn find_taker(parties: &Parties, ticket: u32) -> Option<PartyId> {
    parties.find(|party| {
        party.dial_wait.as_ref().is_some_and(|wait| {
            wait.ticket.number == ticket && matches!(wait.ticket.role, Role::Taker { .. })
        })
    })
}

/// Bridges a caller to the partner of a taker in the same call. The taker ends without an event.
///
/// The TwiML interpreter gets the taker's name as the `agent` of `dequeued`, and joins the two
/// itself.
pub(super) fn connect_locally(
    setup: &mut LegSetup<'_>,
    caller_id: PartyId,
    taker: TicketId,
    note: Option<String>,
) {
    let legs = &mut setup.legs;
    let Some(taker_id) = find_taker(legs.parties, taker.number) else {
        return;
    };
    let Some(partner_id) = legs.parties.partner_of(taker_id) else {
        let reason = "the first caller is a leg of this call, and the `dial` has no `join`";
        legs.warn(reason, "cannot take a caller from a queue");
        legs.parties[taker_id].cdr.status = 482;
        return legs.end_party(taker_id, FAILED);
    };

    let entry = legs.parties[caller_id].queue.take();
    let mut entry = entry.expect("the caller holds the ticket");
    entry.revise().stage = CallerStage::Connecting(taker);
    entry.note = note;
    let name = legs.parties[taker_id].name().to_owned();
    let agent = legs.is_twiml.then_some(&*name);
    report_exit(legs, caller_id, &entry, "connected", agent);

    legs.parties[taker_id].is_superseded = true;
    legs.end_party(taker_id, "hangup");
    if legs.is_twiml {
        return;
    }

    let partner = &legs.parties[partner_id];
    let is_partner_kept = partner
        .outlived_partners
        .contains(&legs.parties[taker_id].number);
    let kept = [(caller_id, entry.is_kept), (partner_id, is_partner_kept)];
    let kept = kept.into_iter().filter(|(_, is_kept)| *is_kept);
    let names = Vec::from_iter(kept.map(|(party_id, _)| legs.parties[party_id].name().to_owned()));
    legs.parties.set_kept(caller_id, partner_id, &names);

    legs.ivr().stop(caller_id, Some(Activity::Collect));
    legs.parties[caller_id].stop_prompt();
    setup.join_answered(caller_id, partner_id);
}

/// Handles the initial INVITE of an internal leg. Returns false if it is not from a queue's caller.
pub(super) fn on_invite(setup: &mut LegSetup<'_>, id: RequestId, invite: &Message) -> bool {
    let field = invite.header_named(QUEUE_FIELD);
    let Some(connection) = field.and_then(|json| serde_json::from_str::<Connection>(json).ok())
    else {
        return false;
    };

    let legs = &mut setup.legs;
    let is_allowed = |party_id: &PartyId| {
        let partner = legs.parties.partner_of(*party_id);
        let partner_leg = partner.and_then(|partner| legs.parties[partner].leg);
        let request = ReplacementRequest::of(invite);
        request.is_some_and(|request| !request.lacks_tls(&legs.call, partner_leg))
    };
    let Some(party_id) = find_taker(legs.parties, connection.ticket).filter(is_allowed) else {
        legs.call.respond(id, Reply::new(NOT_REPLACEABLE));
        return true;
    };

    if let Some(wait) = &mut legs.parties[party_id].dial_wait {
        wait.taken = Some(connection.caller);
    }
    replacement::pick_up(setup, party_id, id);
    true
}
