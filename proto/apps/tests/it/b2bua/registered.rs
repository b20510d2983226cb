//! Calls to registered UAs whose flow fails (FLOWS.md F5.4). A UA that reconnects while ringing
//! keeps ringing if it can still answer, and is redialled otherwise. The tests close the connection
//! at each stage, over TCP and over WebSocket, where UAs forget ringing calls.

use std::collections::BTreeSet;
use std::sync::Arc;

use callring_apps::B2bua;
use callring_apps::routing::{AddressField, Plan};
use callring_proto::app::{Apps, Login, Message, Method, Source, TaskError};
use callring_proto::base::flow::{Flow, TlsIdentity, Transport};
use callring_proto::base::task::Post;
use callring_proto::io::{FlowEnd, Input};
use callring_proto::sip::digest::{ChallengeOutcome, DigestClient, SignedRequest};
use callring_testkit::{
    ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, OTHER, Request, SECOND, accepted_flow, request,
    response, udp_flow,
};

use crate::registrar_fixture::{REALM, with_registrar};

fn setup() -> B2buaFixture {
    setup_for("")
}

/// A shard at which the UA has registered from [`CALLEE`], and the UA's connection.
fn registered(transport: Transport) -> (B2buaFixture, Flow) {
    let mut shard = setup();
    let flow = connect(&mut shard, (1, 5060), transport, CALLEE);
    register(&mut shard, &flow, 0);
    (shard, flow)
}

/// Creates a shard that routes calls to the user, with `gr` appended to the address.
fn setup_for(gr: &'static str) -> B2buaFixture {
    setup_with(gr, Apps::from)
}

pub(crate) fn setup_with(gr: &'static str, apps: fn(B2bua) -> Apps) -> B2buaFixture {
    let route = move |_: &Message, _: Source<'_>| {
        Ok(Plan {
            targets: vec![format!("registered:b@{REALM}{gr}")],
            ring_timeout: SECOND * 60,
            ..Plan::default()
        })
    };
    with_registrar(apps(B2bua::new(route)))
}

/// Opens a connection from the UA.
pub(crate) fn connect(
    shard: &mut B2buaFixture,
    (number, port): (u64, u16),
    transport: Transport,
    remote: &str,
) -> Flow {
    let mut flow = accepted_flow(udp_flow(remote), number, transport, TlsIdentity::default());
    flow.advertise = format!("192.0.2.1:{port}").into();
    shard.input(Input::ConnectionOpened(flow.clone()));
    flow
}

/// Closes the connection from the UA's side.
pub(crate) fn close(shard: &mut B2buaFixture, flow: &Flow) {
    let (flow, why) = (flow.clone(), FlowEnd::Closed);
    shard.input(Input::ConnectionClosed { flow, cause: why });
}

pub(crate) fn receive_on(
    shard: &mut B2buaFixture,
    flow: &Flow,
    bytes: impl Into<bytes::Bytes>,
) -> String {
    let (flow, bytes) = (flow.clone(), bytes.into());
    shard.input(Input::Sip { flow, bytes })
}

/// The text of a request from the user to itself, over TCP.
fn over_tcp(request: Request) -> String {
    let user = format!("<sip:b@{REALM}>");
    let text = request.from(&user).tag("b").to(&user).to_string();
    text.replace("/UDP ", "/TCP ")
}

/// Registers the UA over `flow`. It learns its public address from the first response.
pub(crate) fn register(shard: &mut B2buaFixture, flow: &Flow, cseq: u32) {
    register_with(shard, flow, cseq, |text| text);
}

/// Like `register`, with `change` applied to each REGISTER.
pub(crate) fn register_with(
    shard: &mut B2buaFixture,
    flow: &Flow,
    mut cseq: u32,
    change: impl Fn(String) -> String,
) {
    let login = Login::new("b", "builder").expect("a plain name");
    let mut client = DigestClient::new(Arc::new(login));
    let uri = format!("sip:{REALM}");
    for contact in ["10.0.0.7:4000".to_owned(), flow.remote.to_string()] {
        for expected in ["401", "200"] {
            cseq += 1;
            let branch = format!("z9hG4bKr{cseq}");
            let signed = SignedRequest {
                method: "REGISTER",
                uri: &uri,
                body: b"",
            };
            let credentials = client.authorization_fields(&signed, &branch).into_iter();
            let credentials = credentials.map(|(name, value)| format!("{name}: {value}\r\n"));
            let register = request(
                "REGISTER",
                "phone",
                cseq,
                &branch[7..],
                &String::from_iter(credentials),
            );
            let binding = format!("<sip:b@{contact}>;+sip.instance=\"<urn:uuid:1>\"");
            let text = over_tcp(register.uri(&uri).sent_by(&contact).contact(&binding));
            let sent = receive_on(shard, flow, change(text));
            if sent.starts_with("200") {
                break; // It is already authenticated.
            }
            assert!(sent.starts_with(expected), "{sent}");
            let newest = shard.last_sent().clone();
            assert_eq!(client.on_challenge(&newest), ChallengeOutcome::Asked);
        }
    }
}

