//! Goal: a registered phone that is back by another connection while it rings goes on ringing if it
//! can answer, and is called anew if it can't or has forgotten the call (FLOWS.md F5.4). Method: a
//! phone whose connection ends at every moment of it, over TCP and over a WebSocket, with which
//! phones forget what rang.

use std::collections::BTreeSet;
use std::sync::Arc;

use callring_apps::B2bua;
use callring_apps::b2bua::{Plan, Rules};
use callring_proto::app::{
    Apps, Login, Message, Method, RegistrarRules, RegistrarUrls, Source, TaskError, Users,
};
use callring_proto::base::flow::{Connection, Flow, Proven, Transport};
use callring_proto::base::ids::{Incarnation, NodeId};
use callring_proto::base::task::Post;
use callring_proto::io::{FlowEnd, Input};
use callring_proto::sip::ResponseBuilder;
use callring_proto::sip::digest::{Hash, Heard, Proof, Signed};

use callring_testkit::{ANSWER, CALLEE, Desk, OFFER, OTHER, SECOND, URL};

const REALM: &str = "example.com";

fn desk() -> Desk {
    desk_for("")
}

/// Calls go to the user, with this behind his address.
fn desk_for(gr: &'static str) -> Desk {
    desk_of(gr, Apps::from)
}

pub(super) fn desk_of(gr: &'static str, apps: fn(B2bua) -> Apps) -> Desk {
    let route = move |_: &Message, _: Source<'_>| {
        Ok(Plan {
            targets: vec![format!("registered:b@{REALM}{gr}")],
            ring_timeout: SECOND * 60,
            rules: Rules::default(),
            ..Plan::default()
        })
    };
    with_registrar(apps(B2bua::new(route)))
}

pub(crate) fn with_registrar(apps: Apps) -> Desk {
    let secret = Hash::Md5.secret("b", REALM, "builder");
    let users = Users::read(&format!("b:{REALM}:{secret}\n"), &[REALM.to_owned()]);
    let apps = apps.registrar(RegistrarRules::default());
    let push = Some(URL.to_owned());
    let apps = apps.registrar_urls(RegistrarUrls {
        push,
        ..RegistrarUrls::default()
    });
    Desk::running(apps.users(users.expect("they are right").into()))
}

/// A connection of the phone's.
pub(crate) fn connect(
    desk: &mut Desk,
    (number, port): (u64, u16),
    by: Transport,
    remote: &str,
) -> Flow {
    let connection = Connection {
        transport: by,
        life: Incarnation { number: 1, boot: 1 },
        number: Connection::number(number, (0, 1), true),
        local: "192.0.2.1:5060".parse().unwrap(),
        proxied: false,
        proven: Proven::default(),
    };
    let flow = Flow {
        connection: Some(connection.into()),
        ingress: NodeId::of("n1"),
        listener: 0,
        remote: remote.parse().unwrap(),
        advertise: format!("192.0.2.1:{port}").into(),
    };
    desk.give(Input::Opened(flow.clone()));
    flow
}

fn says(desk: &mut Desk, flow: &Flow, bytes: impl Into<bytes::Bytes>) -> String {
    let (flow, bytes) = (flow.clone(), bytes.into());
    desk.give(Input::Sip { flow, bytes })
}

/// The phone registers by `flow`, and learns its address from the answer to the first REGISTER.
pub(crate) fn register(desk: &mut Desk, flow: &Flow, cseq: u32) {
    register_with(desk, flow, cseq, |text| text);
}

/// The same with something changed in what it says.
pub(super) fn register_with(
    desk: &mut Desk,
    flow: &Flow,
    mut cseq: u32,
    change: impl Fn(String) -> String,
) {
    let login = Login::new("b", "builder").expect("a plain name");
    let mut proof = Proof::new(Arc::new(login));
    let uri = format!("sip:{REALM}");
    for contact in ["10.0.0.7:4000".to_owned(), flow.remote.to_string()] {
        for expected in ["401", "200"] {
            cseq += 1;
            let branch = format!("z9hG4bKr{cseq}");
            let signed = Signed {
                method: "REGISTER",
                uri: &uri,
                body: b"",
            };
            let shown = proof.show(&signed, &branch).into_iter();
            let shown = shown.map(|(name, value)| format!("{name}: {value}\r\n"));
            let text = format!(
                "REGISTER {uri} SIP/2.0\r\nVia: SIP/2.0/TCP {contact};branch={branch}\r\n\
                 From: <sip:b@{REALM}>;tag=b\r\nTo: <sip:b@{REALM}>\r\nCall-ID: phone\r\n\
                 CSeq: {cseq} REGISTER\r\nMax-Forwards: 70\r\n{}\
                 Contact: <sip:b@{contact}>;+sip.instance=\"<urn:uuid:1>\"\r\n\
                 Content-Length: 0\r\n\r\n",
                shown.collect::<String>()
            );
            let told = says(desk, flow, change(text));
            if told.starts_with("200") {
                break; // it is known already
            }
            assert!(told.starts_with(expected), "{told}");
            let newest = desk.newest().clone();
            assert_eq!(proof.hear(&newest), Heard::Asked);
        }
    }
}

