//! The task that executes a call's [`MediaRequest`]: selects the engine, runs the step and updates
//! the session state for the next one.
//!
//! A *step* is one media operation, such as an answer or a prompt. The session state, or [`Memo`],
//! arrives with the request and returns with the response, so any owner of the call can run the
//! next step or repeat this one.
//!
//! If the engine has failed or is full, the step's changes are discarded and the call gets
//! [`StepResult::Lost`]. It then requests a *move*, which rebuilds its lines on another engine.

mod memo;
mod recording;
mod relay;
mod stored;
mod transcription;

use std::sync::Arc;
use std::time::{Duration, Instant};

use callring_apps::conference::{LEAVE_ROOM, StepVersion};
use callring_apps::media_commands::{
    CONNECT_BOT, DELIVER_RECORDING, LOAD_PROMPT, LineId, MEDIA_STEP, MediaRequest, MediaResponse,
    MediaStep, SAY_PREFIX, SILENCE, SpooledRecording, StepOptions, StepResult, StreamReport,
};
use callring_apps::speech::TRANSCRIBE;
use callring_proto::app::inactivity::MediaEndpoint;
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::io::CallEvent;
use callring_runtime::quality::AudioChange;
use callring_runtime::tasks::Tasks;
use callring_runtime::util::DirectoryThreads;
use callring_webhooks::{RemoteApp, RemoteApps};

use self::memo::Memo;
use self::recording::RecordingUploader;
use crate::engine::sdp::EndpointSdp;
use crate::engine::{Engine, EngineSession, Engines, MediaError, rollover};
use crate::engine_files::pcap::RecordingFile;
use crate::engine_files::silence::SilenceDetector;
use crate::line::lines::{Lines, inner_tag, ua_tag};
use crate::line::prompt_copy;
use crate::prompt::loading::StepPrompt;
use crate::prompt::player::{Playback, Player};
use crate::prompt::{AudioFile, display_name, loading};
use crate::spool::members::can_all_spool;
use crate::stream::recorder_steps::RecorderSteps;
use crate::stream::steps::{EngineCheck, StreamSteps};
use crate::stream::{Streams, connect_early, leave};

/// How long a draining engine keeps a moved call, so that its UAs have time to follow.
const OVERLAP_S: u32 = 2;
/// The length of the prompt [`SILENCE`]. The engine is asked to play twice as much, so that RTP
/// keeps flowing if a takeover delays the next prompt.
const SILENCE_MS: u32 = 60_000;
/// Its length on a bridged line, after which the partner may have begun or ended its own music.
const BRIDGED_SILENCE_MS: u32 = 5_000;

/// Runs the task [`MEDIA_STEP`].
struct MediaRunner {
    engines: Engines,
    apps: Arc<RemoteApps>,
    streams: Arc<Streams>,
    silence: SilenceDetector,
}

/// Adds the tasks of [`callring_apps::media_commands`] to `tasks`. The caller must pass other
/// members' requests to [`Streams::serve`].
pub fn add_media_tasks(tasks: Tasks, engines: &Engines, streams: &Arc<Streams>) -> Tasks {
    engines.report_quality_to(tasks.quality());
    let apps = &streams.apps;
    let uploader = Arc::new(RecordingUploader::new(
        engines.clone(),
        apps.clone(),
        streams.spools.clone(),
    ));
    let runner = Arc::new(MediaRunner {
        engines: engines.clone(),
        apps: apps.clone(),
        streams: streams.clone(),
        silence: SilenceDetector::default(),
    });

    let load_prompt = {
        let prompts = streams.prompts.clone();
        let apps = apps.clone();
        move |run| loading::await_any(prompts.clone(), apps.clone(), run)
    };
    let transcribe = {
        let streams = streams.clone();
        move |run| Box::pin(transcription::run(streams.clone(), run))
    };
    let connect_bot = {
        let streams = streams.clone();
        move |run| Box::pin(connect_early(streams.clone(), run))
    };
    let leave_room = {
        let streams = streams.clone();
        move |run| Box::pin(leave(streams.clone(), run))
    };

    // A fenced task runs only while no other member may have taken its call over.
    relay::add(tasks, engines, streams.prompts.clone())
        .with(LOAD_PROMPT, load_prompt)
        .fenced(&[
            CONNECT_BOT,
            DELIVER_RECORDING,
            LEAVE_ROOM,
            MEDIA_STEP,
            TRANSCRIBE,
        ])
        .with(TRANSCRIBE, transcribe)
        .with_service(CONNECT_BOT, |_| None)
        .with(CONNECT_BOT, connect_bot)
        .with(LEAVE_ROOM, leave_room)
        .with(MEDIA_STEP, move |run| runner.clone().run(run))
        .with(DELIVER_RECORDING, move |run| uploader.clone().run(run))
}

