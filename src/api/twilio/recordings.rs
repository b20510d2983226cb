//! The resource `Recordings`.
//!
//! The *owner* of a recording is the leg or the conference that is recorded. A running recording is
//! derived from its owner's state in the cluster. When it stops, it is uploaded to the storage, and
//! until then neither has it. The list of an owner's recordings therefore waits for expected
//! uploads. A `RecordingSid` begins with a hash of its owner's SID ([`recording_prefix`]).

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use callring_apps::conference::RecordingChange;
use callring_media::conference::control::{self, Conference};
use callring_runtime::http::server::HttpError;
use callring_twiml::{
    RecordingUpdate, Update, call_sid, complete_resource, conference_sid, is_sid, leg_name,
    new_recording, parse_date, recorded_leg_numbers, recording_prefix, recording_sid,
};
use callring_webhooks::twiml::archive::{Filter, Kind};
use callring_webhooks::twiml::room_recording_sid;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::calls::{ActiveLeg, INVALID_CALL_STATE, now_ms};
use super::dates::{self, DateFilter};
use super::pages::Selection;
use super::{AccountRequest, INVALID_PARAMETER, RestResult, TwilioError, none_if_not_found};
use crate::api::calls::idempotency_key;

/// Stands for the SID of the recording that was started last.
const CURRENT: &str = "Twilio.CURRENT";
/// The pauses before each attempt to list an owner's recordings. The attempts end as soon as no
/// upload is expected any more.
const UPLOAD_PAUSES_MS: [u64; 6] = [0, 100, 300, 600, 1_000, 2_000];
/// For this many seconds after a conference has ended, the upload of a recording is expected.
const ROOM_UPLOAD_S: u64 = 4;

/// The recordings of a leg or a conference.
struct Recordings {
    resources: Vec<Value>,
    /// False if another recording may have ended that is not stored yet.
    is_complete: bool,
}

/// What the cluster's state implies about the stored recordings of an owner.
enum ExpectedUploads {
    /// The list is complete once the storage has this many.
    AtLeast(usize),
    /// An upload is in progress, so the list is incomplete.
    InProgress,
}

fn not_eligible() -> TwilioError {
    TwilioError::invalid(
        INVALID_CALL_STATE,
        "Requested resource is not eligible for recording",
    )
}

/// Returns the recording with this SID among those that are running, oldest first.
fn find_recording(running: Vec<Value>, sid: &str) -> Option<Value> {
    running
        .into_iter()
        .rfind(|recording| sid == CURRENT || recording["sid"] == sid)
}

