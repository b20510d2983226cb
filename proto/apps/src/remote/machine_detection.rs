//! Finds out whether a person or a machine has answered a dialled leg (SIP.md S12.4).
//!
//! The argument `detect` of `dial` gives the party a listen-only stream, its *detector*, which opens
//! at the answer. The result ends that stream, and becomes the `detected` event.

use serde::Deserialize;

use super::arguments::{Seconds, ensure};
use super::events::{AppEvent, truncate};
use super::legs::Legs;
use super::party::{Counter, Party, PartyId};
use super::party_stream::Stream;
use super::setup::LegSetup;
use super::streams::NO_ENGINE;
use crate::common::Ms;
use crate::media::commands::StreamPhase;
use crate::media::detection::{AnsweredBy, DetectionOptions, DetectionStage};

/// Stands in place of a bot's URL in a detector's stream.
const DETECTOR_URL: &str = "detector:";
/// Twilio's default is 2.4 s, at which a person who names a company counts as a machine.
const SPEECH_DEFAULT: Ms = 4_500;
const PAUSE_DEFAULT: Ms = 1_200;
const SILENCE_DEFAULT: Ms = 5_000;
const MAX_DEFAULT: Ms = 30_000;

/// The argument `detect` of `dial`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Detect {
    #[serde(default)]
    message_end: bool,
    speech_s: Option<Seconds>,
    pause_s: Option<Seconds>,
    silence_s: Option<Seconds>,
    max_s: Option<Seconds>,
}

impl Detect {
    pub(super) fn check(&self) -> Result<(), String> {
        for (name, given, min, max) in [
            ("speech_s", self.speech_s, 1.0, 10.0),
            ("pause_s", self.pause_s, 0.5, 5.0),
            ("silence_s", self.silence_s, 2.0, 10.0),
            ("max_s", self.max_s, 3.0, 120.0),
        ] {
            let is_valid = given.is_none_or(|span| (min..=max).contains(&(span.0 as f64 / 1e3)));
            ensure(is_valid, &format!("detect.{name}: expected {min} to {max}"))?;
        }
        Ok(())
    }

    fn options(&self) -> DetectionOptions {
        let ms = |given: Option<Seconds>, default| given.map_or(default, |span| span.0);
        DetectionOptions {
            awaits_message_end: self.message_end,
            speech_ms: ms(self.speech_s, SPEECH_DEFAULT),
            pause_ms: ms(self.pause_s, PAUSE_DEFAULT),
            silence_ms: ms(self.silence_s, SILENCE_DEFAULT),
            max_ms: ms(self.max_s, MAX_DEFAULT),
            ..DetectionOptions::default()
        }
    }
}

/// Gives a party that is about to be dialled its detector.
pub(super) fn start(setup: &mut LegSetup<'_>, party_id: PartyId, detect: &Detect) {
    let number = setup.legs.numbers.next();
    let party = &mut setup.legs.parties[party_id];
    party.detector = Some(Box::new(Stream {
        detection: Some(detect.options()),
        ..Stream::internal_listener(DETECTOR_URL, number, setup.engine.new_line(), party.name())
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

/// Replaces the party's detector, because the engine has lost some of its audio.
pub(super) fn renew(party: &mut Party, numbers: &mut Counter) {
    if let Some(stream) = &mut party.detector
        && stream.began.is_some()
        && let Some(options) = &mut stream.detection
    {
        stream.number = numbers.next();
        options.is_renewed = true;
    }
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
        Some(DetectionStage::Done(_)) => renew(party, legs.numbers),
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
