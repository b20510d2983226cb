//! Takes turns between a caller and a bot that exchanges text. It does no IO.
//!
//! The caller's utterances and the bot's text become [`Request`]s to the speech servers. The
//! caller's speech or digits interrupt the bot, which is then sent the text that was heard. Times
//! are in ms.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use callring_apps::conversation::{ConversationOptions, ConversationReport, InfoKind, Inputs};
use callring_apps::media_commands::{Speech, StreamPhase};
use callring_stream::{Endpointer, Output, Turn};
use serde_json::json;

use super::messages::{BotMessage, HostMessage, LOOPS_MAX};
use super::speaker::{Manner, PartId, Source, Speaker};

/// Twilio's error code for an invalid message.
const INVALID_MESSAGE: u32 = 64_107;
/// The conversation fails after this many invalid messages in a row.
const INVALID_MAX: u32 = 10;
/// The utterances that wait for the recogniser.
const UTTERANCES_MAX: usize = 4;
/// The messages that wait for a connection.
const UNSENT_MAX: usize = 64;
/// A caller who has paused for longer does not interrupt speech that starts in that pause.
const INTERRUPTING_PAUSE_MAX_MS: u64 = 200;
/// After lost audio, speech counts once the caller has paused for this long. Unlike a `collect`, a
/// conversation repeats no prompt, so it must not miss an utterance that begins soon after.
const SETTLING_PAUSE_MS: u64 = 250;

/// A request to another server.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Pass the result to [`Dialogue::on_recognised`]. Only one is open at a time.
    Recognise {
        samples: Vec<i16>,
        language: Option<String>,
    },
    /// Pass the result to [`Dialogue::on_loaded`].
    Load {
        id: PartId,
        prompt: String,
        /// Whether other calls are likely to play it too.
        is_shared: bool,
    },
}

pub(super) struct Dialogue {
    pub(super) options: ConversationOptions,
    pub(super) output: Output,
    pub(super) endpointer: Endpointer,
    pub(super) speaker: Speaker,
    utterances: VecDeque<Vec<i16>>,
    is_recognising: bool,
    /// The messages for the bot.
    messages: VecDeque<String>,
    is_connected: bool,
    /// Whether the bot has been told that the queue is full, since it last accepted a message.
    has_reported_overflow: bool,
    invalid_in_a_row: u32,
    /// Whether the bot and the caller were speaking at the last tick.
    were_speaking: [bool; 2],
}

impl Dialogue {
    pub(super) fn new(options: ConversationOptions, ssrc: u32) -> Self {
        let mut endpointer = Endpointer::new(options.pause_ms);
        endpointer.set_settling_pause(SETTLING_PAUSE_MS);
        Self {
            output: Output::new(ssrc),
            endpointer,
            options,
            speaker: Speaker::default(),
            utterances: VecDeque::new(),
            is_recognising: false,
            messages: VecDeque::new(),
            is_connected: false,
            has_reported_overflow: false,
            invalid_in_a_row: 0,
            were_speaking: [false; 2],
        }
    }

    pub(super) const fn progress(&self) -> &ConversationReport {
        &self.options.progress
    }

    const fn has_ended(&self) -> bool {
        self.progress().handoff.is_some()
    }

    /// Returns the stream's last phase, once the bot's messages have determined that.
    pub(super) fn outcome(&self) -> Option<StreamPhase> {
        if self.invalid_in_a_row >= INVALID_MAX {
            let reason = format!("{INVALID_MESSAGE}: {INVALID_MAX} messages in a row were invalid");
            return Some(StreamPhase::Failed(reason));
        }
        self.has_ended().then_some(StreamPhase::Closed)
    }

    /// Queues `setup`, before what the caller has said without a connection.
    pub(super) fn on_connected(
        &mut self,
        identifiers: [(&str, String); 3],
        parameters: &BTreeMap<String, String>,
    ) {
        let mut setup = json!({
            "type": "setup", "parentCallSid": "", "forwardedFrom": "", "callerName": "",
            "callType": "PSTN", "callStatus": "IN-PROGRESS", "customParameters": parameters,
        });
        let known = self.options.setup.iter();
        let known = known.map(|(name, value)| (name.as_str(), value.clone()));
        for (name, value) in identifiers.into_iter().chain(known) {
            setup[name] = value.into();
        }

        self.messages.push_front(setup.to_string());
        self.is_connected = true;
    }

    pub(super) fn greet(&mut self, now: u64) {
        let greeting = Source::Text {
            text: self.options.greeting.clone(),
            language: None,
            is_greeting: true,
        };
        let manner = Manner {
            interrupted_by: self.options.greeting_interrupted_by,
            is_preemptible: false,
        };
        let queued = self.queue(greeting, manner, true, now);
        queued.expect("a greeting fits into the empty queue");
    }

    /// Ends the connection. The complete text that has arrived is still spoken.
    pub(super) fn on_disconnected(&mut self) {
        self.is_connected = false;
        self.speaker.finish();
    }