impl AccountRequest<'_> {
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

    /// Returns the recordings of a leg or a conference that are running or paused, oldest first.
    async fn running_recordings(&self, owner: &str) -> Result<Vec<Value>, TwilioError> {
        if is_sid(owner, "CA") {
            let found = self.find_leg_in_cluster(owner).await?;
            let leg = found.and_then(|found| found.active);
            return Ok(leg.map_or(Vec::new(), |leg| leg.call.recordings(&leg.name)));
        }

        match none_if_not_found(self.find_room(owner).await)? {
            Some(room) => Ok(Vec::from_iter(self.room_recording(&room).await)),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the SID of the leg or the conference in progress that a recording belongs to.
    async fn owner_of(&self, sid: &str) -> Result<Option<String>, TwilioError> {
        let is_owner = |owner: &String| sid.starts_with(&recording_prefix(owner));
        let keys = self.call_keys(None).await?;
        for leg_number in recorded_leg_numbers(sid) {
            if let Some(owner) = keys
                .iter()
                .map(|key| call_sid(key, leg_number))
                .find(is_owner)
            {
                return Ok(Some(owner));
            }
        }

        let rooms = self.room_parts(None).await?;
        Ok(rooms
            .into_iter()
            .map(|room| conference_sid(&room.name, &room.id))
            .find(is_owner))
    }

    /// Returns the running and the stored recordings of a leg or a conference.
    async fn recordings_of(&self, owner: &str) -> Result<Recordings, TwilioError> {
        let Some(archive) = self.archive() else {
            return Ok(Recordings {
                resources: Vec::new(),
                is_complete: true,
            });
        };

        let mut resources = Vec::new();
        let mut expected = ExpectedUploads::AtLeast(0);
        if is_sid(owner, "CA") {
            if let Some((call, leg)) = self.call_with_leg(owner).await? {
                resources = call.state.recordings(&leg_name(leg));
                if call.is_uploading {
                    expected = ExpectedUploads::InProgress;
                }
            }
        } else if let Some(room) = none_if_not_found(self.find_room(owner).await)? {
            resources.extend(self.room_recording(&room).await);
            expected = ExpectedUploads::AtLeast(room.recordings_stopped as usize);
        } else if let Some(ended) = none_if_not_found(self.find_ended(owner).await)? {
            // The recording of a conference that has just ended may still be on its way to the
            // storage.
            let ended_at = ended["date_updated"].as_str().and_then(parse_date);
            let has_just_ended = ended_at.is_some_and(|at| now_ms() / 1_000 <= at + ROOM_UPLOAD_S);
            if has_just_ended {
                expected = ExpectedUploads::AtLeast(1);
            }
        }

        let stored = archive.recordings_of(owner).await?;
        let is_complete = match expected {
            ExpectedUploads::InProgress => false,
            ExpectedUploads::AtLeast(count) => stored.len() >= count,
        };

        // A recording that has been stored during the query is listed only as stored.
        resources.retain(|running| stored.iter().all(|other| other["sid"] != running["sid"]));
        resources.extend(stored);
        Ok(Recordings {
            resources,
            is_complete,
        })
    }

    /// Returns whether callring has or has had this leg or conference.
    async fn is_known(&self, owner: &str) -> Result<bool, TwilioError> {
        if is_sid(owner, "CA") {
            return Ok(none_if_not_found(self.find_leg(owner).await)?.is_some());
        }
        Ok(none_if_not_found(self.find_room(owner).await)?.is_some()
            || none_if_not_found(self.find_ended(owner).await)?.is_some())
    }

    pub(super) async fn list_recordings(&self, owner: Option<&str>) -> RestResult {
        dates::reject_others(&self.form, &["DateCreated"])?;
        let created = DateFilter::read(&self.form, "DateCreated")?;
        let mut filter = Filter::default();
        created.apply("date_created", &mut filter);

        let Some(owner) = owner else {
            let selection = Selection {
                earliest: created.earliest(),
                latest: created.latest(),
                filter,
            };
            let stored = self.list_stored(Kind::Recording, &selection).await?;
            return self.respond_merged("recordings", Vec::new(), stored).await;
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

        if resources.is_empty() && self.upstream_follows && !self.is_known(owner).await? {
            return Err(self.not_found());
        }

        resources.retain(|recording| filter.allows(recording));
        self.respond_page("recordings", resources).await
    }

    /// Fetches or deletes a recording. `owner` is the leg or the conference in its path.
    pub(super) async fn serve_recording(
        &self,
        method: &str,
        owner: Option<&str>,
        sid: &str,
    ) -> RestResult {
        let may_belong_to =
            |owner: &str| !is_sid(owner, "CA") || sid.starts_with(&recording_prefix(owner));
        let is_valid = match sid {
            CURRENT => owner.is_some(),
            _ => is_sid(sid, "RE") && owner.is_none_or(may_belong_to),
        };
        if !is_valid {
            return Err(self.not_found());
        }
        let archive = self.archive().ok_or_else(|| self.not_found())?;

        // Without an owner, a search of the cluster has to list all calls, so the storage is tried
        // first. Its error is returned only later, because a running recording does not need it.
        let stored = match owner {
            None => archive.resource(sid).await,
            Some(_) => Ok(None),
        };
        let is_stored = matches!(stored, Ok(Some(_)));
        let owner_to_query = match owner {
            Some(owner) => Some(owner.to_owned()),
            None if is_stored => None,
            None => self.owner_of(sid).await?,
        };

        if let Some(owner) = owner_to_query
            && let Some(running) = find_recording(self.running_recordings(&owner).await?, sid)
        {
            let reason = "the recording is in progress; stop it first".to_owned();
            return match method {
                "GET" => Ok(self.respond(running)),
                _ => Err(HttpError(StatusCode::CONFLICT, reason).into()),
            };
        }

        // The recording is not running, so only the storage can have it.
        let stored = stored?;
        if sid == CURRENT {
            return Err(self.not_found());
        }

        if method == "GET" {
            let resource = match stored {
                Some(resource) => Some(resource),
                None => archive.await_recording(sid).await?,
            };
            return Ok(self.respond(resource.ok_or_else(|| self.not_found())?));
        }

        match archive.delete_recording(sid).await? {
            true => Ok(StatusCode::NO_CONTENT.into_response()),
            false => Err(self.not_found()),
        }
    }

    /// Returns an update that applies this request's form to the recording `sid` of a leg.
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

    pub(super) async fn start_recording(&self, leg_sid: &str) -> RestResult {
        let found = self.find_leg(leg_sid).await?;
        if found.resource["status"] != "in-progress" {
            return Err(not_eligible());
        }
        let ActiveLeg {
            call: state,
            name: leg,
        } = found.active.ok_or_else(not_eligible)?;

        // A request that is repeated with its Idempotency-Key gets the same SID.
        let hash_input = format!("{leg_sid} {}", idempotency_key(self.headers)?);
        let hasher = self.app.sid_hasher(&self.api.apps).await;
        let sid = recording_sid(leg_sid, hasher(&hash_input));
        let update = self.recording_update(&leg, &sid);
        let resource = new_recording(self.settings(), state.key(), &update, now_ms())?;
        if !self.send_update(state.key(), &update).await? {
            return Err(not_eligible());
        }

        let Some(updated) = self.await_updates(state.key()).await else {
            return Ok(self.respond_created(resource));
        };
        match find_recording(updated.recordings(&leg), &sid) {
            Some(started) => Ok(self.respond_created(started)),
            None => {
                let reason = "the recording has not started; `callring why` has the reason";
                Err(TwilioError::invalid(INVALID_PARAMETER, reason))
            }
        }
    }

    /// Pauses, resumes or stops a recording.
    pub(super) async fn update_recording(&self, owner: &str, sid: &str) -> RestResult {
        let status = self
            .form
            .choice("Status", &["paused", "in-progress", "stopped"])?;
        let status =
            status.ok_or_else(|| TwilioError::invalid(INVALID_PARAMETER, "Status is required"))?;
        self.form.choice("PauseBehavior", &["silence", "skip"])?;

        let mut resource = match is_sid(owner, "CA") {
            true => self.update_leg_recording(owner, sid).await?,
            false => self.update_room_recording(owner, sid, status).await?,
        };
        resource["status"] = json!(status);
        Ok(self.respond(resource))
    }

    async fn update_leg_recording(&self, leg_sid: &str, sid: &str) -> Result<Value, TwilioError> {
        let found = self.find_leg(leg_sid).await?;
        let ActiveLeg {
            call: state,
            name: leg,
        } = found.active.ok_or_else(not_eligible)?;
        let resource = find_recording(state.recordings(&leg), sid).ok_or_else(not_eligible)?;

        let update = self.recording_update(&leg, resource["sid"].as_str().unwrap_or_default());
        if !self.send_update(state.key(), &update).await? {
            return Err(not_eligible());
        }
        self.await_updates(state.key()).await;
        Ok(resource)
    }

    async fn update_room_recording(
        &self,
        sid_or_name: &str,
        sid: &str,
        status: &str,
    ) -> Result<Value, TwilioError> {
        let room = self.find_room(sid_or_name).await?;
        let running = Vec::from_iter(self.room_recording(&room).await);
        let resource = find_recording(running, sid).ok_or_else(not_eligible)?;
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
