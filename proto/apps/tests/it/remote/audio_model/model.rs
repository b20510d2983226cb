//! The reference model: the audio of one call, by the rules of docs/applications.md, docs/agents.md
//! and docs/conferences.md. It knows no engine, host or step.

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::conference::RecordingChange::{self, Pause, Resume, Start, Stop};
use serde_json::Value;

use super::audio::{Audio, stream_id};

const LISTENERS_MAX: usize = 4;

/// A bot, or a stream that only listens.
pub(super) struct Stream {
    pub(super) arguments: Value,
    /// Whether its room's host has connected to it, so that it cannot follow its leg.
    is_hosted: bool,
    /// Whether it has been in its present place since the call last settled.
    pub(super) is_settled: bool,
    /// Whether the bot has closed it, which the call learns when it settles.
    pub(super) is_closed: bool,
}

impl Stream {
    fn new(arguments: &Value, is_hosted: bool) -> Self {
        Self {
            arguments: arguments.clone(),
            is_hosted,
            is_settled: false,
            is_closed: false,
        }
    }

    fn is_two_way(&self) -> bool {
        self.arguments["listen"].is_null()
    }

    fn follows(&self, named: &Value) -> bool {
        let is_same = |field| named[field] == self.arguments[field];
        let is_named = is_same("url") && (named["parameters"].is_null() || is_same("parameters"));
        is_named && self.is_two_way() && named["listen"].is_null() && !self.is_hosted
    }
}

/// A prompt for a room.
struct RoomPrompt {
    /// The position of its command among all commands.
    position: usize,
    room: String,
    name: String,
}

#[derive(Default)]
pub(super) struct Seat {
    pub(super) room: String,
    /// Whether the leg has entered, or rings for the room.
    is_placed: bool,
    /// Whether its room has ended, which the call learns when it settles.
    has_ended: bool,
    is_muted: bool,
    is_passive: bool,
    ends_room: bool,
    coaches: Option<String>,
    /// What takes effect at the leg's entry.
    changes: Vec<RecordingChange>,
    removes_bots: bool,
    prompts: Vec<RoomPrompt>,
}

#[derive(Default)]
pub(super) struct Leg {
    pub(super) is_up: bool,
    has_ringback: bool,
    is_prompted: bool,
    /// Whether its prompt is from the response that is being executed.
    has_new_prompt: bool,
    /// Whether it is hung up after its prompt.
    is_leaving: bool,
    is_collecting: bool,
    is_held: bool,
    partner: Option<String>,
    /// Its unnamed stream, or its bot in a room.
    pub(super) stream: Option<Stream>,
    pub(super) listeners: BTreeMap<String, Stream>,
    pub(super) seat: Option<Seat>,
}

impl Leg {
    fn seat_in(&self, room: &str) -> Option<&Seat> {
        self.seat.as_ref().filter(|seat| seat.room == room)
    }

    pub(super) fn has_entered(&self) -> bool {
        self.is_up && self.seat.as_ref().is_some_and(|seat| seat.is_placed)
    }

    fn is_in(&self, room: &str) -> bool {
        self.has_entered() && self.seat_in(room).is_some_and(|seat| !seat.has_ended)
    }

    /// Returns whether it exchanges audio with its source.
    fn is_attentive(&self) -> bool {
        self.is_up && !self.is_prompted && !self.is_held
    }

    fn bot(&self, name: &str) -> Option<String> {
        let stream = self.stream.as_ref()?;
        Some(format!("bot:{name}#{}", stream_id(&stream.arguments)))
    }
}

/// A room that has a participant.
#[derive(Default)]
pub(super) struct Room {
    has_started: bool,
    /// Whether its recording is paused, if it has one.
    is_paused: Option<bool>,
    /// The legs and bots that counted for its start when the call last settled.
    speakers: BTreeSet<String>,
    had_starter: bool,
}

impl Room {
    pub(super) const fn change(&mut self, change: RecordingChange) {
        self.is_paused = match (change, self.is_paused) {
            (Start, None) | (Resume, Some(_)) => Some(false),
            (Pause, Some(_)) => Some(true),
            (Stop, _) => None,
            (_, unchanged) => unchanged,
        };
    }
}

