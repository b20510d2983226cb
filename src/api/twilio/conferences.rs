//! The resources `Conferences` and `Participants`. Only conferences in progress exist.

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use callring_twiml::{
    API_VERSION, Form, call_sid, conference_sid, date, leg_name, leg_number, participant_form,
    participant_resource,
};
use serde_json::{Value, json};

use super::{Account, Failure, Outcome, respond};
use crate::media::stream::conference::control::{self, Conference, ConferenceParticipant, Control};
use crate::remote::twiml::is_sid;
use crate::util::wall;

/// The parameters of an update, and the fields that they set.
const FLAGS: [(&str, &str); 4] = [
    ("Muted", "muted"),
    ("Hold", "hold"),
    ("Coaching", "coaching"),
    ("EndConferenceOnExit", "end_conference_on_exit"),
];

impl Account<'_> {
    fn app_name(&self) -> Option<String> {
        Some(self.app.config.settings.name.to_owned())
    }

    fn describe(&self, room: &Conference) -> Value {
        let (sid, account_sid) = (
            conference_sid(&room.name, &room.id),
            &self.settings().account_sid,
        );
        let path = format!("/{API_VERSION}/Accounts/{account_sid}/Conferences/{sid}");
        let created = date(wall().as_secs().saturating_sub(room.age_s) * 1_000);
        json!({
            "sid": sid, "account_sid": account_sid, "api_version": API_VERSION, "friendly_name": room.name, "region": null,
            "status": if room.started { "in-progress" } else { "init" }, "date_created": created, "date_updated": created,
            "call_sid_ending_conference": null, "reason_conference_ended": null,
            "uri": format!("{path}.json"),
            "subresource_uris": {"participants": format!("{path}/Participants.json"), "recordings": format!("{path}/Recordings.json")},
        })
    }

    /// Returns the name of the room that a path names by its SID or its name.
    async fn room_name(&self, given: &str) -> Result<String, Failure> {
        if !is_sid(given, "CF") {
            return Ok(given.to_owned());
        }
        let all = control::list_complete(&self.api.streams, self.app_name(), None).await?;
        // The ID of a room can change when its parts merge, so only the name's digest is compared.
        let found = all
            .into_iter()
            .find(|one| conference_sid(&one.name, &one.id)[18..] == given[18..]);
        found.map(|one| one.name).ok_or_else(|| self.not_found())
    }

    async fn find_room(&self, given: &str) -> Result<Conference, Failure> {
        let parts = control::find(
            &self.api.streams,
            self.app_name(),
            &self.room_name(given).await?,
        )
        .await?;
        control::merge(parts).ok_or_else(|| self.not_found())
    }

    async fn control(
        &self,
        room: &Conference,
        action: &str,
        participant: Option<&ConferenceParticipant>,
    ) -> Result<(), Failure> {
        let control = Control {
            action: action.to_owned(),
            call: participant.map(|one| one.call.clone()),
            leg: participant.map(|one| one.leg.clone()),
            prompts: self
                .form
                .get("AnnounceUrl")
                .filter(|_| action == "play")
                .map(Value::from),
        };
        Ok(control
            .apply(&self.api.streams, self.app_name(), room.name.clone())
            .await?)
    }

    pub(super) async fn list_conferences(&self) -> Outcome {
        let mut all = control::list_complete(&self.api.streams, self.app_name(), None).await?;
        all.dedup_by(|one, other| one.name == other.name);
        let is_selected = |one: &Value| {
            self.selects(
                one,
                &[("FriendlyName", "friendly_name"), ("Status", "status")],
            )
        };
        self.page(
            "conferences",
            all.iter()
                .map(|one| self.describe(one))
                .filter(is_selected)
                .collect(),
        )
    }

    pub(super) async fn conference(&self, method: &str, given: &str) -> Outcome {
        let room = self.find_room(given).await?;
        let mut resource = self.describe(&room);
        match (self.form.get("Status"), self.form.get("AnnounceUrl")) {
            _ if method == "GET" => {}
            (Some("completed"), _) => {
                self.control(&room, "end", None).await?;
                resource["status"] = json!("completed");
            }
            (None, Some(_)) => self.control(&room, "play", None).await?,
            _ => {
                return Err((
                    20_001,
                    "expected Status=completed or AnnounceUrl".to_owned(),
                )
                    .into());
            }
        }
        respond(resource)
    }

    async fn describe_participant(
        &self,
        one: &ConferenceParticipant,
    ) -> Result<Option<Value>, Failure> {
        let state = self.state_of(&one.call).await?.unwrap_or_default();
        Ok(participant_resource(
            &self.settings().account_sid,
            (&one.call, &one.leg),
            &state,
        ))
    }

    pub(super) async fn list_participants(&self, given: &str) -> Outcome {
        let mut all = Vec::new();
        for one in &self.find_room(given).await?.participants {
            all.extend(self.describe_participant(one).await?);
        }
        all.retain(|one| {
            FLAGS.iter().all(|(name, field)| {
                self.form
                    .flag(name)
                    .is_none_or(|wanted| one[field] == wanted)
            })
        });
        self.page("participants", all)
    }

    pub(super) async fn add_participant(&self, given: &str) -> Outcome {
        let form: Form = participant_form(&self.room_name(given).await?, self.form.clone());
        let (key, state) = self.originate(&form).await?;
        let mut resource =
            participant_resource(&self.settings().account_sid, (&key, &leg_name(0)), &state)
                .unwrap_or_default();
        resource["conference_sid"] = self
            .find_room(given)
            .await
            .map(|room| self.describe(&room)["sid"].take())
            .unwrap_or_default();
        Ok((StatusCode::CREATED, Json(resource)).into_response())
    }

    /// Handles a request for the participant with this `CallSid` or label.
    pub(super) async fn participant(&self, method: &str, given: &str, wanted: &str) -> Outcome {
        let room = self.find_room(given).await?;
        let may_be = |one: &&ConferenceParticipant| {
            !is_sid(wanted, "CA") || call_sid(&one.call, leg_number(&one.leg)) == wanted
        };
        for one in room.participants.iter().filter(may_be) {
            let resource = self.describe_participant(one).await?;
            let Some(mut resource) =
                resource.filter(|it| it["call_sid"] == wanted || it["label"] == wanted)
            else {
                continue;
            };
            if method == "DELETE" {
                self.control(&room, "remove", Some(one)).await?;
                return Ok(StatusCode::NO_CONTENT.into_response());
            }
            if method == "POST" {
                self.update(one.call.parse().map_err(|_| self.not_found())?, &one.leg)
                    .await?;
                for (name, field) in FLAGS {
                    resource[field] = self
                        .form
                        .flag(name)
                        .map_or(resource[field].take(), Value::from);
                }
            }
            return respond(resource);
        }
        Err(self.not_found())
    }
}
