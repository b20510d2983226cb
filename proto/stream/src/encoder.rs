//! Builds and numbers the messages of one WebSocket connection to a bot in Twilio's Media Streams
//! format.
//!
//! A `media` message is sent for every frame, so messages are written directly into a string.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;

use data_encoding::BASE64;
use serde_json::json;

use crate::timeline::is_quiet;
use crate::{FRAME_MS, Frame, TRACKS};

/// Enough for a `media` message, which then needs a single allocation.
const MEDIA_MESSAGE_BYTES: usize = 448;

/// The contents of the `start` message.
#[derive(Clone, Debug, Default)]
pub struct Start {
    /// Identifies the connection. It consists of letters and digits.
    pub stream_sid: String,
    /// Identifies the call.
    pub call_sid: String,
    /// Identifies the application.
    pub account_sid: String,
    /// The custom parameters.
    pub parameters: BTreeMap<String, String>,
}

pub(crate) struct Encoder {
    pub(crate) start: Start,
    /// The messages that are ready to be sent.
    pub(crate) messages: VecDeque<String>,
    /// The time in ms at which the connection's audio begins. Timestamps count from it.
    started_at: u64,
    /// The last `sequenceNumber`, which all kinds of message share.
    sequence: u64,
    /// The last chunk number of each track.
    chunks: [u64; 2],
}

fn push_number(message: &mut String, number: u64) {
    let _ = write!(message, "{number}"); // Writing to a string cannot fail.
}

impl Encoder {
    pub(crate) fn new(start: Start, tracks: [bool; 2], started_at: u64) -> Self {
        let names = TRACKS
            .into_iter()
            .zip(tracks)
            .filter_map(|(name, is_sent)| is_sent.then_some(name));
        let body = json!({
            "streamSid": start.stream_sid, "callSid": start.call_sid,
            "accountSid": start.account_sid, "customParameters": start.parameters,
            "tracks": Vec::from_iter(names),
            "mediaFormat": {"encoding": "audio/x-mulaw", "sampleRate": 8000, "channels": 1},
        });

        let connected = r#"{"event":"connected","protocol":"Call","version":"1.0.0"}"#;
        let mut encoder = Self {
            start,
            messages: [connected.to_owned()].into(),
            started_at,
            sequence: 0,
            chunks: [0; 2],
        };
        encoder.push("start", &body.to_string());
        encoder
    }

    /// Returns the start of the next message, up to the key of its last field, which equals
    /// `event`. The caller appends that field's value and the closing brace.
    fn begin(&mut self, event: &str) -> String {
        self.sequence += 1;

        let mut message = String::with_capacity(MEDIA_MESSAGE_BYTES);
        message.extend([r#"{"event":""#, event, r#"","sequenceNumber":""#]);
        push_number(&mut message, self.sequence);
        let stream_sid = self.start.stream_sid.as_str();
        message.extend([r#"","streamSid":""#, stream_sid, r#"",""#, event, r#"":"#]);
        message
    }

    fn push(&mut self, event: &str, body: &str) {
        let mut message = self.begin(event);
        message.extend([body, "}"]);
        self.messages.push_back(message);
    }

    /// Queues a frame that begins at `time`, unless it is silence from before the connection.
    pub(crate) fn media(&mut self, track: usize, frame: &Frame, time: u64) {
        if time + FRAME_MS < self.started_at && self.chunks[track] == 0 && is_quiet(frame) {
            return;
        }
        self.chunks[track] += 1;

        let mut message = self.begin("media");
        message.extend([r#"{"track":""#, TRACKS[track], r#"","chunk":""#]);
        push_number(&mut message, self.chunks[track]);
        message.push_str(r#"","timestamp":""#);
        push_number(&mut message, time.saturating_sub(self.started_at));
        message.push_str(r#"","payload":""#);
        BASE64.encode_append(frame, &mut message);
        message.push_str(r#""}}"#);
        self.messages.push_back(message);
    }

    pub(crate) fn dtmf(&mut self, digit: char) {
        let body = json!({"track": "inbound_track", "digit": digit});
        self.push("dtmf", &body.to_string());
    }

    pub(crate) fn mark(&mut self, name: &str) {
        self.push("mark", &json!({"name": name}).to_string());
    }

    pub(crate) fn stop(&mut self) {
        let body = json!({"accountSid": self.start.account_sid, "callSid": self.start.call_sid});
        self.push("stop", &body.to_string());
    }
}
