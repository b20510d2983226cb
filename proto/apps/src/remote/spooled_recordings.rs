//! Keeps the members that record a call informed of its recordings, and queues one upload for each
//! recording that has ended (SIP.md S12.2).
//!
//! A `Record` step carries the list of all recordings. It is sent when that list changes, and when
//! a member that records may have been lost. A recording keeps its number from its start to its
//! end, whatever happens to the call's owner or engine.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::legs::Legs;
use super::outbox::Outbox;
use crate::common::{Ms, is_default};
use crate::media::commands::{
    LegAudio, RecordingActivity, RecordingDelivery, RecordingSource, SpooledRecording, StepResult,
};
use crate::media::ivr::{Recording, TranscriptionOptions};
use crate::media::speech::TranscriptionJob;

/// For how long a transcription waits for the upload. An application then normally has the file
/// before the text, and a slow upload delays neither the text nor the CDR further.
const UPLOAD_WAIT: Ms = 5_000;

/// A recording whose upload is not queued yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    number: u32,
    name: String,
    #[serde(skip_serializing_if = "is_default")]
    leg: Option<LegAudio>,
    #[serde(skip_serializing_if = "is_default")]
    has_prompts: bool,
    #[serde(skip_serializing_if = "is_default")]
    transcription: Option<TranscriptionOptions>,
    #[serde(skip_serializing_if = "is_default")]
    activity: RecordingActivity,
    /// When it would have begun if no pause had been left out.
    origin: Ms,
    /// Since when its file has stopped growing, because it has ended or a pause is left out.
    #[serde(skip_serializing_if = "is_default")]
    stopped_at: Option<Ms>,
    #[serde(skip_serializing_if = "is_default")]
    has_ended: bool,
    /// Whether a member has accepted it. Otherwise there is nothing to upload.
    is_accepted: bool,
}

impl Entry {
    fn belongs_to(&self, recording: &Recording) -> bool {
        !self.has_ended && recording.is_started && recording.name == self.name
    }

    /// Takes over each change of its recording except a resumption. `None` means that it has ended.
    fn follow(&mut self, recording: Option<&Recording>, now: Ms) {
        let Some(recording) = recording else {
            self.has_ended = true;
            self.stopped_at.get_or_insert(now);
            return;
        };

        self.leg = recording.leg;
        match (recording.is_paused, recording.skips_pause) {
            (false, _) => {}
            (true, false) => self.set_activity(RecordingActivity::Paused, now),
            (true, true) => self.set_activity(RecordingActivity::Skipping, now),
        }
    }

    fn set_activity(&mut self, activity: RecordingActivity, now: Ms) {
        self.activity = activity;
        if activity == RecordingActivity::Skipping {
            self.stopped_at.get_or_insert(now);
        } else if let Some(stopped_at) = self.stopped_at.take() {
            self.origin += now.saturating_sub(stopped_at);
        }
    }

    fn length(&self, now: Ms) -> Ms {
        self.stopped_at.unwrap_or(now).saturating_sub(self.origin)
    }
}

/// The recordings of a call that members write to their spools.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SpooledRecordings {
    entries: Vec<Entry>,
    /// Which members have their audio, as the latest step has reported.
    place: String,
    /// Whether a step is due although the recordings have not changed.
    #[serde(skip_serializing_if = "is_default")]
    is_stale: bool,
}

impl SpooledRecordings {
    /// Returns whether members are recording the call, or have yet to be stopped.
    pub(super) const fn is_active(&self) -> bool {
        !self.entries.is_empty() || self.is_stale
    }

    /// Returns whether a step has reported that members record the call, and not its engine.
    pub(super) const fn has_place(&self) -> bool {
        !self.place.is_empty()
    }

    /// Returns whether a recording has ended, and its upload is not queued yet.
    pub(super) fn is_finishing(&self, running: &[Recording]) -> bool {
        let is_running = |entry: &Entry| running.iter().any(|other| entry.belongs_to(other));
        !self.entries.iter().all(is_running)
    }