/// Masks the digits in a prompt's path. Prompts such as `4.wav` may read a secret number back.
fn without_digits(name: &str) -> String {
    let host_at = name.find("://").map(|at| at + "://".len());
    let path_at = host_at.and_then(|at| Some(at + name[at..].find('/')?));
    let (origin, path) = name.split_at(path_at.unwrap_or(0));
    origin.to_owned() + &path.replace(|letter: char| letter.is_ascii_digit(), "#")
}

impl MediaRunner {
    async fn run(self: Arc<Self>, run: TaskRun) -> Result<Vec<u8>, BoxError> {
        let (request, options) = MediaRequest::decode(&run.task.payload)?;
        let mut previous = Memo::decode(&request.memo)?;

        // A step that loses its engine is undone, but its streams remain at their hosts, the
        // members that have their sockets.
        let mut stored_streams = std::mem::take(&mut previous.streams);
        let mut streams = StreamSteps {
            hosts: &self.streams,
            run: &run,
            request: &request,
            streams: &mut stored_streams,
        };

        // Its recorders remain too.
        let version = StepVersion {
            epoch: run.epoch,
            step: request.number,
        };
        let recorders = RecorderSteps::new(
            &self.streams,
            &request.app,
            run.key,
            version,
            std::mem::take(&mut previous.recorders),
            &previous.table,
        );

        let mut step = StepRun {
            recorders,
            runner: &self,
            run: &run,
            request: &request,
            options,
            report: StreamReport::default(),
            memo: previous.clone(),
            engine_check: EngineCheck::NotChecked,
            undecryptable: None,
        };
        let result = step.execute(&mut streams).await;
        let report = step.report;

        // A refused step keeps the changes that it has made. If the engine is lost or full, the
        // previous memo is returned, with only its list of full engines updated.
        let (result, mut memo) = match result {
            Ok(result) => (result, step.memo),
            Err(MediaError::Refused(reason)) => (StepResult::Refused(reason), step.memo),
            Err(MediaError::Lost) => {
                // After a failed move, the call fails its pending offers, and then tries all
                // engines again.
                let is_move = matches!(request.step, MediaStep::Move(_));
                previous.full_engines = if is_move {
                    Vec::new()
                } else {
                    step.memo.full_engines
                };
                if let Some(line) = step.undecryptable {
                    previous.table.renew_key(line);
                }
                (StepResult::Lost, previous)
            }
            // The call responds with a move, which skips this engine.
            Err(MediaError::Full(_)) => {
                previous.full_engines = step.memo.full_engines;
                previous.full_engines.extend(step.memo.engine);
                (StepResult::Lost, previous)
            }
        };

        self.engines.untrack_on_other_engines(run.key, memo.engine);
        streams.update_routes(&memo.table, step.engine_check).await;
        memo.streams = stored_streams;
        memo.recorders = step.recorders.finish(&memo.table).await;

        // This comes last, because streams and recorders need their new sources without delay.
        if let Some(engine) = memo.engine.and_then(|id| self.engines.by_id(id))
            && memo.table.hops.has_retired()
        {
            let mut session = EngineSession::new(engine, &run, request.number);
            session.vary_cookies("retired");
            let table = &mut memo.table;
            // It fails only if the engine has lost the call, which the call is signalled anyway.
            let _ = Lines { session, table }.delete_retired_hops().await;
        }

        let memo = memo.encode();
        Ok(MediaResponse { memo, result }.encode(report))
    }

