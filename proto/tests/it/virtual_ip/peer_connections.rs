//! A trunk that accepts no connections, and whose call rings when the virtual IP moves (FLOWS.md
//! F5.1, F5.5).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::b2bua::B2bua;
use callring_apps::routing::{DialPlan, Peer, Route, RoutingConfig};
use callring_proto::app::{Apps, PeerRules};
use callring_proto::base::flow::{Flow, TlsIdentity, Transport};
use callring_proto::io::{ControlRequest, ControlResponse, FlowEnd, Input};
use callring_testkit::{
    ANSWER, MS, OFFER, SECOND, Sent, VIRTUAL_IP, accepted_flow, request, response,
};

use super::{Site, TRANSPORTS, TRUNK};

const PEER: &str = "192.0.2.9";
const UNKNOWN_SOURCE: &str = "198.51.100.7";
const SENT_BY: &str = "10.1.1.1:5060";

/// A site with one call that rings at the callee. Member 0 has its connection and the address.
struct Scene {
    site: Site,
    first: Flow,
    connections: u16,
    /// The number of sent messages whose outbound connection has been refused.
    refused: usize,
}

impl Scene {
    fn ringing(transport: Transport, ip: &str, sent_by: &str) -> Self {
        let routes = DialPlan::new(RoutingConfig {
            routes: vec![Route {
                targets: vec![format!("sip:b@{TRUNK}")],
                ring_timeout: 300 * SECOND,
                ..Route::default()
            }],
            peers: vec![Peer {
                rules: PeerRules {
                    name: "pbx".to_owned(),
                    ..PeerRules::default()
                },
                sources: vec!["192.0.2.8/29".parse().unwrap()],
                ..Peer::default()
            }],
            open: true,
            ..RoutingConfig::default()
        });
        let apps = Apps::from(B2bua::new(routes.clone())).chosen_by(routes);
        let site = Site::running(Some(0), &apps);

        let mut scene = Self {
            first: site.world.flow(0, TRUNK),
            site,
            connections: 0,
            refused: 0,
        };
        scene.first = scene.connect(transport, ip, TlsIdentity::default());
        scene.invite(&scene.first.clone(), sent_by);
        scene.callee_responds(180);
        scene.run(SECOND);
        scene
    }

    /// Opens a connection to the virtual IP. The source ports are 40001, 40002 and so on.
    fn connect(&mut self, transport: Transport, ip: &str, identity: TlsIdentity) -> Flow {
        self.connections += 1;
        let node = self.site.holder.expect("a holder");
        let local = SocketAddr::new(VIRTUAL_IP, 5060);
        let offset = TRANSPORTS.iter().position(|other| *other == transport);
        let remote = format!("{ip}:{}", 40_000 + self.connections);
        let flow = Flow {
            listener: (3 + offset.unwrap()).try_into().unwrap(),
            advertise: local.to_string().into(),
            ..self.site.world.flow(node, &remote)
        };

        let mut flow = accepted_flow(flow, self.connections.into(), transport, identity);
        Arc::make_mut(flow.connection.as_mut().unwrap()).local = local;
        let opened = Input::ConnectionOpened(flow.clone());
        self.site.world.input(node, opened);
        flow
    }

    fn write(&mut self, flow: &Flow, text: &[u8]) {
        let via = format!("/{} ", flow.transport().via_name());
        let bytes = String::from_utf8_lossy(text).replace("/UDP ", &via).into();
        let flow = flow.clone();
        let node = self.site.holder.expect("a holder");
        self.site.world.input(node, Input::Sip { flow, bytes });
        self.run(100 * MS);
    }

    fn invite(&mut self, flow: &Flow, sent_by: &str) {
        let invite = request("INVITE", "c", 1, "i", "").sent_by(sent_by);
        self.write(flow, &invite.sdp(OFFER).bytes());
    }

    /// Opens a connection, and sends a request on it that has nothing to do with the call.
    fn ping(&mut self, transport: Transport, ip: &str, sent_by: &str) -> Flow {
        let flow = self.connect(transport, ip, TlsIdentity::default());
        self.ping_on(&flow, sent_by);
        flow
    }

    fn ping_on(&mut self, flow: &Flow, sent_by: &str) {
        let id = format!("ping{}", self.connections);
        let ping = request("OPTIONS", &id, 1, &id, "").sent_by(sent_by);
        self.write(flow, &ping.bytes());
    }

    fn callee_responds(&mut self, status: u16) {
        let invite = self.site.world.latest("INVITE").message;
        let extra = format!("To-tag: b\nContact: <sip:b@{TRUNK}>\n");
        let body = if status == 200 { ANSWER } else { "" };
        let bytes = response(&invite, status, &extra, body);
        self.site.send(TRUNK, Transport::Udp, VIRTUAL_IP, bytes);
        self.run(500 * MS);
    }

    /// Advances the time, and refuses every connection that a member opens.
    fn run(&mut self, span: Duration) {
        let world = &mut self.site.world;
        let until = world.now + span;
        while world.now < until {
            world.advance(50 * MS);
            while let Some(sent) = world.sent.get(self.refused).cloned() {
                self.refused += 1;
                if let Some(flow) = sent.conn.filter(Flow::is_ours) {
                    let cause = FlowEnd::ConnectFailed;
                    world.input(sent.node, Input::ConnectionClosed { flow, cause });
                }
            }
        }
    }