    /// Schedules a step that repairs the recordings. Returns false if there are none.
    pub(super) const fn invalidate(&mut self) -> bool {
        self.is_stale = self.is_active();
        self.is_stale
    }

    pub(super) fn number_of(&self, recording: &Recording) -> Option<u32> {
        let mut entries = self.entries.iter();
        Some(entries.find(|entry| entry.belongs_to(recording))?.number)
    }

    /// Takes over the changes of the call's recordings that [`Self::start`] does not, such as
    /// pauses and ends. Returns whether a step must be sent.
    pub(super) fn follow(&mut self, recordings: &[Recording], now: Ms) -> bool {
        let before = self.entries.clone();
        for entry in &mut self.entries {
            let recording = recordings.iter().find(|other| entry.belongs_to(other));
            entry.follow(recording, now);
        }
        std::mem::take(&mut self.is_stale) || self.entries != before
    }

    /// Starts and resumes the recordings that are due. Returns whether a step must be sent.
    pub(super) fn start(&mut self, recordings: &mut [Recording], now: Ms) -> bool {
        let before = self.entries.clone();
        for recording in recordings.iter_mut().filter(|other| !other.is_paused) {
            let mut entries = self.entries.iter_mut();
            if let Some(entry) = entries.find(|entry| entry.belongs_to(recording)) {
                entry.set_activity(RecordingActivity::Running, now);
            } else if let Some(number) = recording.running_part() {
                recording.is_started = true;
                self.entries.push(Entry {
                    number,
                    name: recording.name.clone(),
                    leg: recording.leg,
                    has_prompts: recording.has_prompts,
                    transcription: recording.transcription.clone(),
                    origin: now.saturating_sub(recording.first_pause(now)),
                    ..Entry::default()
                });
            }
        }
        self.entries != before
    }

    /// Returns the list that a `Record` step carries.
    pub(super) fn wanted(&self, now: Ms) -> Vec<SpooledRecording> {
        let running = self.entries.iter().filter(|entry| !entry.has_ended);
        let describe = |entry: &Entry| SpooledRecording {
            number: entry.number,
            line: entry.leg.map(|leg| leg.line),
            has_prompts: entry.has_prompts,
            activity: entry.activity,
            length_ms: entry.length(now),
        };
        running.map(describe).collect()
    }

    /// Handles the end of a `Record` step, which has reported `place` unless it could not run.
    pub(super) fn on_step_ended(&mut self, result: &StepResult, place: Option<String>) {
        if let Some(place) = place {
            self.place = place;
            for entry in &mut self.entries {
                entry.is_accepted |= !matches!(result, StepResult::Refused(_));
            }
        }
    }

    /// Queues the upload and the transcription of each recording that a step has closed.
    pub(super) fn queue_ended(
        &mut self,
        legs: &mut Legs<'_>,
        uploads: &mut Outbox,
        transcriptions: &mut Outbox<String>,
    ) {
        let ended = self.entries.extract_if(.., |entry| entry.has_ended);
        for entry in ended.filter(|entry| entry.is_accepted) {
            legs.cdr.add_recording(&entry.name);
            let source = RecordingSource {
                leg: entry.leg,
                is_transcribed: entry.transcription.is_some(),
                length_ms: entry.length(legs.now),
                ..RecordingSource::default()
            };
            let delivery = RecordingDelivery {
                app: legs.settings.name.to_owned(),
                name: entry.name,
                number: entry.number,
                place: self.place.clone(),
                is_last: true,
            };
            uploads.push_encoded(delivery.encode(&source));

            if let Some(options) = entry.transcription {
                let mut job = TranscriptionJob::of_delivery(delivery, options.language);
                job.waits_until_ms = Some(legs.now + UPLOAD_WAIT);
                transcriptions.push_encoded(json!(job).to_string());
            }
        }

        if !self.is_active() {
            self.place.clear();
        }
    }
}
