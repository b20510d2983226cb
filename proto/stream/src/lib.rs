//! Converts between a call's RTP and the messages of Twilio's Media Streams protocol, which a bot
//! sends and receives over a WebSocket. It does no IO and has no clock: see [`Session`].
//! [`Mixer`] mixes the RTP of a conference room in the same way, [`RecordingBuffer`] that of a
//! recording. [`Endpointer`] finds the utterances of a caller, and [`MachineDetector`] a mailbox.
//!
//! The crate uses these terms:
//! - A *frame* is 20 ms of audio at 8 kHz.
//! - A *slot* is a 20 ms interval of the clock, in which one frame is sent. Slots are numbered.
//! - A *bot* is the WebSocket server at the other end of a stream.
//! - The *engine* is the media relay, which exchanges RTP with this crate on an endpoint's behalf.
//! - A *track* is one direction of an endpoint's audio.

mod audience;
mod block_reader;
mod catch_up;
mod channel;
mod concealer;
mod digit_queue;
mod echo_filter;
mod encoder;
mod endpointer;
pub mod g711;
mod jitter_buffer;
mod limiter;
mod machine_detector;
mod mixer;
mod noise_gate;
mod output;
mod parser;
mod pause_meter;
mod playout;
mod prompts;
mod receiver;
mod recording;
mod ringback;
mod rtp;
mod session;
mod speech_filter;
mod timeline;
mod tone_tracker;
mod upsampler;
mod voice_detector;

pub use audience::Audience;
pub use encoder::Start;
pub use endpointer::{Endpointer, PacketOutcome, Turn};
pub use machine_detector::{Finding, MachineDetector, Thresholds};
pub use mixer::Mixer;
pub use output::Output;
pub use recording::{Anchor, RecordingBuffer, SourceKind, StoredFrame};
pub use rtp::{Datagram, Packet as RtpPacket};
pub use session::{Route, Session};
pub use speech_filter::speech_only;
pub use upsampler::Upsampler;

/// The duration of one frame of audio, in ms.
pub const FRAME_MS: u64 = 20;
const SAMPLES_PER_MS: u64 = 8;
const FRAME_SAMPLES: usize = 160;
/// The size of one frame of G.711, which has one byte per sample.
const FRAME_BYTES: usize = FRAME_SAMPLES;
/// A silent sample in PCMU.
const SILENCE: u8 = 0xff;
/// The names of the tracks: the audio that an endpoint sends, and the audio that it receives.
const TRACKS: [&str; 2] = ["inbound", "outbound"];
/// The index of each track in [`TRACKS`], and in the other arrays with one entry per track.
const INBOUND: usize = 0;
const OUTBOUND: usize = 1;

/// One frame of G.711.
type Frame = [u8; FRAME_BYTES];
/// PCMU of any length. One frame needs no allocation.
type Audio = smallvec::SmallVec<u8, FRAME_BYTES>;
/// One frame of linear audio.
type Samples = [i16; FRAME_SAMPLES];
/// The sum of several frames, which may exceed the range of a sample.
type Sum = [i32; FRAME_SAMPLES];
