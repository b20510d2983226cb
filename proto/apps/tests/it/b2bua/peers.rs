//! Peer call limits and OPTIONS monitoring of targets. The tests inject the other members' reports.

use std::time::Duration;

use callring_apps::routing::{DialPlan, Matches, Peer, Route, RoutingConfig};
use callring_proto::app::{Method, PeerName, PeerRules};
use callring_proto::base::peer::{PeerReport, PeerReportMap};
use callring_testkit::{B2buaFixture, CALLEE, OTHER, SECOND, invite_to};

/// The caller is the peer "office". The first target belongs to "carrier", the second to no peer.
fn setup(office: PeerRules, carrier: PeerRules) -> B2buaFixture {
    let peer = |name: &str, source: &str, rules: PeerRules| Peer {
        rules: PeerRules {
            name: name.to_owned(),
            ..rules
        },
        sources: vec![source.parse().expect("a network")],
        ..Peer::default()
    };
    let to = vec![format!("sip:ivr@{CALLEE}"), format!("sip:ivr@{OTHER}")];
    let office = peer("office", "192.0.2.9/32", office);
    let carrier = peer("carrier", "192.0.2.20/32", carrier);
    table(to, vec![office, carrier])
}

/// A route for all calls to these targets.
pub(crate) fn route_to(to: Vec<String>) -> Route {
    Route {
        matches: Matches::default(),
        targets: to,
        ring_timeout: SECOND * 20,
        ..Route::default()
    }
}

fn table(to: Vec<String>, peers: Vec<Peer>) -> B2buaFixture {
    B2buaFixture::with(DialPlan::new(RoutingConfig {
        routes: vec![route_to(to)],
        peers,
        ..RoutingConfig::default()
    }))
}

fn calls(max_calls: u32) -> PeerRules {
    PeerRules {
        max_calls: Some(max_calls),
        ..PeerRules::default()
    }
}

/// Sends the caller's initial INVITE for the call `name`.
fn invite(shard: &mut B2buaFixture, name: &str) -> String {
    invite_to(shard, "ivr", name)
}

/// Returns the call counts that the shard reports for the office and the carrier.
fn reported_calls(shard: &mut B2buaFixture) -> [u32; 2] {
    shard.advance(SECOND);
    ["office", "carrier"].map(|name| {
        shard
            .peer_reports
            .peers
            .get(name)
            .map_or(0, |peer| peer.calls)
    })
}

fn remote_calls(name: &str, calls: u32) -> PeerReportMap {
    let news = PeerReport {
        calls,
        ..PeerReport::default()
    };
    PeerReportMap {
        peers: [(name.to_owned(), news)].into(),
        ..PeerReportMap::default()
    }
}

#[test]
fn caller_at_call_limit_is_rejected_until_a_call_ends() {
    let mut shard = setup(calls(2), PeerRules::default());
    assert_eq!(invite(&mut shard, "one"), "INVITE to callee");
    assert_eq!(reported_calls(&mut shard), [1, 1]);
    shard.receive_peer_reports(remote_calls("office", 1));
    assert_eq!(invite(&mut shard, "two"), "503 INVITE to caller");
    let rejection = shard.last_sent();
    assert_eq!(rejection.header_named("Reason"), Some("Q.850;cause=34"));
    assert_eq!(rejection.header_named("Retry-After"), None);
    assert_eq!(
        reported_calls(&mut shard),
        [1, 1],
        "a rejected call does not count"
    );
    // The other members have no calls left, or the member that had one has failed.
    shard.receive_peer_reports(PeerReportMap::default());
    assert_eq!(invite(&mut shard, "three"), "INVITE to callee");
    assert_eq!(invite(&mut shard, "four"), "503 INVITE to caller");
    let sent = shard.reply(CALLEE, &Method::Invite, 486, "");
    assert_eq!(sent, "ACK to callee, 486 INVITE to caller");
    assert_eq!(reported_calls(&mut shard), [1, 1]);
    assert_eq!(invite(&mut shard, "five"), "INVITE to callee");
}

