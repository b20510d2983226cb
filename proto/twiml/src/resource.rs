//! The resources of calls, conferences and recordings. Each is built from a few own fields, so that
//! it is the same while it runs, in storage and in an index.

use callring_apps::conference::ID_RANDOM_BITS;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::document::Element;
use crate::session::{Leg, Room, Session};
use crate::sid::{RecordingName, call_sid, conference_sid, leg_number, room_name};
use crate::webhook::{API_VERSION, date};

/// Adds the fields that follow from a resource's own. Its SID selects its kind.
#[must_use]
pub fn complete_resource(account_sid: &str, mut own: Value) -> Value {
    let sid = own["sid"].as_str().unwrap_or_default();
    let path = |kind| format!("/{API_VERSION}/Accounts/{account_sid}/{kind}/{sid}");
    let first_date = |names: &[&str]| {
        names
            .iter()
            .map(|name| &own[name])
            .find(|date| !date.is_null())
            .cloned()
    };

    let derived = match sid.get(..2) {
        Some("CA") => json!({
            "from_formatted": own["from"],
            "to_formatted": own["to"],
            // A call that has ended without an answer has started when it was created.
            "start_time": match own["end_time"] {
                Value::Null => None,
                _ => first_date(&["start_time", "date_created"]),
            },
            "date_updated": first_date(&["end_time", "start_time", "date_created"]),
            "phone_number_sid": null, "group_sid": null, "trunk_sid": null, "stir_verstat": null,
            "annotation": null, "queue_time": "0", "price": null, "price_unit": "USD",
            "uri": format!("{}.json", path("Calls")),
            "subresource_uris": {"recordings": format!("{}/Recordings.json", path("Calls"))},
        }),
        Some("CF") => {
            let id = sid
                .get(2..18)
                .and_then(|id| u64::from_str_radix(id, 16).ok());
            let created = date(id.unwrap_or_default() >> ID_RANDOM_BITS);
            json!({
                "date_created": created, "date_updated": created, "region": null,
                "call_sid_ending_conference": null, "reason_conference_ended": null,
                "uri": format!("{}.json", path("Conferences")),
                "subresource_uris": {
                    "participants": format!("{}/Participants.json", path("Conferences")),
                    "recordings": format!("{}/Recordings.json", path("Conferences")),
                },
            })
        }
        Some("TR") => json!({
            "date_updated": own["date_created"],
            "price": null, "price_unit": "USD", "type": "fast",
            "uri": format!("{}.json", path("Transcriptions")),
        }),
        _ => json!({
            "call_sid": null, "conference_sid": null, "track": "both",
            "date_updated": own["date_created"],
            "price": null, "price_unit": "USD", "error_code": null, "encryption_details": null,
            "uri": format!("{}.json", path("Recordings")),
            "subresource_uris": {
                "transcriptions": format!("{}/Transcriptions.json", path("Recordings")),
            },
        }),
    };

    let common = json!({"account_sid": account_sid, "api_version": API_VERSION});
    for (name, value) in [derived, common]
        .iter()
        .flat_map(Value::as_object)
        .flatten()
    {
        if own[name].is_null() {
            own[name] = value.clone();
        }
    }
    own
}

impl Leg {
    /// Returns its resource. It has this name in the call with this key.
    pub(crate) fn resource(&self, account_sid: &str, key: &str, name: &str) -> Value {
        let detail = |wanted: &str| {
            let found = self.details.iter().find(|(name, _)| name == wanted);
            found.map(|(_, value)| value)
        };
        let status = match &*self.status {
            "initiated" => "queued",
            status => status,
        };

        let own = json!({
            "sid": call_sid(key, leg_number(name)),
            "parent_call_sid": self.parent_sid(key),
            "from": self.from,
            "to": self.to,
            "direction": self.direction,
            "status": status,
            "date_created": date(self.created_at),
            "start_time": self.answered_at.map(date),
            "end_time": self.ended_at.map(date),
            "duration": self.ended_at.map(|end| self.duration(end).to_string()),
            "answered_by": detail("AnsweredBy"),
            "caller_name": detail("CallerName"),
            "forwarded_from": detail("ForwardedFrom"),
        });
        complete_resource(account_sid, own)
    }
}