pub(crate) fn respond(
    shard: &mut B2buaFixture,
    flow: &Flow,
    invite: &Message,
    status: u16,
) -> String {
    let extra = format!("To-tag: b\nContact: <sip:b@{}>", flow.remote);
    let body = if status == 200 { ANSWER } else { "" };
    receive_on(shard, flow, response(invite, status, &extra, body))
}

#[test]
fn registered_ua_gets_the_addresses_of_the_route() {
    for to in [None, Some("<tel:2>")] {
        let mut plan = Plan::to(&format!("registered:b@{REALM}"));
        plan.header_policy
            .set_address(AddressField::From, "<tel:1>");
        if let Some(to) = to {
            plan.header_policy.set_address(AddressField::To, to);
        }
        let route = move |_: &Message, _: Source<'_>| Ok(plan.clone());
        let mut shard = with_registrar(Apps::from(B2bua::new(route)));
        let flow = connect(&mut shard, (1, 5060), Transport::Tcp, CALLEE);
        register(&mut shard, &flow, 0);
        let invite = shard.dial("", OFFER);
        assert_eq!(invite.from().unwrap().uri.as_str(), "tel:1");
        assert_eq!(
            invite.header_named("To"),
            to.or(Some("<sip:b@example.com>"))
        );
    }
}

#[test]
fn ua_that_reconnects_while_ringing_rings_once() {
    let cases = [
        (Transport::Tcp, 5060, true, ""),
        (Transport::Tcp, 5060, false, "CANCEL, INVITE"),
        (Transport::Tcp, 5061, true, "CANCEL, INVITE"),
        (Transport::Ws, 5061, true, "INVITE"),
    ];
    for (transport, port, rings, redial) in cases {
        let (mut shard, before) = registered(transport);
        assert_eq!(shard.caller("INVITE", 1, "", OFFER), "INVITE to callee");
        let invite = shard.last_request(CALLEE, &Method::Invite);
        if rings {
            let sent = respond(&mut shard, &before, &invite, 180);
            assert_eq!(sent, "180 INVITE to caller");
        }
        close(&mut shard, &before);
        let expected = if rings { "" } else { "100 INVITE to caller" };
        assert_eq!(shard.advance(SECOND * 2), expected, "it is waited for");

        let after = connect(&mut shard, (2, port), transport, OTHER);
        register(&mut shard, &after, 10);
        let requests = shard.sent_to(OTHER).into_iter().filter(Message::is_request);
        let requests: Vec<Message> = requests.collect();
        let summary = requests.iter().map(|request| request.method().to_string());
        let summary = summary.collect::<Vec<_>>().join(", ");
        assert_eq!(summary, redial, "{transport:?}, {port}, {rings}");
        if let Some(cancel) = requests
            .iter()
            .find(|request| *request.method() == Method::Cancel)
        {
            let reason = cancel.header_named("Reason").unwrap_or_default();
            assert!(
                reason.starts_with("SIP;cause=200"),
                "no missed call: {reason}"
            );
            respond(&mut shard, &after, cancel, 200);
        }
        let requests = requests.into_iter().next_back();
        assert_eq!(shard.advance(SECOND * 10), "", "it is not called again");

        let sent = respond(&mut shard, &after, &requests.unwrap_or(invite), 200);
        assert_eq!(sent, "ACK to other, 200 INVITE to caller");
        shard.caller("ACK", 1, "", "");
        let sent = shard.caller("BYE", 2, "", "");
        assert_eq!(sent, "200 BYE to caller, BYE to other");
    }
}

