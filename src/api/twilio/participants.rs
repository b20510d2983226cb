//! The resource `Participants`: the legs in a conference, and those that are dialled into it.
//!
//! A room lists each participant only by its call key and leg name. The rest of the resource comes
//! from the TwiML session of that call, so each request finds the room and then queries the calls.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use callring_apps::conference::ID_RANDOM_BITS;
use callring_media::conference::control::{Conference, Control};
use callring_twiml::{CallState, call_sid, is_sid, leg_name, leg_number, new_participant};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::calls::{POLL_INTERVAL, now_ms};
use super::{AccountRequest, RestResult, TwilioError, dates, none_if_not_found};

/// The parameters of an update, and the fields that they set.
const FLAGS: [(&str, &str); 4] = [
    ("Muted", "muted"),
    ("Hold", "hold"),
    ("Coaching", "coaching"),
    ("EndConferenceOnExit", "end_conference_on_exit"),
];
/// For how long a new participant may take to join the room.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Twilio's error code for a `Label` that is in use.
const DUPLICATE_LABEL: u32 = 16_025;

struct Participant<'a> {
    /// The call that the participant's leg belongs to.
    state: &'a CallState,
    /// The leg's name within that call.
    leg: &'a str,
    resource: Value,
}

/// Returns the participants of a room that belong to these calls.
fn participants<'a>(
    room: &'a Conference,
    calls: &'a [CallState],
) -> impl Iterator<Item = Participant<'a>> {
    room.participants.iter().filter_map(|listed| {
        let state = calls.iter().find(|state| state.key() == listed.call)?;
        Some(Participant {
            resource: state.participant(&listed.leg, &room.name, &room.id)?,
            leg: &listed.leg,
            state,
        })
    })
}