#[test]
fn target_at_call_limit_is_skipped() {
    let mut shard = setup(PeerRules::default(), calls(1));
    assert_eq!(invite(&mut shard, "one"), "INVITE to callee");
    assert_eq!(invite(&mut shard, "two"), "INVITE to other");
    assert_eq!(reported_calls(&mut shard), [2, 1]);
    let sent = shard.reply(OTHER, &Method::Invite, 503, "");
    assert_eq!(sent, "ACK to other, 503 INVITE to caller");
    // A failed target stops counting while the next is tried.
    let sent = shard.reply(CALLEE, &Method::Invite, 500, "");
    assert_eq!(sent, "ACK to callee, INVITE to other");
    assert_eq!(reported_calls(&mut shard), [1, 0]);
}

#[test]
fn a_call_counts_until_it_ends() {
    let mut shard = setup(calls(1), calls(1)).established();
    assert_eq!(reported_calls(&mut shard), [1, 1]);
    shard.caller("BYE", 2, "", "");
    shard.reply(CALLEE, &Method::Bye, 200, "");
    assert_eq!(reported_calls(&mut shard), [0, 0]);
    shard.is_empty();
}

#[test]
fn calls_over_the_rate_limit_get_retry_after() {
    let office = PeerRules {
        max_cps: Some(2),
        ..PeerRules::default()
    };
    let mut shard = setup(office, PeerRules::default());
    assert_eq!(invite(&mut shard, "one"), "INVITE to callee");
    assert_eq!(invite(&mut shard, "two"), "INVITE to callee");
    assert_eq!(invite(&mut shard, "three"), "503 INVITE to caller");
    assert_eq!(shard.last_sent().header_named("Retry-After"), Some("1"));
    shard.advance(SECOND);
    assert!(invite(&mut shard, "four").contains("INVITE to callee"));
}

/// Advances time. Returns the number of OPTIONS sent to the callee, and whether it is reported
/// down.
fn pings(shard: &mut B2buaFixture, span: Duration) -> (usize, bool) {
    let sent = shard.advance(span);
    let down = shard.peer_reports.peers["carrier"]
        .down
        .as_ref()
        .expect("the peer is monitored");
    (sent.matches("OPTIONS to callee").count(), !down.is_empty())
}

#[test]
fn target_is_skipped_until_it_responds_to_options() {
    let carrier = PeerRules {
        addresses: vec![CALLEE.parse().expect("an address")],
        options_interval: Some(SECOND * 10),
        ..PeerRules::default()
    };
    let mut shard = setup(PeerRules::default(), carrier);
    assert_eq!(
        pings(&mut shard, SECOND),
        (2, false),
        "sent and retransmitted"
    );
    let ping = shard.last_request(CALLEE, &Method::Options);
    assert_eq!(ping.request_uri(), format!("sip:{CALLEE}"));
    shard.respond(CALLEE, &ping, 404, "");
    assert_eq!(
        pings(&mut shard, SECOND * 8),
        (0, false),
        "any answer will do"
    );
    // Three OPTIONS transactions of four seconds, each transmitted four times.
    let (count, down) = pings(&mut shard, SECOND * 14);
    assert_eq!((count, down), (12, true));
    assert_eq!(invite(&mut shard, "one"), "INVITE to other");
    let sent = shard.reply(OTHER, &Method::Invite, 503, "");
    assert_eq!(
        sent, "ACK to other, 503 INVITE to caller",
        "it is not tried"
    );
    // Pinged every ten seconds, next in five. After a 503 it stays down, and after a 200 it is up.
    for (status, pause, first) in [(503, 6, "INVITE to other"), (200, 10, "INVITE to callee")] {
        shard.advance(SECOND * pause);
        shard.reply(CALLEE, &Method::Options, status, "");
        let sent = invite(&mut shard, &format!("after{status}"));
        assert!(sent.ends_with(first), "{status}: {sent}");
    }
}

