//! The resource `Recordings`. A call or a room has one while it runs, and the storage afterwards.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use callring_apps::conference::RecordingChange;
use callring_twiml::{
    LEGS_MAX, RecordingUpdate, Update, call_sid, complete_resource, conference_sid, is_sid,
    leg_name, new_recording, parse_date, recording_prefix, recording_sid,
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::calls::now;
use super::dates::{self, DateFilter};
use super::pages::Selection;
use super::{Account, Failure, INVALID_PARAMETER, Outcome, optional};
use crate::api::calls::idempotency_key;
use crate::http::server::HttpError;
use crate::media::stream::conference::control::{self, Conference};
use crate::remote::twiml::archive::Kind;
use crate::remote::twiml::room_recording_sid;

/// Stands for the SID of the recording that was started last.
const CURRENT: &str = "Twilio.CURRENT";
/// The pauses before the attempts to list recordings of which one is being uploaded.
const UPLOAD_PAUSES_MS: [u64; 6] = [0, 100, 300, 600, 1_000, 2_000];
/// The seconds after a conference's end in which its recording is expected.
const ROOM_UPLOAD_S: u64 = 4;

/// The recordings of a call or a conference.
struct Recordings {
    resources: Vec<Value>,
    /// False if another recording may have ended that is not stored yet.
    is_complete: bool,
}

fn not_eligible() -> Failure {
    Failure::invalid(21_220, "Requested resource is not eligible for recording")
}

/// Returns the recording with this SID among those that are running, oldest first.
fn select(running: Vec<Value>, sid: &str) -> Option<Value> {
    running
        .into_iter()
        .rfind(|recording| sid == CURRENT || recording["sid"] == sid)
}

impl Account<'_> {
    /// Returns the recording of a room, if that is running or paused.
    async fn room_recording(&self, room: &Conference) -> Option<Value> {
        let hasher = self.app.sid_hasher(&self.api.apps).await;
        let account_sid = &self.settings().account_sid;
        let owner = conference_sid(&room.name, &room.id);
        let created = complete_resource(account_sid, json!({"sid": owner}))["date_created"].take();

        let fields = json!({
            "sid": room_recording_sid(&hasher, &room.name, &room.id, room.recordings_stopped),
            "conference_sid": owner,
            "status": if room.recording_paused { "paused" } else { "in-progress" },
            "source": "Conference",
            "channels": 1,
            "duration": "-1",
            "start_time": created,
            "date_created": created,
        });
        room.recorded
            .then(|| complete_resource(account_sid, fields))
    }

    /// Returns the recordings of a call or a conference that are running or paused, oldest first.
    async fn running_recordings(&self, owner: &str) -> Result<Vec<Value>, Failure> {
        if is_sid(owner, "CA") {
            let leg = self.find_running(owner).await?.and_then(|found| found.leg);
            return Ok(leg.map_or(Vec::new(), |(state, leg)| state.recordings(&leg)));
        }

        match optional(self.find_room(owner).await)? {
            Some(room) => Ok(Vec::from_iter(self.room_recording(&room).await)),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the SID of the call or the conference in progress that a recording belongs to.
    async fn owner_of(&self, sid: &str) -> Result<Option<String>, Failure> {
        let is_owner = |owner: &String| sid.starts_with(&recording_prefix(owner));
        let keys = self.call_keys().await?;
        for leg in 0..=LEGS_MAX {
            if let Some(owner) = keys.iter().map(|key| call_sid(key, leg)).find(is_owner) {
                return Ok(Some(owner));
            }
        }

        let rooms = self.rooms(None).await?;
        Ok(rooms
            .into_iter()
            .map(|room| conference_sid(&room.name, &room.id))
            .find(is_owner))
    }

    /// Returns the running and the stored recordings of a call or a conference.
    async fn recordings_of(&self, owner: &str) -> Result<Recordings, Failure> {
        let Some(archive) = self.archive() else {
            return Ok(Recordings {
                resources: Vec::new(),
                is_complete: true,
            });
        };

        let mut resources = Vec::new();
        // The number of stored recordings from which the list is complete.
        let mut expected = 0;
        if is_sid(owner, "CA") {
            if let Some((call, leg)) = self.call_of(owner).await? {
                resources = call.state.recordings(&leg_name(leg));
                expected = if call.is_uploading { usize::MAX } else { 0 };
            }
        } else if let Some(room) = optional(self.find_room(owner).await)? {
            resources.extend(self.room_recording(&room).await);
            expected = room.recordings_stopped as usize;
        } else if let Some(ended) = optional(self.find_ended(owner).await)? {
            let ended_at = ended["date_updated"].as_str().and_then(parse_date);
            let has_just_ended = ended_at.is_some_and(|at| now() / 1_000 <= at + ROOM_UPLOAD_S);
            expected = usize::from(has_just_ended);
        }

        let stored = archive.recordings_of(owner).await?;
        let is_complete = stored.len() >= expected;
        resources.retain(|running| stored.iter().all(|other| other["sid"] != running["sid"]));
        resources.extend(stored);
        Ok(Recordings {
            resources,
            is_complete,
        })
    }

    pub(super) async fn list_recordings(&self, owner: Option<&str>) -> Outcome {
        dates::reject_others(&self.form, &["DateCreated"])?;
        let created = DateFilter::read(&self.form, "DateCreated")?;
        let selects = |recording: &Value| created.allows(&recording["date_created"]);

        let Some(owner) = owner else {
            let selection = Selection {
                earliest: created.earliest(),
                latest: created.latest(),
                selects: &selects,
            };
            let stored = self.stored(Kind::Recording, &selection).await?;
            return self.respond_merged("recordings", Vec::new(), stored);
        };

        let mut resources = Vec::new();
        for pause in UPLOAD_PAUSES_MS {
            sleep(Duration::from_millis(pause)).await;
            let recordings = self.recordings_of(owner).await?;
            resources = recordings.resources;
            if recordings.is_complete {
                break;
            }
        }

        resources.retain(selects);
        self.respond_page("recordings", resources)
    }

    /// Fetches or deletes a recording. `owner` is the call or the conference in its path.
    pub(super) async fn recording(&self, method: &str, owner: Option<&str>, sid: &str) -> Outcome {
        let is_own =
            |owner: &str| !is_sid(owner, "CA") || sid.starts_with(&recording_prefix(owner));
        let is_valid = match sid {
            CURRENT => owner.is_some(),
            _ => is_sid(sid, "RE") && owner.is_none_or(is_own),
        };
        if !is_valid {
            return Err(self.not_found());
        }
        let archive = self.archive().ok_or_else(|| self.not_found())?;

        // A stored recording needs no query of the cluster, and a running one no storage.
        let stored = match owner {
            None => archive.resource(sid).await,
            Some(_) => Ok(None),
        };
        let owner = match (owner, &stored) {
            (_, Ok(Some(_))) => None,
            (Some(owner), _) => Some(owner.to_owned()),
            (None, _) => self.owner_of(sid).await?,
        };

        if let Some(owner) = owner
            && let Some(running) = select(self.running_recordings(&owner).await?, sid)
        {
            let reason = "the recording is in progress; stop it first".to_owned();
            return match method {
                "GET" => Ok(self.respond(running)),
                _ => Err(HttpError(StatusCode::CONFLICT, reason).into()),
            };
        }

        let response = match (method, stored?) {
            _ if sid == CURRENT => None,
            ("GET", Some(resource)) => Some(self.respond(resource)),
            ("GET", None) => archive
                .await_recording(sid)
                .await?
                .map(|resource| self.respond(resource)),
            _ => {
                let is_deleted = archive.delete_recording(sid).await?;
                is_deleted.then(|| StatusCode::NO_CONTENT.into_response())
            }
        };
        response.ok_or_else(|| self.not_found())
    }

    fn recording_update(&self, leg: &str, sid: &str) -> Update {
        Update {
            leg: leg.to_owned(),
            recording: Some(RecordingUpdate {
                sid: sid.to_owned(),
                form: self.form.clone(),
            }),
            ..Update::default()
        }
    }

    pub(super) async fn start_recording(&self, call: &str) -> Outcome {
        let found = self.find_call(call).await?;
        if found.resource["status"] != "in-progress" {
            return Err(not_eligible());
        }
        let (state, leg) = found.leg.ok_or_else(not_eligible)?;

        // A request that is repeated with its Idempotency-Key gets the same SID.
        let secret = format!("{call} {}", idempotency_key(self.headers)?);
        let hasher = self.app.sid_hasher(&self.api.apps).await;
        let sid = recording_sid(call, hasher(&secret));
        let update = self.recording_update(&leg, &sid);
        let resource = new_recording(self.settings(), state.key(), &update, now())?;
        if !self.signal(state.key(), &update).await? {
            return Err(not_eligible());
        }

        let Some(settled) = self.settled(state.key()).await else {
            return Ok(self.created(resource));
        };
        match select(settled.recordings(&leg), &sid) {
            Some(started) => Ok(self.created(started)),
            None => {
                let reason = "the recording has not started; `callring why` has the reason";
                Err(Failure::invalid(INVALID_PARAMETER, reason))
            }
        }
    }

    /// Pauses, resumes or stops a recording.
    pub(super) async fn update_recording(&self, owner: &str, sid: &str) -> Outcome {
        let status = self
            .form
            .choice("Status", &["paused", "in-progress", "stopped"])?;
        let status =
            status.ok_or_else(|| Failure::invalid(INVALID_PARAMETER, "Status is required"))?;
        self.form.choice("PauseBehavior", &["silence", "skip"])?;

        let mut resource = match is_sid(owner, "CA") {
            true => self.update_call_recording(owner, sid).await?,
            false => self.update_room_recording(owner, sid, status).await?,
        };
        resource["status"] = json!(status);
        Ok(self.respond(resource))
    }

    async fn update_call_recording(&self, call: &str, sid: &str) -> Result<Value, Failure> {
        let (state, leg) = self.find_call(call).await?.leg.ok_or_else(not_eligible)?;
        let resource = select(state.recordings(&leg), sid).ok_or_else(not_eligible)?;

        let update = self.recording_update(&leg, resource["sid"].as_str().unwrap_or_default());
        if !self.signal(state.key(), &update).await? {
            return Err(not_eligible());
        }
        self.settled(state.key()).await;
        Ok(resource)
    }

    async fn update_room_recording(
        &self,
        sid_or_name: &str,
        sid: &str,
        status: &str,
    ) -> Result<Value, Failure> {
        let room = self.find_room(sid_or_name).await?;
        let running = Vec::from_iter(self.room_recording(&room).await);
        let resource = select(running, sid).ok_or_else(not_eligible)?;
        if self.form.get("PauseBehavior") == Some("skip") {
            tracing::warn!(
                "a pause in a conference's recording is silence; ignoring PauseBehavior"
            );
        }

        let change = match status {
            _ if resource["status"] == status => return Ok(resource),
            "paused" => RecordingChange::Pause,
            "stopped" => RecordingChange::Stop,
            _ => RecordingChange::Resume,
        };
        let app = room.app.clone();
        let name = room.name.clone();
        control::change_recording(&self.api.streams, app, name, &[room], change).await?;
        Ok(resource)
    }
}
