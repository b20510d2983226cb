//! A fixture that runs a webhook application's calls on one shard without sockets. The test plays
//! the application and the UAs. Media steps are recorded, and executed by engines in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::conference::{
    Exit, JoinError, LEAVE_ROOM, Participant, RoomReport, Rooms, Seat,
};
use callring_apps::conversation::ConversationReport;
use callring_apps::detection::{AnsweredBy, DetectionStage};
use callring_apps::media_commands::{
    DELIVER_RECORDING, LineId, MEDIA_STEP, MediaEvent, MediaRequest, MediaStep, SpooledRecording,
    StepOptions, StepResult, StreamPhase, StreamReport, StreamSignal, StreamSpec, StreamStatus,
};
use callring_apps::remote::task_payloads::{
    DELIVER_EVENT, DeliveryOutcome, DeliveryResult, EventDelivery, REFRESH_EVENT,
};
use callring_apps::remote::{Remote, Settings};
use callring_apps::speech::{SpeechStage, TRANSCRIBE, Transcript};
use callring_proto::app::{Apps, CdrSink, Method, TaskRun};
use callring_proto::base::ids::CallId;
use callring_proto::io::{ControlRequest, ControlResponse, Input};
use callring_testkit::{B2buaFixture, CALLER, MediaEngines, OFFER, SECOND, StreamHosts, route};
use serde::Serialize;
use serde_json::{Value, json};

use crate::registrar_fixture::with_registrar;

pub(super) const ROOM_ID: u64 = 7;
const GUEST: u64 = 100;

pub(crate) fn settings(media: bool) -> Settings {
    Settings {
        name: "menu",
        timeout: SECOND * 3,
        patience: SECOND * 20,
        fallback: None,
        hold: None,
        legless: SECOND * 600,
        dial_to: Vec::new(),
        media,
        recordings: true,
    }
}

/// The host of all streams and rooms. The token of a stream or a seat is its ID.
#[derive(Default)]
pub(crate) struct Host {
    /// The request and the phase of each stream to a bot.
    pub(super) streams: BTreeMap<u64, (StreamSpec, StreamPhase)>,
    /// The number of those that have been opened.
    pub(super) opened: usize,
    /// The token and the stage of the latest stream that recognises speech.
    speech: Option<(u64, SpeechStage)>,
    ignores_speech: bool,
    collect: u32,
    rooms: Rooms,
    /// What a room has reported in the current step.
    report: Option<RoomReport>,
}

impl StreamHosts for Host {
    fn open(&mut self, id: LineId, spec: &StreamSpec) -> u64 {
        self.opened += 1;
        let stream = (spec.clone(), StreamPhase::Connecting);
        self.streams.insert(id.into(), stream);
        id.into()
    }

    fn recognise(&mut self, token: u64, collect: u32, is_replacement: bool) {
        if std::mem::replace(&mut self.collect, collect) == collect && !is_replacement {
            return;
        }
        let stage = if is_replacement {
            SpeechStage::Settling
        } else {
            SpeechStage::Waiting
        };
        self.speech = Some((token, stage));
        self.streams.get_mut(&token).unwrap().1 = StreamPhase::Connected;
    }

    fn has(&self, token: u64) -> bool {
        self.streams.contains_key(&token)
    }

    fn update(&mut self, token: u64) -> Option<StreamStatus> {
        let phase = match self.rooms.status(token) {
            Some((phase, report)) => {
                self.report = Some(report);
                phase
            }
            None => self.streams.get(&token)?.1.clone(),
        };
        Some(StreamStatus {
            token,
            phase,
            ..StreamStatus::default()
        })
    }

    fn close(&mut self, token: u64) {
        self.rooms.remove(token, true, 0);
        self.streams.remove(&token);
    }

    fn join(&mut self, seat: Seat, _: Option<u64>) -> Result<u64, &'static str> {
        let token = seat.line.into();
        let updated = self.rooms.update(token, seat.version, &seat.participant);
        if updated.is_none() {
            self.rooms
                .join("menu", token, seat, ROOM_ID, true, 0)
                .map_err(JoinError::as_str)?;
        }
        Ok(token)
    }

    fn release(&mut self, _: u64) {}
}

