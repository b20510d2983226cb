//! With `media = "relay"`, neither UA sees the other's address, the engine holds the agreed SDP,
//! and no session is leaked.

mod automatic;
mod automatic_faults;
mod interworking;
mod peer_profiles;

use callring_apps::B2bua;
use callring_apps::b2bua::media_relay::{Relay, RelayOp, RelayRequest};
use callring_proto::app::inactivity::{Inactivity, InactivityStep, MediaEndpoint};
use callring_proto::app::{Message, Method, TaskOutcome, TaskRun};
use callring_proto::base::flow::Transport;
use callring_testkit::{
    B2buaFixture, CALLEE, CALLER, MediaAddress, MediaEngines, OTHER, SECOND, route,
};

use super::registered;

pub(super) const LOST: &str = r#"{"media_lost":{}}"#;

pub(super) fn sdp(host: &str, rest: &str) -> String {
    format!(
        "v=0\r\no=- 1 1 IN IP4 h\r\ns=-\r\nc=IN IP4 {host}\r\nt=0 0\r\n\
         m=audio 4 RTP/AVP 0\r\n{rest}"
    )
}

pub(super) fn host(description: &[u8]) -> String {
    MediaAddress::of(description).host
}

#[expect(clippy::unnecessary_wraps, reason = "this is a task's outcome")]
pub(super) fn execute(engines: &mut MediaEngines, run: &TaskRun) -> TaskOutcome {
    Ok(postcard::to_vec(&engines.relay(run)).unwrap().into())
}

struct RelayFixture {
    shard: B2buaFixture,
    engines: MediaEngines,
    done: usize,
}

impl RelayFixture {
    fn new() -> Self {
        Self::at(B2buaFixture::running(Relay(B2bua::new(route)).into()))
    }

    fn at(shard: B2buaFixture) -> Self {
        Self {
            shard,
            engines: MediaEngines::default(),
            done: 0,
        }
    }

    fn answered() -> Self {
        let mut rig = Self::new();
        let sent = rig.shard.caller("INVITE", 1, "", &sdp("a", ""));
        assert_eq!(sent, "", "the engine is first");
        assert_eq!(rig.run_engine(), "INVITE to callee");
        let sent = rig.respond(CALLEE, 200, &sdp("b", ""));
        assert_eq!(sent, "200 INVITE to caller");
        rig.shard.caller("ACK", 1, "", "");
        assert_eq!((rig.run_engine().as_str(), rig.done), ("", 2));
        rig
    }

    /// Executes the pending engine requests. Returns a summary of the SIP messages sent as a
    /// result.
    fn run_engine(&mut self) -> String {
        let mut sent = Vec::new();
        while let Some(run) = self.shard.tasks.get(self.done) {
            self.done += 1;
            assert!(self.done < 100, "it never ends");
            let result = execute(&mut self.engines, run);
            sent.push(self.shard.complete_task(result));
        }
        sent.retain(|summary| !summary.is_empty());
        sent.join(", ")
    }

    /// Responds to our last INVITE from `ua`, then runs the engine.
    fn respond(&mut self, ua: &str, status: u16, body: &str) -> String {
        self.shard.reply(ua, &Method::Invite, status, body);
        self.run_engine()
    }

    fn last_sdp_to(&self, ua: &str) -> String {
        let all = self.shard.sent_to(ua);
        let last = all.iter().map(Message::body).rfind(|body| !body.is_empty());
        String::from_utf8_lossy(last.unwrap_or_default()).into_owned()
    }

    /// Checks that the call is stable with the UAs at these addresses, then hangs up.
    fn ends_with(mut self, phones: [&str; 2]) {
        assert_eq!(self.shard.advance(SECOND * 10) + &self.run_engine(), "");
        assert_eq!(self.engines.relayed_hosts(), [phones]);
        self.shard.caller("BYE", 99, "", "");
        self.is_empty();
    }

    fn is_empty(&mut self) {
        self.run_engine();
        assert!(self.engines.relayed_hosts().is_empty());
        self.shard.is_empty();
        for message in [CALLER, CALLEE, OTHER]
            .iter()
            .flat_map(|ua| self.shard.sent_to(ua))
        {
            let named = host(message.body());
            assert!(
                named.is_empty() || named.starts_with('e'),
                "{named} is disclosed"
            );
        }
    }
}

#[test]
fn transfer_outcome_is_forwarded_after_the_session_is_freed() {
    let mut rig = RelayFixture::answered();
    super::events::transfer_and_hang_up(&mut rig.shard, false);
    assert_eq!(rig.run_engine() + &rig.shard.advance(SECOND * 40), "");
    assert!(rig.engines.relayed_hosts().is_empty());
    super::events::assert_outcome_is_forwarded(&mut rig.shard);
}

