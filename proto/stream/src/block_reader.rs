//! Turns the RTP that an endpoint sends into blocks of audio that a [`VoiceDetector`] has analysed.

use crate::g711::from_ulaw;
use crate::receiver::Receiver;
use crate::voice_detector::{BLOCK, Block, VoiceDetector};

/// An endpoint that has sent no packet within this many ms is assumed to suppress silence.
const FIRST_PACKET_MAX_MS: u64 = 400;

pub(crate) struct BlockReader {
    pub(crate) receiver: Receiver,
    /// It has analysed the blocks that [`Self::next_block`] has returned.
    pub(crate) detector: VoiceDetector,
    /// The time from which audio goes to the voice detector: the arrival of the first packet, or
    /// [`FIRST_PACKET_MAX_MS`] if that is earlier.
    detect_from: u64,
    /// The samples that have not been returned yet.
    samples: Vec<i16>,
    /// The time of the latest frame among them.
    frame_time: u64,
}

impl BlockReader {
    pub(crate) fn new() -> Self {
        Self {
            receiver: Receiver::default(),
            detector: VoiceDetector::new(),
            detect_from: FIRST_PACKET_MAX_MS,
            samples: Vec::new(),
            frame_time: 0,
        }
    }

    /// Handles an RTP packet, and returns the digit that it ends, if any. `events` is the payload
    /// type of telephone-event.
    pub(crate) fn on_packet(&mut self, bytes: &[u8], events: u8, now: u64) -> Option<char> {
        self.detect_from = self.detect_from.min(now);
        self.receiver.on_packet(bytes, events, now)
    }

    /// Analyses and returns the next block. Time without packets counts as silence.
    pub(crate) fn next_block(&mut self) -> Option<Block> {
        if self.samples.len() < BLOCK {
            let (time, frame) = self.receiver.timeline.pop_frame()?;
            self.samples.extend(frame.map(from_ulaw));
            self.frame_time = time;
        }

        let block = *self.samples.first_chunk()?;
        self.samples.drain(..BLOCK);
        // The silence before the first packet is not the line's noise floor.
        if self.frame_time >= self.detect_from {
            self.detector.push(&block);
        }
        Some(block)
    }
}
