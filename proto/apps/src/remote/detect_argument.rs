//! The argument `detect` of `dial`, which starts a machine detection.

use serde::Deserialize;

use super::arguments::{Seconds, ensure};
use crate::common::Ms;
use crate::media::detection::DetectionOptions;

/// Twilio's default is 2.4 s, at which a person who names a company counts as a machine.
const SPEECH_DEFAULT: Ms = 4_500;
const PAUSE_DEFAULT: Ms = 1_200;
const SILENCE_DEFAULT: Ms = 5_000;
const MAX_DEFAULT: Ms = 30_000;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object")]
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

    pub(super) fn options(&self) -> DetectionOptions {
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
