//! Calls between phones with connections, during failures and partitions (FLOWS.md F2.3, F4.4, F5).

use callring_apps::B2bua;
use callring_apps::routing::Plan;
use callring_proto::app::{Apps, CdrSink, Message, MinorityPolicy, RegistrationLimits, Source};
use callring_proto::base::flow::Flow;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::io::Input;
use callring_proto::shard::Scope;
use callring_testkit::{
    ANSWER, CALLER, MS, OFFER, Request, SECOND, Sent, USERS, UaConnection, World, address,
    authorization, replication, request, response, users,
};

const CONTACT: &str = "To-tag: b\nContact: <sip:bob@192.0.2.9:5070;transport=tcp>\n";

/// Five nodes, and two phones at node 0. Connections that a node opens lead nowhere, as behind NAT.
struct Site {
    world: World,
    caller: Flow,
    callee: Flow,
    registrations: u32,
}

impl Site {
    fn new(is_callee_connected: bool) -> Self {
        let route = |_: &Message, _: Source<'_>| {
            Ok(Plan {
                targets: vec!["registered:bob@example.com".to_owned()],
                ring_timeout: SECOND * 90,
                ..Plan::default()
            })
        };
        let apps = Apps::from(B2bua::new(route)).cdrs([CdrSink::File]);
        let apps = apps.users(users()).registrar(RegistrationLimits::default());
        // Both sides of a partition serve, and have every record.
        let apps = apps.minority(MinorityPolicy::Serve);
        let policy = replication(5, ReplicateFrom::Early);
        let mut world = World::cluster(5, Scope::Node, &policy, |at, meta| {
            meta.sip.push(format!("tcp://{}", address(at)).into());
        });
        world.start_with(&apps, &policy);
        world.advance(SECOND * 5);
        let caller = UaConnection::tcp(&mut world, 0, 1).flow;
        let callee = match is_callee_connected {
            true => UaConnection::tcp(&mut world, 0, 2).flow,
            false => world.flow(0, CALLER),
        };
        let mut site = Self {
            world,
            caller,
            callee,
            registrations: 0,
        };
        site.register();
        site
    }

    fn receive(&mut self, flow: Flow, text: String) {
        let is_ingress = |at: &usize| self.world.flow(*at, CALLER).ingress == flow.ingress;
        let (node, bytes) = ((0..5).find(is_ingress).unwrap(), text.into());
        self.world.input(node, Input::Sip { flow, bytes });
    }

    fn send(&mut self, flow: Flow, request: &Request) -> String {
        let transport = if flow.is_stream() { "/TCP " } else { "/UDP " };
        self.receive(flow, request.to_string().replace("/UDP ", transport));
        self.world.advance(300 * MS)
    }

    fn register(&mut self) {
        let mut credentials = String::new();
        for expected in ["401 REGISTER", "200 REGISTER"] {
            self.registrations += 1;
            let (cseq, branch) = (self.registrations, format!("r{}", self.registrations));
            let register = request("REGISTER", "r", cseq, &branch, &credentials);
            let sent = self.send(self.callee.clone(), &register.to("<sip:bob@example.com>"));
            assert!(sent.contains(expected), "{sent}");
            let challenge = self.world.latest("401 REGISTER").message;
            credentials = authorization(&challenge, "REGISTER", USERS[1]);
        }
    }

    fn caller_sends(&mut self, method: &str, cseq: u32, body: &str) -> String {
        let tag = format!("To-tag: {}\n", self.world.tag_of("c"));
        let sent = request(method, "c", cseq, &format!("{method}{cseq}"), &tag);
        self.send(self.caller.clone(), &sent.sdp(body))
    }

    fn callee_responds(&mut self, invite: &Message, status: u16) -> String {
        let body = if status == 200 { ANSWER } else { "" };
        let text = String::from_utf8(response(invite, status, CONTACT, body).into()).unwrap();
        self.receive(self.callee.clone(), text);
        self.world.advance(SECOND * 3)
    }

    /// Returns the requests with this method that have left on the callee's current connection.
    fn at_callee(&self, method: &str) -> Vec<Message> {
        let is_wanted =
            |sent: &&Sent| sent.conn.as_ref() == Some(&self.callee) && sent.label() == method;
        let sent = self.world.sent.iter().filter(is_wanted);
        sent.map(|sent| sent.message.clone()).collect()
    }

    fn has_ack(&self, invite: &Message) -> bool {
        let acks = self.at_callee("ACK");
        acks.iter()
            .any(|ack| ack.cseq_number() == invite.cseq_number())
    }

    fn ring(&mut self) -> Message {
        self.ring_with("Allow: INVITE, UPDATE, BYE\n")
    }

    fn ring_with(&mut self, headers: &str) -> Message {
        self.send(
            self.caller.clone(),
            &request("INVITE", "c", 1, "i", headers)
                .contact("<sip:a@192.0.2.9;ob>")
                .sdp(OFFER),
        );
        let invite = self.world.latest("INVITE").message;
        assert!(self.callee_responds(&invite, 180).contains("180 INVITE"));
        invite
    }

    fn answer(&mut self, invite: &Message) {
        let sent = self.callee_responds(invite, 200);
        assert!(sent.contains("200 INVITE"), "{sent}");
        self.caller_sends("ACK", 1, "");
    }

    /// Returns an answered call with a caller on UDP, and the callee's INVITE.
    fn answered() -> (Self, Message) {
        let mut site = Self::new(true);
        site.caller = site.world.flow(0, CALLER);
        let invite = site.ring();
        site.answer(&invite);
        (site, invite)
    }

    fn reconnect_callee(&mut self) {
        self.world.advance(SECOND * 3);
        self.callee = UaConnection::tcp(&mut self.world, 3, 3).flow;
    }

    fn heal(&mut self) -> String {
        self.world.heal();
        self.world.advance(SECOND * 5)
    }
}

