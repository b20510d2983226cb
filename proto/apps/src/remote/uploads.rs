//! Turns the parts of a recording into uploads, of which exactly one is marked as the last.
//!
//! A recording has one part per engine. When a part is uploaded after an engine failure, it is not
//! yet known whether another will follow. If none does, an empty part marks the end.

use serde::{Deserialize, Serialize};

use super::legs::Legs;
use super::outbox::Outbox;
use crate::media::commands::RecordingDelivery;

/// A recording that an engine was asked to start, and whose last part is not queued yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenRecording {
    name: String,
    /// Whether a part of it has been queued.
    has_parts: bool,
}

impl OpenRecording {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            has_parts: false,
        }
    }
}

/// Queues the uploads of a call's recordings.
pub(super) struct Uploads<'a> {
    pub(super) outbox: &'a mut Outbox,
    pub(super) open: &'a mut Option<OpenRecording>,
}

/// Returns whether the open recording is still wanted.
fn continues(legs: &Legs<'_>) -> bool {
    legs.recording.iter().any(|one| one.ext.is_started)
}

impl Uploads<'_> {
    /// Notes that the engine is asked to record a part of the wanted recording.
    pub(super) fn on_part_starting(&mut self, legs: &mut Legs<'_>) {
        if let Some(recording) = legs.recording {
            recording.ext.is_started = true;
            (self.open).get_or_insert_with(|| OpenRecording::new(&recording.name));
        }
    }

    /// Notes that the engine has refused to record. A recording without parts needs no last one.
    pub(super) fn on_part_refused(&mut self) {
        self.open.take_if(|open| !open.has_parts);
    }

    /// Queues the part with this number and name, which the engine has written to `place`.
    pub(super) fn add_part(&mut self, legs: &mut Legs<'_>, part: (u32, String), place: String) {
        let ((number, name), is_last) = (part, !continues(legs));
        legs.cdr.add_recording(&name);
        *self.open = (!is_last).then(|| OpenRecording {
            name: name.clone(),
            has_parts: true,
        });
        self.outbox.push(&RecordingDelivery {
            app: legs.settings.name.to_owned(),
            name,
            number,
            place,
            is_last,
        });
    }

    /// Queues an empty last part if the open recording has ended. Call it only when the engine has
    /// no further part of an ended recording.
    pub(super) fn close_if_ended(&mut self, legs: &mut Legs<'_>) {
        if let Some(open) = self.open.take_if(|_| !continues(legs)) {
            let number = legs.numbers.next();
            self.add_part(legs, (number, open.name), String::new());
        }
    }
}