impl AccountRequest<'_> {
    /// Returns the calls of a room's participants, or only the call of the leg with `leg_sid`.
    async fn calls_in(
        &self,
        room: &Conference,
        leg_sid: Option<&str>,
    ) -> Result<Vec<CallState>, TwilioError> {
        let mut keys: Vec<_> = room
            .participants
            .iter()
            .filter(|listed| {
                leg_sid.is_none_or(|sid| call_sid(&listed.call, leg_number(&listed.leg)) == sid)
            })
            .map(|listed| listed.call.clone())
            .collect();
        keys.dedup();
        self.query_calls(keys).await
    }

    pub(super) async fn list_participants(&self, sid_or_name: &str) -> RestResult {
        dates::reject_others(&self.form, &[])?;
        let Some(room) = none_if_not_found(self.find_room(sid_or_name).await)? else {
            // A conference that has ended has no participants, whereas an unknown one gets 404.
            self.find_ended(sid_or_name).await?;
            return self.respond_page("participants", Vec::new()).await;
        };

        let selects = |resource: &Value| {
            FLAGS.into_iter().all(|(name, field)| {
                self.form
                    .flag(name)
                    .is_none_or(|wanted| resource[field] == wanted)
            })
        };
        let calls = self.calls_in(&room, None).await?;
        let all = participants(&room, &calls).map(|participant| participant.resource);
        let selected = all.filter(selects).collect();
        self.respond_page("participants", selected).await
    }

    /// Waits until the new call with this key has joined the room with this name, or has ended, for
    /// up to [`JOIN_TIMEOUT`]. Returns the room's ID, or `None` if the room was never found.
    async fn await_join(&self, name: &str, key: &str) -> Option<String> {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        let mut room_id = None;
        while Instant::now() < deadline {
            if let Ok(room) = self.find_room(name).await {
                room_id = Some(room.id);
                if room.participants.iter().any(|listed| listed.call == key) {
                    break;
                }
            }

            let Ok(Some(call)) = self.query_call(key).await else {
                break;
            };
            let have_all_legs_ended = call
                .state
                .calls()
                .iter()
                .all(|leg| !leg["end_time"].is_null());
            if have_all_legs_ended {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        room_id
    }

    /// Rejects a `Label` that is in use. A request with an `Idempotency-Key` is exempt, because it
    /// may be a retry, which would find the participant that it has added itself.
    async fn check_label(&self, room: &Conference) -> Result<(), TwilioError> {
        let Some(label) = self.form.get("Label") else {
            return Ok(());
        };
        if self.headers.contains_key("idempotency-key") {
            return Ok(());
        }

        let calls = self.calls_in(room, None).await?;
        match participants(room, &calls).any(|other| other.resource["label"] == label) {
            true => Err(TwilioError::invalid(
                DUPLICATE_LABEL,
                "another participant has this Label",
            )),
            false => Ok(()),
        }
    }

    pub(super) async fn add_participant(&self, sid_or_name: &str) -> RestResult {
        let room = none_if_not_found(self.find_room(sid_or_name).await)?;
        let name = match &room {
            Some(room) => self.friendly_name(room).await?,
            None if is_sid(sid_or_name, "CF") => return Err(self.not_found()),
            None => sid_or_name.to_owned(),
        };
        if let Some(room) = &room {
            self.check_label(room).await?;
        }

        let payload = new_participant(self.settings(), &name, &self.form, now_ms())?;
        let state = self.originate(payload).await?;

        // If the call fails at once, no room ever exists. The response still needs a conference
        // SID, so an ID is built from the current time.
        let id = self.await_join(&name, state.key()).await;
        let id = id.unwrap_or_else(|| format!("{:016x}", now_ms() << ID_RANDOM_BITS));
        if room.is_none() {
            self.store_unanswered(&name, &id);
        }

        // The participant is the new call's first leg, which has the number 0.
        let resource = state.participant(&leg_name(0), &name, &id);
        Ok(self.respond_created(resource.ok_or_else(|| self.not_found())?))
    }

    /// Handles a request for the participant with this `CallSid` or label.
    pub(super) async fn serve_participant(
        &self,
        method: &str,
        room_sid_or_name: &str,
        sid_or_label: &str,
    ) -> RestResult {
        let room = self.find_room(room_sid_or_name).await?;
        let leg_sid = is_sid(sid_or_label, "CA").then_some(sid_or_label);
        let calls = self.calls_in(&room, leg_sid).await?;
        let found = participants(&room, &calls).find(|Participant { resource, .. }| {
            resource["call_sid"] == sid_or_label || resource["label"] == sid_or_label
        });
        let participant = found.ok_or_else(|| self.not_found())?;

        match method {
            "DELETE" => self.remove_participant(&room, &participant).await,
            "POST" => self.update_participant(&room, participant).await,
            _ => Ok(self.respond(participant.resource)),
        }
    }

    async fn remove_participant(
        &self,
        room: &Conference,
        participant: &Participant<'_>,
    ) -> RestResult {
        let key = participant.state.key();
        let control = Control {
            action: "remove".to_owned(),
            call: Some(key.to_owned()),
            leg: Some(participant.leg.to_owned()),
            prompts: None,
        };
        control
            .apply(&self.api.streams, Some(room.app.clone()), room.name.clone())
            .await?;

        self.await_updates(key).await;
        Ok(StatusCode::NO_CONTENT.into_response())
    }

    /// Sends the request's form to the participant's leg, and responds with the new resource.
    async fn update_participant(
        &self,
        room: &Conference,
        participant: Participant<'_>,
    ) -> RestResult {
        let Participant {
            state,
            leg,
            mut resource,
        } = participant;

        let is_answered = resource["status"] == "connected";
        let leg_exists = self.update_leg(state, leg, is_answered).await?;
        if !leg_exists {
            return Err(self.not_found());
        }

        // The response shows the requested flags even if the call does not apply them in time.
        for (name, field) in FLAGS {
            resource[field] = self
                .form
                .flag(name)
                .map_or(resource[field].take(), Value::from);
        }

        let updated = self.await_updates(state.key()).await;
        let applied = updated.and_then(|state| state.participant(leg, &room.name, &room.id));
        resource = applied.unwrap_or(resource);
        Ok(self.respond(resource))
    }
}
