//! The task that executes a call's [`MediaRequest`]: selects the engine, runs the step and updates
//! the session state for the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use callring_apps::conference::LEAVE_ROOM;
use callring_apps::media_commands::{
    CONNECT_BOT, DELIVER_RECORDING, LOAD_PROMPT, LineId, MEDIA_STEP, MediaRequest, MediaResponse,
    MediaStep, SILENCE, StepOptions, StepResult, StreamReport,
};
use callring_apps::speech::TRANSCRIBE;
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::extension::{Extensions, Suffix, Tag};
use serde::{Deserialize, Serialize};

use super::hop::Hops;
use super::line_table::{LineTable, StreamEnd};
use super::lines::{Lines, ua_tag};
use super::prompt::player::Player;
use super::prompt::{AudioFile, display_name, loading};
use super::prompt_copy;
use super::recording::{RecordingFile, RecordingUploader};
use super::sdp::EndpointSdp;
use super::silence::SilenceDetector;
use super::stream::steps::{StoredStreams, StreamSteps};
use super::stream::{Streams, connect_early, leave};
use super::{Engine, EngineId, EngineSession, Engines, MediaError};
use crate::remote::{RemoteApp, RemoteApps};
use crate::tasks::Tasks;
use crate::util::spawn_blocking;

/// How long a draining engine keeps a moved call, so that its UAs have time to follow.
const OVERLAP_S: u32 = 2;
/// The length of [`SILENCE`]. The engine plays twice as much, which outlasts a takeover.
const SILENCE_MS: u32 = 60_000;

/// The extension field of a [`Memo`] with [`RecordingFile::lines`].
const RECORDED_LINES: Tag = 1;
/// The extension field with [`Memo::segmented`].
const SEGMENTED_LINES: Tag = 2;
/// The extension fields with [`LineTable::attachments`] and [`LineTable::prompt_copies`].
const ATTACHMENTS: Tag = 3;
const PROMPT_COPIES: Tag = 4;
/// The extension field with [`RecordingFile::side_streams`].
const SIDE_STREAMS: Tag = 5;

/// The session state that is stored in [`MediaRequest::memo`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Memo {
    engine: Option<EngineId>,
    standing: LineTable,
    tape: Option<RecordingFile>,
    /// The engines that were full for the step that the call is trying to complete.
    #[serde(skip)]
    full: Vec<EngineId>,
    /// The next RTP sequence number of each line to which digits were sent.
    #[serde(skip)]
    digit_sequences: BTreeMap<LineId, u16>,
    #[serde(skip)]
    streams: StoredStreams,
    /// The lines whose latest prompt has several segments, so that a successor must continue it.
    #[serde(skip)]
    segmented: BTreeSet<LineId>,
}

/// The fields of a [`Memo`] that follow the others. Release 3bb3eee omits and ignores them.
#[derive(Default, Serialize, Deserialize)]
struct MemoExtension {
    hops: Hops,
    full: Vec<EngineId>,
    digit_sequences: BTreeMap<LineId, u16>,
    streams: StoredStreams,
    stream_ends: BTreeMap<LineId, StreamEnd>,
}

impl Memo {
    fn decode(bytes: &[u8]) -> postcard::Result<Self> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let (mut memo, mut suffix) = Suffix::split::<Self>(bytes)?;
        if let Some(extension) = suffix.section::<MemoExtension>()? {
            (memo.standing.hops, memo.full) = (extension.hops, extension.full);
            memo.digit_sequences = extension.digit_sequences;
            (memo.streams, memo.standing.streams) = (extension.streams, extension.stream_ends);
        }
        let fields = suffix.finish()?;
        memo.segmented = fields.get(SEGMENTED_LINES)?.unwrap_or_default();
        memo.standing.attachments = fields.get(ATTACHMENTS)?.unwrap_or_default();
        memo.standing.prompt_copies = fields.get(PROMPT_COPIES)?.unwrap_or_default();
        if let Some(recording) = &mut memo.tape {
            recording.lines = fields.get(RECORDED_LINES)?.unwrap_or_default();
            recording.side_streams = fields.get(SIDE_STREAMS)?.unwrap_or_default();
        }
        memo.standing.is_recording = memo.tape.is_some();
        Ok(memo)
    }

    fn encode(mut self) -> postcard::Result<Vec<u8>> {
        let extension = MemoExtension {
            hops: std::mem::take(&mut self.standing.hops),
            full: std::mem::take(&mut self.full),
            digit_sequences: std::mem::take(&mut self.digit_sequences),
            streams: std::mem::take(&mut self.streams),
            stream_ends: std::mem::take(&mut self.standing.streams),
        };
        let mut fields = Extensions::default();
        if let Some(recording) = &self.tape {
            fields.set(RECORDED_LINES, &recording.lines);
            if !recording.side_streams.is_empty() {
                fields.set(SIDE_STREAMS, &recording.side_streams);
            }
        }
        if !self.standing.attachments.is_empty() {
            fields.set(ATTACHMENTS, &self.standing.attachments);
        }
        if !self.standing.prompt_copies.is_empty() {
            fields.set(PROMPT_COPIES, &self.standing.prompt_copies);
        }
        if !self.segmented.is_empty() {
            fields.set(SEGMENTED_LINES, &self.segmented);
        }
        Ok([postcard::to_stdvec(&(self, extension))?, fields.encode()].concat())
    }
}

