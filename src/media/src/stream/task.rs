//! Runs one audio stream at its host. It moves audio between the RTP socket and a bot, and connects
//! to the next bot URL when that bot fails.
//!
//! The messages and the audio queue are in a [`BotProtocol`]. The task must serve
//! the RTP socket and its 20 ms ticks in every phase, also while it has no bot, so each wait goes
//! through [`StreamTask::next_input`]. That returns a [`Release`] as its error once the call no
//! longer uses the stream, which ends the task.

use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use callring_apps::media_commands::{Release, StreamPhase};
use callring_apps::remote::task_payloads::{RESUMED_PARAMETER, STREAM_SID_PARAMETER};
use callring_runtime::service_errors::{Service, ServiceKind};
use callring_runtime::util::{locked, spawn};
use callring_stream::Start;
use callring_twiml::{call_sid, leg_number};
use callring_webhooks::stream_config::OnDisconnect;
use callring_webhooks::{BotUrl, default_account_sid};
use tokio::io::ReadBuf;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep};
use tungstenite::Message;
use tungstenite::protocol::frame::coding::CloseCode;

use super::connect::{ConnectContext, ConnectedBot, RETRY_DELAY, connect, report_failure};
use super::connection::{Connection, Disconnect, is_accepting};
use super::host::HostedStream;
use super::protocol::{BotProtocol, Continuity};
use super::reporter::Reporter;
use super::ticks::Ticks;
use crate::engine::Engines;

/// The time without a bot after which the `hold` prompt starts.
const HOLD_AFTER: Duration = Duration::from_millis(300);
/// The time in which a bot's process that has crashed closes its listening socket.
const EXIT_TIME: Duration = Duration::from_millis(100);
/// A stream fails when this many connections in a row were lost before `STABLE_AFTER`.
const LOSSES_MAX: u32 = 10;
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// The limit on the bytes that one stream has queued: ten minutes.
const QUEUE_BYTES_MAX: usize = 4_800_000;
/// Replaces [`QUEUE_BYTES_MAX`] while all the node's queues together exceed `NODE_QUEUE_BYTES_MAX`:
/// ten seconds.
const REDUCED_QUEUE_BYTES_MAX: usize = 80_000;
const NODE_QUEUE_BYTES_MAX: usize = 128 << 20;
/// The number of different errors that are reported for the messages of one stream.
const ERRORS_MAX: usize = 8;

/// What [`StreamTask::next_input`] has handled.
enum Input {
    Tick,
    Packet,
    /// The end of a request to a speech server.
    Response,
}

pub(super) struct StreamTask {
    stream: Arc<HostedStream>,
    socket: UdpSocket,
    protocol: Box<dyn BotProtocol>,
    reporter: Reporter,
    ticks: Ticks,
    engines: Engines,
    /// Whether all engines were down at the latest tick.
    were_engines_down: bool,
    /// This stream's part of the node's queued bytes.
    queued: usize,
    /// The errors in the bot's messages that have been reported.
    errors: Vec<String>,
}

impl StreamTask {
    pub(super) fn new(
        stream: Arc<HostedStream>,
        protocol: Box<dyn BotProtocol>,
        socket: UdpSocket,
        reporter: Reporter,
        ticks: Ticks,
        engines: Engines,
    ) -> Self {
        Self {
            stream,
            socket,
            protocol,
            reporter,
            ticks,
            engines,
            were_engines_down: false,
            queued: 0,
            errors: Vec::new(),
        }
    }

    /// Runs until the call no longer uses the stream.
    pub(super) async fn run(mut self) -> Result<!, Release> {
        // Wait for the call's first update, which follows the attachment of the stream to the
        // engine. Connecting earlier could end a conversation that the call still uses, because a
        // bot may close the call's previous connection as soon as it gets a new one.
        while locked(&self.stream.state).version.is_none() {
            self.next_input().await?;
        }

        let end = self.serve_bots().await?;
        self.protocol
            .update_report(&mut locked(&self.stream.state).report);
        if end == StreamPhase::Closed && self.protocol.is_playing() {
            // The bot has ended the stream, but its last audio is still playing. The call must
            // store that end now. If this host failed meanwhile, the next would otherwise resume
            // the stream.
            locked(&self.stream.state).report.has_ended = true;
            self.reporter.state.on_report();
        }
        // The audio that the bot has already sent is played to its end.
        while self.protocol.is_playing() {
            self.next_input().await?;
        }

        if end != StreamPhase::Closed {
            locked(&self.stream.app.stream_counters).failed += 1;
        }
        self.set_phase(end);

        // The call fetches the last phase, and then releases the stream.
        loop {
            self.next_input().await?;
        }
    }

