//! Generates hostile traffic from a loopback socket on its own thread. It has the cluster's tag
//! key, so it can produce stale To tags without first making calls and waiting for them to expire.

use std::collections::VecDeque;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use callring_proto::base::ids::CallId;
use callring_proto::base::rng::{self, Rng};
use callring_proto::sip::Message;
use callring_proto::sip::locator::{Locator, Sealer};
use rand::RngExt as _;

/// A kind of hostile traffic. `CALLRING_ATTACK` matches the variant names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attack {
    /// A flood of complete calls.
    Calls,
    /// Requests with valid tags of calls that do not exist.
    OldTags,
    /// Calls with the largest accepted SDP, held until the attack ends.
    Hoard,
    /// INVITEs that are never acknowledged, as from a spoofed source address.
    NeverReads,
    /// The same few INVITEs over and over, and CANCELs that match no transaction.
    Replays,
    /// INVITEs with random bytes changed.
    Mutated,
    /// TCP connections that send an incomplete message.
    HalfOpen,
}

#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) sent: AtomicU64,
    pub(super) bytes_sent: AtomicU64,
    /// Bytes received, excluding 2xx responses to INVITE.
    pub(super) bytes_back: AtomicU64,
    /// Calls that were answered, plus stale tags that were rejected with 481.
    pub(super) served: AtomicU64,
    stop: AtomicBool,
}

/// The nodes' SIP addresses, which may change during an attack.
pub(super) type Targets = Arc<Mutex<Vec<SocketAddr>>>;

/// A running attack. Dropping it stops the attack.
#[derive(Debug)]
pub(super) struct Attacker {
    pub(super) counts: Arc<Counts>,
    thread: Option<JoinHandle<()>>,
}

impl Attacker {
    /// Starts sending `rate` requests per second, or as many as the machine can.
    pub(super) fn start(
        attack: Attack,
        rate: u32,
        targets: &Targets,
        sealer: &Arc<Sealer>,
    ) -> Self {
        let host = [127, 0, 9, 1 + attack as u8];
        let socket = UdpSocket::bind(SocketAddr::from((host, 0))).expect("a port is free");
        socket.set_nonblocking(true).expect("a socket");
        let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 4 << 20);
        let counts = Arc::new(Counts::default());
        let mut work = AttackWorker {
            attack,
            own: socket.local_addr().expect("bound").to_string(),
            socket,
            counts: Arc::clone(&counts),
            sealer: Arc::clone(sealer),
            rng: rng::from_seed([attack as u8; 32]),
            padding: "a=x:0123456789\r\n".repeat(if attack == Attack::Hoard { 1_000 } else { 0 }),
            byes: Vec::new(),
            open: VecDeque::new(),
        };
        let targets = Arc::clone(targets);
        let thread = Some(std::thread::spawn(move || work.run(rate, &targets)));
        Self { counts, thread }
    }
}

