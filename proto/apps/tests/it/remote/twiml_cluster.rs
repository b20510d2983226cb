//! A fixture that runs several calls of a TwiML application on three nodes, with the product's
//! interpreter. It plays the application's server, the REST API, the engine and the endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::media_commands::{DELIVER_RECORDING, MEDIA_STEP, StreamReport};
use callring_apps::remote::task_payloads::{
    DELIVER_EVENT, DeliveryOutcome, DeliveryResult, EventDelivery, SEND_CALLBACK,
};
use callring_apps::remote::{Remote, Settings};
use callring_apps::routing::{DialPlan, Peer, RoutingConfig};
use callring_proto::app::inactivity::{Inactivity, InactivityStep, MediaEndpoint};
use callring_proto::app::{Message, Method, PeerRules, TaskRun};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::Instant;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_testkit::{
    ANSWER, AudioPath, CALLEE, CALLER, MediaAddress, MediaEngines, OFFER, World, request, response,
};
use callring_twiml::{CallState, Effect, Interpreter, Queued, Reply, Update, new_call};
use serde_json::{Value, json};

use super::fixture::{Host, settings};
use super::twiml_call::{BASE, Received, form, received, twiml_settings};
use crate::b2bua::peers::route_to;

const TICK: Duration = Duration::from_millis(20);
/// The ticks after which an awaited state counts as never reached.
const TICKS_MAX: u32 = 3_000;

pub(super) type Parameters = BTreeMap<String, String>;

pub(super) struct TwimlCluster {
    pub(super) world: World,
    engines: MediaEngines,
    /// The verbs by path. The first document of the call `NAME` is `/voice/NAME`.
    pages: BTreeMap<String, String>,
    /// The requests for documents and the callbacks, each with its idempotency token.
    requests: Vec<(String, Received)>,
    /// The resources in the storage.
    pub(super) stored: Vec<Value>,
    pub(super) warnings: Vec<String>,
    /// Shortens the wait of the next calls for their trunk, which Twilio's API cannot do.
    pub(super) wait_s: Option<u32>,
    /// The incoming call whose endpoint handles no message.
    dead_phone: Option<&'static str>,
    /// The latest state of each call.
    states: BTreeMap<CallId, Value>,
    /// The keys of the incoming calls, by their Call-IDs.
    keys: BTreeMap<String, CallId>,
    log: Vec<String>,
    /// The number of SIP messages that the endpoints have handled.
    handled: usize,
    sequence: u32,
}

/// A test that fails shows the events and the responses.
impl Drop for TwimlCluster {
    #[expect(clippy::print_stderr, reason = "it is the output of a test that fails")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}\n{:#?}", self.log.join("\n"), self.world.problems);
        }
    }
}

impl TwimlCluster {
    /// Starts the nodes. Every number is routed to a trunk at [`CALLEE`], which has one channel.
    pub(super) fn new() -> Self {
        let mut route = route_to(vec![format!("sip:1@{CALLEE}")]);
        route.matches.app = Some("menu".to_owned());
        let (host, _) = CALLEE.split_once(':').unwrap();
        let trunk = Peer {
            rules: PeerRules {
                name: "trunk".to_owned(),
                max_calls: Some(1),
                ..PeerRules::default()
            },
            sources: vec![format!("{host}/32").parse().unwrap()],
            ..Peer::default()
        };
        let plan = Arc::new(DialPlan::new(RoutingConfig {
            routes: vec![route],
            peers: vec![trunk],
            ..RoutingConfig::default()
        }));
        let settings = Settings {
            hold: Some("hold".into()),
            ..settings(true)
        };
        let remote = Remote::new(settings, plan).twiml(true);

        Self {
            world: World::with_apps(3, |_| remote.clone().into()),
            engines: MediaEngines::default(),
            pages: BTreeMap::new(),
            requests: Vec::new(),
            stored: Vec::new(),
            warnings: Vec::new(),
            wait_s: None,
            dead_phone: None,
            states: BTreeMap::new(),
            keys: BTreeMap::new(),
            log: Vec::new(),
            handled: 0,
            sequence: 0,
        }
    }

    pub(super) fn serve(&mut self, path: &str, verbs: &str) {
        self.pages.insert(path.to_owned(), verbs.to_owned());
    }

