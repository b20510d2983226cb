//! Lists and controls the conference rooms of the whole cluster, for the API and the admin
//! interface.
//!
//! No member keeps a directory of rooms, so each request asks all members. A room that is moving
//! has participants at two hosts, and each host reports a [`Conference`] with its own *part* of
//! them. A room whose host has just failed is at no member until its participants have reached the
//! next, and [`list_complete`] waits for that.
//!
//! An action on one participant is sent to its call, as a signal. An action on a room goes to its
//! hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use callring_apps::conference::{
    ID_RANDOM_BITS, ParticipantAction, ParticipantSignal, RecordingChange, RecordingPhase, Room,
    RoomKey, Seat, host_rank,
};
use callring_apps::remote::check_commands;
use callring_proto::app::{SignalError, SignalRejection};
use callring_proto::base::ids::{CallId, NodeId};
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::MemberState;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_runtime::http::server::{HttpError, bad_request, not_found};
use callring_runtime::node::Node;
use callring_runtime::node::coverage::{self, Incomplete};
use callring_runtime::util::wall;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::client::request_all;
use super::host::{RoomReply, RoomRequest};
use crate::stream::Streams;
use crate::stream::host::HostReply;

/// The time from a failed host's last packet until its participants have reached the next host.
const REHOST_TIME: Duration = Duration::from_secs(3);
/// The time from the takeover of a call until its leg has entered its room again.
const REJOIN_TIME: Duration = Duration::from_secs(1);
/// All members rank the possible hosts of a room alike. Once a room has been at one host for this
/// many seconds, it has no participants left at members that rank after that host.
const SETTLED_AFTER_S: u64 = 6;
/// The interval at which an incomplete list is collected again.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The response to `GET /v1/conferences`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConferencesResponse {
    /// The rooms, by application and name.
    pub conferences: Vec<Conference>,
    /// Members that did not respond, or have just failed. Their rooms may be missing.
    pub unreachable: Vec<String>,
}

/// A conference room at one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Conference {
    /// Its application.
    pub app: String,
    /// Its name.
    pub name: String,
    /// The `conference_id` of its events.
    pub id: String,
    /// The member that mixes it.
    pub member: String,
    /// The time since its first participant entered.
    pub age_s: u64,
    /// The time since it came to that member.
    #[serde(default)]
    pub hosted_s: u64,
    /// Whether it has started.
    pub started: bool,
    /// Whether it has a recording that is running or paused.
    pub recorded: bool,
    /// Whether that recording is paused.
    #[serde(default)]
    pub recording_paused: bool,
    /// The number of its earlier recordings that have been stopped.
    #[serde(default)]
    pub recordings_stopped: u32,
    /// The number of its participants.
    pub size: usize,
    /// The participants, if the request has named the room.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub participants: Vec<ConferenceParticipant>,
}

/// A leg in a conference room.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConferenceParticipant {
    /// The key of its call.
    pub call: String,
    /// Its name.
    pub leg: String,
    /// Whether it is muted.
    pub muted: bool,
    /// Whether it is on hold.
    pub hold: bool,
    /// Whether it has brought a bot.
    pub bot: bool,
    /// The `call` and the `leg` that it coaches.
    pub coach: Option<Value>,
}

/// Selects the rooms of a list.
#[derive(Clone, Debug, Default)]
pub struct RoomQuery {
    /// Their application, unless it may be any.
    pub app: Option<String>,
    /// With a name, their participants are listed too.
    pub name: Option<String>,
    /// Whether the legs that are ringing count as participants, except in `size`.
    pub has_ringing: bool,
}

impl RoomQuery {
    pub const fn new(app: Option<String>, name: Option<String>) -> Self {
        Self {
            app,
            name,
            has_ringing: false,
        }
    }
}

