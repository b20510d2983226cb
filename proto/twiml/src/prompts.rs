//! Plays `Say`, `Play` and the children of `Gather`.
//!
//! A verb expands to a sequence of *prompts*, which are the items of a `play` command: `say:TEXT`,
//! `dtmf:DIGITS`, `tone:silence:SECONDS` or a URL. One command has a limited size and a single
//! voice, so the sequence is played in batches. The leg's activity stores only the verb and the
//! index of its next prompt, and each batch is computed from those.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::document::Element;
use crate::gather;
use crate::interpreter::Interpreter;
use crate::session::Activity;
use crate::webhook::Target;

// The limits of the `play` command, for one prompt and for its list of prompts.
pub(crate) const TEXT_BYTES_MAX: usize = 1_000;
const DIGITS_MAX: usize = 64;
const LIST_MAX: usize = 32;
const LIST_BYTES_MAX: usize = 4_096;
/// How often `loop="0"` plays.
const LOOPS_MAX: u64 = 1_000;
/// The longest prompt of silence, in seconds.
const SILENCE_MAX_S: u64 = 60;

/// The position of a verb's next prompt. It is stored as that prompt's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct PromptCursor(usize);

impl PromptCursor {
    /// No prompt has been started yet.
    pub(crate) const START: Self = Self(0);
    /// No prompt is left. A `Gather` stores this with its last batch.
    pub(crate) const END: Self = Self(usize::MAX);

    fn advanced_by(self, count: usize) -> Self {
        Self(self.0 + count)
    }
}

/// Splits a text into `say:` prompts of at most [`TEXT_BYTES_MAX`] bytes of text, if possible at
/// the end of a sentence.
fn speech_prompts(mut text: &str) -> Vec<String> {
    let mut parts = Vec::new();
    while !text.is_empty() {
        let head = &text[..text.floor_char_boundary(TEXT_BYTES_MAX)];
        let end = if head.len() == text.len() {
            head.len()
        } else {
            let sentence_end = head.rfind(". ").map(|period| period + 1);
            sentence_end.or(head.rfind(' ')).unwrap_or(head.len())
        };

        let (part, rest) = text.split_at(end);
        parts.push(format!("say:{part}"));
        text = rest.trim_start();
    }
    parts
}

/// Returns the prompts of one `Say`, `Play` or `Pause`, without the repetitions of `loop`.
pub(crate) fn prompts_of(document_url: &str, verb: &Element) -> Result<Vec<String>, String> {
    Ok(match &*verb.name {
        "Say" => speech_prompts(&verb.text),
        "Play" => {
            let digits = verb.get("digits").unwrap_or_default().replace('W', "ww");
            let digits = digits
                .as_bytes()
                .chunks(DIGITS_MAX)
                .map(|part| format!("dtmf:{}", String::from_utf8_lossy(part)));

            let mut url = None;
            if !verb.text.is_empty() {
                let is_get = true;
                url = Some(Target::resolve(document_url, &verb.text, is_get)?.url);
            }
            if url.as_ref().is_some_and(|url| url.len() > LIST_BYTES_MAX) {
                return Err("the URL is longer than 4 KiB".to_owned());
            }

            digits.chain(url).collect()
        }
        _ => {
            let length = verb.number("length").unwrap_or(1);
            (0..length)
                .step_by(SILENCE_MAX_S as usize)
                .map(|start| format!("tone:silence:{}", SILENCE_MAX_S.min(length - start)))
                .collect()
        }
    })
}

/// The `voice` and `language` of a `Say`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Voice<'e> {
    name: Option<&'e str>,
    language: Option<&'e str>,
}

/// The next prompts of a verb that have the same voice, and whether others follow.
#[derive(Default)]
struct PromptList<'e> {
    prompts: Vec<String>,
    voice: Voice<'e>,
    has_more: bool,
}

