//! The applications and the rooms of the office. The third phone is the one behind [`SERVICE`].

use std::collections::BTreeSet;
use std::sync::Arc;

use callring_apps::b2bua::B2bua;
use callring_apps::b2bua::media_relay::{self, Relay, RelayRequest, RelayTone};
use callring_apps::conference::{
    Exit, JoinError, LEAVE_ROOM, RoomChannel, RoomReport, Rooms, Seat,
};
use callring_apps::media_commands::{
    LineId, MEDIA_STEP, MediaRequest, MediaStep, StreamReport, StreamSignal, StreamSpec,
    StreamStatus,
};
use callring_apps::remote::task_payloads::{
    DELIVER_EVENT, DeliveryOutcome, DeliveryResult, EventDelivery,
};
use callring_apps::remote::{Remote, Settings};
use callring_apps::routing::{AddressField, DialPlan, Route};
use callring_proto::app::{Apps, TaskRun};
use callring_proto::base::ids::CallId;
use callring_testkit::{MediaAddress, MediaEngines, StreamHosts};
use callring_twiml::{Interpreter, Reply, Target};
use serde_json::{Value, json};

use crate::registrar_fixture::REALM;
use crate::remote::fixture::settings;

/// The numbers at which an application connects its caller to the desk.
pub(super) const BRIDGE: &str = "900";
pub(super) const TWIML_DIAL: &str = "901";
pub(super) const AGENT_ROOM: &str = "902";
/// A queue whose agent is the desk.
pub(super) const QUEUE: &str = "903";
/// An application that bridges its caller to the third phone.
pub(super) const SERVICE: &str = "700";
/// Rooms that callers enter.
pub(super) const ROOM: &str = "800";
pub(super) const OTHER_ROOM: &str = "801";

pub(super) const WEBHOOK: &str = "menu";
const TWIML: &str = "twiml";

pub(super) fn routes() -> [Route; 2] {
    [(TWIML_DIAL, TWIML), ("[789]", WEBHOOK)].map(|(prefix, app)| {
        let mut route = Route::default();
        route.matches.uri = Some(format!("^sip:{prefix}").parse().unwrap());
        route.app = Some(app);
        route
    })
}

/// Returns two routes like `trunk`. The first takes the forwarded calls to numbers that begin with
/// 01, and leaves their From. The second sets a public number in From.
pub(super) fn trunk_routes(trunk: &Route) -> [Route; 2] {
    let mut forwarded = trunk.clone();
    forwarded.matches.uri = Some("^sip:01".parse().unwrap());
    forwarded.matches.header = Some(("Diversion".to_owned(), ".".parse().unwrap()));

    let mut dialled = trunk.clone();
    let from = "<sip:+4930555${user}@carrier.example>";
    dialled.header_policy.set_address(AddressField::From, from);
    [forwarded, dialled]
}

pub(super) fn apps(plan: DialPlan, dial_to: Option<&[&str]>, relays: bool) -> Apps {
    let remote = |name| {
        let patterns = dial_to.unwrap_or_default().iter();
        let settings = Settings {
            name,
            dial_to: patterns.map(|pattern| pattern.parse().unwrap()).collect(),
            ..settings(true)
        };
        Remote::new(settings, Arc::new(plan.clone()))
            .twiml(name == TWIML)
            .refer_from(vec!["phones".to_owned()])
    };

    let b2bua = B2bua::new(plan.clone());
    let apps = match relays {
        true => Apps::from(Relay(b2bua.clone())).with(b2bua),
        false => Apps::from(b2bua),
    };
    apps.with(remote(WEBHOOK))
        .with(remote(TWIML))
        .chosen_by(plan)
}

/// The applications' servers, and one host for all rooms that outlives every node.
#[derive(Default)]
pub(super) struct Site {
    /// The events of the webhook application.
    pub(super) events: Vec<Value>,
    /// The tones of relayed calls.
    pub(super) tones: Vec<RelayTone>,
    /// The digits that the engine has sent in applications' calls.
    pub(super) digits: String,
    rooms: Rooms,
    seats: BTreeSet<u64>,
    last_token: u64,
    report: Option<RoomReport>,
}

impl Site {
    /// Returns the outcome of a task.
    pub(super) fn execute(&mut self, engines: &mut MediaEngines, run: &TaskRun) -> Vec<u8> {
        let payload = &run.task.payload;
        match &*run.task.name {
            media_relay::TASK => {
                let (_, context) = RelayRequest::decode(payload).unwrap();
                self.tones.extend(context.tone);
                postcard::to_vec(&engines.relay(run)).unwrap()
            }
            MEDIA_STEP => {
                let (request, _) = MediaRequest::decode(payload).unwrap();
                if let MediaStep::SendDigit(_, digit, _) = request.step {
                    self.digits.push(digit);
                }
                let response = engines.step(run, self);
                let mut report = StreamReport::default();
                report.room = self.report.take();
                response.encode(report)
            }
            LEAVE_ROOM => {
                let exit: Exit = postcard::from_bytes(payload).unwrap();
                if exit.ends {
                    self.rooms.end((WEBHOOK, &exit.room), exit.state.id, 0);
                }
                let ids = self.rooms.outcome(run.key, &exit).unwrap_or_default();
                postcard::to_vec(&ids).unwrap()
            }
            DELIVER_EVENT => self.deliver(&postcard::from_bytes(payload).unwrap()),
            _ => Vec::new(),
        }
    }

