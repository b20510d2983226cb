//! Reads the G.711 packets of the pcap file that a media engine writes, which may still be growing
//! or be cut short.
//!
//! The file has every packet that the engine has received for a call, in any codec. A [`Selection`]
//! picks the streams of one recording by their addresses.

use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};

use callring_twiml::Track;

use super::pcm::{self, RATE};

const FILE_HEADER: usize = 24;
/// The offset of the link type in the file header.
const LINK_TYPE_AT: usize = 20;
/// The link type that an engine writes with `--recording-format=eth`. Otherwise records are raw IP.
const LINK_TYPE_ETHERNET: u32 = 1;
const ETHERNET_HEADER: usize = 14;

const RECORD_HEADER: usize = 16;
/// The offsets of the arrival time and of the packet's length in a record header.
const SECONDS_AT: usize = 0;
const MICROS_AT: usize = 4;
const LENGTH_AT: usize = 8;
const MICROS_PER_SAMPLE: u32 = 1_000_000 / RATE;

/// The packets that belong to a recording.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Selection {
    /// Packets from these addresses are included.
    pub sources: Vec<SocketAddr>,
    /// Packets to the inner end with this address are included. They carry what its UA receives.
    pub line: Option<SocketAddr>,
    /// Packets from these addresses are included. They carry copies of the prompts that were
    /// played.
    pub prompts: Vec<SocketAddr>,
    /// Packets to these addresses are excluded, even if another field selects them.
    pub ignored: Vec<SocketAddr>,
}

/// Why a packet belongs to a recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketKind {
    FromSource,
    ToLine,
    Prompt,
}

impl Selection {
    /// Selects the packets from these addresses.
    pub fn of_sources(sources: Vec<SocketAddr>) -> Self {
        Self {
            sources,
            ..Self::default()
        }
    }

    /// Selects the packets from and to the inner end with this address.
    pub fn of_line(inner: SocketAddr) -> Self {
        Self {
            line: Some(inner),
            ..Self::of_sources(vec![inner])
        }
    }

    /// Keeps only one direction, unless both are wanted.
    pub fn of_track(mut self, track: Track) -> Self {
        match track {
            Track::Both => {}
            Track::Inbound => {
                self.line = None;
                self.prompts = Vec::new();
            }
            Track::Outbound => self.sources.clear(),
        }
        self
    }

    fn kind(&self, source: SocketAddr, destination: SocketAddr) -> Option<PacketKind> {
        if self.ignored.contains(&destination) {
            None
        } else if self.sources.contains(&source) {
            Some(PacketKind::FromSource)
        } else if self.line == Some(destination) {
            Some(PacketKind::ToLine)
        } else {
            self.prompts.contains(&source).then_some(PacketKind::Prompt)
        }
    }
}

/// One RTP packet with G.711.
pub struct AudioPacket {
    pub source: SocketAddr,
    pub kind: PacketKind,
    /// When the engine received it, in samples since 1970.
    pub time: i64,
    pub timestamp: u32,
    pub samples: Vec<i16>,
}

pub struct PcapReader<R> {
    pub file: R,
    /// The length of the link layer's header.
    link_header: usize,
    /// The offset of the first record that has not been read completely.
    pub offset: u64,
    record: Vec<u8>,
}

impl<R: Read> PcapReader<R> {
    pub fn new(mut file: R) -> io::Result<Self> {
        let mut header = [0; FILE_HEADER];
        fill(&mut file, &mut header)?;
        let is_ethernet = u32_at(&header, LINK_TYPE_AT) == LINK_TYPE_ETHERNET;

        Ok(Self {
            file,
            link_header: if is_ethernet { ETHERNET_HEADER } else { 0 },
            offset: FILE_HEADER as u64,
            record: Vec::new(),
        })
    }

