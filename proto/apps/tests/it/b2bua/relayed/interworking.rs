//! Each leg of a relayed call keeps its profile, its streams and their identification.

use callring_apps::b2bua::media_relay::{KeyExchange, RelayContext};

use super::{
    B2bua, CALLEE, CALLER, LOST, OTHER, Relay, RelayFixture, RelayOp, RelayRequest, Transport,
    registered, sdp,
};

const KEY: &str = "a=crypto:1 AES_256_CM_HMAC_SHA1_80 inline:k\r\n";
const WEBRTC: &str = "a=ice-ufrag:u\r\na=fingerprint:f\r\n";

fn sdp_with(host: &str, protocol: &str, rest: &str) -> String {
    sdp(host, rest).replace("RTP/AVP", protocol)
}

fn established(offer: &str, answer: &str) -> RelayFixture {
    let mut rig = RelayFixture::new();
    rig.shard.caller("INVITE", 1, "", offer);
    rig.run_engine();
    assert_eq!(rig.respond(CALLEE, 200, answer), "200 INVITE to caller");
    rig
}

fn requests(rig: &RelayFixture) -> Vec<(RelayRequest, RelayContext)> {
    let runs = rig.shard.tasks.iter();
    runs.map(|run| postcard::from_bytes(&run.task.payload).unwrap())
        .collect()
}

/// Summarises the streams, groups and identification tags of the last SDP to the caller.
fn layout(rig: &RelayFixture) -> String {
    let summary = |line: &str| match line.split(' ').collect::<Vec<_>>()[..] {
        [kind, "0", ..] if kind.starts_with("m=") => Some(format!("{kind} 0")),
        [kind, ..] if kind.starts_with("m=") => Some(kind.to_owned()),
        ["a=group:BUNDLE" | "a=inactive", ..] => Some(line.to_owned()),
        _ => line.strip_prefix("a=mid:").map(str::to_owned),
    };
    let lines: Vec<_> = rig
        .last_sdp_to(CALLER)
        .lines()
        .filter_map(summary)
        .collect();
    lines.join("|")
}

#[test]
fn offer_is_converted_to_the_negotiated_profile() {
    for (protocol, attribute, keys) in [
        ("RTP/SAVP", KEY, KeyExchange::Sdes),
        ("RTP/SAVPF", KEY, KeyExchange::Sdes),
        ("RTP/AVP", KEY, KeyExchange::Sdes),
        ("UDP/TLS/RTP/SAVP", "a=fingerprint:f\r\n", KeyExchange::Dtls),
        ("RTP/AVPF", "", KeyExchange::None),
    ] {
        for offer in [sdp("b", ""), sdp_with("b", "UDP/TLS/RTP/SAVPF", WEBRTC)] {
            let [first, answer] = ["a", "b"].map(|host| sdp_with(host, protocol, attribute));
            let mut rig = established(&first, &answer);
            rig.shard.caller("ACK", 1, "", "");
            rig.shard.callee("INVITE", 1, &offer);
            let profile = requests(&rig).pop().unwrap().1.profile.expect(protocol);
            assert_eq!((profile.protocol.as_str(), profile.keys), (protocol, keys));
            let suite = (attribute == KEY).then_some("AES_256_CM_HMAC_SHA1_80");
            assert_eq!(profile.suite.as_deref(), suite);
        }
    }
}

#[test]
fn upgrade_to_srtp_reaches_the_other_ua() {
    let mut rig = RelayFixture::answered();
    rig.shard
        .callee("INVITE", 1, &sdp_with("b", "RTP/SAVP", KEY));
    assert_eq!(requests(&rig).pop().unwrap().1.profile, None);
}

