//! Plays random calls on a shard, and writes them down in the format of `clients/stories.json`.

use std::time::Duration;

use callring_apps::media_commands::DELIVER_RECORDING;
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE, OTHER};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::app_fixture::{AppFixture, settings};

/// The fields of an event that a test double must reproduce.
const FIELDS: &str = "event leg legs bridged name why digits cause status value written";
/// A node delays a BYE and a bridge by less than this after a prompt, and a double does not. A
/// story ends where two things happen closer together, because their order may then differ.
const RESOLUTION_MS: u32 = 400;
const LEGS: [(&str, &str); 2] = [("callee", CALLEE), ("other", OTHER)];

struct Story {
    app: AppFixture,
    rng: Xoshiro256PlusPlus,
    steps: Vec<Value>,
    /// The names of the legs so far.
    legs: Vec<&'static str>,
    /// The number of steps that are certain, and the ms since the last event.
    certain: (usize, u32),
}

impl Story {
    fn command(&mut self) -> Value {
        let [leg, other] = [(); 2].map(|()| *self.legs.choose(&mut self.rng).unwrap());
        let (name, host) = *LEGS.choose(&mut self.rng).unwrap();
        let (to, is_free) = (format!("sip:{host}"), !self.legs.contains(&name));
        let recording = *["a", "b"].choose(&mut self.rng).unwrap();
        let mut command = match self.rng.random_range(0..20) {
            0..3 if is_free => {
                self.legs.push(name);
                let mut dial = json!({"to": to, "as": name, "ring_s": 17.7});
                if leg != name && self.rng.random_bool(0.7) {
                    dial["join"] = leg.into();
                }
                return json!({ "dial": dial });
            }
            3 if leg != other => return json!({"join": [leg, other]}),
            4 if leg != other => return json!({"join": [leg, other], "keep": leg}),
            5 => return json!({"timer": {"t": 11.9}}),
            6 => return json!({"shared": {"name": "n", "value": 1, "if_version": null}}),
            7..10 => json!({"say": "Hello.", "voice": "v"}),
            10 => json!({"collect": {"max": 2, "first_s": 7.3}}),
            11 => {
                json!({"record": {"name": recording, "scope": "call", "max_s": 23.1, "end": "#"}})
            }
            12 => json!({"record": {"name": recording}}),
            13 => json!({"stream": {}}),
            14 => json!({"stop": {}}),
            15 => json!({"stop": {"what": "record", "name": recording}}),
            16 => json!({"hold": {}}),
            17 => json!({"hangup": {}}),
            _ => json!({"answer": {}}),
        };
        if self.rng.random_bool(0.6) {
            command["leg"] = leg.into();
        }
        command
    }

    /// Acts as the endpoints that need no decision, and as the application.
    fn settle(&mut self, mut sent: String) {
        loop {
            if sent.contains("200 INVITE to caller") {
                self.app.shard.caller("ACK", 1, "", "");
            }
            while let Some(run) = self.app.take(DELIVER_RECORDING) {
                self.app.finish(&run, &0);
            }
            let mut event = self.app.event();
            // An event is sent before the engine has answered the caller, which a double lacks.
            if event["legs"]["caller"] == "ringing" && self.app.snapshot()["legs"]["caller"] == "up"
            {
                event["legs"]["caller"] = "up".into();
            }
            if event.is_null() {
                return;
            }
            let count = self.rng.random_range(0..3) * usize::from(self.steps.len() < 30);
            let commands = Vec::from_iter((0..count).map(|_| self.command()));
            let fields = FIELDS.split(' ').filter(|name| !event[name].is_null());
            let fields = Value::from_iter(fields.map(|name| (name, event[name].clone())));
            self.steps.push(json!({"hear": fields, "do": commands}));
            self.certain.1 = 0;
            sent = self
                .app
                .app_responds(&json!({ "do": commands }).to_string());
        }
    }

    /// Returns false if the order of the events has become uncertain.
    fn wait(&mut self, ms: u32) -> bool {
        self.steps.push(json!({"wait": f64::from(ms) / 1_000.0}));
        (0..ms / 50).all(|_| {
            let (before, since) = (self.steps.len(), self.certain.1);
            let sent = self.app.pass_ms(50);
            self.certain.1 += 50;
            self.settle(sent);
            self.steps.len() == before || since >= RESOLUTION_MS
        }) && self.certain.1 >= RESOLUTION_MS
    }

    fn act(&mut self) {
        let mut events = self.steps.iter().rev();
        let last = events.find_map(|event| event.get("hear")).unwrap().clone();
        let snapshot = self.app.snapshot();
        let (name, host) = *LEGS.choose(&mut self.rng).unwrap();
        let (is_up, rings) = (
            snapshot["legs"]["caller"] == "up",
            snapshot["legs"][name] == "dialing",
        );
        let (step, sent) = match self.rng.random_range(0..8) {
            _ if last["event"] == "over" => return,
            0..3 if rings => (
                json!({"pick_up": name}),
                self.app.ua_responds(host, &Invite, 200, ANSWER),
            ),
            3 if rings => (
                json!({"refuse": name}),
                self.app.ua_responds(host, &Invite, 486, ""),
            ),
            4 if is_up && self.rng.random_bool(0.3) => {
                (json!({"hang_up": "caller"}), self.app.bye())
            }
            5 if is_up => {
                let digit = *['1', '#'].choose(&mut self.rng).unwrap();
                (
                    json!({"press": digit}),
                    self.app.press_rtp(digit, self.steps.len() as u64),
                )
            }
            _ => (json!({"signal": 1}), self.app.signal("1")),
        };
        self.steps.push(step);
        self.settle(sent);
    }
}

/// Returns the steps of a story, which may end before its call.
pub(super) fn story(seed: u64) -> Vec<Value> {
    play(seed).steps
}

/// Returns the events that the application receives during a story.
pub(crate) fn events(seed: u64) -> Vec<Value> {
    play(seed).app.events
}

fn play(seed: u64) -> Story {
    // A double has no `patience_s`, after which a node ends the idle leg of a failed stream.
    let mut settings = settings(true);
    settings.patience = Duration::from_hours(1);

    let mut story = Story {
        app: AppFixture::called(settings),
        rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        steps: Vec::new(),
        legs: vec!["caller"],
        certain: (0, 0),
    };
    story.app.engines.prompt_ms = 1_000;
    story.settle(String::new());
    for _ in 0..12 {
        story.certain.0 = story.steps.len();
        let ms = *[550, 1_550, 9_050].choose(&mut story.rng).unwrap();
        if !story.wait(ms) {
            break;
        }
        story.act();
    }
    story.steps.truncate(story.certain.0);
    story
}
