//! A user agent with one call and G.711 audio over plain RTP. It sends a tone, silence or given
//! samples, and DTMF (RFC 4733), and records all audio that it receives.
//!
//! A [`Phone`] does the signalling. One further thread sends a packet every 20 ms, and receives in
//! between. Each received packet is classified as a tone, other audio or silence, so that a test
//! can check what the caller would have heard.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use callring_runtime::util::locked;
use callring_stream::{RtpPacket, g711};
use callring_webhooks::audio::pcm;

use super::phone::{Call, CallNo, Phone};
use super::tones::{self, AudioClass, AudioFrame};
use crate::sdp::{Codec, Media};

/// The only call of each [`Caller`].
pub(super) const CALL: CallNo = CallNo(0);
const PACKET_INTERVAL: Duration = Duration::from_millis(20);
/// The number of samples in a packet.
const PACKET_SAMPLES: u32 = 160;
/// Enough for the longest test call, at 10 ms per packet.
const PACKETS_MAX: usize = 400_000;
/// The DTMF digits, in the order of their RFC 4733 event codes.
pub(super) const DTMF_DIGITS: &str = "0123456789*#";
/// The number of packets that a DTMF digit lasts. The last of them has the end bit.
const DTMF_PACKETS: u16 = 5;
/// How often the final packet of a DTMF event is repeated, so that it is sent three times.
const DTMF_END_REPEATS: u16 = 2;
/// The power level of a DTMF digit, in -dBm0.
const DTMF_VOLUME: u8 = 10;
/// The first byte of an RTP header: version 2, without padding, extension or CSRCs.
const RTP_VERSION_2: u8 = 0x80;

/// One packet of a DTMF event (RFC 4733).
#[derive(Clone, Copy, Debug)]
struct DtmfPacket {
    event: u8,
    /// The packet's position within the event.
    index: u16,
}

impl DtmfPacket {
    /// Returns the event, the end bit with the volume, and the duration so far (RFC 4733 2.3).
    fn payload(self) -> Vec<u8> {
        let packets = (self.index + 1).min(DTMF_PACKETS);
        let is_end = packets == DTMF_PACKETS;
        let [high, low] = (packets * PACKET_SAMPLES as u16).to_be_bytes();

        vec![self.event, u8::from(is_end) << 7 | DTMF_VOLUME, high, low]
    }
}

/// A user agent that sends and records RTP. Dropping it stops its threads.
#[derive(Debug)]
pub struct Caller(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    phone: Phone,
    socket: UdpSocket,
    media: Media,
    /// The samples still to be sent in place of the tone.
    audio_queue: Mutex<VecDeque<i16>>,
    received: Mutex<Vec<AudioFrame>>,
    /// The DTMF packets still to be sent.
    dtmf_queue: Mutex<VecDeque<DtmfPacket>>,
}

impl Caller {
    /// Creates a user agent on `host` that sends a tone of `hz` in its first call, or silence for 0
    /// Hz.
    ///
    /// # Errors
    /// If a socket cannot be bound.
    pub fn new(host: IpAddr, hz: u32) -> io::Result<Self> {
        Self::with_phone(Phone::bind((host, 0).into())?, hz, &[Codec::PCMU])
    }

    /// Adds audio to `phone`. `codecs` are variants of G.711.
    pub(super) fn with_phone(phone: Phone, hz: u32, codecs: &[Codec]) -> io::Result<Self> {
        let socket = bind_even_port(phone.local().ip())?;
        let address = socket.local_addr()?;
        phone.set_rtp_port(address.port());

        let codecs = codecs.iter().copied().chain([Codec::TELEPHONE_EVENT]);
        let shared = Arc::new(Shared {
            phone,
            socket,
            media: Media::at(address).codecs(codecs),
            audio_queue: Mutex::default(),
            received: Mutex::default(),
            dtmf_queue: Mutex::default(),
        });

        let weak = Arc::downgrade(&shared);
        let ssrc = getrandom::u32().map_err(io::Error::other)?;
        std::thread::Builder::new()
            .name("sound".into())
            .spawn(move || run(&weak, hz, ssrc))?;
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

    /// Returns the local RTP address and codecs.
    pub(super) fn media(&self) -> &Media {
        &self.0.media
    }

    /// Returns the negotiated RTP parameters, if the remote SDP has an address and a common codec.
    pub(super) fn remote(&self) -> Option<RemoteMedia> {
        self.0.remote()
    }

    /// Sends samples at 8 kHz, after any that are still queued.
    pub(super) fn play(&self, samples: &[i16]) {
        locked(&self.0.audio_queue).extend(samples);
    }

    /// Sends a DTMF digit of 100 ms.
    pub fn press(&self, key: char) {
        if let Some(event) = DTMF_DIGITS.find(key) {
            let packets = (0..DTMF_PACKETS + DTMF_END_REPEATS).map(|index| DtmfPacket {
                event: event as u8,
                index,
            });
            locked(&self.0.dtmf_queue).extend(packets);
        }
    }

    /// Counts the most recent consecutive packets that arrived after `since` and satisfy `wanted`.
    pub fn hears(&self, since: Instant, wanted: impl Fn(AudioClass) -> bool) -> usize {
        let since = since.saturating_duration_since(self.0.phone.epoch());
        let received = locked(&self.0.received);
        received
            .iter()
            .rev()
            .take_while(|frame| frame.at > since && wanted(frame.class))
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
        pcm::wav(&tones::concatenate(&locked(&self.0.received)))
    }
}

/// The RTP parameters from the remote SDP.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RemoteMedia {
    pub(super) address: SocketAddr,
    pub(super) codec: Codec,
    /// The payload type of `telephone-event`.
    pub(super) dtmf_payload_type: Option<u8>,
    /// False if the remote stream is `sendonly` or `inactive`.
    pub(super) accepts_audio: bool,
}

