//! Tests of a leg through its public methods.

use callring_base::flow::{OutboundListener, Transport};
use callring_base::ids::{Incarnation, MemberId};
use callring_base::time::Duration;

use super::*;
use crate::testing::udp_flow;
use crate::write::ResponseBuilder;

fn flow() -> Flow {
    udp_flow("192.0.2.9:5060", "192.0.2.1")
}

fn egress(branch: &str) -> Egress {
    Egress {
        flow: flow(),
        branch: format!("z9hG4bK{branch}").into(),
        ack_branch: Some(format!("z9hG4bK{branch}ack").into()),
        cseq_floor: 0,
    }
}

fn request(method: &str, cseq: u32, to: &str, extra: &str) -> Message {
    let text = format!(
        "{method} sip:a@192.0.2.1 SIP/2.0\r\n\
         Via: SIP/2.0/UDP 192.0.2.9;branch=z9hG4bK{method}{cseq}\r\nMax-Forwards: 70\r\n\
         From: <sip:b@192.0.2.9>;tag=b\r\nTo: <sip:a@192.0.2.1>{to}\r\nCall-ID: c\r\n\
         CSeq: {cseq} {method}\r\nContact: <sip:b@192.0.2.9>\r\n{extra}Content-Length: 0\r\n\r\n"
    );
    Message::parse(text.into()).unwrap()
}

/// Releases all outputs and returns the messages sent.
fn sent(leg: &mut Leg, now: Instant) -> Vec<Message> {
    let mut sent = Vec::new();
    loop {
        let effects = leg.take_effects();
        if effects.is_empty() {
            return sent;
        }
        for effect in effects {
            match effect {
                Effect::Ready(outgoing) => leg.emit(outgoing, now),
                Effect::Send { bytes, .. } => {
                    sent.push(Message::parse(bytes).unwrap());
                }
                Effect::Event(_) => {}
            }
        }
    }
}

/// Delivers the peer's response to our request.
fn respond(leg: &mut Leg, request: &Message, status: u16, now: Instant) {
    let response = ResponseBuilder::new(request, status).to_tag("b");
    let response = response.contact("<sip:b@192.0.2.9>").build();
    let response = Message::parse(response.unwrap());
    leg.on_response(&response.unwrap(), now);
}

/// An incoming leg that we have accepted with 200.
fn accepted(method: &str, extra: &str) -> Leg {
    let now = Instant::START;
    let mut leg = Leg::incoming(request(method, 1, "", extra), &flow(), "us", now);
    let (id, _) = leg.open_requests().remove(0);
    assert_eq!(leg.respond(id, &Reply::new(200)), Ok(()));
    sent(&mut leg, now);
    leg
}

// The peer hangs up while our BYE waits for an ACK and our REFER is pending.
#[test]
fn ended_leg_has_no_pending_work() {
    let now = Instant::START;
    let mut leg = accepted("INVITE", "");
    let result = leg.request(Method::Refer, &[], None, 0, egress("refer"));
    assert!(result.is_ok() && !leg.hang_up(), "it waits for the ACK");
    let refer = sent(&mut leg, now).remove(0);
    leg.on_request(request("BYE", 2, ";tag=us", ""), &flow(), now);
    assert_eq!(leg.ended(), Some(EndCause::PeerBye));
    respond(&mut leg, &refer, 202, now);
    sent(&mut leg, now);
    assert!(leg.take_changed() && leg.is_quiescent(), "{leg:?}");
}

#[test]
fn request_that_moves_to_another_member_names_it_in_via() {
    let now = Instant::START;
    let mut leg = accepted("INVITE", "");
    leg.on_request(request("ACK", 1, ";tag=us", ""), &flow(), now);
    assert!(
        leg.request(Method::Options, &[], None, 0, egress("options"))
            .is_ok()
    );
    sent(&mut leg, now);
    let member = MemberId {
        node: flow().ingress,
        incarnation: Incarnation::default(),
    };
    let listener = OutboundListener {
        index: 0,
        transport: Transport::Tcp,
        advertise: "192.0.2.2".into(),
    };
    leg.move_to_registered_flow(&Flow::ours(member, listener, flow().remote, ""), now);
    let moved = sent(&mut leg, now).remove(0);
    let via = moved.header_named("Via").unwrap();
    assert!(
        via.starts_with("SIP/2.0/TCP 192.0.2.2;") && via.contains("z9hG4bKoptions"),
        "{via}"
    );
}

#[test]
fn cancel_of_a_spare_leg_repeats_the_request_uri_and_route() {
    let mut dial = Dial::new("sip:b-1@192.0.2.9:5060", "<sip:a@192.0.2.1>");
    dial.to = "<sip:b@example.com>".into();
    dial.routes = vec!["<sip:192.0.2.7;lr>".into()];
    let mut leg = Leg::outgoing(&dial, ["c", "us"], egress("dial")).unwrap();
    sent(&mut leg, Instant::START);
    let ringing = Message::parse(leg.presumed_180().unwrap().1).unwrap();
    let cancel = Message::parse(crate::orphan_2xx::late_cancel(&ringing).unwrap()).unwrap();
    assert_eq!(cancel.request_uri(), dial.target);
    assert_eq!(cancel.header_named("Route"), Some(&*dial.routes[0]));
}

