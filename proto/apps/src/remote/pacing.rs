//! Lets the first party of an originated call wait for a free channel of a trunk (QUEUES.md Q7).

use callring_app::queues::{Assignment, Instruction, Order, Role, WaitingDial};
use callring_app::{Command, Dial, EndedBy, PeerTable, Reason};

use super::inbox::InboxEntry;
use super::legs::Legs;
use super::party::{FAILED, Party, PartyId};
use super::queue_ticket::{DialWait, new_ticket};
use super::settings::Settings;
use crate::common::{Ms, clear_if_due, peer_table};
use crate::routing::Router;

/// Returns the peer of a target, if that has a limit.
fn trunk_of<'a>(target: &str, router: &'a dyn Router, peers: &PeerTable) -> Option<&'a str> {
    router.peer_of(target).filter(|peer| {
        let rules = peers.named(peer);
        rules.is_some_and(|rules| rules.max_calls.is_some() || rules.max_cps.is_some())
    })
}

/// Returns the trunks of the targets that are not down, as a ticket lists them. The list ends with
/// the first target without limits.
pub(super) fn trunks(
    targets: &[String],
    router: &dyn Router,
    peers: &PeerTable,
) -> Vec<Option<String>> {
    let mut trunks = Vec::new();
    for target in targets
        .iter()
        .filter(|target| !peers.is_target_down(target))
    {
        let trunk = trunk_of(target, router, peers).map(str::to_owned);
        if !trunks.contains(&trunk) && trunks.last() != Some(&None) {
            trunks.push(trunk);
        }
    }
    trunks
}

/// Makes a party wait for up to `timeout`, if its first target has a limit.
pub(super) fn start(legs: &mut Legs<'_>, party_id: PartyId, timeout: Ms) {
    let party = &mut legs.parties[party_id];
    let Some(dialing) = party
        .dialing
        .as_ref()
        .filter(|dialing| !dialing.is_emergency)
    else {
        return;
    };

    let trunks = trunks(&dialing.untried, legs.router, peer_table(&legs.call));
    if timeout > 0 && matches!(trunks.first(), Some(Some(_))) {
        party.cdr.to = super::events::truncate(&dialing.untried[0]).to_owned();
        let role = Role::Outbound {
            trunks,
            granted: None,
        };
        let ticket = new_ticket(legs.numbers.next(), role, legs.now);
        party.dial_wait = Some(Box::new(DialWait::new(ticket, timeout)));
    }
}

/// Describes a party that has waited for a trunk, until it is dialled.
pub(super) fn waiting_dial(party: &Party, settings: &Settings) -> Option<WaitingDial> {
    let wait = party.dial_wait.as_ref().filter(|wait| !wait.is_dialled)?;
    let Role::Outbound { trunks, .. } = &wait.ticket.role else {
        return None;
    };
    let from = party.dialing.as_ref()?.from.clone();
    Some(WaitingDial {
        from: from.unwrap_or_else(|| settings.default_from()),
        to: party.cdr.to.clone(),
        trunks: trunks.iter().flatten().cloned().collect(),
    })
}

/// Applies an order of the host.
pub(super) fn on_order(legs: &mut Legs<'_>, order: Order) {
    let holds_ticket = |party: &Party| {
        let wait = party.dial_wait.as_ref();
        party.waits_for_trunk() && wait.is_some_and(|wait| wait.ticket.number == order.number)
    };
    let Some(party_id) = legs.parties.find(holds_ticket) else {
        return;
    };
    let party = &mut legs.parties[party_id];
    let (Some(wait), Some(dialing)) = (&mut party.dial_wait, &mut party.dialing) else {
        return;
    };
    let ticket = &mut wait.ticket;

    match (order.instruction, &mut ticket.role) {
        (Instruction::Place(place, _), _) => _ = ticket.place.get_or_insert(place),
        (
            Instruction::Assign(revision, Assignment::Trunk(index)),
            Role::Outbound { trunks, granted },
        ) if revision == ticket.revision && index < trunks.len() => {
            // The other targets follow, in case those of this trunk fail.
            let peers = peer_table(&legs.call);
            let trunk = trunks[index].as_deref();
            let is_other = |target: &String| trunk_of(target, legs.router, peers) != trunk;
            dialing.untried.sort_by_cached_key(is_other);

            *granted = Some(index);
            ticket.revision += 1;
            wait.until = None;
            let waited = legs.now.saturating_sub(ticket.issued_ms);
            on_granted(legs, party_id, waited);
        }
        _ => {}
    }
}

fn on_granted(legs: &mut Legs<'_>, party_id: PartyId, waited: Ms) {
    legs.record_wait(party_id, waited);
    let seconds = waited as f64 / 1_000.0;
    let text = format!("got a channel of its trunk after {seconds:.1} s");
    legs.call.push_command(Command::Note(text));

    // The TwiML interpreter reports the call as initiated.
    if legs.is_twiml {
        legs.events
            .inbox
            .push(InboxEntry::Timer("dialled".to_owned()));
    }
}

/// Returns whether the party's next INVITE, to this peer, uses the channel that it was granted.
/// That includes one that replaces an INVITE which a failed member has sent.
pub(super) fn use_grant(party: &mut Party, peer: Option<&str>) -> bool {
    let Some(wait) = &mut party.dial_wait else {
        return false;
    };
    let Role::Outbound {
        trunks,
        granted: Some(index),
    } = &wait.ticket.role
    else {
        return false;
    };

    wait.is_dialled = true;
    peer.is_some() && trunks[*index].as_deref() == peer
}

/// Fails a party that has waited too long, for a trunk or for a caller.
pub(super) fn on_timer(legs: &mut Legs<'_>, party_id: PartyId) {
    let party = &mut legs.parties[party_id];
    let waits_for_trunk = party.waits_for_trunk();
    let Some(wait) = &mut party.dial_wait else {
        return;
    };
    if !clear_if_due(&mut wait.until, legs.now) {
        return;
    }

    party.cdr.status = if waits_for_trunk { 503 } else { 408 };
    if waits_for_trunk {
        legs.call
            .explain_end(Reason::PeerLimit.by(EndedBy::Callring));
        let message = "an outbound call has expired";
        legs.warn("its trunk had no free channel within wait_s", message);
    }
    legs.end_party(party_id, FAILED);
}

pub(super) fn on_party_ending(legs: &mut Legs<'_>, party_id: PartyId) {
    let party = &mut legs.parties[party_id];
    let undialled = waiting_dial(party, legs.settings).filter(|_| party.waits_for_trunk());
    let Some((wait, dial)) = party.dial_wait.take().zip(undialled) else {
        return;
    };

    let waited = legs.now.saturating_sub(wait.ticket.issued_ms);
    legs.record_wait(party_id, waited);

    // The call has had no leg, so only this gives its history and its CDR the numbers.
    let invite = Dial {
        to: format!("<{}>", dial.to),
        ..Dial::new(&dial.to, &format!("<{}>", dial.from))
    };
    legs.call.skip_target(&dial.trunks[0], invite);
}
