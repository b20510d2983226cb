//! The layout of a [`Memo`]: [`StoredBase`], [`StoredSection`] and tagged extension fields.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_apps::media_commands::LineId;
use callring_proto::base::extension::{ExtensionError, Extensions, Suffix, Tag, to_vec};
use serde::{Deserialize, Serialize};

use crate::engine::EngineId;
use crate::engine_files::pcap::RecordingFile;
use crate::line::hop::Hops;
use crate::line::line_table::{LineState, LineTable, StreamEnd};
use crate::stream::recorder_steps::StoredRecorders;
use crate::stream::steps::StoredStreams;
use crate::task::memo::Memo;

/// The extension field with [`RecordingFile::lines`].
const RECORDED_LINES: Tag = 1;
/// The extension field with [`Memo::segmented_lines`].
const SEGMENTED_LINES: Tag = 2;
/// The extension field with [`LineTable::attachments`].
const ATTACHMENTS: Tag = 3;
/// The extension field with [`LineTable::prompt_copies`].
const PROMPT_COPIES: Tag = 4;
/// The extension field with [`RecordingFile::side_streams`].
const SIDE_STREAMS: Tag = 5;
/// The extension field with [`Memo::recorders`].
const RECORDERS: Tag = 6;
/// The extension field with [`LineTable::recorder_taps`].
const RECORDER_TAPS: Tag = 7;
/// The extension field with [`LineTable::audible_lines`].
const AUDIBLE_LINES: Tag = 8;

impl Memo {
    /// Decodes the memo of this or an earlier release. A call's first step has no bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, ExtensionError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }

        let (base, mut suffix) = Suffix::split::<StoredBase>(bytes)?;
        let section = suffix.section::<StoredSection>()?.unwrap_or_default();
        let fields = suffix.finish()?;

        let segmented_lines = fields.get(SEGMENTED_LINES)?.unwrap_or_default();
        let recorders: StoredRecorders = fields.get(RECORDERS)?.unwrap_or_default();
        let table = LineTable {
            lines: base.lines,
            is_alaw: base.is_alaw,
            uses_sha384: base.has_other_digest,
            hops: section.hops,
            streams: section.stream_ends,
            attachments: fields.get(ATTACHMENTS)?.unwrap_or_default(),
            prompt_copies: fields.get(PROMPT_COPIES)?.unwrap_or_default(),
            recorder_taps: fields.get(RECORDER_TAPS)?.unwrap_or_default(),
            audible_lines: fields.get(AUDIBLE_LINES)?.unwrap_or_default(),
            tap_plan: recorders.tap_plan(),
            is_recording: base.recording.is_some(),
            // These two fields are valid for only one step, and are not stored.
            digit_source: None,
            other_owner_destinations: BTreeMap::new(),
        };
        let recording = match base.recording {
            Some(stored) => Some(RecordingFile {
                engine: stored.engine,
                file: stored.file,
                sources: stored.sources,
                lines: fields.get(RECORDED_LINES)?.unwrap_or_default(),
                side_streams: fields.get(SIDE_STREAMS)?.unwrap_or_default(),
            }),
            None => None,
        };

        Ok(Self {
            engine: base.engine,
            table,
            recorders,
            recording,
            full_engines: section.full_engines,
            digit_sequences: section.digit_sequences,
            streams: section.streams,
            segmented_lines,
        })
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let fields = self.extension_fields();

        let base = StoredBase {
            engine: self.engine,
            lines: self.table.lines,
            is_alaw: self.table.is_alaw,
            has_other_digest: self.table.uses_sha384,
            recording: self.recording.map(|recording| StoredRecording {
                engine: recording.engine,
                file: recording.file,
                sources: recording.sources,
            }),
        };
        let section = StoredSection {
            hops: self.table.hops,
            full_engines: self.full_engines,
            digit_sequences: self.digit_sequences,
            streams: self.streams,
            stream_ends: self.table.streams,
        };

