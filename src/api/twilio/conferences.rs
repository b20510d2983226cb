//! The resource `Conferences`.
//!
//! A running conference is a room of the media layer. Each member reports the part of a room that
//! it hosts, and a room that is moving has parts at two hosts, which are merged here. A room has a
//! name, which later conferences reuse, and an ID that begins with its creation time. A conference
//! that has ended is only in the storage.

use std::time::Duration;

use axum::http::StatusCode;
use callring_media::conference::control::{self, Conference, RoomQuery};
use callring_proto::base::sort::DynSort as _;
use callring_runtime::http::server::HttpError;
use callring_runtime::util::spawn;
use callring_twiml::{Target, complete_resource, conference_sid, is_shortened, is_sid, room_name};
use callring_webhooks::twiml::announcements;
use callring_webhooks::twiml::archive::{Kind, Listing};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::calls::DURATION_MAX_S;
use super::dates::{self, DateFilter};
use super::pages::Selection;
use super::{AccountRequest, INVALID_PARAMETER, RestResult, TwilioError, none_if_not_found};

/// For how long a request waits for the TwiML document of an announcement. The wait is short,
/// because the server of that document may be unable to respond until this request has ended.
const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(1);
/// The pauses before each attempt to read an ended conference from the storage. The conference's
/// last call stores it within 1 s.
const STORING_PAUSES_MS: [u64; 4] = [0, 200, 500, 800];

/// The offset at which a `ConferenceSid` continues with the hash of the room's name. `CF` and the
/// 16 digits of the room's ID come before it.
const NAME_HASH_OFFSET: usize = 18;

/// Returns whether a `ConferenceSid` names this room.
///
/// The SID contains an ID and a hash of the room's name. When the parts of a room merge, the room
/// gets the lowest of their IDs, and the SIDs of the other parts must still match. Any ID that is
/// not lower than the room's is therefore accepted. An earlier conference with the same name has a
/// lower ID, and does not match.
fn has_sid(room: &Conference, sid: &str) -> bool {
    let room_sid = conference_sid(&room.name, &room.id);
    let (room_id, room_name_hash) = room_sid.split_at(NAME_HASH_OFFSET);
    let (id, name_hash) = sid.split_at(NAME_HASH_OFFSET);
    room_name_hash == name_hash && room_id <= id
}