    /// Returns the SDP, unless it would make an engine send to a control port.
    fn check_targets(&self, sdp: EndpointSdp) -> Result<EndpointSdp, MediaError> {
        self.engines.reject_control_ports(sdp.targets)?;
        Ok(sdp)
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
    recorders: RecorderSteps<'a>,
    /// Set by a move of a call that has streams, after it has queried the previous engine.
    engine_check: EngineCheck,
    /// A line that has moved, and whose packets the new engine cannot decrypt.
    undecryptable: Option<LineId>,
}

impl<'a> StepRun<'a> {
    /// Returns the call's engine, if it has one that this node knows.
    fn engine(&self) -> Option<&'a Engine> {
        self.runner.engines.by_id(self.memo.engine?)
    }

    fn session(&self, engine: &'a Engine) -> EngineSession<'a> {
        EngineSession::new(engine, self.run, self.request.number)
    }

    /// Returns the engines to try for a new or moved session, in order.
    fn candidates(&self) -> Vec<&'a Engine> {
        self.runner
            .engines
            .candidates(self.run.key, &self.memo.full_engines)
    }

    fn lines(&mut self) -> Result<Lines<'_>, MediaError> {
        Ok(Lines {
            session: self.session(self.engine().ok_or(MediaError::Lost)?),
            table: &mut self.memo.table,
        })
    }

    /// Like `lines`, but selects an engine if the call has none, or else checks that the engine
    /// still has the call's lines. Without that check, an `offer` command would silently recreate a
    /// call that the engine has lost.
    async fn checked_lines(&mut self) -> Result<Lines<'_>, MediaError> {
        if self.memo.engine.is_none() {
            self.memo.engine = self.candidates().first().map(|engine| engine.id());
        } else if !self.memo.table.is_empty() {
            let engine = self.engine().ok_or(MediaError::Lost)?;
            if !engine.has(self.run.key).await {
                return Err(MediaError::Lost);
            }
        }

        self.lines()
    }

    /// During a partition, another owner of the call may have attached its own streams to the
    /// lines. This keeps a step that only renegotiates or reconnects a line from overwriting those.
    /// See [`Lines::keep_other_owners_streams`].
    async fn keep_other_owners_streams(&mut self) {
        use MediaStep::{Accept, Answer, Offer, Record, SendDigit};

        let reconnects = matches!(
            self.request.step,
            Answer(..) | Offer(..) | Accept(..) | Record(_) | SendDigit(..)
        );
        if reconnects && let Ok(mut lines) = self.lines() {
            lines.keep_other_owners_streams().await;
        }
    }

    async fn execute(&mut self, streams: &mut StreamSteps<'_>) -> Result<StepResult, MediaError> {
        self.keep_other_owners_streams().await;

        let mut result = StepResult::Nothing;
        match self.request.step {
            MediaStep::Answer(line, ref offer) => {
                let sdp = self.memo.table.parse_offer(offer)?;
                let sdp = self.runner.check_targets(sdp)?;
                let answer = self.checked_lines().await?.answer(line, sdp).await?;
                result = StepResult::Described(answer);
            }
            MediaStep::Offer(line, profile) => {
                let to_ipv6 = self.options.to_ipv6;
                let mut lines = self.checked_lines().await?;
                result = StepResult::Described(lines.offer(line, profile, to_ipv6).await?);
            }
            MediaStep::Accept(line, ref answer) => {
                let sdp = EndpointSdp::parse(answer, &[])?;
                let sdp = self.runner.check_targets(sdp)?;
                self.accept(line, sdp).await?;
            }
            MediaStep::Join(first, second) => self.lines()?.bridge(first, second).await?,
            MediaStep::Part(first, second) => self.lines()?.separate(first, second).await?,
            MediaStep::Play(line, ref name) => result = self.play(line, name).await?,
            MediaStep::Stop(line) => {
                self.runner.streams.prompts.on_stopped(self.run.key);
                self.lines()?.stop(line).await?;
            }
            MediaStep::Hide(line, hides) => {
                self.memo
                    .table
                    .set_audible(line, self.options.stays_audible);
                self.lines()?.hide_digits(line, hides).await?;
            }
            MediaStep::Record(_) => self.record().await?,
            MediaStep::Recorded(_) => result = self.stop_recording().await?,
            MediaStep::Silence(number) => result = self.measure_silence(number).await?,
            MediaStep::SendDigit(line, digit, duration_ms) => {
                self.send_digit(line, digit, duration_ms).await?;
                result = StepResult::Plays(0);
            }
            MediaStep::Drop(line) => {
                self.memo.digit_sequences.remove(&line);
                self.memo.segmented_lines.remove(&line);
                let mut lines = self.lines()?;
                lines.session.sample_quality().await;
                lines.remove(line).await?;
            }
            MediaStep::Free => {
                if let Some(engine) = self.engine() {
                    // Delete the call on the engine without a delay.
                    self.session(engine).free(0).await;
                }
                self.memo = Memo::default();
            }
            // The call's owner checks and repairs the session, as after a takeover. `mark`
            // identifies the last DTMF digit that the call has received.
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
                result = StepResult::Stream(reply.status);
                self.report = reply.report;
            }
            MediaStep::CloseStream(id) => {
                streams.close(id);
                if self.memo.table.streams.contains_key(&id) {
                    self.checked_lines().await?.set_stream(id, None).await?;
                }
            }
        }

        self.on_success(&result);
        if let Some((engine, change)) = self.engine().zip(self.audio_change()) {
            engine.on_audio_change(self.run.key, change);
        }
        Ok(result)
    }

    /// Returns what a successful step means for the call's quality figures.
    fn audio_change(&self) -> Option<AudioChange> {
        use MediaEndpoint::Line;

        match self.request.step {
            MediaStep::Join(lower, higher) => Some(AudioChange::Bridged([lower, higher].map(Line))),
            MediaStep::Part(lower, higher) => {
                Some(AudioChange::Separated([lower, higher].map(Line)))
            }
            MediaStep::Answer(line, _) | MediaStep::Accept(line, _) => {
                let state = self.memo.table.lines.get(&line)?;
                let is_withheld = state.partner.is_some() && !state.mode?.listens;
                is_withheld.then_some(AudioChange::Withheld(Line(line)))
            }
            MediaStep::Drop(line) => Some(AudioChange::Removed(Line(line))),
            _ => None,
        }
    }

    /// Updates the parts of the memo that follow from a successful step.
    fn on_success(&mut self, result: &StepResult) {
        // An engine has produced the SDP, so the search for one with capacity is over.
        if matches!(result, StepResult::Described(_)) {
            self.memo.full_engines.clear();
        }

        if let Some(recording) = &mut self.memo.recording
            && Some(recording.engine) == self.memo.engine
        {
            recording.add_sources(&self.memo.table);
        }
    }

    /// Starts a prompt, and reports the outcome to the node's record of service errors.
    async fn play(&mut self, line: LineId, name: &str) -> Result<StepResult, MediaError> {
        if name == SILENCE {
            return self.play_silence(line).await;
        }

        let app = &self.app()?;
        let prompts = &self.runner.streams.prompts;
        let options = &self.options;
        let result = match loading::for_step(prompts, app, self.run.key, name, options).await {
            Ok(StepPrompt::Loading) => return Ok(StepResult::Nothing),
            Ok(StepPrompt::Ready(audio)) => self.start_prompt(line, name, audio).await,
            Err(reason) => Err(MediaError::Refused(reason)),
        };

        let is_spoken = name.starts_with(SAY_PREFIX);
        let name = display_name(&app.config, name);
        match &result {
            Ok(_) => {
                app.prompt_started(&name);
                let name = (!is_spoken).then(|| without_digits(&name));
                let event = CallEvent::Prompt { name };
                app.errors.timelines().add(self.run.key, event);
            }
            Err(MediaError::Refused(reason)) => app.prompt_failed(self.run.key, &name, reason),
            // A lost or full engine is not a fault of the prompt.
            Err(MediaError::Lost | MediaError::Full(_)) => {}
        }

        result.map(StepResult::Plays)
    }

    /// Lets the engine repeat one second of silence. That fits into one command and takes little of
    /// the engine's memory.
    ///
    /// A line is still bridged if its partner has put the call on hold. Nothing is played while
    /// that partner sends its own music.
    async fn play_silence(&mut self, line: LineId) -> Result<StepResult, MediaError> {
        self.memo.segmented_lines.remove(&line);
        let state = self.memo.table.lines.get(&line);
        let is_bridged = state.is_some_and(|state| state.partner.is_some());
        let length_ms = if is_bridged {
            BRIDGED_SILENCE_MS
        } else {
            SILENCE_MS
        };
        if is_bridged
            && let Some(engine) = self.engine()
            && engine.is_sending(self.run.key, &inner_tag(line)).await?
        {
            self.lines()?.stop(line).await?;
            return Ok(StepResult::Plays(length_ms));
        }

        // Silence is not copied into a recording.
        self.lines()?.set_prompt_copy(line, false).await?;

        let player = self.player(line, SILENCE)?;
        let audio = AudioFile::silence(1_000);
        player.start_loop(audio, 2 * SILENCE_MS).await?;
        Ok(StepResult::Plays(length_ms))
    }

    /// Plays a loaded prompt to the line's UA, and a copy for the recording if that is requested.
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
        let prepared = self.lines()?.set_prompt_copy(line, is_copied).await;
        self.tolerate_refused_copy(prepared)?;

        self.memo.segmented_lines.remove(&line);
        let player = self.player(line, name)?;
        if player.start(audio.clone(), offset_ms).await? == Playback::Segmented {
            self.memo.segmented_lines.insert(line);
        }

        if let Some(copy) = self.copy_player(line, name)? {
            let started = copy.start(audio, offset_ms).await;
            self.tolerate_refused_copy(started.map(drop))?;
        }

        Ok(duration_ms - offset_ms)
    }

    /// Reports and ignores the engine's refusal to play a prompt's copy for a recording. The
    /// recording then lacks the prompt, but the UA still gets it. Other errors are returned.
    fn tolerate_refused_copy(&self, result: Result<(), MediaError>) -> Result<(), MediaError> {
        if let Err(error @ MediaError::Refused(_)) = &result {
            self.report_recording_error(error);
            return Ok(());
        }
        result
    }

    /// Reconnects the lines after a takeover, and continues their prompts.
    async fn restore(&mut self) -> Result<(), MediaError> {
        let began = tokio::time::Instant::now();
        self.checked_lines().await?.restore().await?;

        // A long prompt is sent in segments, which this member must now continue. A prompt of one
        // segment is already complete at the engine.
        for prompt in &self.options.playing {
            if !self.memo.segmented_lines.contains(&prompt.line) {
                continue;
            }

            let end = began + Duration::from_millis(prompt.remaining_ms);
            let ua_player = self.player(prompt.line, &prompt.name)?;
            let copy = self.copy_player(prompt.line, &prompt.name)?;
            for player in [ua_player].into_iter().chain(copy) {
                let cache = self.runner.streams.prompts.clone();
                let load = loading::audio(cache, self.app()?, self.run.key, prompt.name.clone());
                player.resume(load, end).await;
            }
        }

        Ok(())
    }

    fn app(&self) -> Result<Arc<RemoteApp>, MediaError> {
        self.runner
            .apps
            .app(&self.request.app)
            .ok_or_else(|| MediaError::Refused("no such application on this node".into()))
    }

    fn player(&self, line: LineId, name: &str) -> Result<Player, MediaError> {
        self.player_for_tag(ua_tag(line), name)
    }

    /// Returns the player that copies a prompt into the recording, if the line's latest prompt is
    /// copied.
    fn copy_player(&self, line: LineId, name: &str) -> Result<Option<Player>, MediaError> {
        match self.memo.table.prompt_copies.get(&line) {
            Some(copy) if copy.is_playing => {
                self.player_for_tag(prompt_copy::tag(line), name).map(Some)
            }
            _ => Ok(None),
        }
    }

    fn player_for_tag(&self, tag: String, name: &str) -> Result<Player, MediaError> {
        let engine = self
            .memo
            .engine
            .and_then(|id| self.runner.engines.arc_by_id(id))
            .ok_or(MediaError::Lost)?;
        let mut session = self.session(engine);
        session.vary_cookies(&tag);

        let app = self.app()?;
        let key = self.run.key;
        let name = display_name(&app.config, name);
        let report = move |error: &MediaError| app.prompt_failed(key, &name, error);

        let player = Player::new(engine.clone(), &mut session, tag, report);
        Ok(player.while_owned_by(self.runner.apps.node().cloned()))
    }

    async fn send_digit(
        &mut self,
        line: LineId,
        digit: char,
        duration_ms: u16,
    ) -> Result<(), MediaError> {
        let mut sequence = self.memo.digit_sequences.get(&line).copied().unwrap_or(1);
        let mut lines = self.checked_lines().await?;
        let result = lines
            .send_digit(line, digit, duration_ms, &mut sequence)
            .await;

        self.memo.digit_sequences.insert(line, sequence);
        result
    }

    async fn measure_silence(&mut self, number: u32) -> Result<StepResult, MediaError> {
        // A failed engine must not look like a silent caller.
        let engine = self.engine().ok_or(MediaError::Lost)?;
        if !engine.has(self.run.key).await {
            return Err(MediaError::Lost);
        }

        if !self.recorders.stored.is_empty() {
            let ms = self
                .recorders
                .measure_silence(number, &self.memo.table)
                .await;
            return Ok(StepResult::Silent(ms.try_into().unwrap_or(u32::MAX)));
        }

        let no_recording = || MediaError::Refused("no recording is active".into());
        let recording = self.memo.recording.as_ref().ok_or_else(no_recording)?;
        let pcap = recording.path(engine).ok_or_else(no_recording)?;
        let has_prompts = false;
        let sources = recording.selection(self.options.line, has_prompts);

        let detector = self.runner.silence.clone();
        let path = pcap.clone();
        let measure = move || detector.measure(&path, &sources, Instant::now());
        let measured = DirectoryThreads::of_file(&pcap)
            .run(measure)
            .await
            .flatten();
        let silence = measured.map_err(|error| {
            MediaError::Refused(format!("cannot read {}: {error}", pcap.display()))
        })?;

        let ms = silence.as_millis();
        Ok(StepResult::Silent(ms.try_into().unwrap_or(u32::MAX)))
    }

    async fn record(&mut self) -> Result<(), MediaError> {
        let view = self.runner.streams.spools.view();
        let can_start = view.is_ok_and(|view| can_all_spool(&view));
        let result = match self.options.recordings.take() {
            // A call that has begun to spool goes on, even if an older member has joined.
            Some(wanted) if can_start || wanted.is_empty() || !self.recorders.stored.is_empty() => {
                self.spool(wanted).await
            }
            _ => {
                let started = RecordingFile::start(&mut self.lines()?).await;
                started.map(|file| self.memo.recording = Some(file))
            }
        };
        result.inspect_err(|error| self.report_recording_error(error))
    }

    /// Makes members record exactly these recordings.
    async fn spool(&mut self, wanted: Vec<SpooledRecording>) -> Result<(), MediaError> {
        let has_recordings = !wanted.is_empty();
        let result = self
            .recorders
            .set_recordings(wanted, &self.memo.table)
            .await;
        self.report.spool_place = Some(self.recorders.stored.place());

        let plan = self.recorders.stored.tap_plan();
        let tapped = match self.lines() {
            Ok(mut lines) => lines.set_tap_plan(plan).await,
            // The call has no line, and the next one gets its taps when it is created.
            Err(_) => Ok(()),
        };
        result.map_err(MediaError::Refused)?;
        // The end of the last recording does not depend on the engine.
        if has_recordings { tapped } else { Ok(()) }
    }

    fn report_recording_error(&self, error: &MediaError) {
        let app = self.runner.apps.app(&self.request.app);
        if let (Some(app), MediaError::Refused(reason)) = (app, error) {
            app.recorder_failed(self.run.key, &format!("cannot record: {reason}"));
        }
    }

    /// Finishes the engine's pcap file. What an engine wrote before it failed is delivered too.
    async fn stop_recording(&mut self) -> Result<StepResult, MediaError> {
        let Some(mut recording) = self.memo.recording.take() else {
            return Err(MediaError::Refused("nothing was recorded".into()));
        };

        if let Some(engine) = self.runner.engines.by_id(recording.engine) {
            if let Some(pcap) = recording.path(engine) {
                self.runner.silence.forget(&pcap);
            }
            recording = recording.stop(self.session(engine), self.run.number).await;
        }

        Ok(StepResult::Recorded(recording.into_place()))
    }

    /// Applies the UA's answer. If the line has just moved and the engine cannot decrypt the UA,
    /// the session is given up, so that the call moves again with new keys (see [`rollover`]).
    async fn accept(&mut self, line: LineId, sdp: EndpointSdp) -> Result<(), MediaError> {
        let mut lines = self.checked_lines().await?;
        let may_need_renewal = lines.may_need_renewal(line);
        lines.accept(line, sdp).await?;
        if !may_need_renewal || !rollover::rejects_packets(&lines.session, &ua_tag(line)).await? {
            return Ok(());
        }

        lines.session.free(0).await;
        self.undecryptable = Some(line);
        Err(MediaError::Lost)
    }

    /// Moves the call to the first engine that accepts it, unless it can stay on its current one.
    async fn move_engine(
        &mut self,
        ua_sdps: &[(LineId, String)],
    ) -> Result<StepResult, MediaError> {
        let engines = &self.runner.engines;
        let key = self.run.key;
        let old = self.engine();

        // The hosts of the streams need to know whether their latest audio was lost.
        if let Some(old) = old
            && !self.memo.table.streams.is_empty()
        {
            self.engine_check = if old.has(key).await {
                EngineCheck::HasCall
            } else {
                EngineCheck::LostCall
            };
        }

        if let Some(old) = old
            && engines.keeps(old, key).await
            && self.lines()?.exist_on_engine().await
        {
            return Ok(StepResult::Nothing);
        }

        for new in self.candidates() {
            // A draining engine keeps the call if all others are full.
            if self.memo.engine == Some(new.id())
                && self.lines()?.exist_on_engine().await
                && new.has(key).await
            {
                return Ok(StepResult::Nothing);
            }

            match self.rebuild_on(new, ua_sdps).await {
                // Try the next candidate.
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
        ua_sdps: &[(LineId, String)],
    ) -> Result<StepResult, MediaError> {
        let old = self.engine();

        // Work on a copy, so that a move that fails halfway leaves no state.
        let mut table = self.memo.table.clone();
        table.clear(self.memo.engine == Some(new.id()));

        self.session(new).free(0).await; // The call may have been there before.
        let mut lines = Lines {
            session: self.session(new),
            table: &mut table,
        };

        let mut offers = Vec::new();
        let mut lines_without_ice = Vec::new();
        for (line, text) in ua_sdps {
            if let Ok(mut sdp) = lines.table.parse_offer(text) {
                lines_without_ice.extend((!sdp.params.has_ice).then_some(*line));
                sdp.params.key = self.memo.table.crypto_attribute(*line);
                offers.push((*line, lines.first_offer(*line, sdp.params).await?));
            }
        }

        if let Some(old) = old.filter(|old| old.id() != new.id()) {
            // A UA behind NAT must get no packet from the old engine after its re-INVITE. PJSIP
            // would reply to that source, and the new engine would never learn its address.
            let session = self.session(old);
            let mut overlap_s = OVERLAP_S;
            for line in lines_without_ice {
                if session.is_behind_nat(&ua_tag(line)).await == Ok(true) {
                    overlap_s = 0;
                }
            }
            session.free(overlap_s).await;
        }

        self.memo.engine = (!table.is_empty()).then(|| new.id());
        self.memo.table = table;
        Ok(StepResult::Moved(offers))
    }
}
