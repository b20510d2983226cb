//! Encodes and decodes frames. Decoding never panics, and checks every length against the available
//! bytes.
//!
//! A frame is a header and a postcard body. The numbers in the header are big-endian:
//!
//! ```text
//!   0       2         3      4            6          8             12
//!   | magic | version | kind | from shard | to shard | body length |
//! ```

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::frame::Frame;
use super::{EXTENSIONS, NAMES_FLOWS, VERSION, VERSION_MIN};
use callring_base::limits::FRAME_BYTES_MAX;

const MAGIC: u16 = 0xCA11;
/// The offset of the body length in the header.
const LENGTH_OFFSET: usize = 8;
/// The kind number of `Frame::Submit`.
const KIND_SUBMIT: u8 = 53;

/// The length of the fixed header in bytes.
pub const HEADER_BYTES: usize = 12;

/// The source and destination shard of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address {
    /// The sender's shard.
    pub from_shard: u16,
    /// The receiver's shard.
    pub to_shard: u16,
}

/// The frame header, which is all that the transport between nodes needs to carry a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Protocol version of the body.
    pub version: u8,
    /// Kind of body.
    pub kind: u8,
    /// Sender's and receiver's shard.
    pub address: Address,
    /// Bytes of body that follow the header.
    pub length: usize,
}

/// The reason why received bytes are not a frame that this build can read. The sender is at fault,
/// and no state has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// There are fewer bytes than the header, or its length field, requires.
    #[error("truncated frame: {have} of {need} bytes")]
    Short {
        /// The bytes available.
        have: usize,
        /// The bytes required.
        need: usize,
    },
    /// The first two bytes are not the magic number.
    #[error("not a callring frame")]
    Magic,
    /// The protocol version is not supported.
    #[error("frame of protocol version {0}, this build reads {VERSION_MIN} to {VERSION}")]
    Version(u8),
    /// The frame kind does not exist in this version.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// The body exceeds the size limit.
    #[error("frame of {0} bytes exceeds the limit of {FRAME_BYTES_MAX}")]
    Large(usize),
    /// Bytes follow the body or its last field.
    #[error("frame has {0} trailing bytes")]
    Trailing(usize),
    /// The body does not decode.
    #[error("frame kind {kind}: body does not decode: {source}")]
    Body {
        /// Kind of the frame.
        kind: u8,
        /// The underlying error.
        source: postcard::Error,
    },
}

/// Reads the header at the start of `bytes`.
///
/// # Errors
/// [`DecodeError`] if the header is truncated or has a bad magic number, version or length.
pub fn peek(bytes: &[u8]) -> Result<Header, DecodeError> {
    let Some(head) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Err(DecodeError::Short {
            have: bytes.len(),
            need: HEADER_BYTES,
        });
    };

    let [m0, m1, version, kind, f0, f1, t0, t1, l0, l1, l2, l3] = *head;
    if u16::from_be_bytes([m0, m1]) != MAGIC {
        return Err(DecodeError::Magic);
    }
    if !(VERSION_MIN..=VERSION).contains(&version) {
        return Err(DecodeError::Version(version));
    }
    let length = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(DecodeError::Large(length));
    }

    let address = Address {
        from_shard: u16::from_be_bytes([f0, f1]),
        to_shard: u16::from_be_bytes([t0, t1]),
    };
    Ok(Header {
        version,
        kind,
        address,
        length,
    })
}

/// Encodes the header and the body of a frame.
fn write<T: Serialize>(address: Address, version: u8, kind: u8, body: &T) -> Bytes {
    let mut out = Vec::with_capacity(512);
    out.extend_from_slice(&MAGIC.to_be_bytes());
    out.extend_from_slice(&[version, kind]);
    out.extend_from_slice(&address.from_shard.to_be_bytes());
    out.extend_from_slice(&address.to_shard.to_be_bytes());
    out.extend_from_slice(&[0; 4]);

    let mut out = postcard::to_extend(body, out).expect("writing to a Vec cannot fail");

    // The length is known only now.
    let length = u32::try_from(out.len().saturating_sub(HEADER_BYTES)).unwrap_or(u32::MAX);
    if let Some(field) = out.get_mut(LENGTH_OFFSET..HEADER_BYTES) {
        field.copy_from_slice(&length.to_be_bytes());
    }
    Bytes::from(out)
}

/// Decodes a body, which must have no trailing bytes.
fn read<T: DeserializeOwned>(kind: u8, body: &[u8]) -> Result<T, DecodeError> {
    let (value, rest) =
        postcard::take_from_bytes(body).map_err(|source| DecodeError::Body { kind, source })?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(DecodeError::Trailing(rest.len()))
    }
}