struct MediaRunner {
    engines: Engines,
    exchange: Arc<RemoteApps>,
    streams: Arc<Streams>,
    silence: SilenceDetector,
}

/// Adds the tasks of [`callring_apps::media_commands`] to `tasks`.
#[must_use]
pub fn with_media_tasks(tasks: Tasks, engines: &Engines, exchange: &Arc<RemoteApps>) -> Tasks {
    add_media_tasks(tasks, engines, &Streams::new(exchange, engines))
}

/// Like [`with_media_tasks`], with streams that other members can reach.
pub fn add_media_tasks(tasks: Tasks, engines: &Engines, streams: &Arc<Streams>) -> Tasks {
    let (exchange, for_bots, for_exits) = (&streams.apps, streams.clone(), streams.clone());
    let uploader = Arc::new(RecordingUploader::new(engines.clone(), exchange.clone()));
    let prompts = streams.prompts.clone();
    let runner = Arc::new(MediaRunner {
        engines: engines.clone(),
        exchange: exchange.clone(),
        streams: streams.clone(),
        silence: SilenceDetector::default(),
    });
    let tasks = super::relay::add(tasks, engines, prompts.clone());
    let apps = exchange.clone();
    let tasks = tasks.with(LOAD_PROMPT, move |run| {
        loading::await_any(prompts.clone(), apps.clone(), run)
    });
    let tasks = tasks.fenced(&[
        CONNECT_BOT,
        DELIVER_RECORDING,
        LEAVE_ROOM,
        MEDIA_STEP,
        TRANSCRIBE,
    ]);
    let (engines, apps) = (engines.clone(), exchange.clone());
    let tasks = tasks.with(TRANSCRIBE, move |run| {
        Box::pin(super::transcription::run(
            engines.clone(),
            apps.clone(),
            run,
        ))
    });
    let tasks = tasks.with_service(CONNECT_BOT, |_| None);
    let tasks = tasks.with(CONNECT_BOT, move |run| {
        Box::pin(connect_early(for_bots.clone(), run))
    });
    let tasks = tasks.with(LEAVE_ROOM, move |run| {
        Box::pin(leave(for_exits.clone(), run))
    });
    let tasks = tasks.with(MEDIA_STEP, move |run| runner.clone().run(run));
    tasks.with(DELIVER_RECORDING, move |run| uploader.clone().run(run))
}

impl MediaRunner {
    async fn run(self: Arc<Self>, run: TaskRun) -> Result<Vec<u8>, BoxError> {
        let (request, options) = MediaRequest::decode(&run.task.payload)?;
        let mut before = Memo::decode(&request.memo)?;
        // A step that loses its engine is undone, but its streams remain at their hosts.
        let mut stored = std::mem::take(&mut before.streams);
        let mut streams = StreamSteps {
            hosts: &self.streams,
            run: &run,
            request: &request,
            streams: &mut stored,
        };
        let mut job = StepRun {
            runner: &self,
            run: &run,
            request: &request,
            options,
            report: StreamReport::default(),
            memo: before.clone(),
            has_lost_engine: None,
        };
        let (result, report) = (job.step(&mut streams).await, job.report);
        let (result, mut memo) = match result {
            Ok(result) => (result, job.memo),
            Err(MediaError::Refused(reason)) => (StepResult::Refused(reason), job.memo),
            Err(MediaError::Lost) => {
                // The call now fails its pending offers, and then tries all engines again.
                let is_move = matches!(request.step, MediaStep::Move(_));
                let full = if is_move { Vec::new() } else { job.memo.full };
                (StepResult::Lost, Memo { full, ..before })
            }
            // The call responds with a move, which skips this engine.
            Err(MediaError::Full(_)) => {
                let mut full = job.memo.full;
                full.extend(job.memo.engine);
                (StepResult::Lost, Memo { full, ..before })
            }
        };
        self.engines.track_only(run.key, memo.engine);
        (streams.update_routes(&memo.standing, job.has_lost_engine)).await;
        memo.streams = stored;
        let memo = memo.encode()?;
        Ok(MediaResponse { memo, done: result }.encode(report))
    }

