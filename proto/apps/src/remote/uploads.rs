//! Turns the files that a media engine records into uploads to the application. An engine records
//! only while a member runs release 0.1. Otherwise `spooled_recordings` takes the place of this.
//!
//! Three units are involved:
//!
//! - A *recording* is what a `record` command requests. Several can run at once.
//! - A *file* is what the engine writes, one at a time for the whole call. It starts another
//!   whenever a recording begins, pauses, resumes or ends. Each recording therefore consists of
//!   whole files, which it may share with others, and skips those from while it was paused.
//! - A *part* is one upload: consecutive files of one recording on one engine. A recording starts
//!   another part after a move to another engine, for example, or after [`FILES_MAX`] files.
//!
//! Exactly one part of a recording is marked as the last. When a part is uploaded after an engine
//! failure, it is not yet known whether another will follow. If none does, an empty part marks the
//! end.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::legs::Legs;
use super::outbox::Outbox;
use super::spooled_recordings::SpooledRecordings;
use crate::common::{Ms, is_default};
use crate::media::commands::{LegAudio, RecordingDelivery, RecordingSource};
use crate::media::ivr::{Recording, TranscriptionOptions};
use crate::media::speech::TranscriptionJob;

/// The maximum number of files in one part. Their locations are in the call's record.
const FILES_MAX: usize = 8;

/// A recording that an engine was asked to start, and whose last part is not queued yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OpenRecording {
    name: String,
    /// Whether a part of it has been queued.
    has_parts: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) leg: Option<LegAudio>,
    /// The number of the part that is being recorded.
    #[serde(rename = "take", skip_serializing_if = "is_default")]
    pub(crate) part: Option<u32>,
    /// How many of the latest finished files belong to that part.
    #[serde(skip_serializing_if = "is_default")]
    files: usize,
    /// One bit for each of those files, the lowest for the oldest. A set bit marks a file that was
    /// written while this recording was paused.
    #[serde(skip_serializing_if = "is_default")]
    paused_files: u32,
    /// Whether it skips the file that the engine is writing.
    #[serde(skip_serializing_if = "is_default")]
    is_paused: bool,
    /// Since when the application has paused it, unless the engine has recorded it since.
    #[serde(skip_serializing_if = "is_default")]
    paused_at: Option<Ms>,
    /// The length of the pause with which the current part begins.
    #[serde(skip_serializing_if = "is_default")]
    leading_pause: Ms,
    #[serde(skip_serializing_if = "is_default")]
    has_prompts: bool,
    #[serde(skip_serializing_if = "is_default")]
    transcription: Option<TranscriptionOptions>,
}

impl OpenRecording {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }

    /// Returns whether `recording` is the one that this entry belongs to.
    fn belongs_to(&self, recording: &Recording) -> bool {
        let is_stereo = |leg: Option<LegAudio>| leg.map(|leg| leg.is_stereo);
        let is_same =
            recording.name == self.name && is_stereo(recording.leg) == is_stereo(self.leg);
        recording.is_started && is_same
    }

    /// Notes that the engine is asked to start a file for the part with this number.
    fn resume(&mut self, part: u32, now: Ms) {
        self.part = Some(part);
        self.is_paused = false;

        // The upload derives a pause between two files from the times of their packets. A pause
        // before the part's first audio has no earlier packet, so its length is stored.
        let has_audio = self.paused_files.count_ones() as usize != self.files;
        if let Some(paused_at) = self.paused_at.take()
            && !has_audio
        {
            self.leading_pause = now.saturating_sub(paused_at);
        }
    }
}

/// The open recordings of a call, and their finished files.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenRecordings {
    pub(crate) all: Vec<OpenRecording>,
    /// The locations of the finished files that an open recording still needs, oldest first.
    pub(crate) files: Vec<String>,
}

impl OpenRecordings {
    /// Returns whether an engine has finished a file for one of them.
    pub(super) fn has_audio(&self) -> bool {
        self.all.iter().any(|open| open.has_parts || open.files > 0)
    }

    /// Returns whether a recording has ended, and its last part is not queued yet.
    pub(super) fn is_finishing(&self, running: &[Recording]) -> bool {
        self.all
            .iter()
            .any(|open| !running.iter().any(|recording| open.belongs_to(recording)))
    }
}

/// Queues the uploads of a call's recordings.
pub(super) struct Uploads<'a> {
    /// The parts that wait to be uploaded.
    pub(super) outbox: &'a mut Outbox,
    /// The parts that wait to be transcribed.
    pub(super) transcriptions: &'a mut Outbox<String>,
    pub(super) open: &'a mut OpenRecordings,
    pub(super) spooled: &'a mut SpooledRecordings,
}

