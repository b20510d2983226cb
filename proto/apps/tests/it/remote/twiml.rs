//! How the calls of a TwiML application differ from those of a webhook application.

use std::net::IpAddr;
use std::sync::Arc;

use callring_apps::remote::{Remote, Settings};
use callring_apps::routing::{Plan, Router};
use callring_proto::app::Method::{Ack, Invite};
use callring_proto::app::{Message, Reply, Source};
use callring_proto::base::flow::Transport;
use callring_testkit::{ANSWER, CALLEE, OFFER, OTHER, Request};
use serde_json::json;

use super::fixture::{AppFixture, settings};
use crate::b2bua::registered::{connect, receive_on, register_with, respond};

const USER: &str = "b@example.com";
/// A peer that only [`USER`] belongs to.
const GATEWAY: &str = "gateway";

/// Routes every number to [`CALLEE`].
struct Network {
    /// The peer at every address.
    peer: Option<&'static str>,
}

impl Router for Network {
    fn route(&self, _: &Message, _: Source<'_>) -> Result<Plan, Reply> {
        Err(Reply::new(404))
    }

    fn route_number(&self, _: &str, number: &str, _: Option<&str>) -> Result<Plan, String> {
        Ok(Plan::to(&format!("sip:{number}@{CALLEE}")))
    }

    fn peer_at(&self, _: IpAddr) -> Option<&str> {
        self.peer
    }

    fn peer_from<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        match self.peer {
            Some(GATEWAY) if source.user != Some(USER) => None,
            peer => peer,
        }
    }
}

fn application(peer: Option<&'static str>) -> Remote {
    let settings = Settings {
        dial_to: vec![
            format!("^registered:|@({CALLEE}|{OTHER})$")
                .parse()
                .unwrap(),
        ],
        ..settings(false)
    };
    Remote::new(settings, Arc::new(Network { peer }))
}

fn bridged(remote: Remote, to: &str) -> AppFixture {
    let mut app = AppFixture::running(remote.into());
    app.shard.caller("INVITE", 1, "", OFFER);
    let dial = json!({"to": to, "from": "sip:shop@callring.invalid", "join": "caller"});
    app.on("incoming", json!([{ "dial": dial }]));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.shard.caller("ACK", 1, "", "");
    app
}

#[test]
fn only_agents_and_listed_peers_may_transfer() {
    let uri = &*format!("sip:b@{CALLEE}");
    let refer_to = format!("Refer-To: <sip:900@{OTHER}>\r\n");
    for (peer, to, listed, to_caller, to_callee) in [
        (None, uri, None, 603, 202),
        (None, "route:1", None, 603, 603),
        (None, "route:1", Some("*"), 202, 202),
        (Some("trunk"), uri, None, 603, 603),
        (Some("trunk"), "route:1", Some("pbx"), 603, 603),
        (Some("pbx"), "route:1", Some("pbx"), 202, 202),
    ] {
        let refer_from = Vec::from_iter(listed.map(str::to_owned));
        let remote = application(peer).twiml(true).refer_from(refer_from);

        let by_caller = bridged(remote.clone(), to).caller("REFER", &refer_to, "");
        let rest = format!("{refer_to}Content-Length: 0\r\n\r\n");
        let by_callee = bridged(remote, to).shard.callee_raw("REFER", 1, &rest);

        for (sent, status) in [(by_caller, to_caller), (by_callee, to_callee)] {
            let case = format!("{peer:?} {to} {listed:?}: {sent}");
            assert!(sent.contains(&format!("{status} REFER")), "{case}");
            assert_eq!(sent.contains("INVITE"), status == 202, "{case}");
        }
    }
}

#[test]
fn dialled_user_may_transfer_unless_it_is_a_peer_of_its_own() {
    for (peer, expected) in [("phones", "202 REFER"), (GATEWAY, "603 REFER")] {
        let mut app = AppFixture::running(application(Some(peer)).twiml(true).into());
        let flow = connect(&mut app.shard, (1, 5060), Transport::Tcp, CALLEE);
        register_with(&mut app.shard, &flow, 0, |text| text);

        app.shard.caller("INVITE", 1, "", OFFER);
        let dial = json!({"to": format!("registered:{USER}"), "join": "caller"});
        app.on("incoming", json!([{ "dial": dial }]));
        let invite = app.shard.last_request(CALLEE, &Invite);
        respond(&mut app.shard, &flow, &invite, 200);
        app.shard.caller("ACK", 1, "", "");

        let ack = app.shard.last_request(CALLEE, &Ack);
        let refer = Request::from_callee(CALLEE, &ack, "REFER", 1)
            .headers(&format!("Refer-To: <sip:900@{OTHER}>\n"));
        let sent = receive_on(&mut app.shard, &flow, refer.bytes());
        assert!(sent.contains(expected), "{peer}: {sent}");
    }
}

#[test]
fn allowed_host_in_a_uri_parameter_does_not_satisfy_dial_to() {
    let mut app = bridged(application(None), "route:1");
    let refer_to = format!("Refer-To: <sip:900@203.0.113.7;x=@{OTHER}>\r\n");
    assert_eq!(app.caller("REFER", &refer_to, ""), "603 REFER to caller");
}

#[test]
fn from_gets_the_host_of_the_target_only_for_twiml_or_a_route() {
    let uri = &*format!("sip:b@{CALLEE}");
    let (host, _) = CALLEE.split_once(':').unwrap();
    for (is_twiml, to, expected) in [
        (false, uri, "callring.invalid"),
        (false, "route:1", host),
        (true, uri, host),
    ] {
        let app = bridged(application(None).twiml(is_twiml), to);
        let invite = app.shard.last_request(CALLEE, &Invite);
        let from = invite.header_named("From").unwrap();
        assert!(from.contains(&format!("<sip:shop@{expected}>")), "{from}");
    }
}