struct Recording {
    leg: String,
    is_of_call: bool,
    has_prompts: bool,
    /// Whether its command came after that of its leg's current prompt.
    follows_prompt: bool,
    has_begun: bool,
    is_paused: bool,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) legs: BTreeMap<String, Leg>,
    pub(super) rooms: BTreeMap<String, Room>,
    recordings: BTreeMap<String, Recording>,
    /// The `played` events that are due, as the leg and `why`.
    pub(super) played: Vec<(String, String)>,
    /// The prompts that rooms have been given.
    room_prompts: Vec<RoomPrompt>,
    /// The number of commands so far.
    executed: usize,
    /// The legs and rooms of the involuntary exits that the application has yet to be sent.
    pub(super) exits: BTreeSet<(String, String)>,
    /// How many connections the commands have asked for, by [`stream_id`].
    pub(super) connections: BTreeMap<String, usize>,
    /// Whether a command has crossed the end of a room, which a test double applies at once.
    pub(super) has_crossed: bool,
    /// Whether the result depends on the order in which the legs reach a room, which is undefined.
    pub(super) is_undefined: bool,
}

impl Model {
    pub(super) fn answered() -> Self {
        let mut model = Self::default();
        model.legs.entry("caller".into()).or_default().is_up = true;
        model
    }

    fn leg(&mut self, name: &str) -> &mut Leg {
        self.legs.get_mut(name).expect("a present leg")
    }

    pub(super) fn respond(&mut self, commands: &[Value]) {
        for command in commands {
            self.execute(command);
        }
        for leg in self.legs.values_mut() {
            leg.has_new_prompt = false;
        }
    }

    fn execute(&mut self, command: &Value) {
        self.executed += 1;
        let mut seats = self.legs.values().filter_map(|leg| leg.seat.as_ref());
        self.has_crossed |= seats.any(|seat| seat.has_ended);

        let mut fields = command.as_object().unwrap().iter();
        let (verb, arguments) = fields
            .find(|(key, _)| !["leg", "keep"].contains(&key.as_str()))
            .unwrap();
        let (leg, name) = (command["leg"].as_str(), arguments["name"].as_str());
        match (
            verb.as_str(),
            leg.filter(|leg| self.legs.contains_key(*leg)),
        ) {
            ("dial", _) => {
                let leg = self.legs.entry(text(&arguments["as"])).or_default();
                leg.has_ringback = arguments["early_media"] == true;
            }
            ("join", _) => self.join(&text(&arguments[0]), &text(&arguments[1])),
            ("pause_recording", leg) => self.pause(leg, name, Pause),
            ("resume_recording", leg) => self.pause(leg, name, Resume),
            ("stop", _) if name.is_some() && arguments["what"] == "record" => {
                self.recordings.remove(&text(&arguments["name"]));
            }
            (_, None) => {}
            ("play" | "say", Some(leg)) => self.play(leg),
            ("collect", Some(leg)) => self.leg(leg).is_collecting = true,
            ("hangup", Some(leg)) if self.legs[leg].has_new_prompt => {
                self.leg(leg).is_leaving = true;
            }
            ("hangup", Some(leg)) => self.hang_up(leg),
            ("hold", Some(leg)) => {
                self.part(leg);
                self.leg(leg).is_held = true;
            }
            ("record", Some(leg)) => self.record(leg, arguments),
            ("stream", Some(leg)) => self.stream(leg, arguments),
            ("conference", Some(leg)) => self.conference(leg, arguments),
            ("stop", Some(leg)) => self.stop(leg, arguments),
            _ => panic!("the model lacks {command}"),
        }
    }

    fn play(&mut self, name: &str) {
        let leg = self.leg(name);
        leg.is_prompted = true;
        leg.has_new_prompt = true;

        for recording in self.recordings.values_mut() {
            recording.follows_prompt &= recording.leg != name;
        }
    }