impl Uploads<'_> {
    /// Returns whether the engine's current file was started for exactly the recordings that must
    /// be running now. If not, the file must be finished.
    pub(super) fn is_file_current(&self, recordings: &[Recording]) -> bool {
        let wanted = || recordings.iter().filter_map(Recording::running_part);
        let open = || {
            self.open
                .all
                .iter()
                .filter(|open| !open.is_paused)
                .filter_map(|open| open.part)
        };

        let count = wanted().count();
        count > 0
            && count == open().count()
            && wanted().all(|part| open().any(|open_part| open_part == part))
    }

    /// Notes that the engine is asked to start a file for the recordings that are due.
    pub(super) fn on_file_starting(&mut self, recordings: &mut [Recording], now: Ms) {
        // Every open recording skips the new file, except those that are resumed below.
        for open in &mut self.open.all {
            open.is_paused = true;
        }

        for recording in recordings.iter_mut() {
            let Some(part) = recording.running_part() else {
                continue;
            };
            recording.is_started = true;
            match self
                .open
                .all
                .iter_mut()
                .find(|open| open.belongs_to(recording))
            {
                Some(open) => {
                    open.leg = recording.leg;
                    open.resume(part, now);
                }
                None => self.open.all.push(OpenRecording {
                    leg: recording.leg,
                    part: Some(part),
                    leading_pause: recording.first_pause(now),
                    has_prompts: recording.has_prompts,
                    transcription: recording.transcription.clone(),
                    ..OpenRecording::new(&recording.name)
                }),
            }
        }
    }

    /// Notes that the engine has refused to record. A recording without audio needs no last part.
    pub(super) fn on_file_refused(&mut self) {
        self.open
            .all
            .retain(|open| open.has_parts || open.files > 0);
    }

    /// Adds the file that the engine has finished at `place`.
    pub(super) fn on_file_finished(&mut self, legs: &mut Legs<'_>, place: String) {
        self.open.files.push(place);
        for open in self.open.all.iter_mut().filter(|open| open.part.is_some()) {
            open.paused_files |= u32::from(open.is_paused) << open.files;
            open.files += 1;
        }
        self.queue_complete_parts(legs);
    }

    /// Queues the parts that are complete. Do not call it while the engine's file is about to be
    /// finished, because that file still belongs to the current parts.
    pub(super) fn queue_complete_parts(&mut self, legs: &mut Legs<'_>) {
        // The order is reversed because entries are removed.
        for index in (0..self.open.all.len()).rev() {
            let open = &mut self.open.all[index];
            let recording = legs
                .recordings
                .iter_mut()
                .find(|recording| open.belongs_to(recording));
            let is_last = recording.is_none();

            if let Some(recording) = recording {
                // A pause becomes silence in the upload, unless it is to be left out.
                if recording.is_paused && !recording.skips_pause {
                    open.paused_at.get_or_insert(legs.now);
                }

                let is_same_part = recording.part.is_some() && recording.part == open.part;
                if is_same_part {
                    if open.files < FILES_MAX {
                        continue;
                    }
                    // The part is full, so the recording continues in a new one.
                    recording.part = Some(legs.numbers.next());
                }
            }

            if is_last || open.files > 0 {
                self.queue_part(legs, index, is_last);
            }
            self.open.all[index].part = None;
            if is_last {
                self.open.all.remove(index);
            }
        }
    }

    /// Queues the upload of the current part of an open recording, and its transcription.
    fn queue_part(&mut self, legs: &mut Legs<'_>, index: usize, is_last: bool) {
        let OpenRecordings { all, files } = &mut *self.open;
        // Take this part's files, and keep only those that other open recordings still need.
        let count = std::mem::take(&mut all[index].files);
        let mut earlier = files[files.len().saturating_sub(count)..].to_vec();
        let kept = all.iter().map(|open| open.files).max().unwrap_or_default();
        files.drain(..files.len().saturating_sub(kept));

        let open = &mut all[index];
        open.has_parts = true;
        legs.cdr.add_recording(&open.name);

        let part = RecordingDelivery {
            app: legs.settings.name.to_owned(),
            name: open.name.clone(),
            number: open.part.unwrap_or_else(|| legs.numbers.next()),
            place: earlier.pop().unwrap_or_default(),
            is_last,
        };

        let trailing_pause_ms = match open.paused_at {
            Some(paused_at) if is_last => legs.now.saturating_sub(paused_at),
            _ => 0,
        };
        let source = RecordingSource {
            earlier,
            kept: kept.min(count),
            leg: open.leg,
            paused_files: std::mem::take(&mut open.paused_files),
            has_prompts: open.has_prompts,
            is_transcribed: open.transcription.is_some(),
            leading_pause_ms: std::mem::take(&mut open.leading_pause),
            trailing_pause_ms,
            ..RecordingSource::default()
        };
        self.outbox.push_encoded(part.encode(&source));

        if let Some(options) = &open.transcription {
            let job = TranscriptionJob::of_delivery(part, options.language.clone());
            self.transcriptions.push_encoded(json!(job).to_string());
        }
    }
}
