//! The conference rooms at one host: which room a seat enters, and when a room ends (SIP.md S15).
//! The runtime and the simulator both drive it. Times are in ms.
//!
//! One name can stand for several rooms, because an ended room is kept for a while and a new one
//! may start meanwhile. A serial number tells them apart at this host, and a room's ID across
//! hosts.

use std::collections::{BTreeMap, VecDeque};

use callring_base::ids::CallId;

use super::room::ParticipantId;
use super::{Exit, Participant, ROOM_FULL, Room, RoomReport, Seat, StepVersion};
use crate::media::commands::StreamPhase;

/// For how long an empty room is kept, so that late participants and exits learn of its end.
const EMPTY_ROOM_TTL_MS: u64 = 60_000;
/// For how long an exit is remembered, so that a late request does not seat its participant again.
const EXIT_TTL_MS: u64 = 60_000;

/// Why a host does not seat a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinError {
    /// The room or the host has no space.
    Full,
    /// The leg already has a seat from a later owner of its call or from a later media request, or
    /// it has left since the request was sent.
    Superseded,
}

impl JoinError {
    /// Returns the text that stands for the error between members.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Full => ROOM_FULL,
            Self::Superseded => "a later step has seated the leg",
        }
    }

    /// Reverses [`Self::as_str`]. Returns `None` for any other text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Full, Self::Superseded]
            .into_iter()
            .find(|error| error.as_str() == text)
    }

    /// Returns the phase to report for this error.
    ///
    /// A superseded request is not reported as a failure. It can come from the call's former owner,
    /// which can still commit changes alone just after a partition heals. That owner would report
    /// the failure to the application, which would end the call.
    #[must_use]
    pub fn phase(self) -> StreamPhase {
        match self {
            Self::Full => StreamPhase::Failed(ROOM_FULL.into()),
            Self::Superseded => StreamPhase::Connecting,
        }
    }
}

/// The names of an application and a room, and a serial number.
pub type RoomKey = (String, String, u64);

fn room_key(name: (&str, &str), serial: u64) -> RoomKey {
    let (app, room) = name;
    (app.to_owned(), room.to_owned(), serial)
}

/// All rooms at one host.
#[derive(Debug, Default)]
pub struct Rooms {
    rooms: BTreeMap<RoomKey, Room>,
    /// The room of each seat, by token.
    room_by_token: BTreeMap<u64, RoomKey>,
    /// When each room that has become empty is removed.
    expiries: VecDeque<(u64, RoomKey)>,
    /// The participants that have left lately, each with the epoch of the owner that reported it.
    exits: BTreeMap<ParticipantId, u32>,
    /// When each of those is forgotten.
    exit_expiries: VecDeque<(u64, ParticipantId)>,
    last_serial: u64,
}

impl Rooms {
    /// Returns the rooms that new participants enter.
    pub fn open(&self) -> impl Iterator<Item = (&RoomKey, &Room)> {
        self.rooms.iter().filter(|(_, room)| room.is_open())
    }

    /// Returns the room with this key.
    pub fn get(&mut self, key: &RoomKey) -> Option<&mut Room> {
        self.rooms.get_mut(key)
    }

    /// Returns the first room that matches. `name` has the names of the application and the room.
    pub fn find(&self, name: (&str, &str), matches: impl Fn(&Room) -> bool) -> Option<RoomKey> {
        self.rooms
            .range(room_key(name, 0)..=room_key(name, u64::MAX))
            .find(|(_, room)| matches(room))
            .map(|(key, _)| key.clone())
    }

    /// Creates a room, after it has removed the empty ones that have expired.
    fn create(&mut self, name: (&str, &str), id: u64, now: u64) -> RoomKey {
        while let Some((_, key)) = self.expiries.pop_front_if(|(expiry, _)| *expiry <= now) {
            if self
                .rooms
                .get(&key)
                .is_some_and(|room| room.seats.is_empty())
            {
                self.rooms.remove(&key);
            }
        }

        self.last_serial += 1;
        let key = room_key(name, self.last_serial);
        self.rooms.insert(key.clone(), Room::new(id, now));
        key
    }

