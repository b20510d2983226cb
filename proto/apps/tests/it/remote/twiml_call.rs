//! A fixture that runs the call of a TwiML application with the product's interpreter. It plays the
//! application's server, the REST API and the endpoints.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use callring_apps::media_commands::CONNECT_BOT;
use callring_apps::media_commands::DELIVER_RECORDING;
use callring_apps::remote::task_payloads::{DeliveryOutcome, SEND_CALLBACK};
use callring_apps::remote::{Remote, Settings};
use callring_apps::routing::Plan;
use callring_apps::speech::TRANSCRIBE;
use callring_proto::app::{Apps, CdrSink, Message, Method, Source, TaskError, TaskRun};
use callring_proto::base::cdr::CdrReceipt;
use callring_proto::base::time::Instant;
use callring_proto::io::{ControlRequest, ControlResponse, Input};
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER};
use callring_twiml::{CallState, Effect, Form, Interpreter, Queued, Reply, Target, Update};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};

pub(super) const BASE: &str = "https://app.example";

/// The path and the parameters of a request to the application.
pub(super) type Received = (String, BTreeMap<String, String>);

pub(super) struct TwimlCall {
    pub(super) app: AppFixture,
    /// The verbs by path. Any other path has none.
    pub(super) pages: BTreeMap<String, String>,
    /// While this is set, no request gets its response.
    pub(super) is_slow: bool,
    /// While this is set, no callback gets its response.
    pub(super) are_callbacks_slow: bool,
    /// While this is set, no recording is uploaded, and storing a resource fails.
    pub(super) is_storage_down: bool,
    /// If true, no bot accepts a connection.
    pub(super) are_bots_slow: bool,
    /// The results of the next transcription tasks.
    pub(super) transcripts: VecDeque<Value>,
    pub(super) requests: Vec<Received>,
    pub(super) callbacks: Vec<Received>,
    /// The resources in the storage.
    pub(super) stored: Vec<Value>,
    /// The number of CDRs that were delivered.
    pub(super) cdrs: usize,
    pub(super) warnings: Vec<String>,
    /// The INVITEs that the callee has not responded to with a final status.
    pub(super) ringing: VecDeque<Message>,
    pub(super) last_token: String,
    /// The number of SIP messages that the endpoints have handled.
    handled: usize,
    updates: u32,
}

pub(super) fn form(pairs: &[(&str, &str)]) -> Form {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    Form(pairs.iter().map(owned).collect())
}

pub(super) fn twiml_settings() -> callring_twiml::Settings {
    let target = |path| Target::resolve(BASE, path, false).unwrap();
    callring_twiml::Settings {
        voice: target("/voice"),
        status: Some(target("/status")),
        has_storage: true,
        has_recogniser: true,
        hold: Some("hold".into()),
        ..callring_twiml::Settings::default()
    }
}

pub(super) fn received(request: callring_twiml::Request) -> Received {
    let path = request.target.url.trim_start_matches(BASE).to_owned();
    (path, request.params.into_iter().collect())
}

/// A test that fails shows the documents and the events.
impl Drop for TwimlCall {
    #[expect(clippy::print_stderr, reason = "it is the output of a test that fails")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{:#?}", self.pages);
            for mut event in std::mem::take(&mut self.app.events) {
                event["state"].take();
                eprintln!("{event}");
            }
            eprintln!("{:?}\n{:#?}", self.paths(), self.warnings);
        }
    }
}

impl TwimlCall {
    fn idle(settings: Settings) -> Self {
        let settings = Settings {
            hold: Some("hold".into()),
            fallback: Some(json!([{"hangup": {}}]).to_string()),
            ..settings
        };
        let route = |_: &Message, _: Source<'_>| Ok(Plan::to(&format!("sip:{CALLEE}")));
        let remote = Remote::new(settings, Arc::new(route))
            .twiml(true)
            .connect_first(true)
            .recogniser(true);
        Self {
            app: AppFixture::running(Apps::from(remote).cdrs([CdrSink::File])),
            pages: BTreeMap::new(),
            is_slow: false,
            are_callbacks_slow: false,
            is_storage_down: false,
            are_bots_slow: false,
            transcripts: VecDeque::new(),
            requests: Vec::new(),
            callbacks: Vec::new(),
            stored: Vec::new(),
            cdrs: 0,
            warnings: Vec::new(),
            ringing: VecDeque::new(),
            last_token: String::new(),
            handled: 0,
            updates: 0,
        }
    }