pub(super) struct AppFixture {
    pub(super) shard: B2buaFixture,
    pub(super) engines: MediaEngines,
    /// If true, the engine leaves its steps pending, and a room's host its exits.
    pub(super) is_slow: bool,
    /// For how long the recorded audio has been silent. `None` while somebody speaks.
    pub(super) silent_ms: Option<u32>,
    pub(super) host: Host,
    /// What the host reports with each status.
    pub(super) report: StreamReport,
    /// If set, members spool the recordings, and it has those of the latest `Record` step.
    /// Otherwise the engine writes files, as it does while a member runs release 0.1.
    pub(super) spooled: Option<Vec<SpooledRecording>>,
    steps: Vec<String>,
    /// The options of the latest step for a stream.
    pub(super) stream_options: StepOptions,
    /// Every delivered event, for validation against the schema.
    pub(super) events: Vec<Value>,
    cseq: u32,
}

impl AppFixture {
    /// Starts an incoming call.
    pub(super) fn called(settings: Settings) -> Self {
        Self::invited(settings, "", OFFER)
    }

    pub(super) fn invited(settings: Settings, fields: &str, offer: &str) -> Self {
        let mut app = Self::idle(settings);
        app.shard.caller("INVITE", 1, fields, offer);
        app
    }

    pub(super) fn idle(settings: Settings) -> Self {
        Self::running(
            Remote::new(settings, Arc::new(route))
                .recogniser(true)
                .into(),
        )
    }

    pub(super) fn cutting_prompts(settings: Settings) -> Self {
        let app = Remote::new(settings, Arc::new(route)).cut_prompts(true);
        Self::running(app.into())
    }

    pub(super) fn with_cdrs(settings: Settings) -> Self {
        Self::running(Apps::from(Remote::new(settings, Arc::new(route))).cdrs([CdrSink::File]))
    }

    pub(super) fn running(apps: Apps) -> Self {
        Self {
            shard: with_registrar(apps),
            engines: MediaEngines::default(),
            is_slow: false,
            silent_ms: None,
            host: Host::default(),
            report: StreamReport::default(),
            spooled: None,
            steps: Vec::new(),
            stream_options: StepOptions::default(),
            events: Vec::new(),
            cseq: 1,
        }
    }

    /// Starts an incoming call and answers it with these commands.
    pub(super) fn up(settings: Settings, commands: Value) -> Self {
        let mut app = Self::called(settings);
        assert!(app.on("incoming", commands).contains("200 INVITE"));
        app.shard.caller("ACK", 1, "", "");
        app.run_engine();
        app
    }

    /// Removes all runs of the task `name` and returns the latest, which supersedes the others.
    pub(super) fn take(&mut self, name: &str) -> Option<TaskRun> {
        let tasks = &mut self.shard.tasks;
        tasks.extract_if(.., |run| run.task.name == name).last()
    }

    pub(super) fn finish(&mut self, run: &TaskRun, outcome: &impl Serialize) -> String {
        self.finish_with(run, postcard::to_vec(outcome).unwrap())
    }

    pub(super) fn finish_with(&mut self, run: &TaskRun, outcome: Vec<u8>) -> String {
        self.shard.input(Input::TaskDone {
            key: run.key,
            number: run.number,
            epoch: run.epoch,
            outcome: Ok(outcome.into()),
        })
    }

    /// Returns the event in flight, or null.
    pub(super) fn event(&mut self) -> Value {
        self.run_engine();
        let mut tasks = self.shard.tasks.iter();
        let Some(run) = tasks.rfind(|run| run.task.name == DELIVER_EVENT) else {
            return Value::Null;
        };
        let delivery: EventDelivery = postcard::from_bytes(&run.task.payload).unwrap();
        let mut event: Value = serde_json::from_str(&delivery.body).unwrap();
        assert_eq!(event["event"], delivery.event);
        event["try"] = delivery.tries.into();
        if self.events.last() != Some(&event) {
            self.events.push(event.clone());
        }
        event
    }

