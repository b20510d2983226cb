//! The setup of the trunk tests: three B2BUA nodes on two networks, an office and a carrier.

use std::sync::Arc;

use callring_apps::b2bua::B2bua;
use callring_apps::routing::{DialPlan, Matches, Peer, Route, RoutingConfig};
use callring_proto::app::{Apps, Login, PeerName, PeerRules};
use callring_proto::base::peer::Registration;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_testkit::{ANSWER, MS, OFFER, SECOND, World, Zone, address, replication, request};

use super::{sent_since, with_listeners};

/// The host of each node's second UDP and TCP listener.
pub(super) const PUBLIC: &str = "203.0.113.1";
pub(super) const TO_FIRST: &str = "INVITE to 192.0.2.21:5060 by udp";
pub(super) const TO_SECOND: &str = "INVITE to 192.0.2.22:5060 by udp";

const ZONE: &str = "\
_sip._udp.carrier.example SRV 10 0 5060 one.example
_sip._udp.carrier.example SRV 20 0 5060 two.example
one.example A 192.0.2.21
two.example A 192.0.2.22";

/// A cluster that routes all calls to `targets`. `configure` edits the carrier's rules.
pub(super) fn cluster(targets: &[&str], configure: impl FnOnce(&mut PeerRules)) -> World {
    let peer = |name: &str, source: &str| Peer {
        rules: PeerRules {
            name: name.to_owned(),
            ..PeerRules::default()
        },
        sources: vec![source.parse().unwrap()],
        ..Peer::default()
    };
    let mut carrier = peer("carrier", "192.0.2.16/28");
    configure(&mut carrier.rules);
    let route = Route {
        matches: Matches::default(),
        targets: targets.iter().map(|target| (*target).to_owned()).collect(),
        ring_timeout: 60 * SECOND,
        ..Route::default()
    };
    let routes = DialPlan::new(RoutingConfig {
        routes: vec![route],
        peers: vec![peer("office", "192.0.2.9/32"), carrier],
        ..RoutingConfig::default()
    });
    let login = Arc::new(Login::new("acct", "secret").unwrap());
    let apps = Apps::from(B2bua::new(routes.clone())).chosen_by(routes);
    let apps = apps.logins(move |_| Some(Arc::clone(&login)));
    let mut world = with_listeners(|index, meta| {
        meta.sip.push(format!("tcp://{}", address(index)).into());
        meta.sip.push(format!("udp://{PUBLIC}:507{index}").into());
        meta.sip.push(format!("tcp://{PUBLIC}:507{index}").into());
    });
    world.zone = Zone::new(ZONE);
    world.start_with(&apps, &replication(3, ReplicateFrom::Early));
    world.advance(3 * SECOND);
    world
}

pub(super) fn name(uri: &str) -> PeerName {
    PeerName {
        uri: uri.to_owned(),
        called: true,
    }
}

pub(super) fn ping_and_register(rules: &mut PeerRules) {
    rules.options_interval = Some(30 * SECOND);
    rules.register = Some(Registration {
        aor: "sip:acct@private.example".to_owned(),
        expires_s: 600,
    });
}

/// Sends the office's INVITE for the call `id` to `node`, and returns what the nodes send.
pub(super) fn dial(world: &mut World, node: usize, id: &str) -> Vec<String> {
    let before = world.sent.len();
    world.datagram(node, request("INVITE", id, 1, id, "").sdp(OFFER));
    sent_since(world, before, 20)
}

/// Responds to the latest request with this method, and returns what the nodes send but ACKs.
pub(super) fn reply(world: &mut World, method: &str, status: u16, extra: &str) -> Vec<String> {
    let (before, sent) = (world.sent.len(), world.latest(method));
    let extra = format!("To-tag: b\nContact: <sip:b@{}>\n{extra}", sent.to);
    let body = if (status, method) == (200, "INVITE") {
        ANSWER
    } else {
        ""
    };
    world.respond_on_flow(&sent, status, &extra, body);
    let mut lines = sent_since(world, before, 20);
    lines.retain(|line| !line.starts_with("ACK"));
    lines
}

/// Like [`reply`], with a 407 that has these further parameters.
pub(super) fn challenge(world: &mut World, method: &str, more: &str) -> Vec<String> {
    let nonce = world.sent.len();
    let header = format!("Proxy-Authenticate: Digest realm=\"r\", nonce=\"{nonce}\"{more}");
    reply(world, method, 407, &header)
}

/// A header of the latest message with this label, or an empty string.
pub(super) fn header(world: &World, label: &str, name: &str) -> String {
    let message = world.latest(label).message;
    message.header_named(name).unwrap_or_default().to_owned()
}

#[test]
fn answer_that_only_a_cut_off_owner_has_received_gets_a_bye_at_the_heal() {
    let mut world = cluster(&["sip:b@192.0.2.20"], |_| {});
    let contact = "To-tag: b\nContact: <sip:b@192.0.2.20>\n";
    world.datagram(0, request("INVITE", "c", 1, "i", "").sdp(OFFER));
    world.advance(100 * MS);
    let first = world.latest("INVITE");
    world.respond_on_flow(&first, 100, "", "");
    world.cut_off(&[0]);
    world.advance(12 * SECOND); // It receives SIP again after 10 s.
    let second = world.latest("INVITE");
    assert_ne!(second.message.call_id(), first.message.call_id());
    world.respond_on_flow(&second, 200, contact, OFFER);
    world.advance(100 * MS);
    world.ack(second.node, "c", "a");
    world.respond_on_flow(&first, 200, contact, OFFER);
    world.advance(SECOND);
    world.heal();
    let sent = world.advance(5 * SECOND);
    assert!(sent.contains("BYE"), "{sent}");
    let bye = world.latest("BYE");
    assert_eq!(bye.message.call_id(), first.message.call_id());
}