impl AccountRequest<'_> {
    fn room_query(&self, name: Option<&str>) -> RoomQuery {
        RoomQuery {
            app: Some(self.app.config.settings.name.to_owned()),
            name: name.map(str::to_owned),
            // Legs that are still ringing are listed as participants too.
            has_ringing: true,
        }
    }

    /// Returns the parts of all rooms or, given a name, that room's parts with their participants.
    pub(super) async fn room_parts(
        &self,
        name: Option<&str>,
    ) -> Result<Vec<Conference>, TwilioError> {
        let mut rooms = control::list_complete(&self.api.streams, &self.room_query(name)).await?;
        rooms.dyn_sort_by(|left, right| (&left.name, &left.id).cmp(&(&right.name, &right.id)));
        Ok(rooms)
    }

    /// Returns the name that the application has given to a room. If the room's own name is a
    /// shortened form of it, only the calls of its participants have the full name.
    pub(super) async fn friendly_name(&self, room: &Conference) -> Result<String, TwilioError> {
        if !is_shortened(&room.name) {
            return Ok(room.name.clone());
        }

        let parts = self.room_parts(Some(&room.name)).await?;
        for participant in parts.into_iter().flat_map(|part| part.participants) {
            if let Some(call) = self.query_call(&participant.call).await?
                && let Some(name) = call.state.friendly_name(&participant.leg, &room.name)
            {
                return Ok(name.to_owned());
            }
        }
        Ok(room.name.clone())
    }

    /// Returns the resource of a running conference.
    async fn room_resource(&self, room: &Conference) -> Result<Value, TwilioError> {
        let fields = json!({
            "sid": conference_sid(&room.name, &room.id),
            "friendly_name": self.friendly_name(room).await?,
            "status": if room.size > 0 { "in-progress" } else { "init" },
        });
        Ok(complete_resource(&self.settings().account_sid, fields))
    }

    /// Returns the name of the running conference with this SID.
    ///
    /// The rooms of the responding members are searched first. Only if they lack it does the
    /// request wait for a complete list, which takes seconds after a member has failed.
    async fn name_of(&self, sid: &str) -> Result<String, TwilioError> {
        let find = |rooms: Vec<Conference>| rooms.into_iter().find(|room| has_sid(room, sid));
        let listed = control::list(&self.api.streams, &self.room_query(None)).await;
        let found = match find(listed.conferences) {
            None => find(self.room_parts(None).await?),
            found => found,
        };
        Ok(found.ok_or_else(|| self.not_found())?.name)
    }

    /// Finds the conference that a path names by its SID or its name, with its participants.
    pub(super) async fn find_room(&self, sid_or_name: &str) -> Result<Conference, TwilioError> {
        let is_by_sid = is_sid(sid_or_name, "CF");
        let name = match is_by_sid {
            true => self.name_of(sid_or_name).await?,
            false => room_name(sid_or_name),
        };

        let room = control::merge(self.room_parts(Some(&name)).await?);
        let room = room.filter(|room| !is_by_sid || has_sid(room, sid_or_name));
        room.ok_or_else(|| self.not_found())
    }

    /// Returns the resource of a conference that has ended.
    pub(super) async fn find_ended(&self, sid: &str) -> Result<Value, TwilioError> {
        let archive = self
            .archive_for(sid, "CF")
            .ok_or_else(|| self.not_found())?;
        for pause in STORING_PAUSES_MS {
            sleep(Duration::from_millis(pause)).await;
            if let Some(stored) = archive.resource(sid).await? {
                return Ok(stored);
            }
        }
        Err(self.not_found())
    }

    /// Stores a new conference as completed, in advance. If its first participant never answers, no
    /// call reports its end, and a fetch by its SID finds this resource instead. The resource
    /// appears in no list, and the real end of the conference replaces it.
    pub(super) fn store_unanswered(&self, name: &str, id: &str) {
        let fields =
            json!({"sid": conference_sid(name, id), "friendly_name": name, "status": "completed"});
        let resource = complete_resource(&self.settings().account_sid, fields);
        if let Some(archive) = self.twiml.storage.clone() {
            spawn(async move { archive.put_unlisted(&resource).await });
        }
    }

    pub(super) async fn list_conferences(&self) -> RestResult {
        dates::reject_others(&self.form, &["DateCreated", "DateUpdated"])?;
        let created = DateFilter::read(&self.form, "DateCreated")?;
        let updated = DateFilter::read(&self.form, "DateUpdated")?;
        let mut filter = self.filter_by(&[("Status", "status")]);
        if let Some(name) = self.form.get("FriendlyName") {
            filter.require_text("friendly_name", &[name]);
        }
        created.apply("date_created", &mut filter);
        updated.apply("date_updated", &mut filter);

        let mut rooms = self.room_parts(None).await?;
        // A room with several parts is listed once, with their total size.
        rooms.dedup_by(|later, first| {
            let is_same = later.name == first.name;
            if is_same {
                first.size += later.size;
            }
            is_same
        });
        if let Some(wanted) = self.form.get("FriendlyName").map(room_name) {
            rooms.retain(|room| room.name == wanted);
        }

        let mut running = Vec::new();
        for room in &rooms {
            let resource = self.room_resource(room).await?;
            if filter.allows(&resource) {
                running.push(resource);
            }
        }

        // Ended conferences are listed only for `Status=completed`, or for a filter by date without
        // a status. A program that gives only a name expects the conference that is running.
        let has_date = self.form.0.iter().any(|(name, _)| name.starts_with("Date"));
        let includes_ended = self
            .form
            .get("Status")
            .map_or(has_date, |status| status == "completed");
        let selection = Selection {
            earliest: created
                .earliest()
                .max(updated.earliest().saturating_sub(DURATION_MAX_S)),
            latest: created.latest().min(updated.latest()),
            filter,
        };

        let stored = match includes_ended {
            true => self.list_stored(Kind::Conference, &selection).await?,
            false => Listing::default(),
        };
        self.respond_merged("conferences", running, stored).await
    }

    /// Fetches a conference, ends it, or plays an announcement in it.
    pub(super) async fn serve_conference(&self, method: &str, sid_or_name: &str) -> RestResult {
        let requests_end = self.form.choice("Status", &["completed"])?.is_some();
        let announcement = self.form.target("AnnounceUrl", "AnnounceMethod")?;
        let Some(room) = none_if_not_found(self.find_room(sid_or_name).await)? else {
            // A conference that has ended can still be fetched, and ending it again succeeds.
            return match method == "GET" || requests_end {
                true => Ok(self.respond(self.find_ended(sid_or_name).await?)),
                false => Err(self.not_found()),
            };
        };

        let mut resource = self.room_resource(&room).await?;
        if method == "GET" {
            return Ok(self.respond(resource));
        }

        if requests_end {
            control::end(&self.api.streams, &room).await;
            resource["status"] = json!("completed");
        } else if let Some(target) = announcement {
            self.announce(room, target).await?;
        } else {
            let reason = "expected Status=completed or AnnounceUrl";
            return Err(TwilioError::invalid(INVALID_PARAMETER, reason));
        }
        Ok(self.respond(resource))
    }

    /// Fetches the prompts at `target` and queues them in the room. That continues in the
    /// background after [`ANNOUNCEMENT_WAIT`], and a later failure is only logged.
    async fn announce(&self, room: Conference, target: Target) -> Result<(), TwilioError> {
        let params = [
            ("AccountSid", self.settings().account_sid.clone()),
            ("ConferenceSid", conference_sid(&room.name, &room.id)),
            ("FriendlyName", self.friendly_name(&room).await?),
        ];
        let params = params.map(|(name, value)| (name.to_owned(), value)).into();
        let app = self.app.clone();
        let streams = self.api.streams.clone();

        let playing = spawn(async move {
            let played = match announcements::prompts(&app, target, params).await {
                Ok(prompts) => control::queue_prompts(&streams, room.app, room.name, prompts).await,
                Err(reason) => Err(HttpError(
                    StatusCode::BAD_REQUEST,
                    format!("AnnounceUrl: {reason}"),
                )),
            };
            if let Err(HttpError(_, reason)) = &played {
                tracing::warn!(why = reason, "an announcement has failed");
            }
            played
        });

        match timeout(ANNOUNCEMENT_WAIT, playing).await {
            Ok(Ok(played)) => Ok(played?),
            _ => Ok(()),
        }
    }
}
