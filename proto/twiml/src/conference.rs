//! `Conference`, its wait document and its callbacks.

use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::document::Element;
use crate::input::recording_mode;
use crate::interpreter::Interpreter;
use crate::rest::Form;
use crate::session::{Activity, Fetch, Room, RoomCallbacks};
use crate::sid::{FIRST_LEG, conference_sid};
use crate::webhook::{Effect, Params, Request, date, params};

impl Room {
    pub(crate) fn noun(&self) -> Option<&Element> {
        self.verb.children.first()
    }

    fn name(&self) -> &str {
        self.noun().map_or("", |noun| &noun.text)
    }

    pub(crate) fn sid(&self) -> String {
        conference_sid(self.name(), &self.id)
    }

    /// Returns the options of the `conference` command that can change.
    fn options(&self) -> Option<Value> {
        let noun = self.noun()?;
        let coach = noun
            .get("coach")
            .and_then(|sid| sid.strip_prefix("CA"))
            .filter(|key| key.len() == 32);
        // The coach of an invalid SID must stay inaudible too.
        let coach = coach
            .and_then(|key| u128::from_str_radix(key, 16).ok())
            .unwrap_or(0);
        Some(json!({
            "name": noun.text,
            "muted": noun.flag("muted", false),
            "hold": self.is_held,
            "end_on_exit": noun.flag("endConferenceOnExit", false),
            "coach": noun.get("coach").map(|_| json!({"call": format!("{coach:032x}"), "leg": FIRST_LEG})),
        }))
    }
}

fn is_audio(url: &str) -> bool {
    let path = url
        .split('?')
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    path.ends_with(".mp3") || path.ends_with(".wav")
}