#[test]
fn callee_of_the_other_address_family_gets_its_own_offer() {
    let mut rig = RelayFixture::new();
    let offer = sdp("fd00::9", "").replace("c=IN IP4", "c=IN IP6");
    rig.shard.caller("INVITE", 1, "", &offer);
    assert_eq!(rig.run_engine(), "INVITE to callee");
    let families = rig.shard.tasks.iter().map(|run| {
        let request: RelayRequest = postcard::from_bytes(&run.task.payload).unwrap();
        match request.op {
            RelayOp::Offer(sdp) => sdp.to_ipv6,
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(Vec::from_iter(families), [None, Some(false)]);
}

#[test]
fn early_media_and_next_target_share_one_port() {
    let mut rig = RelayFixture::new();
    rig.shard.caller("INVITE", 1, "", &sdp("a", ""));
    rig.run_engine();
    let sent = rig.respond(CALLEE, 183, &sdp("b", ""));
    assert_eq!(sent, "183 INVITE to caller");
    let early = rig.last_sdp_to(CALLER);
    rig.respond(CALLEE, 480, "");
    let invite = rig.shard.last_request(OTHER, &Method::Invite);
    for (status, body) in [
        (183, sdp("c", "")),
        (180, String::new()),
        (200, sdp("c", "")),
    ] {
        let sent = rig.shard.respond(OTHER, &invite, status, &body);
        assert!(!sent.contains("caller"), "{sent}");
    }
    assert_eq!(
        rig.run_engine().replace(" INVITE to caller", ""),
        "183, 180, 200"
    );
    assert_eq!(rig.last_sdp_to(CALLER), early);
    rig.shard.caller("ACK", 1, "", "");
    rig.ends_with(["a", "c"]);
}

#[test]
fn delayed_offers_are_answered_in_the_ack() {
    let mut rig = RelayFixture::new();
    for (cseq, caller, callee) in [(1, "a", "b"), (2, "c", "d")] {
        let sent = rig.shard.caller("INVITE", cseq, "", "") + &rig.run_engine();
        assert_eq!(sent, "INVITE to callee");
        let sent = rig.respond(CALLEE, 200, &sdp(callee, ""));
        assert_eq!(sent, "200 INVITE to caller");
        assert_eq!(rig.shard.caller("ACK", cseq, "", &sdp(caller, "")), "");
        assert_eq!(rig.run_engine(), "ACK to callee");
        assert_eq!(host(rig.shard.last_sent().body()), "e1");
    }
    rig.ends_with(["c", "d"]);
}

#[test]
fn either_side_can_hold() {
    let mut rig = RelayFixture::answered();
    rig.shard.callee("INVITE", 1, &sdp("b", "a=sendonly\r\n"));
    assert_eq!(rig.run_engine(), "INVITE to caller");
    let sent = rig.respond(CALLER, 200, &sdp("a", "a=recvonly\r\n"));
    assert_eq!(sent, "200 INVITE to callee");
    rig.shard.callee("ACK", 1, "");
    assert!(
        rig.last_sdp_to(CALLER).contains("sendonly")
            && rig.last_sdp_to(CALLEE).contains("recvonly")
    );
    rig.shard
        .caller("UPDATE", 2, "", &sdp("c", "a=inactive\r\n"));
    assert!(rig.run_engine().ends_with("to callee"));
    let request = rig.shard.last_sent().clone();
    rig.shard
        .respond(CALLEE, &request, 200, &sdp("b", "a=inactive\r\n"));
    assert_eq!(rig.run_engine(), "200 UPDATE to caller");
    rig.ends_with(["c", "b"]);
}

#[test]
fn failed_offer_is_rolled_back_at_the_engine() {
    for how in ["phone", "cancel", "offer", "answer"] {
        let mut rig = RelayFixture::answered();
        let offer = sdp(if how == "offer" { "bad" } else { "c" }, "");
        rig.shard.caller("INVITE", 2, "", &offer);
        if how == "cancel" {
            rig.shard.caller("CANCEL", 2, "", "");
        }
        rig.run_engine();
        match how {
            "phone" => drop(rig.respond(CALLEE, 488, &sdp("b", ""))),
            "answer" => drop(rig.respond(CALLEE, 200, &sdp("bad", ""))),
            _ => {}
        }
        let last = rig.shard.sent_to(CALLER).pop().unwrap();
        assert_eq!(
            last.status(),
            Some(if how == "cancel" { 487 } else { 488 }),
            "{how}"
        );
        rig.shard.advance(SECOND);
        assert_eq!(rig.run_engine(), "", "{how}");
        assert_eq!(rig.engines.relayed_hosts(), [["a", "b"]], "{how}");
        rig.shard.caller("BYE", 3, "", "");
        rig.is_empty();
    }
}

#[test]
fn both_uas_move_to_a_new_engine_once_one_is_up() {
    let mut rig = RelayFixture::answered();
    let sent = rig.shard.signal(LOST) + &rig.run_engine();
    assert_eq!(sent, "", "a false alarm");
    rig.engines.live = 0;
    assert_eq!(rig.shard.signal(LOST) + &rig.run_engine(), "");
    rig.engines.live = 2;
    let sent = rig.shard.advance(SECOND) + &rig.run_engine();
    assert_eq!(sent, "INVITE to caller");
    assert_eq!(rig.respond(CALLER, 491, ""), "");
    assert!((rig.shard.advance(SECOND * 4) + &rig.run_engine()).starts_with("INVITE to caller"));
    assert_eq!(rig.respond(CALLER, 200, &sdp("c", "")), "INVITE to callee");
    assert_eq!(
        rig.engines.relayed_hosts().len(),
        2,
        "one that drains still serves the callee"
    );
    assert_eq!(rig.respond(CALLEE, 200, &sdp("d", "")), "");
    assert_eq!(
        [CALLER, CALLEE].map(|ua| host(rig.last_sdp_to(ua).as_bytes())),
        ["e2"; 2]
    );
    rig.ends_with(["c", "d"]);
}

#[test]
fn call_survives_engine_failure_while_ringing() {
    let mut rig = RelayFixture::new();
    rig.shard.caller("INVITE", 1, "", &sdp("a", ""));
    rig.run_engine();
    rig.engines.live = 2;
    let sent = rig.respond(CALLEE, 200, &sdp("b", ""));
    assert_eq!(sent, "200 INVITE to caller");
    let sent = rig.shard.caller("ACK", 1, "", "") + &rig.run_engine();
    assert_eq!(sent, "INVITE to callee");
    assert_eq!(host(rig.shard.last_sent().body()), "e2");
    rig.respond(CALLEE, 200, &sdp("b", ""));
    rig.ends_with(["a", "b"]);
}

#[test]
fn callee_is_not_dialled_if_media_or_routing_fails() {
    for (engine, to, offer, status) in [
        (0, "ivr", sdp("a", ""), 503),
        (0, "ivr", String::new(), 503),
        (1, "ivr", sdp("bad", ""), 488),
        (0, "nobody", sdp("a", ""), 404),
    ] {
        let mut rig = RelayFixture::new();
        rig.engines.live = engine;
        let sent = rig.shard.caller_to(to, "INVITE", 1, "", &offer) + &rig.run_engine();
        assert_eq!(sent, format!("{status} INVITE to caller"));
        rig.is_empty();
    }
    let mut rig = RelayFixture::new();
    rig.shard.caller("INVITE", 1, "", &sdp("a", ""));
    rig.shard.caller("CANCEL", 1, "", "");
    assert_eq!(rig.run_engine(), "");
    rig.is_empty();
}

#[test]
fn webrtc_and_rtp_forks_get_separate_offers() {
    let mut shard = registered::setup_with("", |b2bua| Relay(b2bua).into());
    let plain = registered::connect(&mut shard, (1, 5060), Transport::Tcp, OTHER);
    registered::register_with(&mut shard, &plain, 0, |text| text);
    let web = registered::connect(&mut shard, (2, 5060), Transport::Ws, CALLEE);
    registered::register_with(&mut shard, &web, 10, |text| {
        text.replace(">;+sip", ";transport=ws>;+sip")
            .replace("uuid:1", "uuid:2")
            .replace("ID: phone", "ID: web")
    });
    let mut rig = RelayFixture::at(shard);
    rig.shard.caller("INVITE", 1, "", &sdp("a", ""));
    rig.run_engine();
    assert_eq!(
        [OTHER, CALLEE].map(|ua| host(rig.last_sdp_to(ua).as_bytes())),
        ["e1", "e1-web"]
    );
    rig.respond(OTHER, 180, "");
    let webrtc_sdp = sdp("b", "a=ice-ufrag:x\r\n").replace("RTP/AVP", "UDP/TLS/RTP/SAVPF");
    let sent = rig.respond(CALLEE, 200, &webrtc_sdp);
    assert_eq!(sent, "200 INVITE to caller");
    rig.respond(OTHER, 487, "");
    rig.shard.caller("ACK", 1, "", "");
    rig.run_engine();
    rig.ends_with(["a", "b"]);
}

#[test]
fn call_ends_if_an_endpoint_without_media_does_not_respond() {
    for (endpoint, silent, other) in [
        (MediaEndpoint::Caller, "caller", "callee"),
        (MediaEndpoint::Callee, "callee", "caller"),
    ] {
        let mut shard = RelayFixture::answered().shard;
        let mut report = |step| {
            let body = Inactivity { endpoint, step }.body();
            shard.advance(SECOND) + &shard.signal(str::from_utf8(&body).unwrap())
        };
        assert_eq!(
            report(InactivityStep::Probe),
            format!("OPTIONS to {silent}")
        );

        let sent = String::from_iter((0..29).map(|_| report(InactivityStep::Continue)));
        assert!(!sent.contains(other), "{sent}");
        let sent = report(InactivityStep::Continue);
        assert!(sent.contains(&format!("BYE to {other}")), "{sent}");
    }
}
