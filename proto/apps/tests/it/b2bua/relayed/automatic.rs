//! A route without `media` relays the calls that need it, and falls back to direct media without an
//! engine.

use std::collections::BTreeSet;

use callring_apps::b2bua::auto_relay::AutoRelay;
use callring_apps::media_commands::MediaProfile::{self, Rtp, Srtp};
use callring_apps::routing::{DialPlan, RoutingConfig, Transfers};
use callring_proto::app::{Apps, Method};
use callring_testkit::SECOND;

use super::peer_profiles::{conversions, encrypted, routing};
use super::{
    B2bua, B2buaFixture, CALLEE, CALLER, LOST, OTHER, RelayFixture, Transport, host, registered,
    sdp,
};

/// An address behind a NAT.
const PRIVATE: &str = "192.168.1.5";

fn automatic(b2bua: B2bua) -> Apps {
    AutoRelay::new(b2bua, BTreeSet::new()).into()
}

fn with_routing(routing: RoutingConfig) -> RelayFixture {
    let plan = DialPlan::new(routing);
    RelayFixture::at(B2buaFixture::running(automatic(B2bua::new(plan))))
}

/// The profiles are those of the caller and of the route's two targets.
fn fixture(profiles: [Option<MediaProfile>; 3]) -> RelayFixture {
    with_routing(routing(profiles))
}

/// Like [`fixture`], with `media = "direct"` in the route.
fn direct_fixture(profiles: [Option<MediaProfile>; 3]) -> RelayFixture {
    let app = AutoRelay::new(
        B2bua::new(DialPlan::new(routing(profiles))),
        ["1".to_owned()].into(),
    );
    RelayFixture::at(B2buaFixture::running(app.into()))
}

fn webrtc(host: &str) -> String {
    sdp(host, "a=ice-ufrag:x\r\n").replace("RTP/AVP", "UDP/TLS/RTP/SAVPF")
}

impl RelayFixture {
    fn invite(&mut self, offer: &str) -> String {
        self.shard.caller("INVITE", 1, "", offer) + &self.run_engine()
    }

    fn acknowledge(&mut self) -> String {
        self.shard.caller("ACK", 1, "", "") + &self.run_engine()
    }

    fn connect(&mut self, offer: &str, answer: &str) -> String {
        self.invite(offer);
        self.respond(CALLEE, 200, answer);
        self.acknowledge()
    }

    /// Returns the hosts to which the caller and `callee` send their audio.
    fn audio_hosts(&self, callee: &str) -> [String; 2] {
        [CALLER, callee].map(|ua| host(self.last_sdp_to(ua).as_bytes()))
    }

    /// Lets time pass in steps, so that the engine can respond in between.
    fn pass(&mut self, seconds: u32) -> String {
        let second = |_| self.shard.advance(SECOND) + &self.run_engine();
        (0..seconds).map(second).collect()
    }

    /// Checks that the engine connects these hosts and that the call is stable, and hangs up.
    fn ends_relayed(mut self, hosts: [&str; 2]) {
        assert_eq!(self.pass(10), "");
        assert_eq!(self.engines.relayed_hosts(), [hosts]);
        self.shard.caller("BYE", 99, "", "");
        self.run_engine();
        assert!(self.engines.relayed_hosts().is_empty());
        self.shard.is_empty();
    }
}

#[test]
fn call_without_a_need_never_reaches_an_engine() {
    // A carrier's media may come from any public address.
    for (profiles, offer, answer) in [
        ([None; 3], sdp("192.0.2.9", ""), sdp("203.0.113.5", "")),
        ([None; 3], encrypted("a"), encrypted("b")),
        ([Some(Rtp), None, Some(Srtp)], sdp("a", ""), sdp("b", "")),
    ] {
        let mut rig = fixture(profiles);
        assert_eq!(rig.connect(&offer, &answer), "");
        assert_eq!(rig.last_sdp_to(CALLEE), offer);
        rig.shard.caller("BYE", 2, "", "");
        rig.shard.is_empty();
        assert!(rig.shard.tasks.is_empty());
    }
}

#[test]
fn caller_behind_nat_or_with_webrtc_is_relayed() {
    for (offer, caller) in [(sdp(PRIVATE, ""), PRIVATE), (webrtc("a"), "a")] {
        let mut rig = fixture([None; 3]);
        assert_eq!(rig.connect(&offer, &sdp("b", "")), "");
        assert!(
            rig.audio_hosts(CALLEE)
                .iter()
                .all(|to| to.starts_with("e1"))
        );
        rig.ends_relayed([caller, "b"]);
    }
}