pub(crate) fn answer(desk: &mut Desk, flow: &Flow, invite: &Message, status: u16) -> String {
    let contact = format!("<sip:b@{}>", flow.remote);
    let mut reply = ResponseBuilder::new(invite, status)
        .to_tag("b")
        .contact(contact.as_str());
    if status == 200 {
        reply = reply.body("application/sdp", ANSWER.as_bytes());
    }
    says(desk, flow, reply.build().expect("a response"))
}

#[test]
fn a_phone_that_comes_back_while_it_rings_is_called_once() {
    let cases = [
        (Transport::Tcp, 5060, true, ""),
        (Transport::Tcp, 5060, false, "CANCEL, INVITE"),
        (Transport::Tcp, 5061, true, "CANCEL, INVITE"),
        (Transport::Ws, 5061, true, "INVITE"),
    ];
    for (transport, port, rings, again) in cases {
        let mut desk = desk();
        let before = connect(&mut desk, (1, 5060), transport, CALLEE);
        register(&mut desk, &before, 0);
        assert_eq!(desk.caller("INVITE", 1, "", OFFER), "INVITE to callee");
        let invite = desk.asked(CALLEE, &Method::Invite);
        if rings {
            let told = answer(&mut desk, &before, &invite, 180);
            assert_eq!(told, "180 INVITE to caller");
        }
        let (flow, why) = (before, FlowEnd::Closed);
        desk.give(Input::Ended { flow, why });
        let heard = if rings { "" } else { "100 INVITE to caller" };
        assert_eq!(desk.pass(SECOND * 2), heard, "it is waited for");

        let after = connect(&mut desk, (2, port), transport, OTHER);
        register(&mut desk, &after, 10);
        let anew = desk.said_to(OTHER).into_iter().filter(Message::is_request);
        let anew: Vec<Message> = anew.collect();
        let said = anew.iter().map(|one| one.method().to_string());
        let said = said.collect::<Vec<_>>().join(", ");
        assert_eq!(said, again, "{transport:?}, {port}, {rings}");
        if let Some(cancel) = anew.iter().find(|one| *one.method() == Method::Cancel) {
            let reason = cancel.header_named("Reason").unwrap_or_default();
            assert!(
                reason.starts_with("SIP;cause=200"),
                "no missed call: {reason}"
            );
            answer(&mut desk, &after, cancel, 200);
        }
        let anew = anew.into_iter().next_back();
        assert_eq!(desk.pass(SECOND * 10), "", "it is not called again");

        let told = answer(&mut desk, &after, &anew.unwrap_or(invite), 200);
        assert_eq!(told, "ACK to other, 200 INVITE to caller");
        desk.caller("ACK", 1, "", "");
        assert_eq!(
            desk.caller("BYE", 2, "", ""),
            "200 BYE to caller, BYE to other"
        );
    }
}

/// One that is gone is not waited for once another one has said no, and the caller hears so.
#[test]
fn a_connection_that_has_ended_is_no_phone() {
    let mut desk = desk();
    let before = connect(&mut desk, (1, 5060), Transport::Tcp, CALLEE);
    register(&mut desk, &before, 0);
    let (flow, why) = (before, FlowEnd::Closed);
    desk.give(Input::Ended { flow, why });
    desk.caller("INVITE", 1, "", OFFER);
    assert_eq!(
        desk.pass(SECOND * 5),
        "100 INVITE to caller",
        "there is nobody to ask"
    );
    assert_eq!(
        desk.caller("CANCEL", 1, "", ""),
        "200 CANCEL to caller, 487 INVITE to caller"
    );
    desk.pass(SECOND * 40);
    let asked = desk.said_to(CALLEE);
    assert!(!asked.iter().any(Message::is_request), "{asked:?}");
}

/// Phones answer before they register anew: by a new connection, to the address that our INVITE
/// named. What we say then goes by that.
#[test]
fn who_picks_up_before_he_registers_anew_is_heard() {
    for registers in [false, true] {
        let mut desk = desk();
        let before = connect(&mut desk, (1, 5060), Transport::Tcp, CALLEE);
        register(&mut desk, &before, 0);
        desk.caller("INVITE", 1, "", OFFER);
        let invite = desk.asked(CALLEE, &Method::Invite);
        answer(&mut desk, &before, &invite, 180);
        let (flow, why) = (before, FlowEnd::Closed);
        desk.give(Input::Ended { flow, why });
        desk.pass(SECOND / 2);

        let after = connect(&mut desk, (2, 5060), Transport::Tcp, OTHER);
        let told = answer(&mut desk, &after, &invite, 200);
        assert_eq!(told, "ACK to other, 200 INVITE to caller");
        desk.caller("ACK", 1, "", "");
        if registers {
            register(&mut desk, &after, 10);
            desk.pass(SECOND);
        }
        assert_eq!(
            desk.caller("BYE", 2, "", ""),
            "200 BYE to caller, BYE to other"
        );
    }
}

