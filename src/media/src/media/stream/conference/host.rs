//! The conference rooms that this member hosts, and the requests that concern them.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;

use callring_apps::conference::{Exit, Participant, ROOM_FULL, Room, RoomKey, Rooms, Seat};
use callring_apps::media_commands::Release;
use callring_proto::base::ids::CallId;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::control::Conference;
use super::task::{Member, RoomTask};
use crate::media::stream::Streams;
use crate::media::stream::host::{HostReply, NewStream};
use crate::media::stream::threads::Thread;
use crate::node::Node;
use crate::util::{HandleExt as _, locked, wall};

/// The low bits of a room's ID are random. The others are the time of its creation in ms.
pub(super) const ID_RANDOM_BITS: u32 = 20;

/// Asks for a seat in a room.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::media::stream) struct Join {
    pub(in crate::media::stream) new: NewStream,
    pub(in crate::media::stream) engine: SocketAddr,
    pub(in crate::media::stream) participant: Participant,
    /// The owner's epoch and the step's number.
    pub(in crate::media::stream) version: (u32, u32),
}

/// A request about the room with an application's name and its own.
#[derive(Serialize, Deserialize)]
pub(in crate::media::stream) enum RoomRequest {
    /// The token is that of a seat to keep. The flag is whether the sender knows of a drain.
    Join(Box<Join>, Option<u64>, bool),
    /// Asks whether the member would accept the room, with the same flag.
    Probe((String, String), bool),
    Leave(CallId, Exit),
    End((String, String), u64),
    Play((String, String), Vec<String>),
    /// Lists the rooms of one application or all. With a name, it lists their participants too.
    List(Option<String>, Option<String>),
}

#[derive(Serialize, Deserialize)]
pub(in crate::media::stream) enum RoomReply {
    /// The token of the seat, and the address at which the engine reaches it.
    Seated(u64, SocketAddr),
    Full,
    /// Whether the member has the room already.
    Accepts(bool),
    Outcome(Option<Vec<u64>>),
    /// Whether the request had an effect.
    Done(bool),
    Rooms(Vec<Conference>),
}

#[derive(Default)]
pub(super) struct RoomTable {
    pub(super) rooms: Rooms,
    /// The task of each room that has participants, and its thread.
    pub(super) tasks: BTreeMap<RoomKey, (mpsc::UnboundedSender<Member>, Thread)>,
}

pub(in crate::media::stream) struct RoomHost {
    pub(super) table: Mutex<RoomTable>,
    /// Where rooms are recorded.
    pub(super) recording_dir: Option<PathBuf>,
    started: Instant,
}

pub(super) fn is_draining(node: &Node) -> bool {
    let view = node.view();
    view.node(view.me.node).is_some_and(|me| me.meta.draining)
}

impl RoomHost {
    pub(in crate::media::stream) fn new(recording_dir: Option<PathBuf>) -> Self {
        Self {
            table: Mutex::default(),
            recording_dir,
            started: Instant::now(),
        }
    }

    pub(super) fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Calls `change` with the rooms and the time.
    pub(in crate::media::stream) fn with<T>(&self, change: impl FnOnce(&mut Rooms, u64) -> T) -> T {
        change(&mut locked(&self.table).rooms, self.now())
    }

    pub(in crate::media::stream) fn handle(
        &self,
        streams: &Streams,
        request: &RoomRequest,
    ) -> HostReply {
        let Some(node) = streams.apps.node() else {
            return HostReply::Refused("the node is starting".into());
        };
        HostReply::Room(match request {
            RoomRequest::Join(_, _, false) | RoomRequest::Probe(_, false) if is_draining(node) => {
                return HostReply::Refused("the node is draining".into());
            }
            RoomRequest::Join(join, kept, _) => match self.join(streams, join, *kept) {
                Ok(reply) => reply,
                Err(error) => return HostReply::Refused(error.to_string()),
            },
            RoomRequest::Probe((app, _), _) if streams.apps.app(app).is_none() => {
                RoomReply::Done(false)
            }
            RoomRequest::Probe((app, name), _) => RoomReply::Accepts(
                self.with(|rooms, _| rooms.find((app, name), Room::is_open))
                    .is_some(),
            ),
            RoomRequest::Leave(call, exit) => {
                if let Some(token) = self.with(|rooms, _| rooms.token_of(*call, exit)) {
                    streams.host.release(streams, token, Release::Ended);
                }
                RoomReply::Outcome(self.with(|rooms, _| rooms.outcome(*call, exit)))
            }
            RoomRequest::End((app, name), id) => {
                self.with(|rooms, now| rooms.end((app, name), *id, now));
                RoomReply::Done(true)
            }
            RoomRequest::Play((app, name), prompts) => RoomReply::Done(self.with(|rooms, _| {
                let room = rooms
                    .find((app, name), Room::is_open)
                    .and_then(|key| rooms.get(&key));
                room.and_then(|room| Some((room.seats.values().next()?.call, room)))
                    .is_some_and(|(call, room)| room.play(call, prompts.clone()))
            })),
            RoomRequest::List(app, name) => RoomReply::Rooms(self.with(|rooms, _| {
                let matches =
                    |wanted: &Option<String>, own| wanted.as_ref().is_none_or(|one| one == own);
                let found = rooms
                    .open()
                    .filter(|(key, _)| matches(app, &key.0) && matches(name, &key.1));
                found
                    .map(|one| Conference::new(one, node.name(), name.is_some()))
                    .collect()
            })),
        })
    }

    fn join(&self, streams: &Streams, join: &Join, kept: Option<u64>) -> io::Result<RoomReply> {
        let Join { new, engine, .. } = join;
        for token in kept.into_iter().chain([new.token]) {
            if let Some(stream) = streams.host.find(token)
                && self.with(|rooms, _| rooms.status(token)).is_some()
            {
                return Ok(RoomReply::Seated(token, stream.address_towards(*engine)?));
            }
        }
        let mut thread = streams.host.select_thread()?;
        let (stream, socket) = streams.host.create(streams, new, *engine, Vec::new())?;
        let (app, address) = (stream.app.clone(), stream.address_towards(*engine)?);
        let has_space = locked(&app.stream_counters).open <= app.config.streams.max;
        let seat = Seat {
            call: new.call,
            line: new.line,
            version: join.version,
            participant: join.participant.clone(),
        };
        let id = (wall().as_millis() as u64) << ID_RANDOM_BITS | new.token >> (64 - ID_RANDOM_BITS);
        let mut table = locked(&self.table);
        let key = match table
            .rooms
            .join(&new.app, (new.token, seat), (id, has_space), self.now())
        {
            Ok(key) => key,
            Err(ROOM_FULL) => {
                locked(&app.stream_counters).rejected_participants += 1;
                return Ok(RoomReply::Full);
            }
            Err(reason) => return Err(io::Error::other(reason)),
        };
        let (task, own) = table.tasks.entry(key.clone()).or_insert_with(|| {
            let (sender, arrivals) = mpsc::unbounded_channel();
            if let Some(streams) = streams.me.upgrade() {
                thread
                    .runtime
                    .spawn_boxed(RoomTask::new(streams, app, key, arrivals).run());
            }
            (sender, thread.clone())
        });
        thread.clone_from(own);
        let _ = task.send(Member::new(stream, socket, thread)); // A task removes its entry first.
        Ok(RoomReply::Seated(new.token, address))
    }
}