impl Conference {
    pub(super) fn new(
        key: &RoomKey,
        room: &Room,
        member: &str,
        query: &RoomQuery,
        now: u64,
    ) -> Self {
        let (app, name, _) = key;
        let describe = |token: u64, seat: &Seat| ConferenceParticipant {
            call: seat.call.to_string(),
            leg: seat.participant.leg.clone(),
            muted: seat.participant.is_muted,
            hold: seat.participant.is_held,
            bot: room.has_bot(token),
            coach: seat
                .participant
                .coaches
                .as_ref()
                .map(|(call, leg)| json!({"call": call.to_string(), "leg": leg})),
        };

        let is_listed =
            |seat: &Seat| query.name.is_some() && (query.has_ringing || seat.is_counted());
        let seats = room.seats.iter().filter(|(_, seat)| is_listed(seat));
        let mut participants = Vec::from_iter(seats.map(|(token, seat)| describe(*token, seat)));
        participants
            .dyn_sort_by(|left, right| (&left.call, &left.leg).cmp(&(&right.call, &right.leg)));

        let recording = room.state.recording_phase();
        Self {
            app: app.clone(),
            name: name.clone(),
            id: format!("{:016x}", room.state.id),
            member: member.to_owned(),
            age_s: wall()
                .as_secs()
                .saturating_sub((room.state.id >> ID_RANDOM_BITS) / 1_000),
            hosted_s: room.hosted_for(now) / 1_000,
            started: room.state.has_started,
            recorded: recording != RecordingPhase::Stopped,
            recording_paused: recording == RecordingPhase::Paused,
            recordings_stopped: room.state.recording.finished,
            size: room.participants().count(),
            participants,
        }
    }
}

/// Queries each live member once for its rooms.
async fn query_hosts(streams: &Arc<Streams>, query: &RoomQuery) -> ConferencesResponse {
    let (app, name) = (query.app.clone(), query.name.clone());
    let request = if query.has_ringing {
        RoomRequest::ListRinging(app, name)
    } else {
        RoomRequest::List(app, name)
    };
    let replies = request_all(streams, request).await;

    let mut response = ConferencesResponse::default();
    for (member, reply) in replies {
        match reply {
            Some(HostReply::Room(RoomReply::Rooms(rooms))) => response.conferences.extend(rooms),
            Some(_) => {}
            None => response.unreachable.push(member),
        }
    }
    response
}

/// Lists the rooms of the whole cluster.
pub async fn list(streams: &Arc<Streams>, query: &RoomQuery) -> ConferencesResponse {
    let Some(node) = streams.apps.node() else {
        return ConferencesResponse::default();
    };
    let view = node.view();

    // The hosts are queried twice. A participant that moves during one round can be missed, if its
    // new host replies before the move and its old host after it.
    let earlier = query_hosts(streams, query).await;
    let mut response = query_hosts(streams, query).await;
    add_missed(&mut response.conferences, earlier.conferences);
    response
        .conferences
        .dyn_sort_by(|left, right| (&left.app, &left.name).cmp(&(&right.app, &right.name)));

    // Add the members that a partition hides, and those that have just failed.
    coverage::add_separated(node, &view, &mut response.unreachable).await;
    for member in coverage::recently_active(node, REHOST_TIME) {
        let has_left = view
            .member(member)
            .is_some_and(|info| info.state == MemberState::Left);
        if node.view().is_gone(member) && !has_left {
            response
                .unreachable
                .push(view.name(member.node).to_string());
        }
    }

    response.unreachable.dyn_sort();
    response.unreachable.dedup();
    response
}

/// Adds the rooms and participants that only the `earlier` list has.
fn add_missed(rooms: &mut Vec<Conference>, earlier: Vec<Conference>) {
    let key = |room: &Conference| (room.app.clone(), room.name.clone());
    let leg = |seat: &ConferenceParticipant| (seat.call.clone(), seat.leg.clone());
    let indexes = BTreeMap::from_iter(rooms.iter().map(key).zip(0_usize..));
    let listed_legs =
        BTreeSet::from_iter(rooms.iter().flat_map(|room| &room.participants).map(leg));

    for mut room in earlier {
        if let Some(&index) = indexes.get(&key(&room)) {
            room.participants
                .retain(|seat| !listed_legs.contains(&leg(seat)));
            rooms[index].size += room.participants.len();
            rooms[index].participants.extend(room.participants);
        } else {
            rooms.push(room);
        }
    }
}