        [to_vec(&(base, section)), fields.encode()].concat()
    }

    /// Encodes the state that is in neither [`StoredBase`] nor [`StoredSection`].
    fn extension_fields(&self) -> Extensions {
        let mut fields = Extensions::default();
        if let Some(recording) = &self.recording {
            fields.set(RECORDED_LINES, &recording.lines);
            if !recording.side_streams.is_empty() {
                fields.set(SIDE_STREAMS, &recording.side_streams);
            }
        }

        if !self.table.attachments.is_empty() {
            fields.set(ATTACHMENTS, &self.table.attachments);
        }
        if !self.table.prompt_copies.is_empty() {
            fields.set(PROMPT_COPIES, &self.table.prompt_copies);
        }
        if !self.segmented_lines.is_empty() {
            fields.set(SEGMENTED_LINES, &self.segmented_lines);
        }
        if !self.recorders.is_empty() {
            fields.set(RECORDERS, &self.recorders);
        }
        if !self.table.recorder_taps.is_empty() {
            fields.set(RECORDER_TAPS, &self.table.recorder_taps);
        }
        if !self.table.audible_lines.is_empty() {
            fields.set(AUDIBLE_LINES, &self.table.audible_lines);
        }
        fields
    }
}

/// The first part of a stored memo, which every release reads and writes.
#[derive(Serialize, Deserialize)]
struct StoredBase {
    engine: Option<EngineId>,
    lines: BTreeMap<LineId, LineState>,
    is_alaw: bool,
    has_other_digest: bool,
    recording: Option<StoredRecording>,
}

/// The fields of a [`RecordingFile`] that are in the first part.
#[derive(Serialize, Deserialize)]
struct StoredRecording {
    engine: EngineId,
    file: String,
    sources: Vec<SocketAddr>,
}

/// The second part of a stored memo. Release 3bb3eee omits and ignores it.
#[derive(Default, Serialize, Deserialize)]
struct StoredSection {
    hops: Hops,
    full_engines: Vec<EngineId>,
    digit_sequences: BTreeMap<LineId, u16>,
    streams: StoredStreams,
    stream_ends: BTreeMap<LineId, StreamEnd>,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use callring_apps::media_commands::{Attachment, StreamRole, Tracks};
    use callring_proto::base::ids::NodeId;
    use callring_stream::Route;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;
    use crate::line::hop::{HopPlan, Tap};
    use crate::line::line_table::OpenFilters;
    use crate::line::prompt_copy::PromptCopy;

    /// Engine 7 with line 1 at 10.0.0.5:2000, and no recording, as release 3bb3eee encodes it.
    const RELEASED: &[u8] = &[
        1, 7, 1, 1, 0, 10, 0, 0, 5, 0xd0, 0x0f, 0, 0, 0, 0, 0, 1, 1, 1, 1, 0, 0, 0, 1, 0, 0, 0, 0,
        0,
    ];

    /// The bytes of [`full_memo`] as commit bbeb0113 encodes it.
    const FULL: &[u8] = &[
        1, 7, 1, 1, 0, 10, 0, 0, 5, 208, 15, 1, 98, 1, 97, 1, 1, 48, 1, 1, 1, 101, 1, 1, 0, 1, 1,
        1, 107, 1, 2, 1, 1, 0, 0, 1, 0, 1, 6, 1, 102, 1, 0, 10, 0, 0, 5, 222, 15, 1, 1, 101, 1, 1,
        104, 1, 2, 0, 10, 0, 0, 5, 214, 15, 0, 10, 0, 0, 5, 216, 15, 101, 96, 1, 1, 0, 10, 0, 0, 5,
        218, 15, 1, 0, 10, 0, 0, 5, 220, 15, 2, 8, 9, 1, 1, 172, 2, 1, 3, 4, 5, 1, 117, 0, 0, 0, 0,
        0, 0, 0, 1, 3, 0, 10, 0, 0, 5, 210, 15, 1, 2, 5, 1, 9, 1, 1, 0, 10, 0, 0, 5, 224, 15, 2, 2,
        1, 2, 3, 5, 1, 3, 1, 1, 0, 4, 10, 1, 1, 0, 10, 0, 0, 5, 212, 15, 1, 5, 17, 1, 1, 0, 10, 0,
        0, 5, 226, 15, 1, 0, 10, 0, 0, 5, 228, 15,
    ];

