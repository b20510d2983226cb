//! Runs the audio stream that recognises a leg's speech, at the member that has the stream's RTP
//! socket (SIP.md S12.1).
//!
//! The [`Endpointer`] finds where each utterance in the RTP begins and ends. This task sends a
//! finished utterance to the recogniser, and reports the transcript to the call. The stream can
//! serve several of the application's `collect` commands in turn, which [`SpeechOptions::number`]
//! tells apart.
//!
//! After audio may have been lost, the endpointer *settles*: it discards speech until the next
//! pause, so that a fragment of an utterance does not become the result.

use std::net::UdpSocket;
use std::sync::Arc;

use callring_apps::media_commands::{Release, StreamPhase};
use callring_apps::speech::{SpeechOptions, SpeechStage, Transcript};
use callring_runtime::util::locked;
use callring_stream::{Endpointer, Turn};
use callring_webhooks::speech::recogniser::Clip;
use futures_util::future::{BoxFuture, OptionFuture};

use super::host::HostedStream;
use super::listener::{Listener, STALL_MAX_MS};
use super::ticks::Ticks;

/// After this many utterances without text, the result is an empty transcript.
const BLANKS_MAX: u32 = 3;
/// If a prompt has just ended when the stream opens, a voice in this many ms may be its echo.
const OPENING_ECHO_MS: u64 = 200;

pub(super) struct RecognitionTask {
    stream: Arc<HostedStream>,
    listener: Listener,
    options: SpeechOptions,
    endpointer: Endpointer,
    /// The request to the recogniser that is in progress.
    request: Option<BoxFuture<'static, Result<Transcript, String>>>,
    /// The utterances of the current `collect` in which the recogniser has found no text.
    blanks: u32,
    /// Whether the current `collect` has its result.
    is_done: bool,
    last_tick_at: u64,
}

impl RecognitionTask {
    pub(super) fn new(
        stream: Arc<HostedStream>,
        socket: UdpSocket,
        options: SpeechOptions,
    ) -> Self {
        let mut endpointer = Endpointer::new(options.pause_ms);
        if options.is_renewed || stream.params.resumes.is_some() {
            endpointer.settle();
        }

        let task = Self {
            listener: Listener::new(&stream, socket),
            stream,
            options,
            endpointer,
            request: None,
            blanks: 0,
            is_done: false,
            last_tick_at: 0,
        };

        // The call fetches this status when it opens the stream, so it needs no notification.
        let mut state = locked(&task.stream.state);
        let url = task.stream.app.config.speech.stt_url.as_ref();
        state.status.url = url.map(ToString::to_string).unwrap_or_default();
        state.status.phase = StreamPhase::Connected;
        state.report.speech = Some(task.stage());
        state.speech.clone_from(&task.options);
        drop(state);
        task
    }

    /// Runs until the call no longer uses the stream.
    pub(super) async fn run(mut self, mut ticks: Ticks) -> Result<!, Release> {
        loop {
            tokio::select! {
                () = ticks.next() => {}
                Some(result) = OptionFuture::from(self.request.as_mut()) => self.on_result(result),
            }
            self.on_tick(ticks.now())?;
        }
    }

    fn stage(&self) -> SpeechStage {
        match self.endpointer.turn() {
            _ if self.request.is_some() => SpeechStage::Speaking,
            Turn::Speaking => SpeechStage::Speaking,
            Turn::Settling => SpeechStage::Settling,
            Turn::Waiting => SpeechStage::Waiting,
        }
    }

    /// Stores a new stage in the stream's status and notifies the call, unless the call has started
    /// another `collect`.
    fn report(&mut self, phase: StreamPhase, stage: SpeechStage) {
        let mut state = locked(&self.stream.state);
        if state.speech.number == self.options.number
            && state.report.speech.as_ref() != Some(&stage)
        {
            state.status.phase = phase;
            state.report.speech = Some(stage);
            self.listener.reporter.state.on_report();
        }
    }

    fn on_result(&mut self, result: Result<Transcript, String>) {
        self.request = None;
        let (phase, transcript) = match result {
            Ok(transcript) if transcript.text.is_empty() && self.blanks + 1 < BLANKS_MAX => {
                self.blanks += 1;
                return;
            }
            Ok(transcript) => (StreamPhase::Closed, transcript),
            Err(error) => (StreamPhase::Failed(error), Transcript::default()),
        };

        self.is_done = true;
        self.report(phase, SpeechStage::Done(transcript));
    }

    fn on_tick(&mut self, now: u64) -> Result<(), Release> {
        let mut state = locked(&self.stream.state);
        let has_route = self.listener.update(&mut state, now)?;
        // The call has started another `collect`.
        if state.speech.number != self.options.number {
            self.options.clone_from(&state.speech);
            self.endpointer.set_pause(self.options.pause_ms);
            self.request = None;
            self.blanks = 0;
            self.is_done = false;
        }

        let may_have_echo = self.options.follows_prompt && now < OPENING_ECHO_MS;
        self.endpointer
            .set_prompted(state.speech.is_prompted || may_have_echo);
        drop(state);

        if has_route {
            self.receive(now);
            self.analyse(now);
        }

        self.last_tick_at = now;
        self.listener.reporter.on_tick(now)
    }

    fn receive(&mut self, now: u64) {
        self.listener.receive(now, |packet, events| {
            if self
                .endpointer
                .on_packet(packet, events, now)
                .follows_outage
            {
                self.request = None;
                self.is_done = false;
            }
        });
    }

    /// Advances the endpointer, and sends a finished utterance to the recogniser.
    fn analyse(&mut self, now: u64) {
        self.endpointer
            .set_suspended(self.listener.route.is_paused || self.is_done);
        self.endpointer.on_tick(now);
        if self.is_done {
            return;
        }
        if now > self.last_tick_at + STALL_MAX_MS {
            self.endpointer.settle();
        }

        if self.listener.route.is_paused {
            self.request = None;
        } else if self.request.is_none()
            && let Some(samples) = self.endpointer.take_utterance()
        {
            let app = self.stream.app.clone();
            let call = self.stream.params.call;
            let clip = Clip {
                samples: samples.into(),
                language: self.options.language.clone(),
                hints: self.options.hints.clone(),
            };
            self.request = Some(Box::pin(async move {
                app.recognise_utterance(call, clip)
                    .await
                    .map_err(|error| error.to_string())
            }));
        }
        self.report(StreamPhase::Connected, self.stage());
    }
}
