//! Runs a stream whose bot exchanges text, at the member that has the stream's sockets (SIP.md
//! S12.3). The messages are those of Twilio's ConversationRelay.
//!
//! A [`Dialogue`] makes all decisions. This module sends its requests to the speech servers.

mod dialogue;
mod messages;
mod speaker;

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use callring_apps::conversation::ConversationOptions;
use callring_apps::media_commands::{Speech, StreamPhase, StreamReport};
use callring_apps::remote::task_payloads::RESUMED_PARAMETER;
use callring_stream::{Output, Route, Start};
use callring_webhooks::EXCHANGE_TARGET;
use callring_webhooks::speech::recogniser::Clip;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use self::dialogue::{Dialogue, Request};
use self::speaker::PartId;
use super::host::HostedStream;
use super::listener::STALL_MAX_MS;
use super::protocol::{BotProtocol, Continuity};
use super::ticks::Ticks;
use crate::prompt::{AudioFile, PromptCache, display_name};

pub(super) struct Conversation {
    stream: Arc<HostedStream>,
    prompts: Arc<PromptCache>,
    dialogue: Dialogue,
    /// The requests that are in progress.
    recognition: Option<BoxFuture<'static, Result<String, String>>>,
    loads: Vec<(PartId, BoxFuture<'static, Result<Bytes, String>>)>,
    last_tick_at: u64,
    last_packet_at: u64,
}

impl Conversation {
    pub(super) fn new(
        stream: Arc<HostedStream>,
        prompts: Arc<PromptCache>,
        mut options: ConversationOptions,
    ) -> Self {
        let config = &stream.app.config;
        // The voices in TwiML are those of Twilio's providers, which the speech server lacks.
        if config.twiml.is_some() {
            options.voice.take_if(|name| !config.speech.has_voice(name));
            options
                .voices
                .retain(|_, name| config.speech.has_voice(name));
        }
        let stt = &mut options.progress.languages.stt;
        *stt = stt.take().or_else(|| config.speech.stt_language.clone());

        let mut dialogue = Dialogue::new(options, stream.params.token as u32);
        if stream.params.resumes.is_some() {
            dialogue.endpointer.settle();
        }
        Self {
            stream,
            prompts,
            dialogue,
            recognition: None,
            loads: Vec::new(),
            last_tick_at: 0,
            last_packet_at: 0,
        }
    }

    /// Logs a line of the conversation, which `callring dev` shows.
    fn trace(&self, arrow: char, text: &str) {
        if !self.stream.app.config.speech.is_confidential() {
            let key = self.stream.params.call;
            let conversation = format_args!("{arrow} {text}");
            tracing::trace!(target: EXCHANGE_TARGET, %key, conversation, "conversation");
        }
    }

    fn start(&mut self, request: Request) {
        let app = self.stream.app.clone();
        let call = self.stream.params.call;
        match request {
            Request::Recognise { samples, language } => {
                let clip = Clip {
                    samples: samples.into(),
                    language,
                    hints: self.dialogue.options.hints.clone(),
                };
                self.recognition = Some(Box::pin(async move {
                    match app.recognise_utterance(call, clip).await {
                        Ok(transcript) => Ok(transcript.text),
                        Err(error) => Err(error.to_string()),
                    }
                }));
            }
            Request::Load {
                id,
                prompt,
                is_shared,
            } => {
                let name = display_name(&app.config, &prompt);
                self.trace(
                    '←',
                    Speech::parse(&prompt).map_or(&name, |speech| speech.text),
                );

                let prompts = self.prompts.clone();
                let load = async move {
                    let audio = match is_shared {
                        true => prompts.load_for_playing(&app, call, &prompt).await,
                        false => prompts.synthesise_once(&app, &prompt).await,
                    };
                    match &audio {
                        Ok(_) => app.prompt_started(&name),
                        Err(error) => app.prompt_failed(call, &name, error),
                    }
                    audio.map(AudioFile::into_pcmu)
                };
                self.loads.push((id, Box::pin(load)));
            }
        }
    }
}

impl BotProtocol for Conversation {
    fn output(&mut self) -> &mut Output {
        &mut self.dialogue.output
    }

    fn set_route(&mut self, route: Route) {
        self.dialogue.output.set_route(route);
    }

    fn on_packet(&mut self, source: SocketAddr, bytes: &[u8], now: u64) -> bool {
        let is_from_engine = self.dialogue.output.route().sources[0] == Some(source);
        if is_from_engine {
            self.last_packet_at = now;
            self.dialogue.on_packet(bytes, now);
        }
        is_from_engine
    }

    fn on_digit(&mut self, digit: char) {
        self.dialogue.on_digit(digit);
    }

    fn on_tick(&mut self, now: u64) {
        if now > std::mem::replace(&mut self.last_tick_at, now) + STALL_MAX_MS {
            self.dialogue.endpointer.settle();
        }
        self.dialogue.on_tick(now);
    }

    fn last_packet_at(&self) -> Option<u64> {
        self.dialogue.output.route().sources[0].map(|_| self.last_packet_at)
    }

    fn on_connected(&mut self, mut start: Start, continuity: Continuity, now: u64) {
        // The `setup` message has fields of its own for the other parameters of callring.
        let is_own = |name: &str| name.starts_with("callring_") && name != RESUMED_PARAMETER;
        start.parameters.retain(|name, _| !is_own(name));

        let identifiers = [
            ("sessionId", start.call_sid.replacen("CA", "VX", 1)),
            ("accountSid", start.account_sid),
            ("callSid", start.call_sid),
        ];
        self.dialogue.on_connected(identifiers, &start.parameters);
        if continuity == Continuity::First {
            self.dialogue.greet(now);
        }
    }

    fn on_disconnected(&mut self, _: bool) {
        self.dialogue.on_disconnected();
    }

    /// The protocol has no message for that.
    fn stop(&mut self) {}

    fn on_message(&mut self, text: &str, _: usize, now: u64) -> Result<(), String> {
        self.dialogue.on_message(text, now)
    }

    fn poll_message(&mut self) -> Option<String> {
        let message = self.dialogue.poll_message()?;
        self.trace('→', &message);
        Some(message)
    }

    fn queued_bytes(&self) -> usize {
        self.dialogue.speaker.audio_bytes()
    }

    fn is_playing(&mut self) -> bool {
        self.dialogue.speaker.is_busy() && self.dialogue.output.is_sending()
    }

    fn poll_requests(&mut self, context: &mut Context<'_>, clock: &Ticks) -> Poll<()> {
        let now = clock.now();
        while let Some(request) = self.dialogue.poll_request(now) {
            self.start(request);
        }

        if let Some(recognition) = &mut self.recognition
            && let Poll::Ready(result) = recognition.poll_unpin(context)
        {
            self.recognition = None;
            self.dialogue.on_recognised(result);
            return Poll::Ready(());
        }

        // Dropping a request for speech that was interrupted frees the server.
        self.loads
            .retain(|(id, _)| self.dialogue.speaker.awaits(*id));
        for (index, (id, load)) in self.loads.iter_mut().enumerate() {
            if let Poll::Ready(result) = load.poll_unpin(context) {
                self.dialogue.on_loaded(*id, result);
                drop(self.loads.remove(index));
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    fn update_report(&mut self, report: &mut StreamReport) -> bool {
        let progress = self.dialogue.progress();
        let has_changed = report.conversation.as_ref() != Some(progress);
        if has_changed {
            report.conversation = Some(progress.clone());
            report.has_ended |= progress.handoff.is_some();
        }
        has_changed
    }

    fn outcome(&self) -> Option<StreamPhase> {
        self.dialogue.outcome()
    }
}
