//! Tests of a real shard whose application is slow (SIP.md S3.10).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use callring_proto::app::{App, Call, Event, Method, Reply};
use callring_proto::base::flow::Transport;
use callring_proto::sip::sdp::Media;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::*;

/// The number of new calls. Their INVITEs fit into a socket buffer of the default size.
const CALLS: usize = 100;
/// The least time that the application needs for a call.
const CALL_COST: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Progress {
    calls: AtomicUsize,
    calls_before_bye: AtomicUsize,
}

struct SlowApp {
    progress: Arc<Progress>,
    /// Blocks the second call until all messages have been sent.
    all_sent: Mutex<mpsc::Receiver<()>>,
}

impl App for SlowApp {
    type State = ();

    fn name(&self) -> &'static str {
        "slow"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        let Progress {
            calls,
            calls_before_bye,
        } = &*self.progress;
        match event {
            Event::Request { id, message, .. } if *message.method() == Method::Invite => {
                if calls.fetch_add(1, Ordering::SeqCst) == 1 {
                    locked(&self.all_sent).recv().unwrap();
                }
                std::thread::sleep(CALL_COST);
                call.respond(id, Reply::accept(&message, &Media::silent()));
            }
            Event::Ended { .. } => {
                calls_before_bye.store(calls.load(Ordering::SeqCst), Ordering::SeqCst);
            }
            _ => {}
        }
    }
}

enum Client {
    Udp(UdpSocket),
    Tcp(TcpStream),
}

impl Client {
    async fn connect(transport: Transport, node: SocketAddr) -> Self {
        if transport == Transport::Udp {
            let socket = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
            socket.connect(node).await.unwrap();
            return Self::Udp(socket);
        }
        let stream = TcpStream::connect(node).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self::Tcp(stream)
    }

    async fn send(&mut self, method: &str, call: usize, to: &str) {
        let (transport, address) = match self {
            Self::Udp(socket) => ("UDP", socket.local_addr().unwrap()),
            Self::Tcp(stream) => ("TCP", stream.local_addr().unwrap()),
        };
        let cseq = if method == "BYE" { 2 } else { 1 };
        let request = format!(
            "{method} sip:b@127.0.0.1 SIP/2.0\r\n\
             Via: SIP/2.0/{transport} {address};branch=z9hG4bK{method}{call}\r\n\
             From: <sip:a@h>;tag=a\r\n{to}\r\nCall-ID: {call}\r\nCSeq: {cseq} {method}\r\n\
             Contact: <sip:a@{address};transport={transport}>\r\nContent-Length: 0\r\n\r\n"
        );
        match self {
            Self::Udp(socket) => drop(socket.send(request.as_bytes()).await.unwrap()),
            Self::Tcp(stream) => stream.write_all(request.as_bytes()).await.unwrap(),
        }
    }

    /// Receives until `text` and the end of its line have arrived. Returns that part of the line.
    async fn receive_line(&mut self, text: &str) -> String {
        let mut received = String::new();
        loop {
            let from_text = received.find(text).map(|at| &received[at..]);
            if let Some((line, _)) = from_text.and_then(|rest| rest.split_once("\r\n")) {
                return line.to_owned();
            }

            let mut buffer = [0; 4_096];
            let read = async {
                match self {
                    Self::Udp(socket) => socket.recv(&mut buffer).await,
                    Self::Tcp(stream) => stream.read(&mut buffer).await,
                }
            };
            let length = timeout(Duration::from_secs(30), read).await;
            let length = length.expect(text).unwrap();
            assert_ne!(length, 0, "the connection has closed");
            received.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
    }
}

async fn assert_bye_overtakes_new_calls(transport: Transport) {
    let progress = Arc::new(Progress::default());
    let (all_sent, receiver) = mpsc::channel();
    let app = SlowApp {
        progress: progress.clone(),
        all_sent: Mutex::new(receiver),
    };
    let mut config = NodeConfig::standalone("slow", LOOPBACK.into(), app);
    config.shards = 1;
    config.sip = vec![SipListener::over(transport, LOOPBACK.into())];
    let node = Node::start(config).await.unwrap();
    node.ready().await.unwrap();

    let mut client = Client::connect(transport, node.sip_addrs()[0].0).await;
    client.send("INVITE", 0, "To: <sip:b@h>").await;
    let to = client.receive_line("To: <sip:b@h>;tag=").await;
    client.send("ACK", 0, &to).await;
    for call in 1..=CALLS {
        client.send("INVITE", call, "To: <sip:b@h>").await;
    }
    client.send("BYE", 0, &to).await;
    all_sent.send(()).unwrap();

    // Only a lasting overload is shed.
    let mut further_calls = CALLS + 1..CALLS * 100;
    while (timeout(CALL_COST, client.receive_line("SIP/2.0 503")).await).is_err() {
        assert!(!further_calls.is_empty(), "no call is shed");
        for call in further_calls.by_ref().take(10) {
            client.send("INVITE", call, "To: <sip:b@h>").await;
        }
    }
    eventually(|| progress.calls_before_bye.load(Ordering::SeqCst) > 0).await;
    let calls_before_bye = progress.calls_before_bye.load(Ordering::SeqCst);
    assert!(calls_before_bye < CALLS / 2, "{calls_before_bye}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bye_overtakes_costly_new_calls_over_udp() {
    assert_bye_overtakes_new_calls(Transport::Udp).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bye_overtakes_costly_new_calls_over_tcp() {
    assert_bye_overtakes_new_calls(Transport::Tcp).await;
}