/// Like [`list`], but waits until the rooms of a failed member have a new host, or fails with 503.
pub async fn list_complete(
    streams: &Arc<Streams>,
    query: &RoomQuery,
) -> Result<Vec<Conference>, HttpError> {
    let node = streams
        .apps
        .node()
        .ok_or_else(|| unavailable("the node is starting"))?;

    let deadline = Instant::now() + 2 * REHOST_TIME;
    // By this time, the legs of a failed host are expected to have rejoined elsewhere. A list that
    // is requested later includes them.
    let mut settled_at = Instant::now();
    loop {
        let asked_at = Instant::now();
        let active = coverage::recently_active(node, REHOST_TIME);
        let found = list(streams, query).await;

        let missing = Vec::from_iter(found.unreachable.iter().map(|name| NodeId::of(name)));
        if is_complete(query, &found.conferences, &missing) {
            return Ok(found.conferences);
        }

        let has_just_failed = active.iter().any(|member| missing.contains(&member.node));
        if !has_just_failed {
            coverage::check(node, &found.unreachable)
                .await
                .map_err(unavailable)?;
        }

        // The list is accepted without the missing members once their participants have had time to
        // rejoin.
        if has_just_failed || has_ownerless_calls(node).await {
            settled_at = Instant::now() + REJOIN_TIME;
        } else if asked_at >= settled_at {
            return Ok(found.conferences);
        }

        if asked_at >= deadline {
            return Err(unavailable(Incomplete(found.unreachable)));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns whether the `rooms` that were found are complete without the `missing` members.
fn is_complete(query: &RoomQuery, rooms: &[Conference], missing: &[NodeId]) -> bool {
    match missing {
        [] => true,
        // A named room is complete if it has settled at a host that ranks before the missing one.
        [missing] if query.name.is_some() => rooms.iter().any(|room| {
            let rank = |host| host_rank((&room.app, &room.name), host);
            room.hosted_s >= SETTLED_AFTER_S && rank(*missing) > rank(NodeId::of(&room.member))
        }),
        _ => false,
    }
}

/// Returns whether any calls have lost their owner and await a takeover. Their legs cannot rejoin a
/// room until then.
async fn has_ownerless_calls(node: &Node) -> bool {
    let shards = node.query_shards(ControlRequest::Summary).await;
    shards
        .iter()
        .any(|shard| matches!(shard, ControlResponse::Summary(summary) if summary.ownerless > 0))
}

/// A request to change a room or one of its participants.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Control {
    pub action: String,
    pub call: Option<String>,
    pub leg: Option<String>,
    pub prompts: Option<Value>,
}

fn unavailable(reason: impl std::fmt::Display) -> HttpError {
    HttpError(StatusCode::SERVICE_UNAVAILABLE, reason.to_string())
}

fn conflict(reason: impl Into<String>) -> HttpError {
    HttpError(StatusCode::CONFLICT, reason.into())
}

/// Returns the room with this name at each of its hosts. Without `app`, the name must be unique.
pub async fn find(
    streams: &Arc<Streams>,
    app: Option<String>,
    name: &str,
) -> Result<Vec<Conference>, HttpError> {
    let found = list_complete(streams, &RoomQuery::new(app, Some(name.to_owned()))).await?;
    match &found[..] {
        [] => Err(not_found(format!("there is no room {name:?}"))),
        [first, .., last] if first.app != last.app => Err(bad_request(
            "several applications have a room with this name; select one with `app`",
        )),
        _ => Ok(found),
    }
}

/// Combines the parts of a room. One that is moving has participants at two hosts.
pub fn merge(parts: Vec<Conference>) -> Option<Conference> {
    parts.into_iter().reduce(|mut all, part| {
        all.participants.extend(part.participants);
        all.participants
            .dyn_sort_by(|left, right| (&left.call, &left.leg).cmp(&(&right.call, &right.leg)));
        all.participants
            .dedup_by(|left, right| (&left.call, &left.leg) == (&right.call, &right.leg));
        all.size = all.participants.len();
        all
    })
}

impl Control {
    /// Returns whether the action is known, and has exactly the arguments that it takes.
    fn is_valid(&self, action: Option<ParticipantAction>, change: Option<RecordingChange>) -> bool {
        let names_participant = self.call.is_some() || self.leg.is_some();
        let has_prompts = self.prompts.is_some();

        match &*self.action {
            _ if change.is_some() => !names_participant && !has_prompts,
            _ if action.is_some() => self.call.is_some() && !has_prompts,
            "play" => !names_participant && has_prompts,
            "end" => !names_participant && !has_prompts,
            _ => false,
        }
    }

    /// Validates the request, and executes it on the room `name`.
    pub async fn apply(
        self,
        streams: &Arc<Streams>,
        app: Option<String>,
        name: String,
    ) -> Result<(), HttpError> {
        let action = serde_json::from_value::<ParticipantAction>(json!(self.action)).ok();
        let change = recording_change(&self.action);
        if !self.is_valid(action, change) {
            return Err(bad_request(
                "expected the action mute, unmute, hold, unhold or remove with `call`, play with `prompts`, \
                 end, start_recording, pause_recording, resume_recording or stop_recording",
            ));
        }

        // A participant's settings are stored in its call, so they can be changed while the room
        // has no host.
        let needs_lookup = app.is_none() || action.is_none();
        let rooms = if needs_lookup {
            find(streams, app.clone(), &name).await?
        } else {
            Vec::new()
        };
        let app = rooms.first().map(|room| room.app.clone()).or(app);
        let app = app.unwrap_or_default();

        if let Some((action, call)) = action.zip(self.call) {
            let call = call
                .parse()
                .map_err(|error| bad_request(format!("call: {error}")))?;
            let participant = ParticipantSignal {
                media_room: (app, name),
                leg: self.leg,
                action,
            };
            return signal(streams, call, &participant).await;
        }

        if let Some(prompts) = self.prompts {
            return play(streams, app, name, &prompts).await;
        }
        if let Some(change) = change {
            return change_recording(streams, app, name, &rooms, change).await;
        }

        // The only action left is `end`.
        for part in &rooms {
            end(streams, part).await;
        }
        Ok(())
    }
}

/// Ends this conference, and not a later one with its name.
pub async fn end(streams: &Arc<Streams>, room: &Conference) {
    if let Ok(id) = u64::from_str_radix(&room.id, 16) {
        let name = (room.app.clone(), room.name.clone());
        request_all(streams, RoomRequest::End(name, id)).await;
    }
}

fn recording_change(action: &str) -> Option<RecordingChange> {
    serde_json::from_value(json!(action.strip_suffix("_recording")?)).ok()
}

/// Changes the recording of the room `name` of the application `app`, at the hosts of its `parts`.
pub async fn change_recording(
    streams: &Arc<Streams>,
    app: String,
    name: String,
    parts: &[Conference],
    change: RecordingChange,
) -> Result<(), HttpError> {
    let forbids_recordings = streams
        .apps
        .app(&app)
        .is_some_and(|app| !app.config.settings.recordings);
    if change == RecordingChange::Start && forbids_recordings {
        return Err(conflict("recording requires `recordings` in [app.NAME]"));
    }

    let replies = request_all(streams, RoomRequest::Record((app, name), change)).await;
    let hosts = Vec::from_iter(parts.iter().map(|part| &*part.member));
    recording_outcome(change, &hosts, replies)
}

/// Combines the replies of all members. Only the `hosts` of the room must have responded.
fn recording_outcome(
    change: RecordingChange,
    hosts: &[&str],
    replies: Vec<(String, Option<HostReply>)>,
) -> Result<(), HttpError> {
    // This stays `None` if no member has the room, and is true if the change has had an effect at
    // any member.
    let mut has_changed = None;
    for (member, reply) in replies {
        match reply {
            Some(HostReply::Room(RoomReply::Done(is_done))) => {
                has_changed = has_changed.max(Some(is_done));
            }
            _ if !hosts.contains(&&*member) => {}
            Some(HostReply::Refused(_)) => {
                return Err(conflict(format!(
                    "the room's host {member} runs a release that cannot change a recording"
                )));
            }
            Some(_) => {}
            None => {
                return Err(unavailable(format!(
                    "the room's host {member} does not respond"
                )));
            }
        }
    }

    match has_changed {
        Some(true) => Ok(()),
        Some(false) => Err(conflict(match change {
            RecordingChange::Start => "the room already has a running or paused recording",
            RecordingChange::Pause => "the room has no running recording",
            RecordingChange::Resume => "the room has no paused recording",
            RecordingChange::Stop => "the room has no running or paused recording",
        })),
        None => Err(unavailable("the room has just moved or ended")),
    }
}

async fn signal(
    streams: &Streams,
    call: CallId,
    signal: &ParticipantSignal,
) -> Result<(), HttpError> {
    let node = streams
        .apps
        .node()
        .ok_or_else(|| unavailable("the node is starting"))?;
    match node.signal(call, json!(signal).to_string()).await {
        Ok(()) => Ok(()),
        Err(
            SignalError::NoCall
            | SignalError::Ended
            | SignalError::Refused(SignalRejection::Forbidden),
        ) => Err(not_found(
            "the room has no such participant; if the call has several, name one with `leg`",
        )),
        Err(error) => Err(unavailable(error)),
    }
}

async fn play(
    streams: &Arc<Streams>,
    app: String,
    name: String,
    prompts: &Value,
) -> Result<(), HttpError> {
    let command = json!([{"conference": {"name": "room", "play": prompts}}]);
    let reword =
        |reason: String| bad_request(reason.replacen("do[0]: conference: play", "prompts", 1));
    check_commands(&command.to_string()).map_err(reword)?;

    let list = prompts
        .as_array()
        .map_or(std::slice::from_ref(prompts), Vec::as_slice);
    let prompts = list.iter().filter_map(Value::as_str).map(str::to_owned);
    queue_prompts(streams, app, name, prompts.collect()).await
}

/// Plays valid prompts to the room `name` of the application `app`.
pub async fn queue_prompts(
    streams: &Arc<Streams>,
    app: String,
    name: String,
    prompts: Vec<String>,
) -> Result<(), HttpError> {
    let replies = request_all(streams, RoomRequest::Play((app, name), prompts)).await;
    let is_queued = replies
        .iter()
        .any(|(_, reply)| matches!(reply, Some(HostReply::Room(RoomReply::Done(true)))));
    if !is_queued {
        return Err(unavailable("the room has not accepted the prompts"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recording_change_succeeds_only_if_the_host_has_applied_it() {
        let done = |is_done| Some(HostReply::Room(RoomReply::Done(is_done)));
        let refused = || Some(HostReply::Refused("cannot parse the request".into()));
        for (of_host, of_other, expected) in [
            (done(true), refused(), None),
            (done(true), None, None),
            (done(false), None, Some((409, "no running recording"))),
            (refused(), None, Some((409, "n1 runs a release"))),
            (None, refused(), Some((503, "n1 does not respond"))),
        ] {
            let replies = vec![("n1".into(), of_host), ("n2".into(), of_other)];
            let error = recording_outcome(RecordingChange::Pause, &["n1"], replies).err();
            assert_eq!(error.is_some(), expected.is_some());
            if let Some((HttpError(status, reason), (code, text))) = error.zip(expected) {
                assert!(
                    status == code && reason.contains(text),
                    "{status}: {reason}"
                );
            }
        }
    }
}
