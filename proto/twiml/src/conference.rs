//! Runs `Conference`: a participant's entry, its options and its exit.
//!
//! The `conference` command puts the leg into a room (docs/conferences.md). The participants belong
//! to different calls, so they coordinate through shared records. The record `room ID` has the
//! callback URLs that all participants use, and `start ID` selects the one participant that sends
//! the callback for the start. A write with `"if_version": null` succeeds only if the record does
//! not exist yet. The methods named `report_*` send callbacks to the application.
//!
//! While it is in the room, a participant can run a *side document*: the TwiML from `waitUrl`,
//! `HoldUrl` or `AnnounceUrl`. The remaining verbs of its own document are kept in
//! [`Room::suspended`] meanwhile.

use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::coaching::COACHED_LEG_RECORD;
use crate::conference_callbacks::{RoomEvent, SEQUENCE};
use crate::conference_end::ENDING;
use crate::document::Element;
use crate::form::Form;
use crate::interpreter::{Interpreter, Settings};
use crate::recording::{RecordingEvent, recording_mode};
use crate::requests::WithoutAction;
use crate::session::{Activity, Fetch, Room, RoomCallbacks};
use crate::sid::{conference_sid, room_name};
use crate::webhook::{Params, Target, params};

/// The first word in the name of the shared record with a conference's callback URLs.
const CALLBACKS_RECORD: &str = "room";
/// The first word in the name of the shared record whose writer reports the conference's start.
const START_RECORD: &str = "start";

impl Room {
    /// Returns whether the leg has received `conference_joined`.
    pub(crate) fn has_entered(&self) -> bool {
        !self.id.is_empty()
    }

    /// Returns the `Conference` element, whose attributes are the participant's current options.
    pub(crate) fn noun(&self) -> Option<&Element> {
        self.verb.children.first()
    }

    pub(crate) fn name(&self) -> &str {
        self.noun().map_or("", |noun| &noun.text)
    }

    pub(crate) fn sid(&self) -> String {
        conference_sid(self.name(), &self.id)
    }

    pub(crate) fn flag(&self, name: &str) -> bool {
        self.noun().is_some_and(|noun| noun.flag(name, false))
    }

    /// Returns the `CallSid` of the participant that this one coaches.
    pub(crate) fn coached_sid(&self) -> Option<&str> {
        self.noun()?.get("coach")
    }

    /// Returns `HoldUrl` while the participant is on hold, and otherwise `waitUrl` until the
    /// conference has started.
    fn hold_or_wait_url(&self) -> Option<&Target> {
        if self.is_held {
            self.hold_url.as_ref()
        } else if self.has_started {
            None
        } else {
            self.wait_url.as_ref()
        }
    }

    /// Returns the `music` of the `conference` command, which is empty while a document plays.
    fn music(&self, settings: &Settings) -> String {
        let has_empty_url = self
            .noun()
            .is_some_and(|noun| noun.get("waitUrl") == Some(""));
        match self.hold_or_wait_url() {
            Some(target) if target.is_audio() => target.url.clone(),
            // An empty `waitUrl` turns the default music off, except during a hold.
            None if self.is_held || !has_empty_url => settings.hold.clone().unwrap_or_default(),
            _ => String::new(),
        }
    }

    /// Returns the options of the `conference` command that can change.
    pub(crate) fn options(&self, settings: &Settings) -> Value {
        json!({
            "name": room_name(self.name()),
            "muted": self.flag("muted"),
            "hold": self.is_held,
            "end_on_exit": self.flag("endConferenceOnExit"),
            "coach": self.coach_option(),
            "music": self.music(settings),
        })
    }

    /// Applies the form of a request that updates a participant.
    fn update(&mut self, form: &Form) {
        let Some(noun) = self.verb.children.first_mut() else {
            return;
        };

        let attributes = &mut noun.attributes;
        for (field, attribute) in [
            ("Muted", "muted"),
            ("EndConferenceOnExit", "endConferenceOnExit"),
        ] {
            if let Some(value) = form.flag(field) {
                attributes.insert(attribute.to_owned(), value.to_string());
            }
        }
        if let Some(sid) = form.get("CallSidToCoach") {
            attributes.insert("coach".to_owned(), sid.to_owned());
        }
        if form.flag("Coaching") == Some(false) {
            attributes.remove("coach");
        }

        self.is_held = form.flag("Hold").unwrap_or(self.is_held);
        if !self.is_held {
            self.hold_url = None;
        } else if let Ok(Some(hold_url)) = form.target("HoldUrl", "HoldMethod") {
            self.hold_url = Some(hold_url);
        }
    }
}

