//! A phone with one call, a mouth and an ear: it sends a note or silence, presses keys (RFC 4733),
//! and keeps all that it hears. PCMU over plain RTP.
//!
//! Must not know: nodes, engines, what it ought to hear.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use super::phone::{Call, Phone};
use super::sound::{self, Heard, Piece};
use crate::locked::locked;
use crate::media::pcm;

const PACKET: Duration = Duration::from_millis(20);
const SAMPLES: u32 = 160;
/// Half an hour.
const PIECES_MAX: usize = 90_000;
/// In the order of their numbers.
pub(super) const KEYS: &str = "0123456789*#";

/// Such a phone. Dropping it ends its threads.
#[derive(Debug)]
pub struct Caller(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    phone: Phone,
    socket: UdpSocket,
    heard: Mutex<Vec<Piece>>,
    /// The packets of keys that are still to be sent: which key, and which of its packets.
    keys: Mutex<VecDeque<(u8, u16)>>,
}

impl Caller {
    /// One at this host that says a note, or with 0 Hz nothing, in its first call.
    ///
    /// # Errors
    /// If there are no ports.
    pub fn new(host: IpAddr, hz: u32) -> io::Result<Self> {
        let (phone, socket) = (Phone::bind((host, 0).into())?, UdpSocket::bind((host, 0))?);
        phone.hear_at(socket.local_addr()?.port());
        let shared = Arc::new(Shared {
            phone,
            socket,
            heard: Mutex::default(),
            keys: Mutex::default(),
        });
        let weak = Arc::downgrade(&shared);
        let source = getrandom::u32().map_err(io::Error::other)?;
        std::thread::Builder::new()
            .name("sound".into())
            .spawn(move || run(&weak, hz, source))?;
        Ok(Self(shared))
    }

    /// Its SIP side.
    #[must_use]
    pub fn phone(&self) -> &Phone {
        &self.0.phone
    }

    /// Where it was told to send sound.
    #[must_use]
    pub fn engine(&self) -> Option<SocketAddr> {
        Some(self.0.far()?.address)
    }

    /// Presses a key for 100 ms.
    pub fn press(&self, key: char) {
        if let Some(number) = KEYS.find(key) {
            locked(&self.0.keys).extend((0..7).map(|at| (number as u8, at)));
        }
    }

    /// How many packets in a row, up to the newest, have come after `since` and are as `wanted`.
    pub fn hears(&self, since: Instant, wanted: impl Fn(Heard) -> bool) -> usize {
        let since = since.saturating_duration_since(self.0.phone.epoch());
        let heard = locked(&self.0.heard);
        heard
            .iter()
            .rev()
            .take_while(|one| one.at > since && wanted(one.heard))
            .count()
    }

    /// What it has heard since then, and for how long.
    #[must_use]
    pub fn heard(&self, since: Instant) -> Vec<(Heard, Duration)> {
        let epoch = self.0.phone.epoch();
        sound::spans(
            &locked(&self.0.heard),
            since.saturating_duration_since(epoch),
            epoch.elapsed(),
        )
    }

    /// All that it has heard, as a file.
    pub(super) fn wav(&self) -> Vec<u8> {
        pcm::wav(&sound::joined(&locked(&self.0.heard)))
    }
}

/// What the other side's description says.
struct Far {
    address: SocketAddr,
    /// The payload type of keys.
    keys: Option<u8>,
}

impl Far {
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
            keys,
        })
    }
}

impl Shared {
    fn far(&self) -> Option<Far> {
        self.phone.look(|agent| Far::of(agent.calls().first()?))
    }

    fn say(&self, count: u32, source: u32, voice: &[u8]) {
        let Some(far) = self.far() else { return };
        let (kind, began, payload) = match locked(&self.keys).pop_front().zip(far.keys) {
            // The last one goes three times.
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
        let _ = self.socket.send_to(&packet.concat(), far.address); // the engine may be dead
    }

    fn listen(&self, patience: Duration) -> Option<()> {
        let mut packet = [0; 1_500];
        self.socket.set_read_timeout(Some(patience)).ok()?;
        let (length, from) = self.socket.recv_from(&mut packet).ok()?;
        // A new engine may play before the phone is told of it, and would not hear its keys.
        self.far().filter(|far| far.address.ip() == from.ip())?;
        let at = self.phone.epoch().elapsed();
        let samples = samples(packet.get(..length)?)?;
        let piece = Piece {
            at,
            heard: Heard::of(&samples),
            samples,
        };
        let mut heard = locked(&self.heard);
        (heard.len() < PIECES_MAX).then(|| heard.push(piece))
    }
}

fn run(shared: &Weak<Shared>, hz: u32, source: u32) {
    // Each note has a whole number of waves in a packet.
    let voice: Vec<u8> = sound::note(hz, SAMPLES)
        .into_iter()
        .map(sound::to_ulaw)
        .collect();
    let (mut due, mut count) = (Instant::now(), 0_u32);
    while let Some(shared) = shared.upgrade() {
        if let Some(patience) = due.checked_duration_since(Instant::now()) {
            shared.listen(patience);
        } else {
            (due, count) = (due + PACKET, count.wrapping_add(1));
            shared.say(count, source, &voice);
        }
    }
}

/// What an RTP packet of PCMU says (RFC 3550 5.1). No extension was offered, so there is none.
fn samples(packet: &[u8]) -> Option<Vec<i16>> {
    let [first @ 0x80..=0x8f, 0 | 0x80, ..] = packet else {
        return None;
    };
    let payload = packet.get(12 + 4 * usize::from(first & 15)..)?;
    Some(payload.iter().copied().map(pcm::from_ulaw).collect())
}
