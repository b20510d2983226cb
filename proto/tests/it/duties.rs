//! Cluster singletons for trunks: exactly one member registers with a carrier and pings it with
//! OPTIONS, and the carrier always has a working Contact. The test plays the carrier.

use std::collections::BTreeSet;

use callring_proto::app::{App, Apps, Call, Event, Method, PeerName, PeerRules};
use callring_proto::base::flow::Flow;
use callring_proto::base::peer::Registration;
use callring_proto::cluster::policy::Replication;
use callring_proto::io::{DutyState, DutySummary, Input};
use callring_proto::sip::HeaderName;
use callring_testkit::{MS, World, address};

use super::outbound;

struct Idle(Vec<PeerRules>);

impl App for Idle {
    type State = ();

    fn name(&self) -> &'static str {
        "idle"
    }

    fn peers(&self) -> Vec<PeerRules> {
        self.0.clone()
    }

    fn on_event(&self, _: &mut Call<'_, ()>, _: Event) {}
}

/// An application that has these peers and does nothing.
pub(super) fn idle(peers: Vec<PeerRules>) -> Apps {
    Idle(peers).into()
}

struct Carrier {
    world: World,
    /// The status for REGISTER. With `None`, the carrier responds to nothing.
    status: Option<u16>,
    registers: usize,
    bound: BTreeSet<String>,
    /// The open connections.
    connections: Vec<(usize, Flow)>,
    /// The number of sent messages already processed.
    read: usize,
    /// The holder of a virtual IP, which receives all responses.
    holder: Option<usize>,
}

impl Carrier {
    fn new(mut world: World, uri: &str) -> Self {
        let rules = PeerRules {
            name: "carrier".to_owned(),
            names: vec![PeerName {
                uri: uri.to_owned(),
                called: true,
            }],
            options_interval: Some(5_000 * MS),
            single: true,
            register: Some(Registration {
                aor: "sip:acct@one.example".to_owned(),
                expires_s: 600,
            }),
            ..PeerRules::default()
        };
        world.start_with(&idle(vec![rules]), &Replication::default());
        Self {
            world,
            status: Some(200),
            registers: 0,
            bound: BTreeSet::new(),
            connections: Vec::new(),
            read: 0,
            holder: None,
        }
    }

    fn advance(&mut self, seconds: u32) {
        for _ in 0..seconds * 10 {
            self.world.advance(100 * MS);
            let closed = std::mem::take(&mut self.world.closed);
            self.connections.retain(|(_, flow)| !closed.contains(flow));
            while self.read < self.world.sent.len() {
                self.respond();
                self.read += 1;
            }
        }
    }

    fn respond(&mut self) {
        let Some(status) = self.status else {
            return;
        };
        let mut sent = self.world.sent[self.read].clone();
        sent.node = self.holder.unwrap_or(sent.node);
        let registers = *sent.message.method() == Method::Register;
        self.registers += usize::from(registers);
        for contact in sent.message.values(HeaderName::Contact) {
            match contact.split_once(";expires=") {
                Some((uri, "0")) => drop(self.bound.remove(uri)),
                Some((uri, _)) => drop(self.bound.insert(uri.to_owned())),
                None => {}
            }
        }
        if let Some(flow) = &sent.conn
            && !self.connections.contains(&(sent.node, flow.clone()))
        {
            self.connections.push((sent.node, flow.clone()));
            self.world
                .input(sent.node, Input::ConnectionOpened(flow.clone()));
        }
        let (status, extra) = (
            if registers { status } else { 200 },
            "To-tag: c\nRetry-After: 300",
        );
        self.world.respond_on_flow(&sent, status, extra, "");
    }

    /// The status of the OPTIONS and registration duties, collected from all members.
    fn duties(&mut self) -> [DutySummary; 2] {
        let all: Vec<_> = (0..3)
            .flat_map(|at| self.world.summary(at).duties)
            .collect();
        all.try_into().expect("one member per duty")
    }
}

