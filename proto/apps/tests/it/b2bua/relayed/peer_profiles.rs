//! Each peer is offered the media profile that it requires.

use callring_apps::b2bua::media_relay::RelayContext;
use callring_apps::media_commands::MediaProfile::{self, Rtp, Srtp};
use callring_apps::routing::{DialPlan, Peer, RoutingConfig};
use callring_proto::app::Method;

use super::{
    B2bua, B2buaFixture, CALLEE, CALLER, OTHER, Relay, RelayFixture, RelayOp, RelayRequest, sdp,
};
use crate::b2bua::peers::route_to;

pub(super) fn encrypted(host: &str) -> String {
    sdp(host, "a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:k\r\n").replace("AVP", "SAVP")
}

/// The profiles are those of the caller and of the route's two targets.
pub(super) fn routing(profiles: [Option<MediaProfile>; 3]) -> RoutingConfig {
    let addresses = [CALLER, CALLEE, OTHER];
    let peer = |(address, media_profile): (&str, _)| {
        let mut peer = Peer {
            media_profile,
            ..Peer::default()
        };
        peer.sources
            .push(address.parse::<std::net::SocketAddr>().unwrap().ip().into());
        address.clone_into(&mut peer.rules.name);
        peer
    };
    RoutingConfig {
        routes: vec![route_to(
            [CALLEE, OTHER].map(|host| format!("sip:b@{host}")).into(),
        )],
        peers: addresses.into_iter().zip(profiles).map(peer).collect(),
        ..RoutingConfig::default()
    }
}

fn fixture(profiles: [Option<MediaProfile>; 3]) -> RelayFixture {
    let app = Relay(B2bua::new(DialPlan::new(routing(profiles))));
    RelayFixture::at(B2buaFixture::running(app.into()))
}

/// Returns the protocol to which the engine has converted each offer.
pub(super) fn conversions(rig: &RelayFixture) -> Vec<String> {
    let protocols = rig.shard.tasks.iter().filter_map(|run| {
        let (request, context): (RelayRequest, RelayContext) =
            postcard::from_bytes(&run.task.payload).unwrap();
        matches!(request.op, RelayOp::Offer(_)).then_some(context.profile?.protocol)
    });
    protocols.collect()
}

#[test]
fn each_target_gets_its_own_profile() {
    for (offer, second) in [(sdp("a", ""), None), (encrypted("a"), Some(Rtp))] {
        let mut rig = fixture([None, Some(Srtp), second]);
        rig.shard.caller("INVITE", 1, "", &offer);
        rig.run_engine();
        assert!(rig.last_sdp_to(CALLEE).contains("RTP/SAVP"));

        rig.respond(CALLEE, 503, "");
        let plain = rig.last_sdp_to(OTHER);
        assert!(
            plain.contains("RTP/AVP") && !plain.contains("a=crypto"),
            "{plain}"
        );
        assert_eq!(
            rig.respond(OTHER, 200, &sdp("b", "")),
            "200 INVITE to caller"
        );
        assert_eq!(conversions(&rig).last().unwrap(), "RTP/AVP");
    }
}

#[test]
fn upgrade_to_srtp_is_not_passed_to_a_peer_that_requires_rtp() {
    let mut rig = fixture([Some(Rtp), None, None]);
    rig.shard.caller("INVITE", 1, "", &sdp("a", ""));
    rig.run_engine();
    rig.respond(CALLEE, 200, &sdp("b", ""));
    rig.shard.caller("ACK", 1, "", "");

    rig.shard.callee("INVITE", 1, &encrypted("b"));
    assert_eq!(conversions(&rig), ["RTP/AVP"]);
}

#[test]
fn delayed_offer_is_converted_for_the_caller() {
    let mut rig = fixture([Some(Srtp), None, None]);
    rig.shard.caller("INVITE", 1, "", "");
    rig.run_engine();
    rig.respond(CALLEE, 200, &sdp("b", ""));
    assert_eq!(conversions(&rig), ["RTP/SAVP"]);
}

#[test]
fn plain_rtp_of_a_peer_that_requires_srtp_is_refused() {
    let mut rig = fixture([Some(Srtp), None, None]);
    assert_eq!(
        rig.shard.caller("INVITE", 1, "", &sdp("a", "")),
        "488 INVITE to caller"
    );
    rig.is_empty();

    let mut rig = fixture([None, Some(Srtp), None]);
    rig.shard.caller("INVITE", 1, "", &sdp("a", ""));
    rig.run_engine();
    assert_eq!(conversions(&rig), ["RTP/SAVP"]);
    let sent = rig.shard.reply(CALLEE, &Method::Invite, 200, &sdp("b", ""));
    assert!(
        sent.contains("488 INVITE to caller") && sent.contains("BYE to callee"),
        "{sent}"
    );
    rig.is_empty();
}
