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
use callring_base::extension::{PostcardError, append};
use callring_base::limits::FRAME_BYTES_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::VERSION;
use super::frame::Frame;

const MAGIC: u16 = 0xCA11;
/// The lowest version that a header may have. Release 0.1.2 stamps 2 on frames for a member whose
/// link it has not recorded. Their bodies are the same as in [`VERSION`].
const HEADER_VERSION_MIN: u8 = 2;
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
    #[error("frame of protocol version {0}, this build reads {HEADER_VERSION_MIN} to {VERSION}")]
    Version(u8),
    /// The frame kind does not exist.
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
        source: PostcardError,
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
    if !(HEADER_VERSION_MIN..=VERSION).contains(&version) {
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
        kind,
        address,
        length,
    })
}

/// Encodes the header and the body of a frame.
fn write<T: Serialize>(address: Address, kind: u8, body: &T) -> Bytes {
    let mut out = Vec::with_capacity(512);
    out.extend_from_slice(&MAGIC.to_be_bytes());
    out.extend_from_slice(&[VERSION, kind]);
    out.extend_from_slice(&address.from_shard.to_be_bytes());
    out.extend_from_slice(&address.to_shard.to_be_bytes());
    out.extend_from_slice(&[0; 4]);

    append(body, &mut out);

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

/// Assigns the number of each frame kind.
macro_rules! kinds {
    ($($number:literal => $kind:ident;)+) => {
        /// Encodes a frame.
        #[must_use]
        pub fn encode(address: Address, frame: &Frame) -> Bytes {
            match frame {
                $(Frame::$kind(body) => write(address, $number, body),)+
            }
        }

        fn read_body(kind: u8, body: &[u8]) -> Result<Frame, DecodeError> {
            match kind {
                $($number => read(kind, body).map(Frame::$kind),)+
                _ => Err(DecodeError::Kind(kind)),
            }
        }
    };
}

// Numbers are permanent. The number of a removed kind is never reused.
kinds! {
    1 => Batch;
    2 => Ack;
    3 => Ping;
    4 => Pong;
    5 => Release;
    6 => AntiEntropySummary;
    7 => Gaps;
    8 => Isolated;
    9 => Missed;
    10 => Bans;
    16 => Locate;
    17 => Located;
    18 => TakeOver;
    19 => Claim;
    20 => Promise;
    21 => ClaimRejection;
    22 => HandoverRequest;
    23 => MergeRequest;
    24 => MergeAck;
    25 => FailureHint;
    26 => LocateAll;
    27 => Unknown;
    32 => Relay;
    33 => NotOwner;
    34 => Egress;
    35 => SignalAnswer;
    48 => Reservations;
    49 => Verdicts;
    50 => Outcomes;
    51 => TransactionQuery;
    52 => TransactionReply;
    53 => Submit;
    54 => SilenceQuery;
    55 => SilenceReply;
    56 => Abstention;
    64 => Logins;
    65 => PeerConnection;
    66 => Queues;
    67 => LateRelay;
}

/// Decodes one whole frame.
///
/// # Errors
/// [`DecodeError`] unless the bytes are exactly one supported frame.
pub fn decode(bytes: &[u8]) -> Result<(Address, Frame), DecodeError> {
    let header = peek(bytes)?;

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

    let frame = read_body(header.kind, body)?;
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