    #[test]
    fn extension_follows_the_memo_of_the_last_release() {
        let mut memo = Memo::decode(RELEASED).unwrap();
        let inner = Vec::from_iter(memo.table.audio_sources());
        assert_eq!(inner, [([10, 0, 0, 5], 2_000).into()]);
        assert_eq!(memo.table.hops.payload_type(1), 96);
        memo.table.hops.set_payload_type(1, 101);
        memo.full_engines.push(8);
        let bytes = memo.encode();
        assert!(bytes.starts_with(RELEASED));
        let golden = include_bytes!("../../../../../proto/tests/golden/46a28dd8/media-memo.bin");
        assert_eq!(bytes, golden);
        for cut in RELEASED.len() + 1..golden.len() {
            assert!(Memo::decode(&golden[..cut]).is_err(), "{cut} bytes");
        }
        let memo = Memo::decode(&bytes).unwrap();
        assert_eq!(memo.table.hops.payload_type(1), 101);
        assert_eq!(memo.full_engines, [8]);
    }

    fn from_json<T: DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    fn address(port: u16) -> SocketAddr {
        ([10, 0, 0, 5], port).into()
    }

    /// Returns a memo in which every stored field has a value.
    fn full_memo() -> Memo {
        let mut memo = Memo {
            engine: Some(7),
            full_engines: vec![8, 9],
            digit_sequences: BTreeMap::from([(1, 300)]),
            segmented_lines: BTreeSet::from([2]),
            ..Memo::default()
        };

        let line = LineState {
            inner: address(2_000),
            layout: from_json(json!({
                "before": "b", "after": "a", "mid": "0", "is_bundled": true, "events_as": "e",
            })),
            mode: from_json(json!({"sends": true, "listens": false, "has_events": true})),
            key: Some("k".into()),
            partner: Some(2),
            hides_digits: true,
            open_filters: OpenFilters {
                audio: true,
                digits: false,
                packets: false,
            },
        };
        let stream_end = StreamEnd {
            address: address(2_002),
            listen: Some(Tracks::Both),
        };
        let copy = PromptCopy {
            address: address(2_004),
            is_playing: true,
        };
        let plan = HopPlan {
            lines: [1, 2],
            targets: [address(2_006), address(2_008)],
            payload_types: [101, 96],
            taps: vec![Tap {
                sender: 1,
                target: address(2_010),
            }],
        };
        memo.table = LineTable {
            lines: BTreeMap::from([(1, line)]),
            is_alaw: true,
            uses_sha384: false,
            hops: from_json(json!({
                "payload_types": {"1": 101},
                "hops": [{"name": "h", "plan": plan, "addresses": [address(2_012)]}],
            })),
            streams: BTreeMap::from([(3, stream_end)]),
            attachments: BTreeMap::from([(3, Attachment::new(1, StreamRole::Listener))]),
            prompt_copies: BTreeMap::from([(1, copy)]),
            ..LineTable::default()
        };

        memo.recording = Some(RecordingFile {
            engine: 6,
            file: "f".into(),
            sources: vec![address(2_014)],
            lines: vec![(1, address(2_016))],
            side_streams: from_json(
                json!({"prompts": [[1, address(2_018)]], "bot_hops": [address(2_020)]}),
            ),
        });

        memo.streams = from_json(json!({
            "3": {"handle": {"host": NodeId(4), "token": 5}, "url": "u", "route": Route::default()},
        }));
        memo
    }

    #[test]
    fn full_memo_keeps_its_bytes() {
        assert_eq!(full_memo().encode(), FULL);
        assert_eq!(Memo::decode(FULL).unwrap().encode(), FULL);
    }
}
