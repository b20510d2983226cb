//! Finds the participant that a coach's `CallSid` refers to. A *coach* is a conference participant
//! whose audio reaches only one other participant.
//!
//! The `conference` command identifies the coached participant by leg name and call key. TwiML
//! gives only a `CallSid`. The SID of a call's first leg contains the call key unchanged. The SID
//! of any other leg has the leg's number mixed in, so that leg writes its call key and name into a
//! shared record. The coach reads that record.

use serde_json::{Value, json};

use crate::interpreter::Interpreter;
use crate::session::Room;
use crate::sid::{FIRST_LEG, is_sid};

/// The name of a coached leg's shared record is this word, a space and the leg's SID.
pub(crate) const COACHED_LEG_RECORD: &str = "leg";

impl Room {
    /// Returns the option `coach` of the `conference` command.
    pub(crate) fn coach_option(&self) -> Option<Value> {
        let sid = self.coached_sid()?;
        if let Some((record_sid, call_and_leg)) = &self.coached
            && record_sid == sid
        {
            return Some(call_and_leg.clone());
        }

        // Without a record, the SID is assumed to be that of a first leg. An invalid SID becomes
        // the key 0 instead of `None`, because a participant without the option `coach` would be
        // audible to the whole room.
        let key = sid.strip_prefix("CA").filter(|key| key.len() == 32);
        let key = key.and_then(|key| u128::from_str_radix(key, 16).ok());
        Some(json!({"call": format!("{:032x}", key.unwrap_or(0)), "leg": FIRST_LEG}))
    }
}

impl Interpreter<'_> {
    /// Writes the shared record from which a coach gets this leg's call key and name. A first leg
    /// needs no record.
    pub(crate) fn publish_leg(&mut self, leg: &str) {
        if leg != FIRST_LEG {
            let name = format!("{COACHED_LEG_RECORD} {}", self.sid(leg));
            let value = json!({"call": self.event_text("call"), "leg": leg});
            self.command(json!({"shared": {"name": name, "value": value, "if_version": null}}));
        }
    }

    /// Reads the record of the leg that this participant coaches, if any.
    pub(crate) fn read_coached_record(&mut self, room: &Room) {
        if let Some(sid) = room.coached_sid().filter(|sid| is_sid(sid, "CA")) {
            self.command(json!({"shared": {"name": format!("{COACHED_LEG_RECORD} {sid}")}}));
        }
    }

    /// Handles the shared record of the coached leg with this SID. Each leg of this call that
    /// coaches that leg gets a new `conference` command with the record's call key and leg name.
    pub(crate) fn on_coached_read(&mut self, sid: &str) {
        let found = &self.event["value"];
        if !found.is_object() {
            return;
        }

        let mut changes = Vec::new();
        for (name, leg) in &mut self.session.legs {
            if let Some(room) = leg
                .room
                .as_mut()
                .filter(|room| room.coached_sid() == Some(sid))
            {
                room.coached = Some((sid.to_owned(), found.clone()));
                changes.push((name.clone(), room.options(self.settings)));
            }
        }

        for (name, options) in changes {
            self.command_for(&name, "conference", options);
        }
    }
}