    /// Ends the leg's prompt. The event is that of the command that has waited for it, if any has.
    fn end_prompt(&mut self, name: &str, why: &str) {
        let has_waited = |recording: &Recording| {
            recording.leg == name && recording.follows_prompt && !recording.has_prompts
        };
        let is_recorded = self.recordings.values().any(has_waited);

        let leg = self.leg(name);
        let leads_on = is_recorded || leg.is_collecting || leg.is_leaving;
        if std::mem::take(&mut leg.is_prompted) && !leads_on {
            self.played.push((name.into(), why.into()));
        }
    }

    /// Takes the prompts that rooms have been given, each after its room, in the order of playing.
    pub(super) fn take_room_prompts(&mut self) -> Vec<(String, String)> {
        self.room_prompts.sort_by_key(|prompt| prompt.position);
        let prompts = self.room_prompts.drain(..);
        prompts.map(|prompt| (prompt.room, prompt.name)).collect()
    }

    fn part(&mut self, name: &str) {
        if let Some(partner) = self.leg(name).partner.take() {
            self.leg(&partner).partner = None;
        }
    }

    fn join(&mut self, first: &str, second: &str) {
        if !self.legs.contains_key(first) || !self.legs.contains_key(second) {
            return;
        }
        for name in [first, second] {
            self.part(name);
            self.leave_room(name);
        }
        for (name, partner) in [(first, second), (second, first)] {
            let leg = self.leg(name);
            leg.stream.take_if(|stream| stream.is_two_way());
            (leg.partner, leg.is_held) = (Some(partner.into()), false);
        }
    }

    fn record(&mut self, leg: &str, arguments: &Value) {
        let is_of_call = arguments["scope"] == "call";
        self.recordings
            .retain(|_, other| !(is_of_call && other.is_of_call));
        let recording = Recording {
            leg: leg.into(),
            is_of_call,
            has_prompts: arguments["prompts"] == true,
            follows_prompt: self.legs[leg].is_prompted,
            has_begun: false,
            is_paused: false,
        };
        self.recordings.insert(text(&arguments["name"]), recording);
    }

    fn pause(&mut self, leg: Option<&str>, name: Option<&str>, change: RecordingChange) {
        for (own, recording) in &mut self.recordings {
            if name.is_none_or(|name| name == own) {
                recording.is_paused = change == Pause;
            }
        }

        let own_room = || Some(self.legs[leg?].seat.as_ref()?.room.clone());
        if let Some(room) = name.map(str::to_owned).or_else(own_room) {
            self.change_recording(&room, change);
        }
    }

    /// Changes a room's recording, also after what a leg is going to change at its entry.
    fn change_recording(&mut self, room: &str, change: RecordingChange) {
        if let Some(room) = self.rooms.get_mut(room) {
            room.change(change);
        }

        let is_inside = |leg: &Leg| leg.has_entered() && leg.seat_in(room).is_some();
        let is_outside = !self.legs.values().any(is_inside);
        let waiting = self.legs.values_mut().filter(|leg| !leg.has_entered());
        let seats = waiting.filter_map(|leg| leg.seat.as_mut());
        for seat in seats.filter(|seat| seat.room == room) {
            // Another call may be recording the room.
            if is_outside || !seat.changes.is_empty() {
                seat.changes.push(change);
            }
        }
    }

    fn connect(&mut self, arguments: &Value) -> Stream {
        *self.connections.entry(stream_id(arguments)).or_default() += 1;
        Stream::new(arguments, false)
    }

    fn stream(&mut self, name: &str, arguments: &Value) {
        if let Some(listener) = arguments["name"].as_str() {
            let (stream, leg) = (self.connect(arguments), self.leg(name));
            leg.listeners.remove(listener);
            if leg.listeners.len() < LISTENERS_MAX {
                leg.listeners.insert(listener.into(), stream);
            }
            return;
        }

        let leg = self.leg(name);
        let is_in_room = leg.seat.is_some();
        let following = leg
            .stream
            .take_if(|bot| is_in_room && bot.follows(arguments));
        let stream = following.unwrap_or_else(|| self.connect(arguments));
        self.leave_room(name);
        if stream.is_two_way() {
            self.part(name);
            self.leg(name).is_held = false;
        }
        self.leg(name).stream = Some(stream);
    }

