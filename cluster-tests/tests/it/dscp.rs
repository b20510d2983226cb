//! Captures the packets of a node and its rtpengine on loopback, and checks their DSCP.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Instant;

use callring::tools::phone::AckRule;
use callring::tools::process::ProcessSet;
use callring::tools::rtp_ua::Caller;
use callring::tools::rtpengine::Engine;
use callring_proto::sip::Method;
use cluster_tests::certificate;
use socket2::{Domain, Protocol, Socket, Type};

use crate::harness::site::Site;
use crate::harness::{TIMEOUT, invite, new_phone};

const CS3: u8 = 0x60;
const EF: u8 = 0xb8;

/// A TCP segment or UDP datagram.
#[derive(Debug)]
struct Packet {
    tos: u8,
    from: SocketAddr,
    to_port: u16,
    has_payload: bool,
}

impl Packet {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let (tos, protocol, source, rest): (_, _, IpAddr, _) = match bytes.first()? {
            0x45 => {
                let source = <[u8; 4]>::try_from(&bytes[12..16]).ok()?;
                (bytes[1], bytes[9], source.into(), &bytes[20..])
            }
            0x60..=0x6f => {
                let source = <[u8; 16]>::try_from(&bytes[8..24]).ok()?;
                (
                    bytes[0] << 4 | bytes[1] >> 4,
                    bytes[6],
                    source.into(),
                    &bytes[40..],
                )
            }
            _ => return None,
        };
        let header = match protocol {
            6 => usize::from(rest[12] >> 4) * 4,
            17 => 8,
            _ => return None,
        };
        let port = |at: usize| u16::from_be_bytes([rest[at], rest[at + 1]]);
        Some(Self {
            // The kernel may set the ECN bits.
            tos: tos & !3,
            from: SocketAddr::new(source, port(0)),
            to_port: port(2),
            has_payload: rest.len() > header,
        })
    }
}

/// A capture of the loopback interface.
struct Capture(Socket);

impl Capture {
    fn start() -> Self {
        let every_protocol = Protocol::from(i32::from(3_u16.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(every_protocol));
        let socket = socket.expect("a capture needs CAP_NET_RAW, which ./test.sh provides");
        let interfaces = nix::ifaddrs::getifaddrs().unwrap();
        let mut loopback = interfaces.filter(|interface| interface.interface_name == "lo");
        let link = loopback.find_map(|interface| interface.address?.as_link_addr().copied());
        nix::sys::socket::bind(socket.as_raw_fd(), &link.unwrap()).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(socket)
    }

    /// Checks the mark of all selected packets, up to the first that has a payload.
    #[track_caller]
    fn expect(mut self, tos: u8, selects: impl Fn(&Packet) -> bool) {
        let (deadline, mut buffer) = (Instant::now() + TIMEOUT, [0; 2_048]);
        while Instant::now() < deadline {
            let length = self.0.read(&mut buffer).expect("a packet");
            if let Some(packet) = Packet::parse(&buffer[..length]).filter(&selects) {
                assert_eq!(packet.tos, tos, "{packet:?}");
                if packet.has_payload {
                    return;
                }
            }
        }
        panic!("no selected packet had a payload");
    }
}

fn options(transport: &str) -> String {
    format!(
        "OPTIONS sip:a@localhost SIP/2.0\r\nVia: SIP/2.0/{transport} h;rport;branch=z9hG4bK1\r\n\
         From: <sip:a@h>;tag=1\r\nTo: <sip:b@h>\r\nCall-ID: c\r\nCSeq: 1 OPTIONS\r\n\
         Max-Forwards: 70\r\nContent-Length: 0\r\n\r\n"
    )
}

/// Returns bytes to which a listener of this transport responds. TLS responds with an alert.
fn request(transport: &str) -> String {
    match transport {
        "ws" => "GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                 Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
                 Sec-WebSocket-Protocol: sip\r\n\r\n"
            .to_owned(),
        _ => options(&transport.to_uppercase()),
    }
}

#[test]
fn responses_are_marked_on_every_transport() {
    for (setting, tos) in [("dscp = 'cs3'", CS3), ("", 0)] {
        let site = Site::new();
        let certificate = certificate::make(site.dir(), "localhost");
        let urls = ["udp", "tcp", "tls", "ws"].map(|transport| {
            ["127.0.0.1", "[::1]"].map(|host| format!("{{ listen = '{transport}://{host}:0' }}"))
        });
        let node = site.start(&format!(
            "node.shards = 2\n[sip]\n{setting}\nlistener = [{}]\n\
             certificates = [{certificate:?}]",
            urls.concat().join(", ")
        ));
        let line = node.line();
        let urls = line.split(' ').find_map(|word| word.strip_prefix("sip="));
        let urls: Vec<&str> = urls.unwrap().split(',').collect();
        assert_eq!(urls.len(), 8);
        for (transport, address) in urls.iter().map(|url| url.split_once("://").unwrap()) {
            let (address, capture) = (address.parse::<SocketAddr>().unwrap(), Capture::start());
            let request = request(transport).into_bytes();
            let from_node = |packet: &Packet| packet.from == address;
            if transport == "udp" {
                let socket = UdpSocket::bind((address.ip(), 0)).unwrap();
                socket.send_to(&request, address).unwrap();
                capture.expect(tos, from_node);
            } else {
                let mut stream = TcpStream::connect(address).unwrap();
                stream.write_all(&request).unwrap();
                capture.expect(tos, from_node);
            }
        }
    }
}

#[test]
fn outbound_connections_are_marked() {
    for host in ["127.0.0.1", "[::1]"] {
        let (site, peer) = (Site::new(), TcpListener::bind(format!("{host}:0")).unwrap());
        let peer = peer.local_addr().unwrap();
        let node = site.start(&format!(
            "app.kind = 'b2bua'\nroute = [{{ to = 'sip:b@{peer};transport=tcp' }}]\n[sip]\n\
             dscp = 24\nlistener = [{{ listen = 'udp://127.0.0.1:0' }}, \
             {{ listen = 'tcp://{host}:0' }}]"
        ));
        let (sip, phone, capture) = (node.ready().sip[0], new_phone(), Capture::start());
        phone.invite(sip, AckRule::Same);
        capture.expect(CS3, |packet| packet.to_port == peer.port());
    }
}

mod rtpengine {
    use super::*;

