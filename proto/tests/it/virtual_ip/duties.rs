//! A trunk's registration and pings follow the virtual IP, whichever member is responsible.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use callring_proto::app::{Method, PeerName, PeerRules};
use callring_proto::base::flow::Transport;
use callring_proto::base::peer::Registration;
use callring_proto::io::{FlowEnd, Input};
use callring_proto::sip::HeaderName;
use callring_proto::sip::header::NameAddr;
use callring_testkit::{MS, SECOND, Sent, VIRTUAL_IP, response};

use super::{Site, TRANSPORTS, source, trunk_uri};
use crate::duties::idle;

/// A carrier that the site registers with, and pings every second.
struct Carrier {
    site: Site,
    /// The number of sent messages that it has handled.
    handled: usize,
    is_running: bool,
    /// The hosts of the registered Contacts.
    contacts: BTreeSet<IpAddr>,
    latest_register: Option<Sent>,
    /// Whether any member has ever reported the carrier as down.
    was_reported_down: bool,
}

impl Carrier {
    fn new(holder: Option<usize>, transport: Transport) -> Self {
        let mut carrier = Self::starting(holder, transport);
        carrier.run(6 * SECOND);
        carrier
    }

    fn starting(holder: Option<usize>, transport: Transport) -> Self {
        let rules = PeerRules {
            name: "carrier".to_owned(),
            names: vec![PeerName {
                uri: trunk_uri(transport),
                called: true,
            }],
            options_interval: Some(SECOND),
            register: Some(Registration {
                aor: "sip:office@trunk.example".to_owned(),
                expires_s: 600,
            }),
            ..PeerRules::default()
        };
        Self {
            site: Site::running(holder, &idle(vec![rules])),
            handled: 0,
            is_running: true,
            contacts: BTreeSet::new(),
            latest_register: None,
            was_reported_down: false,
        }
    }

    fn run(&mut self, span: Duration) {
        let until = self.site.world.now + span;
        while self.site.world.now < until {
            self.site.world.advance(10 * MS);
            while let Some(sent) = self.site.world.sent.get(self.handled).cloned() {
                self.handled += 1;
                if self.is_running && self.site.can_leave(&sent) {
                    self.on_request(sent);
                }
            }

            let members = self.site.world.peer_reports.values();
            let mut reports = members.flat_map(|reports| reports.peers.values());
            self.was_reported_down |=
                reports.any(|report| report.down.iter().flatten().next().is_some());
        }
    }

    fn on_request(&mut self, sent: Sent) {
        let ok = response(&sent.message, 200, "To-tag: b\n", "");
        self.site.send_back(&sent, ok);
        if *sent.message.method() != Method::Register {
            return;
        }

        for value in sent.message.headers(HeaderName::Contact) {
            let host = NameAddr::parse(value).unwrap().uri.host.ip().unwrap();
            if value.ends_with("expires=0") {
                self.contacts.remove(&host);
            }
        }
        let own = sent.message.contact().unwrap().uri.host.ip();
        self.contacts.extend(own);
        self.latest_register = Some(sent);
    }

    #[track_caller]
    fn assert_only_virtual_ip_is_used(&self) {
        for sent in &self.site.world.sent {
            assert_eq!(
                source(sent),
                VIRTUAL_IP,
                "{} of {}",
                sent.label(),
                sent.node
            );
        }
    }

    /// Checks that a call to the registration, over its connection if it has one, would arrive.
    #[track_caller]
    fn assert_registered_at_holder(&self) {
        assert_eq!(self.contacts, BTreeSet::from([VIRTUAL_IP]));
        let register = self.latest_register.as_ref().expect("a registration");
        assert_eq!(source(register), VIRTUAL_IP);
        if register.conn.is_some() {
            assert_eq!(Some(register.node), self.site.holder);
        }
    }
}

/// One of the three holders is also the member that is responsible for the carrier.
fn each_holder(check: impl Fn(Carrier, usize)) {
    for transport in TRANSPORTS {
        for holder in 0..3 {
            let carrier = Carrier::new(Some(holder), transport);
            carrier.assert_registered_at_holder();
            check(carrier, holder);
        }
    }
}

#[test]
fn registration_follows_before_the_failed_holder_is_declared_down() {
    each_holder(|mut carrier, holder| {
        carrier.site.world.kill(holder);
        carrier.run(5 * SECOND);
        carrier.site.move_to(Some((holder + 1) % 3));
        carrier.run(100 * MS);
        carrier.assert_registered_at_holder();

        carrier.site.world.declare_down(holder);
        carrier.run(10 * SECOND);
        carrier.assert_registered_at_holder();
        assert!(!carrier.was_reported_down);
    });
}

#[test]
fn contact_stays_while_the_address_is_between_two_holders() {
    each_holder(|mut carrier, holder| {
        carrier.site.move_to(None);
        carrier.run(SECOND);
        assert_eq!(carrier.contacts, BTreeSet::from([VIRTUAL_IP]));

        carrier.site.move_to(Some((holder + 1) % 3));
        carrier.run(100 * MS);
        carrier.assert_registered_at_holder();
    });
}

#[test]
fn own_address_is_registered_until_there_is_a_holder() {
    for transport in TRANSPORTS {
        let mut carrier = Carrier::new(None, transport);
        assert_eq!(carrier.contacts.len(), 1);
        assert!(!carrier.contacts.contains(&VIRTUAL_IP));

        carrier.site.move_to(Some(1));
        carrier.run(100 * MS);
        carrier.assert_registered_at_holder();
    }
}

#[test]
fn starting_cluster_waits_for_its_first_holder() {
    for transport in TRANSPORTS {
        let mut carrier = Carrier::starting(None, transport);
        carrier.run(3 * SECOND);
        carrier.site.move_to(Some(1));
        carrier.run(100 * MS);
        carrier.assert_registered_at_holder();
        carrier.assert_only_virtual_ip_is_used();
    }
}

#[test]
fn isolated_member_does_not_use_its_own_address() {
    each_holder(|mut carrier, holder| {
        carrier.site.world.split(&[(holder + 1) % 3]);
        carrier.run(25 * SECOND);
        carrier.site.world.heal();
        carrier.run(6 * SECOND);
        carrier.assert_registered_at_holder();
        carrier.assert_only_virtual_ip_is_used();
    });
}

#[test]
fn closed_connection_is_registered_again() {
    each_holder(|mut carrier, holder| {
        let Some(flow) = carrier.latest_register.take().and_then(|sent| sent.conn) else {
            return;
        };
        let cause = FlowEnd::Closed;
        let closed = Input::ConnectionClosed { flow, cause };
        carrier.site.world.input(holder, closed);
        carrier.run(2 * SECOND);
        carrier.assert_registered_at_holder();
    });
}

#[test]
fn silent_carrier_is_reported_as_down() {
    each_holder(|mut carrier, _| {
        carrier.is_running = false;
        carrier.run(5 * SECOND);
        assert!(carrier.was_reported_down);
    });
}