    fn move_address(&mut self, how: Move) {
        if how == Move::Planned {
            let (flow, cause) = (self.first.clone(), FlowEnd::Moved);
            let closed = Input::ConnectionClosed { flow, cause };
            self.site.world.input(0, closed);
        } else {
            self.site.world.kill(0);
            self.site.world.lose(0);
            self.run(500 * MS);
        }
        self.site.move_to(Some(1));
        self.site.world.input(1, Input::VirtualIpAcquired(4));
        self.run(SECOND);
    }

    fn has_received(&self, flow: &Flow, label: &str) -> bool {
        let is_match = |sent: &Sent| sent.label() == label && sent.conn.as_ref() == Some(flow);
        self.site.world.sent.iter().any(is_match)
    }

    fn has_sent(&self, label: &str) -> bool {
        self.site.world.labels().iter().any(|sent| sent == label)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Move {
    Planned,
    PowerCut,
}

#[test]
fn final_response_uses_the_new_connection_of_the_peer() {
    for how in [Move::Planned, Move::PowerCut] {
        for transport in [Transport::Tcp, Transport::Tls] {
            for status in [200, 486] {
                let mut scene = Scene::ringing(transport, PEER, SENT_BY);
                scene.move_address(how);
                let flow = scene.ping(transport, PEER, SENT_BY);

                // The call rings on beyond the wait for a disconnected caller.
                scene.run(15 * SECOND);
                scene.callee_responds(status);
                let has_arrived = scene.has_received(&flow, &format!("{status} INVITE"));
                assert!(has_arrived, "{how:?} {transport:?} {status}");
                assert!(!scene.has_sent("CANCEL"));
            }
        }
    }
}

#[test]
fn waiting_answer_is_sent_as_soon_as_the_peer_connects() {
    for how in [Move::Planned, Move::PowerCut] {
        let mut scene = Scene::ringing(Transport::Tcp, PEER, "192.0.2.9:40001");
        scene.move_address(how);
        scene.callee_responds(200);
        scene.run(18 * SECOND);

        let flow = scene.ping(Transport::Tcp, PEER, "192.0.2.9:40002");
        assert!(scene.has_received(&flow, "200 INVITE"), "{how:?}");
    }
}

#[test]
fn connection_of_another_sender_gets_no_response() {
    let mut scene = Scene::ringing(Transport::Tls, PEER, SENT_BY);
    scene.move_address(Move::Planned);

    let tls_names = vec!["other.example".to_owned()];
    let certified = scene.connect(Transport::Tls, PEER, TlsIdentity { tls_names });
    scene.ping_on(&certified, SENT_BY);
    let others = [
        certified,
        scene.ping(Transport::Tls, PEER, "10.1.1.2:5060"),
        scene.ping(Transport::Tls, PEER, "10.1.1.1:5062"),
        scene.ping(Transport::Tls, "192.0.2.10", SENT_BY),
        scene.ping(Transport::Tcp, PEER, SENT_BY),
    ];
    scene.callee_responds(200);
    for flow in others {
        assert!(!scene.has_received(&flow, "200 INVITE"), "{flow:?}");
    }
}

#[test]
fn caller_that_is_no_peer_must_repeat_its_invite() {
    let mut scene = Scene::ringing(Transport::Tcp, UNKNOWN_SOURCE, SENT_BY);
    scene.move_address(Move::Planned);
    let flow = scene.ping(Transport::Tcp, UNKNOWN_SOURCE, SENT_BY);
    scene.run(3 * SECOND);
    assert!(!scene.has_received(&flow, "180 INVITE"));

    scene.invite(&flow, SENT_BY);
    scene.run(15 * SECOND);
    scene.callee_responds(200);
    assert!(scene.has_received(&flow, "200 INVITE") && !scene.has_sent("CANCEL"));
}

#[test]
fn answer_without_a_connection_ends_the_call_also_after_a_takeover() {
    for has_takeover in [false, true] {
        let mut scene = Scene::ringing(Transport::Tcp, PEER, SENT_BY);
        scene.move_address(Move::Planned);
        scene.callee_responds(200);
        if has_takeover {
            scene.site.world.remove(0);
        }

        scene.run(34 * SECOND);
        let is_for_callee = |sent: &Sent| sent.label() == "BYE" && sent.conn.is_none();
        let world = &mut scene.site.world;
        assert!(world.sent.iter().any(is_for_callee), "{has_takeover}");
        let summaries = Vec::from_iter(world.live().into_iter().map(|node| world.summary(node)));
        let summaries = format!("{summaries:?}");
        assert!(
            summaries.contains("connection_lost") && !summaries.contains("no_ack"),
            "{summaries}"
        );
    }
}

#[test]
fn holder_reports_a_caller_until_its_final_response() {
    let has_waiting_caller = |scene: &mut Scene| {
        let response = scene
            .site
            .world
            .control(0, ControlRequest::HasWaitingCaller);
        matches!(response, ControlResponse::HasWaitingCaller(true))
    };

    let mut scene = Scene::ringing(Transport::Tcp, PEER, SENT_BY);
    assert!(has_waiting_caller(&mut scene));
    scene.callee_responds(200);
    assert!(!has_waiting_caller(&mut scene));
}
