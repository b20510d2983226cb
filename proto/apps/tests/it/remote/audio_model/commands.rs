//! Generates the commands of a response.

use std::collections::BTreeMap;

use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};

use super::call::{ENDPOINTS, Endpoint};
use super::model::Model;

const ROOMS: [&str; 3] = ["sales", "sales", "support"];
/// One of them is also the name of a room.
const RECORDINGS: [&str; 3] = ["notes", "archive", "sales"];
const LISTENERS: [&str; 5] = ["a", "b", "c", "d", "e"];
const TRACKS: [&str; 3] = ["inbound", "outbound", "both"];

pub(super) struct Generator {
    pub(super) rng: Xoshiro256PlusPlus,
    /// The number of legs so far.
    legs: usize,
    /// The latest URL of each leg's bot.
    urls: BTreeMap<&'static str, String>,
}

impl Generator {
    pub(super) const fn new(rng: Xoshiro256PlusPlus) -> Self {
        Self {
            rng,
            legs: 1,
            urls: BTreeMap::new(),
        }
    }

    pub(super) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).unwrap().clone()
    }

    /// Returns a present leg, or now and then one that has ended.
    fn leg(&mut self, model: &Model) -> &'static str {
        let mut leg = "caller";
        for _ in 0..3 {
            leg = ENDPOINTS[self.rng.random_range(0..self.legs)].leg;
            if model.legs.contains_key(leg) {
                break;
            }
        }
        leg
    }

    pub(super) fn response(&mut self, model: &Model) -> Vec<Value> {
        let mut commands = Vec::new();
        for _ in 0..self.rng.random_range(1..=4) {
            if self.legs < ENDPOINTS.len() && self.rng.random_bool(0.25) {
                self.dial(model, &mut commands);
            } else {
                commands.push(self.command(model));
            }
        }
        commands
    }

    fn dial(&mut self, model: &Model, commands: &mut Vec<Value>) {
        let Endpoint { leg, address, .. } = ENDPOINTS[self.legs];
        self.legs += 1;

        let enters = self.rng.random_bool(0.6);
        let early_media = enters && self.rng.random_bool(0.7);
        let to = format!("sip:{address}");
        commands.push(
            json!({"dial": {"to": to, "as": leg, "ring_s": 3_600, "early_media": early_media}}),
        );
        if enters {
            commands.push(json!({"conference": self.conference(model, leg), "leg": leg}));
        }
    }

    fn command(&mut self, model: &Model) -> Value {
        let (leg, other) = (self.leg(model), self.leg(model));
        let is_up = |name| model.legs.get(name).is_some_and(|leg| leg.is_up);
        let recording = self.pick(&RECORDINGS);
        let named = match self.rng.random_bool(0.5) {
            true => json!({"name": recording}),
            false => json!({}),
        };

        let (verb, arguments) = match self.rng.random_range(0..32) {
            0..2 if leg != other && is_up(leg) && is_up(other) => {
                return json!({"join": [leg, other], "keep": [leg, other]});
            }
            2..5 => ("stream", self.bot(leg)),
            5 => ("stream", self.listener(None)),
            6..9 => {
                let name = self.pick(&LISTENERS);
                ("stream", self.listener(Some(name)))
            }
            9..11 => {
                let (scope, prompts) = (self.pick(&["call", "leg"]), self.rng.random_bool(0.5));
                let arguments = json!({"name": recording, "scope": scope, "prompts": prompts});
                ("record", arguments)
            }
            11..13 => ("pause_recording", named),
            13..15 => ("resume_recording", named),
            15 => ("play", json!("notice.wav")),
            16 => ("hold", json!({})),
            17..21 => {
                let all = json!([
                    {}, {"what": "play"}, {"what": "play"}, {"what": "stream"}, {"what": "record"},
                    {"what": "conference"}, {"what": "record", "name": recording},
                    {"what": "stream", "name": self.pick(&LISTENERS)},
                ]);
                ("stop", self.pick(all.as_array().unwrap()))
            }
            _ => ("conference", self.conference(model, leg)),
        };
        json!({verb: arguments, "leg": leg})
    }

    fn new_url(&mut self) -> String {
        format!("ws://bot/{}", self.rng.random::<u32>())
    }

    /// Returns a new bot, or the leg's latest with or without parameters.
    fn bot(&mut self, leg: &'static str) -> Value {
        if !self.urls.contains_key(leg) || self.rng.random_bool(0.25) {
            let url = self.new_url();
            self.urls.insert(leg, url);
        }
        let mut bot = json!({"url": self.urls[leg]});
        if let Some(parameter) = self.pick(&[None, None, Some("+x"), Some("+x"), Some("+y")]) {
            bot["parameters"] = json!({"p": parameter});
        }
        bot
    }

    fn listener(&mut self, name: Option<&str>) -> Value {
        let mut stream = json!({"url": self.new_url(), "listen": self.pick(&TRACKS)});
        if let Some(name) = name {
            (stream["name"], stream["parameters"]) = (json!(name), json!({"name": name}));
        }
        stream
    }

    fn conference(&mut self, model: &Model, leg: &'static str) -> Value {
        let own = model.legs.get(leg).and_then(|leg| leg.seat.as_ref());
        let room = match own.filter(|_| self.rng.random_bool(0.8)) {
            Some(seat) => &seat.room,
            None => self.pick(&ROOMS),
        };

        let mut arguments = json!({"name": room});
        for (option, chance, truth) in [
            ("muted", 0.2, 0.4),
            ("hold", 0.2, 0.3),
            ("record", 0.3, 0.65),
            ("end_on_exit", 0.08, 0.7),
            ("start_on_entry", 0.08, 0.4),
        ] {
            if self.rng.random_bool(chance) {
                arguments[option] = self.rng.random_bool(truth).into();
            }
        }
        match self.rng.random_range(0..12) {
            0 => arguments["coach"] = json!({"leg": ENDPOINTS[self.pick(&[0, 1, 2])].leg}),
            1 => arguments["coach"] = Value::Null,
            _ => {}
        }
        match self.rng.random_range(0..10) {
            0..3 => arguments["bot"] = self.bot(leg),
            3 => arguments["bot"] = Value::Null,
            _ => {}
        }
        arguments
    }
}
