//! Builds the JSON resources that the REST API returns: calls, conferences, participants,
//! recordings and transcriptions.
//!
//! A resource has a few base fields, such as its SID, status and dates. [`complete_resource`]
//! derives all other fields from those. A resource therefore looks the same whether it comes from
//! a running call, from storage or from an index.
//!
//! A *call* in Twilio's API is one leg of a callring call.

use callring_apps::conference::ID_RANDOM_BITS;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::document::Element;
use crate::session::{Activity, Leg, Room, Session};
use crate::sid::{
    RecordingName, SidKind, call_sid, conference_id_of, conference_sid, leg_number, room_name,
};
use crate::webhook::{API_VERSION, date};

/// Adds the fields that can be derived from a resource's base fields, without replacing any value.
/// The prefix of the field `sid` selects the kind of resource.
#[must_use]
pub fn complete_resource(account_sid: &str, mut base_fields: Value) -> Value {
    let sid = base_fields["sid"].as_str().unwrap_or_default();
    let path = |kind| format!("/{API_VERSION}/Accounts/{account_sid}/{kind}/{sid}");
    let first_date = |names: &[&str]| {
        names
            .iter()
            .map(|name| &base_fields[name])
            .find(|date| !date.is_null())
            .cloned()
    };

    let derived = match SidKind::of(sid) {
        Some(SidKind::Call) => json!({
            "from_formatted": base_fields["from"],
            "to_formatted": base_fields["to"],
            // An ended call that was never answered gets its creation time as `start_time`.
            "start_time": match base_fields["end_time"] {
                Value::Null => None,
                _ => first_date(&["start_time", "date_created"]),
            },
            "date_updated": first_date(&["end_time", "start_time", "date_created"]),
            "phone_number_sid": null, "group_sid": null, "trunk_sid": null, "stir_verstat": null,
            "annotation": null, "queue_time": "0", "price": null, "price_unit": "USD",
            "uri": format!("{}.json", path("Calls")),
            "subresource_uris": {"recordings": format!("{}/Recordings.json", path("Calls"))},
        }),
        Some(SidKind::Conference) => {
            // The bits of a conference's ID above the random ones are its creation time.
            let id = conference_id_of(sid).unwrap_or_default();
            let created = date(id >> ID_RANDOM_BITS);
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
        Some(SidKind::Transcription) => json!({
            "date_updated": base_fields["date_created"],
            "price": null, "price_unit": "USD", "type": "fast",
            "uri": format!("{}.json", path("Transcriptions")),
        }),
        Some(SidKind::Recording) | None => json!({
            "call_sid": null, "conference_sid": null, "track": "both",
            "date_updated": base_fields["date_created"],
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
        if base_fields[name].is_null() {
            base_fields[name] = value.clone();
        }
    }
    base_fields
}

impl Leg {
    /// Returns the leg's call resource. Its SID is derived from the call key and the leg's name.
    pub(crate) fn resource(&self, account_sid: &str, call_key: &str, leg_name: &str) -> Value {
        let status = match &*self.status {
            "initiated" => "queued",
            status => status,
        };

        let base_fields = json!({
            "sid": call_sid(call_key, leg_number(leg_name)),
            "parent_call_sid": self.parent_sid(call_key),
            "from": self.from,
            "to": self.to,
            "direction": self.direction,
            "status": status,
            "date_created": date(self.created_at),
            "start_time": self.answered_at.map(date),
            "end_time": self.ended_at.map(date),
            "duration": self.ended_at.map(|end| self.duration(end).to_string()),
            "answered_by": self.detail("AnsweredBy"),
            "caller_name": self.detail("CallerName"),
            "forwarded_from": self.detail("ForwardedFrom"),
        });
        complete_resource(account_sid, base_fields)
    }
}

/// A leg that waits in a queue.
#[derive(Clone, Debug)]
pub struct QueuedLeg {
    /// Its name.
    pub name: String,
    /// When it entered, in ms since the Unix epoch.
    pub entered_at: u64,
}

/// A read-only view of a call's TwiML state, from which the REST API builds its resources.
#[derive(Debug)]
pub struct CallState {
    account_sid: String,
    key: String,
    session: Session,
}

impl CallState {
    /// Reads the state of the call with this key. A state that is not a TwiML session has no legs.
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

    /// Returns a call resource for each leg.
    #[must_use]
    pub fn calls(&self) -> Vec<Value> {
        self.session
            .legs
            .iter()
            .filter(|(_, leg)| leg.dialled_queue.is_none())
            .map(|(name, leg)| leg.resource(&self.account_sid, &self.key, name))
            .collect()
    }

    /// Returns the names of the legs that belong to a leg's `Dial`.
    #[must_use]
    pub fn callees(&self, leg: &str) -> Vec<String> {
        self.session.callees(leg)
    }

    /// Returns the legs that wait in the queue with this name.
    #[must_use]
    pub fn legs_in_queue(&self, queue: &str) -> Vec<QueuedLeg> {
        let waiting = self.session.legs.iter().filter_map(|(name, leg)| {
            let enqueued = leg.queue.as_ref()?;
            enqueued.waits_in(queue).then(|| QueuedLeg {
                name: name.clone(),
                entered_at: enqueued.entered_at,
            })
        });
        waiting.collect()
    }

    /// Returns whether a leg is in a `Connect`.
    #[must_use]
    pub fn is_connected_to_bot(&self, leg: &str) -> bool {
        let activity = self.session.legs.get(leg).map(|leg| &leg.activity);
        matches!(activity, Some(Activity::Await(verb)) if verb.name == "Connect")
    }

    /// Returns the resources of a leg's recordings that are running or paused, oldest first.
    #[must_use]
    pub fn recordings(&self, leg: &str) -> Vec<Value> {
        let running = self
            .session
            .running_recordings
            .iter()
            .filter_map(|running| {
                let name = RecordingName::parse(&running.name)?;
                (name.leg == leg_number(leg))
                    .then(|| running.resource(&self.account_sid, &self.key))
            });
        running.collect()
    }

    /// Returns the `Conference` element that the leg is in, or that its next verb enters, provided
    /// that the element names this room.
    fn conference_of(&self, leg_name: &str, room: &str) -> Option<&Element> {
        let leg = self.session.legs.get(leg_name)?;
        let next_noun = || leg.program.verbs.front()?.children.first();
        let noun = leg.room.as_ref().and_then(Room::noun).or_else(next_noun);
        noun.filter(|noun| noun.name == "Conference" && room_name(&noun.text) == room_name(room))
    }

    /// Returns the conference's name as the leg's `Conference` element spells it. `room` may be a
    /// shortened form of that name. Returns `None` if the leg is neither in that room nor about to
    /// enter it.
    #[must_use]
    pub fn friendly_name(&self, leg: &str, room: &str) -> Option<&str> {
        Some(&self.conference_of(leg, room)?.text)
    }

    /// Returns a leg's participant resource for the conference with this room name and ID. Returns
    /// `None` if the leg is in another room or in none.
    #[must_use]
    pub fn participant(&self, leg_name: &str, room: &str, id: &str) -> Option<Value> {
        let leg = self.session.legs.get(leg_name)?;
        let noun = self.conference_of(leg_name, room)?;

        let status = match &*leg.status {
            "queued" | "ringing" => &leg.status,
            "initiated" => "connecting",
            _ => "connected",
        };
        let sid = call_sid(&self.key, leg_number(leg_name));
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