/// The state of a call, as the REST API reads it.
#[derive(Debug)]
pub struct CallState {
    account_sid: String,
    key: String,
    session: Session,
}

impl CallState {
    /// Reads the state of the call with this key.
    #[must_use]
    pub fn new(account_sid: &str, key: &str, state: &Value) -> Self {
        Self {
            account_sid: account_sid.to_owned(),
            key: key.to_owned(),
            session: Session::deserialize(state).unwrap_or_default(),
        }
    }

    /// Returns the call's key.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the resource of each leg.
    #[must_use]
    pub fn calls(&self) -> Vec<Value> {
        self.session
            .legs
            .iter()
            .map(|(name, leg)| leg.resource(&self.account_sid, &self.key, name))
            .collect()
    }

    /// Returns the names of the legs that belong to a leg's `Dial`.
    #[must_use]
    pub fn callees(&self, leg: &str) -> Vec<String> {
        self.session.callees(leg)
    }

    /// Returns the resources of a leg's recordings that are running or paused, oldest first.
    #[must_use]
    pub fn recordings(&self, leg: &str) -> Vec<Value> {
        let running = self.session.running.iter().filter_map(|running| {
            let name = RecordingName::parse(&running.name)?;
            (name.leg == leg_number(leg)).then(|| running.resource(&self.account_sid, &self.key))
        });
        running.collect()
    }

    /// Returns the `Conference` in which a leg is or will be, if that has this room.
    fn conference_of(&self, name: &str, room: &str) -> Option<&Element> {
        let leg = self.session.legs.get(name)?;
        let next_noun = || leg.program.verbs.front()?.children.first();
        let noun = leg.room.as_ref().and_then(Room::noun).or_else(next_noun);
        noun.filter(|noun| noun.name == "Conference" && room_name(&noun.text) == room_name(room))
    }

    /// Returns the name that the application has given to this room of a leg.
    #[must_use]
    pub fn friendly_name(&self, leg: &str, room: &str) -> Option<&str> {
        Some(&self.conference_of(leg, room)?.text)
    }

    /// Returns the resource of a leg as a participant of the conference with this name and ID,
    /// unless it is in another or in none.
    #[must_use]
    pub fn participant(&self, name: &str, room: &str, id: &str) -> Option<Value> {
        let leg = self.session.legs.get(name)?;
        let noun = self.conference_of(name, room)?;

        let status = match &*leg.status {
            "queued" | "ringing" => &leg.status,
            "initiated" => "connecting",
            _ => "connected",
        };
        let sid = call_sid(&self.key, leg_number(name));
        let conference = conference_sid(room, id);
        let account_sid = &self.account_sid;
        let path = format!("/{API_VERSION}/Accounts/{account_sid}/Conferences/{conference}");

        Some(json!({
            "account_sid": account_sid,
            "call_sid": sid,
            "conference_sid": conference,
            "label": noun.get("participantLabel"),
            "muted": noun.flag("muted", false),
            "hold": leg.room.as_ref().is_some_and(|room| room.is_held),
            "coaching": noun.get("coach").is_some(),
            "call_sid_to_coach": noun.get("coach"),
            "start_conference_on_enter": noun.flag("startConferenceOnEnter", true),
            "end_conference_on_exit": noun.flag("endConferenceOnExit", false),
            "status": status,
            "queue_time": "0",
            "date_created": date(leg.created_at),
            "date_updated": date(leg.answered_at.unwrap_or(leg.created_at)),
            "uri": format!("{path}/Participants/{sid}.json"),
        }))
    }
}