    /// Returns the ID of the room that `participant` creates: the ID in its copy of the room's
    /// state, if there is one. The next choice is the ID that the room had while its leg was
    /// ringing, unless that conference has ended. The last choice is `new_id`.
    fn id_for_new_room(&self, name: (&str, &str), participant: &Participant, new_id: u64) -> u64 {
        if participant.state.id != 0 {
            return participant.state.id;
        }

        let ringing_id = participant.ringing_id;
        let has_ended =
            |room: &Room| (room.is_closed || room.is_emptied) && room.ids.contains(&ringing_id);
        if ringing_id != 0 && self.find(name, has_ended).is_none() {
            ringing_id
        } else {
            new_id
        }
    }

    /// Returns the existing room that a seat enters, which is normally the open one with its name.
    /// A seat of a conference that has ended enters that room instead, and so learns of the end.
    fn room_to_enter(&self, name: (&str, &str), seat: &Seat) -> Option<RoomKey> {
        let is_own_ended_room = |room: &Room| {
            // A room whose last participant has left has ended only for its ringing legs.
            let has_ended = room.is_closed || (room.is_emptied && !seat.is_counted());
            has_ended && room.ids.contains(&seat.participant.state.id)
        };
        self.find(name, is_own_ended_room)
            .or_else(|| self.find(name, Room::is_open))
    }

    /// Seats a participant, in place of an earlier seat of the same leg. A room that does not exist
    /// gets `new_id`. A participant that another host has admitted is never rejected as too many.
    /// In a full room, it evicts a participant that has just entered. A ringing leg is not counted.
    ///
    /// # Errors
    /// If the room or, without `has_space`, the host is full, or if a later request has already
    /// seated the leg or reported its exit.
    pub fn join(
        &mut self,
        app: &str,
        token: u64,
        seat: Seat,
        new_id: u64,
        has_space: bool,
        now: u64,
    ) -> Result<RoomKey, JoinError> {
        // An exit can overtake a step. Its seat would make the room seem to continue after the last
        // participant's exit, and no call would report the end or upload the recording. Only a
        // later owner may still have the leg in the room, after a partition.
        let exit_epoch = self.exits.get(&seat.participant_id());
        if exit_epoch.is_some_and(|epoch| *epoch >= seat.version.epoch) {
            return Err(JoinError::Superseded);
        }

        let name = (app, seat.participant.room.as_str());
        let found = self.room_to_enter(name, &seat);
        let room = found.as_ref().map(|key| &self.rooms[key]);

        // The new seat replaces an existing seat of the same leg, unless the existing seat comes
        // from a later owner of the call or from a later request.
        let is_same_line = |other: &Seat| (other.call, other.line) == (seat.call, seat.line);
        let replaced = room.and_then(|room| room.find(is_same_line));
        let previous = room.zip(replaced).map(|(room, token)| &room.seats[&token]);
        if previous.is_some_and(|previous| previous.version > seat.version) {
            return Err(JoinError::Superseded);
        }

        // Only a new participant can be rejected as too many. One that knows the room's ID has
        // already been admitted, perhaps by another host.
        let replaces_participant = previous.is_some_and(Seat::is_counted);
        let is_new_participant =
            seat.is_counted() && seat.participant.state.id == 0 && !replaces_participant;
        let is_full = !has_space || room.is_some_and(|room| room.is_full(&seat));
        if is_new_participant && is_full {
            return Err(JoinError::Full);
        }

        let key = found.unwrap_or_else(|| {
            let id = self.id_for_new_room(name, &seat.participant, new_id);
            self.create(name, id, now)
        });

        if let Some(replaced) = replaced {
            let has_left = false;
            self.remove(replaced, has_left, now);
        }

        let room = self.rooms.entry(key.clone()).or_default();
        room.admit(token, seat, replaces_participant, now);
        self.room_by_token.insert(token, key.clone());
        Ok(key)
    }

    /// Applies a participant's settings. Returns `None` if the token has no seat, or if a later
    /// step has sent other settings. `version` is a [`Seat::version`].
    pub fn update(
        &mut self,
        token: u64,
        version: StepVersion,
        participant: &Participant,
    ) -> Option<()> {
        let room = self.rooms.get_mut(self.room_by_token.get(&token)?)?;
        let seat = room
            .seats
            .get(&token)
            .filter(|seat| seat.version <= version)?;

        let seat = Seat {
            version,
            participant: participant.clone(),
            ..*seat
        };
        room.set_seat(token, seat);
        Some(())
    }