    pub(super) fn poll_message(&mut self) -> Option<String> {
        self.messages.pop_front_if(|_| self.is_connected)
    }

    fn send(&mut self, message: &HostMessage<'_>) {
        if self.is_connected || self.messages.len() < UNSENT_MAX {
            self.messages.push_back(json!(message).to_string());
        }
    }

    fn send_error(&mut self, description: &str) {
        self.send(&HostMessage::Error { description });
    }

    fn send_info(&mut self, kind: InfoKind, name: &'static str, value: &str) {
        if self.options.events.contains(&kind) {
            self.send(&HostMessage::Info { name, value });
        }
    }

    /// Handles a message from the bot. The error is why it is ignored, which the bot is sent too.
    pub(super) fn on_message(&mut self, text: &str, now: u64) -> Result<(), String> {
        if self.outcome().is_some() {
            return Ok(());
        }

        let message = BotMessage::parse(text).inspect_err(|reason| {
            self.invalid_in_a_row += 1;
            self.send_error(&format!(
                "Invalid message received ({INVALID_MESSAGE}): {reason}"
            ));
        })?;
        self.invalid_in_a_row = 0;

        let result = self.apply(message, now);
        let has_reported = std::mem::replace(&mut self.has_reported_overflow, result.is_err());
        if let (Err(reason), false) = (result, has_reported) {
            self.send_error(&format!("Messages are ignored: {reason}"));
        }
        Ok(result?)
    }

    fn manner(&self, interruptible: Option<bool>, preemptible: Option<bool>) -> Manner {
        Manner {
            interrupted_by: match (interruptible, self.options.interrupted_by) {
                (Some(false), _) => Inputs::None,
                (Some(true), Inputs::None) => Inputs::Any,
                (_, default) => default,
            },
            is_preemptible: preemptible.unwrap_or(self.options.is_preemptible),
        }
    }