    fn conference(&mut self, name: &str, arguments: &Value) {
        let room = text(&arguments["name"]);
        let is_entry = self.legs[name].seat_in(&room).is_none();
        if is_entry && self.exits.contains(&(name.into(), room.clone())) {
            return;
        }

        let bot = arguments.get("bot");
        let names_it = |own: &mut Stream| bot.is_some_and(|named| own.follows(named));
        let mut following = self.leg(name).stream.take_if(names_it);
        if is_entry {
            self.part(name);
            self.leave_room(name);
            let leg = self.leg(name);
            (leg.stream, leg.is_held) = (None, false);
            leg.seat.insert(Seat::default()).room.clone_from(&room);
            following.iter_mut().for_each(|bot| bot.is_settled = false);
        }

        match bot {
            Some(Value::Null) => self.remove_bots(name, &room),
            Some(named) => self.leg(name).stream = following.or(Some(Stream::new(named, true))),
            None => {}
        }

        let changes: &[_] = match (arguments["record"].as_bool(), is_entry) {
            (Some(true), true) => &[Start],
            (Some(true), false) => &[Start, Resume],
            (Some(false), false) => &[Stop],
            _ => &[],
        };
        for &change in changes {
            if self.legs[name].has_entered() {
                self.change_recording(&room, change);
            } else {
                self.leg(name).seat.as_mut().unwrap().changes.push(change);
            }
        }
        self.set_options(name, arguments);

        if let Some(prompt) = arguments["play"].as_str() {
            let prompt = RoomPrompt {
                position: self.executed,
                room,
                name: prompt.into(),
            };
            if self.legs[name].has_entered() {
                self.room_prompts.push(prompt);
            } else {
                self.leg(name).seat.as_mut().unwrap().prompts.push(prompt);
            }
        }
    }

    fn set_options(&mut self, name: &str, arguments: &Value) {
        let leg = self.leg(name);
        let seat = leg.seat.as_mut().unwrap();
        let flag = |option: &str| arguments[option].as_bool();

        leg.is_held = flag("hold").unwrap_or(leg.is_held);
        seat.is_muted = flag("muted").unwrap_or(seat.is_muted);
        seat.ends_room = flag("end_on_exit").unwrap_or(seat.ends_room);
        seat.is_passive = flag("start_on_entry").map_or(seat.is_passive, |starts| !starts);
        if let Some(coach) = arguments.get("coach") {
            seat.coaches = coach["leg"].as_str().map(str::to_owned);
        }
    }

    fn remove_bots(&mut self, name: &str, room: &str) {
        let leg = self.leg(name);
        if leg.stream.take().is_some() {
            return;
        }

        let has_entered = leg.has_entered();
        leg.seat.as_mut().unwrap().removes_bots |= !has_entered;
        if has_entered || leg.is_up && !leg.is_prompted {
            let members = self.legs.values_mut();
            for leg in members.filter(|leg| leg.seat_in(room).is_some()) {
                leg.stream = None;
            }
        }
    }

    fn stop(&mut self, name: &str, arguments: &Value) {
        let stops = |what| arguments["what"].is_null() || arguments["what"] == what;
        if stops("play") {
            self.end_prompt(name, "stopped");
        }
        if stops("record") {
            (self.recordings).retain(|_, recording| recording.leg != name);
        }

        let leg = self.leg(name);
        if let Some(listener) = arguments["name"].as_str() {
            leg.listeners.remove(listener);
            return;
        }
        if arguments["what"].is_null() {
            leg.listeners.clear();
        }
        if stops("play") {
            leg.is_held &= leg.seat.is_some();
        }
        if stops("collect") {
            leg.is_collecting = false;
        }
        if stops("stream") {
            leg.stream = None;
        }
        if stops("conference") {
            self.leave_room(name);
        }
    }