    fn now(&self) -> u64 {
        self.ticks.now()
    }

    fn set_phase(&mut self, phase: StreamPhase) {
        self.reporter.state.on_phase(&phase);
        locked(&self.stream.state).status.phase = phase;
    }

    /// Serves one bot after the other, and returns the stream's last phase.
    async fn serve_bots(&mut self) -> Result<StreamPhase, Release> {
        let stream = self.stream.clone();
        // The connections in a row that were lost before `STABLE_AFTER`.
        let mut losses = 0;
        // Whether the previous connection has ended without a close frame.
        let mut was_dropped = false;

        // Begin with the URL that the previous host used, since that bot may still have the
        // conversation's state.
        let is_previous = |url: &BotUrl| stream.params.resumes == Some(url.to_string());
        let mut first_url = stream.urls.iter().position(is_previous).unwrap_or(0);

        loop {
            let connected = self
                .serve_rtp_until(Box::pin(connect(&stream, first_url)))
                .await?;
            let ConnectedBot {
                mut connection,
                url_index,
            } = match connected {
                Ok(bot) => bot,
                Err(reason) => return Ok(StreamPhase::Failed(reason)),
            };

            let url = &stream.urls[url_index];
            let began = Instant::now();
            let end = self.serve_bot(&mut connection, url).await;
            if matches!(end, Err(Release::Ended)) {
                self.protocol.stop();
                self.send_queued_messages(&mut connection);
            }

            let outcome = self.protocol.outcome();
            match end {
                Ok(_) if matches!(outcome, Some(StreamPhase::Failed(_))) => {
                    drop(spawn(connection.close(CloseCode::Invalid)));
                }
                Err(Release::Ended) => drop(spawn(connection.close_after_stop())),
                Ok(Disconnect::Normal) => drop(spawn(connection.close(CloseCode::Normal))),
                _ => drop(spawn(connection.close(CloseCode::Away))),
            }

            // The bot's queued audio keeps playing for as long as the end may be a deliberate one.
            self.protocol.on_disconnected(true);

            let error = match end? {
                _ if let Some(phase) = outcome => return Ok(phase),
                Disconnect::Normal => return Ok(StreamPhase::Closed),
                Disconnect::Dropped if self.is_deliberate_end(url, was_dropped).await? => {
                    return Ok(StreamPhase::Closed);
                }
                Disconnect::Dropped => {
                    was_dropped = true;
                    "the connection was lost without a close frame".to_owned()
                }
                Disconnect::Failed(error) => {
                    was_dropped = false;
                    error
                }
            };

            // The bot has failed, so its queued audio is discarded.
            self.protocol.on_disconnected(false);
            report_failure(ConnectContext::of(&stream), url, &error);
            losses = if began.elapsed() < STABLE_AFTER {
                losses + 1
            } else {
                0
            };
            if losses == LOSSES_MAX {
                let reason = format!("{LOSSES_MAX} connections in a row were lost; {url}: {error}");
                return Ok(StreamPhase::Failed(reason));
            }

            self.set_phase(StreamPhase::Connecting);
            // The first two losses are retried at once.
            self.serve_rtp_until(sleep(RETRY_DELAY * losses.saturating_sub(2)))
                .await?;
            first_url = url_index + 1;
        }
    }

    /// Returns whether a connection without a close frame counts as ended on purpose. `was_dropped`
    /// is whether the previous connection also ended without one.
    async fn is_deliberate_end(
        &mut self,
        url: &BotUrl,
        was_dropped: bool,
    ) -> Result<bool, Release> {
        let app = self.stream.app.clone();
        match app.config.streams.on_disconnect {
            OnDisconnect::End => {}
            OnDisconnect::ResumeOnce if was_dropped => {}
            OnDisconnect::ResumeOnce | OnDisconnect::Resume => return Ok(false),
        }

        // A server that still accepts connections has not crashed, so its handler has returned.
        let mut check = pin!(async {
            sleep(EXIT_TIME).await;
            Box::pin(is_accepting(&app, url)).await
        });

        loop {
            tokio::select! {
                is_accepting = &mut check => return Ok(is_accepting),
                input = self.next_input() => input?,
            };
        }
    }

