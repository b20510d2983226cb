//! The call under test. It plays the endpoints, and runs the engine only when it is asked to.

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::conference::{LEAVE_ROOM, ROOM_SCHEME};
use callring_apps::media_commands::{
    DELIVER_RECORDING, MEDIA_STEP, MediaEvent, MediaRequest, MediaStep, RecordingDelivery,
    StepResult, StreamReport, StreamSignal,
};
use callring_proto::app::{Message, Method, TaskRun};
use callring_proto::base::ids::CallId;
use callring_testkit::{CALLEE, CALLER, MediaAddress, OTHER, Request};
use serde::Serialize;
use serde_json::{Value, json};

use super::super::fixture::{AppFixture, settings};
use super::host::Host;

/// Longer than all steps of a sequence together, except those that wait.
pub(super) const PROMPT_MS: u32 = 30_000;
/// Longer than a call delays a step or a bridge.
const SETTLE_MS: u64 = 500;

pub(super) struct Endpoint {
    pub(super) leg: &'static str,
    pub(super) address: &'static str,
    /// The port in its SDP.
    pub(super) port: u16,
}

impl Endpoint {
    const fn new(leg: &'static str, address: &'static str, port: u16) -> Self {
        Self { leg, address, port }
    }

    pub(super) fn of(leg: &str) -> &'static Self {
        ENDPOINTS.iter().find(|own| own.leg == leg).unwrap()
    }

    fn sdp(&self) -> String {
        let port = self.port;
        format!("v=0\r\no=- 1 1 IN IP4 192.0.2.9\r\ns=-\r\nt=0 0\r\nm=audio {port} RTP/AVP 0\r\n")
    }
}

pub(super) static ENDPOINTS: [Endpoint; 3] = [
    Endpoint::new("caller", CALLER, 4000),
    Endpoint::new("agent", CALLEE, 4002),
    Endpoint::new("expert", OTHER, 4004),
];

pub(super) struct Call {
    pub(super) app: AppFixture,
    pub(super) key: CallId,
    pub(super) host: Host,
    /// Where each endpoint has last been told to send its audio.
    pub(super) destinations: BTreeMap<&'static str, MediaAddress>,
    /// The legs that are answered.
    pub(super) up: BTreeSet<&'static str>,
    /// The INVITE of each leg that rings.
    pub(super) ringing: BTreeMap<&'static str, Message>,
    /// The events that have been delivered since this was last taken.
    pub(super) events: Vec<Value>,
    /// The files whose audio has been uploaded for each recording of the call.
    pub(super) uploads: BTreeMap<String, BTreeSet<String>>,
    /// The number of stopped recordings that have been uploaded for each conference ID. The upload
    /// at a room's end covers all.
    pub(super) room_uploads: BTreeMap<u64, u32>,
    /// The number of SIP messages that the endpoints have handled.
    handled: usize,
}

impl Call {
    pub(super) fn answered() -> Self {
        let mut app = AppFixture::up(settings(true), json!([{"answer": {}}]));
        (app.is_slow, app.engines.prompt_ms) = (true, PROMPT_MS);

        let mut call = Self {
            key: app.events[0]["call"].as_str().unwrap().parse().unwrap(),
            app,
            host: Host::default(),
            destinations: BTreeMap::new(),
            up: BTreeSet::from(["caller"]),
            ringing: BTreeMap::new(),
            events: Vec::new(),
            uploads: BTreeMap::new(),
            room_uploads: BTreeMap::new(),
            handled: 0,
        };
        call.settle();
        call
    }

    pub(super) fn signal(&mut self, body: &impl Serialize) {
        self.app.signal(&serde_json::to_string(body).unwrap());
    }

    /// Makes the call check its engine. It starts no other step until [`Self::settle`].
    pub(super) fn doubt_engine(&mut self) {
        self.signal(&MediaEvent::Lost {});
    }

    pub(super) fn pick_up(&mut self, leg: &str) {
        let (endpoint, invite) = (Endpoint::of(leg), self.ringing.remove(leg).unwrap());
        (self.app.shard).respond(endpoint.address, &invite, 200, &endpoint.sdp());
        self.up.insert(endpoint.leg);
    }

