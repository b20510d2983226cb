//! A target that has not responded to an INVITE is tried last until it responds again, without
//! pings and without a peer.

use callring_apps::routing::Plan;
use callring_proto::app::{Message, Method, Source};
use callring_testkit::{B2buaFixture, CALLEE, OTHER, SECOND, Zone, invite_to};

const THIRD: &str = "192.0.2.40:5060";
/// The name leads to [`CALLEE`], and then to [`OTHER`].
const ZONE: &str = "\
_sip._udp.carrier.example SRV 10 0 5080 one.example
_sip._udp.carrier.example SRV 20 0 5090 two.example
one.example A 192.0.2.20
two.example A 192.0.2.30";

/// `ivr` has these targets, and `one` only the first.
fn fixture(hosts: [&'static str; 2]) -> B2buaFixture {
    let route = move |invite: &Message, _: Source<'_>| {
        let mut targets = Vec::from(hosts.map(|host| format!("sip:ivr@{host}")));
        if invite.request_uri().starts_with("sip:one@") {
            targets.truncate(1);
        }
        Ok(Plan {
            targets,
            ..Plan::default()
        })
    };
    let mut shard = B2buaFixture::with(route);
    shard.world.zone = Zone::new(ZONE);
    shard
}

/// Starts a call, and returns the address that gets its first INVITE.
fn first_tried(shard: &mut B2buaFixture, user: &str) -> String {
    let before = shard.world.sent.len();
    invite_to(shard, user, &format!("call{before}"));
    shard.advance(SECOND / 20);

    let mut sent = shard.world.sent[before..].iter();
    let earlier = &shard.world.sent[..before];
    let invite = sent.find(|sent| {
        let id = sent.message.call_id();
        sent.label() == "INVITE" && earlier.iter().all(|old| old.message.call_id() != id)
    });
    invite.expect("an INVITE").to.to_string()
}

fn reject(shard: &mut B2buaFixture, address: &str) {
    shard.reply(address, &Method::Invite, 486, "");
}

/// Places a call whose INVITE times out at [`CALLEE`], and which [`OTHER`] then rejects.
fn time_out(shard: &mut B2buaFixture) {
    assert_eq!(first_tried(shard, "ivr"), CALLEE);
    shard.advance(SECOND * 4);
    reject(shard, OTHER);
}

#[track_caller]
fn assert_avoided(shard: &mut B2buaFixture) {
    assert_eq!(first_tried(shard, "ivr"), OTHER);
    reject(shard, OTHER);
}

fn answer_probe(shard: &mut B2buaFixture) {
    shard.advance(SECOND * 5);
    shard.reply(CALLEE, &Method::Options, 404, "");
}

#[test]
fn target_is_avoided_until_it_responds_to_a_probe() {
    for hosts in [[CALLEE, OTHER], ["carrier.example", THIRD]] {
        let mut shard = fixture(hosts);
        time_out(&mut shard);
        assert_avoided(&mut shard);

        answer_probe(&mut shard);
        assert_eq!(first_tried(&mut shard, "ivr"), CALLEE);
    }
}

#[test]
fn other_members_avoid_a_name_whose_addresses_have_all_timed_out() {
    let [mut shard, mut other] = [(); 2].map(|()| fixture(["carrier.example", THIRD]));
    first_tried(&mut shard, "ivr");
    shard.advance(SECOND * 8);
    other.receive_peer_reports(shard.peer_reports.clone());
    assert_eq!(first_tried(&mut other, "ivr"), THIRD);

    answer_probe(&mut shard);
    shard.advance(SECOND / 5);
    other.receive_peer_reports(shard.peer_reports.clone());
    assert_eq!(first_tried(&mut other, "ivr"), CALLEE);
}

#[test]
fn target_that_ignores_probes_is_tried_again_at_growing_intervals() {
    let mut shard = fixture([CALLEE, OTHER]);
    for period in [20, 60, 180, 300, 300] {
        time_out(&mut shard);
        shard.advance(SECOND * (period - 2));
        assert_avoided(&mut shard);
        shard.advance(SECOND * 2);
    }

    // A response starts the sequence again.
    assert_eq!(first_tried(&mut shard, "ivr"), CALLEE);
    reject(&mut shard, CALLEE);
    time_out(&mut shard);
    shard.advance(SECOND * 20);
    assert_eq!(first_tried(&mut shard, "ivr"), CALLEE);
}

#[test]
fn target_that_responds_only_to_options_is_not_probed_again() {
    let mut shard = fixture([CALLEE, OTHER]);
    time_out(&mut shard);
    answer_probe(&mut shard);
    time_out(&mut shard);
    assert!(!shard.advance(SECOND * 50).contains("OPTIONS"));
    assert_avoided(&mut shard);
}

#[test]
fn only_target_is_always_tried_and_its_response_ends_the_period() {
    let mut shard = fixture([CALLEE, OTHER]);
    time_out(&mut shard);
    assert_eq!(first_tried(&mut shard, "one"), CALLEE);
    let invite = shard.last_request(CALLEE, &Method::Invite);
    assert!(!shard.advance(SECOND * 10).contains("408"));

    shard.respond(CALLEE, &invite, 486, "");
    assert_eq!(first_tried(&mut shard, "ivr"), CALLEE);
}

#[test]
fn avoided_target_is_tried_briefly_if_the_others_fail() {
    let mut shard = fixture([CALLEE, OTHER]);
    time_out(&mut shard);
    assert_eq!(first_tried(&mut shard, "ivr"), OTHER);
    let sent = shard.reply(OTHER, &Method::Invite, 503, "");
    assert!(sent.ends_with("INVITE to callee"), "{sent}");
    assert!(shard.advance(SECOND * 5).contains("408 INVITE to caller"));
}