#[test]
fn callee_whose_answer_reveals_a_nat_is_relayed() {
    let mut rig = fixture([None; 3]);
    let sent = rig.connect(&sdp("a", ""), &sdp(PRIVATE, ""));
    assert_eq!(sent, "INVITE to callee");
    rig.respond(CALLEE, 200, &sdp(PRIVATE, ""));
    assert_eq!(rig.audio_hosts(CALLEE), ["e1"; 2]);
    rig.ends_relayed(["a", PRIVATE]);
}

#[test]
fn nat_in_the_answer_to_a_delayed_offer_is_relayed() {
    let mut rig = fixture([None; 3]);
    rig.invite("");
    rig.respond(CALLEE, 200, &sdp("b", ""));
    rig.shard.caller("ACK", 1, "", &sdp(PRIVATE, ""));
    assert!((rig.run_engine() + &rig.pass(1)).contains("INVITE to caller"));
    rig.respond(CALLER, 200, &sdp(PRIVATE, ""));
    assert_eq!(rig.audio_hosts(CALLEE), ["e1"; 2]);
    rig.ends_relayed([PRIVATE, "b"]);
}

#[test]
fn phone_that_moves_behind_a_nat_is_relayed() {
    let mut rig = fixture([None; 3]);
    rig.connect(&sdp("a", ""), &sdp("b", ""));
    rig.shard.caller("INVITE", 2, "", &sdp(PRIVATE, ""));
    assert_eq!(rig.run_engine(), "INVITE to callee");
    rig.respond(CALLEE, 200, &sdp("b", ""));
    rig.shard.caller("ACK", 2, "", "");
    assert_eq!(rig.audio_hosts(CALLEE), ["e1"; 2]);
    rig.ends_relayed([PRIVATE, "b"]);
}

#[test]
fn registered_browser_or_phone_behind_nat_is_offered_the_engine() {
    for (transport, expected) in [(Transport::Ws, "e1-web"), (Transport::Tcp, "e1")] {
        let mut shard = registered::setup_with("", automatic);
        let flow = registered::connect(&mut shard, (1, 5060), transport, CALLEE);
        registered::register_with(&mut shard, &flow, 0, |text| {
            text.replace(&format!("<sip:b@{CALLEE}>"), "<sip:b@10.0.0.7:4000>")
        });

        let mut rig = RelayFixture::at(shard);
        assert_eq!(rig.invite(&sdp("a", "")), "INVITE to callee");
        assert_eq!(host(rig.last_sdp_to(CALLEE).as_bytes()), expected);
    }
}

#[test]
fn later_target_that_requires_srtp_is_offered_it() {
    let mut rig = fixture([None, None, Some(Srtp)]);
    rig.invite(&sdp("a", ""));
    assert_eq!(rig.last_sdp_to(CALLEE), sdp("a", ""));

    rig.respond(CALLEE, 503, "");
    assert!(rig.last_sdp_to(OTHER).contains("RTP/SAVP"));
    assert_eq!(rig.shard.sent_to(OTHER).len(), 1);
    let sent = rig.respond(OTHER, 200, &encrypted("b"));
    assert_eq!(sent, "200 INVITE to caller");
    assert_eq!(rig.audio_hosts(OTHER), ["e1"; 2]);
}

#[test]
fn transfer_target_that_requires_srtp_is_offered_it() {
    let mut routing = routing([None, None, Some(Srtp)]);
    routing.peers[1].transfers = Transfers::Execute;
    let mut rig = with_routing(routing);
    rig.connect(&sdp("a", ""), &sdp("b", ""));

    let refer_to = "Refer-To: <sip:ivr@192.0.2.1>\r\n";
    rig.shard.callee_with("REFER", 1, refer_to, "");
    rig.respond(CALLEE, 503, "");
    let offer = rig.last_sdp_to(OTHER);
    assert!(offer.contains("RTP/SAVP"), "{offer}");
    assert_eq!(host(offer.as_bytes()), "e1");
}

#[test]
fn redial_offers_srtp_with_a_key_after_a_server_with_rtp() {
    let mut routing = routing([None, Some(Rtp), Some(Srtp)]);
    let route = &mut routing.routes[0];
    route.redials = true;
    let mut rig = with_routing(routing);
    rig.connect(&sdp("a", ""), &sdp("b", ""));

    rig.shard.caller("INFO", 2, "", "");
    rig.shard.reply(CALLEE, &Method::Info, 481, "");
    rig.pass(1);
    let offer = rig.last_sdp_to(OTHER);
    assert!(
        offer.contains("RTP/SAVP") && offer.contains("a=crypto:1 "),
        "{offer}"
    );
}

