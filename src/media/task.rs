//! The task that executes a call's [`MediaRequest`]: selects the engine, runs the step and updates
//! the session state for the next one.

use std::sync::Arc;

use callring_apps::media_commands::{
    DELIVER_RECORDING, LineId, MEDIA_STEP, MediaRequest, MediaResponse, MediaStep, StepResult,
};
use callring_proto::app::{BoxError, TaskRun};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::task::spawn_blocking;

use super::lines::{LineTable, Lines, ua_tag};
use super::prompt_cache::PromptCache;
use super::recording::{RecordingFile, RecordingUploader};
use super::sdp::EndpointSdp;
use super::{Engine, EngineId, EngineSession, Engines, MediaError};
use crate::remote::RemoteApps;
use crate::tasks::Tasks;

/// How long a draining engine keeps a moved call, so that its UAs have time to follow.
const OVERLAP_S: u32 = 2;

/// The session state that is stored in [`MediaRequest::memo`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Memo {
    engine: Option<EngineId>,
    standing: LineTable,
    tape: Option<RecordingFile>,
}

struct MediaRunner {
    engines: Engines,
    exchange: Arc<RemoteApps>,
    prompts: PromptCache,
}

/// Adds the tasks of [`crate::apps::media_commands`] to `tasks`.
#[must_use]
pub fn with_media_tasks(tasks: Tasks, engines: &Engines, exchange: &Arc<RemoteApps>) -> Tasks {
    let uploader = Arc::new(RecordingUploader::new(engines.clone(), exchange.clone()));
    let runner = Arc::new(MediaRunner {
        engines: engines.clone(),
        exchange: exchange.clone(),
        prompts: PromptCache::default(),
    });
    let tasks = super::relay::add(tasks, engines);
    let tasks = tasks.with(MEDIA_STEP, move |run| runner.clone().run(run));
    tasks.with(DELIVER_RECORDING, move |run| uploader.clone().run(run))
}

impl MediaRunner {
    async fn run(self: Arc<Self>, run: TaskRun) -> Result<Vec<u8>, BoxError> {
        let request: MediaRequest = postcard::from_bytes(&run.task.payload)?;
        let before: Memo = match &request.memo[..] {
            [] => Memo::default(),
            bytes => postcard::from_bytes(bytes)?,
        };
        let mut job = StepRun {
            runner: &self,
            run: &run,
            request: &request,
            memo: before.clone(),
        };
        let (result, memo) = match job.step().await {
            Ok(result) => (result, job.memo),
            Err(MediaError::Refused(reason)) => (StepResult::Refused(reason), job.memo),
            Err(MediaError::Lost) => (StepResult::Lost, before),
        };
        self.engines.track_only(run.key, memo.engine);
        let memo = postcard::to_stdvec(&memo)?;
        Ok(postcard::to_stdvec(&MediaResponse { memo, done: result })?)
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
    memo: Memo,
}

impl<'a> StepRun<'a> {
    fn engine(&self) -> Option<&'a Engine> {
        self.runner.engines.by_id(self.memo.engine?)
    }

    fn session(&self, engine: &'a Engine) -> EngineSession<'a> {
        EngineSession::new(engine, self.run, self.request.number)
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
            self.memo.engine = self.runner.engines.choose(self.run.key).map(Engine::id);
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

    async fn step(&mut self) -> Result<StepResult, MediaError> {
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
                result =
                    StepResult::Described(self.checked_lines().await?.offer(line, style).await?);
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
            MediaStep::Stop(line) => self.lines()?.stop(line).await?,
            MediaStep::Hide(line, hides) => self.lines()?.hide(line, hides).await?,
            MediaStep::Record(_) => self.record().await?,
            MediaStep::Recorded(_) => result = self.stop_recording().await?,
            MediaStep::Drop(line) => self.lines()?.remove(line).await?,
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
                self.checked_lines().await?;
            }
            MediaStep::Move(ref sdp) => result = self.move_engine(sdp).await?,
        }
        let Memo {
            engine,
            standing: table,
            tape: recording,
        } = &mut self.memo;
        if let Some(recording) = recording
            .as_mut()
            .filter(|recording| Some(recording.engine) == *engine)
        {
            recording.add_sources(table.inner_ends());
        }
        Ok(result)
    }

    async fn play(&mut self, line: LineId, name: &str) -> Result<StepResult, MediaError> {
        let (
            MediaRunner {
                exchange, prompts, ..
            },
            app,
        ) = (self.runner, &self.request.app);
        let app = exchange.app(app);
        let app =
            app.ok_or_else(|| MediaError::Refused("no such application on this node".into()))?;
        let mut session = self.session(self.engine().ok_or(MediaError::Lost)?);
        let prompt = prompts.publish(app, name, &session.engine.config).await;
        let prompt = prompt
            .map_err(|reason| MediaError::Refused(format!("cannot load the prompt: {reason}")))?;
        let play = json!({"from-tag": ua_tag(line), "file": prompt.url});
        let response = match session.ask("play media", play.clone()).await {
            // The error may be a cached response to a previous owner that failed while serving the
            // prompt.
            Err(MediaError::Refused(_)) => session.ask("play media", play).await?,
            response => response?,
        };
        let ms = response["duration"]
            .as_u64()
            .and_then(|ms| ms.try_into().ok());
        let unknown =
            || MediaError::Refused("the media engine did not report the prompt's duration".into());
        prompt.ms.or(ms).map(StepResult::Plays).ok_or_else(unknown)
    }

    async fn record(&mut self) -> Result<(), MediaError> {
        let engine = self.engine().ok_or(MediaError::Lost)?;
        let mut lines = self.lines()?;
        let recording = RecordingFile::new(engine.id(), lines.record().await?);
        let pcap = recording.path(engine);
        let is_mounted = spawn_blocking(move || Some(pcap?.parent()?.is_dir())).await;
        if !matches!(is_mounted, Ok(Some(true))) {
            lines.session.ask("stop recording", json!({})).await?;
            let reason =
                "this node cannot access the engine's recordings; check recording_dir in [[media]]";
            return Err(MediaError::Refused(reason.into()));
        }
        self.memo.tape = Some(recording);
        Ok(())
    }

    /// Stops the recording. What an engine wrote before it failed is delivered too.
    async fn stop_recording(&mut self) -> Result<StepResult, MediaError> {
        let recording = self.memo.tape.take();
        let recording =
            recording.ok_or_else(|| MediaError::Refused("nothing was recorded".into()))?;
        if let Some(engine) = self.runner.engines.by_id(recording.engine) {
            let _ = self.session(engine).ask("stop recording", json!({})).await;
        }
        Ok(StepResult::Recorded(json!(recording).to_string()))
    }

    async fn move_engine(
        &mut self,
        sessions: &[(LineId, String)],
    ) -> Result<StepResult, MediaError> {
        let (engines, key, old) = (&self.runner.engines, self.run.key, self.engine());
        if let Some(old) = old
            && engines.keeps(old, key).await
            && self.lines()?.exist().await
        {
            return Ok(StepResult::Nothing);
        }
        let new = engines.choose(key).ok_or(MediaError::Lost)?;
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
