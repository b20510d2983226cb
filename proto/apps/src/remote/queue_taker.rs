//! Connects a *taker*, which is a party that is dialled as `queue:NAME`, to the first caller of
//! that queue (QUEUES.md Q1).
//!
//! The caller's call dials the taker's over an internal dialog (SIP.md S7.2), and that leg answers
//! for the taker. Each call accepts only one such connection for a ticket.

use callring_app::internal_dialog::uri_for;
use callring_app::queues::{Role, TicketId};
use callring_app::{Message, Reply, RequestId};
use serde::{Deserialize, Serialize};

use super::arguments::StringList;
use super::commands::Dial;
use super::party::{Party, PartyId};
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

/// Handles the initial INVITE of an internal leg. Returns false if it is not from a queue's caller.
pub(super) fn on_invite(setup: &mut LegSetup<'_>, id: RequestId, invite: &Message) -> bool {
    let field = invite.header_named(QUEUE_FIELD);
    let Some(connection) = field.and_then(|json| serde_json::from_str::<Connection>(json).ok())
    else {
        return false;
    };

    let legs = &mut setup.legs;
    let is_taker = |party: &Party| {
        party.dial_wait.as_ref().is_some_and(|wait| {
            wait.ticket.number == connection.ticket
                && matches!(wait.ticket.role, Role::Taker { .. })
        })
    };
    let is_allowed = |party_id: &PartyId| {
        let partner = legs.parties.partner_of(*party_id);
        let partner_leg = partner.and_then(|partner| legs.parties[partner].leg);
        let request = ReplacementRequest::of(invite);
        request.is_some_and(|request| !request.lacks_tls(&legs.call, partner_leg))
    };
    let Some(party_id) = legs.parties.find(is_taker).filter(is_allowed) else {
        legs.call.respond(id, Reply::new(NOT_REPLACEABLE));
        return true;
    };

    if let Some(wait) = &mut legs.parties[party_id].dial_wait {
        wait.taken = Some(connection.caller);
    }
    replacement::pick_up(setup, party_id, id);
    true
}