/// Returns the prompts for the verb's next `play` command, starting at `cursor`.
fn next_prompts<'e>(
    document_url: &str,
    verb: &'e Element,
    cursor: PromptCursor,
) -> Result<PromptList<'e>, String> {
    let elements = if verb.name == "Gather" {
        &verb.children[..]
    } else {
        std::slice::from_ref(verb)
    };

    // The number of prompts, from the current element on, that earlier batches have played.
    let PromptCursor(mut skipped) = cursor;
    let mut list = PromptList::default();
    let mut bytes = 0;
    for element in elements {
        let prompts = prompts_of(document_url, element)?;
        let loops = element
            .number("loop")
            .map_or(1, |count| if count == 0 { LOOPS_MAX } else { count });
        let count = prompts.len() * loops as usize;
        let is_say = element.name == "Say";
        let voice = Voice {
            name: element.get("voice"),
            language: element.get("language"),
        };

        for prompt in (skipped..count).map(|index| &prompts[index % prompts.len()]) {
            bytes += prompt.len();
            let is_full = list.prompts.len() == LIST_MAX || bytes > LIST_BYTES_MAX;
            let has_speech = list.prompts.iter().any(|listed| listed.starts_with("say:"));
            let changes_voice = is_say && has_speech && voice != list.voice;
            if is_full || changes_voice {
                list.has_more = true;
                return Ok(list);
            }

            if is_say {
                list.voice = voice;
            }
            list.prompts.push(prompt.clone());
        }
        skipped = skipped.saturating_sub(count);
    }

    Ok(list)
}

impl Interpreter<'_> {
    /// Runs a `Say`, `Play` or `Gather`. A `Play` with an invalid URL is skipped with a warning,
    /// also inside a `Gather`.
    pub(crate) fn start_prompts(
        &mut self,
        leg_name: &str,
        mut verb: Element,
    ) -> Result<(), String> {
        let document_url = self.leg(leg_name).program.url.clone();
        let mut is_playable = |element: &Element| match prompts_of(&document_url, element) {
            Ok(_) => true,
            Err(reason) => {
                self.warn(element.diagnostic(&format!("{reason}; skipping it")));
                false
            }
        };
        verb.children.retain(&mut is_playable);

        if !is_playable(&verb) {
            self.defer(leg_name, Activity::Next);
            return Ok(());
        }

        // An invalid `action` fails the verb now, before any prompt is played.
        self.resolve_action(leg_name, &verb)?;
        self.check_speech(&mut verb)?;
        self.play_next_batch(leg_name, verb, PromptCursor::START);
        Ok(())
    }

    /// Plays the next batch of the verb's prompts, starting at `cursor`. If no prompt is left, a
    /// `Gather` collects its input, and any other verb ends.
    pub(crate) fn play_next_batch(&mut self, leg_name: &str, verb: Element, cursor: PromptCursor) {
        let is_first_batch = cursor == PromptCursor::START;
        // If a prompt of the previous batch has failed, the remaining prompts are skipped, because
        // they would fail in the same way.
        let has_failed = !is_first_batch && self.event.get("prompt_failed").is_some();
        let from = if has_failed {
            PromptCursor::END
        } else {
            cursor
        };
        // An element that cannot be played was reported when its verb started.
        let PromptList {
            prompts,
            voice,
            has_more,
        } = next_prompts(&self.leg(leg_name).program.url, &verb, from).unwrap_or_default();

        let count = prompts.len();
        let is_gather = verb.name == "Gather";
        if count == 0 && !is_gather {
            // A verb without any prompt has taken no time, so the next verb is deferred to a
            // separate event.
            if is_first_batch {
                self.defer(leg_name, Activity::Next);
            } else {
                self.run_next_verb(leg_name);
            }
            return;
        }

        if count > 0 {
            self.command(json!({
                "play": prompts, "voice": voice.name, "language": voice.language, "leg": leg_name,
            }));
        }
        if is_gather {
            self.command_for(
                leg_name,
                "collect",
                gather::collect_arguments(&verb, has_more),
            );
        }
        let room = self.leg(leg_name).room.as_ref();
        if room.is_some_and(|room| room.verb.flag("hangupOnStar", false)) {
            // A participant can leave its conference with `*` also during these prompts.
            self.command_for(leg_name, "collect", json!({"max": 1, "first_s": 0}));
        }

        self.mark_answered(leg_name);

        let leg = self.leg(leg_name);
        let takes_no_time = has_failed || (count == 0 && gather::timeout(&verb) == 0);
        if !takes_no_time {
            leg.reset_loop_detection();
        }
        let next = if is_gather && !has_more {
            PromptCursor::END
        } else {
            cursor.advanced_by(count)
        };
        leg.activity = Activity::Prompts(verb, next);
    }
}
