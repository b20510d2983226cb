//! Collects the input of `Gather`, and sends the digits or the speech to the application.
//!
//! A `Gather` may have more prompts than fit into one `play` command. Each batch is followed by a
//! `collect` command. Only the `collect` after the last batch waits for the verb's `timeout`. The
//! earlier ones time out at once, which starts the next batch.

use callring_apps::speech::{HINTS_MAX, is_language};
use serde_json::{Value, json};

use crate::document::Element;
use crate::interpreter::Interpreter;
use crate::prompts::PromptCursor;
use crate::requests::WithoutAction;
use crate::webhook::params;

/// The range of the pause that ends an utterance, in seconds.
const PAUSE_MIN_S: f64 = 0.2;
const PAUSE_MAX_S: f64 = 60.0;
/// An internal attribute that marks a `Gather` as collecting only digits, because no speech
/// recogniser is configured or recognition has failed.
const WITHOUT_SPEECH: &str = "withoutSpeech";

fn has_input(verb: &Element, kind: &str) -> bool {
    let input = verb.get("input").unwrap_or_default();
    input.to_ascii_lowercase().contains(kind)
}

fn takes_speech(verb: &Element) -> bool {
    has_input(verb, "speech") && verb.get(WITHOUT_SPEECH).is_none()
}

/// Returns the verb's `timeout` in seconds.
pub(crate) fn timeout(verb: &Element) -> u64 {
    verb.number("timeout").unwrap_or(5)
}

/// Returns the phrases of `hints`, without Twilio's class tokens, which start with `$`.
fn phrases(verb: &Element) -> impl Iterator<Item = &str> {
    verb.get("hints")
        .unwrap_or_default()
        .split(',')
        .map(str::trim)
        .filter(|phrase| !phrase.is_empty() && !phrase.starts_with('$'))
}

/// Returns as many of the first phrases as fit into the `hints` of a `collect` command.
pub(crate) fn hints(verb: &Element) -> Vec<&str> {
    let mut bytes = 0;
    let fits = |phrase: &&str| {
        bytes += phrase.len() + ", ".len();
        bytes <= HINTS_MAX
    };
    phrases(verb).take_while(fits).collect()
}

fn seconds(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|seconds| *seconds >= 0.0)
}

fn is_valid_speech_timeout(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("auto") || seconds(text).is_some()
}

/// Returns the arguments of the verb's `collect` command. If `has_more` prompts are to follow, the
/// command does not wait for a first digit.
pub(crate) fn collect_arguments(verb: &Element, has_more: bool) -> Value {
    let end = verb.get("finishOnKey").unwrap_or("#");
    let mut arguments = json!({
        "max": verb.number("numDigits"),
        "end": end.replace(|key| !"0123456789*#".contains(key), ""),
        "first_s": if has_more { 0 } else { timeout(verb) },
        "next_s": timeout(verb),
    });
    if !takes_speech(verb) {
        return arguments;
    }

    let pause = verb
        .get("speechTimeout")
        .map_or(Some(timeout(verb) as f64), seconds);
    arguments["speech"] = json!(true);
    arguments["digits"] = json!(has_input(verb, "dtmf"));
    arguments["language"] = json!(verb.get("language"));
    arguments["hints"] = json!(hints(verb));
    arguments["pause_s"] = json!(pause.map(|pause| pause.clamp(PAUSE_MIN_S, PAUSE_MAX_S)));
    arguments["barge_in"] = json!(verb.flag("bargeIn", true));
    arguments
}

impl Interpreter<'_> {
    /// Checks that the verb's speech can be recognised, and removes its invalid options.
    pub(crate) fn check_speech(&mut self, verb: &mut Element) -> Result<(), String> {
        if !takes_speech(verb) {
            return Ok(());
        }

        if !self.settings.has_recogniser {
            let reason = "speech needs `stt_url` in [app.NAME]";
            if !has_input(verb, "dtmf") {
                return Err(reason.to_owned());
            }
            self.warn(verb.diagnostic(&format!("it collects only digits: {reason}")));
            verb.attributes.insert(WITHOUT_SPEECH.into(), String::new());
        }

        if !verb.get("language").is_none_or(is_language) {
            self.warn(verb.diagnostic("`language` must be a tag such as en-US, and is ignored"));
            verb.attributes.remove("language");
        }
        if !verb
            .get("speechTimeout")
            .is_none_or(is_valid_speech_timeout)
        {
            self.warn(verb.diagnostic("`speechTimeout` must be seconds or auto, and is ignored"));
            verb.attributes.remove("speechTimeout");
        }
        if hints(verb).len() < phrases(verb).count() {
            self.warn(verb.diagnostic("`hints` beyond 2 KiB are ignored"));
        }
        Ok(())
    }

    /// Handles `digits` or `speech` during a `Gather`, whose prompts continue at `next_prompt`.
    pub(crate) fn on_gathered(
        &mut self,
        leg_name: &str,
        mut verb: Element,
        next_prompt: PromptCursor,
    ) {
        let digits = self.event_text("digits");
        let text = self.event_text("text");
        let reason = self.event_text("why");

        // If speech recognition has failed, the verb starts again and collects only digits.
        if reason == "failed" && has_input(&verb, "dtmf") {
            verb.attributes.insert(WITHOUT_SPEECH.into(), String::new());
            return self.play_next_batch(leg_name, verb, PromptCursor::START);
        }

        let is_empty = digits.is_empty() && text.is_empty();
        // The `collect` after a batch other than the last times out at once. That timeout only
        // starts the next batch of prompts.
        if is_empty && reason == "time" && next_prompt != PromptCursor::END {
            return self.play_next_batch(leg_name, verb, next_prompt);
        }
        if is_empty && !verb.flag("actionOnEmptyResult", false) {
            return self.run_next_verb(leg_name);
        }

        let mut result = Vec::new();
        if text.is_empty() {
            let key = verb.get("finishOnKey").unwrap_or("#");
            let key = if reason == "end" { key } else { "" };
            result.extend(params([("Digits", digits), ("FinishedOnKey", key)]));
        }
        if has_input(&verb, "speech") {
            result.extend(params([("SpeechResult", text)]));
        }
        if let Value::Number(confidence) = &self.event["confidence"] {
            result.extend(params([("Confidence", &confidence.to_string())]));
        }

        self.finish_verb(leg_name, &verb, result, WithoutAction::RepeatDocument);
    }
}