    fn deliver(&mut self, delivery: &EventDelivery) -> Vec<u8> {
        let event: Value = serde_json::from_str(&delivery.body).unwrap();
        let response = if delivery.app == TWIML {
            interpret(&event)
        } else {
            let response = json!({"do": respond(&event)}).to_string();
            self.events.push(event);
            response
        };

        let result = DeliveryResult {
            tries: 1,
            clock_ms: 1_000_000,
            outcome: DeliveryOutcome::Answered(response),
        };
        postcard::to_vec(&result).unwrap()
    }

    /// Returns the signals by which the host reports changes of its rooms.
    pub(super) fn take_signals(&mut self) -> Vec<(CallId, String)> {
        let mut signals = Vec::new();
        for token in &self.seats {
            if let Some(room) = self.rooms.room_of_mut(*token)
                && std::mem::take(&mut room.effects.signals)
            {
                signals.extend(room.seats.iter().map(|(token, seat)| {
                    let signal = StreamSignal {
                        media_stream: (seat.line, *token),
                        has_changed: true,
                    };
                    (seat.call, json!(signal).to_string())
                }));
            }
        }
        signals
    }

    /// Returns the addresses to which a room sends the audio of this seat.
    pub(super) fn listeners(&self, token: u64, engines: &MediaEngines) -> Vec<MediaAddress> {
        let Some(room) = self.rooms.room_of(token) else {
            return Vec::new();
        };

        room.participants()
            .filter(|(other, _)| *other != token)
            .filter(|(other, _)| room.audience(token).includes(RoomChannel::Leg(*other)))
            .filter_map(|(other, seat)| engines.stream_endpoint(seat.call, other).cloned())
            .collect()
    }
}

impl StreamHosts for Site {
    fn open(&mut self, _: LineId, _: &StreamSpec) -> u64 {
        unreachable!("the office has no bots")
    }

    fn has(&self, token: u64) -> bool {
        self.rooms.room_of(token).is_some()
    }

    fn update(&mut self, token: u64) -> Option<StreamStatus> {
        let (phase, report) = self.rooms.status(token)?;
        self.report = Some(report);
        Some(StreamStatus {
            token,
            phase,
            ..StreamStatus::default()
        })
    }

    fn close(&mut self, token: u64) {
        self.rooms.remove(token, true, 0);
    }

    fn join(&mut self, seat: Seat, kept: Option<u64>) -> Result<u64, &'static str> {
        if let Some(token) = kept
            && self
                .rooms
                .update(token, seat.version, &seat.participant)
                .is_some()
        {
            return Ok(token);
        }

        self.last_token += 1;
        let token = self.last_token;
        self.seats.insert(token);
        let joined = self.rooms.join(WEBHOOK, token, seat, token, true, 0);
        joined.map(|_| token).map_err(JoinError::as_str)
    }

    fn release(&mut self, token: u64) {
        self.rooms.remove(token, false, 0);
    }
}

/// Responds like a simple application, which ends the call when a leg has left its room.
fn respond(event: &Value) -> Value {
    if event["event"] == "conference_left" {
        return json!([{"hangup": {}}]);
    }
    if event["event"] != "incoming" {
        return json!([]);
    }

    let desk = format!("registered:200@{REALM}");
    let number = &event["uri"].as_str().unwrap()["sip:".len()..][..3];
    match number {
        BRIDGE => json!([{"dial": {"to": desk, "as": "agent", "join": "caller"}}]),
        SERVICE => json!([{"dial": {"to": format!("registered:202@{REALM}"), "join": "caller"}}]),
        QUEUE => json!([{"enqueue": {"name": QUEUE, "agents": desk}}]),
        AGENT_ROOM => json!([
            {"conference": {"name": number}},
            {"dial": {"to": desk, "as": "agent"}},
            {"conference": {"name": number, "end_on_exit": true}, "leg": "agent"},
        ]),
        _ => json!([{"conference": {"name": number}}]),
    }
}

/// Runs a TwiML application whose only document dials the desk.
fn interpret(event: &Value) -> String {
    if event["event"] == "over" {
        return "{}".to_owned();
    }

    let settings = callring_twiml::Settings {
        voice: Target::resolve("https://app.example", "/", false).unwrap(),
        ..callring_twiml::Settings::default()
    };
    let hash = |text: &str| text.len() as u64;
    let mut interpreter = Interpreter::new(&settings, &hash, event, 0);
    if interpreter.request().is_some() {
        let document = format!("<Response><Dial><Sip>sip:200@{REALM}</Sip></Dial></Response>");
        let reply = Reply {
            status: 200,
            body: document.into_bytes(),
            ..Reply::default()
        };
        interpreter.on_reply(Ok(reply), 0);
    }
    interpreter.finish().unwrap()
}
