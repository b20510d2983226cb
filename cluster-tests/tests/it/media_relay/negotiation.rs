//! Tests with a real rtpengine that each leg keeps its profile, its port and its payload types.
//! The SDP comes from the tests, which also inspect single RTP packets.

use std::net::{SocketAddr, UdpSocket};

use callring::tools::rtpengine::Engine;
use callring_proto::sip::Message;
use cluster_tests::domain::registrar_table;
use cluster_tests::manual_ua::{ManualUa, sdp, summary, with_sdp};
use cluster_tests::test_cluster::{B2BUA, NodeSpec, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually};

use crate::webhooks::WebhookServer;

const PLAIN: &str = "RTP/AVP 0";
const KEY: &str =
    "a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5";
/// The size of 20 ms of G.711 in RTP, and in SRTP with an 80-bit tag.
const RTP_SIZE: usize = 172;
const SRTP_SIZE: usize = 182;

/// A UA with an RTP socket.
struct Endpoint {
    ua: ManualUa,
    rtp: UdpSocket,
    /// The SDP that it last received.
    remote: String,
    tag: String,
    cseq: u32,
    remote_cseq: u32,
    sequence: u16,
}

impl Endpoint {
    fn new() -> Self {
        let rtp = UdpSocket::bind("127.0.0.1:0").unwrap();
        rtp.set_nonblocking(true).unwrap();
        Self {
            ua: ManualUa::new(),
            rtp,
            remote: String::new(),
            tag: String::new(),
            cseq: 0,
            remote_cseq: 0,
            sequence: 0,
        }
    }

    /// Returns its SDP. `media` starts with the protocol, and `|` separates its lines.
    fn sdp(&self, media: &str) -> String {
        sdp(self.rtp.local_addr().unwrap().port()).replace(PLAIN, &media.replace('|', "\r\n"))
    }

    fn send(&self, node: SocketAddr, method: &str, media: Option<&str>) {
        let branch = format!("{method}{}", self.cseq);
        let mut text = self
            .ua
            .request(method, "media", self.cseq, &branch, &self.tag);
        if let Some(media) = media {
            text = with_sdp(&text, &self.sdp(media));
        }
        self.ua.send(node, &text);
    }

    fn invite(&mut self, node: SocketAddr, media: Option<&str>) {
        self.cseq += 1;
        self.send(node, "INVITE", media);
    }

    fn receive(&mut self, wanted: &str, min_cseq: u32) -> Message {
        let is_new =
            |message: &Message| summary(message) == wanted && message.cseq_number() >= min_cseq;
        assert!(
            self.ua.listen(TIMEOUT, is_new),
            "no {wanted} in {:?}",
            self.ua.summaries()
        );
        let message = self.ua.latest(wanted).1.clone();
        self.remote = String::from_utf8_lossy(message.body()).into_owned();
        message
    }

    /// Waits for the 200 to its INVITE and acknowledges it.
    fn ack(&mut self, node: SocketAddr, media: Option<&str>) {
        let response = self.receive("200 INVITE", self.cseq);
        response.to_tag().unwrap().clone_into(&mut self.tag);
        self.send(node, "ACK", media);
    }

    /// Waits for the next INVITE and responds to it.
    fn respond(&mut self, status: u16, media: &str) {
        self.remote_cseq = self.receive("INVITE", self.remote_cseq + 1).cseq_number();
        self.ua.respond("INVITE", status, &self.sdp(media));
    }

    /// Answers a new re-INVITE, if one has arrived.
    fn serve(&mut self, media: &str) {
        let known = self.remote_cseq;
        let is_new =
            |message: &Message| summary(message) == "INVITE" && message.cseq_number() > known;
        if self.ua.listen(std::time::Duration::from_millis(1), is_new) {
            self.respond(200, media);
        }
    }

    fn field(&self, prefix: &str) -> &str {
        let value = self
            .remote
            .lines()
            .find_map(|line| line.strip_prefix(prefix));
        value.unwrap_or_else(|| panic!("no {prefix} in {}", self.remote))
    }

    fn target(&self) -> SocketAddr {
        let port = self.field("m=audio ").split(' ').next().unwrap();
        format!("{}:{port}", self.field("c=IN IP4 "))
            .parse()
            .unwrap()
    }

