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

/// Splits a text into parts that a speech server gets at once, if possible after a sentence.
fn split(mut text: &str) -> Vec<String> {
    let mut parts = Vec::new();
    while !text.is_empty() {
        let head = &text[..text.floor_char_boundary(TEXT_MAX)];
        let end = head
            .rfind(". ")
            .map(|at| at + 1)
            .or(head.rfind(' '))
            .filter(|_| head.len() < text.len());
        let (part, rest) = text.split_at(end.unwrap_or(head.len()));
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
            let url = Some(&verb.text)
                .filter(|one| !one.is_empty())
                .map(|one| Target::resolve(base, one, true));
            let url = url.transpose()?.map(|target| target.url);
            if url.as_ref().is_some_and(|url| url.len() > LIST_BYTES_MAX) {
                return Err("the URL is longer than 4 KiB".to_owned());
            }
            digits.chain(url).collect()
        }
        _ => {
            let length = verb.number("length").unwrap_or(1);
            let starts = (0..length).step_by(SILENCE_MAX as usize);
            starts
                .map(|at| format!("tone:silence:{}", SILENCE_MAX.min(length - at)))
                .collect()
        }
    })
}

/// The next prompts of a verb that have the same voice, and whether others follow.
#[derive(Default)]
struct List<'e> {
    prompts: Vec<String>,
    manner: [Option<&'e str>; 2],
    has_more: bool,
}

fn list<'e>(base: &str, verb: &'e Element, mut skipped: usize) -> Result<List<'e>, String> {
    let parts = if verb.name == "Gather" {
        &verb.children[..]
    } else {
        std::slice::from_ref(verb)
    };
    let (mut list, mut bytes) = (List::default(), 0);
    for part in parts {
        let prompts = prompts_of(base, part)?;
        let loops = part
            .number("loop")
            .map_or(1, |count| if count == 0 { LOOPS_MAX } else { count });
        let count = prompts.len() * loops as usize;
        let manner = ["voice", "language"].map(|name| part.get(name));
        for prompt in (skipped..count).map(|at| &prompts[at % prompts.len()]) {
            bytes += prompt.len();
            let is_full = list.prompts.len() == LIST_MAX || bytes > LIST_BYTES_MAX;
            let is_spoken = list.prompts.iter().any(|one| one.starts_with("say:"));
            if is_full || part.name == "Say" && is_spoken && manner != list.manner {
                return Ok(List {
                    has_more: true,
                    ..list
                });
            }
            list.manner = if part.name == "Say" {
                manner
            } else {
                list.manner
            };
            list.prompts.push(prompt.clone());
        }
        skipped = skipped.saturating_sub(count);
    }
    Ok(list)
}

impl Interpreter<'_> {
    pub(crate) fn start_prompts(&mut self, name: &str, mut verb: Element) -> Result<(), String> {
        let base = self.leg(name).program.url.clone();
        let mut is_playable = |part: &Element| {
            let warn = |reason: &String| self.warn(part.fault(&format!("{reason}; skipping it")));
            prompts_of(&base, part).inspect_err(warn).is_ok()
        };
        verb.children.retain(&mut is_playable);
        if !is_playable(&verb) {
            self.defer(name, Activity::Next);
            return Ok(());
        }

        self.target(name, &verb, ["action", "method"])?;
        self.check_speech(&mut verb)?;
        self.play(name, verb, 0);
        Ok(())
    }

    /// Plays the verb's prompts from the one with this index. After the last, the verb has ended.
    pub(crate) fn play(&mut self, name: &str, verb: Element, at: usize) {
        // The rest of a verb whose prompt has failed would fail in the same way.
        let has_failed = at > 0 && self.event.get("prompt_failed").is_some();
        let found = list(
            &self.leg(name).program.url,
            &verb,
            if has_failed { usize::MAX } else { at },
        );
        let List {
            prompts,
            manner: [voice, language],
            has_more,
        } = found.unwrap_or_default();
        let (count, is_gather) = (prompts.len(), verb.name == "Gather");
        if count == 0 && !is_gather {
            return if at == 0 {
                self.defer(name, Activity::Next);
            } else {
                self.run(name);
            };
        }
        if count > 0 {
            self.command(
                json!({"play": prompts, "voice": voice, "language": language, "leg": name}),
            );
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
        leg.requests *= u8::from(has_failed || count == 0 && gather::timeout(&verb) == 0);
        leg.activity = Activity::Prompts(
            verb,
            if is_gather && !has_more {
                usize::MAX
            } else {
                at + count
            },
        );
    }
}
