//! The messages of Twilio's ConversationRelay protocol. Unknown fields are ignored.

use callring_apps::conversation::HANDOFF_MAX;
use callring_apps::speech::is_language;
use serde::{Deserialize, Serialize};

/// The size limits of a URL to play, and of the digits in one message.
const URL_MAX: usize = 4_096;
const DIGITS_MAX: usize = 64;
pub(super) const LOOPS_MAX: u32 = 1_000;

/// A message from the bot.
#[derive(Debug, Deserialize)]
#[serde(
    tag = "type",
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
pub(super) enum BotMessage {
    Text {
        token: String,
        last: Option<bool>,
        lang: Option<String>,
        interruptible: Option<bool>,
        preemptible: Option<bool>,
    },
    Play {
        source: String,
        #[serde(rename = "loop")]
        loops: Option<u32>,
        interruptible: Option<bool>,
        preemptible: Option<bool>,
    },
    SendDigits {
        digits: String,
    },
    Language {
        tts_language: Option<String>,
        transcription_language: Option<String>,
    },
    End {
        handoff_data: Option<String>,
    },
}

impl BotMessage {
    /// The error quotes no text of the message, which may repeat what the caller has said.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let message: Self = serde_json::from_str(text).map_err(|error| {
            let text = error.to_string();
            match text.rsplit_once(", expected ") {
                Some((_, expected)) => format!("expected {expected}"),
                None => text,
            }
        })?;

        match message.fault() {
            Some(fault) => Err(fault.to_owned()),
            None => Ok(message),
        }
    }

    fn fault(&self) -> Option<&'static str> {
        let is_invalid = |tag: &Option<String>| !tag.as_deref().is_none_or(is_language);
        let is_url = |url: &str| url.starts_with("https://") || url.starts_with("http://");
        let is_digit = |digit| "0123456789*#ABCDwW".contains(digit);

        Some(match self {
            Self::Text { lang, .. } if is_invalid(lang) => "lang: expected a tag such as en-US",
            Self::Play { source, .. } if !is_url(source) || source.len() > URL_MAX => {
                "source: expected an HTTP URL of at most 4 KiB"
            }
            Self::Play { loops, .. } if *loops > Some(LOOPS_MAX) => "loop: expected 0 to 1000",
            Self::SendDigits { digits }
                if !(1..=DIGITS_MAX).contains(&digits.len()) || !digits.chars().all(is_digit) =>
            {
                "digits: expected 1 to 64 of 0 to 9, *, #, A to D, w and W"
            }
            Self::Language {
                tts_language: None,
                transcription_language: None,
            } => "expected ttsLanguage or transcriptionLanguage",
            Self::Language {
                tts_language: tts,
                transcription_language: stt,
            } if is_invalid(tts) || is_invalid(stt) => "expected a language tag such as en-US",
            Self::End {
                handoff_data: Some(data),
            } if data.len() > HANDOFF_MAX => "handoffData: expected at most 8 KiB",
            _ => return None,
        })
    }
}

/// A message for the bot, other than `setup`.
#[derive(Debug, Serialize)]
#[serde(
    tag = "type",
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
pub(super) enum HostMessage<'a> {
    Prompt {
        voice_prompt: &'a str,
        lang: &'a str,
        last: bool,
    },
    Dtmf {
        digit: char,
    },
    Interrupt {
        utterance_until_interrupt: &'a str,
        duration_until_interrupt_ms: u64,
    },
    Info {
        name: &'static str,
        value: &'a str,
    },
    Error {
        description: &'a str,
    },
}
