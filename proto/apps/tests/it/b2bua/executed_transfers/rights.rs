//! The table of docs/security.md: every way to cause a leg, against every kind of party. Each cell
//! tries to reach a premium number at the carrier.

use std::net::SocketAddr;

use bytes::Bytes;
use callring_apps::b2bua::B2bua;
use callring_apps::routing::{DialPlan, Peer, Redirects, RoutingConfig};
use callring_proto::app::{Apps, Method};
use callring_proto::base::flow::Transport;
use callring_proto::base::ids::CallId;
use callring_proto::io::ControlRequest;
use callring_testkit::{B2buaFixture, CALLEE, CALLER, OFFER, OTHER, SECOND, response};

use super::application::EXTENSIONS;
use super::office::{ADDRESSES, CARRIER, COLLEAGUE, DESK, Dialog, Office, Setup, THIRD};
use crate::b2bua::peers::route_to;
use crate::b2bua::registered;
use crate::registrar_fixture::{REALM, with_registrar};

const EVERY_PEER: &[&str] = &["phones", "guests", "carrier"];

/// An attempt of the UA with this index.
type Way = fn(&mut Office, usize);

fn premium() -> String {
    format!("sip:0900@{}", ADDRESSES[CARRIER])
}

fn dial(office: &mut Office, ua: usize) {
    office.dial(ua, "0900", "");
}

/// Lets the colleague call `ua`. That call itself is not counted.
fn receive_call(office: &mut Office, ua: usize) -> Dialog {
    office.dial(COLLEAGUE, ["030", "200", "201", "202"][ua], "");
    let dialog = office.incoming(ua);
    office.uas[ua].invites.remove(0);
    dialog
}

fn redirect(office: &mut Office, ua: usize) {
    (office.uas[ua].rejects, office.uas[ua].forwards_to) = (Some(302), Some(&*premium().leak()));
    receive_call(office, ua);
}

fn refer_with(office: &mut Office, ua: usize, replaces: &str) {
    let call = office.dial(ua, "201", "");
    let query = replaces.replace(';', "%3B").replace("tag=", "tag%3D");
    office.send(
        &call,
        "REFER",
        &format!("Refer-To: <{}{query}>\n", premium()),
        "",
    );
}

fn refer(office: &mut Office, ua: usize) {
    refer_with(office, ua, "");
}

fn refer_to_foreign_dialog(office: &mut Office, ua: usize) {
    refer_with(office, ua, "?Replaces=x;to-tag=1;from-tag=2");
}

/// Returns the ID of a dialog as its UA knows it, so that it leads to that UA's Contact.
pub(super) fn reversed(office: &Office, dialog: &Dialog) -> String {
    let id = office.replaces(dialog).replace("to-tag", "#");
    id.replace("from-tag", "to-tag").replace('#', "from-tag")
}

fn refer_to_own_contact(office: &mut Office, ua: usize) {
    let route = format!("Record-Route: <sip:{};lr>\n", ADDRESSES[CARRIER]);
    let own = office.dial(ua, "201", &route);
    let replaces = reversed(office, &own);
    refer_with(office, ua, &format!("?Replaces={replaces}"));
}

/// Sends an INVITE whose header field `name` leads to a colleague with the number in its Contact.
fn name_chosen_contact(office: &mut Office, ua: usize, name: &str) {
    office.uas[COLLEAGUE].contact = Some(premium());
    let call = office.dial(ua, "201", "");
    office.dial(ua, "201", &format!("{name}: {}\n", office.replaces(&call)));
}

fn replace_chosen_contact(office: &mut Office, ua: usize) {
    name_chosen_contact(office, ua, "Replaces");
}

fn join_chosen_contact(office: &mut Office, ua: usize) {
    name_chosen_contact(office, ua, "Join");
}

/// The Contact of an incoming call has the caller's number, which a carrier may call back.
fn replace_incoming_call(office: &mut Office, ua: usize) {
    let call = office.dial(CARRIER, "201", "");
    office.dial(
        ua,
        "201",
        &format!("Replaces: {}\n", reversed(office, &call)),
    );
}

