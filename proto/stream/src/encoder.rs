//! Builds and numbers the messages of one connection to a bot.

use std::collections::{BTreeMap, VecDeque};

use data_encoding::BASE64;
use serde_json::json;

use crate::{FRAME_MS, Frame, TRACKS};

/// A track's timestamp jumps to the clock when it is this many ms behind.
const DRIFT_MAX: u64 = 100;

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
    pub(crate) messages: VecDeque<String>,
    started_at: u64,
    sequence: u64,
    /// The last chunk number and the next timestamp of each track.
    positions: [(u64, u64); 2],
}

impl Encoder {
    pub(crate) fn new(start: Start, tracks: [bool; 2], now: u64) -> Self {
        let names = TRACKS
            .into_iter()
            .zip(tracks)
            .filter_map(|(name, has)| has.then_some(name));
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
            started_at: now,
            sequence: 0,
            positions: Default::default(),
        };
        encoder.push("start", &body.to_string());
        encoder
    }

    fn push(&mut self, event: &str, body: &str) {
        self.sequence += 1;
        let (number, id) = (self.sequence, &self.start.stream_sid);
        self.messages.push_back(format!(
            r#"{{"event":"{event}","sequenceNumber":"{number}","streamSid":"{id}","{event}":{body}}}"#
        ));
    }

    pub(crate) fn media(&mut self, track: usize, frame: &Frame, now: u64) {
        let ((last, next), elapsed) = (self.positions[track], now - self.started_at);
        let (chunk, time) = (
            last + 1,
            if elapsed > next + DRIFT_MAX {
                elapsed
            } else {
                next
            },
        );
        self.positions[track] = (chunk, time + FRAME_MS);
        let (name, audio) = (TRACKS[track], BASE64.encode(frame));
        let body = format!(
            r#"{{"track":"{name}","chunk":"{chunk}","timestamp":"{time}","payload":"{audio}"}}"#
        );
        self.push("media", &body);
    }

    pub(crate) fn dtmf(&mut self, digit: char) {
        self.push(
            "dtmf",
            &json!({"track": "inbound_track", "digit": digit}).to_string(),
        );
    }

    pub(crate) fn mark(&mut self, name: &str) {
        self.push("mark", &json!({"name": name}).to_string());
    }

    pub(crate) fn stop(&mut self) {
        let body = json!({"accountSid": self.start.account_sid, "callSid": self.start.call_sid});
        self.push("stop", &body.to_string());
    }
}
