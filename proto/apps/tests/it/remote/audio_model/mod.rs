//! Plays a sequence of commands and events on a shard and on a reference model, and compares their
//! audio whenever the call has settled. A sequence is random, or tries one pair of commands.

mod audio;
mod call;
mod commands;
mod host;
mod model;
mod observer;
pub(crate) mod pairs;

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::conference::{ParticipantAction, ParticipantSignal, RecordingChange, Room};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use self::audio::stream_id;
use self::call::{Call, ENDPOINTS, PROMPT_MS};
use self::commands::Generator;
use self::host::APP;
use self::model::Model;

const STEPS: usize = 25;
/// The most times that a sequence waits for its prompts. A call rings for three minutes at most.
const WAITS_MAX: usize = 3;

struct Sequence {
    seed: u64,
    has_crossings: bool,
    call: Call,
    model: Model,
    generator: Generator,
    /// What has happened, in the format that the client libraries' tests read.
    story: Vec<Value>,
    /// The length of the story up to which the test doubles must agree.
    exported: usize,
    waits: usize,
    /// Whether the engine completes no step.
    is_slow: bool,
    /// The recordings that were running while the engine wrote each file.
    files: BTreeMap<String, BTreeSet<String>>,
    /// The IDs of the conferences that have been recorded.
    recorded_rooms: BTreeSet<u64>,
}

/// Plays the sequence with this seed. Returns the story of the part that a test double can play.
/// With `has_crossings`, events also cross responses, and the engine stalls and dies.
pub(crate) fn play(seed: u64, has_crossings: bool) -> Vec<Value> {
    let mut sequence = Sequence::new(seed, has_crossings);
    for _ in 0..STEPS {
        sequence.step();
        if sequence.model.is_undefined || sequence.model.legs.is_empty() {
            break;
        }
        sequence.compare();
    }
    sequence.finish();
    sequence.story[..sequence.exported].to_vec()
}

impl Drop for Sequence {
    #[expect(clippy::print_stderr, reason = "a failed test shows its sequence")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}, crossings {}:", self.seed, self.has_crossings);
            let actions = self.story.iter().filter(|step| step.get("audio").is_none());
            actions.for_each(|step| eprintln!("  {step}"));
        }
    }
}

impl Sequence {
    fn new(seed: u64, has_crossings: bool) -> Self {
        Self {
            seed,
            has_crossings,
            call: Call::answered(),
            model: Model::answered(),
            generator: Generator::new(Xoshiro256PlusPlus::seed_from_u64(seed)),
            story: Vec::new(),
            exported: 0,
            waits: 0,
            is_slow: false,
            files: BTreeMap::new(),
            recorded_rooms: BTreeSet::new(),
        }
    }

    fn crosses(&mut self, chance: f64) -> bool {
        self.has_crossings && self.generator.rng.random_bool(chance)
    }

    fn step(&mut self) {
        self.is_slow = self.crosses(0.25);
        if self.is_slow {
            let has_died = self.crosses(0.3);
            self.call.app.engines.live += u8::from(has_died);
            self.call.doubt_engine();
            self.story
                .push(json!({"engine_stalls": {"dies": has_died}}));
        }

        let actions = self.generator.pick(&[1, 2, 3]);
        for _ in 0..if self.is_slow { actions } else { 1 } {
            match self.generator.rng.random_range(0..20) {
                _ if self.model.legs.is_empty() => {}
                0..13 => self.respond(),
                13 if !self.is_slow && self.waits < WAITS_MAX => self.wait(),
                _ => self.disturb(),
            }
            self.deliver_events();
        }

        if std::mem::take(&mut self.is_slow) {
            self.story.push(json!({"engine_continues": {}}));
        }
        self.settle();
        self.deliver_events();
    }

    fn settle(&mut self) {
        self.call.settle();
        self.model.settle();
    }

    fn deliver_events(&mut self) {
        self.call.deliver_events();
        self.model.exits.clear();
    }