/// The API and the REST API of TwiML applications both create their calls in this way.
fn originate(office: &mut Office, _: usize) {
    let order = Bytes::from(format!(r#"{{"to": "{}"}}"#, premium()));
    let (key, app) = (
        CallId {
            position: 1,
            nonce: 1 << 40,
        },
        "menu".to_owned(),
    );
    office
        .world
        .ask(0, ControlRequest::OriginateOnce { key, app, order });
}

fn reaches_carrier(setup: Setup, way: Way, ua: usize) -> bool {
    let mut office = Office::new(setup);
    way(&mut office, ua);
    office.run(SECOND * 2);
    !office.uas[CARRIER].invites.is_empty()
}

#[test]
fn only_a_party_with_a_route_reaches_the_carrier() {
    // The flags tell whether a party with a route succeeds, if transfers are executed and if not.
    let table: [(&str, Way, [bool; 2]); 8] = [
        ("dial", dial, [true, true]),
        ("redirect", redirect, [true, false]),
        ("REFER", refer, [true, false]),
        (
            "REFER, foreign dialog",
            refer_to_foreign_dialog,
            [true, false],
        ),
        ("REFER, own Contact", refer_to_own_contact, [true, false]),
        (
            "Replaces, chosen Contact",
            replace_chosen_contact,
            [false, false],
        ),
        ("Join, chosen Contact", join_chosen_contact, [false, false]),
        (
            "Replaces, incoming call",
            replace_incoming_call,
            [false, false],
        ),
    ];
    for (name, way, expected) in table {
        for (peers, with_route) in [EVERY_PEER, &[]].into_iter().zip(expected) {
            let setup = Setup {
                transferring: Some(peers),
                ..Setup::default()
            };
            let reached = [DESK, THIRD, CARRIER].map(|ua| reaches_carrier(setup, way, ua));
            assert_eq!(reached, [with_route, false, false], "{name} with {peers:?}");
        }
    }
}

#[test]
fn parties_of_an_application_reach_only_its_dial_to() {
    let patterns: [&[&str]; 3] = [&["^sip:"], EXTENSIONS, &[]];
    let table: [(&str, Way, [bool; 3]); 6] = [
        ("command", dial, [true, false, true]),
        ("API", originate, [true, false, true]),
        ("REFER", refer, [true, false, false]),
        (
            "REFER, foreign dialog",
            refer_to_foreign_dialog,
            [true, false, false],
        ),
        (
            "REFER, own Contact",
            refer_to_own_contact,
            [true, false, false],
        ),
        (
            "Replaces, chosen Contact",
            replace_chosen_contact,
            [false; 3],
        ),
    ];
    for (name, way, expected) in table {
        for ua in [DESK, CARRIER] {
            let setups = patterns.map(|dial_to| Setup {
                dial_to: Some(dial_to),
                ..Setup::default()
            });
            let reached = setups.map(|setup| reaches_carrier(setup, way, ua));
            assert_eq!(reached, expected, "{name} by {ua}");
        }
    }
}

#[test]
fn route_that_follows_redirects_gives_a_callee_only_its_own_rights() {
    let setup = Setup {
        transferring: Some(&[]),
        redirects: Redirects::Follow,
        ..Setup::default()
    };
    let reached = [DESK, THIRD, CARRIER].map(|ua| reaches_carrier(setup, redirect, ua));
    assert_eq!(reached, [true, false, false]);

    let mut office = Office::new(setup);
    super::forward(&mut office, DESK, "sip:0900@198.51.100.1");
    let call = office.dial(CARRIER, "200", "");
    assert_eq!(office.status_of(&call), Some(302));
}

#[test]
fn path_of_a_registration_does_not_lead_to_another_server() {
    for (hop, expected) in [
        (CALLEE, "INVITE to callee"),
        (OTHER, "480 INVITE to caller"),
    ] {
        let mut phones = Peer::default();
        let network = |address: &str| address.parse::<SocketAddr>().unwrap().ip().into();
        (phones.rules.name, phones.sources) =
            ("phones".into(), [CALLER, CALLEE].map(network).into());
        let targets = ["registered:b".to_owned(), format!("sip:trunk@{OTHER}")];
        let table = DialPlan::new(RoutingConfig {
            routes: targets.map(|target| route_to(vec![target])).into(),
            peers: vec![phones],
            domains: vec![REALM.to_owned()],
            ..RoutingConfig::default()
        });
        let apps = Apps::from(B2bua::new(table.clone()));
        let mut shard = with_registrar(apps.chosen_by(table));

        let flow = registered::connect(&mut shard, (1, 5060), Transport::Tcp, CALLEE);
        let path = format!("Path: <sip:{hop};lr>\r\nSupported: path\r\nCall-ID");
        registered::register_with(&mut shard, &flow, 0, |text| text.replace("Call-ID", &path));
        assert_eq!(shard.caller("INVITE", 1, "", OFFER), expected);
    }
}

#[test]
fn only_the_legs_of_the_carrier_get_its_credentials() {
    for (user, expected) in [("030", true), ("201", false)] {
        let mut office = Office::new(Setup::default());
        office.uas[COLLEAGUE].contact = Some(premium());
        let call = office.dial(DESK, user, "");
        office.send(&call, "MESSAGE", "", "");
        office.world.advance(SECOND / 10);

        let sent = office.world.latest("MESSAGE");
        assert_eq!(sent.to.to_string(), ADDRESSES[CARRIER]);
        let challenge = "WWW-Authenticate: Digest realm=\"carrier\", nonce=\"1\"\n";
        let challenge = response(&sent.message, 401, challenge, "");
        office
            .world
            .packet_from(ADDRESSES[CARRIER], sent.node, challenge);
        office.world.advance(SECOND / 10);
        let last = office.world.latest("MESSAGE").message;
        assert_eq!(last.header_named("Authorization").is_some(), expected);
    }
}

#[test]
fn requests_in_the_dialog_of_an_endpoint_do_not_follow_its_contact_to_a_trunk() {
    let (mut phones, mut trunk) = (Peer::default(), Peer::default());
    phones.rules.name = "phones".into();
    phones.sources = vec![CALLER.parse::<SocketAddr>().unwrap().ip().into()];
    trunk.rules.name = "trunk".into();
    trunk.rules.addresses = vec![OTHER.parse().unwrap()];
    let table = DialPlan::new(RoutingConfig {
        routes: vec![route_to(vec![format!("sip:b@{CALLEE}")])],
        peers: vec![phones, trunk],
        ..RoutingConfig::default()
    });

    for field in ["Contact", "Record-Route"] {
        let apps = Apps::from(B2bua::new(table.clone())).chosen_by(table.clone());
        let mut shard = B2buaFixture::running(apps);
        shard.caller("INVITE", 1, "", OFFER);
        let invite = shard.last_request(CALLEE, &Method::Invite);
        let fields = format!("To-tag: b\n{field}: <sip:0900@{OTHER};lr>\n");
        shard.receive(CALLEE, response(&invite, 200, &fields, OFFER));
        shard.caller("ACK", 1, "", "");
        assert_eq!(shard.caller("INVITE", 2, "", OFFER), "INVITE to callee");
    }
}
