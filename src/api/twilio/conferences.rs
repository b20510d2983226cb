//! The resource `Conferences`.

use std::time::Duration;

use axum::http::StatusCode;
use callring_proto::base::sort::DynSort as _;
use callring_twiml::{Target, complete_resource, conference_sid, is_shortened, is_sid, room_name};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::calls::DURATION_MAX;
use super::dates::{self, DateFilter};
use super::pages::Selection;
use super::{Account, Failure, Outcome, optional};
use crate::http::server::HttpError;
use crate::media::stream::conference::control::{self, Conference, RoomQuery};
use crate::remote::twiml::announcements;
use crate::remote::twiml::archive::{Kind, Listing};
use crate::util::spawn;

/// For how long a request waits for the document of an announcement. Its server may be unable to
/// respond before this request has ended.
const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(1);
/// The pauses before the reads of a conference that has ended. Its last call stores it within 1 s.
const STORING_PAUSES_MS: [u64; 4] = [0, 200, 500, 800];

/// Returns whether a SID names this room. A room whose parts have merged has the lowest of their
/// IDs, and an earlier conference with its name has a lower one than that.
fn has_sid(room: &Conference, sid: &str) -> bool {
    let own = conference_sid(&room.name, &room.id);
    own[18..] == sid[18..] && own[..18] <= sid[..18]
}

