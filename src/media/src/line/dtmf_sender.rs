//! Sends one DTMF digit to the engine as RFC 4733 packets. The engine passes it on to the UA, as
//! events or as tones. The packets go to the inner end of the UA's line.
//!
//! rtpengine's `play DTMF` is not used. It needs audio from the other side, which an unbridged line
//! does not have, and it makes the engine transcode the whole call.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use callring_runtime::util::wall;
use callring_webhooks::audio::pcm::RATE;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until};

use crate::engine::ng;
use crate::engine::sdp::Law;

/// The digits in the order of their event codes (RFC 4733 3.2).
const DIGITS: &str = "0123456789*#ABCD";
const PACKET_MS: u16 = 20;
const PACKET_SAMPLES: u16 = PACKET_MS * (RATE / 1_000) as u16;
const TONE_MS_MAX: u16 = 2_000;
/// The end of an event is sent three times (RFC 4733 2.5.1.4).
const END_PACKETS: usize = 3;
/// The packets of silence after a digit. They push its end through the receiver's jitter buffer.
const PAUSE_PACKETS: u16 = 6;
/// The level in -dBm0.
const VOLUME: u8 = 10;
/// The marker bit in the second byte of an RTP header. It is set at the start of an event.
const MARKER_BIT: u8 = 0x80;
/// The bit in the second byte of an event that is set at its end.
const END_BIT: u8 = 0x80;

/// The RTP stream in which a line's digits are sent.
pub(crate) struct DigitStream<'a> {
    pub(crate) ssrc: u32,
    /// The number of the next packet. The engine would wait for a missing one.
    pub(crate) sequence: &'a mut u16,
    pub(crate) law: Law,
    pub(crate) event_payload_type: u8,
}

pub(crate) struct DtmfSender(UdpSocket);

impl DtmfSender {
    /// Returns a sender for this inner end, and the address from which it sends.
    pub(crate) async fn connect(inner: SocketAddr) -> io::Result<(Self, SocketAddr)> {
        let socket = ng::socket(inner).await?;
        socket.connect(inner).await?;
        let address = socket.local_addr()?;
        Ok((Self(socket), address))
    }

    /// Sends the digit in real time, with silence before and after it.
    pub(crate) async fn send(
        &self,
        mut stream: DigitStream<'_>,
        digit: char,
        duration_ms: u16,
    ) -> io::Result<()> {
        let code = DIGITS.find(digit).ok_or(io::ErrorKind::InvalidInput)? as u8;
        let count = duration_ms.min(TONE_MS_MAX).div_ceil(PACKET_MS);

        let start = Instant::now();
        let first_timestamp = (wall().as_millis() as u32).wrapping_mul(RATE / 1_000);
        let timestamp =
            |packets: u16| first_timestamp.wrapping_add(u32::from(packets * PACKET_SAMPLES));
        let due = |packets: u16| start + Duration::from_millis((packets * PACKET_MS).into());

        self.0.send(&stream.silence(first_timestamp)).await?;
        for packet in 1..=count {
            sleep_until(due(packet)).await;

            let is_last = packet == count;
            let marker = if packet == 1 { MARKER_BIT } else { 0 };
            let [high, low] = (packet * PACKET_SAMPLES).to_be_bytes();
            let end = if is_last { END_BIT } else { 0 };
            let event = [code, end | VOLUME, high, low];

            let copies = if is_last { END_PACKETS } else { 1 };
            for _ in 0..copies {
                // All packets of an event have the timestamp of its start.
                let kind = marker | stream.event_payload_type;
                self.0
                    .send(&stream.packet(kind, timestamp(1), &event))
                    .await?;
            }
        }

        for packet in count + 1..=count + PAUSE_PACKETS {
            sleep_until(due(packet)).await;
            self.0.send(&stream.silence(timestamp(packet))).await?;
        }

        // The engine must read the last packets before it stops accepting them.
        sleep_until(due(count + PAUSE_PACKETS + 1)).await;
        Ok(())
    }
}

impl DigitStream<'_> {
    /// Builds the next RTP packet. `kind` has the marker bit and the payload type.
    fn packet(&mut self, kind: u8, timestamp: u32, payload: &[u8]) -> Vec<u8> {
        let [high, low] = self.sequence.to_be_bytes();
        *self.sequence = self.sequence.wrapping_add(1);

        let header = [
            [0x80, kind, high, low],
            timestamp.to_be_bytes(),
            self.ssrc.to_be_bytes(),
        ];
        [header.as_flattened(), payload].concat()
    }

    fn silence(&mut self, timestamp: u32) -> Vec<u8> {
        let sample = match self.law {
            Law::Pcmu => 0xff,
            Law::Pcma => 0xd5,
        };
        self.packet(
            self.law as u8,
            timestamp,
            &[sample; PACKET_SAMPLES as usize],
        )
    }
}