    /// Starts an incoming call at a node, and returns its `CallSid` once it has its document.
    pub(super) fn call(&mut self, node: usize, name: &str, verbs: &str) -> String {
        let path = format!("/voice/{name}");
        self.serve(&path, verbs);
        let invite = request("INVITE", name, 1, name, "").sdp(OFFER);
        self.world.packet_from(CALLER, node, invite.bytes());
        self.gets(&path, &[])["CallSid"].clone()
    }

    /// Starts a call as the REST API does, and returns its key.
    pub(super) fn originate(&mut self, node: usize, pairs: &[(&str, &str)]) -> CallId {
        self.sequence += 1;
        let key = format!("{:030x}00", self.sequence).parse().unwrap();
        let mut order = new_call(&twiml_settings(), &form(pairs), self.now_ms()).unwrap();
        if let Some(wait_s) = self.wait_s {
            order["wait_s"] = json!(wait_s);
        }
        let request = ControlRequest::OriginateOnce {
            key,
            app: "menu".to_owned(),
            order: order.to_string().into(),
        };
        self.world.ask(node, request);
        self.until("the call exists", |this| this.states.contains_key(&key));
        key
    }

    /// Sends a request in the dialog of an incoming call.
    pub(super) fn send(&mut self, name: &str, method: &str, fields: &str, body: &str) {
        self.sequence += 1;
        let cseq = match method {
            "ACK" => 1,
            _ => 1 + self.sequence,
        };
        let branch = format!("{name}{}", self.sequence);
        let request = request(method, name, cseq, &branch, fields).to_tag(self.world.tag_of(name));
        let node = self.world.live()[0];
        self.world
            .packet_from(CALLER, node, request.body(body).bytes());
    }

    pub(super) fn hang_up(&mut self, name: &str) {
        self.send(name, "BYE", "", "");
    }

    /// Kills the endpoint of an incoming call, and reports its silence until its probe has failed.
    pub(super) fn lose_phone(&mut self, name: &'static str) {
        self.report_dead_phone(name, InactivityStep::Probe);
        for _ in 0..30 {
            self.pass(1);
            self.report_dead_phone(name, InactivityStep::Continue);
        }
        self.pass(1);
    }

    /// Kills the endpoint of an incoming call, and reports its silence once.
    pub(super) fn report_dead_phone(&mut self, name: &'static str, step: InactivityStep) {
        self.dead_phone = Some(name);
        let endpoint = MediaEndpoint::Line(1);
        let body = Inactivity { endpoint, step }.body();
        let (node, key) = (self.world.live()[0], self.key(name));
        (self.world).signal_call(node, key, str::from_utf8(&body).unwrap());
    }

    pub(super) fn key(&self, name: &str) -> CallId {
        self.keys[name]
    }

    pub(super) fn state(&self, key: CallId) -> CallState {
        CallState::new("", &key.to_string(), &self.states[&key])
    }

    /// Sends these updates of a call at once. Returns which of them the call has accepted.
    pub(super) fn signal(&mut self, key: CallId, updates: &[Update]) -> Vec<bool> {
        self.world.answers.clear();
        let node = self.world.live()[0];
        for update in updates {
            self.sequence += 1;
            let id = self.sequence.to_string();
            let signal = json!({"app": "menu", "signal_id": id, "body": update.to_signal()});
            let body = signal.to_string().into();
            self.world.ask(node, ControlRequest::Signal { key, body });
        }

        self.until("the updates have their responses", |this| {
            this.world.answers.len() == updates.len()
        });
        let is_accepted = |response| matches!(response, ControlResponse::Signal(Ok(())));
        self.world.answers.drain(..).map(is_accepted).collect()
    }

    /// Updates a leg with one parameter that interrupts its verb.
    #[track_caller]
    pub(super) fn update(&mut self, key: CallId, leg: &str, name: &str, value: &str) {
        let update = Update {
            leg: leg.to_owned(),
            form: form(&[(name, value)]),
            interrupts: vec![leg.to_owned()],
            ..Update::default()
        };
        assert_eq!(self.signal(key, &[update]), [true]);
    }