/// Assigns the number of each frame kind. `since` is the version that introduced it.
macro_rules! kinds {
    ($($number:literal => $kind:ident since $since:literal;)+) => {
        /// Encodes a frame in protocol `version`. Returns `None` if that version cannot express it.
        #[must_use]
        pub fn encode(address: Address, frame: &Frame, version: u8) -> Option<Bytes> {
            let version = version.clamp(VERSION_MIN, VERSION);
            if version < NAMES_FLOWS && frame.has_stream_flow() {
                return None;
            }
            let bare = (version < EXTENSIONS).then(|| frame.without_extensions()).flatten();
            match bare.as_ref().unwrap_or(frame) {
                $(Frame::$kind(body) => {
                    (version >= $since).then(|| write(address, version, $number, body))
                })+
            }
        }

        fn read_body(version: u8, kind: u8, body: &[u8]) -> Result<Frame, DecodeError> {
            match (version, kind) {
                $((version, $number) if version >= $since => read(kind, body).map(Frame::$kind),)+
                _ => Err(DecodeError::Kind(kind)),
            }
        }
    };
}

// Numbers are permanent. The number of a removed kind is never reused.
kinds! {
    1 => Batch since 1;
    2 => Ack since 1;
    3 => Ping since 1;
    4 => Pong since 1;
    5 => Release since 1;
    6 => AntiEntropySummary since 2;
    7 => Gaps since 2;
    8 => Isolated since 3;
    9 => Missed since 3;
    10 => Bans since 3;
    16 => Locate since 1;
    17 => Located since 1;
    18 => TakeOver since 1;
    19 => Claim since 1;
    20 => Promise since 1;
    21 => ClaimRejection since 1;
    22 => HandoverRequest since 2;
    23 => MergeRequest since 3;
    24 => MergeAck since 3;
    25 => FailureHint since 3;
    26 => LocateAll since 3;
    27 => Unknown since 3;
    32 => Relay since 1;
    33 => NotOwner since 1;
    34 => Egress since 1;
    35 => SignalAnswer since 1;
    48 => Reservations since 2;
    49 => Verdicts since 2;
    50 => Outcomes since 2;
    51 => TransactionQuery since 2;
    52 => TransactionReply since 2;
    53 => Submit since 2;
    54 => SilenceQuery since 2;
    55 => SilenceReply since 2;
    56 => Abstention since 3;
    64 => Logins since 4;
}

/// Decodes one whole frame of at most protocol version `version_max`.
///
/// # Errors
/// [`DecodeError`] unless the bytes are exactly one supported frame.
pub fn decode(bytes: &[u8], version_max: u8) -> Result<(Address, Frame), DecodeError> {
    let header = peek(bytes)?;
    if header.version > version_max {
        return Err(DecodeError::Version(header.version));
    }

    let body = bytes.get(HEADER_BYTES..).unwrap_or_default();
    let Some(body) = body.get(..header.length) else {
        return Err(DecodeError::Short {
            have: body.len(),
            need: header.length,
        });
    };

    let frame_length = HEADER_BYTES.saturating_add(header.length);
    if bytes.len() > frame_length {
        return Err(DecodeError::Trailing(
            bytes.len().saturating_sub(frame_length),
        ));
    }

    let frame = read_body(header.version, header.kind, body)?;
    Ok((header.address, frame))
}

impl Header {
    /// Returns whether this is a `Submit` frame, which may start a call.
    #[must_use]
    pub fn is_submit(&self) -> bool {
        self.kind == KIND_SUBMIT
    }

    /// Returns whether the frame travels on the ordered replication stream. Others use short
    /// streams.
    #[must_use]
    pub fn is_replication(&self) -> bool {
        // Kinds up to 15 belong to replication and liveness. Kinds 48 to 50 decide and report which
        // member answers an INVITE, and share packets with the records of their calls.
        matches!(self.kind, 0..=15 | 48..=50)
    }
}

/// Splits the next frame off the front of `buffer`, or returns `None` if it is incomplete.
///
/// # Errors
/// [`DecodeError`] if the buffer does not start with a valid header.
pub fn split(buffer: &mut BytesMut) -> Result<Option<(Header, Bytes)>, DecodeError> {
    if buffer.len() < HEADER_BYTES {
        return Ok(None);
    }

    let header = peek(buffer)?;
    let frame_length = HEADER_BYTES.saturating_add(header.length);
    if buffer.len() < frame_length {
        buffer.reserve(frame_length.saturating_sub(buffer.len()));
        return Ok(None);
    }

    Ok(Some((header, buffer.split_to(frame_length).freeze())))
}