#[test]
fn route_with_a_hold_prompt_is_relayed() {
    let mut routing = routing([None; 3]);
    let route = &mut routing.routes[0];
    (route.redials, route.hold) = (true, Some("/hold.wav".to_owned()));
    let mut rig = with_routing(routing);
    rig.connect(&sdp("a", ""), &sdp("b", ""));
    assert_eq!(rig.audio_hosts(CALLEE), ["e1"; 2]);
}

#[test]
fn call_from_a_peer_that_requires_srtp_is_converted_or_refused() {
    let mut rig = fixture([Some(Srtp), None, None]);
    assert_eq!(rig.invite(&sdp("a", "")), "488 INVITE to caller");

    let mut rig = fixture([Some(Srtp), None, None]);
    rig.invite("");
    rig.respond(CALLEE, 200, &sdp("b", ""));
    assert_eq!(conversions(&rig), ["RTP/SAVP"]);
}

#[test]
fn call_without_an_engine_is_direct_until_one_is_up() {
    let mut rig = fixture([None; 3]);
    rig.engines.live = 0;
    rig.connect(&sdp(PRIVATE, ""), &sdp("b", ""));
    assert_eq!(rig.audio_hosts(CALLEE), ["b", PRIVATE]);
    assert_eq!(rig.pass(10), "");

    rig.engines.live = 1;
    assert!(rig.pass(2).starts_with("INVITE to caller"));
    rig.respond(CALLER, 200, &sdp(PRIVATE, ""));
    rig.respond(CALLEE, 200, &sdp("b", ""));
    assert_eq!(rig.audio_hosts(CALLEE), ["e1"; 2]);
    rig.ends_relayed([PRIVATE, "b"]);
}

#[test]
fn waiting_answer_is_passed_on_without_an_engine() {
    let mut rig = fixture([None; 3]);
    rig.engines.live = 0;
    assert_eq!(rig.connect(&sdp("a", ""), &sdp(PRIVATE, "")), "");
    assert_eq!(rig.audio_hosts(CALLEE), [PRIVATE, "a"]);
}

#[test]
fn established_call_leaves_the_last_engine_when_it_fails() {
    let mut rig = fixture([None; 3]);
    rig.connect(&sdp(PRIVATE, ""), &sdp("b", ""));
    rig.engines.live = 0;
    let sent = rig.shard.signal(LOST) + &rig.run_engine();
    assert_eq!(sent, "INVITE to caller");
    rig.shard
        .reply(CALLER, &Method::Invite, 200, &sdp(PRIVATE, ""));
    rig.respond(CALLEE, 200, &sdp("b", ""));
    assert_eq!(rig.audio_hosts(CALLEE), ["b", PRIVATE]);
}

#[test]
fn peer_that_requires_srtp_is_skipped_if_nothing_can_convert() {
    let without_engine = |profiles| {
        let mut rig = fixture(profiles);
        rig.engines.live = 0;
        rig
    };
    let fixtures: [(&dyn Fn(_) -> _, _); 2] = [(&without_engine, 503), (&direct_fixture, 488)];
    for (fixture, status) in fixtures {
        let mut rig = fixture([None, Some(Srtp), None]);
        rig.invite(&sdp("a", ""));
        assert!(rig.shard.sent_to(CALLEE).is_empty());
        assert_eq!(rig.last_sdp_to(OTHER), sdp("a", ""));

        let mut rig = fixture([None, Some(Srtp), Some(Srtp)]);
        let sent = rig.invite(&sdp("a", ""));
        assert_eq!(sent, format!("{status} INVITE to caller"));
        rig.shard.is_empty();
    }
}

#[test]
fn call_with_a_peer_that_requires_srtp_waits_for_an_engine() {
    let mut rig = fixture([None, Some(Srtp), None]);
    rig.connect(&sdp("a", ""), &encrypted("b"));
    rig.engines.live = 0;
    rig.shard.signal(LOST);
    rig.pass(5);
    assert_eq!(rig.audio_hosts(CALLEE), ["e1"; 2]);
}

#[test]
fn direct_route_stays_direct_and_keeps_plain_rtp_from_an_srtp_peer() {
    let mut rig = direct_fixture([None, Some(Srtp), None]);
    rig.connect(&encrypted(PRIVATE), &encrypted("b"));
    assert_eq!(rig.audio_hosts(CALLEE), ["b", PRIVATE]);

    let sent = rig.shard.caller("INVITE", 2, "", &sdp(PRIVATE, ""));
    assert_eq!(sent, "488 INVITE to caller");
    assert!(rig.shard.tasks.is_empty());
}
