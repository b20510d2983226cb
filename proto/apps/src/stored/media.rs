//! The encoding of the payloads and results of media tasks.
//!
//! Steps, their results and uploads are a positional layout, followed by tagged fields. A tag is
//! permanent, and must be the same in `encode` and `decode`.

use std::borrow::Cow;

use callring_base::extension::{ExtensionError, Extensions, Suffix, Tag};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use super::{encode, get, set};
use crate::media::commands::{
    MediaRequest, MediaResponse, RecordingDelivery, RecordingSource, StepOptions, StreamReport,
};
use crate::media::conference::{Exit, RoomState};

/// A value that is encoded as JSON text, so that it can gain fields.
#[derive(PartialEq)]
struct Json<T>(T);

impl<T: Serialize> Serialize for Json<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&serde_json::to_string(&self.0).map_err(ser::Error::custom)?)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        serde_json::from_str(&String::deserialize(from)?)
            .map(Self)
            .map_err(de::Error::custom)
    }
}

fn get_json<T: DeserializeOwned>(
    fields: &Extensions,
    tag: Tag,
) -> Result<Option<T>, ExtensionError> {
    Ok(get::<Option<Json<T>>>(fields, tag)?.map(|Json(value)| value))
}

impl MediaRequest {
    pub(crate) fn encode(&self, options: &StepOptions) -> Vec<u8> {
        let mut fields = Extensions::default();
        set(&mut fields, 1, &options.to_ipv6);
        set(&mut fields, 2, &options.upcoming);
        set(&mut fields, 3, &options.offset_ms);
        set(&mut fields, 4, &options.line);
        set(&mut fields, 5, &options.has_ended);
        set(&mut fields, 6, &options.participant.clone().map(Json));
        set(&mut fields, 7, &options.playing);
        set(&mut fields, 8, &options.attachment);
        set(&mut fields, 9, &options.is_recorded);
        set(&mut fields, 10, &options.speech.clone().map(Json));
        set(&mut fields, 11, &options.recordings);
        set(&mut fields, 12, &options.stays_audible);
        set(&mut fields, 13, &options.conversation.clone().map(Json));
        set(&mut fields, 14, &options.detection.map(Json));
        encode(self, &fields)
    }

    /// Decodes a task's payload.
    #[doc(hidden)]
    pub fn decode(payload: &[u8]) -> Result<(Self, StepOptions), ExtensionError> {
        let (request, suffix) = Suffix::split(payload)?;
        let fields = suffix.finish()?;

        let options = StepOptions {
            to_ipv6: get(&fields, 1)?,
            upcoming: get(&fields, 2)?,
            offset_ms: get(&fields, 3)?,
            line: get(&fields, 4)?,
            has_ended: get(&fields, 5)?,
            participant: get_json(&fields, 6)?,
            playing: get(&fields, 7)?,
            attachment: get(&fields, 8)?,
            is_recorded: get(&fields, 9)?,
            speech: get_json(&fields, 10)?,
            recordings: get(&fields, 11)?,
            stays_audible: get(&fields, 12)?,
            conversation: get_json(&fields, 13)?,
            detection: get_json(&fields, 14)?,
        };
        Ok((request, options))
    }
}

impl MediaResponse {
    /// Encodes a task's result.
    #[doc(hidden)]
    #[must_use]
    pub fn encode(&self, report: StreamReport) -> Vec<u8> {
        let mut fields = Extensions::default();
        set(&mut fields, 1, &report.has_ended);
        set(&mut fields, 2, &report.rtp_timeouts);
        set(&mut fields, 3, &report.room.map(Json));
        set(&mut fields, 4, &report.speech.map(Json));
        set(&mut fields, 5, &report.spool_place);
        set(&mut fields, 6, &report.conversation.map(Json));
        set(&mut fields, 7, &report.detection.map(Json));
        encode(self, &fields)
    }

    /// Decodes a task's result.
    #[doc(hidden)]
    pub fn decode(result: &[u8]) -> Result<(Self, StreamReport), ExtensionError> {
        let (response, suffix) = Suffix::split(result)?;
        let fields = suffix.finish()?;

        let report = StreamReport {
            has_ended: get(&fields, 1)?,
            rtp_timeouts: get(&fields, 2)?,
            room: get_json(&fields, 3)?,
            speech: get_json(&fields, 4)?,
            spool_place: get(&fields, 5)?,
            conversation: get_json(&fields, 6)?,
            detection: get_json(&fields, 7)?,
        };
        Ok((response, report))
    }
}