#[test]
fn webrtc_is_recognised_by_fingerprint_and_ice() {
    for (protocol, rest, expected) in [
        ("RTP/SAVPF", WEBRTC, true),
        ("RTP/SAVP", WEBRTC, true),
        ("TCP/DTLS/RTP/SAVPF", WEBRTC, true),
        ("RTP/SAVPF", "a=ice-ufrag:u\r\n", false),
        ("RTP/SAVP", &format!("{WEBRTC}{KEY}"), false),
        ("RTP/AVP", WEBRTC, false),
    ] {
        let rig = established(&sdp_with("a", protocol, rest), &sdp("b", ""));
        let op = requests(&rig).pop().unwrap().0.op;
        assert!(
            matches!(op, RelayOp::Answer(sdp) if sdp.to_browser == expected),
            "{protocol} {rest}"
        );
    }
}

#[test]
fn websocket_fork_gets_webrtc_and_shares_the_callers_ports() {
    let mut shard = registered::setup_with("", |b2bua: B2bua| Relay(b2bua).into());
    let flow = registered::connect(&mut shard, (1, 5060), Transport::Ws, OTHER);
    registered::register_with(&mut shard, &flow, 0, |text| text);
    let mut rig = RelayFixture::at(shard);
    rig.shard.caller("INVITE", 1, "", &sdp("a", ""));
    rig.run_engine();
    assert!(rig.last_sdp_to(OTHER).contains("e1-web"));
    assert_eq!(requests(&rig)[1].1.sibling, [1, 1]);
}

#[test]
fn omitted_stream_is_restored_in_answers_and_offers() {
    let video_first =
        |port| sdp("a", "").replace("m=", &format!("m=video {port} RTP/AVP 31\r\nm="));
    let mut rig = established(&video_first(6), &sdp("b", ""));
    assert_eq!(layout(&rig), "m=video 0|m=audio");
    assert_eq!(rig.shard.caller("ACK", 1, "", "") + &rig.run_engine(), "");

    rig.shard.callee("INVITE", 1, &sdp("c", ""));
    assert_eq!(rig.run_engine(), "INVITE to caller");
    assert_eq!(layout(&rig), "m=video 0|m=audio");
    rig.respond(CALLER, 200, &video_first(0));
    assert!(!rig.last_sdp_to(CALLEE).contains("m=video"));
    assert_eq!(rig.shard.callee("ACK", 1, "") + &rig.run_engine(), "");

    rig.engines.live = 2;
    assert_eq!(
        rig.shard.signal(LOST) + &rig.run_engine(),
        "INVITE to caller"
    );
    assert_eq!(layout(&rig), "m=video 0|m=audio");
    assert_eq!(
        rig.respond(CALLER, 200, &video_first(0)),
        "INVITE to callee"
    );
    assert!(rig.last_sdp_to(CALLEE).contains("t=0 0\r\nm=video 0"));
    assert_eq!(rig.respond(CALLEE, 200, &sdp("c", "")), "");
    rig.ends_with(["a", "c"]);
}

#[test]
fn bundled_stream_gets_its_own_port_in_a_second_exchange() {
    let offer = |port| {
        let video = format!("a=mid:x\r\nm=video {port} RTP/AVP 31\r\na=mid:y\r\n");
        let session = format!("a=group:BUNDLE x y\r\n{WEBRTC}m=audio");
        sdp_with("a", "UDP/TLS/RTP/SAVPF", &video).replace("m=audio", &session)
    };
    let answer = sdp("b", "m=video 6 RTP/AVP 31\r\n");
    let mut rig = established(&offer(9), &answer);
    assert_eq!(
        layout(&rig),
        "a=group:BUNDLE x y|m=audio|x|m=video|y|a=inactive"
    );
    assert_eq!(
        rig.shard.caller("ACK", 1, "", "") + &rig.run_engine(),
        "INVITE to caller"
    );
    assert_eq!(layout(&rig), "a=group:BUNDLE x|m=audio|x|m=video|y");

    let mut rig = established(&offer(6), &answer);
    assert_eq!(
        layout(&rig),
        "m=audio|x|m=video|y",
        "it has a port for each stream"
    );
    assert_eq!(rig.shard.caller("ACK", 1, "", "") + &rig.run_engine(), "");
}