    /// Returns the address to which the endpoint of an incoming call sends its audio.
    fn media_address(&self, name: &str) -> MediaAddress {
        let mut messages = self.world.sent.iter().map(|sent| &sent.message);
        let latest = messages.rfind(|sent| sent.call_id() == name && !sent.body().is_empty());
        latest.map_or_else(MediaAddress::default, |sent| MediaAddress::of(sent.body()))
    }

    /// Returns the prompt that the endpoint of an incoming call receives.
    pub(super) fn prompt(&self, name: &str) -> Option<&str> {
        let audio = (self.engines).line_audio(self.key(name), &self.media_address(name));
        audio?.prompt.as_deref()
    }

    /// Returns whether the audio of each of two incoming calls reaches the other's endpoint.
    pub(super) fn are_bridged(&self, one: &str, other: &str) -> bool {
        let reaches = |from: &str, to: &str| {
            let path = self.engines.path(self.key(from), &self.media_address(from));
            let Some(AudioPath::Endpoint(next)) = path else {
                return false;
            };
            let endpoint = AudioPath::Endpoint(MediaAddress::of(OFFER.as_bytes()));
            self.engines.path(self.key(to), &next) == Some(endpoint)
        };
        reaches(one, other) && reaches(other, one)
    }

    /// Returns whether the audio of an incoming call reaches the trunk.
    pub(super) fn reaches_trunk(&self, name: &str) -> bool {
        let path = self.engines.path(self.key(name), &self.media_address(name));
        path == Some(AudioPath::Endpoint(MediaAddress::of(ANSWER.as_bytes())))
    }

    /// Returns the initial INVITEs that the trunk has received, without retransmissions.
    pub(super) fn trunk_invites(&self) -> Vec<Message> {
        let mut invites = Vec::<Message>::new();
        for sent in &self.world.sent {
            let is_initial = sent.label() == "INVITE" && sent.message.to_tag().is_none();
            let is_same = |other: &Message| other.call_id() == sent.message.call_id();
            if is_initial && !invites.iter().any(is_same) {
                invites.push(sent.message.clone());
            }
        }
        invites
    }

    pub(super) fn trunk_responds(&mut self, invite: &Message, status: u16, body: &str) {
        let fields = format!("To-tag: b\nContact: <sip:b@{CALLEE}>\n");
        let node = self.world.live()[0];
        (self.world).packet_from(CALLEE, node, response(invite, status, &fields, body));
    }

    /// Returns the parameters of each request for this path that has these values.
    pub(super) fn sent(&self, path: &str, values: &[(&str, &str)]) -> Vec<&Parameters> {
        let has_values = |params: &Parameters| {
            let has =
                |(name, value): &(&str, &str)| params.get(*name).is_some_and(|own| own == value);
            values.iter().all(has)
        };
        let requests = self.requests.iter().map(|(_, request)| request);
        requests
            .filter(|(own, params)| own == path && has_values(params))
            .map(|(_, params)| params)
            .collect()
    }

    /// Waits for such a request, and returns the parameters of the latest.
    #[track_caller]
    pub(super) fn gets(&mut self, path: &str, values: &[(&str, &str)]) -> Parameters {
        let what = format!("{path} gets {values:?}");
        self.until(&what, |this| !this.sent(path, values).is_empty());
        self.sent(path, values).pop().unwrap().clone()
    }

    #[track_caller]
    pub(super) fn until(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        for _ in 0..TICKS_MAX {
            if is_so(self) {
                return;
            }
            self.tick();
        }
        panic!("it never happened that {what}");
    }

    pub(super) fn pass(&mut self, seconds: u32) {
        (0..seconds * 50).for_each(|_| self.tick());
    }

    /// Lets each endpoint and each task take one step.
    pub(super) fn tick(&mut self) {
        self.world.advance(TICK);
        self.engines.set_time(self.world.now);
        while self.handled < self.world.sent.len() {
            self.run_endpoint();
        }
        for task in std::mem::take(&mut self.world.tasks) {
            if self.world.live().contains(&task.0)
                && let Some(outcome) = self.run_task(&task.1)
            {
                self.world.task_done(&task, Ok(outcome.into()));
            }
        }
    }

    fn now_ms(&self) -> u64 {
        self.world.now.since(Instant::START).as_millis() as u64
    }