impl Drop for Attacker {
    fn drop(&mut self) {
        self.counts.stop.store(true, Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

struct AttackWorker {
    attack: Attack,
    socket: UdpSocket,
    own: String,
    counts: Arc<Counts>,
    sealer: Arc<Sealer>,
    rng: Rng,
    padding: String,
    byes: Vec<String>,
    open: VecDeque<TcpStream>,
}

impl AttackWorker {
    fn run(&mut self, rate: u32, targets: &Targets) {
        let (started, mut sent) = (Instant::now(), 0);
        let target_at = |turn: usize| {
            let targets = targets.lock().expect("not poisoned");
            targets[turn % targets.len()]
        };
        for turn in 0.. {
            if self.counts.stop.load(Relaxed) {
                break;
            }
            let due =
                u64::try_from(started.elapsed().as_millis()).unwrap_or(0) * u64::from(rate) / 1_000;
            let to = target_at(turn);
            for number in sent..due.min(sent + 256) {
                self.send_attack(number, to);
            }
            sent = due.min(sent + 256);
            self.counts.sent.store(sent, Relaxed);
            self.receive();
            if sent == due {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        std::thread::sleep(Duration::from_millis(200));
        self.receive();
        for bye in &self.byes {
            self.send(bye.as_bytes(), target_at(0));
            std::thread::sleep(Duration::from_micros(500));
        }
    }

    fn send(&self, bytes: &[u8], to: SocketAddr) {
        let sent = self.socket.send_to(bytes, to).unwrap_or(0);
        self.counts.bytes_sent.fetch_add(sent as u64, Relaxed);
    }

    fn request(&self, method: &str, number: &str, tag: &str) -> String {
        const SDP: &str = "v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\n\
                           t=0 0\r\nm=audio 4000 RTP/AVP 0\r\n";
        let (own, cseq) = (&self.own, if method == "BYE" { 2 } else { 1 });
        let (kind, sdp, padding) = match method {
            "INVITE" => ("c: application/sdp\r\n", SDP, self.padding.as_str()),
            _ => ("", "", ""),
        };
        let mark = if tag.is_empty() { "" } else { ";tag=" };
        format!(
            "{method} sip:a@h SIP/2.0\r\nv: SIP/2.0/UDP {own};branch=z9hG4bK{method}{number}\r\n\
             f: <sip:e@h>;tag=1\r\nt: <sip:a@h>{mark}{tag}\r\ni: {number}@{own}\r\n\
             CSeq: {cseq} {method}\r\nm: <sip:{own}>\r\n{kind}\r\n{sdp}{padding}"
        )
    }

    fn send_attack(&mut self, number: u64, to: SocketAddr) {
        let name = number.to_string();
        let text = match self.attack {
            Attack::OldTags => {
                let call_id = format!("{name}@{}", self.own).into_bytes();
                let call = CallId {
                    position: self.sealer.position(&call_id),
                    nonce: 999,
                };
                let tag = self
                    .sealer
                    .seal_tag(&call_id, Locator { call, hint: 0 }, &mut self.rng);
                self.request("BYE", &name, &tag)
            }
            Attack::Replays if number.is_multiple_of(2) => self.request("CANCEL", &name, ""),
            Attack::Replays => self.request("INVITE", &(number % 64).to_string(), ""),
            _ => self.request("INVITE", &name, ""),
        };
        let mut bytes = text.into_bytes();
        if self.attack == Attack::Mutated {
            for _ in 0..4 {
                let at = self.rng.random_range(0..bytes.len());
                bytes[at] = self.rng.random();
            }
        }
        if self.attack != Attack::HalfOpen {
            return self.send(&bytes, to);
        }
        if let Ok(mut stream) = TcpStream::connect_timeout(&to, Duration::from_millis(100)) {
            let _ = stream.write(&bytes[..60]);
            self.open.push_front(stream);
            self.open.truncate(500);
        }
    }

    fn receive(&mut self) {
        let mut buffer = [0; 4_096];
        while let Ok((length, from)) = self.socket.recv_from(&mut buffer) {
            let bytes = &buffer[..length];
            let accepted = bytes
                .starts_with(b"SIP/2.0 200")
                .then(|| Message::parse(bytes.to_vec().into()));
            let Some(response) = accepted
                .and_then(Result::ok)
                .filter(|parsed| parsed.cseq_number() == 1)
            else {
                self.counts.bytes_back.fetch_add(length as u64, Relaxed);
                self.counts
                    .served
                    .fetch_add(bytes.starts_with(b"SIP/2.0 481").into(), Relaxed);
                continue;
            };
            if matches!(self.attack, Attack::Calls | Attack::Hoard) {
                self.counts.served.fetch_add(1, Relaxed);
                let name = response.call_id().split('@').next().unwrap_or_default();
                let [ack, bye] = ["ACK", "BYE"].map(|method| {
                    self.request(method, name, response.to_tag().unwrap_or_default())
                });
                self.send(ack.as_bytes(), from);
                match self.attack {
                    Attack::Hoard => self.byes.push(bye),
                    _ => self.send(bye.as_bytes(), from),
                }
            }
        }
    }
}