    fn send_rtp(&mut self, payload_type: u8, payload: &[u8]) {
        self.sequence += 1;
        let mut packet = vec![0x80, payload_type];
        packet.extend(self.sequence.to_be_bytes());
        packet.extend((u32::from(self.sequence) * 160).to_be_bytes());
        packet.extend(u32::from(self.rtp.local_addr().unwrap().port()).to_be_bytes());
        packet.extend(payload);
        self.rtp.send_to(&packet, self.target()).unwrap();
    }

    /// Reads the waiting packets, and returns whether one from its engine has this type and size.
    fn has_received(&self, payload_type: u8, size: usize) -> bool {
        let (mut packet, mut found) = ([0; 2_048], false);
        while let Ok(received) = self.rtp.recv_from(&mut packet) {
            found |= received == (size, self.target()) && packet[1] & 127 == payload_type;
        }
        found
    }

    fn expect_from(&self, sender: &mut Self, payload_type: u8, size: usize) {
        self.has_received(payload_type, size);
        let arrives = eventually(TIMEOUT, || {
            sender.send_rtp(payload_type, &[0x7f; 160]);
            self.has_received(payload_type, size)
        });
        assert!(
            arrives,
            "{payload_type} {size}\n{}\n{}",
            self.remote, sender.remote
        );
    }

    fn assert_sdes(&self, protocol: &str) {
        assert_eq!(self.field("m=audio ").split(' ').nth(1), Some(protocol));
        assert!(self.field("a=crypto:").contains("AES_CM_128_HMAC_SHA1_80"));
        assert!(!self.remote.contains("a=fingerprint"), "{}", self.remote);
    }
}

/// Starts `nodes` nodes and two engines.
fn start(nodes: usize, route: &str) -> (TestCluster, Vec<Engine>) {
    let mut cluster = TestCluster::start([]);
    let engines = vec![cluster.start_engine(), cluster.start_engine()];
    let tables: String = engines.iter().map(Engine::table).collect();
    let registrar = registrar_table(cluster.dir(), &["bob"]);
    let app = format!("{B2BUA}{registrar}[[route]]\n{route}\n{tables}");
    let mut spec = NodeSpec::default().app(app);
    (spec.copies, spec.ack) = (2, "all");
    for spec in spec.times(nodes) {
        cluster.add(spec);
    }
    (cluster, engines)
}

fn relay_to(callee: &Endpoint) -> String {
    let first = callee.ua.local();
    format!("to = [\"sip:b@{first}\", \"registered:bob@example.com\"]\nmedia = \"relay\"")
}

fn exchange(node: SocketAddr, [caller, callee]: [&mut Endpoint; 2], [offer, answer]: [&str; 2]) {
    caller.invite(node, Some(offer));
    callee.respond(200, answer);
    caller.ack(node, None);
}

/// Kills the endpoints' engine, and answers re-INVITEs until they have moved.
fn fail_engine(engines: &mut Vec<Engine>, endpoints: &mut [(&mut Endpoint, &str)]) {
    engines.retain(|engine| engine.address.ip() != endpoints[0].0.target().ip());
    assert!(eventually(TIMEOUT, || {
        for (endpoint, media) in &mut *endpoints {
            endpoint.serve(media);
        }
        endpoints
            .iter()
            .all(|endpoint| endpoint.0.target().ip() == engines[0].address.ip())
    }));
}

#[test]
fn leg_stays_encrypted_when_the_other_drops_srtp_and_after_failover() {
    for protocol in ["RTP/SAVP", "RTP/AVP"] {
        let (mut caller, mut callee) = (Endpoint::new(), Endpoint::new());
        let (mut cluster, mut engines) = start(2, &relay_to(&callee));
        let srtp = &*format!("{protocol} 0|{KEY}");
        exchange(cluster.sip(0), [&mut caller, &mut callee], [srtp, srtp]);
        exchange(cluster.sip(0), [&mut caller, &mut callee], [PLAIN, srtp]);
        callee.assert_sdes(protocol);
        callee.expect_from(&mut caller, 0, SRTP_SIZE);
        let owner = cluster.owner();
        let is_logged = || {
            cluster
                .node(owner)
                .log()
                .contains("turned off media encryption")
        };
        assert!(eventually(TIMEOUT, is_logged));

        cluster.kill(owner);
        // The successor may repeat the 200.
        caller.send(cluster.sip(1 - owner), "ACK", None);
        fail_engine(
            &mut engines,
            &mut [(&mut caller, PLAIN), (&mut callee, srtp)],
        );
        callee.assert_sdes(protocol);
        assert!(!caller.remote.contains("a=crypto"), "{}", caller.remote);
        callee.expect_from(&mut caller, 0, SRTP_SIZE);
        cluster.finish();
    }
}

