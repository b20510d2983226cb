//! Parses and validates the speech settings in `[app.NAME]`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use callring_apps::speech::is_language;
use callring_runtime::config_reader::{Section, Sourced, Validator, allowed_url};
use callring_runtime::http::Url;
use serde_json::{Value, json};

const MODEL_DEFAULT: &str = "whisper-1";
const TIMEOUT_DEFAULT_MS: u64 = 10_000;
const TIMEOUT_MAX_MS: u64 = 120_000;

/// An application's speech settings other than `tts_url`, validated.
#[derive(Clone, Debug)]
pub struct SpeechConfig {
    pub stt_url: Option<Url>,
    pub(super) stt_model: String,
    pub(crate) stt_language: Option<String>,
    pub(super) stt_timeout: Duration,
    /// Whether the recogniser is asked for the probabilities of its text.
    pub(super) stt_confidence: bool,
    pub(super) stt_key_file: Option<PathBuf>,
    /// Set if `tts_url` has OpenAI's format.
    pub tts_model: Option<String>,
    /// The keys are in lower case.
    pub(super) tts_voices: BTreeMap<String, String>,
    pub(super) tts_key_file: Option<PathBuf>,
    logs_transcripts: bool,
}

impl SpeechConfig {
    pub const fn has_recogniser(&self) -> bool {
        self.stt_url.is_some()
    }

    /// Returns whether events and responses must not be logged, because they may have transcripts.
    pub(crate) const fn is_confidential(&self) -> bool {
        self.has_recogniser() && !self.logs_transcripts
    }
}

/// The settings of [`SpeechConfig`] as written.
#[derive(Clone, Debug)]
pub(crate) struct RawSpeech {
    stt_url: Option<Sourced<String>>,
    stt_model: Option<Sourced<String>>,
    stt_language: Option<Sourced<String>>,
    stt_timeout_ms: Option<Sourced<u64>>,
    stt_confidence: Option<Sourced<bool>>,
    stt_key_file: Option<Sourced<String>>,
    tts_model: Option<Sourced<String>>,
    tts_voices: Option<Sourced<Value>>,
    tts_key_file: Option<Sourced<String>>,
    log_transcripts: Option<Sourced<bool>>,
}

/// Adds the entries of a table. TOML reads `Polly.Amy` without quotes as a nested table.
fn add_voices(voices: &mut BTreeMap<String, String>, prefix: &str, table: &Value) -> Option<()> {
    for (key, value) in table.as_object()? {
        let key = format!("{prefix}{}", key.to_lowercase());
        match value {
            Value::String(voice) if !voice.is_empty() => _ = voices.insert(key, voice.clone()),
            _ => add_voices(voices, &format!("{key}."), value)?,
        }
    }
    Some(())
}

fn text(given: Option<&Sourced<String>>) -> Option<String> {
    given.map(|given| given.value.clone())
}

impl RawSpeech {
    pub(crate) fn read(app: &mut Section<'_, '_>) -> Self {
        Self {
            stt_url: app.string("stt_url"),
            stt_model: app.string("stt_model"),
            stt_language: app.string("stt_language"),
            stt_timeout_ms: app.number("stt_timeout_ms"),
            stt_confidence: app.boolean("stt_confidence"),
            stt_key_file: app.string("stt_key_file"),
            tts_model: app.string("tts_model"),
            tts_voices: app.json("tts_voices"),
            tts_key_file: app.string("tts_key_file"),
            log_transcripts: app.boolean("log_transcripts"),
        }
    }

    /// Returns the defaults of the keys that are not set.
    pub(crate) fn defaults(&self) -> impl Iterator<Item = (&'static str, Value)> {
        let mut defaults = Vec::new();
        if self.stt_confidence.is_none() {
            defaults.push(("stt_confidence", json!(false)));
        }
        if self.stt_model.is_none() {
            defaults.push(("stt_model", json!(MODEL_DEFAULT)));
        }
        if self.stt_timeout_ms.is_none() {
            defaults.push(("stt_timeout_ms", json!(TIMEOUT_DEFAULT_MS)));
        }
        if self.log_transcripts.is_none() {
            defaults.push(("log_transcripts", json!(false)));
        }
        defaults.into_iter()
    }

    /// Warns of the settings that have no effect, or that do not fit their URL.
    fn warn_of_mismatches(&self, check: &mut Validator, tts_url: Option<&Sourced<String>>) {
        if self.stt_url.is_none() {
            let settings = [&self.stt_model, &self.stt_language, &self.stt_key_file];
            for given in settings.into_iter().flatten() {
                check.warn(given, "this has no effect without `stt_url`");
            }
        }
        if tts_url.is_none() {
            for given in [&self.tts_model, &self.tts_key_file].into_iter().flatten() {
                check.warn(given, "this has no effect without `tts_url`");
            }
        }

        if let Some(url) = tts_url.filter(|url| url.value.ends_with("/audio/speech"))
            && self.tts_model.is_none()
        {
            check.warn(url, "if this server has OpenAI's format, set `tts_model`");
        }
        if let Some(url) = &self.stt_url
            && url.value.trim_end_matches('/').ends_with("/v1")
        {
            check.warn(
                url,
                "expected the whole URL, such as …/v1/audio/transcriptions",
            );
        }
    }

    pub(crate) fn validate(
        &self,
        check: &mut Validator,
        allow_plain: bool,
        tts_url: Option<&Sourced<String>>,
    ) -> SpeechConfig {
        self.warn_of_mismatches(check, tts_url);
        if let Some(given) = &self.stt_language
            && !is_language(&given.value)
        {
            check.error(given, r#"expected a language tag, such as "de" or "en-US""#);
        }

        let mut tts_voices = BTreeMap::new();
        if let Some(given) = &self.tts_voices
            && add_voices(&mut tts_voices, "", &given.value).is_none()
        {
            check.error(
                given,
                r#"expected a table of voices, such as { alice = "nova" }"#,
            );
        }

        let timeout = self.stt_timeout_ms.as_ref();
        let timeout_ms = check.number(timeout, 1, TIMEOUT_MAX_MS, TIMEOUT_DEFAULT_MS);
        let url = |given| allowed_url(given, allow_plain, &mut check.problems);
        SpeechConfig {
            stt_url: self.stt_url.as_ref().and_then(url),
            stt_model: text(self.stt_model.as_ref()).unwrap_or_else(|| MODEL_DEFAULT.to_owned()),
            stt_language: text(self.stt_language.as_ref()),
            stt_timeout: Duration::from_millis(timeout_ms),
            stt_confidence: self
                .stt_confidence
                .as_ref()
                .is_some_and(|given| given.value),
            stt_key_file: text(self.stt_key_file.as_ref()).map(PathBuf::from),
            tts_model: text(self.tts_model.as_ref()),
            tts_voices,
            tts_key_file: text(self.tts_key_file.as_ref()).map(PathBuf::from),
            logs_transcripts: self
                .log_transcripts
                .as_ref()
                .is_some_and(|given| given.value),
        }
    }
}
