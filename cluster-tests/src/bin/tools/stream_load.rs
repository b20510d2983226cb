//! `tools streams SIP BOT CALLS`: the callers and the echo bot of the audio stream benchmark.
//!
//! It places the calls at the address SIP, serves their WebSockets at BOT, and prints `ready`. For
//! each line of input it then prints the round trips since the previous one, as JSON.

use std::error::Error;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use callring::tools::phone::{AckRule, Phone};
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use serde_json::json;
use tungstenite::protocol::{WebSocket, WebSocketConfig};

pub(crate) type Outcome<T> = Result<T, Box<dyn Error>>;

pub(crate) const FRAME_MS: u64 = 20;
/// A caller is silent for the last 10 of every 100 frames, and the bot does not return silence.
const SPEECH_FRAMES: u64 = 90;
const SILENCE: u8 = 0xff;
const SPEECH: u8 = 0x55;
/// Round trips are counted by ms, up to this.
const DELAY_MAX: usize = 5_000;
/// The ms for which the last frames of a period are awaited.
const GRACE_MS: u64 = 1_000;

/// The frames that were sent in one period, and the delays of those among them that have arrived.
pub(crate) struct Measurement {
    started: Instant,
    /// In ms since `started`. It has no end until a report is requested.
    period: Range<u64>,
    sent: u64,
    delays: Vec<u64>,
}

impl Measurement {
    /// Prints `ready`, and calls `step` with the ms that have become due until the input ends.
    pub(crate) fn run(mut step: impl FnMut(Range<u64>, &mut Self) -> Outcome<()>) -> Outcome<()> {
        let mut this = Self {
            started: Instant::now(),
            period: 0..u64::MAX,
            sent: 0,
            delays: vec![0; DELAY_MAX + 1],
        };
        println!("ready");
        let (sender, requests) = mpsc::channel();
        std::thread::spawn(move || std::io::stdin().lines().try_for_each(|_| sender.send(())));

        let mut next = 0;
        loop {
            let first = next;
            next = this.now() + 1;
            step(first..next, &mut this)?;

            if this.now() > this.period.end.saturating_add(GRACE_MS) {
                this.report();
            }
            match requests.try_recv() {
                Ok(()) => this.period.end = this.now() + 1,
                Err(mpsc::TryRecvError::Empty) => std::thread::sleep(Duration::from_millis(1)),
                Err(mpsc::TryRecvError::Disconnected) => return Ok(()),
            }
        }
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Counts a frame that `receivers` must get, and returns its time of sending.
    pub(crate) fn on_sent(&mut self, receivers: u64) -> u64 {
        let now = self.now();
        if self.period.contains(&now) {
            self.sent += receivers;
        }
        now
    }

    pub(crate) fn on_received(&mut self, sent_at: u64) {
        if self.period.contains(&sent_at) {
            let delay = self.now().abs_diff(sent_at);
            self.delays[(delay as usize).min(DELAY_MAX)] += 1;
        }
    }

    /// Prints the results of the period, and starts the next.
    fn report(&mut self) {
        let received: u64 = self.delays.iter().sum();
        let [p50, p99] = [50, 99].map(|percent| {
            let mut sum = 0;
            self.delays.iter().position(|count| {
                sum += count;
                sum * 100 >= received * percent
            })
        });
        let sent = std::mem::take(&mut self.sent);
        println!(
            "{}",
            json!({"sent": sent, "received": received, "p50": p50, "p99": p99})
        );

        self.delays.fill(0);
        self.period = self.now() + 1..u64::MAX;
    }
}

pub(crate) fn audio_address(sdp: &[u8]) -> Outcome<SocketAddr> {
    let sdp = str::from_utf8(sdp)?;
    let word = |after| sdp.split_once(after)?.1.split_whitespace().next();
    let (host, port) = word("c=IN IP4 ")
        .zip(word("m=audio "))
        .ok_or("the SDP has no audio")?;
    Ok(format!("{host}:{port}").parse()?)
}

/// Returns a silent packet of the call with this number.
pub(crate) fn packet(frame: u64, number: u64) -> [u8; 172] {
    let mut packet = [SILENCE; 172];
    packet[..4].copy_from_slice(&(0x8000_0000 | u32::from(frame as u16)).to_be_bytes());
    packet[4..12].copy_from_slice(&((frame * 160) << 32 | (number + 1)).to_be_bytes());
    packet
}

struct Load {
    rtp: UdpSocket,
    engine_ports: Vec<SocketAddr>,
    bots: Vec<WebSocket<TcpStream>>,
}

impl Load {
    fn add_call(&mut self, phone: &Phone, sip: SocketAddr, bot: &TcpListener) -> Outcome<()> {
        let (call, invite) = phone.invite(sip, AckRule::Same);

        // The node answers only once its bot has accepted the WebSocket.
        let config = WebSocketConfig::default().read_buffer_size(2_048);
        let socket = tungstenite::accept_with_config(bot.accept()?.0, Some(config))?;
        socket.get_ref().set_nodelay(true)?;
        socket.get_ref().set_nonblocking(true)?;
        self.bots.push(socket);

        let response = phone.wait_final(invite, Duration::from_secs(30));
        response
            .filter(|response| response.status == 200)
            .ok_or("a call was not answered")?;
        self.engine_ports
            .push(audio_address(&phone.call(call).description)?);
        Ok(())
    }