#[test]
fn single_connection_carrier_has_one_matching_contact() {
    let mut carrier = Carrier::new(outbound::world(), "sip:one.example;transport=tcp");
    carrier.advance(10);
    assert_eq!(carrier.registers, 1, "none before the links are up");
    let first = carrier.connections[0].0;
    for drains in [true, false] {
        carrier.world.set_draining(first, drains);
        carrier.advance(5);
        let [(node, flow)] = &carrier.connections[..] else {
            panic!("{:?}", carrier.connections);
        };
        assert_eq!(*node != first, drains);
        let contact = format!("<sip:acct@{};transport=tcp>", flow.advertise);
        assert_eq!(carrier.bound, [contact].into());
    }
}

#[test]
fn responses_to_a_virtual_ip_reach_the_sender() {
    for holder in 0..3 {
        let mut carrier = Carrier::new(World::new(3), "sip:192.0.2.21");
        carrier.holder = Some(holder);
        carrier.advance(30);
        assert_eq!(carrier.registers, 1, "the REGISTER is not retransmitted");
        assert!(
            carrier
                .duties()
                .iter()
                .all(|duty| duty.state != DutyState::Failed)
        );
    }
}

#[test]
fn shared_address_is_not_unregistered() {
    let world = World::with_metadata(3, |_, meta| {
        meta.sip = vec!["udp://192.0.2.1:5060".into()];
    });
    let mut carrier = Carrier::new(world, "sip:192.0.2.21");
    carrier.advance(5);
    let first = carrier.world.sent[0].node;
    carrier.world.set_draining(first, true);
    carrier.advance(10);
    assert_eq!((carrier.registers, carrier.bound.len()), (2, 1));
}

// The other member has registered alone, and the carrier accepts only one Contact. The member
// becomes known before or after the 403 arrives. A further 403 is not retried.
#[test]
fn register_is_retried_after_403_when_another_member_becomes_known() {
    for first_status in [None, Some(403)] {
        let mut carrier = Carrier::new(World::new(3), "sip:192.0.2.21");
        carrier.status = first_status;
        carrier.advance(5);
        let other = (carrier.world.sent[0].node + 1) % 3;
        carrier.bound.insert("<sip:acct@192.0.2.77:5060>".into());
        carrier.world.change(other, |info| {
            info.meta.sip = vec!["udp://192.0.2.77:5060".into()];
        });
        carrier.status = Some(403);
        carrier.advance(10);
        assert_eq!((carrier.registers, carrier.bound.len()), (2, 1));
        carrier.world.set_draining(other, true);
        carrier.advance(60);
        assert_eq!(carrier.registers, 2);
    }
}

#[test]
fn contacts_of_members_with_many_listeners_are_removed() {
    let world = World::with_metadata(3, |_, meta| {
        let others = (1..9).map(|port| format!("tcp://10.0.0.0:{port}").into());
        meta.sip.extend(others);
    });
    let mut carrier = Carrier::new(world, "sip:192.0.2.21");
    let contact = |node| format!("<sip:acct@{}>", address(node));
    carrier.bound.extend((0..3).map(contact));
    carrier.advance(5);
    assert_eq!(carrier.bound, [contact(carrier.world.sent[0].node)].into());
}

// Except after rejected credentials or before Retry-After has passed.
#[test]
fn recovered_carrier_gets_a_new_register() {
    for (status, again) in [(200, 1), (403, 0), (503, 0)] {
        let mut carrier = Carrier::new(outbound::world(), "sip:one.example");
        carrier.status = Some(status);
        carrier.advance(20);
        assert_eq!(carrier.registers, 1);
        carrier.status = None;
        carrier.advance(20);
        let [options, _] = carrier.duties();
        assert_eq!(options.error.as_deref(), Some("down: 192.0.2.21:5060"));
        carrier.status = Some(200);
        carrier.advance(20);
        assert_eq!(carrier.registers, 1 + again, "{status}");
        let done = carrier.duties().map(|duty| duty.state == DutyState::Done);
        assert_eq!(done, [true, again == 1]);
    }
}

#[test]
fn unresolvable_carrier_is_reported() {
    let mut carrier = Carrier::new(outbound::world(), "sip:nowhere.example");
    carrier.advance(5);
    for duty in carrier.duties() {
        assert_eq!(duty.state, DutyState::Failed);
        assert!(duty.error.is_some_and(|why| why.contains("DNS")));
    }
}
