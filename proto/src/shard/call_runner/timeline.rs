//! Derives the timeline of a call from its application's events and commands.

use callring_app::{Dial, Event};
use callring_base::cdr::CdrTransfer;
use callring_sip::effect::{EndCause, LegId};
use callring_sip::leg::Leg;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::sdp::Direction;
use callring_sip::sdp::description::Description;

use super::CallRunner;
use crate::io::{CallEvent, Step};
use crate::shard::common::truncate_text;

impl CallRunner<'_> {
    /// Adds an event to the call's timeline.
    pub(super) fn add_to_timeline(&mut self, event: CallEvent) {
        self.cx.trace_step(self.key, Step::Event(event));
    }

    /// Observes an event before the application receives it.
    pub(super) fn add_app_event_to_timeline(&mut self, id: LegId, event: &Event) {
        let leg = self.call.sip.leg(id);
        let Some(leg) = leg.filter(|_| self.cx.tracer.rules.is_some()) else {
            return;
        };

        let is_outgoing = leg.is_outgoing();
        let response = |status| CallEvent::Response {
            leg: id,
            remote: leg.remote_address(),
            status,
        };
        let event = match event {
            Event::Request {
                message,
                initial: false,
                ..
            } => match hold_change(leg, message) {
                Some(is_held) => CallEvent::Hold {
                    leg: id,
                    is_outgoing,
                    is_held,
                },
                None => return,
            },
            // The mark 0 identifies the initial INVITE of an outgoing leg.
            Event::Progress { mark: 0, message } if is_outgoing => response(message.status()),
            Event::Response {
                mark: 0,
                method: Method::Invite,
                message,
            } if is_outgoing => response(message.as_ref().and_then(status_from_callee)),
            // The end of any other call names the party that has hung up.
            Event::Ended {
                cause: EndCause::PeerBye,
                message: Some(_),
            } if self.call.lingering.is_some() => CallEvent::HungUp {
                leg: id,
                is_outgoing,
            },
            _ => return,
        };
        self.add_to_timeline(event);
    }

    pub(super) fn add_dial_to_timeline(&mut self, leg: LegId, dial: &Dial, peer: Option<&str>) {
        self.add_to_timeline(CallEvent::Dialled {
            leg,
            target: shown_uri(&dial.target),
            peer: peer.map(str::to_owned),
        });
    }

    pub(super) fn add_transfer_to_timeline(&mut self, transfer: &CdrTransfer) {
        self.add_to_timeline(CallEvent::Transfer {
            method: transfer.kind,
            by: shown_uri(&transfer.by),
            to: shown_uri(&transfer.to),
            status: transfer.status,
        });
    }
}

/// Returns a URI without its password, its parameters and its headers, which may contain a PIN or
/// other credentials.
pub(super) fn shown_uri(uri: &str) -> String {
    let host_at = uri.find('@').unwrap_or(0);
    let end = uri[host_at..].find([';', '?']);
    let uri = end.map_or(uri, |end| &uri[..host_at + end]);
    if let Some((login, host)) = uri.split_once('@')
        && let Some((password_at, _)) = login.match_indices(':').nth(1)
    {
        return truncate_text(&format!("{}@{host}", &login[..password_at]));
    }
    truncate_text(uri)
}

/// Returns the status that the callee has sent. A leg turns a rejection of our credentials into a
/// 500, and names the original status in a Reason header.
fn status_from_callee(response: &Message) -> Option<u16> {
    match response.status()? {
        500 => match response.header_named("Reason") {
            Some("SIP;cause=401") => Some(401),
            Some("SIP;cause=407") => Some(407),
            _ => Some(500),
        },
        status => Some(status),
    }
}

/// Returns whether an in-dialog offer holds the leg (RFC 3264 8.4), if that is a change. Our last
/// SDP shows the state before it.
fn hold_change(leg: &Leg, request: &Message) -> Option<bool> {
    if !matches!(request.method(), Method::Invite | Method::Update) {
        return None;
    }

    let is_held = !first_direction(request.sdp())?.receives();
    let was_held = !first_direction(&leg.dialog().session.local)?.sends();
    (is_held != was_held).then_some(is_held)
}

fn first_direction(sdp: &[u8]) -> Option<Direction> {
    let description = Description::parse(sdp);
    let stream = description.enabled().next()?;
    Some(description.direction_of(stream))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uri_is_shown_without_credentials() {
        let uri = "sip:alice:secret@example.com:5060;pin=1?Authorization=x";
        assert_eq!(shown_uri(uri), "sip:alice@example.com:5060");
        assert_eq!(shown_uri("sip:[::1]:5060"), "sip:[::1]:5060");
    }
}