impl Account<'_> {
    fn query(&self, name: Option<&str>) -> RoomQuery {
        RoomQuery {
            app: Some(self.app.config.settings.name.to_owned()),
            name: name.map(str::to_owned),
            has_ringing: true,
        }
    }

    /// Returns the parts of all rooms, or with their participants those with this name.
    pub(super) async fn rooms(&self, name: Option<&str>) -> Result<Vec<Conference>, Failure> {
        let mut rooms = control::list_complete(&self.api.streams, &self.query(name)).await?;
        rooms.dyn_sort_by(|left, right| (&left.name, &left.id).cmp(&(&right.name, &right.id)));
        Ok(rooms)
    }

    /// Returns the name that the application has given. Only its participants have a long one.
    pub(super) async fn friendly_name(&self, room: &Conference) -> Result<String, Failure> {
        if is_shortened(&room.name) {
            let parts = self.rooms(Some(&room.name)).await?;
            for seat in parts.into_iter().flat_map(|part| part.participants) {
                let call = self.snapshot(&seat.call).await?;
                let state = call.as_ref().map(|call| &call.state);
                if let Some(name) =
                    state.and_then(|state| state.friendly_name(&seat.leg, &room.name))
                {
                    return Ok(name.to_owned());
                }
            }
        }
        Ok(room.name.clone())
    }

    async fn describe(&self, room: &Conference) -> Result<Value, Failure> {
        let own = json!({
            "sid": conference_sid(&room.name, &room.id),
            "friendly_name": self.friendly_name(room).await?,
            "status": if room.size > 0 { "in-progress" } else { "init" },
        });
        Ok(complete_resource(&self.settings().account_sid, own))
    }

    /// Returns the name of the running conference with this SID. Only a list that lacks it must be
    /// complete, which takes seconds after a member has failed.
    async fn name_of(&self, sid: &str) -> Result<String, Failure> {
        let find = |rooms: Vec<Conference>| rooms.into_iter().find(|room| has_sid(room, sid));
        let listed = control::list(&self.api.streams, &self.query(None)).await;
        let found = match find(listed.conferences) {
            None => find(self.rooms(None).await?),
            found => found,
        };
        Ok(found.ok_or_else(|| self.not_found())?.name)
    }

    /// Finds the conference that a path names by its SID or its name, with its participants.
    pub(super) async fn find_room(&self, given: &str) -> Result<Conference, Failure> {
        let is_by_sid = is_sid(given, "CF");
        let mut name = room_name(given);
        if is_by_sid {
            name = self.name_of(given).await?;
        }

        let room = control::merge(self.rooms(Some(&name)).await?);
        let room = room.filter(|room| !is_by_sid || has_sid(room, given));
        room.ok_or_else(|| self.not_found())
    }

    /// Returns the resource of a conference that has ended.
    pub(super) async fn find_ended(&self, sid: &str) -> Result<Value, Failure> {
        let archive = self.archive().filter(|_| is_sid(sid, "CF"));
        let archive = archive.ok_or_else(|| self.not_found())?;
        for pause in STORING_PAUSES_MS {
            sleep(Duration::from_millis(pause)).await;
            if let Some(stored) = archive.resource(sid).await? {
                return Ok(stored);
            }
        }
        Err(self.not_found())
    }

    /// Stores how a conference ends if nobody answers, because no call would report that. It is not
    /// listed, and its real end replaces it.
    pub(super) fn store_unanswered(&self, name: &str, id: &str) {
        let own =
            json!({"sid": conference_sid(name, id), "friendly_name": name, "status": "completed"});
        let resource = complete_resource(&self.settings().account_sid, own);
        if let Some(archive) = self.twiml.storage.clone() {
            spawn(async move { archive.put_unlisted(&resource).await });
        }
    }

    pub(super) async fn list_conferences(&self) -> Outcome {
        dates::reject_others(&self.form, &["DateCreated", "DateUpdated"])?;
        let created = DateFilter::read(&self.form, "DateCreated")?;
        let updated = DateFilter::read(&self.form, "DateUpdated")?;
        let selects = |room: &Value| {
            let name = self.form.get("FriendlyName");
            name.is_none_or(|name| room["friendly_name"] == name)
                && self.selects(room, &[("Status", "status")])
                && created.allows(&room["date_created"])
                && updated.allows(&room["date_updated"])
        };

        let mut rooms = self.rooms(None).await?;
        rooms.dedup_by(|later, first| {
            let is_same = later.name == first.name;
            first.size += if is_same { later.size } else { 0 };
            is_same
        });
        if let Some(wanted) = self.form.get("FriendlyName").map(room_name) {
            rooms.retain(|room| room.name == wanted);
        }
        let mut running = Vec::new();
        for room in &rooms {
            running.extend(Some(self.describe(room).await?).filter(selects));
        }

        // A program that asks only for a name expects the conference that is running.
        let has_date = self.form.0.iter().any(|(name, _)| name.starts_with("Date"));
        let has_ended = self
            .form
            .get("Status")
            .map_or(has_date, |status| status == "completed");
        let selection = Selection {
            earliest: created
                .earliest()
                .max(updated.earliest().saturating_sub(DURATION_MAX)),
            latest: created.latest().min(updated.latest()),
            selects: &selects,
        };
        let stored = match has_ended {
            true => self.stored(Kind::Conference, &selection).await?,
            false => Listing::default(),
        };
        self.respond_merged("conferences", running, stored)
    }

    pub(super) async fn conference(&self, method: &str, given: &str) -> Outcome {
        let ends = self.form.choice("Status", &["completed"])?.is_some();
        let announcement = self.form.target("AnnounceUrl", "AnnounceMethod")?;
        let Some(room) = optional(self.find_room(given).await)? else {
            return match method == "GET" || ends {
                true => Ok(self.respond(self.find_ended(given).await?)),
                false => Err(self.not_found()),
            };
        };

        let mut resource = self.describe(&room).await?;
        match announcement {
            _ if method == "GET" => {}
            _ if ends => {
                control::end(&self.api.streams, &room).await;
                resource["status"] = json!("completed");
            }
            Some(target) => self.announce(room, target).await?,
            None => {
                return Err((
                    20_001,
                    "expected Status=completed or AnnounceUrl".to_owned(),
                )
                    .into());
            }
        }
        Ok(self.respond(resource))
    }

    async fn announce(&self, room: Conference, target: Target) -> Result<(), Failure> {
        let params = [
            ("AccountSid", self.settings().account_sid.clone()),
            ("ConferenceSid", conference_sid(&room.name, &room.id)),
            ("FriendlyName", self.friendly_name(&room).await?),
        ];
        let params = params.map(|(name, value)| (name.to_owned(), value)).into();
        let (app, streams) = (self.app.clone(), self.api.streams.clone());

        let playing = spawn(async move {
            let played = match announcements::prompts(&app, target, params).await {
                Ok(prompts) => {
                    control::queue_prompts(&streams, (room.app, room.name), prompts).await
                }
                Err(reason) => Err(HttpError(
                    StatusCode::BAD_REQUEST,
                    format!("AnnounceUrl: {reason}"),
                )),
            };
            played
                .inspect_err(|HttpError(_, why)| tracing::warn!(why, "an announcement has failed"))
        });
        match timeout(ANNOUNCEMENT_WAIT, playing).await {
            Ok(Ok(played)) => Ok(played?),
            _ => Ok(()),
        }
    }
}