    /// Sends the packets that are due in this ms. Speech carries its time of sending.
    fn send(&self, ms: u64, measurement: &mut Measurement) -> Outcome<()> {
        let frame = ms / FRAME_MS;
        let calls = self
            .engine_ports
            .iter()
            .zip(0..)
            .skip((ms % FRAME_MS) as usize);
        for (to, number) in calls.step_by(FRAME_MS as usize) {
            let mut packet = packet(frame, number);
            if (frame + number) % 100 < SPEECH_FRAMES {
                packet[12..20].copy_from_slice(&measurement.on_sent(1).to_be_bytes());
                packet[20..].fill(SPEECH);
            }
            self.rtp.send_to(&packet, to)?;
        }
        Ok(())
    }

    fn receive(&self, measurement: &mut Measurement) {
        let mut packet = [0; 172];
        while self.rtp.recv(&mut packet).is_ok() {
            // A node may shift the audio within the frames, by whole ms of 8 samples.
            let (chunks, _) = packet[12..].as_chunks();
            if let Some(time) = chunks.iter().find(|chunk| chunk[0] == 0) {
                measurement.on_received(u64::from_be_bytes(*time));
            }
        }
    }

    fn echo(&mut self, at: usize) -> Outcome<()> {
        loop {
            match self.bots[at].read() {
                // This is SPEECH in Base64.
                Ok(message) if message.to_text()?.contains("VVVV") => {
                    self.bots[at].send(message)?;
                }
                Ok(_) => {}
                Err(tungstenite::Error::Io(_)) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

pub(crate) fn main() -> Outcome<()> {
    let arguments = Vec::from_iter(std::env::args().skip(2));
    let [sip, bot, calls] = &*arguments else {
        return Err("usage: tools streams SIP BOT CALLS".into());
    };

    let bot = TcpListener::bind(bot)?;
    let local = SocketAddr::new(bot.local_addr()?.ip(), 0);
    let phone = Phone::bind(local)?;
    let rtp = UdpSocket::bind(local)?;
    phone.set_rtp_port(rtp.local_addr()?.port());
    rtp.set_nonblocking(true)?;
    rustix::net::sockopt::set_socket_recv_buffer_size(&rtp, 4 << 20)?;

    let mut load = Load {
        rtp,
        engine_ports: Vec::new(),
        bots: Vec::new(),
    };
    let calls = calls.parse()?;
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    for at in 0..calls {
        load.add_call(&phone, sip.parse()?, &bot)?;
        let data = epoll::EventData::new_u64(at as u64);
        epoll::add(&poll, load.bots[at].get_ref(), data, epoll::EventFlags::IN)?;
    }

    let mut events = Vec::with_capacity(calls);
    Measurement::run(|due, measurement| {
        for ms in due {
            load.send(ms, measurement)?;
        }

        epoll::wait(
            &poll,
            spare_capacity(&mut events),
            Some(&Timespec::default()),
        )?;
        for event in events.drain(..) {
            load.echo(event.data.u64() as usize)?;
        }
        load.receive(measurement);
        Ok(())
    })
}