#[test]
fn cancelled_reinvite_leaves_leg_established() {
    let now = Instant::START;
    let dial = Dial::new("sip:b@192.0.2.9:5060", "<sip:a@192.0.2.1>");
    let mut leg = Leg::outgoing(&dial, ["c", "us"], egress("dial")).unwrap();
    let invite = sent(&mut leg, now).remove(0);
    respond(&mut leg, &invite, 200, now);
    sent(&mut leg, now);
    let result = leg.request(Method::Invite, &[], None, 7, egress("again"));
    assert!(result.is_ok(), "{result:?}");
    let reinvite = sent(&mut leg, now).remove(0);
    respond(&mut leg, &reinvite, 180, now);
    leg.cancel_request(7);
    assert_eq!(*sent(&mut leg, now).remove(0).method(), Method::Cancel);
    assert!(leg.has_received_2xx() && !leg.is_cancelled());
}

// The subscriber rejects a NOTIFY, and then the granted duration passes.
#[test]
fn ended_subscription_does_not_expire() {
    let now = Instant::START;
    let mut leg = accepted("SUBSCRIBE", "Event: presence\r\nExpires: 60\r\n");
    assert!(leg.owes(OwedRequest::Notify, now));
    assert_eq!(
        leg.send_owed(OwedRequest::Notify, egress("notify"), now),
        Ok(())
    );
    let notify = sent(&mut leg, now).remove(0);
    respond(&mut leg, &notify, 481, now);
    assert_eq!(leg.ended(), Some(EndCause::Lost));
    leg.on_timeout(now + Duration::from_secs(50));
    assert!(leg.take_changed() && leg.next_deadline().is_none());
    leg.on_timeout(now + Duration::from_secs(70));
    assert!(!leg.take_changed());
    assert_eq!(leg.publish("text/plain", "x".into()), Err(CallError::Ended));
}

// The first ACK goes to a dead member, but the UA accepts our refresh. That must not excuse the
// missing ACK for the second 2xx.
#[test]
fn each_2xx_needs_its_own_ack() {
    let mut now = Instant::START;
    let mut leg = accepted("INVITE", "Allow: INVITE, ACK, BYE, UPDATE\r\n");
    leg.on_moved(&flow());
    leg.plan_refresh(now);
    assert!(leg.owes(OwedRequest::Refresh, now));
    assert_eq!(
        leg.send_owed(OwedRequest::Refresh, egress("update"), now),
        Ok(())
    );
    let update = sent(&mut leg, now).remove(0);
    respond(&mut leg, &update, 200, now);
    let mut pass = |leg: &mut Leg| {
        for _ in 0..40 {
            now += Duration::from_secs(1);
            leg.on_timeout(now);
            sent(leg, now);
        }
        now
    };
    let now = pass(&mut leg);
    assert!(
        !leg.is_unacked() && !leg.owes_bye(),
        "the UA has the session"
    );
    assert!(leg.take_changed() && leg.is_quiescent(), "{leg:?}");
    leg.on_request(request("INVITE", 2, ";tag=us", ""), &flow(), now);
    let (id, _) = leg.open_requests().remove(0);
    assert_eq!(leg.respond(id, &Reply::new(200)), Ok(()));
    sent(&mut leg, now);
    pass(&mut leg);
    assert!(leg.owes_bye(), "RFC 3261 13.3.1.4");
}

// The session of a peer without a Contact expires. The leg must not keep trying to send BYE.
#[test]
fn leg_ends_if_bye_cannot_be_built() {
    let extra = "Supported: timer\r\nSession-Expires: 90;refresher=uac\r\n";
    let invite = request("INVITE", 1, "", extra);
    let text = String::from_utf8_lossy(invite.bytes());
    let text = text.replace("Contact: <sip:b@192.0.2.9>\r\n", "");
    let mut now = Instant::START;
    let mut leg = Leg::incoming(Message::parse(text.into()).unwrap(), &flow(), "us", now);
    let (id, _) = leg.open_requests().remove(0);
    assert_eq!(leg.respond(id, &Reply::new(200)), Ok(()));
    while !leg.owes_bye() {
        sent(&mut leg, now);
        now += Duration::from_secs(1);
        leg.on_timeout(now);
    }
    assert!(matches!(leg.bye(egress("b")), Err(CallError::Write(_))));
    assert_eq!(leg.ended(), Some(EndCause::OwnBye));
    assert!(!leg.owes_bye() && leg.take_changed());
    assert!(leg.next_deadline().is_none_or(|at| at > now));
}