    /// Responds to a signal. Something else may happen while the response is on its way.
    fn respond(&mut self) {
        self.call.signal(&1);
        let commands = self.generator.response(&self.model);
        if self.crosses(0.3) {
            self.story.push(json!({"response_is_sent": {}}));
            self.disturb();
            if !self.is_slow {
                self.settle();
            }
        }

        self.execute(&commands);
    }

    /// Responds to the signal whose event is in flight.
    fn execute(&mut self, commands: &[Value]) {
        self.story.push(json!({"respond": commands}));
        self.model.respond(commands);
        self.call.app.on("signal", json!(commands));
        assert!(self.call.app.event()["refused"].is_null());
    }

    fn wait(&mut self) {
        self.waits += 1;
        self.story.push(json!({"wait": PROMPT_MS / 1_000}));
        self.call.app.pass_ms(PROMPT_MS.into());
        self.model.end_prompts();
    }

    /// Lets an endpoint, a bot or the API act, if the one that is chosen can.
    fn disturb(&mut self) {
        let name = ENDPOINTS[self.generator.pick(&[0, 1, 2])].leg;
        let Some(leg) = self.model.legs.get(name) else {
            return;
        };
        let seat = leg.seat.as_ref().filter(|_| leg.has_entered());
        let room = seat.map(|seat| seat.room.clone());
        let is_open = |room: &String| self.model.rooms.contains_key(room);
        let (room, is_up) = (room.filter(is_open), leg.is_up);
        let rings = self.call.ringing.contains_key(name);

        let step = match (self.generator.rng.random_range(0..16), room) {
            (0, _) if is_up || rings => {
                self.call.hang_up(name);
                self.model.hang_up(name);
                json!({if is_up { "hang_up" } else { "refuse" }: name})
            }
            _ if rings => return self.pick_up(name),
            (1..4, Some(room)) => {
                self.call.signal(&ParticipantSignal {
                    media_room: (APP.into(), room),
                    leg: Some(name.into()),
                    action: ParticipantAction::Remove,
                });
                self.model.remove(name);
                json!({"remove_from_conference": name})
            }
            (4..6, Some(room)) => {
                let id = self.hosted_room(&room).state.id;
                self.call.host.rooms.end((APP, &room), id, 0);
                self.model.end_room(&room);
                json!({"end_conference": room})
            }
            (6..9, Some(room)) if !self.is_slow => self.control_recording(&room),
            _ => return self.close_stream(name),
        };
        self.story.push(step);
    }

    fn pick_up(&mut self, name: &str) {
        self.call.pick_up(name);
        self.model.pick_up(name);
        self.story.push(json!({"pick_up": name}));
    }

    fn hosted_room(&mut self, name: &str) -> &mut Room {
        let rooms = &mut self.call.host.rooms;
        let key = rooms.find((APP, name), Room::is_open).unwrap();
        rooms.get(&key).unwrap()
    }

    fn control_recording(&mut self, room: &str) -> Value {
        let (change, action) = self.generator.pick(&[
            (RecordingChange::Start, "start_recording"),
            (RecordingChange::Pause, "pause_recording"),
            (RecordingChange::Resume, "resume_recording"),
            (RecordingChange::Stop, "stop_recording"),
        ]);
        self.hosted_room(room).change_recording(change);
        self.model.rooms.get_mut(room).unwrap().change(change);
        json!({"control_recording": [room, action]})
    }

    fn close_stream(&mut self, name: &str) {
        let leg = self.model.legs.get_mut(name).unwrap();
        let all = leg.stream.iter_mut().chain(leg.listeners.values_mut());
        let mut settled = all.filter(|stream| stream.is_settled);
        let Some(stream) = settled.nth(self.generator.pick(&[0, 0, 1])) else {
            return;
        };

        if self.call.host.close_bot(&stream_id(&stream.arguments)) {
            stream.is_closed = true;
            (self.story).push(json!({"close_stream": [name, stream.arguments["name"]]}));
        }
    }