    /// Lets an endpoint handle the next message. It accepts everything but a new call, which rings.
    fn run_endpoint(&mut self) {
        let sent = &self.world.sent[self.handled];
        let (to, label, message) = (sent.to.to_string(), sent.label(), sent.message.clone());
        self.handled += 1;
        self.log.push(format!("{label} to {}", message.call_id()));

        let body = match message.method() {
            _ if self.dead_phone == Some(message.call_id()) => return,
            _ if label == "200 INVITE" => return self.send(message.call_id(), "ACK", "", ""),
            _ if !message.is_request() => return,
            Method::Ack => return,
            Method::Invite if message.to_tag().is_none() => {
                return self.trunk_responds(&message, 180, "");
            }
            Method::Invite if to == CALLER => OFFER,
            Method::Invite => ANSWER,
            _ => "",
        };
        let (node, fields) = (self.world.live()[0], format!("Contact: <sip:{to}>\n"));
        (self.world).packet_from(&to, node, response(&message, 200, &fields, body));

        if *message.method() == Method::Cancel {
            let mut invites = self.trunk_invites().into_iter();
            let invite = invites.find(|invite| invite.call_id() == message.call_id());
            self.trunk_responds(&invite.unwrap(), 487, "");
        }
    }

    fn run_task(&mut self, run: &TaskRun) -> Option<Vec<u8>> {
        Some(match &*run.task.name {
            MEDIA_STEP => {
                let response = self.engines.step(run, &mut Host::default());
                response.encode(StreamReport::default())
            }
            DELIVER_EVENT => {
                let delivery: EventDelivery = postcard::from_bytes(&run.task.payload).unwrap();
                let result = DeliveryResult {
                    tries: 1,
                    clock_ms: self.now_ms(),
                    outcome: self.interpret(run.key, delivery.body.parse().unwrap()),
                };
                postcard::to_vec(&result).unwrap()
            }
            DELIVER_RECORDING => postcard::to_vec(&0_u32).unwrap(),
            SEND_CALLBACK => {
                let queued: Queued = serde_json::from_slice(&run.task.payload).unwrap();
                match queued.effect {
                    Effect::Callback(request) | Effect::RecordingCallback(_, request) => {
                        self.receive(queued.token, received(request));
                    }
                    Effect::Archive(resource) => self.stored.push(resource),
                }
                Vec::new()
            }
            _ => return None,
        })
    }

    /// Records a request to the application, unless it repeats an earlier one.
    fn receive(&mut self, token: String, request: Received) {
        self.log.push(format!("  request {request:?}"));
        if self.requests.iter().all(|(earlier, _)| *earlier != token) {
            self.requests.push((token, request));
        }
    }

    fn interpret(&mut self, key: CallId, event: Value) -> DeliveryOutcome {
        let mut shown = event.clone();
        shown["state"].take();
        self.log.push(format!("{} ms: {shown}", self.now_ms()));
        assert!(event["refused"].is_null(), "{event}");
        if event["event"] == "over" {
            return DeliveryOutcome::Answered("{}".to_owned());
        }

        let mut settings = twiml_settings();
        if let Some(name) = event["call_id"].as_str() {
            self.keys.insert(name.to_owned(), key);
            settings.voice.url = format!("{BASE}/voice/{name}");
        }
        let hash = |text: &str| text.len() as u64;
        let mut interpreter = Interpreter::new(&settings, &hash, &event, self.now_ms());
        if let Some((request, token)) = interpreter.request() {
            let request = received(request);
            let verbs = self.pages.get(&request.0).map_or("", |verbs| verbs);
            let reply = Reply {
                status: 200,
                body: format!("<Response>{verbs}</Response>").into_bytes(),
                ..Reply::default()
            };
            self.receive(token, request);
            interpreter.on_reply(Ok(reply), self.now_ms());
        }

        let text = interpreter.finish().unwrap();
        let mut response: Value = text.parse().unwrap();
        self.log.push(format!("  do {}", response["do"]));
        self.states.insert(key, response["state"].take());
        let warnings = response["twiml"]["warnings"].take();
        (self.warnings).extend(serde_json::from_value::<Vec<String>>(warnings).unwrap());
        DeliveryOutcome::Answered(text)
    }
}
