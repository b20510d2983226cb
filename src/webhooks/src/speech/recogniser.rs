//! Sends audio to a server with OpenAI's `/v1/audio/transcriptions`, and reads its transcript.
//!
//! An *utterance* is what a caller has just said, and is retried only within `stt_timeout_ms`. The
//! module `transcription` sends recordings.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use callring_apps::speech::{NO_RECOGNISER, TEXT_MAX, Transcript};
use callring_proto::base::ids::CallId;
use callring_runtime::http::Retries;
use callring_runtime::service_errors::{Service, ServiceKind};
use callring_runtime::util::{Bulkhead, BulkheadLimits, Finding, locked, spawn_blocking};
use callring_stream::Upsampler;
use regex_lite::Regex;
use serde_json::{Number, Value};
use tokio::time::{Instant, timeout};

use super::config::SpeechConfig;
use super::server::{Post, SpeechError};
use crate::RemoteApp;
use crate::WebhookClient;
use crate::audio::pcm::{self, RATE};

const RESPONSE_MAX: usize = 1 << 20;
const UTTERANCES_WAITING_MAX: usize = 512;
/// Whisper reads only the last 223 tokens of its prompt, and some servers reject a longer one.
const PROMPT_BYTES_MAX: usize = 800;

/// What recognisers write for sounds other than speech.
static MARKER: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\[[^\]]*\]|\([^)0-9]*\)|\*[^*0-9]+\*|<[^> ]+>|[♪♫]").expect("a valid pattern")
});

/// Audio at 8 kHz, and what is known of it.
#[derive(Clone, Default)]
pub struct Clip {
    pub samples: Arc<[i16]>,
    pub language: Option<String>,
    pub hints: String,
}

/// Returns the limit on the open utterances of one application.
pub(crate) fn utterance_limit(running: usize, config: &SpeechConfig) -> Bulkhead {
    Bulkhead::new(BulkheadLimits {
        running,
        waiting: UTTERANCES_WAITING_MAX,
        hangs_after: config.stt_timeout,
    })
}

/// Returns as many of the first phrases as fit into a recogniser's prompt.
fn prompt_of(hints: &str) -> &str {
    let head = &hints[..hints.floor_char_boundary(PROMPT_BYTES_MAX)];
    match head.rsplit_once(", ") {
        Some((phrases, _)) if head.len() < hints.len() => phrases,
        _ => head,
    }
}

/// Returns the code that Whisper has for a language tag. It is empty for Twilio's `multi`.
fn language_code(tag: &str) -> String {
    let primary = tag.split(['-', '_']).next().unwrap_or_default();
    match &*primary.to_ascii_lowercase() {
        "multi" | "auto" => "",
        "cmn" => "zh",
        "fil" => "tl",
        "iw" => "he",
        "nb" => "no",
        code => code,
    }
    .to_owned()
}

/// Returns a `multipart/form-data` body (RFC 7578) with the fields that are not empty.
fn multipart_form(boundary: &str, fields: &[(&str, String)], samples: &[i16]) -> Vec<u8> {
    let part = |name| format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"");
    let mut body = Vec::new();
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_empty()) {
        body.extend(format!("{}\r\n\r\n{value}\r\n", part(*name)).bytes());
    }

    // Models work at 16 kHz, and some servers accept no other rate.
    body.extend(part("file").bytes());
    body.extend(b"; filename=\"speech.wav\"\r\nContent-Type: audio/wav\r\n\r\n");
    body.extend(pcm::wav_header_at(2 * RATE, 4 * samples.len() as u64, 1));
    let mut upsampler = Upsampler::default();
    for sample in samples {
        body.extend_from_slice(upsampler.push(*sample).map(i16::to_le_bytes).as_flattened());
    }
    body.extend(format!("\r\n--{boundary}--\r\n").bytes());
    body
}