    fn compare(&mut self) {
        let expected = self.model.audio();
        assert_eq!(observer::observe(&self.call), expected);
        let ringing = self.model.legs.iter().filter(|(_, leg)| !leg.is_up);
        let ringing = BTreeSet::from_iter(ringing.map(|(name, _)| name.as_str()));
        assert_eq!(
            BTreeSet::from_iter(self.call.ringing.keys().copied()),
            ringing
        );
        for (id, count) in &self.call.host.connections {
            assert!(*count <= self.model.connections[id], "{id} is reconnected");
        }
        self.compare_recordings();
        self.compare_prompts();

        let mut audio = expected.to_json();
        audio["recordings"] = json!(self.model.recordings());
        let describe = |event: &Value| {
            let fields = ["event", "leg", "name", "room", "why"];
            Vec::from_iter(fields.iter().filter_map(|field| event[field].as_str())).join(" ")
        };
        let events = std::mem::take(&mut self.call.events);
        let events = events.iter().filter(|event| event["event"] != "ringing");
        let mut events = Vec::from_iter(events.map(describe));
        events.sort();
        audio["events"] = json!(events);

        self.story.push(json!({"audio": audio}));
        if !self.has_crossings && !self.model.has_crossed {
            self.exported = self.story.len();
        }
    }

    fn compare_prompts(&mut self) {
        let room_prompts = std::mem::take(&mut self.call.host.room_prompts);
        assert_eq!(room_prompts, self.model.take_room_prompts());

        let events = self.call.events.iter();
        let played = events.filter(|event| event["event"] == "played");
        let text = |field: &Value| field.as_str().unwrap().to_owned();
        let mut actual =
            Vec::from_iter(played.map(|event| (text(&event["leg"]), text(&event["why"]))));
        let mut expected = std::mem::take(&mut self.model.played);
        actual.sort();
        expected.sort();
        assert_eq!(actual, expected, "the `played` events");
    }

    fn compare_recordings(&mut self) {
        let mut recordings = self.model.recordings();
        recordings.retain(|_, state| *state == "running");
        let running = BTreeSet::from_iter(recordings.into_keys());

        let file = self.call.app.engines.recorded_file(self.call.key);
        assert_eq!(file.is_some(), !running.is_empty(), "{running:?}");
        if let Some(file) = file {
            let known = self.files.entry(file.into()).or_insert(running.clone());
            assert_eq!(*known, running, "{file} serves other recordings");
        }

        for (_, room) in self.call.host.rooms.open() {
            let (id, stopped) = (room.state.id, room.state.recording.finished);
            self.recorded_rooms
                .extend(room.state.is_recorded.then_some(id));
            let uploaded = self.call.room_uploads.get(&id).copied().unwrap_or(0);
            assert_eq!(uploaded, stopped, "the stopped recordings of room {id}");
        }
    }

    /// Hangs up, and checks the uploads and that nothing is left.
    fn finish(&mut self) {
        for endpoint in &ENDPOINTS {
            let leg = endpoint.leg;
            if self.call.up.contains(leg) || self.call.ringing.contains_key(leg) {
                self.call.hang_up(leg);
            }
        }
        for _ in 0..2 {
            self.call.settle();
            self.deliver_events();
        }

        for (file, expected) in &self.files {
            let uploads = self.call.uploads.iter();
            let users = uploads.filter(|(_, files)| files.contains(file));
            let names = BTreeSet::from_iter(users.map(|(name, _)| name.clone()));
            assert_eq!(names, *expected, "the recordings that have {file}");
        }
        for id in &self.recorded_rooms {
            let uploaded = self.call.room_uploads.get(id);
            assert_eq!(uploaded, Some(&u32::MAX), "the recording of room {id}");
        }
        assert!(self.call.host.streams.is_empty() && self.call.host.seats.is_empty());
        self.call.app.shard.is_empty();
    }
}
