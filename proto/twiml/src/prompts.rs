//! `Say`, `Play` and `Gather`, as lists of prompts.

use serde_json::json;

use crate::document::Element;
use crate::gather;
use crate::interpreter::Interpreter;
use crate::session::Activity;
use crate::webhook::Target;

/// The limits of a prompt and of a list, which the `play` command sets.
const TEXT_MAX: usize = 1_000;
const DIGITS_MAX: usize = 64;
const LIST_MAX: usize = 32;
const LIST_BYTES_MAX: usize = 4_096;
/// How often `loop="0"` plays.
const LOOPS_MAX: u64 = 1_000;
/// The longest prompt of silence, in seconds.
const SILENCE_MAX: u64 = 60;
/// Stands for the index of a verb's next prompt when none is left.
pub(crate) const ALL_PLAYED: usize = usize::MAX;

/// Splits a text into parts that a speech server gets at once, if possible after a sentence.
fn split(mut text: &str) -> Vec<String> {
    let mut parts = Vec::new();
    while !text.is_empty() {
        let head = &text[..text.floor_char_boundary(TEXT_MAX)];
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

/// Returns the prompts of one `Say`, `Play` or `Pause`, once each.
pub(crate) fn prompts_of(base: &str, verb: &Element) -> Result<Vec<String>, String> {
    Ok(match &*verb.name {
        "Say" => split(&verb.text),
        "Play" => {
            let digits = verb.get("digits").unwrap_or_default().replace('W', "ww");
            let digits = digits
                .as_bytes()
                .chunks(DIGITS_MAX)
                .map(|part| format!("dtmf:{}", String::from_utf8_lossy(part)));

            let mut url = None;
            if !verb.text.is_empty() {
                let is_get = true;
                url = Some(Target::resolve(base, &verb.text, is_get)?.url);
            }
            if url.as_ref().is_some_and(|url| url.len() > LIST_BYTES_MAX) {
                return Err("the URL is longer than 4 KiB".to_owned());
            }

            digits.chain(url).collect()
        }
        _ => {
            let length = verb.number("length").unwrap_or(1);
            (0..length)
                .step_by(SILENCE_MAX as usize)
                .map(|start| format!("tone:silence:{}", SILENCE_MAX.min(length - start)))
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

/// Returns the prompts for the verb's next `play` command, after the first `skipped`.
fn next_prompts<'e>(
    base: &str,
    verb: &'e Element,
    mut skipped: usize,
) -> Result<PromptList<'e>, String> {
    let parts = if verb.name == "Gather" {
        &verb.children[..]
    } else {
        std::slice::from_ref(verb)
    };

    let mut list = PromptList::default();
    let mut bytes = 0;
    for part in parts {
        let prompts = prompts_of(base, part)?;
        let loops = part
            .number("loop")
            .map_or(1, |count| if count == 0 { LOOPS_MAX } else { count });
        let count = prompts.len() * loops as usize;
        let is_say = part.name == "Say";
        let voice = Voice {
            name: part.get("voice"),
            language: part.get("language"),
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
    pub(crate) fn start_prompts(&mut self, name: &str, mut verb: Element) -> Result<(), String> {
        let base = self.leg(name).program.url.clone();
        let mut is_playable = |part: &Element| match prompts_of(&base, part) {
            Ok(_) => true,
            Err(reason) => {
                self.warn(part.fault(&format!("{reason}; skipping it")));
                false
            }
        };
        verb.children.retain(&mut is_playable);

        if !is_playable(&verb) {
            self.defer(name, Activity::Next);
            return Ok(());
        }

        self.action(name, &verb)?;
        self.check_speech(&mut verb)?;
        self.play(name, verb, 0);
        Ok(())
    }

    /// Plays the verb's prompts from the index `first`. After the last, the verb has ended.
    pub(crate) fn play(&mut self, name: &str, verb: Element, first: usize) {
        // The rest of a verb whose prompt has failed would fail in the same way.
        let has_failed = first > 0 && self.event.get("prompt_failed").is_some();
        let skipped = if has_failed { ALL_PLAYED } else { first };
        let PromptList {
            prompts,
            voice,
            has_more,
        } = next_prompts(&self.leg(name).program.url, &verb, skipped).unwrap_or_default();

        let count = prompts.len();
        let is_gather = verb.name == "Gather";
        if count == 0 && !is_gather {
            if first == 0 {
                self.defer(name, Activity::Next);
            } else {
                self.run(name);
            }
            return;
        }

        if count > 0 {
            self.command(json!({
                "play": prompts, "voice": voice.name, "language": voice.language, "leg": name,
            }));
        }
        if is_gather {
            self.command_for(name, "collect", gather::collect_arguments(&verb, has_more));
        }
        let room = self.leg(name).room.as_ref();
        if room.is_some_and(|room| room.verb.flag("hangupOnStar", false)) {
            self.command_for(name, "collect", json!({"max": 1, "first_s": 0}));
        }

        self.on_answer(name);

        let leg = self.leg(name);
        let takes_no_time = has_failed || (count == 0 && gather::timeout(&verb) == 0);
        if !takes_no_time {
            leg.requests = 0;
        }
        let next = if is_gather && !has_more {
            ALL_PLAYED
        } else {
            first + count
        };
        leg.activity = Activity::Prompts(verb, next);
    }
}