impl RemoteMedia {
    fn of(call: &Call, media: &Media) -> Option<Self> {
        let stream = media.agreed(&call.description).ok()?;
        let is_dtmf = |codec: &&Codec| codec.name == Codec::TELEPHONE_EVENT.name;
        Some(Self {
            address: stream.remote?,
            codec: *stream.codecs.iter().find(|codec| !is_dtmf(codec))?,
            dtmf_payload_type: stream
                .codecs
                .iter()
                .find(is_dtmf)
                .map(|codec| codec.payload),
            accepts_audio: stream.direction.sends(),
        })
    }
}

impl Shared {
    fn remote(&self) -> Option<RemoteMedia> {
        self.phone
            .look(|agent| RemoteMedia::of(agent.calls().first()?, &self.media))
    }

    /// Sends the packet with the number `count`: a queued DTMF packet, queued audio, or `tone`.
    fn send_packet(&self, count: u32, ssrc: u32, tone: &[i16]) {
        // Queued audio also advances on hold and during a digit, so that it ends on time.
        let samples: Vec<i16> = {
            let mut queue = locked(&self.audio_queue);
            tone.iter()
                .map(|sample| queue.pop_front().unwrap_or(*sample))
                .collect()
        };

        let Some(remote) = self.remote().filter(|remote| remote.accepts_audio) else {
            return;
        };
        let encode = if remote.codec.name == Codec::PCMA.name {
            g711::to_alaw
        } else {
            g711::to_ulaw
        };

        let dtmf = locked(&self.dtmf_queue).pop_front();
        // `timestamp_packet` is the number of the packet whose time is the RTP timestamp.
        let (marker_and_type, timestamp_packet, payload) = match dtmf.zip(remote.dtmf_payload_type)
        {
            // The first packet of an event has the marker bit, and all have its timestamp.
            Some((dtmf, payload_type)) => (
                payload_type | u8::from(dtmf.index == 0) << 7,
                count.wrapping_sub(dtmf.index.into()),
                dtmf.payload(),
            ),
            None => (
                remote.codec.payload,
                count,
                samples.into_iter().map(encode).collect(),
            ),
        };
        // The header (RFC 3550 5.1) continues with the sequence number, the timestamp and the SSRC.
        let packet: [&[u8]; 5] = [
            &[RTP_VERSION_2, marker_and_type],
            &(count as u16).to_be_bytes(),
            &timestamp_packet.wrapping_mul(PACKET_SAMPLES).to_be_bytes(),
            &ssrc.to_be_bytes(),
            &payload,
        ];

        // An error is ignored, because the media server may be dead.
        let _ = self.socket.send_to(&packet.concat(), remote.address);
    }

    /// Waits up to `timeout` for a packet, and records its audio. Returns `None` if there is none.
    fn receive_packet(&self, timeout: Duration) -> Option<()> {
        let mut packet = [0; 1_500];
        self.socket.set_read_timeout(Some(timeout)).ok()?;
        let (length, from) = self.socket.recv_from(&mut packet).ok()?;

        // Ignore audio from a new media server until the SDP names it, because it would not receive
        // our DTMF before that.
        self.remote()
            .filter(|remote| remote.address.ip() == from.ip())?;

        let at = self.phone.epoch().elapsed();
        let samples = decode_samples(packet.get(..length)?)?;
        let frame = AudioFrame {
            at,
            class: AudioClass::of(&samples),
            samples,
        };

        let mut received = locked(&self.received);
        if received.len() < PACKETS_MAX {
            received.push(frame);
        }
        Some(())
    }
}

/// Sends a packet at each interval and receives in between, until the [`Caller`] is dropped.
fn run(shared: &Weak<Shared>, hz: u32, ssrc: u32) {
    // Each tone has a whole number of periods per packet.
    let tone = tones::tone(hz, PACKET_SAMPLES);
    let mut due = Instant::now();
    let mut count = 0_u32;

    while let Some(shared) = shared.upgrade() {
        if let Some(timeout) = due.checked_duration_since(Instant::now()) {
            shared.receive_packet(timeout);
        } else {
            due += PACKET_INTERVAL;
            count = count.wrapping_add(1);
            shared.send_packet(count, ssrc, &tone);
        }
    }
}

/// Returns the local IP address from which packets to `node` are sent.
pub(super) fn host_towards(node: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(if node.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    })?;

    socket.connect(node)?;
    Ok(socket.local_addr()?.ip())
}

/// Binds an RTP socket. A peer may round an odd port down (RFC 3550 11).
fn bind_even_port(host: IpAddr) -> io::Result<UdpSocket> {
    // These stay open so that the system does not choose them again.
    let mut odd = Vec::new();
    loop {
        let socket = UdpSocket::bind((host, 0))?;
        if socket.local_addr()?.port().is_multiple_of(2) {
            return Ok(socket);
        }
        odd.push(socket);
    }
}

/// Decodes an RTP packet with PCMU or PCMA.
fn decode_samples(packet: &[u8]) -> Option<Vec<i16>> {
    let packet = RtpPacket::parse(packet)?;
    let decode = match packet.payload_type {
        0 => pcm::from_ulaw,
        8 => pcm::from_alaw,
        _ => return None,
    };
    Some(packet.payload.iter().copied().map(decode).collect())
}