    /// Starts an incoming call whose first document has these verbs.
    pub(super) fn incoming(verbs: &str) -> Self {
        Self::incoming_with(settings(true), verbs)
    }

    pub(super) fn incoming_with(settings: Settings, verbs: &str) -> Self {
        let mut call = Self::idle(settings);
        call.pages.insert("/voice".into(), verbs.into());
        call.app.shard.caller("INVITE", 1, "", OFFER);
        call
    }

    /// Starts the call of an order from the REST API.
    pub(super) fn outbound(order: &Value) -> Self {
        let mut call = Self::idle(settings(true));
        let request = ControlRequest::OriginateOnce {
            key: "1".repeat(32).parse().unwrap(),
            app: "menu".to_owned(),
            order: order.to_string().into(),
        };
        call.app.shard.input(Input::Control { id: 7, request });
        call.app.pass_ms(1);
        call
    }

    pub(super) fn has_ended(&self) -> bool {
        (self.app.events.last()).is_some_and(|event| event["event"] == "over")
    }

    pub(super) fn state(&mut self) -> CallState {
        let key = self.app.key().to_string();
        CallState::new("", &key, &self.app.snapshot()["state"])
    }

    /// Sends an update as the REST API does. Returns whether the call has accepted it.
    pub(super) fn signal(&mut self, update: &Update) -> bool {
        self.updates += 1;
        let id = self.updates.to_string();
        let signal = json!({"app": "menu", "signal_id": id, "body": update.to_signal()});
        self.app.signal(&signal.to_string());
        let response = self.app.shard.world.answers.pop_back();
        matches!(response, Some(ControlResponse::Signal(Ok(()))))
    }

    pub(super) fn update(&mut self, leg: &str, pairs: &[(&str, &str)]) -> bool {
        let is_answered = self.app.snapshot()["legs"][leg] == "up";
        let mut update = Update {
            leg: leg.to_owned(),
            form: form(pairs),
            ..Update::default()
        };
        if update.form.interrupts(is_answered) {
            update.interrupts = self.state().callees(leg);
            update.interrupts.push(leg.to_owned());
        }
        self.signal(&update)
    }

    /// Responds to the event in flight. Returns false if there is none, or its request stays open.
    fn interpret(&mut self) -> bool {
        let event = self.app.event();
        assert!(event["refused"].is_null(), "{event}");
        if event.is_null() {
            return false;
        } else if event["event"] == "over" {
            self.app.app_responds("{}");
            return true;
        }

        let now = self.app.shard.world.now.since(Instant::START).as_millis() as u64;
        let (settings, hash) = (twiml_settings(), |text: &str| {
            text.bytes()
                .map(u64::from)
                .fold(0, |sum: u64, byte| sum.wrapping_mul(31) ^ byte)
        });
        let mut interpreter = Interpreter::new(&settings, &hash, &event, now);
        if let Some((request, token)) = interpreter.request() {
            let request = received(request);
            let verbs = self.pages.get(&request.0).map_or("", |verbs| verbs);
            let body = format!("<Response>{verbs}</Response>").into_bytes();
            if std::mem::replace(&mut self.last_token, token.clone()) != token {
                self.requests.push(request);
            }
            if self.is_slow {
                return false;
            }
            let reply = Reply {
                status: 200,
                body,
                ..Reply::default()
            };
            interpreter.on_reply(Ok(reply), now);
        }

        let outcome = interpreter.finish().inspect(|response| {
            let warnings = response.parse::<Value>().unwrap()["twiml"]["warnings"].take();
            self.warnings
                .extend(serde_json::from_value::<Vec<String>>(warnings).unwrap());
        });
        let outcome = outcome.map_or_else(DeliveryOutcome::Bug, DeliveryOutcome::Answered);
        self.app.complete_delivery(outcome);
        true
    }

