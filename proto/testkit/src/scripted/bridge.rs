//! A minimal B2BUA for INVITEs with an `X-Dial` header.

use std::time::Duration;

use callring_proto::app::{Call, Dial, EndCause, Event, LegId, Message, Method, Reply};
use callring_proto::sip::dialog::DialogRole;

use super::app::AppState;

/// A flag in the application state that marks a bridged call.
const BRIDGED: u32 = 1 << 31;

fn number(message: &Message, name: &str) -> Option<u32> {
    message.header_named(name)?.trim().parse().ok()
}

/// Handles the event and returns true if the call is bridged.
///
/// `X-Dial` is the second leg's Request-URI, `X-Ring-Timeout` its ring timeout in seconds and
/// `X-Session` its Session-Expires. Its responses are forwarded to the caller, and the end of
/// either leg ends the other.
pub(crate) fn handle(call: &mut Call<'_, AppState>, event: &Event) -> bool {
    if let Event::Request {
        message,
        initial: true,
        ..
    } = event
        && let Some(target) = message.header_named("X-Dial")
    {
        call.state.0 |= BRIDGED;
        let mut dial = Dial::new(target, "\"us\" <sip:us@192.0.2.1>");
        dial.session_expires = number(message, "X-Session");
        if let Some(seconds) = number(message, "X-Ring-Timeout") {
            dial.ring_timeout = Duration::from_secs(seconds.into());
        }
        if !message.body().is_empty() {
            dial = dial.offer(message.body().to_vec());
        }
        call.dial(dial.header("X-From", message.call_id()));
        return true;
    }

    if call.state.0 & BRIDGED == 0 {
        return false;
    }
    bridge(call, event);
    true
}

fn bridge(call: &mut Call<'_, AppState>, event: &Event) {
    match event {
        Event::Progress { message, .. } => answer(call, message.status().unwrap_or(180), b""),
        Event::Response {
            method: Method::Invite,
            message,
            ..
        } => match message {
            Some(message) => {
                answer(call, message.status().unwrap_or(500), message.body());
            }
            None => answer(call, 408, b""),
        },
        Event::Request { id, .. } => call.respond(*id, Reply::new(200)),
        Event::Ended {
            cause: EndCause::Elsewhere,
            ..
        } => {}
        Event::Ended { cause, .. } => {
            if *cause == EndCause::Lost {
                if redial(call) {
                    return;
                }
                answer(call, 408, b""); // it rang with a dead Via address
            }

            let this = call.leg();
            let others: Vec<LegId> = call.legs().map(|(id, _)| id).collect();
            for leg in others.into_iter().filter(|leg| *leg != this) {
                call.at(leg).hang_up();
            }
        }
        _ => {}
    }
}

/// Redials a leg that was lost with its owner, if the INVITE has `X-Again`.
fn redial(call: &mut Call<'_, AppState>) -> bool {
    let invite = call
        .legs()
        .find_map(|(_, leg)| leg.open_invite())
        .map(|(_, invite)| invite)
        .filter(|invite| invite.header_named("X-Again").is_some());
    let target = invite
        .as_ref()
        .and_then(|invite| invite.header_named("X-Dial"));
    let Some(target) = target else {
        return false;
    };

    call.dial(Dial::new(target, "<sip:us@192.0.2.1>"));
    true
}

/// Responds to the caller's INVITE if it is still pending.
fn answer(call: &mut Call<'_, AppState>, status: u16, body: &[u8]) {
    let caller = call
        .legs()
        .find(|(_, leg)| leg.dialog().orientation == DialogRole::Uas);
    let Some((caller, _)) = caller else {
        return;
    };

    let mut caller = call.at(caller);
    if let Some((id, _)) = caller.open_invite() {
        let mut reply = Reply::new(status);
        if status == 422 {
            // The bridge forwards no header fields, but RFC 4028 6 requires this one.
            reply = reply.header("Min-SE", "90");
        }
        if !body.is_empty() {
            reply = reply.body("application/sdp", body.to_vec());
        }
        caller.respond(id, reply);
    }
}
