//! Tests that the test user agent itself follows RFC 3261, so that any failure it detects is the
//! node's.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use callring_base::flow::Transport;
use callring_sip::digest::Login;
use callring_sip::sdp::Media;
use callring_sip::write::cancel_of;
use callring_sip::{HeaderName, Message, Method, RequestBuilder, ResponseBuilder};

const MS: Duration = Duration::from_millis(1);
const TAG: &str = "server1";

fn new_agent() -> Agent {
    Agent::new("127.0.0.1:40000".parse().unwrap(), "s")
}

fn node() -> SocketAddr {
    "127.0.0.1:5060".parse().unwrap()
}

fn other() -> SocketAddr {
    "127.0.0.1:5070".parse().unwrap()
}

fn sent(agent: &mut Agent) -> Vec<(SocketAddr, Message)> {
    std::iter::from_fn(|| agent.poll_send())
        .map(|out| (out.to, Message::parse(out.bytes).unwrap()))
        .collect()
}

fn only_sent(agent: &mut Agent) -> (SocketAddr, Message) {
    let mut all = sent(agent);
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

fn respond(agent: &mut Agent, now: Duration, request: &Message, status: u16) {
    let mut builder = ResponseBuilder::new(request, status).source(agent.addresses.local);
    if status > 100 {
        builder = builder.to_tag(TAG).contact("<sip:answer@127.0.0.1:5060>");
    }
    agent.on_datagram(now, node(), builder.build().unwrap());
}

/// The times in milliseconds at which messages are sent if no response arrives.
fn schedule(agent: &mut Agent) -> Vec<u128> {
    let mut times = Vec::new();
    while let Some(at) = agent.deadline() {
        agent.on_time(at);
        times.extend(sent(agent).iter().map(|_| at.as_millis()));
    }
    times
}

fn answered(agent: &mut Agent) -> CallNo {
    let (call, _) = agent.invite(MS, node(), "sip:answer@127.0.0.1:5060", AckRule::Same);
    let (_, invite) = only_sent(agent);
    respond(agent, 2 * MS, &invite, 200);
    assert_eq!(only_sent(agent).1.method(), &Method::Ack);
    call
}

fn incoming(agent: &Agent, call: CallNo, method: Method, cseq: u32, branch: &str) -> Bytes {
    let call = agent.call(call);
    RequestBuilder::new(method, "sip:phone@127.0.0.1:40000")
        .via(Transport::Udp, "127.0.0.1:5060", format!("z9hG4bK{branch}"))
        .from(call.remote.as_str())
        .to(call.local.as_str())
        .call_id(call.call_id.as_str())
        .cseq(cseq)
        .contact("<sip:answer@127.0.0.1:5060>")
        .build()
        .unwrap()
}

#[test]
fn requests_are_retransmitted_on_timers_a_and_e() {
    let mut agent = new_agent();
    let (call, _) = agent.invite(
        Duration::ZERO,
        node(),
        "sip:answer@127.0.0.1:5060",
        AckRule::Same,
    );
    assert_eq!(only_sent(&mut agent).1.method(), &Method::Invite);
    assert_eq!(
        schedule(&mut agent),
        [500, 1500, 3500, 7500, 15500, 31500],
        "Timer A"
    );
    assert_eq!(
        agent.call(call).state,
        CallState::Ended(End::Unreachable),
        "Timer B"
    );
    let mut agent = new_agent();
    let call = answered(&mut agent);
    let start = Duration::from_secs(100);
    agent.on_time(start);
    let bye = agent.request(start, call, Method::Bye, other());
    assert_eq!(only_sent(&mut agent).0, other());
    let times: Vec<u128> = schedule(&mut agent).iter().map(|t| t - 100_000).collect();
    let e = [
        500, 1500, 3500, 7500, 11500, 15500, 19500, 23500, 27500, 31500,
    ];
    assert_eq!(times, e, "Timer E");
    assert!(matches!(
        agent.exchange(bye).outcome,
        Some(Outcome::TimedOut(_))
    ));
    assert_eq!(agent.exchange(bye).transmissions, 11);
}

#[test]
fn provisional_response_stops_invite_retransmission() {
    let mut agent = new_agent();
    let (call, invite) = agent.invite(
        Duration::ZERO,
        node(),
        "sip:answer@127.0.0.1:5060",
        AckRule::Same,
    );
    let (_, request) = only_sent(&mut agent);
    respond(&mut agent, MS, &request, 100);
    assert_eq!(agent.call(call).state, CallState::Calling);
    respond(&mut agent, MS, &request, 180);
    assert_eq!(agent.call(call).state, CallState::Ringing);
    assert!(schedule(&mut agent).is_empty());
    assert!(agent.exchange(invite).outcome.is_none());
}

#[test]
fn each_success_is_acked_and_the_dialog_is_kept() {
    let mut agent = new_agent();
    let (no, _) = agent.invite(MS, node(), "sip:answer@127.0.0.1:5060", AckRule::Wait);
    let (_, invite) = only_sent(&mut agent);
    respond(&mut agent, 2 * MS, &invite, 200);
    assert!(sent(&mut agent).is_empty(), "the request is delayed");
    agent.ack(no, other());
    let (to, ack) = only_sent(&mut agent);
    assert_eq!((to, ack.cseq_number()), (other(), 1));
    assert_eq!(ack.to_tag(), Some(TAG));
    assert_ne!(ack.branch(), invite.branch());
    respond(&mut agent, 3 * MS, &invite, 200);
    assert_eq!(only_sent(&mut agent), (other(), ack), "a repeated 2xx");
    assert_eq!(agent.call(no).target, "sip:answer@127.0.0.1:5060");
    agent.request(4 * MS, no, Method::Info, other());
    let (_, info) = only_sent(&mut agent);
    assert_eq!((info.cseq_number(), info.to_tag()), (2, Some(TAG)));
}

#[test]
fn rejection_is_acked_in_the_invite_transaction() {
    let mut agent = new_agent();
    let (no, _) = agent.invite(MS, node(), "sip:answer@127.0.0.1:5060", AckRule::Same);
    let (_, invite) = only_sent(&mut agent);
    respond(&mut agent, 2 * MS, &invite, 503);
    let (_, ack) = only_sent(&mut agent);
    assert_eq!(
        (ack.method(), ack.branch()),
        (&Method::Ack, invite.branch())
    );
    assert_eq!(agent.call(no).state, CallState::Ended(End::Refused(503)));
}

#[test]
fn a_bye_is_answered_once_and_replayed() {
    let mut agent = new_agent();
    let no = answered(&mut agent);
    let bye = incoming(&agent, no, Method::Bye, 7, "one");
    agent.on_datagram(3 * MS, node(), bye.clone());
    let first = only_sent(&mut agent);
    assert_eq!((first.0, first.1.status()), (node(), Some(200)));
    agent.on_datagram(4 * MS, other(), bye);
    assert_eq!(only_sent(&mut agent), first);
    assert_eq!(agent.call(no).state, CallState::Ended(End::Remote));
    assert_eq!(agent.call(no).incoming[0].repeats, 1);
    let again = incoming(&agent, no, Method::Bye, 8, "two");
    agent.on_datagram(5 * MS, node(), again);
    assert_eq!(only_sent(&mut agent).1.status(), Some(481));
}

#[test]
fn unknown_dialog_or_old_cseq_is_rejected() {
    let mut agent = new_agent();
    let no = answered(&mut agent);
    let info = incoming(&agent, no, Method::Info, 7, "one");
    agent.on_datagram(3 * MS, node(), info);
    assert_eq!(only_sent(&mut agent).1.status(), Some(200));
    let late = incoming(&agent, no, Method::Info, 7, "two");
    agent.on_datagram(3 * MS, node(), late);
    assert_eq!(only_sent(&mut agent).1.status(), Some(500));
    agent.calls[no.0].remote_tag = Some("else".into());
    let stray = incoming(&agent, no, Method::Info, 9, "three");
    agent.on_datagram(3 * MS, node(), stray);
    assert_eq!(only_sent(&mut agent).1.status(), Some(481));
}

#[test]
fn reinvite_2xx_is_retransmitted_until_acked() {
    let mut agent = new_agent();
    let no = answered(&mut agent);
    agent.on_time(TRANSACTION_TIMEOUT * 2);
    let now = TRANSACTION_TIMEOUT * 2;
    let reinvite = incoming(&agent, no, Method::Invite, 7, "one");
    agent.on_datagram(now, node(), reinvite);
    assert!(!only_sent(&mut agent).1.body().is_empty());
    agent.on_time(now + T1);
    assert_eq!(only_sent(&mut agent).1.status(), Some(200));
    let ack = incoming(&agent, no, Method::Ack, 7, "two");
    agent.on_datagram(now + T1, node(), ack);
    assert!(schedule(&mut agent).is_empty());
}

#[test]
fn adopted_dialog_can_be_continued() {
    let mut agent = new_agent();
    let no = agent.adopt(
        MS,
        AdoptedDialog {
            call_id: "c@h".into(),
            local: "<sip:a@h>;tag=1".into(),
            remote: "<sip:b@h>;tag=2".into(),
            target: "sip:b@127.0.0.1:5060".into(),
            cseq: 1,
        },
    );
    agent.request(MS, no, Method::Bye, other());
    let (to, bye) = only_sent(&mut agent);
    assert_eq!((to, bye.cseq_number()), (other(), 2));
    assert_eq!((bye.from_tag(), bye.to_tag()), (Some("1"), Some("2")));
    respond(&mut agent, 2 * MS, &bye, 200);
    assert_eq!(agent.call(no).state, CallState::Ended(End::Local));
}

/// Starts a registration and returns its transaction and REGISTER.
fn registering(agent: &mut Agent) -> (TransactionNo, Message) {
    let login = Login::new("alice", "wonder").unwrap();
    let transaction = agent.register(MS, node(), login, "example.com");
    (transaction, only_sent(agent).1)
}

/// A challenge is retried once, and the caller sees both transactions as one request.
#[test]
fn register_is_retried_with_credentials() {
    for status in [200, 401] {
        let mut agent = new_agent();
        let (transaction, first) = registering(&mut agent);
        assert_eq!(first.header(HeaderName::Authorization), None);
        let challenge = "Digest realm=\"r\", nonce=\"n\", qop=\"auth\"";
        let unauthorized = ResponseBuilder::new(&first, 401).header("WWW-Authenticate", challenge);
        let unauthorized = unauthorized.to_tag(TAG).build().unwrap();
        agent.on_datagram(2 * MS, node(), unauthorized.clone());
        let (_, second) = only_sent(&mut agent);
        let credentials = second.header(HeaderName::Authorization).unwrap();
        assert!(
            credentials.contains("username=\"alice\", realm=\"r\""),
            "{credentials}"
        );
        assert_eq!(second.call_id(), first.call_id());
        assert_eq!(second.cseq_number(), first.cseq_number() + 1);
        agent.on_datagram(3 * MS, node(), unauthorized);
        assert!(sent(&mut agent).is_empty(), "a repeated 401");
        let response = ResponseBuilder::new(&second, status).header("WWW-Authenticate", challenge);
        agent.on_datagram(4 * MS, node(), response.to_tag(TAG).build().unwrap());
        let exchange = agent.exchange(transaction);
        assert_eq!(exchange.status(), Some(status));
        assert_eq!(exchange.took(), Some(3 * MS));
        assert!(sent(&mut agent).is_empty(), "{status}");
    }
}

#[test]
fn registered_agent_rings_and_answers() {
    let mut agent = new_agent();
    let (_, register) = registering(&mut agent);
    let contact = register.contact().unwrap().uri.as_str().to_owned();
    assert_eq!(contact, "sip:alice@127.0.0.1:40000");
    let invite = RequestBuilder::new(Method::Invite, contact.as_str())
        .via(Transport::Udp, "127.0.0.1:5060", "z9hG4bKin")
        .from("<sip:bob@h>;tag=b")
        .to("<sip:alice@example.com>")
        .call_id("in")
        .cseq(1)
        .contact("<sip:bob@127.0.0.1:5060>");
    agent.on_datagram(2 * MS, node(), invite.build().unwrap());
    let statuses: Vec<_> = sent(&mut agent)
        .iter()
        .map(|(_, response)| response.status())
        .collect();
    assert_eq!(statuses, [Some(180), Some(200)]);
    let call = agent.calls().last().unwrap();
    assert_eq!((call.user.as_str(), call.was_answered()), ("alice", true));
}

#[test]
fn tcp_does_not_retransmit_and_close_fails_requests() {
    let addresses = UaAddresses {
        rtp_port: None,
        local: new_agent().addresses.local,
        transport: Transport::Tcp,
    };
    let mut agent = Agent::at(addresses, "s");
    let (transaction, register) = registering(&mut agent);
    let contact = register.contact().unwrap().uri.as_str().to_owned();
    assert_eq!(contact, "sip:alice@127.0.0.1:40000;transport=tcp");
    agent.on_time(TRANSACTION_TIMEOUT - MS);
    assert!(sent(&mut agent).is_empty());
    assert!(agent.exchange(transaction).outcome.is_none());
    agent.on_lost(TRANSACTION_TIMEOUT - MS);
    assert!(agent.exchange(transaction).outcome.is_some());
    assert_eq!(agent.lost(), Some(TRANSACTION_TIMEOUT - MS));
}

#[test]
fn held_call_rings_until_it_is_cancelled() {
    let (mut caller, mut callee) = (new_agent(), Agent::new(node(), "t"));
    callee.hold_calls();
    let (call, _) = caller.invite(MS, node(), "sip:b@127.0.0.1:5060", AckRule::Same);
    let (_, invite) = only_sent(&mut caller);
    let source = caller.addresses.local;
    let held = callee.on_datagram(MS, source, invite.bytes().clone());
    assert!(sent(&mut callee).is_empty());
    callee.respond(MS, held.unwrap(), 180);

    let cancel = Message::parse(cancel_of(&invite).build().unwrap()).unwrap();
    caller.send_request(MS, node(), &cancel);
    callee.on_datagram(MS, source, only_sent(&mut caller).1.bytes().clone());
    callee.respond(MS, held.unwrap(), 200); // too late
    while let Some(response) = callee.poll_send() {
        caller.on_datagram(MS, node(), response.bytes);
    }
    let statuses = caller.exchanges().iter().map(ClientTransaction::status);
    assert_eq!(Vec::from_iter(statuses), [Some(487), Some(200)]);
    assert_eq!(caller.call(call).state, CallState::Ended(End::Refused(487)));
}

#[test]
fn dialled_call_uses_its_proxy_and_records_early_media() {
    let mut agent = new_agent();
    let invitation = Invitation {
        uri: "sip:menu@example.com".into(),
        from: "sip:alice@example.com".into(),
        proxy: Some("sip:proxy.example.com;lr".into()),
        login: None,
        media: Media::at(other()),
    };
    agent.dial(MS, node(), invitation);
    let (_, invite) = only_sent(&mut agent);
    assert_eq!(
        invite.header(HeaderName::Route),
        Some("<sip:proxy.example.com;lr>")
    );

    let answer = Media::at(node()).answer(invite.sdp()).unwrap();
    let progress = ResponseBuilder::new(&invite, 183)
        .to_tag(TAG)
        .body("application/sdp", answer.as_bytes());
    agent.on_datagram(MS, node(), progress.build().unwrap());
    assert_eq!(agent.calls()[0].description, answer);
}
