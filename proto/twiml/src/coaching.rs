//! Finds the participant that a coach's `CallSid` refers to.
//!
//! The `conference` command identifies the coached participant by call key and leg name, but TwiML
//! gives only a `CallSid`. The SID of a call's first leg contains the call key unchanged. The SID
//! of any other leg has the leg's number mixed in, so such a participant publishes its call key
//! and leg name in a shared record, which the coach reads.

use serde_json::{Value, json};

use crate::interpreter::Interpreter;
use crate::session::Room;
use crate::sid::{FIRST_LEG, is_sid};

/// The name of a coached leg's shared record is this word, a space and the leg's SID.
pub(crate) const COACHED: &str = "leg";

impl Room {
    /// Returns the option `coach` of the `conference` command.
    pub(crate) fn coached(&self) -> Option<Value> {
        let sid = self.coach()?;
        if let Some((record_sid, call_and_leg)) = &self.coached
            && record_sid == sid
        {
            return Some(call_and_leg.clone());
        }

        // Without a record, the SID is taken for a first leg. An invalid SID becomes the key 0,
        // because its coach must stay inaudible too.
        let key = sid.strip_prefix("CA").filter(|key| key.len() == 32);
        let key = key.and_then(|key| u128::from_str_radix(key, 16).ok());
        Some(json!({"call": format!("{:032x}", key.unwrap_or(0)), "leg": FIRST_LEG}))
    }
}

impl Interpreter<'_> {
    /// Lets coaches find this participant.
    pub(crate) fn publish_leg(&mut self, leg: &str) {
        if leg != FIRST_LEG {
            let name = format!("{COACHED} {}", self.sid(leg));
            let value = json!({"call": self.event_text("call"), "leg": leg});
            self.command(json!({"shared": {"name": name, "value": value, "if_version": null}}));
        }
    }

    /// Reads the record of the leg that this participant coaches, if any.
    pub(crate) fn find_coached(&mut self, room: &Room) {
        if let Some(sid) = room.coach().filter(|sid| is_sid(sid, "CA")) {
            self.command(json!({"shared": {"name": format!("{COACHED} {sid}")}}));
        }
    }

    /// Handles the record of the leg with this SID, for each of the call's legs that coaches it.
    pub(crate) fn on_coached_read(&mut self, sid: &str) {
        let found = &self.event["value"];
        if !found.is_object() {
            return;
        }

        let mut changes = Vec::new();
        for (name, leg) in &mut self.session.legs {
            if let Some(room) = leg.room.as_mut().filter(|room| room.coach() == Some(sid)) {
                room.coached = Some((sid.to_owned(), found.clone()));
                changes.push((name.clone(), room.options(self.settings)));
            }
        }

        for (name, options) in changes {
            self.command_for(&name, "conference", options);
        }
    }
}
