//! Requests leave from a virtual IP through its holder (SIP.md S6.1), and calls to a trunk survive
//! the failure of any member (FLOWS.md F6.9).
//!
//! The test plays the network, a caller and a trunk. Every verdict rests on what those receive.

mod callers;
mod duties;
mod failures;
mod peer_connections;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use callring_apps::b2bua::B2bua;
use callring_apps::routing::Plan;
use callring_proto::app::{Apps, Source};
use callring_proto::base::flow::{Flow, TlsIdentity, Transport, host_of};
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::cluster::view::SharedIp;
use callring_proto::io::Input;
use callring_proto::shard::Scope;
use callring_proto::sip::Message;
use callring_testkit::{
    CALLER, MS, OFFER, SECOND, Sent, VIRTUAL_IP, World, Zone, accepted_flow, address, replication,
    request,
};

const TRUNK: &str = "192.0.2.20:5070";
const TRANSPORTS: [Transport; 3] = [Transport::Udp, Transport::Tcp, Transport::Tls];

/// Three members with listeners on their own addresses and on the virtual IP.
struct Site {
    world: World,
    /// The member whose host has the virtual IP.
    holder: Option<usize>,
}

impl Site {
    /// Starts members that bridge each call to the URI in its `X-Target`.
    fn new(holder: Option<usize>) -> Self {
        let route = |invite: &Message, _: Source<'_>| {
            let target = invite.header_named("X-Target").expect("a target");
            Ok(Plan {
                targets: vec![target.to_owned()],
                ..Plan::default()
            })
        };
        Self::running(holder, &B2bua::new(route).into())
    }

    fn running(holder: Option<usize>, apps: &Apps) -> Self {
        let policy = replication(3, ReplicateFrom::Early);
        let mut world = World::cluster(3, Scope::Node, &policy, |index, meta| {
            meta.sip.clear();
            for address in [address(index), format!("{VIRTUAL_IP}:5060")] {
                let url = |transport: Transport| format!("{}://{address}", transport.uri_name());
                meta.sip.extend(TRANSPORTS.map(url).map(Into::into));
            }
            meta.shared_ips = report(holder == Some(index));
        });
        world.zone = Zone::new("trunk.example A 192.0.2.20");

        world.start_with(apps, &policy);
        Self { world, holder }
    }

    /// Moves the address. A previous holder that is running reports that too.
    fn move_to(&mut self, holder: Option<usize>) {
        let previous = std::mem::replace(&mut self.holder, holder);
        for node in holder.into_iter().chain(previous) {
            if self.world.live().contains(&node) {
                let report = report(holder == Some(node));
                self.world
                    .change(node, |info| info.meta.shared_ips.clone_from(&report));
            }
        }
    }

    /// Returns the running member whose host has this address.
    fn member_at(&self, ip: IpAddr) -> Option<usize> {
        let own = (0..3).find(|node| own_ip(*node) == ip);
        let node = if ip == VIRTUAL_IP { self.holder } else { own };
        node.filter(|node| self.world.live().contains(node))
    }

    /// Returns whether the sender's host has the source address. The network drops other packets.
    fn can_leave(&self, sent: &Sent) -> bool {
        self.member_at(source(sent)) == Some(sent.node)
    }

    /// Sends a message from `from` to a listener, over UDP or a new connection. It is lost if no
    /// running member has the address.
    fn send(&mut self, from: &str, transport: Transport, to: IpAddr, bytes: Bytes) {
        let Some(node) = self.member_at(to) else {
            return;
        };
        let offset = TRANSPORTS.iter().position(|other| *other == transport);
        let listener = offset.unwrap() + if to == VIRTUAL_IP { 3 } else { 0 };
        let mut flow = Flow {
            listener: listener.try_into().unwrap(),
            advertise: SocketAddr::new(to, 5060).to_string().into(),
            ..self.world.flow(node, from)
        };

        if transport.is_stream() {
            let identity = TlsIdentity {
                tls_names: Vec::from_iter(transport.is_secure().then(|| "trunk.example".into())),
            };
            flow = accepted_flow(flow, 1, transport, identity);
            let connection = flow.connection.as_mut().expect("a connection");
            Arc::make_mut(connection).local = SocketAddr::new(to, 5060);
            self.world
                .input(node, Input::ConnectionOpened(flow.clone()));
        }
        self.world.input(node, Input::Sip { flow, bytes });
    }

    /// Sends the trunk's message on the path of `sent`: on its connection, or to its source.
    fn send_back(&mut self, sent: &Sent, bytes: Bytes) {
        match sent.conn.clone() {
            Some(flow) if self.can_leave(sent) => {
                self.world.input(sent.node, Input::Sip { flow, bytes });
            }
            Some(_) => {}
            None => self.send(TRUNK, Transport::Udp, source(sent), bytes),
        }
    }

    /// Places a call to `target` at the member with the address `to`, which becomes its owner.
    fn call(&mut self, to: IpAddr, target: &str) {
        let invite = request("INVITE", "c", 1, "i", &format!("X-Target: {target}\n"));
        self.send(CALLER, Transport::Udp, to, invite.sdp(OFFER).bytes());
    }
}