impl Interpreter<'_> {
    pub(crate) fn start_conference(&mut self, name: &str, verb: Element) -> Result<(), String> {
        if self.yields_stream(name, &verb) {
            return Ok(());
        }
        let noun = &verb.children[0];
        self.target(name, &verb, ["action", "method"])?;
        let wait = self.target(name, noun, ["waitUrl", "waitMethod"])?;
        let is_recorded = matches!(noun.get("record"), Some("true" | "record-from-start"));
        let callbacks = RoomCallbacks {
            status: self.callback(name, noun, "statusCallback", "start end")?,
            recording: if is_recorded {
                self.check_recording(name, noun)?
            } else {
                None
            },
        };
        let mut room = Room {
            verb: verb.clone(),
            callbacks,
            ..Room::default()
        };
        let mut options = room.options().unwrap_or_default();
        options["tone"] = json!(noun.get("beep") != Some("false"));
        options["start_on_entry"] = json!(noun.flag("startConferenceOnEnter", true));
        (options["max"], options["record"]) =
            (json!(noun.number("maxParticipants")), json!(is_recorded));
        let file = wait.map(|one| one.url).filter(|url| is_audio(url));
        options["music"] = json!(noun.get("waitUrl").map(|_| file.unwrap_or_default()));
        self.command_for(name, "conference", options);
        self.on_answer(name);
        self.watch_dial(name, &verb);
        match self.record_call(name, &verb, "DialVerb") {
            Ok(recording) => room.recording = recording,
            Err(reason) => self.warn(reason),
        }
        let leg = self.leg(name);
        (leg.activity, leg.room) = (Activity::Passive, Some(room));
        Ok(())
    }

    /// Sends the callback `event`, if the room's callback wants its `kind`.
    fn report_room(
        &mut self,
        room: &Room,
        leg: Option<&str>,
        (kind, event): (&str, &str),
    ) -> Option<()> {
        let (callback, noun) = (
            room.callbacks
                .status
                .as_ref()
                .filter(|one| one.wants(kind))?,
            room.noun()?,
        );
        let mut all = params([
            ("AccountSid", &self.settings.account_sid),
            ("ConferenceSid", &room.sid()),
            ("FriendlyName", room.name()),
            ("StatusCallbackEvent", event),
            ("Timestamp", &date(self.now)),
        ]);
        if let Some(leg) = leg {
            let flag = |name, default| noun.flag(name, default).to_string();
            all.extend(params([
                ("CallSid", &self.sid(leg)),
                ("Muted", &flag("muted", false)),
                ("Hold", &room.is_held.to_string()),
                ("Coaching", &noun.get("coach").is_some().to_string()),
                ("EndConferenceOnExit", &flag("endConferenceOnExit", false)),
                (
                    "StartConferenceOnEnter",
                    &flag("startConferenceOnEnter", true),
                ),
            ]));
            all.extend(
                noun.get("participantLabel")
                    .map(|label| ("ParticipantLabel".into(), label.into())),
            );
        }
        let cookie = self.session.cookies.header(&callback.target.url, self.now);
        self.effect(Effect::Callback(Request {
            target: callback.target.clone(),
            params: all,
            cookie,
        }));
        Some(())
    }

    /// Lets one participant report the start: the first that writes a shared record.
    fn claim_start(&mut self, room: &Room) {
        if room.is_reported
            && room.has_started
            && room
                .callbacks
                .status
                .as_ref()
                .is_some_and(|one| one.wants("start"))
        {
            self.command(json!({"shared": {"name": format!("start {}", room.id), "value": true, "if_version": null}}));
        }
    }

    /// Ends the wait document, if one is running.
    fn resume(&mut self, name: &str, room: &mut Room) {
        if let Some(program) = room.suspended.take() {
            self.command_for(name, "stop", json!({"what": "play"}));
            self.set_timer(name, None);
            (self.leg(name).program, self.leg(name).activity) = (program, Activity::Passive);
        }
    }

    pub(crate) fn on_room_event(&mut self, name: &str, kind: &str) {
        let Some(mut room) = self.leg(name).room.take() else {
            return;
        };
        match kind {
            "conference_joined" => {
                self.text("conference_id").clone_into(&mut room.id);
                let mut shared = json!({"name": format!("room {}", room.id)});
                if room.callbacks != RoomCallbacks::default() {
                    (shared["value"], shared["if_version"]) = (json!(room.callbacks), Value::Null);
                }
                self.command(json!({"shared": shared}));
                self.leg(name).requests = 0;
            }
            "conference_started" => {
                room.has_started = true;
                self.resume(name, &mut room);
                self.claim_start(&room);
            }
            _ => return self.on_room_left(name, room),
        }
        self.leg(name).room = Some(room);
    }

    /// Handles the result of a `shared` command.
    pub(crate) fn on_shared(&mut self) {
        let (kind, id) = self.text("name").split_once(' ').unwrap_or_default();
        let is_waiting = |room: &Room| room.id == id && (kind == "start" || !room.is_reported);
        let mut legs = self.session.legs.iter();
        let found =
            legs.find_map(|(name, leg)| Some((name.clone(), leg.room.clone().filter(is_waiting)?)));
        let Some((name, mut room)) = found else {
            return;
        };
        if kind == "start" {
            if self.event["written"] == true {
                self.report_room(&room, None, ("start", "conference-start"));
            }
            return;
        }
        let first = RoomCallbacks::deserialize(&self.event["value"]).unwrap_or_default();
        room.callbacks.status = first.status.or(room.callbacks.status.take());
        room.callbacks.recording = first.recording.or(room.callbacks.recording.take());
        room.is_reported = true;
        self.report_room(&room, Some(&name), ("join", "participant-join"));
        self.claim_start(&room);
        let wait = room
            .noun()
            .and_then(|noun| self.target(&name, noun, ["waitUrl", "waitMethod"]).ok()?);
        let is_waiting = !room.has_started && self.leg(&name).activity == Activity::Passive;
        if let Some(target) = wait.filter(|one| is_waiting && !is_audio(&one.url)) {
            room.suspended = Some(std::mem::take(&mut self.leg(&name).program));
            self.defer(
                &name,
                Activity::Fetch(Fetch {
                    target,
                    ..Fetch::default()
                }),
            );
        }
        self.leg(&name).room = Some(room);
    }

    /// Reports a leg's exit, and ends what its `Dial` has started.
    pub(crate) fn leave_room(&mut self, name: &str, mut room: Room) -> Room {
        self.resume(name, &mut room);
        self.unwatch_dial(name, &room.verb);
        if recording_mode(&room.verb).is_some() {
            let recording = room.recording.take();
            self.command_for(name, "stop", json!({"what": "record", "name": recording}));
        }
        if !room.id.is_empty() {
            if !room.is_reported {
                self.report_room(&room, Some(name), ("join", "participant-join"));
            }
            self.report_room(&room, Some(name), ("leave", "participant-leave"));
            self.session.last_room = Some(room.clone());
        }
        room
    }

    fn on_room_left(&mut self, name: &str, room: Room) {
        let (room, why) = (self.leave_room(name, room), self.text("why"));
        let has_failed = matches!(why, "full" | "failed");
        if has_failed {
            let reason = self.event["error"].as_str().unwrap_or("the room is full");
            self.warn(format!("line {}: <Conference>: {reason}", room.verb.line));
        }
        let status = if has_failed { "failed" } else { "answered" };
        let mut more: Params = params([
            ("DialCallStatus", status),
            ("DialBridged", &(!has_failed).to_string()),
        ]);
        more.extend((!has_failed).then(|| ("ConferenceSid".into(), room.sid())));
        if self.leg(name).activity != Activity::Ending {
            self.finish_verb(name, &room.verb, more, false);
        }
    }

    pub(crate) fn on_conference_ended(&mut self) {
        let Some(room) = self
            .session
            .last_room
            .take()
            .filter(|one| one.name() == self.text("room"))
        else {
            return;
        };
        self.report_room(&room, None, ("end", "conference-end"));
        if let Some(callback) = &room.callbacks.recording {
            let id = self.text("conference_id");
            let owner = conference_sid(room.name(), id);
            let sid = self.recording_sid(&owner, id);
            self.recording_callback(
                callback,
                (&sid, "Conference"),
                params([("ConferenceSid", &owner)]),
                false,
            );
        }
    }

    /// Applies the form of a request that updates a participant.
    pub(crate) fn update_participant(&mut self, name: &str, form: &Form) -> Option<()> {
        let before = self.leg(name).room.clone()?;
        let mut room = before.clone();
        let attributes = &mut room.verb.children.first_mut()?.attributes;
        for (field, attribute) in [
            ("Muted", "muted"),
            ("EndConferenceOnExit", "endConferenceOnExit"),
        ] {
            attributes.extend(
                form.flag(field)
                    .map(|value| (attribute.to_owned(), value.to_string())),
            );
        }
        attributes.extend(
            form.get("CallSidToCoach")
                .map(|sid| ("coach".to_owned(), sid.to_owned())),
        );
        attributes.retain(|name, _| name != "coach" || form.flag("Coaching") != Some(false));
        room.is_held = form.flag("Hold").unwrap_or(room.is_held);
        let mut options = room.options()?;
        options["music"] = json!(form.get("HoldUrl"));
        self.command_for(name, "conference", options);
        if let Some(url) = form.get("AnnounceUrl") {
            self.command_for(name, "play", json!(url));
        }
        let muted =
            [&before, &room].map(|one| one.noun().is_some_and(|noun| noun.flag("muted", false)));
        for (kind, [was, is]) in [("mute", muted), ("hold", [before.is_held, room.is_held])] {
            if was != is {
                let event = format!("participant-{}{kind}", if is { "" } else { "un" });
                self.report_room(&room, Some(name), (kind, &event));
            }
        }
        self.leg(name).room = Some(room);
        Some(())
    }
}