/// Returns the words of a recogniser's text on one line, or nothing if it has only markers.
pub(super) fn normalise_text(text: &str) -> String {
    // whisper.cpp ends each segment with a newline, also inside a word. In a script with spaces, it
    // begins each word with one.
    let is_segmented =
        text.ends_with('\n') && text.starts_with(|first: char| first == ' ' || !first.is_ascii());
    let text = text
        .replace('\n', if is_segmented { "" } else { " " })
        .replace(char::is_control, " ")
        .replace("[BLANK_AUDIO]", " ");
    let has_words = MARKER
        .replace_all(&text, "")
        .contains(char::is_alphanumeric);
    if !has_words {
        return String::new();
    }

    // Cut the text at `TEXT_MAX` bytes. A quote or a backslash counts twice, because JSON escapes
    // it.
    let mut bytes = 0;
    let fits = |letter: &char| {
        bytes += letter.len_utf8() + usize::from(matches!(letter, '"' | '\\'));
        bytes <= TEXT_MAX
    };
    Vec::from_iter(text.split_whitespace())
        .join(" ")
        .chars()
        .take_while(fits)
        .collect()
}

/// Returns the response's `confidence`, or else the mean probability of its segments.
fn confidence(response: &Value) -> Option<f64> {
    let of_segments = || {
        let segments = response["segments"].as_array()?;
        let sum: Option<f64> = segments
            .iter()
            .map(|segment| segment["avg_logprob"].as_f64())
            .sum();
        Some(((sum? / segments.len() as f64).exp() * 1e3).round() / 1e3)
    };
    let found = response["confidence"].as_f64().or_else(of_segments);
    found.filter(|value| (0.0..=1.0).contains(value))
}

fn parse(body: &[u8]) -> Result<Transcript, SpeechError> {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    let Some(text) = response["text"].as_str() else {
        // whisper.cpp reports its errors with the status 200.
        return Err(SpeechError::Failed(match response["error"].as_str() {
            Some(error) => error.to_owned(),
            None => "expected a JSON object with `text` in the response".to_owned(),
        }));
    };

    let mut transcript = Transcript::default();
    transcript.text = normalise_text(text);
    transcript.confidence = confidence(&response).and_then(Number::from_f64);
    Ok(transcript)
}

pub(super) async fn request(
    config: &SpeechConfig,
    client: &WebhookClient,
    clip: Clip,
    retries: Retries,
) -> Result<Transcript, SpeechError> {
    let failed = |error: &dyn ToString| SpeechError::Failed(error.to_string());
    let url = config
        .stt_url
        .as_ref()
        .ok_or_else(|| failed(&NO_RECOGNISER))?;

    let language = clip.language.as_deref().or(config.stt_language.as_deref());
    let format = if config.stt_confidence {
        "verbose_json"
    } else {
        "json"
    };
    let fields = [
        ("model", config.stt_model.clone()),
        ("language", language_code(language.unwrap_or_default())),
        ("prompt", prompt_of(&clip.hints).to_owned()),
        ("response_format", format.to_owned()),
    ];

    let boundary = format!(
        "callring{:016x}",
        getrandom::u64().map_err(|error| failed(&error))?
    );
    let content_type = format!("multipart/form-data; boundary={boundary}");
    let body = spawn_blocking(move || multipart_form(&boundary, &fields, &clip.samples)).await;

    let post = Post {
        url,
        key_file: config.stt_key_file.as_deref(),
        headers: &[
            ("content-type", &content_type),
            ("accept", "application/json"),
        ],
        body: body.map_err(|error| failed(&error))?.into(),
        response_max: RESPONSE_MAX,
        may_quote: true,
        retries,
    };
    parse(&Box::pin(post.send(client)).await?)
}

pub(super) async fn with_timeout(
    limit: Duration,
    request: impl Future<Output = Result<Transcript, SpeechError>>,
) -> Result<Transcript, SpeechError> {
    let late = |_| SpeechError::TimedOut(limit);
    timeout(limit, request).await.map_err(late)?
}

impl RemoteApp {
    pub fn speech_service(&self) -> Service {
        match &self.config.speech.stt_url {
            Some(url) => Service::new(ServiceKind::Speech, url),
            None => Service::new(ServiceKind::Speech, &self.config.settings.name),
        }
    }

    /// Reports an attempt to the metrics and the service errors.
    pub(super) fn report_recognition(
        &self,
        call: CallId,
        began: Instant,
        result: &Result<Transcript, SpeechError>,
    ) {
        match result {
            Ok(_) => self.errors.succeeded(&self.speech_service(), began),
            Err(error) => self
                .errors
                .report(&self.speech_service(), Some(call), error),
        }

        let counters = &mut locked(&self.delivery_counters).speech;
        counters.time += began.elapsed();
        match result {
            Ok(transcript) if transcript.text.is_empty() => counters.blank += 1,
            Ok(_) => counters.text += 1,
            Err(_) => counters.failed += 1,
        }
    }