impl Interpreter<'_> {
    /// Runs a `Dial` with a `Conference`. A leg that is being dialled enters at its answer.
    pub(crate) fn start_conference(&mut self, leg_name: &str, verb: Element) -> Result<(), String> {
        if self.has_unnamed_stream(leg_name) {
            self.stop_unnamed_stream(leg_name, &verb);
            return Ok(());
        }

        let noun = &verb.children[0];
        // An invalid `action` fails the verb now, before the leg enters.
        self.resolve_action(leg_name, &verb)?;
        let is_recorded = matches!(noun.get("record"), Some("true" | "record-from-start"));
        let callbacks = RoomCallbacks {
            status: self.callback(leg_name, noun, "statusCallback", "start end"),
            recording: if is_recorded {
                self.check_recording(leg_name, noun)?
            } else {
                None
            },
        };
        let room = Room {
            wait_url: self.optional_target(leg_name, noun, "waitUrl", "waitMethod"),
            verb: verb.clone(),
            callbacks,
            ..Room::default()
        };

        let mut options = room.options(self.settings);
        options["tone"] = json!(noun.get("beep") != Some("false"));
        options["start_on_entry"] = json!(noun.flag("startConferenceOnEnter", true));
        options["max"] = json!(noun.number("maxParticipants"));
        options["record"] = json!(is_recorded);
        self.command_for(leg_name, "conference", options);

        let leg = self.leg(leg_name);
        leg.activity = Activity::Passive;
        leg.room = Some(room);
        if leg.direction == "inbound" || leg.answered_at.is_some() {
            self.start_participant_options(leg_name);
        }
        Ok(())
    }

    /// Starts the `timeLimit`, `hangupOnStar` and `record` of an answered participant's `Dial`.
    pub(crate) fn start_participant_options(&mut self, leg_name: &str) {
        let Some(room) = &self.leg(leg_name).room else {
            return;
        };
        let verb = room.verb.clone();

        self.mark_answered(leg_name);
        self.start_dial_limits(leg_name, &verb);
        match self.start_dial_recording(leg_name, &verb, "DialVerb") {
            Ok(recording) => {
                if let Some(room) = &mut self.leg(leg_name).room {
                    room.recording = recording;
                }
            }
            Err(reason) => self.warn(reason),
        }
    }

    /// Tries to create the shared record `start ID`. Only one participant's write succeeds, and
    /// that participant reports the start of the conference.
    fn claim_start(&mut self, room: &Room) {
        let RoomCallbacks { status, recording } = &room.callbacks;
        let has_subscriber = status
            .iter()
            .any(|callback| callback.subscribes_to("start"))
            || recording
                .iter()
                .any(|callback| callback.subscribes_to("in-progress"));

        if room.is_entry_reported && room.has_started && has_subscriber {
            let name = format!("{START_RECORD} {}", room.id);
            self.command(json!({"shared": {"name": name, "value": true, "if_version": null}}));
        }
    }

    /// Stops the side document, if one is running, and restores the leg's own verbs.
    fn stop_side_document(&mut self, leg_name: &str, room: &mut Room) {
        room.is_announcing = false;
        if let Some(program) = room.suspended.take() {
            self.command_for(leg_name, "stop", json!({"what": "play"}));
            self.set_timer(leg_name, None);

            let leg = self.leg(leg_name);
            leg.program = program;
            if leg.activity != Activity::Ending {
                leg.activity = Activity::Passive;
                self.await_star(leg_name, &room.verb);
            }
        }
    }

    /// Replaces the current side document with the one at `target`, which may be an audio file.
    fn start_side_document(&mut self, leg_name: &str, room: &mut Room, target: Target) {
        self.stop_side_document(leg_name, room);
        let leg = self.leg(leg_name);
        if leg.activity != Activity::Passive {
            return;
        }

        room.suspended = Some(std::mem::take(&mut leg.program));
        leg.reset_loop_detection();
        if target.is_audio() {
            leg.program
                .verbs
                .push_back(Element::new("Play", &target.url));
            self.defer(leg_name, Activity::Next);
        } else {
            self.defer(leg_name, Activity::Fetch(Fetch::of(target)));
        }
    }

    /// Replaces the current side document with that of `HoldUrl` or `waitUrl`, or stops it if
    /// neither applies. An audio file needs no document, because the room plays it as music.
    fn play_hold_or_wait_document(&mut self, leg_name: &str, room: &mut Room) {
        let document = room.hold_or_wait_url().filter(|target| !target.is_audio());
        match document.cloned() {
            Some(target) => self.start_side_document(leg_name, room, target),
            None => self.stop_side_document(leg_name, room),
        }
    }

    /// Handles the end or the failure of a side document.
    pub(crate) fn on_side_document_ended(&mut self, leg_name: &str) {
        let Some(mut room) = self.leg(leg_name).room.take() else {
            return;
        };

        self.leg(leg_name).activity = Activity::Passive;
        if room.is_announcing {
            self.play_hold_or_wait_document(leg_name, &mut room);
        } else {
            self.await_star(leg_name, &room.verb);
        }
        self.leg(leg_name).room = Some(room);
    }

    /// Handles `conference_joined`, `conference_started` and `conference_left`.
    pub(crate) fn on_room_event(&mut self, leg_name: &str, kind: &str) {
        let Some(mut room) = self.leg(leg_name).room.take() else {
            return;
        };

        match kind {
            "conference_joined" => self.on_room_joined(leg_name, &mut room),
            "conference_started" => self.on_room_started(leg_name, &mut room),
            _ => return self.on_room_left(leg_name, room),
        }

        self.leg(leg_name).room = Some(room);
    }

    /// Handles the leg's entry. [`Self::on_callbacks_read`] reports the entry later, once the
    /// room's callback URLs have been read.
    fn on_room_joined(&mut self, leg_name: &str, room: &mut Room) {
        self.event_text("conference_id").clone_into(&mut room.id);

        // A participant with callback URLs stores them, unless the record already exists. A
        // participant without any only reads the record. The result goes to `on_callbacks_read` in
        // both cases.
        let mut shared = json!({"name": format!("{CALLBACKS_RECORD} {}", room.id)});
        if room.callbacks != RoomCallbacks::default() {
            shared["value"] = json!(room.callbacks);
            shared["if_version"] = Value::Null;
        }
        self.command(json!({"shared": shared}));

        self.publish_leg(leg_name);
        self.read_coached_record(room);
        self.leg(leg_name).reset_loop_detection();
    }

    /// Handles the start of the conference, which ends the document of `waitUrl`.
    fn on_room_started(&mut self, leg_name: &str, room: &mut Room) {
        room.has_started = true;
        if !room.is_held && !room.is_announcing {
            self.stop_side_document(leg_name, room);
        }
        self.claim_start(room);
    }

    /// Handles the result of a `shared` command. A record's name is its kind, a space and an ID.
    pub(crate) fn on_shared(&mut self) {
        let Some((kind, id)) = self.event_text("name").split_once(' ') else {
            return;
        };

        match kind {
            SEQUENCE => self.on_sequence_record(),
            ENDING => self.on_ending_read(id),
            COACHED_LEG_RECORD => self.on_coached_read(id),
            START_RECORD => self.on_start_claimed(id),
            _ => self.on_callbacks_read(id),
        }
    }

    /// Reports the start of the conference with this ID, if [`Self::claim_start`] has succeeded.
    fn on_start_claimed(&mut self, id: &str) {
        if self.event["written"] != true {
            return;
        }

        // The leg may have left the room since its claim.
        let room = self
            .session
            .legs
            .values()
            .filter_map(|leg| leg.room.as_ref())
            .chain(&self.session.last_room)
            .find(|room| room.id == id)
            .cloned();
        if let Some(room) = room {
            self.report_room(&room, RoomEvent::START, Vec::new());
            self.report_room_recording(&room, &room.id, RecordingEvent::Started);
        }
    }

    /// Adopts the callbacks that the first participant has stored, and reports the leg's entry.
    fn on_callbacks_read(&mut self, id: &str) {
        let waiting = self.session.legs.iter().find_map(|(leg_name, leg)| {
            let room = leg.room.as_ref()?;
            (room.id == id && !room.is_entry_reported).then(|| (leg_name.clone(), room.clone()))
        });
        let Some((leg_name, mut room)) = waiting else {
            return;
        };

        // The value is `null` if no participant has stored callbacks.
        let stored = RoomCallbacks::deserialize(&self.event["value"]).unwrap_or_default();
        room.callbacks.status = stored.status.or(room.callbacks.status.take());
        room.callbacks.recording = stored.recording.or(room.callbacks.recording.take());
        room.is_entry_reported = true;

        self.report_participant(&room, &leg_name, RoomEvent::JOIN);
        self.claim_start(&room);
        if room.suspended.is_none() {
            self.play_hold_or_wait_document(&leg_name, &mut room);
        }
        self.leg(&leg_name).room = Some(room);
    }

    /// Reports a leg's exit, stops what its `Dial` has started, and returns the updated room.
    pub(crate) fn leave_room(&mut self, leg_name: &str, mut room: Room) -> Room {
        self.stop_side_document(leg_name, &mut room);
        self.stop_dial_limits(leg_name, &room.verb);
        if recording_mode(&room.verb).is_some() && self.has_dialog(leg_name) {
            let recording = room.recording.take();
            self.command_for(
                leg_name,
                "stop",
                json!({"what": "record", "name": recording}),
            );
        }

        // A leg that has never entered has nothing to report.
        if !room.has_entered() {
            return room;
        }

        // The leg leaves before the room's record was read, so its entry is still unreported.
        if !room.is_entry_reported {
            self.report_participant(&room, leg_name, RoomEvent::JOIN);
        }
        self.report_participant(&room, leg_name, RoomEvent::LEAVE);

        self.store_ending_reason(leg_name, &mut room);
        self.session.last_room = Some(room.clone());
        room
    }

    /// Handles `conference_left`, which ends the leg's `Dial`.
    fn on_room_left(&mut self, leg_name: &str, room: Room) {
        let room = self.leave_room(leg_name, room);
        let has_failed = matches!(self.event_text("why"), "full" | "failed");
        if has_failed {
            let reason = self.event["error"].as_str().unwrap_or("the room is full");
            self.warn(format!("line {}: <Conference>: {reason}", room.verb.line));
        }

        let status = if has_failed { "failed" } else { "answered" };
        let mut extra_params: Params = params([
            ("DialCallStatus", status),
            ("DialBridged", &(!has_failed).to_string()),
        ]);
        if room.has_entered() {
            extra_params.push(("ConferenceSid".into(), room.sid()));
        }

        if self.leg(leg_name).activity != Activity::Ending {
            self.finish_verb(leg_name, &room.verb, extra_params, WithoutAction::NextVerb);
        }
    }

    /// Sends the callback for the start or the completion of the recording of the room with `id`.
    pub(crate) fn report_room_recording(&mut self, room: &Room, id: &str, event: RecordingEvent) {
        if let Some(callback) = &room.callbacks.recording {
            let owner = conference_sid(room.name(), id);
            let sid = self.recording_sid(&owner, id);
            let extra_params =
                params([("ConferenceSid", &owner), ("RecordingSource", "Conference")]);
            self.send_recording_callback(callback, &sid, extra_params, event);
        }
    }

    /// Applies the form of a request that updates a participant.
    pub(crate) fn update_participant(&mut self, leg_name: &str, form: &Form) {
        let Some(before) = self.leg(leg_name).room.take() else {
            return;
        };

        let mut room = before.clone();
        room.update(form);
        self.command_for(leg_name, "conference", room.options(self.settings));

        // The REST API has rejected an invalid URL, with `check_update`.
        let announcement = form.target("AnnounceUrl", "AnnounceMethod");
        match announcement.unwrap_or_default() {
            Some(_) if self.leg(leg_name).answered_at.is_none() => {
                self.warn("a participant that has not answered gets no announcement".into());
            }
            Some(target) => {
                self.start_side_document(leg_name, &mut room, target);
                room.is_announcing = true;
            }
            // The hold or wait document starts later: when the entry is reported, or when the
            // announcement ends.
            None if !room.is_entry_reported || room.is_announcing => {}
            None if room.hold_or_wait_url() != before.hold_or_wait_url() => {
                self.play_hold_or_wait_document(leg_name, &mut room);
            }
            None => {}
        }

        if room.coached_sid() != before.coached_sid() {
            self.read_coached_record(&room);
        }
        if room.is_entry_reported {
            self.report_changes(leg_name, &before, &room);
        }
        self.leg(leg_name).room = Some(room);
    }

    /// Sends the callbacks for the options that an update has changed.
    fn report_changes(&mut self, leg: &str, before: &Room, room: &Room) {
        for (kind, was_set, is_set) in [
            ("mute", before.flag("muted"), room.flag("muted")),
            ("hold", before.is_held, room.is_held),
        ] {
            if was_set != is_set {
                let name = &format!("participant-{}{kind}", if is_set { "" } else { "un" });
                self.report_participant(room, leg, RoomEvent { kind, name });
            }
        }

        let ends_on_exit = |room: &Room| room.flag("endConferenceOnExit");
        if before.coached_sid() != room.coached_sid() || ends_on_exit(before) != ends_on_exit(room)
        {
            self.report_participant(room, leg, RoomEvent::MODIFY);
        }
    }
}