/// The call waits for a binding whose connection has closed, and sends no request to it.
#[test]
fn closed_flow_is_not_dialled() {
    let (mut shard, before) = registered(Transport::Tcp);
    close(&mut shard, &before);
    shard.caller("INVITE", 1, "", OFFER);
    let sent = shard.advance(SECOND * 5);
    assert_eq!(sent, "100 INVITE to caller", "there is no flow");
    let sent = shard.caller("CANCEL", 1, "", "");
    assert_eq!(sent, "200 CANCEL to caller, 487 INVITE to caller");
    shard.advance(SECOND * 40);
    let received = shard.sent_to(CALLEE);
    assert!(!received.iter().any(Message::is_request), "{received:?}");
}

/// UAs answer before they re-register, over a new connection to the address in our INVITE. Our
/// later messages use that connection.
#[test]
fn answer_on_new_connection_before_reregistration_is_accepted() {
    for registers in [false, true] {
        let (mut shard, before) = registered(Transport::Tcp);
        let invite = shard.dial("", OFFER);
        respond(&mut shard, &before, &invite, 180);
        close(&mut shard, &before);
        shard.advance(SECOND / 2);

        let after = connect(&mut shard, (2, 5060), Transport::Tcp, OTHER);
        let sent = respond(&mut shard, &after, &invite, 200);
        assert_eq!(sent, "ACK to other, 200 INVITE to caller");
        shard.caller("ACK", 1, "", "");
        if registers {
            register(&mut shard, &after, 10);
            shard.advance(SECOND);
        }
        let sent = shard.caller("BYE", 2, "", "");
        assert_eq!(sent, "200 BYE to caller, BYE to other");
    }
}

/// RFC 8599: a push is sent if the connection is closed or unresponsive. It is sent once, unless
/// the push service fails.
#[test]
fn sleeping_ua_gets_a_push_notification() {
    for case in ["closed", "silent", "awake"] {
        let mut shard = setup();
        let before = connect(&mut shard, (1, 5060), Transport::Tcp, CALLEE);
        register_with(&mut shard, &before, 0, with_push);
        if case == "closed" {
            close(&mut shard, &before);
        }
        shard.caller("INVITE", 1, "", OFFER);
        assert_eq!(shard.tasks.len(), usize::from(case == "closed"));
        if case == "awake" {
            let invite = shard.last_request(CALLEE, &Method::Invite);
            respond(&mut shard, &before, &invite, 180);
            shard.advance(SECOND * 10);
            assert!(shard.tasks.is_empty());
            continue;
        }
        shard.advance(SECOND * 2);
        let post = Post::read(&shard.tasks[0].task.payload).expect("a post");
        let push: serde_json::Value = serde_json::from_slice(&post.body).expect("JSON");
        let summary = ["reason", "prid", "param", "from"].map(|name| &push[name]);
        assert_eq!(summary, ["call", "77", "app.voip", "sip:a@192.0.2.9"]);
        shard.complete_task(Err(TaskError::TimedOut));
        shard.advance(SECOND * 3);
        shard.complete_task(Ok("".into()));
        shard.advance(SECOND * 10);
        assert_eq!(shard.tasks.len(), 2, "{case}");

        let after = connect(&mut shard, (2, 5060), Transport::Tcp, OTHER);
        register_with(&mut shard, &after, 10, with_push);
        let invite = shard.last_request(OTHER, &Method::Invite);
        let sent = respond(&mut shard, &after, &invite, 200);
        assert_eq!(sent, "ACK to other, 200 INVITE to caller", "{case}");
    }
}

/// Returns a shard that has just been called for a sleeping UA whose binding has expired.
fn call_dormant_ua() -> B2buaFixture {
    let mut shard = setup();
    let flow = connect(&mut shard, (1, 5060), Transport::Tcp, CALLEE);
    register_with(&mut shard, &flow, 0, with_push);
    shard.advance(SECOND * 700);
    shard.tasks.clear();

    assert_eq!(shard.caller("INVITE", 1, "", OFFER), "");
    assert_eq!(shard.tasks.len(), 1, "a push");
    shard
}

#[test]
fn ua_that_has_missed_its_refreshes_is_woken_for_a_call() {
    let mut shard = call_dormant_ua();
    let flow = connect(&mut shard, (2, 5060), Transport::Tcp, OTHER);
    register_with(&mut shard, &flow, 10, with_push);

    let invite = shard.last_request(OTHER, &Method::Invite);
    let sent = respond(&mut shard, &flow, &invite, 200);
    assert_eq!(sent, "ACK to other, 200 INVITE to caller");
}