/// RFC 8599: it is woken if its connection is gone, or if nothing comes by it; once, unless the
/// push service fails.
#[test]
fn a_phone_that_sleeps_is_woken() {
    for case in ["closed", "silent", "awake"] {
        let mut desk = desk();
        let before = connect(&mut desk, (1, 5060), Transport::Tcp, CALLEE);
        register_with(&mut desk, &before, 0, pushed);
        if case == "closed" {
            let (flow, why) = (before.clone(), FlowEnd::Closed);
            desk.give(Input::Ended { flow, why });
        }
        desk.caller("INVITE", 1, "", OFFER);
        assert_eq!(desk.tasks.len(), usize::from(case == "closed"));
        if case == "awake" {
            let invite = desk.asked(CALLEE, &Method::Invite);
            answer(&mut desk, &before, &invite, 180);
            desk.pass(SECOND * 10);
            assert!(desk.tasks.is_empty());
            continue;
        }
        desk.pass(SECOND * 2);
        let post = Post::read(&desk.tasks[0].task.payload).expect("a post");
        let notice: serde_json::Value = serde_json::from_slice(&post.body).expect("JSON");
        let said = ["reason", "prid", "param", "from"].map(|name| &notice[name]);
        assert_eq!(said, ["call", "77", "app.voip", "sip:a@192.0.2.9"]);
        desk.outside(Err(TaskError::TimedOut));
        desk.pass(SECOND * 3);
        desk.outside(Ok("".into()));
        desk.pass(SECOND * 10);
        assert_eq!(desk.tasks.len(), 2, "{case}");

        let after = connect(&mut desk, (2, 5060), Transport::Tcp, OTHER);
        register_with(&mut desk, &after, 10, pushed);
        let invite = desk.asked(OTHER, &Method::Invite);
        let told = answer(&mut desk, &after, &invite, 200);
        assert_eq!(told, "ACK to other, 200 INVITE to caller", "{case}");
    }
}

#[test]
fn a_gruu_rings_its_phone_and_no_other() {
    for (gr, told) in [
        (";gr=urn%3Auuid:1", "INVITE to callee"),
        (";gr=urn:uuid:2", "480 INVITE to caller"),
    ] {
        let mut desk = desk_for(gr);
        let flow = connect(&mut desk, (1, 5060), Transport::Tcp, CALLEE);
        register(&mut desk, &flow, 0);
        assert_eq!(desk.caller("INVITE", 1, "", OFFER), told);
    }
}

