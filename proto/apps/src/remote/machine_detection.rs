//! Finds out whether a person or a machine has answered a dialled leg (SIP.md S12.4).
//!
//! The argument `detect` of `dial` gives the party a listen-only stream, its *detector*, which
//! opens at the answer. The result ends that stream, and becomes the `detected` event.

use super::detect_argument::Detect;
use super::events::{AppEvent, truncate};
use super::legs::Legs;
use super::party::PartyId;
use super::party_stream::Stream;
use super::stream_end_cause::NO_ENGINE;
use crate::common::Ms;
use crate::media::commands::{LineId, StreamPhase};
use crate::media::detection::{AnsweredBy, DetectionOptions, DetectionStage};

/// Stands in place of a bot's URL in a detector's stream.
const DETECTOR_URL: &str = "detector:";

/// Gives a party that is about to be dialled its detector, whose stream has this ID.
pub(super) fn start(legs: &mut Legs<'_>, party_id: PartyId, id: LineId, detect: &Detect) {
    let number = legs.numbers.next();
    let party = &mut legs.parties[party_id];
    party.detector = Some(Box::new(Stream {
        detection: Some(detect.options()),
        ..Stream::internal_listener(DETECTOR_URL, number, id, party.name())
    }));
}

/// Handles the party's answer. Without an engine, its detection fails at once.
pub(super) fn on_answered(legs: &mut Legs<'_>, party_id: PartyId) {
    if !legs.settings.media {
        fail(legs, party_id, NO_ENGINE);
    }
}

/// Returns the options for the host of a stream that is a detector, with the time that is left.
pub(super) fn options(stream: &Stream, now: Ms) -> Option<DetectionOptions> {
    let mut options = stream.detection?;
    options.max_ms = options.max_ms.saturating_sub(stream.duration(now));
    Some(options)
}

/// Handles the status of the party's detector. A result counts only with the stream's end, which
/// the host's status lacks if another stream has taken the leg's audio.
pub(super) fn on_status(
    legs: &mut Legs<'_>,
    party_id: PartyId,
    phase: &StreamPhase,
    stage: Option<DetectionStage>,
) {
    let party = &mut legs.parties[party_id];
    match stage {
        Some(DetectionStage::Done(answered_by)) if *phase == StreamPhase::Closed => {
            finish(legs, party_id, answered_by, None);
        }
        Some(DetectionStage::Done(_)) => party.renew_detector(legs.numbers),
        Some(DetectionStage::Greeting) => {
            let detector = party.detector.as_mut();
            if let Some(options) = detector.and_then(|stream| stream.detection.as_mut()) {
                options.is_machine = true;
            }
        }
        None => {}
    }
}

/// Ends the party's detection, if it has one, with an unknown result.
pub(super) fn fail(legs: &mut Legs<'_>, party_id: PartyId, error: &str) {
    if legs.parties[party_id].detector.is_some() {
        legs.warn(error, "cannot detect a machine");
        finish(legs, party_id, AnsweredBy::Unknown, Some(truncate(error)));
    }
}

fn finish(legs: &mut Legs<'_>, party_id: PartyId, answered_by: AnsweredBy, error: Option<&str>) {
    if let Some(stream) = legs.parties[party_id].detector.take() {
        let event = AppEvent::Detected {
            answered_by,
            ms: stream.duration(legs.now),
            error,
        };
        legs.queue_event(party_id, &event);
    }
}
