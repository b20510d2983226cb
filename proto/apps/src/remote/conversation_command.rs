//! The arguments of the `conversation` command, which is a `stream` that carries text.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::arguments::{
    self, Language, Name, PAUSE_DEFAULT, Seconds, StringList, check_pause, check_prompt, ensure,
    join_hints,
};
use crate::media::commands::SAY_PREFIX;
use crate::media::conversation::{
    ConversationOptions, ConversationReport, InfoKind, Inputs, Languages,
};
use crate::media::speech::HINTS_MAX;

const VOICES_MAX: usize = 32;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConversationCommand {
    #[serde(default)]
    url: StringList,
    #[serde(default)]
    parameters: BTreeMap<String, String>,
    connect_first: Option<bool>,
    greeting: Option<String>,
    language: Option<Language>,
    tts_language: Option<Language>,
    stt_language: Option<Language>,
    voice: Option<Name>,
    #[serde(default)]
    voices: BTreeMap<Language, Name>,
    #[serde(default)]
    hints: Vec<String>,
    pause_s: Option<Seconds>,
    interruptible: Option<Inputs>,
    greeting_interruptible: Option<Inputs>,
    report_while_speaking: Option<Inputs>,
    #[serde(default)]
    preemptible: bool,
    digits: Option<bool>,
    #[serde(default)]
    events: Vec<InfoKind>,
}

impl ConversationCommand {
    fn check(&self) -> Result<(), String> {
        if let Some(text) = &self.greeting {
            check_prompt(&[SAY_PREFIX, text].concat())
                .map_err(|reason| format!("greeting: {reason}"))?;
        }
        check_pause(self.pause_s)?;
        let hints = join_hints(&self.hints);
        ensure(hints.len() <= HINTS_MAX, "hints: more than 2 KiB")?;
        ensure(self.voices.len() <= VOICES_MAX, "voices: more than 32")
    }

    /// Checks the arguments, and returns the stream that they stand for.
    pub(super) fn into_stream(self) -> Result<arguments::Stream, String> {
        self.check()?;

        let common = self.language.map(|tag| tag.0);
        let or_common = |own: Option<Language>| own.map(|tag| tag.0).or_else(|| common.clone());
        let languages = Languages {
            tts: or_common(self.tts_language),
            stt: or_common(self.stt_language),
        };
        let interrupted_by = self.interruptible.unwrap_or(Inputs::Any);
        let voices = self.voices.into_iter();
        let options = ConversationOptions {
            setup: BTreeMap::new(),
            greeting: self.greeting.unwrap_or_default(),
            greeting_interrupted_by: self.greeting_interruptible.unwrap_or(interrupted_by),
            interrupted_by,
            reported_while_speaking: self.report_while_speaking.unwrap_or_default(),
            reports_digits: self.digits.unwrap_or(true),
            is_preemptible: self.preemptible,
            pause_ms: self.pause_s.map_or(PAUSE_DEFAULT, |pause| pause.0),
            hints: join_hints(&self.hints),
            voice: self.voice.map(|name| name.0),
            voices: voices.map(|(tag, name)| (tag.0, name.0)).collect(),
            events: self.events,
            progress: ConversationReport {
                languages,
                handoff: None,
            },
        };

        Ok(arguments::Stream {
            url: self.url,
            parameters: self.parameters,
            connect_first: self.connect_first,
            conversation: Some(Box::new(options)),
            ..arguments::Stream::default()
        })
    }
}
