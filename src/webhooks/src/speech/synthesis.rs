//! Requests the audio of a `say` prompt, in callring's format or in OpenAI's.

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_apps::media_commands::Speech;
use callring_proto::app::BoxError;
use callring_runtime::http::Retries;
use serde_json::json;

use super::server::Post;
use crate::WebhookClient;
use crate::config::RemoteConfig;

/// The text with which `callring preflight` tries the server.
pub const TEST_TEXT: &str = "This is a test.";
/// The error of an application without a speech server.
pub const NO_SYNTHESISER: &str = "the application has no `tts_url`";
/// OpenAI's format requires a voice.
const OPENAI_VOICE: &str = "alloy";

/// Returns whether this is a voice that TwiML names, which no other server has.
pub fn is_twilio_voice(voice: &str) -> bool {
    let family = voice.split('.').next().unwrap_or_default();
    ["man", "woman", "alice", "Polly", "Google"]
        .into_iter()
        .any(|known| known.eq_ignore_ascii_case(family))
}

/// Returns the server's voice for a prompt, unless neither the prompt nor the table has one.
fn voice<'a>(voices: &'a BTreeMap<String, String>, speech: Speech<'a>) -> Option<&'a str> {
    let entry = |key: &str| voices.get(&key.to_lowercase()).map(String::as_str);
    let requested = Some(speech.voice).filter(|voice| !voice.is_empty() && !is_twilio_voice(voice));
    let primary = speech.language.split(['-', '_']).next().unwrap_or_default();
    let by_language = || {
        [speech.language, primary, "default"]
            .into_iter()
            .find_map(entry)
    };

    // A mapping of the requested voice comes first, then a voice that the server may know, and
    // then a mapping of the language.
    entry(speech.voice).or(requested).or_else(by_language)
}

/// Returns an audio file of at most `bytes_max`. The caller applies the timeout.
pub async fn synthesise<'a>(
    app: &'a RemoteConfig,
    client: &WebhookClient,
    mut speech: Speech<'a>,
    bytes_max: usize,
    retries: Retries,
) -> Result<Bytes, BoxError> {
    let url = app.tts_url.as_ref().ok_or(NO_SYNTHESISER)?;

    let voice = voice(&app.speech.tts_voices, speech);
    speech.voice = voice.unwrap_or(speech.voice);
    let body = match &app.speech.tts_model {
        Some(model) => json!({
            "model": model,
            "input": speech.text,
            "voice": voice.unwrap_or(OPENAI_VOICE),
            "response_format": "wav",
        }),
        None => json!(speech),
    };

    let post = Post {
        url,
        key_file: app.speech.tts_key_file.as_deref(),
        headers: &[
            ("content-type", "application/json"),
            ("accept", "audio/wav, audio/mpeg"),
        ],
        body: body.to_string().into(),
        response_max: bytes_max,
        may_quote: !app.speech.is_confidential() || speech.text == TEST_TEXT,
        retries,
    };
    Ok(post.send(client).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voice_is_chosen_by_name_then_by_language() {
        let table = [
            ("polly.amy", "a"),
            ("de-at", "b"),
            ("de", "c"),
            ("default", "d"),
        ];
        let table = table
            .map(|(key, voice)| (key.to_owned(), voice.to_owned()))
            .into();
        for (name, language, expected) in [
            ("Polly.Amy", "de", "a"),
            ("onyx", "de", "onyx"),
            ("alice", "de-AT", "b"),
            ("", "de-CH", "c"),
            ("Google.fr-FR-Standard-A", "fr", "d"),
        ] {
            let mut prompt = "say:Hello".to_owned();
            Speech::append(&mut prompt, name, language);
            assert_eq!(
                voice(&table, Speech::parse(&prompt).unwrap()),
                Some(expected)
            );
        }
    }
}