impl RecordingDelivery {
    pub(crate) fn encode(&self, source: &RecordingSource) -> Vec<u8> {
        let mut fields = Extensions::default();
        set(&mut fields, 1, &source.earlier);
        set(&mut fields, 2, &source.kept);
        set(&mut fields, 3, &source.leg);
        set(&mut fields, 4, &source.paused_files);
        set(&mut fields, 5, &source.has_prompts);
        set(&mut fields, 6, &source.finished);
        set(&mut fields, 7, &source.leading_pause_ms);
        set(&mut fields, 8, &source.trailing_pause_ms);
        set(&mut fields, 9, &source.is_transcribed);
        set(&mut fields, 10, &source.length_ms);
        set(&mut fields, 11, &source.is_abandoned);
        encode(self, &fields)
    }

    /// Decodes a task's payload without its source.
    ///
    /// # Errors
    /// If the payload is damaged.
    pub fn decode(payload: &[u8]) -> Result<Self, ExtensionError> {
        let (delivery, _) = Self::decode_with_source(payload)?;
        Ok(delivery)
    }

    /// Decodes a task's payload. One that ends before `is_last` counts as a last part.
    #[doc(hidden)]
    pub fn decode_with_source(payload: &[u8]) -> Result<(Self, RecordingSource), ExtensionError> {
        let ((app, name, number, place), mut suffix) = Suffix::split(payload)?;
        let delivery = Self {
            app,
            name,
            number,
            place,
            is_last: suffix.section()?.unwrap_or(true),
        };

        let fields = suffix.finish()?;
        let source = RecordingSource {
            earlier: get(&fields, 1)?,
            kept: get(&fields, 2)?,
            leg: get(&fields, 3)?,
            paused_files: get(&fields, 4)?,
            has_prompts: get(&fields, 5)?,
            finished: get(&fields, 6)?,
            leading_pause_ms: get(&fields, 7)?,
            trailing_pause_ms: get(&fields, 8)?,
            is_transcribed: get(&fields, 9)?,
            length_ms: get(&fields, 10)?,
            is_abandoned: get(&fields, 11)?,
        };
        Ok((delivery, source))
    }
}

/// The layout of an [`Exit`]. Members also exchange it as JSON, with these field names.
#[derive(Serialize, Deserialize)]
struct StoredExit<'a> {
    app: Cow<'a, str>,
    room: Cow<'a, str>,
    number: u32,
    state: StoredRoomState,
    ends: bool,
}

/// The fields of a [`RoomState`] that an exit carries.
#[derive(Serialize, Deserialize)]
struct StoredRoomState {
    id: u64,
    has_started: bool,
    is_recorded: bool,
}

impl Serialize for Exit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let stored = StoredExit {
            app: Cow::Borrowed(&self.app),
            room: Cow::Borrowed(&self.room),
            number: self.number,
            state: StoredRoomState {
                id: self.state.id,
                has_started: self.state.has_started,
                is_recorded: self.state.is_recorded,
            },
            ends: self.ends,
        };
        stored.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Exit {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = StoredExit::deserialize(deserializer)?;
        Ok(Self {
            app: stored.app.into_owned(),
            room: stored.room.into_owned(),
            number: stored.number,
            state: RoomState {
                id: stored.state.id,
                has_started: stored.state.has_started,
                is_recorded: stored.state.is_recorded,
                ..RoomState::default()
            },
            ends: stored.ends,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_delivery_is_read_unless_it_is_damaged() {
        let golden = include_bytes!("../../../tests/golden/46a28dd8/recording-delivery.bin");
        let delivery = RecordingDelivery {
            app: "app".into(),
            name: "message".into(),
            number: 3,
            place: "there".into(),
            is_last: false,
        };
        assert_eq!(delivery.encode(&RecordingSource::default()), golden);
        assert_eq!(RecordingDelivery::decode(golden), Ok(delivery.clone()));

        let original = &golden[..golden.len() - 1];
        let last_part = RecordingDelivery {
            is_last: true,
            ..delivery
        };
        assert_eq!(RecordingDelivery::decode(original), Ok(last_part));
        for damaged in [&[2][..], &[0, 1]] {
            assert!(RecordingDelivery::decode(&[original, damaged].concat()).is_err());
        }
    }
}