    /// Returns the next packet that is selected, or `None` at the end.
    pub fn next_from(&mut self, selection: &Selection) -> io::Result<Option<AudioPacket>> {
        let mut head = [0; RECORD_HEADER];
        while fill(&mut self.file, &mut head)? && u32_at(&head, LENGTH_AT) <= u16::MAX.into() {
            self.record.resize(u32_at(&head, LENGTH_AT) as usize, 0);
            if !fill(&mut self.file, &mut self.record)? {
                break;
            }
            self.offset += (RECORD_HEADER + self.record.len()) as u64;

            let packet = self.record.get(self.link_header..).and_then(decode_packet);
            if let Some(packet) = packet
                && let Some(kind) = selection.kind(packet.source, packet.destination)
            {
                let seconds = u32_at(&head, SECONDS_AT);
                let micros = u32_at(&head, MICROS_AT);
                return Ok(Some(AudioPacket {
                    source: packet.source,
                    kind,
                    time: i64::from(seconds) * i64::from(RATE)
                        + i64::from(micros / MICROS_PER_SAMPLE),
                    timestamp: packet.timestamp,
                    samples: packet.payload.iter().copied().map(packet.decode).collect(),
                }));
            }
        }
        Ok(None)
    }
}

/// Reads a little-endian field of a pcap header.
fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    array_at(bytes, offset).map_or(0, u32::from_le_bytes)
}

/// Fills `buffer`. Returns false at the end of the file, which can be anywhere if the engine was
/// killed.
fn fill(pcap: &mut impl Read, buffer: &mut [u8]) -> io::Result<bool> {
    match pcap.read_exact(buffer) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// An RTP packet with G.711 whose samples are not decoded yet.
struct RawPacket<'a> {
    source: SocketAddr,
    destination: SocketAddr,
    timestamp: u32,
    payload: &'a [u8],
    decode: fn(u8) -> i16,
}

/// Parses an IP packet. Returns `None` unless it has RTP with G.711.
fn decode_packet(ip: &[u8]) -> Option<RawPacket<'_>> {
    // The two addresses are at fixed offsets in an IPv4 or IPv6 header without options.
    let (source_ip, destination_ip, udp) = if ip.first()? >> 4 == 4 {
        let address = |offset| array_at::<4>(ip, offset).map(IpAddr::from);
        (address(12)?, address(16)?, ip.get(20..)?)
    } else {
        let address = |offset| array_at::<16>(ip, offset).map(IpAddr::from);
        (address(8)?, address(24)?, ip.get(40..)?)
    };

    let source = SocketAddr::new(source_ip, u16::from_be_bytes(array_at(udp, 0)?));
    let destination = SocketAddr::new(destination_ip, u16::from_be_bytes(array_at(udp, 2)?));
    let rtp = udp.get(8..)?;

    // The fixed RTP header (RFC 3550 5.1). Payload type 0 is PCMU, and 8 is PCMA.
    let [flags, kind] = array_at(rtp, 0)?;
    let decode = match kind & 0x7f {
        0 => pcm::from_ulaw,
        8 => pcm::from_alaw,
        _ => return None,
    };

    // The payload follows the CSRCs and the header extension (RFC 3550 5.1 and 5.3.1).
    let csrc_count = usize::from(flags & 0x0f);
    let has_extension = flags & 0x10 != 0;
    let has_padding = flags & 0x20 != 0;
    let mut start = 12 + 4 * csrc_count;
    if has_extension {
        start += 4 + 4 * usize::from(u16::from_be_bytes(array_at(rtp, start + 2)?));
    }
    let padding = if has_padding { *rtp.last()? } else { 0 };
    let payload = rtp.get(start..rtp.len().checked_sub(padding.into())?)?;

    Some(RawPacket {
        source,
        destination,
        timestamp: u32::from_be_bytes(array_at(rtp, 4)?),
        payload,
        decode,
    })
}

/// Returns a record with one sample, from this port of 0.0.0.0 to the next. It is for tests.
pub fn test_record(micros: u32, port: u8, timestamp: u32, kind: u8, sample: u8) -> Vec<u8> {
    let mut ip = [0; 41];
    ip[0] = 0x45;
    ip[21] = port;
    ip[29] = kind;
    ip[40] = sample;
    ip[23] = port + 1;
    ip[32..36].copy_from_slice(&timestamp.to_be_bytes());
    [&[7, micros, 41, 41].map(u32::to_le_bytes).concat(), &ip[..]].concat()
}