    fn check_targets(&self, sdp: EndpointSdp) -> Result<EndpointSdp, MediaError> {
        self.engines.may_send_to(sdp.targets).map(|()| sdp)
    }
}

/// One step in progress.
struct StepRun<'a> {
    runner: &'a MediaRunner,
    run: &'a TaskRun,
    request: &'a MediaRequest,
    options: StepOptions,
    report: StreamReport,
    memo: Memo,
    /// Whether the call's engine has lost it, if the step has checked that.
    has_lost_engine: Option<bool>,
}

impl<'a> StepRun<'a> {
    fn engine(&self) -> Option<&'a Engine> {
        self.runner.engines.by_id(self.memo.engine?)
    }

    fn session(&self, engine: &'a Engine) -> EngineSession<'a> {
        EngineSession::new(engine, self.run, self.request.number)
    }

    fn candidates(&self) -> Vec<&'a Engine> {
        self.runner
            .engines
            .candidates(self.run.key, &self.memo.full)
    }

    fn lines(&mut self) -> Result<Lines<'_>, MediaError> {
        Ok(Lines {
            session: self.session(self.engine().ok_or(MediaError::Lost)?),
            table: &mut self.memo.standing,
        })
    }

    /// Like `lines`, but first checks that the engine has the call. An `offer` would silently
    /// recreate a call that it has lost.
    async fn checked_lines(&mut self) -> Result<Lines<'_>, MediaError> {
        if self.memo.engine.is_none() {
            self.memo.engine = self.candidates().first().map(|engine| engine.id());
        } else if !self.memo.standing.is_empty()
            && !self
                .engine()
                .ok_or(MediaError::Lost)?
                .has(self.run.key)
                .await
        {
            return Err(MediaError::Lost);
        }
        self.lines()
    }

    /// Prepares the steps that connect a line again without giving it another destination.
    async fn keep_replacements(&mut self) {
        use MediaStep::{Accept, Answer, Offer, Record, SendDigit};
        if matches!(
            self.request.step,
            Answer(..) | Offer(..) | Accept(..) | Record(_) | SendDigit(..)
        ) && let Ok(mut lines) = self.lines()
        {
            lines.keep_replacements().await;
        }
    }

    async fn step(&mut self, streams: &mut StreamSteps<'_>) -> Result<StepResult, MediaError> {
        self.keep_replacements().await;
        let mut result = StepResult::Nothing;
        match self.request.step {
            MediaStep::Answer(line, ref offer) => {
                let sdp = self
                    .runner
                    .check_targets(self.memo.standing.parse_offer(offer)?)?;
                result =
                    StepResult::Described(self.checked_lines().await?.answer(line, sdp).await?);
            }
            MediaStep::Offer(line, style) => {
                let to = (style, self.options.to_ipv6);
                result = StepResult::Described(self.checked_lines().await?.offer(line, to).await?);
            }
            MediaStep::Accept(line, ref answer) => {
                let sdp = self
                    .runner
                    .check_targets(EndpointSdp::parse(answer, &[])?)?;
                self.checked_lines().await?.accept(line, sdp).await?;
            }
            MediaStep::Join(one, other) => self.lines()?.join([one, other], true).await?,
            MediaStep::Part(one, other) => self.lines()?.join([one, other], false).await?,
            MediaStep::Play(line, ref name) => result = self.play(line, name).await?,
            MediaStep::Stop(line) => {
                self.runner.streams.prompts.on_stopped(self.run.key);
                self.lines()?.stop(line).await?;
            }
            MediaStep::Hide(line, hides) => self.lines()?.hide(line, hides).await?,
            MediaStep::Record(_) => self.record().await?,
            MediaStep::Recorded(_) => result = self.stop_recording().await?,
            MediaStep::Silence(_) => result = self.measure_silence().await?,
            MediaStep::SendDigit(line, digit, ms) => {
                self.send_digit(line, (digit, ms)).await?;
                result = StepResult::Plays(0);
            }
            MediaStep::Drop(line) => {
                self.memo.digit_sequences.remove(&line);
                self.memo.segmented.remove(&line);
                self.lines()?.remove(line).await?;
            }
            MediaStep::Free => {
                if let Some(engine) = self.engine() {
                    self.session(engine).free(0).await;
                }
                self.memo = Memo::default();
            }
            MediaStep::Attend(mark) => {
                if let Some((engine, mark)) = self.engine().zip(mark) {
                    engine.dtmf.acknowledge(self.run.key, mark);
                }
                self.restore().await?;
            }
            MediaStep::Move(ref sdp) => result = self.move_engine(sdp).await?,
            MediaStep::Stream(id, ref wanted) => {
                let options = self.options.clone();
                let lines = self.checked_lines().await?;
                let reply = streams.ensure(lines, id, wanted, &options).await?;
                (result, self.report) = (StepResult::Stream(reply.status), reply.report);
            }
            MediaStep::CloseStream(id) => {
                streams.close(id);
                if self.memo.standing.streams.contains_key(&id) {
                    self.checked_lines().await?.set_stream(id, None).await?;
                }
            }
        }
        self.on_success(&result);
        Ok(result)
    }

    fn on_success(&mut self, result: &StepResult) {
        let Memo {
            engine,
            standing: table,
            tape: recording,
            full,
            ..
        } = &mut self.memo;
        if matches!(result, StepResult::Described(_)) {
            full.clear();
        }
        if let Some(recording) = recording
            .as_mut()
            .filter(|recording| Some(recording.engine) == *engine)
        {
            recording.add_sources(table);
        }
    }

    /// Starts a prompt, and reports the outcome to the node's record of service errors.
    async fn play(&mut self, line: LineId, name: &str) -> Result<StepResult, MediaError> {
        if name == SILENCE {
            return self.play_silence(line).await;
        }

        let app = self.app()?;
        let (prompts, options) = (&self.runner.streams.prompts, &self.options);
        let result = match loading::for_step(prompts, app, self.run.key, name, options).await {
            Ok(None) => return Ok(StepResult::Nothing),
            Ok(Some(audio)) => self.start_prompt(line, name, audio).await,
            Err(reason) => Err(MediaError::Refused(reason)),
        };
        let name = display_name(&app.config, name);
        match &result {
            Ok(_) => app.prompt_started(&name),
            Err(MediaError::Refused(reason)) => app.prompt_failed(self.run.key, &name, reason),
            Err(_) => {}
        }
        result.map(StepResult::Plays)
    }

    /// Lets the engine repeat a short silence, which needs neither segments nor much of its memory.
    async fn play_silence(&mut self, line: LineId) -> Result<StepResult, MediaError> {
        self.memo.segmented.remove(&line);
        self.lines()?.set_copied(line, false).await?;

        let (player, audio) = (self.player(line, SILENCE)?, AudioFile::silence(1_000));
        player.start_loop(audio, 2 * SILENCE_MS).await?;
        Ok(StepResult::Plays(SILENCE_MS))
    }

    /// Returns the time until the prompt's end, in ms.
    async fn start_prompt(
        &mut self,
        line: LineId,
        name: &str,
        audio: AudioFile,
    ) -> Result<u32, MediaError> {
        let duration_ms = audio.duration_ms();
        let offset_ms = self.options.offset_ms % duration_ms;

        let is_copied = self.options.is_recorded;
        let prepared = self.lines()?.set_copied(line, is_copied).await;
        self.tolerate_refused_copy(prepared)?;

        self.memo.segmented.remove(&line);
        let player = self.player(line, name)?;
        if player.start(audio.clone(), offset_ms).await? {
            self.memo.segmented.insert(line);
        }
        if let Some(copy) = self.copy_player(line, name)? {
            let started = copy.start(audio, offset_ms).await;
            self.tolerate_refused_copy(started.map(drop))?;
        }
        Ok(duration_ms - offset_ms)
    }

    /// Reports that a recording lacks a prompt. The endpoint still gets it.
    fn tolerate_refused_copy(&self, result: Result<(), MediaError>) -> Result<(), MediaError> {
        if let Err(error @ MediaError::Refused(_)) = &result {
            self.report_recording(error);
            return Ok(());
        }
        result
    }

    /// Reconnects the lines after a takeover, and continues their prompts.
    async fn restore(&mut self) -> Result<(), MediaError> {
        let began = tokio::time::Instant::now();
        self.checked_lines().await?.restore().await?;

        let playing = self.options.playing.iter();
        for prompt in playing.filter(|prompt| self.memo.segmented.contains(&prompt.line)) {
            let end = began + Duration::from_millis(prompt.remaining_ms);
            let own = self.player(prompt.line, &prompt.name)?;
            let copy = self.copy_player(prompt.line, &prompt.name)?;
            for player in [own].into_iter().chain(copy) {
                let cache = self.runner.streams.prompts.clone();
                let load = loading::audio(
                    cache,
                    self.app()?.clone(),
                    self.run.key,
                    prompt.name.clone(),
                );
                player.resume(load, end).await;
            }
        }
        Ok(())
    }

    fn app(&self) -> Result<&'a Arc<RemoteApp>, MediaError> {
        let app = self.runner.exchange.app(&self.request.app);
        app.ok_or_else(|| MediaError::Refused("no such application on this node".into()))
    }

    fn player(&self, line: LineId, name: &str) -> Result<Player, MediaError> {
        self.player_for(ua_tag(line), name)
    }

    /// Returns the player of a prompt's copy, if the line's latest prompt has one.
    fn copy_player(&self, line: LineId, name: &str) -> Result<Option<Player>, MediaError> {
        let copy = self.memo.standing.prompt_copies.get(&line);
        let copy = copy.filter(|copy| copy.is_playing);
        (copy.map(|_| self.player_for(prompt_copy::tag(line), name))).transpose()
    }

    fn player_for(&self, tag: String, name: &str) -> Result<Player, MediaError> {
        let engine = self
            .memo
            .engine
            .and_then(|id| self.runner.engines.shared(id));
        let engine = engine.ok_or(MediaError::Lost)?;
        let mut session = self.session(engine);
        session.vary_cookies(&tag);

        let (app, key) = (self.app()?.clone(), self.run.key);
        let name = display_name(&app.config, name);
        let report = move |error: &MediaError| app.prompt_failed(key, &name, error);

        let player = Player::new(engine.clone(), &mut session, tag, report);
        Ok(player.while_owned_by(self.runner.exchange.node().cloned()))
    }

    async fn send_digit(&mut self, line: LineId, digit: (char, u16)) -> Result<(), MediaError> {
        let mut sequence = self.memo.digit_sequences.get(&line).copied().unwrap_or(1);
        let mut lines = self.checked_lines().await?;
        let result = lines.send_digit(line, digit, &mut sequence).await;
        self.memo.digit_sequences.insert(line, sequence);
        result
    }

    async fn measure_silence(&mut self) -> Result<StepResult, MediaError> {
        // A failed engine must not look like a silent caller.
        let engine = self.engine().ok_or(MediaError::Lost)?;
        if !engine.has(self.run.key).await {
            return Err(MediaError::Lost);
        }
        let recording = self.memo.tape.as_ref();
        let line = self.options.line;
        let found = recording.and_then(|one| Some((one.path(engine)?, one.selection(line, false))));
        let (pcap, sources) =
            found.ok_or_else(|| MediaError::Refused("no recording is active".into()))?;
        let detector = self.runner.silence.clone();
        let measure = move || {
            let silence = detector.measure(&pcap, &sources, Instant::now());
            silence.map_err(|error| format!("cannot read {}: {error}", pcap.display()))
        };
        let silence = spawn_blocking(measure).await;
        let silence = silence.map_err(|error| error.to_string()).flatten();
        let ms = silence.map_err(MediaError::Refused)?.as_millis();
        Ok(StepResult::Silent(ms.try_into().unwrap_or(u32::MAX)))
    }

    async fn record(&mut self) -> Result<(), MediaError> {
        let started = RecordingFile::start(&mut self.lines()?).await;
        self.memo.tape = Some(started.inspect_err(|error| self.report_recording(error))?);
        Ok(())
    }

    fn report_recording(&self, error: &MediaError) {
        let app = self.runner.exchange.app(&self.request.app);
        if let (Some(app), MediaError::Refused(reason)) = (app, error) {
            app.recording_failed(self.run.key, &format!("cannot record: {reason}"));
        }
    }

    /// Stops the recording. What an engine wrote before it failed is delivered too.
    async fn stop_recording(&mut self) -> Result<StepResult, MediaError> {
        let recording = self.memo.tape.take();
        let mut recording =
            recording.ok_or_else(|| MediaError::Refused("nothing was recorded".into()))?;
        if let Some(engine) = self.runner.engines.by_id(recording.engine) {
            if let Some(pcap) = recording.path(engine) {
                self.runner.silence.forget(&pcap);
            }
            recording = recording.stop(self.session(engine), self.run.number).await;
        }
        Ok(StepResult::Recorded(recording.into_place()))
    }

    async fn move_engine(
        &mut self,
        sessions: &[(LineId, String)],
    ) -> Result<StepResult, MediaError> {
        let (engines, key, old) = (&self.runner.engines, self.run.key, self.engine());
        if let Some(old) = old.filter(|_| !self.memo.standing.streams.is_empty()) {
            self.has_lost_engine = Some(!old.has(key).await);
        }
        if let Some(old) = old
            && engines.keeps(old, key).await
            && self.lines()?.exist().await
        {
            return Ok(StepResult::Nothing);
        }
        for new in self.candidates() {
            // A draining engine keeps the call if all others are full.
            if self.memo.engine == Some(new.id())
                && self.lines()?.exist().await
                && new.has(key).await
            {
                return Ok(StepResult::Nothing);
            }
            match self.rebuild_on(new, sessions).await {
                Err(MediaError::Full(_)) => {}
                result => return result,
            }
        }
        Err(MediaError::Lost)
    }

    /// Creates the lines of these UAs on `new`, and deletes those on the current engine.
    async fn rebuild_on(
        &mut self,
        new: &'a Engine,
        sessions: &[(LineId, String)],
    ) -> Result<StepResult, MediaError> {
        let old = self.engine();
        // Work on a copy, so that a move that fails halfway leaves no state.
        let mut table = self.memo.standing.clone();
        table.clear(self.memo.engine == Some(new.id()));
        self.session(new).free(0).await; // The call may have been there before.
        let mut lines = Lines {
            session: self.session(new),
            table: &mut table,
        };
        let mut offers = Vec::new();
        for (line, text) in sessions {
            if let Ok(mut sessions) = lines.table.parse_offer(text) {
                sessions.params.key = self.memo.standing.key(*line);
                offers.push((*line, lines.first_offer(*line, sessions.params).await?));
            }
        }
        if let Some(old) = old.filter(|old| old.id() != new.id()) {
            self.session(old).free(OVERLAP_S).await;
        }
        self.memo.engine = (!table.is_empty()).then(|| new.id());
        self.memo.standing = table;
        Ok(StepResult::Moved(offers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Engine 7 with line 1 at 10.0.0.5:2000, and no recording, as release 3bb3eee encodes it.
    const RELEASED: &[u8] = &[
        1, 7, 1, 1, 0, 10, 0, 0, 5, 0xd0, 0x0f, 0, 0, 0, 0, 0, 1, 1, 1, 1, 0, 0, 0, 1, 0, 0, 0, 0,
        0,
    ];

    #[test]
    fn extension_follows_the_memo_of_the_last_release() {
        let mut memo = Memo::decode(RELEASED).unwrap();
        let inner = Vec::from_iter(memo.standing.audio_sources());
        assert_eq!(inner, [([10, 0, 0, 5], 2_000).into()]);
        assert_eq!(memo.standing.hops.payload_type(1), 96);
        memo.standing.hops.set_payload_type(1, 101);
        memo.full.push(8);
        let bytes = memo.encode().unwrap();
        assert!(bytes.starts_with(RELEASED));
        let golden = include_bytes!("../../../../proto/tests/golden/46a28dd8/media-memo.bin");
        assert_eq!(bytes, golden);
        for cut in RELEASED.len() + 1..golden.len() {
            assert!(Memo::decode(&golden[..cut]).is_err(), "{cut} bytes");
        }
        let memo = Memo::decode(&bytes).unwrap();
        assert_eq!(memo.standing.hops.payload_type(1), 101);
        assert_eq!(memo.full, [8]);
    }
}
