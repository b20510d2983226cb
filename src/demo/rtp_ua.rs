//! A user agent with one call and PCMU audio over plain RTP. It sends a tone or silence and DTMF
//! (RFC 4733), and records all audio that it receives.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use super::phone::{Call, Phone};
use super::tones::{self, AudioClass, AudioFrame};
use crate::media::pcm;
use crate::util::locked;

const PACKET: Duration = Duration::from_millis(20);
const SAMPLES: u32 = 160;
/// Half an hour of packets.
const PACKETS_MAX: usize = 90_000;
/// The DTMF digits, in the order of their RFC 4733 event codes.
pub(super) const DTMF_DIGITS: &str = "0123456789*#";

/// A user agent that sends and records RTP. Dropping it stops its threads.
#[derive(Debug)]
pub struct Caller(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    phone: Phone,
    socket: UdpSocket,
    received: Mutex<Vec<AudioFrame>>,
    /// The DTMF packets still to be sent, as event code and index within the event.
    dtmf_queue: Mutex<VecDeque<(u8, u16)>>,
}

impl Caller {
    /// Creates a user agent on `host` that sends a tone of `hz` in its first call, or silence for 0
    /// Hz.
    ///
    /// # Errors
    /// If a socket cannot be bound.
    pub fn new(host: IpAddr, hz: u32) -> io::Result<Self> {
        let (phone, socket) = (Phone::bind((host, 0).into())?, UdpSocket::bind((host, 0))?);
        phone.set_rtp_port(socket.local_addr()?.port());
        let shared = Arc::new(Shared {
            phone,
            socket,
            received: Mutex::default(),
            dtmf_queue: Mutex::default(),
        });
        let weak = Arc::downgrade(&shared);
        let source = getrandom::u32().map_err(io::Error::other)?;
        std::thread::Builder::new()
            .name("sound".into())
            .spawn(move || run(&weak, hz, source))?;
        Ok(Self(shared))
    }

    /// Returns the SIP user agent.
    #[must_use]
    pub fn phone(&self) -> &Phone {
        &self.0.phone
    }

    /// Returns the RTP address from the remote SDP, which is the media server's.
    #[must_use]
    pub fn engine(&self) -> Option<SocketAddr> {
        Some(self.0.remote()?.address)
    }

    /// Sends a DTMF digit of 100 ms.
    pub fn press(&self, key: char) {
        if let Some(number) = DTMF_DIGITS.find(key) {
            locked(&self.0.dtmf_queue).extend((0..7).map(|at| (number as u8, at)));
        }
    }

    /// Counts the most recent consecutive packets that arrived after `since` and satisfy `wanted`.
    pub fn hears(&self, since: Instant, wanted: impl Fn(AudioClass) -> bool) -> usize {
        let since = since.saturating_duration_since(self.0.phone.epoch());
        let received = locked(&self.0.received);
        received
            .iter()
            .rev()
            .take_while(|one| one.at > since && wanted(one.class))
            .count()
    }

    /// Returns the audio received after `since`, as a sequence of classes and their durations.
    #[must_use]
    pub fn heard(&self, since: Instant) -> Vec<(AudioClass, Duration)> {
        let epoch = self.0.phone.epoch();
        tones::spans(
            &locked(&self.0.received),
            since.saturating_duration_since(epoch),
            epoch.elapsed(),
        )
    }

    /// Returns all received audio as a WAV file.
    pub(super) fn wav(&self) -> Vec<u8> {
        pcm::wav(&tones::joined(&locked(&self.0.received)))
    }
}

/// The RTP parameters from the remote SDP.
struct RemoteMedia {
    address: SocketAddr,
    /// The payload type of `telephone-event`.
    dtmf_payload_type: Option<u8>,
}

impl RemoteMedia {
    fn of(call: &Call) -> Option<Self> {
        let text = str::from_utf8(&call.description).ok()?;
        let after = |start: &'static str| {
            text.lines()
                .filter_map(move |line| line.strip_prefix(start))
        };
        let host: IpAddr = after("c=").next_back()?.rsplit(' ').next()?.parse().ok()?;
        let port = after("m=audio ").next()?.split(' ').next()?.parse().ok()?;
        let keys = after("a=rtpmap:")
            .find_map(|map| map.strip_suffix(" telephone-event/8000")?.parse().ok());
        Some(Self {
            address: (host, port).into(),
            dtmf_payload_type: keys,
        })
    }
}

impl Shared {
    fn remote(&self) -> Option<RemoteMedia> {
        self.phone
            .look(|agent| RemoteMedia::of(agent.calls().first()?))
    }

    fn send_packet(&self, count: u32, source: u32, voice: &[u8]) {
        let Some(remote) = self.remote() else { return };
        let (kind, began, payload) = match locked(&self.dtmf_queue)
            .pop_front()
            .zip(remote.dtmf_payload_type)
        {
            // The final packet of an event is sent three times.
            Some(((key, at), kind)) => {
                let [high, low] = ((at.min(4) + 1) * SAMPLES as u16).to_be_bytes();
                let event = vec![key, u8::from(at >= 4) << 7 | 10, high, low];
                (
                    kind | u8::from(at == 0) << 7,
                    count.wrapping_sub(at.into()),
                    event,
                )
            }
            None => (0, count, voice.to_vec()),
        };
        let packet: [&[u8]; 5] = [
            &[0x80, kind],
            &(count as u16).to_be_bytes(),
            &began.wrapping_mul(SAMPLES).to_be_bytes(),
            &source.to_be_bytes(),
            &payload,
        ];
        // the media server may be dead
        let _ = self.socket.send_to(&packet.concat(), remote.address);
    }

    fn receive_packet(&self, timeout: Duration) -> Option<()> {
        let mut packet = [0; 1_500];
        self.socket.set_read_timeout(Some(timeout)).ok()?;
        let (length, from) = self.socket.recv_from(&mut packet).ok()?;
        // Ignore audio from a new media server until the SDP names it, because it would not receive
        // our DTMF before that.
        self.remote()
            .filter(|remote| remote.address.ip() == from.ip())?;
        let at = self.phone.epoch().elapsed();
        let samples = samples(packet.get(..length)?)?;
        let frame = AudioFrame {
            at,
            class: AudioClass::of(&samples),
            samples,
        };
        let mut received = locked(&self.received);
        (received.len() < PACKETS_MAX).then(|| received.push(frame))
    }
}

fn run(shared: &Weak<Shared>, hz: u32, source: u32) {
    // Each tone has a whole number of periods per packet.
    let voice: Vec<u8> = tones::tone(hz, SAMPLES)
        .into_iter()
        .map(callring_stream::g711::to_ulaw)
        .collect();
    let (mut due, mut count) = (Instant::now(), 0_u32);
    while let Some(shared) = shared.upgrade() {
        if let Some(timeout) = due.checked_duration_since(Instant::now()) {
            shared.receive_packet(timeout);
        } else {
            (due, count) = (due + PACKET, count.wrapping_add(1));
            shared.send_packet(count, source, &voice);
        }
    }
}

/// Decodes a PCMU RTP packet (RFC 3550 5.1). No header extension was offered, so none is expected.
fn samples(packet: &[u8]) -> Option<Vec<i16>> {
    let [first @ 0x80..=0x8f, 0 | 0x80, ..] = packet else {
        return None;
    };
    let payload = packet.get(12 + 4 * usize::from(first & 15)..)?;
    Some(payload.iter().copied().map(pcm::from_ulaw).collect())
}
