//! Parses and validates the speech settings in `[app.NAME]`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use callring_apps::speech::is_language;
use callring_runtime::config_reader::keys::{
    Boolean, Json, Key, Number, Reload, Text, declare_keys,
};
use callring_runtime::config_reader::{Validator, allowed_url};
use callring_runtime::http::Url;
use serde_json::Value;

use crate::config::{ALLOW_PLAIN, RawRemote, TTS_URL};

declare_keys! {
    pub(crate) table "app.NAME" with reload(Reload::Rule);

    /// The URL of a speech recogniser with OpenAI's format. See docs/agents.md. Default: none.
    const STT_URL: Key<Text> =
        Key::text("stt_url", None).example(r#""https://api.openai.com/v1/audio/transcriptions""#);

    /// The recogniser's model. Default: {default}.
    const STT_MODEL: Key<Text> = Key::text("stt_model", Some("whisper-1"));

    /// The language of speech for which no command names one. Default: the recogniser detects it,
    /// or "en" with `twiml_url`.
    const STT_LANGUAGE: Key<Text> = Key::text("stt_language", None).example(r#""de""#);

    /// The time limit for recognising one utterance, from {range}. Default: {default}.
    const STT_TIMEOUT_MS: Key<Number> = Key::number("stt_timeout_ms", 1..=120_000, || 10_000);

    /// Whether to ask the recogniser for `verbose_json`, from which Whisper servers give a
    /// confidence. Default: {default}.
    const STT_CONFIDENCE: Key<Boolean> = Key::boolean("stt_confidence", false);

    /// A file with the API key of `stt_url`. Default: none.
    const STT_KEY_FILE: Key<Text> =
        Key::text("stt_key_file", None).example(r#""/etc/callring/speech.key""#);

    /// Selects the format of OpenAI's /v1/audio/speech for `tts_url`, with this model. See
    /// docs/agents.md. Default: none.
    const TTS_MODEL: Key<Text> = Key::text("tts_model", None).example(r#""tts-1""#);

    /// That server's voice for each voice or language in a command, and its `default`. Default:
    /// none.
    const TTS_VOICES: Key<Json> =
        Key::json("tts_voices").example(r#"{ alice = "nova", default = "alloy" }"#);

    /// A file with the API key of `tts_url`. Default: none.
    const TTS_KEY_FILE: Key<Text> =
        Key::text("tts_key_file", None).example(r#""/etc/callring/speech.key""#);

    /// Whether the log may quote the events and responses of an application with `stt_url`.
    /// Default: {default}.
    const LOG_TRANSCRIPTS: Key<Boolean> = Key::boolean("log_transcripts", false);
}

/// An application's speech settings other than `tts_url`, validated.
#[derive(Clone, Debug)]
pub struct SpeechConfig {
    pub stt_url: Option<Url>,
    pub(super) stt_model: String,
    pub stt_language: Option<String>,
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

    /// Returns whether `tts_voices` has an entry for this voice.
    pub fn has_voice(&self, voice: &str) -> bool {
        self.tts_voices.contains_key(&voice.to_lowercase())
    }

    /// Returns whether events and responses must not be logged, because they may have transcripts.
    pub const fn is_confidential(&self) -> bool {
        self.has_recogniser() && !self.logs_transcripts
    }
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

/// Warns of the settings that have no effect, or that do not fit their URL.
fn warn_of_mismatches(check: &mut Validator, raw: &RawRemote) {
    let tts_url = TTS_URL.given(raw);
    if STT_URL.given(raw).is_none() {
        let settings = [
            STT_MODEL.given(raw),
            STT_LANGUAGE.given(raw),
            STT_KEY_FILE.given(raw),
        ];
        for given in settings.into_iter().flatten() {
            check.warn(given, "this has no effect without `stt_url`");
        }
    }
    if tts_url.is_none() {
        for given in [TTS_MODEL.given(raw), TTS_KEY_FILE.given(raw)]
            .into_iter()
            .flatten()
        {
            check.warn(given, "this has no effect without `tts_url`");
        }
    }

    if let Some(url) = tts_url.filter(|url| url.value.ends_with("/audio/speech"))
        && TTS_MODEL.given(raw).is_none()
    {
        check.warn(url, "if this server has OpenAI's format, set `tts_model`");
    }
    if let Some(url) = STT_URL.given(raw)
        && url.value.trim_end_matches('/').ends_with("/v1")
    {
        check.warn(
            url,
            "expected the whole URL, such as …/v1/audio/transcriptions",
        );
    }
}

pub(crate) fn validate(check: &mut Validator, raw: &RawRemote) -> SpeechConfig {
    warn_of_mismatches(check, raw);
    if let Some(given) = STT_LANGUAGE.given(raw)
        && !is_language(&given.value)
    {
        check.error(given, r#"expected a language tag, such as "de" or "en-US""#);
    }

    let mut tts_voices = BTreeMap::new();
    if let Some(given) = TTS_VOICES.given(raw)
        && add_voices(&mut tts_voices, "", &given.value).is_none()
    {
        check.error(
            given,
            r#"expected a table of voices, such as { alice = "nova" }"#,
        );
    }

    let timeout_ms = STT_TIMEOUT_MS.value(check, raw);
    let url = |given| allowed_url(given, ALLOW_PLAIN.value(raw), &mut check.problems);
    SpeechConfig {
        stt_url: STT_URL.given(raw).and_then(url),
        stt_model: STT_MODEL.value(raw),
        stt_language: STT_LANGUAGE.value_if_given(raw),
        stt_timeout: Duration::from_millis(timeout_ms),
        stt_confidence: STT_CONFIDENCE.value(raw),
        stt_key_file: STT_KEY_FILE.path(raw),
        tts_model: TTS_MODEL.value_if_given(raw),
        tts_voices,
        tts_key_file: TTS_KEY_FILE.path(raw),
        logs_transcripts: LOG_TRANSCRIPTS.value(raw),
    }
}
