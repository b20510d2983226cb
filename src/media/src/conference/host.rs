//! The conference rooms that this member hosts, and the requests that concern them.
//!
//! The rules of a room are in [`Rooms`], which does no IO. This file keeps that state behind a
//! lock, applies the requests of all members to it, and starts one [`RoomTask`] for each room. A
//! *seat* is one leg's place in a room. It is also an audio stream with an RTP socket at this
//! member, and is identified by that stream's token.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use callring_apps::conference::{
    Exit, ID_RANDOM_BITS, JoinError, Participant, RecordingChange, Room, RoomKey, Rooms, Seat,
    StepVersion,
};
use callring_apps::media_commands::Release;
use callring_proto::base::ids::CallId;
use callring_runtime::node::Node;
use callring_runtime::util::{HandleExt as _, locked, wall};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::control::{Conference, RoomQuery};
use super::seat_io::SeatIo;
use super::task::RoomTask;
use crate::stream::Streams;
use crate::stream::host::{HostReply, NewStream};
use crate::stream::threads::Thread;

/// How long a member that is about to exit waits for its rooms to move.
const EVACUATION_TIME: Duration = Duration::from_secs(1);
/// How often it checks whether they have.
const EVACUATION_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Asks for a seat in a room.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Join {
    pub(crate) new: NewStream,
    pub(crate) engine: SocketAddr,
    pub(crate) participant: Participant,
    pub(crate) version: StepVersion,
}

/// An exit, as a call's owner reports it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ReportedExit {
    #[serde(flatten)]
    pub(super) exit: Exit,
    /// That owner's epoch. Release 0.1 sends none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) epoch: Option<u32>,
}

/// The name of an application, and the name of one of its rooms.
type RoomName = (String, String);

/// The token of a seat that the leg already has at this member, and would keep.
type CurrentSeat = Option<u64>;

/// Whether this member must serve the request even if it is draining.
pub(super) type DespiteDrain = bool;

/// A request about a room. The fields are positional, because other releases read them as JSON.
#[derive(Serialize, Deserialize)]
pub(crate) enum RoomRequest {
    /// Asks for a seat.
    Join(Box<Join>, CurrentSeat, DespiteDrain),
    /// Removes a call's leg, and asks whether the room has ended with it.
    Leave(CallId, ReportedExit),
    /// Ends the conference with this ID.
    End(RoomName, u64),
    /// Plays these prompts to the room.
    Play(RoomName, Vec<String>),
    /// Lists the rooms of one application or all. With a name, it lists their participants too.
    List(Option<String>, Option<String>),
    /// Like `Join` for a ringing leg.
    JoinRinging(Box<Join>, CurrentSeat, DespiteDrain),
    /// Asks whether the member would accept the room, and whether it has it.
    Locate(RoomName, DespiteDrain),
    /// Starts, pauses, resumes or stops the room's recording.
    Record(RoomName, RecordingChange),
    /// Ends the conference with this ID if it has only ringing legs.
    EndRinging(RoomName, u64),
    /// Like `List`, but includes ringing legs, and the rooms that have only ringing legs.
    ListRinging(Option<String>, Option<String>),
}

impl RoomRequest {
    /// Returns the application and the room, if a draining member may refuse this request so that
    /// the room goes elsewhere.
    fn refusable_room(&self) -> Option<(&str, &str)> {
        match self {
            Self::Join(join, _, false) | Self::JoinRinging(join, _, false) => {
                Some((&join.new.app, &join.participant.room))
            }
            Self::Locate((app, name), false) => Some((app, name)),
            _ => None,
        }
    }
}

/// Whether a member has a room.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Presence {
    Absent,
    /// It has seats, but no call has used them lately.
    Stale,
    /// It has seats that calls are using.
    Served,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum RoomReply {
    /// The token of the seat, and the address at which the engine reaches it.
    Seated(u64, SocketAddr),
    Full,
    /// The reply to `Leave`: the room's IDs if it has ended because the leg left, an empty list if
    /// it continues, or `None` if this member does not know.
    Outcome(Option<Vec<u64>>),
    /// Whether the request had an effect.
    Done(bool),
    Rooms(Vec<Conference>),
    Located(Presence),
}

/// The running task of a room.
pub(super) struct TaskHandle {
    /// Passes each new seat to the task.
    arrivals: mpsc::UnboundedSender<SeatIo>,
    thread: Thread,
}