#[test]
fn update_in_an_early_dialog_starts_no_session_timer() {
    let now = Instant::START;
    let mut leg = Leg::incoming(request("INVITE", 1, "", ""), &flow(), "us", now);
    let timer = "Supported: timer\r\nSession-Expires: 90\r\n";
    leg.on_request(request("UPDATE", 2, ";tag=us", timer), &flow(), now);
    let (id, _) = leg.open_requests().remove(1);
    assert_eq!(leg.respond(id, &Reply::new(200)), Ok(()));
    sent(&mut leg, now);
    leg.on_timeout(now + Duration::from_secs(100));
    assert!(!leg.owes_bye());
}

#[test]
fn refresh_at_the_gate_is_dropped_when_the_peer_hangs_up() {
    let now = Instant::START;
    let mut leg = accepted("INVITE", "Allow: INVITE, ACK, BYE, UPDATE\r\n");
    leg.on_request(request("ACK", 1, ";tag=us", ""), &flow(), now);
    leg.plan_refresh(now);
    assert_eq!(
        leg.send_owed(OwedRequest::Refresh, egress("update"), now),
        Ok(())
    );

    leg.on_request(request("BYE", 2, ";tag=us", ""), &flow(), now);
    let statuses = Vec::from_iter(sent(&mut leg, now).iter().map(Message::status));
    assert_eq!(statuses, [Some(200)]);
    assert!(leg.take_changed() && leg.is_quiescent(), "{leg:?}");
}

/// Returns an established leg and the REFER that it has sent, whose CSeq the peer can use too.
fn referring() -> (Leg, Message) {
    let now = Instant::START;
    let mut leg = accepted("INVITE", "");
    leg.on_request(request("ACK", 1, ";tag=us", ""), &flow(), now);

    let egress = Egress {
        cseq_floor: 10,
        ..egress("refer")
    };
    assert!(leg.request(Method::Refer, &[], None, 0, egress).is_ok());
    let refer = sent(&mut leg, now).remove(0);
    (leg, refer)
}

/// Returns a leg with a REFER subscription in each direction, and the ID that both have.
fn referred_in_both_directions() -> (Leg, u32) {
    let now = Instant::START;
    let (mut leg, refer) = referring();
    respond(&mut leg, &refer, 202, now);

    let id = refer.cseq_number();
    let refer = request("REFER", id, ";tag=us", "Refer-To: <sip:c@192.0.2.3>\r\n");
    leg.on_request(refer, &flow(), now);
    let (request_id, _) = leg.open_requests().remove(0);
    assert_eq!(leg.respond(request_id, &Reply::new(202)), Ok(()));
    sent(&mut leg, now);
    (leg, id)
}

/// Sends the NOTIFY that is due, and returns it.
fn sent_notify(leg: &mut Leg, branch: &str) -> Message {
    assert_eq!(
        leg.send_owed(OwedRequest::Notify, egress(branch), Instant::START),
        Ok(())
    );
    sent(leg, Instant::START).remove(0)
}

#[test]
fn rejected_notify_ends_only_its_own_subscription() {
    let now = Instant::START;
    let (mut leg, id) = referred_in_both_directions();
    let notify = sent_notify(&mut leg, "notify");
    respond(&mut leg, &notify, 481, now);

    leg.notify(id, "SIP/2.0 180 Ringing", false);
    assert!(
        !leg.owes(OwedRequest::Notify, now),
        "the peer's subscription has ended"
    );

    let fields = format!("Event: refer;id={id}\r\nSubscription-State: active\r\n");
    leg.on_request(request("NOTIFY", id + 1, ";tag=us", &fields), &flow(), now);
    assert_eq!(leg.open_requests().len(), 1, "our subscription continues");
}

// The subscription in the other direction must not count as the NOTIFY's own.
#[test]
fn notify_of_an_ended_subscription_is_not_retried() {
    let now = Instant::START;
    let (mut leg, id) = referred_in_both_directions();
    let trying = sent_notify(&mut leg, "trying");
    leg.notify(id, "SIP/2.0 180 Ringing", false);
    let ringing = sent_notify(&mut leg, "ringing");

    respond(&mut leg, &trying, 481, now);
    respond(&mut leg, &ringing, 491, now);
    assert!(!leg.owes(OwedRequest::Notify, now + Duration::from_secs(2)));
}

#[test]
fn refer_sub_in_a_response_may_have_any_case_and_parameters() {
    for (value, is_subscribed) in [
        ("true", true),
        ("false", false),
        ("FALSE", false),
        ("false ;x=1", false),
    ] {
        let (mut leg, refer) = referring();
        let response = ResponseBuilder::new(&refer, 202).header("Refer-Sub", value);
        let response = Message::parse(response.build().unwrap()).unwrap();
        leg.on_response(&response, Instant::START);

        assert_eq!(
            leg.subscriptions().refer_expiry().is_some(),
            is_subscribed,
            "{value}"
        );
    }
}
