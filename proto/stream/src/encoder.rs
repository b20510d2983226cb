//! Builds and numbers the messages of one connection to a bot.

use std::collections::{BTreeMap, VecDeque};

use data_encoding::BASE64;
use serde_json::json;

use crate::timeline::is_quiet;
use crate::{FRAME_MS, Frame, TRACKS};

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
    /// The time at which its audio begins.
    started_at: u64,
    sequence: u64,
    /// The last chunk number of each track.
    chunks: [u64; 2],
}

impl Encoder {
    pub(crate) fn new(start: Start, tracks: [bool; 2], started_at: u64) -> Self {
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
            started_at,
            sequence: 0,
            chunks: [0; 2],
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

    /// Queues a frame that begins at `time`, unless it is silence from before the connection.
    pub(crate) fn media(&mut self, track: usize, frame: &Frame, time: u64) {
        if time + FRAME_MS < self.started_at && self.chunks[track] == 0 && is_quiet(frame) {
            return;
        }
        self.chunks[track] += 1;
        let (chunk, time) = (self.chunks[track], time.saturating_sub(self.started_at));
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