#[derive(Default)]
pub(super) struct RoomTable {
    pub(super) rooms: Rooms,
    /// The task of each room that has participants.
    pub(super) tasks: BTreeMap<RoomKey, TaskHandle>,
}

pub(crate) struct RoomHost {
    pub(super) table: Mutex<RoomTable>,
    /// Whether this member is about to exit, and gives up the rooms that it serves.
    pub(super) evacuation: watch::Sender<bool>,
    started: Instant,
}

fn is_draining(node: &Node) -> bool {
    let view = node.view();
    view.node(view.me.node).is_some_and(|me| me.meta.draining)
}

/// Returns the ID for a room that is created now. It has the time in milliseconds, followed by the
/// top bits of a seat's random `token`.
fn new_room_id(token: u64) -> u64 {
    let time = (wall().as_millis() as u64) << ID_RANDOM_BITS;
    let random = token >> (64 - ID_RANDOM_BITS);
    time | random
}

impl RoomHost {
    pub(crate) fn new() -> Self {
        Self {
            table: Mutex::default(),
            evacuation: watch::Sender::new(false),
            started: Instant::now(),
        }
    }

    /// Returns the time for [`Rooms`], in milliseconds since this host started.
    pub(super) fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Calls `change` with the rooms and the time.
    pub(crate) fn with_rooms<T>(&self, change: impl FnOnce(&mut Rooms, u64) -> T) -> T {
        change(&mut locked(&self.table).rooms, self.now())
    }

    pub(super) fn is_evacuating(&self) -> bool {
        *self.evacuation.borrow()
    }

    /// Makes the rooms of this draining member move to others, and waits briefly until they have.
    /// Any that remain move after the exit, as after a failure.
    pub(crate) async fn evacuate(&self) {
        self.evacuation.send_replace(true);

        let deadline = Instant::now() + EVACUATION_TIME;
        while !locked(&self.table).tasks.is_empty() && Instant::now() < deadline {
            sleep(EVACUATION_CHECK_INTERVAL).await;
        }
    }

    pub(crate) fn handle(&self, streams: &Streams, request: &RoomRequest) -> HostReply {
        let Some(node) = streams.apps.node() else {
            return HostReply::Refused("the node is starting".into());
        };

        if let Some((app, name)) = request.refusable_room()
            && is_draining(node)
            && (self.is_evacuating() || self.presence(app, name) != Presence::Served)
        {
            return HostReply::Refused("the node is draining".into());
        }

        HostReply::Room(match request {
            RoomRequest::Join(join, current_seat, _)
            | RoomRequest::JoinRinging(join, current_seat, _) => {
                match self.join(streams, join, *current_seat) {
                    Ok(reply) => reply,
                    Err(error) => return HostReply::Refused(error.to_string()),
                }
            }
            // A member without the application cannot host the room. The sender takes this reply
            // as a refusal.
            RoomRequest::Locate((app, _), _) if streams.apps.app(app).is_none() => {
                RoomReply::Done(false)
            }
            RoomRequest::Locate((app, name), _) => RoomReply::Located(self.presence(app, name)),
            RoomRequest::Leave(call, ReportedExit { exit, epoch }) => {
                let epoch = epoch.unwrap_or_default();
                let seat = self.with_rooms(|rooms, now| rooms.note_exit(*call, exit, epoch, now));
                if let Some(token) = seat {
                    streams.host.release(streams, token, Release::Ended);
                }
                RoomReply::Outcome(self.with_rooms(|rooms, _| rooms.outcome(*call, exit)))
            }
            RoomRequest::End((app, name), id) => {
                self.with_rooms(|rooms, now| rooms.end((app, name), *id, now));
                RoomReply::Done(true)
            }
            RoomRequest::EndRinging((app, name), id) => {
                self.with_rooms(|rooms, _| rooms.end_ringing(app, name, *id));
                RoomReply::Done(true)
            }
            RoomRequest::Play((app, name), prompts) => {
                let play = |room: &mut Room| {
                    let call = room.participants().next().map(|(_, seat)| seat.call);
                    call.is_some_and(|call| room.play(call, prompts.clone()))
                };
                RoomReply::Done(self.with_occupied_room(app, name, play) == Some(true))
            }
            RoomRequest::Record((app, name), change) => {
                match self.with_occupied_room(app, name, |room| room.change_recording(*change)) {
                    Some(has_effect) => RoomReply::Done(has_effect),
                    None => RoomReply::Located(Presence::Absent),
                }
            }
            RoomRequest::List(app, name) | RoomRequest::ListRinging(app, name) => {
                let query = RoomQuery {
                    app: app.clone(),
                    name: name.clone(),
                    has_ringing: matches!(request, RoomRequest::ListRinging(..)),
                };
                RoomReply::Rooms(self.list(node, &query))
            }
        })
    }