    fn queue(
        &mut self,
        source: Source,
        manner: Manner,
        is_last: bool,
        now: u64,
    ) -> Result<(), &'static str> {
        self.speaker
            .push(source, manner, is_last, &mut self.output, now)
    }

    fn apply(&mut self, message: BotMessage, now: u64) -> Result<(), &'static str> {
        let progress = &mut self.options.progress;
        match message {
            BotMessage::Text {
                token,
                last,
                lang,
                interruptible,
                preemptible,
            } => {
                let source = Source::Text {
                    text: token.replace(|letter: char| letter.is_control() && letter != '\n', " "),
                    language: lang.or_else(|| progress.languages.tts.clone()),
                    is_greeting: false,
                };
                let manner = self.manner(interruptible, preemptible);
                return self.queue(source, manner, last == Some(true), now);
            }
            BotMessage::Play {
                source: url,
                loops,
                interruptible,
                preemptible,
            } => {
                let loops = loops.map_or(1, |count| if count == 0 { LOOPS_MAX } else { count });
                let manner = self.manner(interruptible, preemptible);
                return self.queue(Source::Url { url, loops }, manner, true, now);
            }
            BotMessage::SendDigits { digits } => {
                let manner = self.manner(Some(false), Some(false));
                return self.queue(Source::Digits(digits.replace('W', "ww")), manner, true, now);
            }
            BotMessage::Language {
                tts_language,
                transcription_language,
            } => {
                let languages = &mut progress.languages;
                languages.tts = tts_language.or(languages.tts.take());
                languages.stt = transcription_language.or(languages.stt.take());
            }
            BotMessage::End { handoff_data } => {
                progress.handoff = Some(handoff_data.unwrap_or_default());
                self.speaker.finish();
            }
        }
        Ok(())
    }

    /// Stops the bot's speech, and reports what the caller has heard of it.
    fn interrupt(&mut self) {
        let heard = self.speaker.interrupt(&mut self.output);
        self.send(&HostMessage::Interrupt {
            utterance_until_interrupt: &heard.text,
            duration_until_interrupt_ms: heard.ms,
        });
    }

    /// Handles a digit that the caller has sent.
    pub(super) fn on_digit(&mut self, digit: char) {
        if self.has_ended() {
            return;
        }

        match self.speaker.manner() {
            Some(manner) if manner.interrupted_by.has_digits() => self.interrupt(),
            Some(_) if !self.options.reported_while_speaking.has_digits() => return,
            _ => {}
        }
        if self.options.reports_digits {
            self.speaker.abandon_interrupted();
            self.send(&HostMessage::Dtmf { digit });
        }
    }

    /// Handles an RTP packet from the engine.
    pub(super) fn on_packet(&mut self, bytes: &[u8], now: u64) {
        self.output.on_engine_packet();
        let route = self.output.route();
        let outcome = self
            .endpointer
            .on_packet(bytes, route.event_payload_type, now);

        if let Some(digit) = outcome.digit.filter(|_| !route.muted[0]) {
            self.on_digit(digit);
        }
    }

    /// Returns whether the caller's speech counts at this moment.
    fn is_listening(&self) -> bool {
        let route = self.output.route();
        let takes_speech = |manner: Manner| {
            manner.interrupted_by.has_speech() || self.options.reported_while_speaking.has_speech()
        };
        // An utterance that has begun before the bot's speech is completed.
        let is_ignored = self.output.is_playing()
            && self.endpointer.turn() != Turn::Speaking
            && !self.speaker.manner().is_none_or(takes_speech);
        !route.is_paused && !route.muted[0] && !is_ignored && !self.has_ended()
    }

    pub(super) fn on_tick(&mut self, now: u64) {
        self.output.on_tick(now);
        while let Some(text) = self.speaker.pop_played(&self.output) {
            if !text.is_empty() {
                self.send_info(InfoKind::TokensPlayed, "tokensPlayed", &text);
            }
        }

        self.endpointer.set_prompted(self.output.is_playing());
        self.endpointer.set_suspended(!self.is_listening());
        self.endpointer.on_tick(now);
        let is_caller_speaking = self.endpointer.turn() == Turn::Speaking;
        let may_interrupt = |manner: Manner| manner.interrupted_by.has_speech();
        if is_caller_speaking
            && self.endpointer.pause_ms() <= INTERRUPTING_PAUSE_MAX_MS
            && self.speaker.manner().is_some_and(may_interrupt)
        {
            self.interrupt();
        }

        if self.endpointer.take_discarded() {
            self.speaker.abandon_interrupted();
            self.send_error("An utterance is discarded, because some of its audio was lost.");
        }
        match self.endpointer.take_utterance() {
            Some(_) if self.utterances.len() >= UTTERANCES_MAX => {
                self.send_error("An utterance is discarded, because the recogniser is too slow.");
            }
            utterance => self.utterances.extend(utterance),
        }
        self.speaker.feed(&mut self.output);
        self.report_speakers([self.speaker.has_begun(), is_caller_speaking]);
    }

    fn report_speakers(&mut self, are_speaking: [bool; 2]) {
        let before = std::mem::replace(&mut self.were_speaking, are_speaking);
        for (side, name) in ["agentSpeaking", "clientSpeaking"].into_iter().enumerate() {
            if are_speaking[side] != before[side] {
                let value = if are_speaking[side] { "on" } else { "off" };
                self.send_info(InfoKind::SpeakerEvents, name, value);
            }
        }
    }

    fn voice(&self, language: &str) -> &str {
        let mut voices = self.options.voices.iter();
        let own = voices.find(|(tag, _)| tag.eq_ignore_ascii_case(language));
        let voice = own.map(|(_, voice)| voice).or(self.options.voice.as_ref());
        voice.map_or("", String::as_str)
    }

    /// Returns the next request that is due.
    pub(super) fn poll_request(&mut self, now: u64) -> Option<Request> {
        if let Some(samples) = self.utterances.pop_front_if(|_| !self.is_recognising) {
            self.is_recognising = true;
            let language = self.progress().languages.stt.clone();
            return Some(Request::Recognise { samples, language });
        }

        let (id, source) = self.speaker.poll_load(now)?;
        let (prompt, is_shared) = match source {
            Source::Text {
                text,
                language,
                is_greeting,
            } => {
                let default = self.progress().languages.tts.as_deref();
                // Twilio's `multi` leaves the language to the server.
                let language = language
                    .as_deref()
                    .or(default)
                    .filter(|tag| *tag != "multi");
                let language = language.unwrap_or_default();
                let prompt = Speech::prompt(text.trim(), self.voice(language), language);
                (prompt, is_greeting)
            }
            Source::Url { url, .. } => (url, true),
            Source::Digits(_) => unreachable!("digits need no audio"),
        };
        Some(Request::Load {
            id,
            prompt,
            is_shared,
        })
    }

    /// Handles the text of an utterance, which is empty if that had no words.
    pub(super) fn on_recognised(&mut self, result: Result<String, String>) {
        self.is_recognising = false;
        let is_waiting = self.utterances.is_empty() && self.endpointer.turn() == Turn::Waiting;
        match result.as_deref() {
            // A noise has interrupted the bot, which has no prompt to respond to.
            Ok("") if is_waiting => self.speaker.resume_interrupted(),
            Ok("") => {}
            _ => self.speaker.abandon_interrupted(),
        }

        let language = self.progress().languages.stt.clone().unwrap_or_default();
        match result {
            Ok(text) if text.is_empty() => {}
            Ok(text) => self.send(&HostMessage::Prompt {
                voice_prompt: &text,
                lang: &language,
                last: true,
            }),
            Err(error) => self.send_error(&format!("An utterance is not recognised: {error}")),
        }
    }

    /// Handles the PCMU of a part.
    pub(super) fn on_loaded(&mut self, id: PartId, result: Result<Bytes, String>) {
        if let (Err(error), true) = (&result, self.speaker.awaits(id)) {
            self.send_error(&format!("Audio is skipped: {error}"));
        }
        self.speaker.on_loaded(id, result.ok());
        self.speaker.feed(&mut self.output);
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