    #[test]
    fn relayed_audio_is_marked_in_both_directions() {
        let (site, processes) = (Site::new(), ProcessSet::default());
        let engine = Engine::start_in(&processes, site.dir()).unwrap();
        let [caller, callee] =
            [440, 660].map(|hz| Caller::new(Ipv4Addr::LOCALHOST.into(), hz).unwrap());
        callee.phone().accept_calls();
        let node = site.start(&format!(
            "app.kind = 'b2bua'\nsip.listener = [{{ listen = 'udp://127.0.0.1:0' }}]\n\
         [[route]]\nto = 'sip:b@{}'\nmedia = 'relay'\n{}dscp = 'ef'",
            callee.phone().local(),
            engine.table()
        ));
        let (sip, phone) = (node.ready().sip[0], caller.phone());
        let (call, _) = invite(phone, sip, "b", AckRule::Same);
        let expect_marks = || {
            for endpoint in [&caller, &callee] {
                Capture::start().expect(EF, |packet| Some(packet.from) == endpoint.engine());
            }
        };
        expect_marks();
        let reinvite = phone.request(call, Method::Invite, sip);
        assert_eq!(phone.wait_final(reinvite, TIMEOUT).unwrap().status, 200);
        expect_marks();
    }

    #[test]
    fn prompts_of_an_application_are_marked() {
        let (site, processes) = (Site::new(), ProcessSet::default());
        let engine = Engine::start_in(&processes, site.dir()).unwrap();
        let prompt = callring_webhooks::audio::pcm::wav(&[4_000, -4_000].repeat(120_000));
        std::fs::write(site.dir().join("prompt.wav"), prompt).unwrap();
        let webhook = TcpListener::bind("127.0.0.1:0").unwrap();
        let node = site.start(&format!(
            "sip.listener = [{{ listen = 'udp://127.0.0.1:0' }}]\n[app]\nkind = 'menu'\n\
         menu = {{ url = 'http://{}/', sounds = '.', timeout_ms = '30s' }}\n{}dscp = 'ef'",
            webhook.local_addr().unwrap(),
            engine.table()
        ));
        std::thread::spawn(move || {
            let (mut stream, _) = webhook.accept().unwrap();
            let mut head = BufReader::new(&stream).lines();
            head.find(|line| line.as_ref().unwrap().is_empty());
            let body = r#"{"do": [{"play": "prompt.wav"}]}"#;
            let length = body.len();
            write!(
                stream,
                "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}"
            )
            .unwrap();
            // Closing with unread data would reset the connection.
            let _ = stream.read_to_end(&mut Vec::new());
        });
        let (caller, capture) = (
            Caller::new(Ipv4Addr::LOCALHOST.into(), 0).unwrap(),
            Capture::start(),
        );
        let (_, response) = invite(caller.phone(), node.ready().sip[0], "menu", AckRule::Same);
        assert_eq!(response.status, 200);
        capture.expect(EF, |packet| Some(packet.from) == caller.engine());
    }
}