    fn leave_room(&mut self, name: &str) {
        let leg = self.leg(name);
        let has_entered = leg.has_entered();
        let Some(seat) = leg.seat.take() else {
            return;
        };
        (leg.stream, leg.is_held) = (None, false);

        let is_empty = !self.legs.values().any(|leg| leg.is_in(&seat.room));
        if has_entered && !seat.has_ended && (is_empty || seat.ends_room) {
            self.end_room(&seat.room);
        }
    }

    pub(super) fn end_room(&mut self, room: &str) {
        self.rooms.remove(room);
        let seats = self.legs.values_mut().filter_map(|leg| leg.seat.as_mut());
        for seat in seats.filter(|seat| seat.room == room) {
            seat.has_ended |= seat.is_placed;
            self.has_crossed |= !seat.is_placed;
        }
    }

    /// Takes a leg out of its room without a command.
    pub(super) fn remove(&mut self, name: &str) {
        let room = self.leg(name).seat.as_ref().unwrap().room.clone();
        self.exits.insert((name.into(), room));
        self.leave_room(name);
    }

    pub(super) fn pick_up(&mut self, name: &str) {
        let leg = self.leg(name);
        leg.is_up = true;
        if let Some(seat) = &mut leg.seat {
            (seat.is_placed, seat.has_ended) = (false, false);
        }
    }

    pub(super) fn hang_up(&mut self, name: &str) {
        self.part(name);
        self.leave_room(name);
        (self.recordings).retain(|_, recording| recording.leg != name);
        self.legs.remove(name);
    }

    pub(super) fn end_prompts(&mut self) {
        for name in Vec::from_iter(self.legs.keys().cloned()) {
            if !self.legs[&name].is_up {
                continue;
            }

            self.end_prompt(&name, "end");
            if self.legs[&name].is_leaving {
                self.hang_up(&name);
            }
        }
    }

    /// Completes what needs the engine or a host.
    pub(super) fn settle(&mut self) {
        for name in Vec::from_iter(self.legs.keys().cloned()) {
            let leg = self.leg(&name);
            leg.stream.take_if(|stream| stream.is_closed);
            leg.listeners.retain(|_, stream| !stream.is_closed);
            if leg.seat.as_ref().is_some_and(|seat| seat.has_ended) {
                self.remove(&name);
                if !self.legs[&name].is_up {
                    self.hang_up(&name);
                }
            }
        }

        self.admit();
        for name in Vec::from_iter(self.rooms.keys().cloned()) {
            self.start(&name);
        }
        for recording in self.recordings.values_mut() {
            let leg = &self.legs[&recording.leg];
            recording.has_begun |= leg.is_up && (recording.has_prompts || !leg.is_prompted);
        }
        for leg in self.legs.values_mut() {
            for stream in leg.stream.iter_mut().chain(leg.listeners.values_mut()) {
                stream.is_settled = true;
            }
        }
    }

    fn admit(&mut self) {
        let (mut changed, mut cleared) = (BTreeSet::new(), Vec::new());
        let participants = self.legs.iter().filter(|(_, leg)| leg.has_entered());
        let earlier = BTreeSet::from_iter(participants.map(|(name, _)| name.clone()));

        for (name, leg) in &mut self.legs {
            let Some(seat) = leg.seat.as_mut().filter(|_| !earlier.contains(name)) else {
                continue;
            };
            seat.is_placed = !leg.is_up || !leg.is_prompted;
            // A double cannot tell a removal that has waited from one that is repeated.
            self.has_crossed |= seat.removes_bots && !seat.is_placed;
            if !leg.is_up || leg.is_prompted {
                continue;
            }

            let has_changes = seat.removes_bots || !seat.changes.is_empty();
            self.is_undefined |= has_changes && !changed.insert(seat.room.clone());
            let room = self.rooms.entry(seat.room.clone()).or_default();
            for change in seat.changes.drain(..) {
                room.change(change);
            }
            self.room_prompts.append(&mut seat.prompts);
            if std::mem::take(&mut seat.removes_bots) {
                cleared.push(seat.room.clone());
            }
        }

        for (_, leg) in (self.legs.iter_mut()).filter(|(name, _)| earlier.contains(*name)) {
            if cleared.iter().any(|room| leg.is_in(room)) {
                self.is_undefined |= leg.stream.iter().any(|bot| !bot.is_settled);
                leg.stream = None;
            }
        }
    }

