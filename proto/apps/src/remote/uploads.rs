//! Turns the files of an engine into uploads. Exactly one part of a recording is marked as the
//! last.
//!
//! An engine writes one file per call. It starts another whenever a recording begins or ends, so
//! each recording consists of whole files, which it may share with others.
//!
//! A recording has one part per engine. When a part is uploaded after an engine failure, it is not
//! yet known whether another will follow. If none does, an empty part marks the end.

use serde::{Deserialize, Serialize};

use super::legs::Legs;
use super::outbox::Outbox;
use crate::common::is_default;
use crate::media::commands::{LegAudio, RecordingDelivery, RecordingSource};
use crate::media::ivr::Recording;

/// The most files of one part. Their locations are in the call's record.
const FILES_MAX: usize = 8;

/// A recording that an engine was asked to start, and whose last part is not queued yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct OpenRecording {
    name: String,
    /// Whether a part of it has been queued.
    has_parts: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) leg: Option<LegAudio>,
    /// The number of the part that is being recorded.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) take: Option<u32>,
    /// How many of the latest finished files belong to that part.
    #[serde(skip_serializing_if = "is_default")]
    files: usize,
}

impl OpenRecording {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }

    fn is_of(&self, recording: &Recording) -> bool {
        recording.ext.is_started && recording.name == self.name && recording.ext.leg == self.leg
    }
}

/// The open recordings of a call, and their finished files.
#[derive(Clone, Debug, Default)]
pub(super) struct OpenRecordings {
    pub(super) all: Vec<OpenRecording>,
    pub(super) files: Vec<String>,
}

/// Queues the uploads of a call's recordings.
pub(super) struct Uploads<'a> {
    pub(super) outbox: &'a mut Outbox,
    pub(super) open: &'a mut OpenRecordings,
}

impl Uploads<'_> {
    /// Returns whether the engine's file is for exactly the recordings that are due.
    pub(super) fn is_file_current(&self, recordings: &[Recording]) -> bool {
        let wanted = || recordings.iter().filter_map(|one| one.take);
        let open = || self.open.all.iter().filter_map(|one| one.take);
        let count = wanted().count();
        count > 0 && count == open().count() && wanted().all(|take| open().any(|one| one == take))
    }

    /// Notes that the engine is asked to start a file for the recordings that are due.
    pub(super) fn on_file_starting(&mut self, recordings: &mut [Recording]) {
        for recording in recordings.iter_mut().filter(|one| one.take.is_some()) {
            recording.ext.is_started = true;
            match self.open.all.iter_mut().find(|one| one.is_of(recording)) {
                Some(open) => open.take = recording.take,
                None => self.open.all.push(OpenRecording {
                    leg: recording.ext.leg,
                    take: recording.take,
                    ..OpenRecording::new(&recording.name)
                }),
            }
        }
    }

    /// Notes that the engine has refused to record. A recording without audio needs no last part.
    pub(super) fn on_file_refused(&mut self) {
        self.open.all.retain(|one| one.has_parts || one.files > 0);
    }

    /// Adds the file that the engine has finished at `place`.
    pub(super) fn on_file_finished(&mut self, legs: &mut Legs<'_>, place: String) {
        self.open.files.push(place);
        for open in &mut self.open.all {
            open.files += usize::from(open.take.is_some());
        }
        self.queue_parts(legs);
    }

    /// Queues the parts that are complete. Call it only when the engine has no file that is due to
    /// be finished.
    pub(super) fn queue_parts(&mut self, legs: &mut Legs<'_>) {
        for at in (0..self.open.all.len()).rev() {
            let open = &self.open.all[at];
            let wanted = legs.recordings.iter_mut().find(|one| open.is_of(one));
            let is_last = wanted.is_none();
            if let Some(wanted) = wanted.filter(|one| one.take.is_some() && one.take == open.take) {
                if open.files < FILES_MAX {
                    continue;
                }
                wanted.take = Some(legs.numbers.next());
            }
            if is_last || open.files > 0 {
                self.queue_part(legs, at, is_last);
            }
            self.open.all[at].take = None;
            if is_last {
                self.open.all.remove(at);
            }
        }
    }

    fn queue_part(&mut self, legs: &mut Legs<'_>, at: usize, is_last: bool) {
        let OpenRecordings { all, files } = &mut *self.open;
        let count = std::mem::take(&mut all[at].files);
        let mut earlier = files[files.len().saturating_sub(count)..].to_vec();
        let kept = all.iter().map(|one| one.files).max().unwrap_or_default();
        files.drain(..files.len().saturating_sub(kept));
        let open = &mut all[at];
        open.has_parts = true;
        legs.cdr.add_recording(&open.name);
        let part = RecordingDelivery {
            app: legs.settings.name.to_owned(),
            name: open.name.clone(),
            number: open.take.unwrap_or_else(|| legs.numbers.next()),
            place: earlier.pop().unwrap_or_default(),
            is_last,
        };
        let source = RecordingSource {
            earlier,
            kept: kept.min(count),
            leg: open.leg,
            ..RecordingSource::default()
        };
        self.outbox.push_encoded(part.encode(&source));
    }
}
