//! Runs `ConversationRelay` in `Connect`, which becomes a `conversation` command.
//!
//! A conversation is the leg's unnamed stream, so it starts and ends like a `Stream`.

use callring_apps::speech::is_language;
use serde_json::{Value, json};

use crate::document::Element;
use crate::gather::hints;
use crate::interpreter::Interpreter;
use crate::prompts::TEXT_BYTES_MAX;
use crate::webhook::{Params, params};

pub(crate) const CONVERSATION_RELAY: &str = "ConversationRelay";

/// Twilio's error codes.
const UNREACHABLE: &str = "64102";
const SOCKET_ENDED: &str = "64105";
const INVALID_MESSAGE: &str = "64107";

/// Reads an attribute that selects speech and digits. An older form of it is a boolean.
fn inputs<'e>(noun: &'e Element, name: &str, default: &'e str) -> &'e str {
    match noun.get(name).unwrap_or(default) {
        "true" => "any",
        "false" => "none",
        inputs => inputs,
    }
}

/// Returns the arguments of the `conversation` command for the noun.
pub(crate) fn command_arguments(noun: &Element) -> Value {
    let language = |name| noun.get(name).filter(|tag| is_language(tag));
    let voices = noun.children.iter().filter_map(|child| {
        let code = child.get("code").filter(|tag| is_language(tag))?;
        Some((code, child.get("voice")?))
    });

    let greeting = noun.get("welcomeGreeting").unwrap_or_default();
    let greeting = Vec::from_iter(greeting.split(char::is_control)).join(" ");
    let greeting = greeting[..greeting.floor_char_boundary(TEXT_BYTES_MAX)].trim();

    let listed = [noun.get("events"), noun.get("debug")];
    let is_listed = |kind: &&str| listed.iter().flatten().any(|list| list.contains(kind));
    let events = ["speaker-events", "tokens-played"].into_iter();

    json!({
        "url": noun.get("url"),
        "parameters": noun.parameters(),
        "greeting": Some(greeting).filter(|text| !text.is_empty()),
        "language": language("language").unwrap_or("en-US"),
        "tts_language": language("ttsLanguage"),
        "stt_language": language("transcriptionLanguage"),
        "voice": noun.get("voice"),
        "voices": Value::from_iter(voices),
        "hints": hints(noun),
        "pause_s": noun.number("speechTimeout").map(|ms| ms.clamp(600, 5_000) as f64 / 1e3),
        "interruptible": inputs(noun, "interruptible", "any"),
        "greeting_interruptible": inputs(noun, "welcomeGreetingInterruptible", "any"),
        "report_while_speaking": inputs(noun, "reportInputDuringAgentSpeech", "none"),
        "preemptible": noun.flag("preemptible", false),
        "digits": noun.flag("dtmfDetection", false),
        "events": Vec::from_iter(events.filter(is_listed)),
    })
}

/// Returns the `SessionId` of the conversation whose stream has this SID.
fn session_id(stream_sid: &str) -> String {
    stream_sid.replacen("MZ", "VX", 1)
}

impl Interpreter<'_> {
    /// Checks that the conversation can run, and warns of what it ignores.
    pub(crate) fn check_conversation(&mut self, noun: &Element) -> Result<(), String> {
        if !self.settings.has_recogniser {
            return Err("<ConversationRelay> needs `stt_url` in [app.NAME]".to_owned());
        }

        for name in ["language", "ttsLanguage", "transcriptionLanguage"] {
            if !noun.get(name).is_none_or(is_language) {
                let reason = format!("`{name}` must be a tag such as en-US, and is ignored");
                self.warn(noun.diagnostic(&reason));
            }
        }
        if noun.get("welcomeGreeting").map(str::len) > Some(TEXT_BYTES_MAX) {
            self.warn(noun.diagnostic("`welcomeGreeting` is cut at 1,000 bytes"));
        }
        Ok(())
    }

    /// Adds the command of a conversation whose stream has this SID.
    pub(crate) fn start_conversation(&mut self, leg_name: &str, noun: &Element, stream_sid: &str) {
        let parent_sid = self.session.legs[leg_name].parent_sid(self.event_text("call"));
        let leg = self.leg(leg_name);
        let detail = |name| leg.detail(name).unwrap_or_default();
        let setup = params([
            ("sessionId", &session_id(stream_sid)),
            ("parentCallSid", &parent_sid.unwrap_or_default()),
            ("from", &leg.from),
            ("to", &leg.to),
            ("direction", &leg.direction),
            ("forwardedFrom", detail("ForwardedFrom")),
            ("callerName", detail("CallerName")),
        ]);

        self.output.conversation_setup = setup.into_iter().collect();
        self.command_for(leg_name, "conversation", command_arguments(noun));
    }

    /// Returns the parameters for the `action` of a conversation that this event has ended.
    pub(crate) fn conversation_result(&self, stream_sid: &str) -> Params {
        let seconds = self.event["ms"].as_u64().unwrap_or(0).div_ceil(1_000);
        let mut result = params([
            ("SessionId", &session_id(stream_sid)),
            ("SessionDuration", &seconds.to_string()),
        ]);

        let failure = |code, message| {
            params([
                ("SessionStatus", "failed"),
                ("ErrorCode", code),
                ("ErrorMessage", message),
            ])
        };
        let error = self.event_text("error");
        result.extend(match self.event_text("why") {
            _ if let Some(data) = self.event["handoff"].as_str() => {
                params([("SessionStatus", "ended"), ("HandoffData", data)])
            }
            "closed" => failure(SOCKET_ENDED, "the application has closed the WebSocket"),
            "failed" if error.starts_with(INVALID_MESSAGE) => failure(INVALID_MESSAGE, error),
            "failed" => failure(UNREACHABLE, error),
            _ => params([("SessionStatus", "completed")]),
        });
        result
    }
}
