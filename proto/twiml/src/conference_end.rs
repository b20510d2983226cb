//! Reports the end of a conference, with its reason.
//!
//! The call of the last participant gets the event `conference_ended` and sends the callback. If
//! that participant left by itself, its own exit is the reason. If it was removed because the
//! conference ended, only another call knows the reason. A participant with `endConferenceOnExit`
//! therefore writes the reason into a shared record. The last participant's call reads that record
//! after a short wait. If the record does not exist, the REST API has ended the conference.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::conference_callbacks::RoomEvent;
use crate::interpreter::Interpreter;
use crate::recording::RecordingEvent;
use crate::resource::complete_resource;
use crate::session::Room;
use crate::sid::{conference_sid, room_name};
use crate::webhook::{Effect, Params, date, params};

/// The first word in the name of the shared record with the reason, and of the timer that reads it.
pub(crate) const ENDING: &str = "ending";
/// The wait before the record is read, in seconds. It gives the other participants' calls time to
/// write the record, and to take the sequence numbers of their own last callbacks.
const WAIT_S: f64 = 0.5;
const REASON: &str = "ReasonConferenceEnded";

/// A conference whose end has not been reported yet.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EndedRoom {
    /// Its `FriendlyName`.
    name: String,
    id: String,
    /// The state of its last participant, which has the callback URLs.
    room: Room,
}

/// `store_ending_reason` stores the reason in [`Room::ending`] first, and the `CallSid` second.
impl Room {
    fn ending_reason(&self) -> Option<&str> {
        self.ending.first().map(|(_, reason)| reason.as_str())
    }

    /// Returns the `CallSid` of the participant whose exit has ended the conference.
    fn ending_call_sid(&self) -> Option<&str> {
        self.ending.get(1).map(|(_, sid)| sid.as_str())
    }
}

impl Interpreter<'_> {
    /// Stores the reason for the conference's end in `room`, in case this leg's exit ends the
    /// conference. With `endConferenceOnExit`, also writes the reason into the shared record.
    pub(crate) fn store_ending_reason(&mut self, leg: &str, room: &mut Room) {
        let ends_on_exit = room.flag("endConferenceOnExit");
        let reason = match self.event_text("why") {
            // The conference had already ended, so this exit is not the reason.
            "ended" => return,
            "removed" if ends_on_exit => "participant-with-end-conference-on-exit-kicked",
            _ if ends_on_exit => "participant-with-end-conference-on-exit-left",
            "removed" => "last-participant-kicked",
            _ => "last-participant-left",
        };
        room.ending = params([
            (REASON, reason),
            ("CallSidEndingConference", &self.sid(leg)),
        ]);

        if ends_on_exit {
            let name = format!("{ENDING} {}", room.id);
            let write = json!({"name": name, "value": room.ending, "if_version": null});
            self.command(json!({"shared": write}));
        }
    }

    /// Handles `conference_ended`. Reports it at once, unless the reason must be read first.
    pub(crate) fn on_conference_ended(&mut self) {
        let name = self.event_text("room");
        let id = self.event_text("conference_id");
        let room = self.session.last_room.take();
        let room = room.filter(|room| room_name(room.name()) == name);
        let ended = EndedRoom {
            name: room.as_ref().map_or(name, Room::name).to_owned(),
            id: id.to_owned(),
            room: room.unwrap_or_default(),
        };

        // The record is named after the room's ID, which a leg has only once it has entered.
        let is_reason_known = ended.room.ending_reason().is_some();
        if is_reason_known || !ended.room.has_entered() {
            return self.report_end(&ended);
        }

        let record = format!("{ENDING} {}", ended.room.id);
        self.command(json!({"timer": {record: WAIT_S}}));
        self.session.ended_rooms.push(ended);
    }

    /// Reads the shared record with the reason when the wait has ended. The timer and the record
    /// have the same `name`.
    pub(crate) fn read_ending(&mut self, name: &str) {
        self.command(json!({"shared": {"name": name}}));
    }

    /// Takes the reason from the shared record, and reports the end of the conference with this ID.
    pub(crate) fn on_ending_read(&mut self, id: &str) {
        let waiting = &mut self.session.ended_rooms;
        let Some(index) = waiting.iter().position(|ended| ended.room.id == id) else {
            return;
        };
        let mut ended = waiting.remove(index);

        // After an error, the reason is unknown.
        if self.event["error"].is_null() {
            let by_api = |_| params([(REASON, "conference-ended-via-api")]);
            ended.room.ending = Params::deserialize(&self.event["value"]).unwrap_or_else(by_api);
        }
        self.report_end(&ended);
    }

    /// Stores the conference's resource, and sends its last status and recording callbacks.
    fn report_end(&mut self, ended: &EndedRoom) {
        let EndedRoom { name, id, room } = ended;
        if self.settings.has_storage {
            let base_fields = json!({
                "sid": conference_sid(name, id),
                "friendly_name": name,
                "status": "completed",
                "date_updated": date(self.now),
                "reason_conference_ended": room.ending_reason(),
                "call_sid_ending_conference": room.ending_call_sid(),
            });
            let resource = complete_resource(&self.settings.account_sid, base_fields);
            self.queue_effect(Effect::Archive(resource));
        }

        self.report_room(room, RoomEvent::END, room.ending.clone());
        self.report_room_recording(room, id, RecordingEvent::Completed);
    }
}