    /// Serves the RTP socket without a bot until `work` completes.
    async fn serve_rtp_until<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Release> {
        let mut work = pin!(work);
        let mut hold_at = Some(Instant::now() + HOLD_AFTER);
        loop {
            tokio::select! {
                result = &mut work => return Ok(result),
                input = self.next_input() => input?,
            };
            if hold_at.take_if(|at| *at <= Instant::now()).is_some() {
                self.set_phase(StreamPhase::Waiting);
            }
        }
    }

    /// Counts a new connection, and starts the bot protocol on it.
    fn on_connected(&mut self, url: &BotUrl) {
        let app = &self.stream.app;
        let new = &self.stream.params;
        let connection_number = {
            let status = &mut locked(&self.stream.state).status;
            status.url = url.to_string();
            status.connections += 1;
            status.connections
        };

        let is_resumed = connection_number > 1 || new.resumes.is_some();
        {
            let connections = &mut locked(&app.stream_counters).connections;
            if connection_number > 1 {
                connections.bot_lost += 1;
            } else if is_resumed {
                connections.node_lost += 1;
            } else {
                connections.new += 1;
            }
        }

        let mut parameters = app.config.streams.parameters.clone();
        parameters.extend(new.spec.parameters.clone());
        if is_resumed {
            parameters.insert(RESUMED_PARAMETER.into(), "1".into());
        }

        let twiml = app.config.twiml.as_ref().map(|twiml| &twiml.settings);
        // Only in a TwiML application does each leg have a CallSid of its own.
        let leg = match parameters.get("callring_leg") {
            Some(name) if twiml.is_some() => leg_number(name),
            _ => 0,
        };
        let stream_sid = parameters.remove(STREAM_SID_PARAMETER);
        let start = Start {
            stream_sid: stream_sid
                .unwrap_or_else(|| format!("MZ{:016x}{connection_number:016x}", new.token)),
            call_sid: call_sid(&new.call.to_string(), leg),
            account_sid: twiml.map_or_else(
                || default_account_sid(&new.app),
                |settings| settings.account_sid.clone(),
            ),
            parameters,
        };

        // A previous host without a URL has not reached a bot.
        let has_had_bot = new.resumes.as_ref().is_some_and(|url| !url.is_empty());
        let continuity = match connection_number > 1 || has_had_bot {
            true => Continuity::Resumed,
            false => Continuity::First,
        };
        self.protocol
            .on_connected(start, continuity, self.ticks.now());
        self.set_phase(StreamPhase::Connected);
    }

    /// Exchanges audio with one bot until its connection ends.
    async fn serve_bot(
        &mut self,
        connection: &mut Connection,
        url: &BotUrl,
    ) -> Result<Disconnect, Release> {
        // A bot may close a call's older connection when it gets a new one. So wait for evidence
        // that the call still uses this stream before starting the bot protocol.
        let mut now = self.now();
        while !self.reporter.state.may_start(now) {
            self.next_input().await?;
            now = self.now();
        }

        self.on_connected(url);
        loop {
            self.send_queued_messages(connection);
            match self.protocol.outcome() {
                // The connection lasts until the bot's last words have been played.
                Some(StreamPhase::Closed) if self.protocol.is_playing() => {}
                Some(_) => return Ok(Disconnect::Normal),
                None => {}
            }

            let result = tokio::select! {
                input = self.next_input() => match input? {
                    Input::Tick => connection.on_tick(),
                    Input::Packet | Input::Response => Ok(()),
                },
                message = connection.receive() => {
                    message.map(|message| self.on_message(&message, url))
                }
            };
            if let Err(end) = result {
                return Ok(end);
            }
        }
    }

    fn send_queued_messages(&mut self, connection: &mut Connection) {
        while let Some(message) = self.protocol.poll_message() {
            connection.send(message);
        }
    }