    /// Completes the delivery with this outcome. Returns a summary of the SIP messages sent.
    pub(super) fn complete_delivery(&mut self, outcome: DeliveryOutcome) -> String {
        let run = self.take(DELIVER_EVENT).expect("a pending delivery");
        self.take(REFRESH_EVENT);
        let result = DeliveryResult {
            tries: u32::from(outcome != DeliveryOutcome::Overloaded),
            clock_ms: 1_000_000,
            outcome,
        };
        self.finish(&run, &result) + &self.run_engine()
    }

    pub(super) fn app_responds(&mut self, response: &str) -> String {
        self.complete_delivery(DeliveryOutcome::Answered(response.to_owned()))
    }

    /// Asserts that the event matches `KIND field=value ..`, and responds with these commands.
    #[track_caller]
    pub(super) fn on(&mut self, expected: &str, commands: Value) -> String {
        let event = self.event();
        for word in expected.split(' ') {
            let (field, value) = word.split_once('=').unwrap_or(("event", word));
            assert_eq!(event[field].to_string().trim_matches('"'), value, "{event}");
        }
        self.app_responds(&json!({ "do": commands }).to_string())
    }

    #[track_caller]
    pub(super) fn expect_event(&mut self, expected: &str) {
        self.on(expected, json!([]));
    }

    /// Executes the pending media steps. Each prompt lasts two seconds.
    pub(super) fn run_engine(&mut self) -> String {
        let mut sent = String::new();
        while !self.is_slow
            && let Some(run) = self.take(MEDIA_STEP)
        {
            let (MediaRequest { step, .. }, options) =
                MediaRequest::decode(&run.task.payload).unwrap();
            if let (MediaStep::Stream(_, request), Some(_)) = (&step, &options.speech) {
                self.host.ignores_speech = request.is_paused;
            }
            if matches!(step, MediaStep::Stream(..)) {
                self.stream_options = options.clone();
            }
            self.engines.silent_ms = self.silent_ms.unwrap_or(0);
            let response = self.engines.step(&run, &mut self.host);
            if response.result != StepResult::Lost {
                self.steps.push(match step {
                    MediaStep::Answer(line, _) => format!("Answer({line})"),
                    MediaStep::Accept(line, _) => format!("Accept({line})"),
                    MediaStep::Move(_) => "Move".to_owned(),
                    MediaStep::Hide(line, _) if options.stays_audible => format!("Block({line})"),
                    MediaStep::Play(line, name) if options.offset_ms > 0 => {
                        format!("Play({line}, {name}@{})", options.offset_ms)
                    }
                    MediaStep::Stream(line, one) if one.is_paused => format!("Pause({line})"),
                    MediaStep::Stream(line, one) if one.reclaims => format!("Reclaim({line})"),
                    MediaStep::Stream(line, one) => format!("Stream({line}){}", one.digits),
                    other => format!("{other:?}").replace('"', ""),
                });
            }
            let mut report = self.report.clone();
            if let Some((spooled, wanted)) = self.spooled.as_mut().zip(options.recordings) {
                *spooled = wanted;
                report.spool_place = Some("spool".to_owned());
            }
            report.room = self.host.report.take();
            report.speech = self.host.speech.clone().map(|(_, stage)| stage);
            sent += &self.finish_with(&run, response.encode(report));
        }
        if !self.is_slow
            && let Some(run) = self.take(LEAVE_ROOM)
        {
            let (exit, rooms): (Exit, _) = (
                postcard::from_bytes(&run.task.payload).unwrap(),
                &mut self.host.rooms,
            );
            if exit.ends {
                rooms.end((&exit.app, &exit.room), exit.state.id, 0);
            }
            let ids = rooms.outcome(run.key, &exit).unwrap_or_default();
            sent += &(self.finish(&run, &ids) + &self.run_engine());
        }
        sent
    }

    pub(super) fn rooms(&mut self) -> &mut Rooms {
        &mut self.host.rooms
    }