fn report(is_held: bool) -> Vec<SharedIp> {
    let address = VIRTUAL_IP;
    vec![SharedIp { address, is_held }]
}

fn own_ip(node: usize) -> IpAddr {
    host_of(&address(node)).parse().unwrap()
}

fn via_ip(message: &Message) -> IpAddr {
    message.top_via().unwrap().host.as_str().parse().unwrap()
}

/// Returns the source address of a request.
fn source(sent: &Sent) -> IpAddr {
    match &sent.conn {
        Some(flow) if flow.is_ours() => flow.source().unwrap_or(own_ip(sent.node)),
        Some(flow) => host_of(&flow.advertise).parse().unwrap(),
        None => via_ip(&sent.message),
    }
}

fn trunk_uri(transport: Transport) -> String {
    format!(
        "sip:b@trunk.example:5070;transport={}",
        transport.uri_name()
    )
}

/// Returns the member that sends the INVITE of a call that member 0 owns, and its source address.
fn origin_of_invite(holder: Option<usize>, target: &str) -> (usize, IpAddr) {
    let mut site = Site::new(holder);
    site.call(own_ip(0), target);
    site.world.advance(100 * MS);

    let invite = site.world.latest("INVITE");
    let contact = invite.message.contact().unwrap().uri.host;
    assert_eq!(contact.ip(), Some(source(&invite)), "{target}");
    assert_eq!(via_ip(&invite.message), source(&invite), "{target}");
    (invite.node, source(&invite))
}

#[test]
fn invite_leaves_through_the_holder_or_else_from_the_owner() {
    let by_address = format!("sip:b@{TRUNK}");
    for target in TRANSPORTS.map(trunk_uri).iter().chain([&by_address]) {
        assert_eq!(origin_of_invite(Some(0), target), (0, VIRTUAL_IP));
        assert_eq!(origin_of_invite(Some(2), target), (2, VIRTUAL_IP));
        assert_eq!(origin_of_invite(None, target), (0, own_ip(0)));
    }
}

#[test]
fn loopback_target_is_called_from_the_owner() {
    for target in ["sip:b@127.0.0.1", "sip:b@127.0.0.1;transport=tcp"] {
        assert_eq!(origin_of_invite(Some(2), target), (0, own_ip(0)));
    }
}

#[test]
fn anycast_address_is_not_preferred() {
    let mut site = Site::new(Some(0));
    for node in [1, 2] {
        site.world
            .change(node, |info| info.meta.shared_ips = report(true));
    }

    site.call(own_ip(0), &trunk_uri(Transport::Tcp));
    site.world.advance(SECOND / 10);
    assert_eq!(source(&site.world.latest("INVITE")), own_ip(0));
}

#[test]
fn no_holder_is_assumed_while_a_member_does_not_report() {
    let mut site = Site::new(Some(2));
    site.world.change(2, |info| info.meta.shared_ips.clear());
    site.world
        .change(1, |info| info.meta.shared_ips = report(true));

    // Member 1 could be one of several holders, so the call leaves as it does in 0.1.2.
    site.call(own_ip(0), &trunk_uri(Transport::Tcp));
    site.world.advance(SECOND / 10);
    assert_eq!(source(&site.world.latest("INVITE")), own_ip(0));
}

#[test]
fn invite_waits_for_the_next_holder_while_the_address_moves() {
    for transport in TRANSPORTS {
        let mut site = Site::new(Some(2));
        site.world.remove(2);
        site.call(own_ip(0), &trunk_uri(transport));
        site.world.advance(200 * MS);
        site.move_to(Some(1));
        site.world.advance(SECOND);

        let mut invites = site.world.sent.iter().filter(|it| it.label() == "INVITE");
        assert!(invites.all(|invite| source(invite) == VIRTUAL_IP));
        assert_eq!(site.world.latest("INVITE").node, 1, "{transport:?}");
    }
}

#[test]
fn own_address_is_used_if_no_next_holder_appears() {
    for transport in TRANSPORTS {
        let mut site = Site::new(Some(2));
        site.move_to(None);
        site.world.advance(3 * SECOND);
        site.call(own_ip(0), &trunk_uri(transport));
        site.world.advance(100 * MS);
        assert_eq!(source(&site.world.latest("INVITE")), own_ip(0));
    }
}