#[test]
fn audio_flows_when_the_answer_omits_the_first_stream() {
    let (mut caller, mut callee) = (Endpoint::new(), Endpoint::new());
    let (cluster, _engines) = start(1, &relay_to(&callee));
    let port = caller.rtp.local_addr().unwrap().port();
    let offer = format!("RTP/SAVP 0|{KEY}|m=audio {port} {PLAIN}");
    exchange(cluster.sip(0), [&mut caller, &mut callee], [&offer, PLAIN]);
    assert_eq!(caller.field("m=audio "), "0 RTP/SAVP 0");
    for endpoint in [&mut caller, &mut callee] {
        // Use the second stream.
        let [first, second] = [str::find, str::rfind].map(|at| at(&endpoint.remote, "m=audio"));
        endpoint.remote.drain(first.unwrap()..second.unwrap());
    }
    callee.expect_from(&mut caller, 0, RTP_SIZE);
    caller.expect_from(&mut callee, 0, RTP_SIZE);
    cluster.finish();
}

fn opus([codec, events]: [u8; 2]) -> String {
    format!(
        "RTP/AVP {codec} {events}|a=rtpmap:{codec} opus/48000/2|a=rtpmap:{events} telephone-event/48000"
    )
}

#[test]
fn relay_keeps_payload_types_that_the_answer_renumbers() {
    let (mut caller, mut callee) = (Endpoint::new(), Endpoint::new());
    let (cluster, mut engines) = start(1, &relay_to(&callee));
    let check = |receiver: &Endpoint, sender: &mut Endpoint, numbers: [u8; 2]| {
        for (number, name) in numbers.into_iter().zip(["opus", "telephone-event"]) {
            assert!(
                sender
                    .field(&format!("a=rtpmap:{number} "))
                    .starts_with(name)
            );
            receiver.expect_from(sender, number, RTP_SIZE);
        }
    };
    let (offered, last) = ([111, 96], [97, 101]);
    for answered in [[107, 101], [96, 111], last] {
        exchange(
            cluster.sip(0),
            [&mut caller, &mut callee],
            [&opus(offered), &opus(answered)],
        );
        check(&caller, &mut callee, offered);
        check(&callee, &mut caller, answered);
    }
    fail_engine(
        &mut engines,
        &mut [(&mut caller, &opus(offered)), (&mut callee, &opus(last))],
    );
    check(&caller, &mut callee, offered);
    check(&callee, &mut caller, last);
    cluster.finish();
}

#[test]
fn application_gets_dtmf_from_an_endpoint_that_renumbers() {
    let server = WebhookServer::new();
    let routes = format!(
        "match = {{ uri = \"answer\" }}\napp = \"m\"\n[[route]]\nto = [\"registered\"]\n\
         [app.m]\nurl = \"http://{}/\"",
        server.local
    );
    let (cluster, _engines) = start(1, &routes);
    let (mut caller, node) = (Endpoint::new(), cluster.sip(0));
    let media = |number| format!("RTP/AVP 0 {number}|a=rtpmap:{number} telephone-event/8000");
    caller.invite(node, None);
    let collect = r#"{"do": [{"collect": {"max": 1, "first_s": 60}}]}"#;
    crate::webhooks::respond(server.next().1, "200 OK", collect);
    caller.ack(node, Some(&media(100)));
    caller.respond(200, &media(100));
    assert_eq!(caller.field("a=rtpmap:100 "), "telephone-event/8000");
    let event = std::thread::spawn(move || server.next().0);
    assert!(eventually(TIMEOUT, || {
        caller.send_rtp(0, &[0x7f; 160]);
        caller.send_rtp(100, &[5, 0x8a, 3, 32]);
        event.is_finished()
    }));
    let event = event.join().unwrap();
    assert!(event.contains(r#""digits":"5""#), "{event}");
    // The endpoint's own offer may change the number again.
    caller.invite(node, Some(&media(120)));
    caller.ack(node, None);
    assert_eq!(caller.field("a=rtpmap:120 "), "telephone-event/8000");
    cluster.finish();
}