    /// Completes a task that sends a callback or stores a resource.
    pub(super) fn run_effect(&mut self) -> bool {
        let effect_of = |run: &TaskRun| {
            let queued: Queued = serde_json::from_slice(&run.task.payload).unwrap();
            queued.effect
        };
        let is_due = |run: &mut TaskRun| {
            run.task.name == SEND_CALLBACK
                && (!self.are_callbacks_slow || matches!(effect_of(run), Effect::Archive(_)))
        };
        let Some(run) = self.app.shard.tasks.extract_if(.., is_due).next() else {
            return false;
        };

        let mut outcome = Ok(Vec::new().into());
        match effect_of(&run) {
            Effect::Callback(request) | Effect::RecordingCallback(_, request) => {
                self.callbacks.push(received(request));
            }
            Effect::Archive(_) if self.is_storage_down => outcome = Err(TaskError::Busy),
            Effect::Archive(resource) => self.stored.push(resource),
        }
        self.app.shard.input(Input::TaskDone {
            key: run.key,
            number: run.number,
            epoch: run.epoch,
            outcome,
        });
        true
    }

    fn run_task(&mut self) -> bool {
        if let Some(run) = self.app.take(CdrSink::File.function()) {
            self.cdrs += 1;
            let receipt = json!(CdrReceipt::default()).to_string();
            self.app.finish_with(&run, receipt.into());
        } else if !self.is_storage_down
            && let Some(run) = self.app.take(DELIVER_RECORDING)
        {
            self.app.finish(&run, &0_u32);
        } else if let Some(run) = self.app.take(TRANSCRIBE) {
            let part = self.transcripts.pop_front().unwrap_or(json!({}));
            self.app.finish_with(&run, part.to_string().into());
        } else {
            return false;
        }
        true
    }

    /// Lets an endpoint handle the next message. It accepts everything but a new call, which rings.
    fn run_endpoint(&mut self) -> bool {
        let shard = &mut self.app.shard;
        let Some(sent) = shard.world.sent.get(self.handled) else {
            return false;
        };
        let (to, message) = (&sent.to.to_string(), sent.message.clone());
        self.handled += 1;

        let is_same = |other: &Message| other.call_id() == message.call_id();
        match (message.method(), sent.label().as_str()) {
            (_, "200 INVITE") if to == CALLER => drop(shard.caller("ACK", 1, "", "")),
            (Method::Ack, _) => {}
            _ if !message.is_request() => {}
            (Method::Invite, _) if message.to_tag().is_none() => {
                shard.respond(to, &message, 180, "");
                self.ringing.push_back(message);
            }
            (Method::Invite, _) => drop(shard.respond(to, &message, 200, ANSWER)),
            (Method::Refer, _) => drop(shard.respond(to, &message, 603, "")),
            (method, _) => {
                shard.respond(to, &message, 200, "");
                let cancelled = self.ringing.iter().position(is_same);
                let cancelled = cancelled.filter(|_| *method == Method::Cancel);
                if let Some(invite) = cancelled.and_then(|at| self.ringing.remove(at)) {
                    shard.respond(to, &invite, 487, "");
                }
            }
        }
        true
    }

    /// Lets the callee that has rung longest respond.
    pub(super) fn callee_responds(&mut self, status: u16) {
        if let Some(invite) = self.ringing.pop_front() {
            let body = if status == 200 { ANSWER } else { "" };
            self.app.shard.respond(CALLEE, &invite, status, body);
        }
    }

    /// Takes one step that needs no time. Returns false if there is none.
    pub(super) fn step(&mut self) -> bool {
        if !self.are_bots_slow
            && let Some(run) = self.app.take(CONNECT_BOT)
        {
            self.app.finish(&run, &Ok::<(), &str>(()));
            self.app.run_engine();
            return true;
        }
        self.run_endpoint() || self.run_effect() || self.run_task() || self.interpret()
    }

    pub(super) fn settle(&mut self) {
        let steps = std::iter::from_fn(|| self.step().then_some(()));
        assert!(steps.take(5_000).count() < 5_000, "the call loops");
    }

    pub(super) fn pass(&mut self, seconds: u32) {
        self.settle();
        for _ in 0..seconds * 4 {
            self.app.pass_ms(250);
            self.settle();
        }
    }

    pub(super) fn paths(&self) -> Vec<&str> {
        self.requests.iter().map(|(path, _)| &**path).collect()
    }

    /// Returns the value of a parameter in each callback to this path that has it.
    pub(super) fn reported(&self, path: &str, name: &str) -> Vec<&str> {
        let callbacks = self.callbacks.iter().filter(|(own, _)| own == path);
        callbacks
            .filter_map(|(_, params)| params.get(name))
            .map(|value| &**value)
            .collect()
    }
}