/// The domain in a GRUU leads to somebody else than the phone.
#[test]
fn who_answers_with_a_gruu_is_spoken_to_where_he_is() {
    let mut desk = Desk::new();
    desk.caller("INVITE", 1, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    let reply = ResponseBuilder::new(&invite, 200).to_tag("b");
    let reply = reply.contact("<sip:b@office.example;gr=urn:uuid:1>");
    desk.receive(
        CALLEE,
        reply
            .body("application/sdp", ANSWER.as_bytes())
            .build()
            .unwrap(),
    );
    desk.caller("ACK", 1, "", "");
    assert_eq!(
        desk.caller("BYE", 2, "", ""),
        "200 BYE to caller, BYE to callee"
    );
}

/// A REGISTER that asks for push notifications.
fn pushed(text: String) -> String {
    text.replace(
        ">;+sip",
        ";pn-provider=apns;pn-prid=77;pn-param=app.voip>;+sip",
    )
}

/// A phone that sleeps has registered over UDP, changed so, and is called.
fn asleep(change: impl Fn(String) -> String) -> (Desk, Flow) {
    let mut desk = desk();
    let mut flow = connect(&mut desk, (1, 5060), Transport::Tcp, CALLEE);
    flow.connection = None;
    register_with(&mut desk, &flow, 0, |text| change(pushed(text)));
    assert_eq!(desk.caller("INVITE", 1, "", OFFER), "INVITE to callee");
    (desk, flow)
}

/// It picks up the newest call. How many it was offered.
fn picks_up(desk: &mut Desk, flow: &Flow) -> usize {
    let invite = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(
        answer(desk, flow, &invite, 200),
        "ACK to callee, 200 INVITE to caller"
    );
    let offered = desk.said_to(CALLEE).into_iter().filter(Message::is_request);
    offered
        .map(|one| one.call_id().to_owned())
        .collect::<BTreeSet<_>>()
        .len()
}

#[test]
fn a_phone_that_its_proxy_has_lost_is_woken_and_waited_for() {
    let by = |way: &str, text: String| {
        text.replace("Max-", &format!("Path: <sip:{way}@{CALLEE};lr>\r\nMax-"))
    };
    for status in [100, 430, 477, 408, 503] {
        let (mut desk, flow) = asleep(|text| by("old", text));
        let invite = desk.asked(CALLEE, &Method::Invite);
        answer(&mut desk, &flow, &invite, status);
        desk.pass(SECOND * 3);
        assert_eq!(desk.tasks.len(), 1, "{status}");
        register_with(&mut desk, &flow, 10, |text| by("new", pushed(text)));
        assert!(picks_up(&mut desk, &flow) > 1, "{status}");
    }
}

#[test]
fn a_woken_phone_rings_once_however_it_comes_back() {
    let (mut desk, flow) = asleep(|text| text);
    desk.pass(SECOND * 3);
    register_with(&mut desk, &flow, 10, |text| {
        pushed(text).replace("ID: phone", "ID: anew")
    });
    assert_eq!(
        picks_up(&mut desk, &flow),
        1,
        "started anew at the same port"
    );

    let (mut desk, flow) = asleep(|text| text);
    desk.pass(SECOND * 40);
    assert_eq!(
        picks_up(&mut desk, &flow),
        2,
        "after the first INVITE's time"
    );

    let (mut desk, flow) = asleep(|text| text);
    let invite = desk.asked(CALLEE, &Method::Invite);
    answer(&mut desk, &flow, &invite, 430);
    register_with(&mut desk, &flow, 10, |text| {
        pushed(text).replace("Max-", "Expires: 0\r\nMax-")
    });
    register_with(&mut desk, &flow, 20, pushed);
    assert_eq!(picks_up(&mut desk, &flow), 2, "by way of no registration");
}

#[test]
fn a_call_follows_a_phone_on_udp_into_another_network() {
    for method in [Method::Invite, Method::Bye] {
        let (mut desk, before) = asleep(|text| text);
        picks_up(&mut desk, &before);
        desk.caller("ACK", 1, "", "");
        desk.pass(SECOND * 100);
        let after = before.toward(OTHER.parse().unwrap());
        register_with(&mut desk, &after, 10, pushed);
        let holds = method == Method::Invite;
        desk.caller(method.as_str(), 2, "", if holds { OFFER } else { "" });
        desk.pass(SECOND);
        let request = desk.asked(OTHER, &method);
        let told = answer(&mut desk, &after, &request, 200);
        assert!(
            !holds || told.starts_with("ACK to other, 200 INVITE to caller"),
            "{told}"
        );
    }
}

#[test]
fn what_vouches_for_a_caller_goes_no_further() {
    let mut desk = desk();
    let flow = connect(&mut desk, (1, 5060), Transport::Tcp, CALLEE);
    register(&mut desk, &flow, 0);
    let invite = format!(
        "INVITE sip:b@{REALM} SIP/2.0\r\nVia: SIP/2.0/TCP {CALLEE};branch=z9hG4bKi\r\n\
         From: <sip:b@{REALM}>;tag=b\r\nTo: <sip:b@{REALM}>\r\nCall-ID: own\r\nCSeq: 1 INVITE\r\n\
         Contact: <sip:b@{CALLEE}>\r\nContent-Length: 0\r\n\r\n"
    );
    assert_eq!(says(&mut desk, &flow, invite), "INVITE to callee");
    assert_eq!(desk.newest().header_named("Authorization"), None);
}

/// FLOWS.md F4.5: not at once, for it may be another phone that says the same of itself.
#[test]
fn the_call_of_a_phone_that_was_restarted_ends() {
    let mut desk = desk();
    let before = connect(&mut desk, (1, 5060), Transport::Tcp, CALLEE);
    register(&mut desk, &before, 0);
    desk.caller("INVITE", 1, "", OFFER);
    picks_up(&mut desk, &before);
    desk.caller("ACK", 1, "", "");
    let (flow, why) = (before, FlowEnd::Closed);
    desk.give(Input::Ended { flow, why });
    let after = connect(&mut desk, (2, 5060), Transport::Tcp, OTHER);
    register_with(&mut desk, &after, 0, |text| {
        text.replace("ID: phone", "ID: anew")
    });
    assert_eq!(desk.pass(SECOND * 59), "");
    let said = desk.pass(SECOND * 6);
    assert!(said.ends_with(" to other"), "{said}");
    let question = desk.newest().clone();
    let said = answer(&mut desk, &after, &question, 481);
    assert!(said.contains("BYE to caller"), "{said}");
}