    fn on_message(&mut self, message: &Message, url: &BotUrl) {
        let is_node_full = self.stream.node_queues.load(Relaxed) > NODE_QUEUE_BYTES_MAX;
        let queue_max = if is_node_full {
            REDUCED_QUEUE_BYTES_MAX
        } else {
            QUEUE_BYTES_MAX
        };
        let result = match message {
            Message::Text(text) => self.protocol.on_message(text, queue_max, self.ticks.now()),
            Message::Binary(_) => Err("expected a text frame with JSON, not a binary one".into()),
            _ => Ok(()),
        };

        let Err(error) = result else {
            return self.send_packets();
        };

        let app = &self.stream.app;
        let call = self.stream.params.call;
        locked(&app.stream_counters).ignored += 1;
        if self.errors.len() < ERRORS_MAX && !self.errors.contains(&error) {
            let service = Service::new(ServiceKind::Stream, url).invalid_responses();
            app.errors.report(&service, Some(call), &error);
            self.errors.push(error);
        }
    }

    fn send_packets(&mut self) {
        let now = self.now();
        self.protocol.output().send_packets(now, |to, packet| {
            // The call detects a failed engine itself.
            let _ = self.socket.try_send_to(packet, to);
        });
    }

    /// Handles the next packet, tick or response. It is safe to cancel.
    async fn next_input(&mut self) -> Result<Input, Release> {
        poll_fn(|context| {
            if self.ticks.poll_next(context).is_ready() {
                Poll::Ready(self.on_tick().map(|()| Input::Tick))
            } else if self.poll_packet(context).is_ready() {
                Poll::Ready(Ok(Input::Packet))
            } else {
                let response = self.protocol.poll_requests(context, &self.ticks);
                response.map(|()| Ok(Input::Response))
            }
        })
        .await
    }

    /// Handles the next packet. After an error, the next tick causes the next attempt.
    fn poll_packet(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // On the stack, all streams of the thread share this memory and keep it in the cache.
        let mut memory = [MaybeUninit::uninit(); 1_500];
        let mut packet = ReadBuf::uninit(&mut memory);
        let Ok(source) = ready!(self.socket.poll_recv_from(context, &mut packet)) else {
            return Poll::Pending;
        };

        let now = self.now();
        if self.protocol.on_packet(source, packet.filled(), now) {
            self.reporter.state.on_rtp(now);
        }
        Poll::Ready(())
    }

    fn on_tick(&mut self) -> Result<(), Release> {
        let mut state = locked(&self.stream.state);
        let now = self.now();
        if let Some(release) = state.release {
            return Err(release);
        }

        // A call learns of its engine's failure only once it can move to another engine, so the
        // stream also watches the engines itself.
        let are_engines_down = self.engines.are_all_down();
        let have_engines_changed = are_engines_down != self.were_engines_down;
        self.were_engines_down = are_engines_down;
        state.must_rewind |= have_engines_changed && are_engines_down;

        if state.route.is_some() || have_engines_changed {
            self.protocol
                .output()
                .set_suspended(are_engines_down || state.lacks_engine);
        }
        if let Some(route) = state.route.take() {
            self.protocol.set_route(route);
        }
        if std::mem::take(&mut state.must_rewind) {
            self.protocol.output().rewind();
        }

        for digit in state.digits.drain(..) {
            self.protocol.on_digit(digit);
        }
        if let Some(at) = self.protocol.last_packet_at() {
            self.reporter.check_rtp(&mut state.report, at, now);
        }
        if self.protocol.update_report(&mut state.report) {
            self.reporter.state.on_report();
        }
        drop(state);

        self.protocol.on_tick(now);
        self.send_packets();
        self.set_queued(self.protocol.queued_bytes());
        self.reporter.on_tick(now)
    }

    /// Updates this stream's part of the node's queued bytes. With wrapping arithmetic, one
    /// addition serves for both an increase and a decrease.
    fn set_queued(&mut self, bytes: usize) {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.queued, bytes));
        self.stream.node_queues.fetch_add(change, Relaxed);
    }
}

impl Drop for StreamTask {
    fn drop(&mut self) {
        self.set_queued(0);
    }
}