    /// Lets a participant of another call enter this room.
    pub(super) fn guest_enters(&mut self, room: &str) -> String {
        let participant = Participant {
            room: room.into(),
            starts: true,
            max: 250,
            ..Participant::default()
        };
        let seat = Seat {
            call: CallId::default(),
            line: 1,
            version: (0, 0).into(),
            participant,
        };
        self.rooms()
            .join("menu", GUEST, seat, ROOM_ID, true, 0)
            .unwrap();
        self.signal_stream(1)
    }

    pub(super) fn guest_leaves(&mut self) -> String {
        self.rooms().remove(GUEST, true, 0).unwrap();
        String::new()
    }

    /// Ends the room as the API does.
    pub(super) fn end_room(&mut self, room: &str) -> String {
        self.rooms().end(("menu", room), ROOM_ID, 0);
        self.signal_stream(1)
    }

    /// Returns the steps that the engine has executed since the last call to this method.
    pub(super) fn steps(&mut self) -> String {
        self.run_engine();
        std::mem::take(&mut self.steps).join(" ")
    }

    pub(super) fn media_event(&mut self, event: &MediaEvent) -> String {
        self.shard.signal(&serde_json::to_string(event).unwrap()) + &self.run_engine()
    }

    /// Changes the phase of the caller's stream, and signals that as its host would.
    pub(super) fn stream_enters(&mut self, phase: StreamPhase) -> String {
        self.set_phase(1, phase)
    }

    /// Like [`Self::stream_enters`], for the stream with this ID.
    pub(super) fn set_phase(&mut self, id: LineId, phase: StreamPhase) -> String {
        if let Some(stream) = self.host.streams.get_mut(&id.into()) {
            stream.1 = phase;
        }
        self.signal_change(id, id.into())
    }

    /// Lets the bot of the caller's conversation send `end` with this data.
    pub(super) fn hand_over(&mut self, data: &str) -> String {
        self.run_engine();
        self.report.conversation = Some(ConversationReport {
            handoff: Some(data.to_owned()),
            ..ConversationReport::default()
        });
        let sent = self.stream_enters(StreamPhase::Closed);
        self.report.conversation = None;
        sent
    }

    /// Ends the latest stream, which detects a machine, with this result.
    pub(super) fn detect(&mut self, answered_by: AnsweredBy) -> String {
        self.run_engine();
        self.report.detection = Some(DetectionStage::Done(answered_by));
        let id = *self.host.streams.keys().last().unwrap();
        let sent = self.set_phase(id.try_into().unwrap(), StreamPhase::Closed);
        self.report.detection = None;
        sent
    }

    /// Reports a stage of the stream that recognises speech, unless that is paused.
    pub(super) fn speech_enters(&mut self, stage: SpeechStage, phase: StreamPhase) -> String {
        self.run_engine();
        let Some((token, current)) = self
            .host
            .speech
            .as_mut()
            .filter(|_| !self.host.ignores_speech)
        else {
            return String::new();
        };
        *current = stage;
        let id = LineId::try_from(*token).unwrap();
        self.set_phase(id, phase)
    }

    /// Lets the caller speak an utterance that ends the recognition with this text.
    pub(super) fn speak(&mut self, text: &str) -> String {
        let mut transcript = Transcript::default();
        transcript.text = text.to_owned();
        self.speech_enters(SpeechStage::Speaking, StreamPhase::Connected);
        self.speech_enters(SpeechStage::Done(transcript), StreamPhase::Closed)
    }

    pub(super) fn fail_speech(&mut self, error: &str) -> String {
        self.speech_enters(
            SpeechStage::Done(Transcript::default()),
            StreamPhase::Failed(error.into()),
        )
    }

    /// Completes the uploads, and the next transcription task with `part`. After an upload's last
    /// part, it also completes the deletion.
    pub(super) fn transcribe(&mut self, part: &Value) -> String {
        self.run_engine();
        while let Some(run) = self.take(DELIVER_RECORDING) {
            self.finish(&run, &0_u32);
        }
        for _ in 0..1 + usize::from(part["next_offset"].is_null()) {
            let run = self.take(TRANSCRIBE).expect("a transcription");
            self.finish_with(&run, part.to_string().into());
        }
        String::new()
    }