#[test]
fn call_stops_waiting_if_the_push_token_is_gone() {
    for (status, expected) in [("410 Gone", "480 INVITE to caller"), ("404 Not Found", "")] {
        let mut shard = call_dormant_ua();
        let error = TaskError::Failed(format!("http://push.example/ returned {status}"));
        let sent = shard.complete_task(Err(error)) + &shard.advance(SECOND / 10);
        assert_eq!(sent, expected);
    }
}

#[test]
fn gruu_rings_only_its_instance() {
    for (gr, sent) in [
        (";gr=urn%3Auuid:1", "INVITE to callee"),
        (";gr=urn:uuid:2", "480 INVITE to caller"),
    ] {
        let mut shard = setup_for(gr);
        let flow = connect(&mut shard, (1, 5060), Transport::Tcp, CALLEE);
        register(&mut shard, &flow, 0);
        assert_eq!(shard.caller("INVITE", 1, "", OFFER), sent);
    }
}

#[test]
fn target_in_a_local_domain_is_resolved_by_the_registrar() {
    for (target, sent) in [
        ("sip:b@example.com", "INVITE to callee"),
        ("sip:b@EXAMPLE.com;gr=urn:uuid:1", "INVITE to callee"),
        ("sip:b@example.com;gr=urn:uuid:2", "480 INVITE to caller"),
        ("sip:nobody@example.com", "404 INVITE to caller"),
    ] {
        let route = move |_: &Message, _: Source<'_>| Ok(Plan::to(target));
        let mut shard = with_registrar(B2bua::new(route).into());
        let flow = connect(&mut shard, (1, 5060), Transport::Tcp, CALLEE);
        register(&mut shard, &flow, 0);
        assert_eq!(shard.caller("INVITE", 1, "", OFFER), sent, "{target}");
    }
}

/// An attended transfer to a UA whose Contact is its GRUU, as linphone's is.
#[test]
fn replaces_reaches_a_gruu_over_its_connection() {
    let (mut shard, flow) = registered(Transport::Tcp);
    let first = shard.dial("", OFFER);
    let extra = format!("To-tag: b\nContact: <sip:b@{REALM};gr=urn:uuid:1>");
    receive_on(&mut shard, &flow, response(&first, 200, &extra, ANSWER));
    shard.caller("ACK", 1, "", "");
    let ours = shard.tag_of_caller();
    let extra = format!("Require: replaces\nReplaces: c;to-tag={ours};from-tag=a\n");
    let invite = request("INVITE", "third", 1, "third", &extra).sdp(OFFER);
    assert_eq!(shard.receive(CALLER, invite.bytes()), "INVITE to callee");
    let second = shard.last_request(CALLEE, &Method::Invite);
    assert_eq!(second.top_via().expect("a Via").transport, "TCP");
    let (call_id, tag) = (first.call_id(), first.from_tag().expect("a tag"));
    let theirs = format!("{call_id};to-tag=b;from-tag={tag}");
    assert_eq!(second.header_named("Replaces"), Some(theirs.as_str()));
}

/// The domain in a GRUU does not resolve to the UA itself.
#[test]
fn gruu_contact_is_reached_at_its_source_address() {
    let mut shard = B2buaFixture::new();
    let invite = shard.dial("", OFFER);
    let extra = "To-tag: b\nContact: <sip:b@office.example;gr=urn:uuid:1>";
    shard.receive(CALLEE, response(&invite, 200, extra, ANSWER));
    shard.caller("ACK", 1, "", "");
    let sent = shard.caller("BYE", 2, "", "");
    assert_eq!(sent, "200 BYE to caller, BYE to callee");
}

/// Adds push notification parameters to a REGISTER.
fn with_push(text: String) -> String {
    text.replace(
        ">;+sip",
        ";pn-provider=apns;pn-prid=77;pn-param=app.voip>;+sip",
    )
}

/// Registers a push-enabled UA over UDP, with `change` applied, and calls it.
fn call_sleeping_ua(change: impl Fn(String) -> String) -> (B2buaFixture, Flow) {
    let mut shard = setup();
    let mut flow = connect(&mut shard, (1, 5060), Transport::Tcp, CALLEE);
    flow.connection = None;
    register_with(&mut shard, &flow, 0, |text| change(with_push(text)));
    assert_eq!(shard.caller("INVITE", 1, "", OFFER), "INVITE to callee");
    (shard, flow)
}