#[test]
fn peer_health_from_another_member_is_used() {
    let carrier = PeerRules {
        addresses: vec![CALLEE.parse().expect("an address")],
        ..PeerRules::default()
    };
    let mut shard = setup(PeerRules::default(), carrier);
    let down = |down: &[&str]| {
        let down = down
            .iter()
            .map(|address| address.parse().expect("an address"));
        let news = PeerReport {
            down: Some(down.collect()),
            ..PeerReport::default()
        };
        PeerReportMap {
            peers: [("carrier".to_owned(), news)].into(),
            ..PeerReportMap::default()
        }
    };
    shard.receive_peer_reports(down(&[CALLEE]));
    assert_eq!(invite(&mut shard, "one"), "INVITE to other");
    // The monitoring member is gone, and no other has pinged yet.
    shard.receive_peer_reports(PeerReportMap::default());
    assert_eq!(invite(&mut shard, "two"), "INVITE to other");
    shard.receive_peer_reports(down(&[]));
    assert_eq!(invite(&mut shard, "three"), "INVITE to callee");
}

/// Creates peers that are identified only by host name. The carrier is a target and is monitored.
fn named(office: &str) -> B2buaFixture {
    named_at(office, 5080)
}

/// Like [`named`], with a route to this port of the carrier's host.
fn named_at(office: &str, port: u16) -> B2buaFixture {
    let peer = |name: &str, uri: &str, called: bool| Peer {
        rules: PeerRules {
            name: name.to_owned(),
            names: vec![PeerName {
                uri: uri.to_owned(),
                called,
            }],
            options_interval: called.then_some(SECOND * 10),
            ..PeerRules::default()
        },
        ..Peer::default()
    };
    let office = peer("office", office, false);
    let carrier = peer("carrier", "sip:carrier.example:5080", true);
    table(
        vec![format!("sip:ivr@carrier.example:{port}")],
        vec![office, carrier],
    )
}

/// Another port of the carrier's host is not pinged, so nothing is known about it.
#[test]
fn call_fails_at_once_if_its_only_target_is_down() {
    for (port, is_rejected) in [(5080, true), (5081, false)] {
        let mut shard = named_at("sip:office.example", port);
        shard.advance(SECOND * 20);
        let sent = invite(&mut shard, "one");
        let expected = ["INVITE to ", "503 INVITE to caller"][usize::from(is_rejected)];
        assert!(sent.starts_with(expected), "{port}: {sent}");
    }
}

#[test]
fn down_address_is_pinged_every_ten_seconds() {
    let carrier = PeerRules {
        addresses: vec![CALLEE.parse().expect("an address")],
        options_interval: Some(SECOND * 600),
        ..PeerRules::default()
    };
    let mut shard = setup(PeerRules::default(), carrier);
    assert_eq!(pings(&mut shard, SECOND * 13), (12, true));
    assert_eq!(pings(&mut shard, SECOND * 6), (2, true));
    shard.reply(CALLEE, &Method::Options, 503, "");
    assert_eq!(pings(&mut shard, SECOND * 10), (2, true));
    shard.reply(CALLEE, &Method::Options, 200, "");
    assert_eq!(pings(&mut shard, SECOND * 500), (0, false));
}

#[test]
fn peer_can_be_identified_by_host_name() {
    let mut shard = named("sip:office.example");
    let initial = shard.advance(SECOND * 6);
    for ua in ["callee", "other"] {
        assert!(initial.contains(&format!("OPTIONS to {ua}")), "{initial}");
    }
    let sent = invite(&mut shard, "one");
    assert!(sent.starts_with("INVITE to "), "{sent}");
    assert_eq!(reported_calls(&mut shard), [1, 1]);
    // Only one of the carrier's two addresses responds, so later calls try it first.
    shard.reply("192.0.2.30:5080", &Method::Options, 200, "");
    shard.advance(SECOND * 13);
    for name in ["two", "three", "four", "five"] {
        let sent = invite(&mut shard, name);
        assert!(sent.ends_with("INVITE to other"), "{sent}");
    }
    let mut unknown = named("sip:nobody.example");
    unknown.advance(SECOND);
    assert_eq!(invite(&mut unknown, "one"), "403 INVITE to caller");
}