    /// Recognises an utterance. Its caller waits, so all attempts share one time limit.
    pub async fn recognise_utterance(
        &self,
        call: CallId,
        clip: Clip,
    ) -> Result<Transcript, SpeechError> {
        let config = &self.config.speech;
        let began = Instant::now();
        let sent = request(
            config,
            &self.outlet,
            clip,
            Retries::within(config.stt_timeout),
        );
        let limited = async { self.utterances.run(Box::pin(sent)).await? };

        let result = tokio::select! {
            result = with_timeout(config.stt_timeout, limited) => result,
            never = self.transcriptions.watch_utterance() => match never {},
        };
        self.report_recognition(call, began, &result);
        result
    }
}

/// Sends a second of silence to the recogniser, if there is one.
pub async fn preflight(
    subject: &str,
    config: &SpeechConfig,
    client: &WebhookClient,
) -> Option<Finding> {
    let url = config.stt_url.as_ref()?;
    let began = Instant::now();
    let clip = Clip {
        samples: pcm::tone(0, RATE).into(),
        ..Clip::default()
    };

    let sent = request(config, client, clip, Retries::within(config.stt_timeout));
    let finding = match with_timeout(config.stt_timeout, sent).await {
        Ok(_) => {
            let ms = began.elapsed().as_millis();
            Finding::ok(
                subject,
                format!("{url} has transcribed a test file in {ms} ms"),
            )
        }
        Err(error) => Finding::warn(
            subject,
            format!("`stt_url` cannot transcribe a test file: {error}"),
        ),
    };
    Some(finding)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_alone_are_no_text() {
        for blank in [
            " [BLANK_AUDIO]\n",
            "(coughs) [ Silence ].",
            "*sighs*",
            "♪♪",
            "...",
            "<unk>",
        ] {
            assert_eq!(normalise_text(blank), "", "{blank}");
        }
        for text in ["Yes (really).", "(555)", "はい"] {
            assert_eq!(normalise_text(text), text);
        }
        assert_eq!(
            normalise_text(" Sales,\n please. [BLANK_AUDIO]\n"),
            "Sales, please."
        );
        assert!(
            Value::from(normalise_text(&"ä\"".repeat(9_000)))
                .to_string()
                .len()
                <= TEXT_MAX + 2
        );
    }

    #[test]
    fn line_break_of_whisper_cpp_does_not_split_a_word() {
        assert_eq!(
            normalise_text(" It is unexpl\nained.\n Why\n?\n"),
            "It is unexplained. Why?"
        );
        assert_eq!(normalise_text("Two\nlines.\n"), "Two lines.");
    }

    #[test]
    fn hints_are_cut_between_phrases() {
        let hints = ["opening hours"; 100].join(", ");
        assert_eq!(prompt_of(&hints), ["opening hours"; 53].join(", "));
        assert_eq!(prompt_of("sales, support"), "sales, support");
    }

    #[test]
    fn confidence_is_only_what_the_server_gives() {
        let confidence = |body: &str| parse(body.as_bytes()).unwrap().confidence?.as_f64();
        assert_eq!(confidence(r#"{"text": "a", "confidence": 0.5}"#), Some(0.5));
        assert_eq!(confidence(r#"{"text": "a", "confidence": 87}"#), None);
        assert_eq!(
            confidence(r#"{"text": "a", "segments": [{"avg_logprob": -0.693}]}"#),
            Some(0.5)
        );
        assert_eq!(confidence(r#"{"text": "a"}"#), None);
    }

    #[test]
    fn invalid_response_is_not_quoted() {
        assert!(
            !parse(b"my secret")
                .unwrap_err()
                .to_string()
                .contains("secret")
        );
    }

    #[test]
    fn language_is_sent_without_its_region() {
        let codes = ["en-US", "DE_at", "cmn-Hans-CN", "multi"].map(language_code);
        assert_eq!(codes, ["en", "de", "zh", ""]);
    }
}