    /// Makes the host lose the caller's stream, and signals that as the owner's monitor would.
    pub(super) fn lose_stream(&mut self) -> String {
        self.host.streams.remove(&1);
        self.signal_stream(1)
    }

    pub(super) fn signal_stream(&mut self, token: u64) -> String {
        self.signal_change(1, token)
    }

    /// Signals a change of the stream or the seat with this ID.
    pub(super) fn signal_change(&mut self, id: LineId, token: u64) -> String {
        let signal = StreamSignal {
            media_stream: (id, token),
            has_changed: true,
        };
        self.signal(&serde_json::to_string(&signal).unwrap())
    }

    /// Sends a signal, and responds to its event with these commands.
    pub(super) fn command(&mut self, commands: Value) -> String {
        self.signal("1");
        self.on("signal", commands)
    }

    pub(super) fn pass(&mut self, seconds: u32) -> String {
        let tenth = |_| {
            self.silent_ms = self.silent_ms.map(|ms| ms + 100);
            self.shard.advance(Duration::from_millis(100)) + &self.run_engine()
        };
        (0..=seconds * 10).map(tenth).collect()
    }

    pub(super) fn pass_ms(&mut self, ms: u64) -> String {
        self.shard.advance(Duration::from_millis(ms)) + &self.run_engine()
    }

    /// Sends a signal, even before the caller has had a response.
    pub(super) fn signal(&mut self, body: &str) -> String {
        let key = self.key();
        self.shard.world.signal_call(0, key, body);
        self.pass_ms(1)
    }

    pub(super) fn key(&self) -> CallId {
        self.events[0]["call"].as_str().unwrap().parse().unwrap()
    }

    /// Returns the call as the API shows it, or null.
    pub(super) fn snapshot(&mut self) -> Value {
        let key = self.key();
        match self.shard.world.control(0, ControlRequest::Call(key)) {
            ControlResponse::Call(Some(call)) => call.app_state.parse().unwrap_or_default(),
            _ => Value::Null,
        }
    }

    /// Reports a digit of the caller as the engine would. `mark` tells it from the others.
    pub(super) fn press_rtp(&mut self, digit: char, mark: u64) -> String {
        self.media_event(&MediaEvent::Key(1, digit, mark))
    }

    /// Sends the caller's next in-dialog request.
    pub(super) fn caller(&mut self, method: &str, fields: &str, body: &str) -> String {
        self.cseq += 1;
        let request = self.shard.request(method, self.cseq, fields).body(body);
        self.shard.receive(CALLER, request.bytes()) + &self.run_engine()
    }

    /// Sends DTMF digits by INFO. Returns the response to the last one.
    pub(super) fn press(&mut self, digits: &str) -> String {
        let kind = "Content-Type: application/dtmf\r\n";
        let press = |_, digit: char| self.caller("INFO", kind, &digit.to_string());
        digits.chars().fold(String::new(), press)
    }

    pub(super) fn bye(&mut self) -> String {
        self.caller("BYE", "", "")
    }

    /// Responds from `ua` to our latest request with this method.
    pub(super) fn ua_responds(
        &mut self,
        ua: &str,
        method: &Method,
        status: u16,
        body: &str,
    ) -> String {
        self.shard.reply(ua, method, status, body) + &self.run_engine()
    }

    /// Asserts that the call ends with `over` and leaves no state. Returns the CDR.
    #[track_caller]
    pub(super) fn over(mut self) -> Value {
        let event = self.event();
        self.expect_event("over");
        assert_eq!(event["n"], event["cdr"]["events"]);
        self.shard.is_empty();
        let faults = super::validator::validation_errors("event", &self.events);
        assert!(faults.iter().all(Option::is_none), "{faults:?}");
        event["cdr"].clone()
    }
}