    pub(super) fn hang_up(&mut self, leg: &str) {
        let address = Endpoint::of(leg).address;
        self.up.remove(leg);
        if let Some(invite) = self.ringing.remove(leg) {
            self.app.shard.respond(address, &invite, 486, "");
        } else if address == CALLER {
            self.app.bye();
        } else {
            let ack = self.app.shard.last_request(address, &Method::Ack);
            let bye = Request::from_callee(address, &ack, "BYE", 1);
            self.app.shard.receive(address, bye.bytes());
        }
    }

    /// Responds to all events without a command.
    pub(super) fn deliver_events(&mut self) {
        while let event @ Value::Object(_) = self.app.event() {
            self.events.push(event);
            self.app.app_responds("{}");
        }
    }

    /// Runs everything except the application until nothing is left to do.
    pub(super) fn settle(&mut self) {
        self.run();
        self.app.pass_ms(SETTLE_MS);
        self.run();
    }

    fn run(&mut self) {
        for _ in 0..1_000 {
            for media_stream in self.host.take_signals() {
                self.signal(&StreamSignal {
                    media_stream,
                    has_changed: true,
                });
            }

            if let Some(run) = self.app.take(LEAVE_ROOM) {
                let exit = postcard::from_bytes(&run.task.payload).unwrap();
                let ids = self.host.leave(run.key, &exit, run.epoch);
                self.app.finish(&run, &ids);
            } else if let Some(run) = self.app.take(DELIVER_RECORDING) {
                self.upload(&run);
            } else if self.handled < self.app.shard.world.sent.len() {
                self.handle_message();
            } else if let Some(run) = self.app.take(MEDIA_STEP) {
                self.step(&run);
            } else {
                return;
            }
        }
        panic!("the call does not settle");
    }

    fn step(&mut self, run: &TaskRun) {
        let (request, _) = MediaRequest::decode(&run.task.payload).unwrap();
        let response = self.app.engines.step(run, &mut self.host);
        match (&request.step, &response.result) {
            (MediaStep::Stream(_, wanted), StepResult::Stream(status)) if wanted.is_paused => {
                self.host.paused.insert(status.token);
            }
            (_, StepResult::Stream(status)) => _ = self.host.paused.remove(&status.token),
            (step, StepResult::Refused(reason)) => panic!("{step:?} is refused: {reason}"),
            _ => {}
        }

        let mut report = StreamReport::default();
        report.room = self.host.report.take();
        self.app.finish_with(run, response.encode(report));
    }

    fn upload(&mut self, run: &TaskRun) {
        let (delivery, source) = RecordingDelivery::decode_with_source(&run.task.payload).unwrap();
        self.app.finish(run, &0);

        if let Some(ids) = delivery.place.strip_prefix(ROOM_SCHEME) {
            for id in serde_json::from_str::<Vec<u64>>(ids).unwrap() {
                let count = self.room_uploads.entry(id).or_default();
                *count = source.finished.unwrap_or(u32::MAX).max(*count);
            }
            return;
        }
        let files = source.earlier.iter().chain([&delivery.place]).enumerate();
        let audible = files.filter(|(index, _)| source.paused_files >> index & 1 == 0);
        let uploaded = self.uploads.entry(delivery.name.clone()).or_default();
        uploaded.extend(audible.map(|(_, file)| file.clone()));
    }

    /// Lets an endpoint handle the next SIP message. A dialled one rings.
    fn handle_message(&mut self) {
        let sent = &self.app.shard.world.sent[self.handled];
        let (message, to) = (sent.message.clone(), sent.to.to_string());
        let endpoint = ENDPOINTS.iter().find(|own| own.address == to).unwrap();
        let Endpoint { leg, address, .. } = *endpoint;
        self.handled += 1;
        if !message.sdp().is_empty() {
            (self.destinations).insert(leg, MediaAddress::of(message.sdp()));
        }

        let shard = &mut self.app.shard;
        match message.method() {
            _ if !message.is_request() => {}
            Method::Ack => {}
            Method::Invite if self.up.contains(leg) => {
                shard.respond(address, &message, 200, &endpoint.sdp());
            }
            Method::Invite => {
                shard.respond(address, &message, 180, "");
                self.ringing.insert(leg, message);
            }
            Method::Cancel => {
                shard.respond(address, &message, 200, "");
                if let Some(invite) = self.ringing.remove(leg) {
                    shard.respond(address, &invite, 487, "");
                }
            }
            Method::Bye => {
                shard.respond(address, &message, 200, "");
                self.up.remove(leg);
            }
            method => panic!("{leg} gets an unexpected {}", method.as_str()),
        }
    }
}