    fn presence(&self, app: &str, name: &str) -> Presence {
        self.with_rooms(|rooms, now| {
            let key = rooms.find((app, name), Room::is_open);
            match key.and_then(|key| rooms.get(&key)) {
                None => Presence::Absent,
                Some(room) if room.is_served(now) => Presence::Served,
                Some(_) => Presence::Stale,
            }
        })
    }

    /// Calls `change` with the open room of this name, if that has a participant.
    fn with_occupied_room<T>(
        &self,
        app: &str,
        name: &str,
        change: impl FnOnce(&mut Room) -> T,
    ) -> Option<T> {
        self.with_rooms(|rooms, _| {
            let key = rooms.find((app, name), |room| {
                room.is_open() && room.has_participants()
            })?;
            rooms.get(&key).map(change)
        })
    }

    fn list(&self, node: &Node, query: &RoomQuery) -> Vec<Conference> {
        let app = query.app.as_deref();
        let name = query.name.as_deref();
        let is_wanted = |key: &RoomKey| {
            let (room_app, room_name, _) = key;
            app.is_none_or(|app| app == room_app) && name.is_none_or(|name| name == room_name)
        };

        self.with_rooms(|rooms, now| {
            rooms
                .open()
                .filter(|(key, room)| {
                    is_wanted(key) && (query.has_ringing || room.has_participants())
                })
                .map(|(key, room)| Conference::new(key, room, node.name(), query, now))
                .collect()
        })
    }

    /// Seats a participant, unless it still has its `current_seat` or the request is a repetition.
    fn join(
        &self,
        streams: &Streams,
        join: &Join,
        current_seat: Option<u64>,
    ) -> io::Result<RoomReply> {
        let Join { new, engine, .. } = join;
        for token in current_seat.into_iter().chain([new.token]) {
            if let Some(stream) = streams.host.find(token)
                && self.with_rooms(|rooms, _| rooms.status(token)).is_some()
            {
                return Ok(RoomReply::Seated(token, stream.address_towards(*engine)?));
            }
        }

        let mut thread = streams.host.select_thread()?;
        let (stream, socket) = streams.host.create(streams, new, *engine, Vec::new())?;
        let app = stream.app.clone();
        let address = stream.address_towards(*engine)?;
        // `open` already counts the new stream.
        let has_space = locked(&app.stream_counters).open <= app.config.streams.max;

        let seat = Seat {
            call: new.call,
            line: new.line,
            version: join.version,
            participant: join.participant.clone(),
        };
        let id = new_room_id(new.token);

        let mut table = locked(&self.table);
        let key = match table
            .rooms
            .join(&new.app, new.token, seat, id, has_space, self.now())
        {
            Ok(key) => key,
            Err(JoinError::Full) => {
                locked(&app.stream_counters).rejected_participants += 1;
                return Ok(RoomReply::Full);
            }
            Err(error) => return Err(io::Error::other(error.as_str())),
        };

        let task = table.tasks.entry(key.clone()).or_insert_with(|| {
            let (sender, arrivals) = mpsc::unbounded_channel();
            if let Some(streams) = streams.weak_self.upgrade() {
                thread
                    .runtime
                    .spawn_boxed(RoomTask::new(streams, app, key, arrivals).run(thread.schedule));
            }
            TaskHandle {
                arrivals: sender,
                thread: thread.clone(),
            }
        });

        // The seat counts towards the load of the room's thread, which may have been chosen
        // earlier.
        thread.clone_from(&task.thread);
        // The send cannot fail, because a task removes its entry before it ends.
        let _ = task.arrivals.send(SeatIo::new(stream, socket, thread));
        Ok(RoomReply::Seated(new.token, address))
    }
}