/// Answers the latest INVITE. Returns how many distinct calls the UA was offered.
fn answer_latest(shard: &mut B2buaFixture, flow: &Flow) -> usize {
    let invite = shard.last_request(CALLEE, &Method::Invite);
    let sent = respond(shard, flow, &invite, 200);
    assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
    let mut offered = shard.sent_to(CALLEE);
    offered.retain(Message::is_request);
    BTreeSet::from_iter(offered.iter().map(Message::call_id)).len()
}

#[test]
fn ua_lost_by_its_proxy_gets_a_push_and_is_awaited() {
    let via_proxy = |hop: &str, text: String| {
        text.replace("Max-", &format!("Path: <sip:{hop}@{CALLEE};lr>\r\nMax-"))
    };
    for status in [100, 430, 477, 408, 503] {
        let (mut shard, flow) = call_sleeping_ua(|text| via_proxy("old", text));
        let invite = shard.last_request(CALLEE, &Method::Invite);
        respond(&mut shard, &flow, &invite, status);
        shard.advance(SECOND * 3);
        assert_eq!(shard.tasks.len(), 1, "{status}");
        register_with(&mut shard, &flow, 10, |text| {
            via_proxy("new", with_push(text))
        });
        assert!(answer_latest(&mut shard, &flow) > 1, "{status}");
    }
}

#[test]
fn woken_ua_rings_once_however_it_reregisters() {
    let (mut shard, flow) = call_sleeping_ua(|text| text);
    shard.advance(SECOND * 3);
    register_with(&mut shard, &flow, 10, |text| {
        with_push(text).replace("ID: phone", "ID: next")
    });
    assert_eq!(
        answer_latest(&mut shard, &flow),
        1,
        "restarted at the same port"
    );

    let (mut shard, flow) = call_sleeping_ua(|text| text);
    shard.advance(SECOND * 40);
    assert_eq!(
        answer_latest(&mut shard, &flow),
        2,
        "after the INVITE timed out"
    );

    let (mut shard, flow) = call_sleeping_ua(|text| text);
    let invite = shard.last_request(CALLEE, &Method::Invite);
    respond(&mut shard, &flow, &invite, 430);
    register_with(&mut shard, &flow, 10, |text| {
        with_push(text).replace("Max-", "Expires: 0\r\nMax-")
    });
    register_with(&mut shard, &flow, 20, with_push);
    assert_eq!(answer_latest(&mut shard, &flow), 2, "after unregistering");
}

#[test]
fn call_follows_udp_ua_to_a_new_address() {
    for method in [Method::Invite, Method::Bye] {
        let (mut shard, before) = call_sleeping_ua(|text| text);
        answer_latest(&mut shard, &before);
        shard.caller("ACK", 1, "", "");
        shard.advance(SECOND * 100);
        let after = before.toward(OTHER.parse().unwrap());
        register_with(&mut shard, &after, 10, with_push);
        let holds = method == Method::Invite;
        shard.caller(method.as_str(), 2, "", if holds { OFFER } else { "" });
        shard.advance(SECOND);
        let request = shard.last_request(OTHER, &method);
        let sent = respond(&mut shard, &after, &request, 200);
        assert!(
            !holds || sent.starts_with("ACK to other, 200 INVITE to caller"),
            "{sent}"
        );
    }
}

#[test]
fn caller_authorization_is_not_forwarded() {
    let (mut shard, flow) = registered(Transport::Tcp);
    let invite = request("INVITE", "own", 1, "i", "").uri(&format!("sip:b@{REALM}"));
    let invite = over_tcp(invite.sent_by(CALLEE));
    assert_eq!(receive_on(&mut shard, &flow, invite), "INVITE to callee");
    assert_eq!(shard.last_sent().header_named("Authorization"), None);
}

/// FLOWS.md F4.5: not immediately, because another UA may be using the same instance ID.
#[test]
fn call_of_restarted_ua_ends() {
    let (mut shard, before) = registered(Transport::Tcp);
    shard.caller("INVITE", 1, "", OFFER);
    answer_latest(&mut shard, &before);
    shard.caller("ACK", 1, "", "");
    close(&mut shard, &before);
    let after = connect(&mut shard, (2, 5060), Transport::Tcp, OTHER);
    register_with(&mut shard, &after, 0, |text| {
        text.replace("ID: phone", "ID: next")
    });
    assert_eq!(shard.advance(SECOND * 59), "");
    let summary = shard.advance(SECOND * 6);
    assert!(summary.ends_with(" to other"), "{summary}");
    let probe = shard.last_sent().clone();
    let summary = respond(&mut shard, &after, &probe, 481);
    assert!(summary.contains("BYE to caller"), "{summary}");
}