/// Loses the callee's connection alone, with a node that is silent, or with one that is down.
const LOSSES: [fn(&mut Site); 3] = [
    |site| {
        let (flow, why) = (site.callee.clone(), callring_proto::io::FlowEnd::Closed);
        site.world
            .input(0, Input::ConnectionClosed { flow, cause: why });
    },
    |site| site.world.kill(0),
    |site| site.world.crash(0),
];

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn final_response_on_a_new_connection_is_acknowledged_there() {
    for (nth, lose) in LOSSES.iter().enumerate() {
        for status in [200, 488] {
            let (mut site, _) = Site::answered();
            site.caller_sends("INVITE", 2, OFFER);
            let reinvite = site.world.latest("INVITE").message;
            lose(&mut site);
            site.reconnect_callee();
            site.callee_responds(&reinvite, status);
            assert!(site.has_ack(&reinvite), "loss {nth}, {status}");
        }
    }
}

#[test]
fn response_from_another_host_does_not_move_the_leg() {
    let (mut site, _) = Site::answered();
    site.caller_sends("INVITE", 2, OFFER);
    let reinvite = site.world.latest("INVITE").message;
    site.world.crash(0);
    site.reconnect_callee();
    site.callee.remote = "198.51.100.7:5060".parse().unwrap();
    site.callee_responds(&reinvite, 200);
    assert!(site.at_callee("ACK").is_empty() && site.at_callee("INVITE").is_empty());
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn ack_that_was_lost_with_its_connection_is_repeated() {
    for (nth, lose) in LOSSES.iter().enumerate() {
        for registers in [false, true] {
            let (mut site, invite) = Site::answered();
            lose(&mut site);
            site.reconnect_callee();
            if registers {
                site.register();
            } else {
                site.callee_responds(&invite, 200);
            }
            assert!(site.has_ack(&invite), "loss {nth}, {registers}");
        }
    }
}

#[test]
fn reinvite_that_gets_491_establishes_the_new_connection() {
    let (mut site, invite) = Site::answered();
    LOSSES[0](&mut site);
    site.caller_sends("INVITE", 2, OFFER);
    site.reconnect_callee();
    let tag = format!("To-tag: {}\n", invite.from_tag().unwrap());
    let own = request("INVITE", invite.call_id(), 7, "own", &tag).tag("b");
    let sent = site.send(site.callee.clone(), &own.sdp(ANSWER));
    assert!(sent.contains("491 INVITE"), "{sent}");
    assert_eq!(site.at_callee("INVITE").len(), 1);
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn call_rings_on_through_a_partition_if_both_phones_stay_connected() {
    for seconds in [5, 9, 15, 40] {
        let mut site = Site::new(true);
        let invite = site.ring();
        site.world.split(&[0, 1]);
        site.world.advance(SECOND * seconds);
        let sent = site.heal() + &site.world.advance(SECOND * 15);
        assert!(!sent.contains("CANCEL"), "{seconds}: {sent}");
        site.answer(&invite);
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn answer_prevails_over_the_side_that_has_lost_the_caller() {
    for (is_connected, seconds) in [(true, 15), (true, 50), (false, 15), (false, 50)] {
        let mut site = Site::new(is_connected);
        let invite = site.ring();
        site.world.split(&[0, 1]);
        site.world.advance(SECOND);
        // The other side dials a callee on UDP again.
        let spare = site.world.latest("INVITE");
        if !is_connected {
            site.world.respond_on_flow(&spare, 180, CONTACT, "");
        }
        site.answer(&invite);
        site.world.advance(SECOND * seconds);
        let sent = site.heal();
        assert!(!sent.contains("BYE"), "{is_connected}, {seconds}: {sent}");
        let sent = site.caller_sends("BYE", 2, "");
        assert!(
            sent.contains("200 BYE"),
            "{is_connected}, {seconds}: {sent}"
        );
        assert_eq!(site.world.latest("BYE").message.call_id(), invite.call_id());
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn answer_from_the_other_side_reaches_the_caller_after_a_long_partition() {
    for seconds in [20, 40, 70] {
        let mut site = Site::new(false);
        site.ring();
        site.world.cut_off(&[0, 1]);
        site.world.advance(SECOND * 3);
        let invite = site.world.latest("INVITE");
        site.world.respond_on_flow(
            &invite,
            200,
            "To-tag: b\nContact: <sip:bob@192.0.2.9:5070>\n",
            ANSWER,
        );
        site.world.split(&[0, 1]);
        assert!(!site.world.advance(SECOND * seconds).contains("200 INVITE"));
        let sent = site.heal();
        assert!(sent.contains("200 INVITE"), "{seconds}: {sent}");
    }
}

#[test]
fn session_timer_ends_a_call_whose_answer_is_kept_for_the_caller() {
    let mut site = Site::new(false);
    site.ring_with("Allow: UPDATE\nSupported: timer\nSession-Expires: 90\n");
    site.world.kill(0);
    site.world.advance(SECOND * 3);
    let invite = site.world.latest("INVITE");
    let contact = "To-tag: b\nContact: <sip:bob@192.0.2.9:5070>\n";
    site.world.respond_on_flow(&invite, 200, contact, ANSWER);
    site.world.crash(0);
    assert!(!site.world.advance(SECOND * 50).contains("BYE"));
    assert!(site.world.advance(SECOND * 40).contains("BYE"));
}

#[test]
fn connection_is_used_again_after_its_node_has_returned() {
    let (mut site, _) = Site::answered();
    site.world.split(&[0, 1]);
    site.world.advance(SECOND * 15);
    site.heal();
    site.caller_sends("BYE", 2, "");
    site.world.advance(SECOND);
    assert_eq!(site.at_callee("BYE").len(), 1);
}

/// The first record reaches the other side, and the one with the callee's leg does not.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn spare_leg_is_cancelled_on_the_new_connection() {
    let mut spares = 0;
    for step in 0..20 {
        let mut site = Site::new(true);
        let (flow, invite) = (
            site.world.flow(0, CALLER),
            request("INVITE", "c", 1, "i", ""),
        );
        site.receive(flow, invite.sdp(OFFER).to_string());
        site.world.advance(MS / 4 * step);
        site.world.split(&[0, 1]);
        let first = site.at_callee("INVITE").pop();
        site.reconnect_callee();
        site.register();
        let second = site.at_callee("INVITE").pop();
        if let Some((first, second)) = first.zip(second)
            && site.at_callee("CANCEL").is_empty()
        {
            site.callee_responds(&second, 200);
            site.heal();
            let cancels = site.at_callee("CANCEL");
            assert!(
                cancels
                    .iter()
                    .any(|cancel| cancel.call_id() == first.call_id()),
                "{step}"
            );
            spares += 1;
        }
    }
    assert!(spares > 0);
}