    fn start(&mut self, name: &str) {
        let (mut speakers, mut has_starter) = (BTreeSet::new(), false);
        for (own, leg) in self.legs.iter().filter(|(_, leg)| leg.is_in(name)) {
            if let Some(seat) = leg.seat.as_ref().filter(|seat| seat.coaches.is_none()) {
                speakers.insert(own.clone());
                speakers.extend(leg.stream.as_ref().map(|_| format!("bot:{own}")));
                has_starter |= !seat.is_passive;
            }
        }

        let room = self.rooms.get_mut(name).unwrap();
        room.has_started |= speakers.len() >= 2 && has_starter;
        let may_start =
            speakers.union(&room.speakers).count() >= 2 && (has_starter || room.had_starter);
        self.is_undefined |= may_start && !room.has_started;
        (room.speakers, room.had_starter) = (speakers, has_starter);
    }

    /// Returns the state of each recording of the call.
    pub(super) fn recordings(&self) -> BTreeMap<String, &'static str> {
        let state = |recording: &Recording| match (recording.is_paused, recording.has_begun) {
            (true, _) => "paused",
            (false, true) => "running",
            (false, false) => "waiting",
        };
        let all = self.recordings.iter();
        all.map(|(name, recording)| (name.clone(), state(recording)))
            .collect()
    }

    pub(super) fn audio(&self) -> Audio {
        let mut audio = Audio::default();
        for (name, leg) in &self.legs {
            if leg.is_up && leg.is_prompted {
                audio.prompted.insert(name.clone());
            }
            let is_two_way = leg.stream.as_ref().is_some_and(Stream::is_two_way);
            match (&leg.seat, &leg.partner, leg.bot(name)) {
                (Some(seat), ..) => self.mix(name, seat, &mut audio),
                _ if !leg.is_attentive() => {}
                (_, Some(partner), _) if self.legs[partner].is_attentive() => {
                    audio.send(name, partner);
                }
                (_, _, Some(bot)) if is_two_way => {
                    audio.send(name, &bot);
                    audio.send(&bot, name);
                }
                _ => {}
            }
        }

        for (name, leg) in self.legs.iter().filter(|(_, leg)| leg.is_up) {
            let listeners = leg.listeners.iter().map(|(own, stream)| {
                let id = stream_id(&stream.arguments);
                (format!("listener:{name}:{own}#{id}"), stream)
            });
            for (key, stream) in listeners.chain(leg.bot(name).zip(leg.stream.as_ref())) {
                if let Some(tracks) = stream.arguments.get("listen") {
                    audio.listen(&key, name, serde_json::from_value(tracks.clone()).unwrap());
                }
            }
        }

        for (name, room) in &self.rooms {
            let recording = room.is_paused.map(|is_paused| (name.clone(), is_paused));
            audio.room_recordings.extend(recording);
        }
        audio
    }

    /// Adds what a leg with a seat and its bot send.
    fn mix(&self, name: &str, seat: &Seat, audio: &mut Audio) {
        let (Some(room), leg) = (self.rooms.get(&seat.room), &self.legs[name]) else {
            return;
        };
        let mut audience = Vec::new();
        for (other, member) in self.legs.iter().filter(|(_, leg)| leg.is_in(&seat.room)) {
            let is_addressed = other == name || seat.coaches.iter().all(|target| target == other);
            audience.extend((is_addressed && member.is_attentive()).then(|| other.clone()));
            audience
                .extend((member.bot(other)).filter(|_| other == name || seat.coaches.is_none()));
        }

        let is_mixed = room.has_started && leg.has_entered();
        let speaks = is_mixed && leg.is_attentive() && !seat.is_muted;
        let own = (speaks || leg.has_ringback && !leg.is_up).then(|| name.to_owned());
        for source in own.into_iter().chain(leg.bot(name).filter(|_| is_mixed)) {
            for receiver in audience.iter().filter(|receiver| **receiver != source) {
                audio.send(&source, receiver);
            }
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}