    /// Returns the phase and the report that the host sends to a seat's call.
    #[must_use]
    pub fn status(&self, token: u64) -> Option<(StreamPhase, RoomReport)> {
        self.room_of(token)?.status(token)
    }

    /// Returns the room that has this seat.
    #[must_use]
    pub fn room_of(&self, token: u64) -> Option<&Room> {
        self.rooms.get(self.room_by_token.get(&token)?)
    }

    /// Like [`Self::room_of`], for a change.
    pub fn room_of_mut(&mut self, token: u64) -> Option<&mut Room> {
        self.rooms.get_mut(self.room_by_token.get(&token)?)
    }

    /// Removes a seat. `has_left` is false if the participant may continue in another seat or at
    /// another host. Returns `None` if the token has no seat.
    pub fn remove(&mut self, token: u64, has_left: bool, now: u64) -> Option<()> {
        let key = self.room_by_token.remove(&token)?;
        let room = self.rooms.get_mut(&key)?;
        room.remove(token, has_left, now)?;
        if room.seats.is_empty() {
            self.expiries.push_back((now + EMPTY_ROOM_TTL_MS, key));
        }
        Some(())
    }

    /// Ends a conference, also for its participants that arrive later.
    pub fn end(&mut self, name: (&str, &str), id: u64, now: u64) {
        let open = self.find(name, |room| room.is_open() && room.ids.contains(&id));
        let known = open.or_else(|| self.find(name, |room| room.ids.contains(&id)));
        let key = known.unwrap_or_else(|| {
            let key = self.create(name, id, now);
            self.expiries
                .push_back((now + EMPTY_ROOM_TTL_MS, key.clone()));
            key
        });

        let room = self.rooms.entry(key).or_default();
        room.is_closed = true;
        room.effects.signals = true;
        room.effects.has_changed = true;
    }

    /// Ends a conference for its ringing legs, unless it has a participant. It is for a last exit
    /// that no host could confirm.
    pub fn end_ringing(&mut self, app: &str, name: &str, id: u64) {
        let only_rings = |room: &Room| room.is_open() && !room.has_participants();
        let key = self.find((app, name), |room| {
            only_rings(room) && room.ids.contains(&id)
        });
        if let Some(room) = key.and_then(|key| self.rooms.get_mut(&key)) {
            room.end_as_emptied();
        }
    }

    /// Notes an exit that the call's owner with this `epoch` reports. Returns the token of the seat
    /// that is to be removed, if the participant has one here.
    pub fn note_exit(&mut self, call: CallId, exit: &Exit, epoch: u32, now: u64) -> Option<u64> {
        while let Some((_, id)) = self.exit_expiries.pop_front_if(|(at, _)| *at <= now) {
            self.exits.remove(&id);
        }
        let id = (call, exit.number);
        let highest_epoch = self.exits.entry(id).or_insert_with(|| {
            self.exit_expiries.push_back((now + EXIT_TTL_MS, id));
            epoch
        });
        *highest_epoch = epoch.max(*highest_epoch);

        let matches = |seat: &Seat| seat.participant_id() == id;
        let key = self.find((&exit.app, &exit.room), |room| room.find(matches).is_some())?;
        self.rooms[&key].find(matches)
    }

    /// Returns the room's IDs if it has ended with this exit, and an empty list if it has not.
    /// Returns `None` if this host does not know.
    #[must_use]
    pub fn outcome(&self, call: CallId, exit: &Exit) -> Option<Vec<u64>> {
        let name = (&*exit.app, &*exit.room);
        if let Some(key) = self.find(name, |room| room.emptied_by == Some((call, exit.number))) {
            return Some(self.rooms[&key].ids.clone());
        }

        // The conference has continued after the exit if it has participants, or if another
        // participant was the last to leave.
        let has_outlasted = |room: &Room| room.has_participants() || room.emptied_by.is_some();
        let found = self.find(name, |room| {
            room.ids.contains(&exit.state.id) && has_outlasted(room)
        });
        found.map(|_| Vec::new())
    }
}
