//! The rooms at one host: their participants, and when they start and end (SIP.md S15). The runtime
//! and the simulator both drive it. Times are in ms.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use callring_base::ids::CallId;

use super::{Exit, Participant, ROOM_FULL, RoomReport, RoomState};
use crate::media::commands::{LineId, StreamPhase};

/// For how long an empty room is kept, so that late participants and exits learn of its end.
const KEPT_FOR: u64 = 60_000;
/// For how long after a move further participants may still arrive from the previous host.
const MOVE_TIME: u64 = 3_000;
/// The most IDs of conferences that have merged into one room.
const IDS_MAX: usize = 16;
/// The most lists of prompts that wait to be loaded.
const PROMPTS_MAX: usize = 32;
/// The reason with which a host rejects the request of an earlier owner or step.
const SUPERSEDED: &str = "a later step has seated the leg";

/// The names of an application and a room, and a serial number.
pub type RoomKey = (String, String, u64);

/// A participant at its host. A token identifies it, like an audio stream.
#[derive(Clone, Debug)]
pub struct Seat {
    /// Its call.
    pub call: CallId,
    /// Its line.
    pub line: LineId,
    /// The owner's epoch and the number of the step that has opened or last updated it.
    pub version: (u32, u32),
    /// What its call has last sent.
    pub participant: Participant,
}

/// The work that changes of a room have left for its driver.
#[derive(Debug, Default)]
pub struct RoomEffects {
    /// Whether a seat was added, changed or removed.
    pub has_changed: bool,
    /// Whether the calls of all seats must be signalled.
    pub signals: bool,
    /// A tone to play: true for an entry, and false for an exit.
    pub tone: Option<bool>,
    /// Lists of prompts to play, each with the call to which a failure is reported.
    pub prompts: Vec<(CallId, Vec<String>)>,
}

/// One conference.
#[derive(Debug, Default)]
pub struct Room {
    /// Its state.
    pub state: RoomState,
    /// Whether it was ended for all participants.
    pub is_closed: bool,
    /// Its participants, by token.
    pub seats: BTreeMap<u64, Seat>,
    /// The work for its driver, which takes it.
    pub effects: RoomEffects,
    ids: Vec<u64>,
    /// The last list of prompts that each seat has requested.
    prompts: BTreeMap<u64, u32>,
    /// The call and the number of the participant that has left last.
    emptied_by: Option<(CallId, u32)>,
    /// The seats that were admitted lately, oldest first, each with the time.
    newcomers: VecDeque<(u64, u64)>,
    /// The seats that have taken the place of a participant that was still moving.
    evicted: BTreeSet<u64>,
    /// Until when it may have participants at another host.
    moving_until: u64,
}

impl Room {
    /// Returns the token of the participant that this one coaches, if that is present.
    #[must_use]
    pub fn coached_by(&self, seat: &Seat) -> Option<u64> {
        let (call, leg) = seat.participant.coaches.as_ref()?;
        let mut seats = self.seats.iter();
        let found = seats.find(|(_, one)| one.call == *call && one.participant.leg == *leg);
        found.map(|(token, _)| *token)
    }

    /// Returns whether this seat is not mixed, and its call is about to learn that the room is
    /// full.
    #[must_use]
    pub fn is_evicted(&self, token: u64) -> bool {
        self.evicted.contains(&token)
    }

    /// Returns whether it would exceed its limit with this seat.
    fn is_full(&self, seat: &Seat) -> bool {
        let size = self.seats.len() - self.evicted.len();
        let mut all = self.seats.values().chain([seat]);
        all.any(|one| size >= one.participant.max.into())
    }

    /// Returns whether new participants with its name enter it.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.is_closed && !self.seats.is_empty()
    }

    /// Queues a list of prompts. Returns false if too many are waiting.
    pub fn play(&mut self, call: CallId, prompts: Vec<String>) -> bool {
        let fits = self.effects.prompts.len() < PROMPTS_MAX;
        self.effects.prompts.extend(fits.then_some((call, prompts)));
        fits
    }

    /// Makes the participants' calls look for the preferred host.
    pub const fn request_move(&mut self, now: u64) {
        (self.effects.signals, self.moving_until) = (true, now + MOVE_TIME);
    }

    fn add_id(&mut self, id: u64) {
        if id != 0 && !self.ids.contains(&id) && self.ids.len() < IDS_MAX {
            self.ids.push(id);
        }
    }

    fn set_seat(&mut self, token: u64, seat: Seat) {
        let before = self.state;
        self.state.merge(seat.participant.state);
        self.add_id(seat.participant.state.id);
        if let Some((number, prompts)) = &seat.participant.prompt
            && self.prompts.insert(token, *number) != Some(*number)
            && !self.play(seat.call, prompts.clone())
        {
            tracing::warn!(key = %seat.call, "too many prompts are waiting in a room; skipping one");
        }
        self.seats.insert(token, seat);
        if !self.state.has_started {
            let all = self.seats.values().map(|one| &one.participant);
            let speakers = || all.clone().filter(|one| one.coaches.is_none());
            let count: usize = speakers()
                .map(|one| 1 + usize::from(one.bot.is_some()))
                .sum();
            self.state.has_started = count >= 2 && speakers().any(|one| one.starts);
        }
        self.effects.has_changed = true;
        self.effects.signals |= self.state != before && self.seats.len() > 1;
    }

    fn find(&self, matches: impl Fn(&Seat) -> bool) -> Option<u64> {
        self.seats
            .iter()
            .find_map(|(token, one)| matches(one).then_some(*token))
    }
}

/// All rooms at one host.
#[derive(Debug, Default)]
pub struct Rooms {
    rooms: BTreeMap<RoomKey, Room>,
    /// The room of each seat.
    keys: BTreeMap<u64, RoomKey>,
    /// When each room that has become empty is removed.
    expiries: VecDeque<(u64, RoomKey)>,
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

    /// Returns the first room with this name that matches.
    pub fn find(
        &self,
        (app, name): (&str, &str),
        matches: impl Fn(&Room) -> bool,
    ) -> Option<RoomKey> {
        let key = |serial| (app.to_owned(), name.to_owned(), serial);
        let mut named = self.rooms.range(key(0)..=key(u64::MAX));
        named
            .find(|(_, room)| matches(room))
            .map(|(key, _)| key.clone())
    }

    fn create(&mut self, (app, name): (&str, &str), id: u64, now: u64) -> RoomKey {
        while let Some((_, key)) = self.expiries.pop_front_if(|(at, _)| *at <= now) {
            if self
                .rooms
                .get(&key)
                .is_some_and(|room| room.seats.is_empty())
            {
                self.rooms.remove(&key);
            }
        }
        self.last_serial += 1;
        let key = (app.to_owned(), name.to_owned(), self.last_serial);
        let room = self.rooms.entry(key.clone()).or_default();
        (room.state.id, room.ids) = (id, vec![id]);
        key
    }

    /// Seats a participant, in place of one on the same line. A room that does not exist gets
    /// `new_id`. A participant that another host has admitted needs no space, and takes that of one
    /// that has just entered.
    ///
    /// # Errors
    /// [`ROOM_FULL`] if the room or, without `has_space`, the host is full. Another reason if a
    /// later step has seated the line.
    pub fn join(
        &mut self,
        app: &str,
        (token, seat): (u64, Seat),
        (new_id, has_space): (u64, bool),
        now: u64,
    ) -> Result<RoomKey, &'static str> {
        let (name, id) = ((app, &*seat.participant.room), seat.participant.state.id);
        let ended = self.find(name, |room| room.is_closed && room.ids.contains(&id));
        let found = ended.or_else(|| self.find(name, Room::is_open));
        let room = found.as_ref().map(|key| &self.rooms[key]);
        let is_same_line = |one: &Seat| (one.call, one.line) == (seat.call, seat.line);
        let replaced = room.and_then(|room| room.find(is_same_line));
        let mut seats = room.iter().flat_map(|room| room.seats.values());
        if seats.any(|one| is_same_line(one) && one.version > seat.version) {
            return Err(SUPERSEDED);
        }
        let is_full = replaced.is_none() && room.is_some_and(|room| room.is_full(&seat));
        if id == 0 && (is_full || replaced.is_none() && !has_space) {
            return Err(ROOM_FULL);
        }
        let key =
            found.unwrap_or_else(|| self.create(name, if id == 0 { new_id } else { id }, now));
        if let Some(replaced) = replaced {
            self.remove(replaced, false, now);
        }
        let room = self.rooms.entry(key.clone()).or_default();
        room.newcomers.retain(|(_, at)| now < at + MOVE_TIME);
        if id != 0 {
            room.moving_until = now + MOVE_TIME;
        } else if replaced.is_none() {
            room.newcomers.push_back((token, now));
            room.effects.tone = seat
                .participant
                .has_tone
                .then_some(true)
                .or(room.effects.tone);
        }
        if is_full && let Some((newest, _)) = room.newcomers.pop_back() {
            room.evicted.insert(newest);
            room.effects.signals = true;
        }
        room.set_seat(token, seat);
        self.keys.insert(token, key.clone());
        Ok(key)
    }

    /// Returns the phase of a leg that [`Self::join`] has rejected, or `None` for any other reason.
    /// A superseded leg has not failed: just after a heal, its former owner can still commit alone,
    /// and its application would end the call.
    #[must_use]
    pub fn phase_after(reason: &str) -> Option<StreamPhase> {
        match reason {
            ROOM_FULL => Some(StreamPhase::Failed(ROOM_FULL.into())),
            SUPERSEDED => Some(StreamPhase::Connecting),
            _ => None,
        }
    }

    /// Applies a participant's settings, unless a later step has sent others.
    pub fn update(
        &mut self,
        token: u64,
        version: (u32, u32),
        participant: &Participant,
    ) -> Option<()> {
        let room = self.rooms.get_mut(self.keys.get(&token)?)?;
        let seat = room
            .seats
            .get(&token)
            .filter(|one| one.version <= version)?;
        let seat = Seat {
            version,
            participant: participant.clone(),
            ..*seat
        };
        room.set_seat(token, seat);
        Some(())
    }

    /// Returns what a seat's call needs to know.
    #[must_use]
    pub fn status(&self, token: u64) -> Option<(StreamPhase, RoomReport)> {
        let room = self.rooms.get(self.keys.get(&token)?)?;
        let phase = match room.state.has_started {
            _ if room.is_closed => StreamPhase::Closed,
            _ if room.is_evicted(token) => StreamPhase::Failed(ROOM_FULL.into()),
            true => StreamPhase::Connected,
            false => StreamPhase::Waiting,
        };
        let report = RoomReport {
            state: room.state,
            participants: room.seats.len(),
            prompt: room.prompts.get(&token).copied(),
            ..RoomReport::default()
        };
        Some((phase, report))
    }

    /// Removes a seat. Unless its participant `has_left`, that may continue at another host.
    pub fn remove(&mut self, token: u64, has_left: bool, now: u64) -> Option<()> {
        let key = self.keys.remove(&token)?;
        let room = self.rooms.get_mut(&key)?;
        let seat = room.seats.remove(&token)?;
        room.prompts.remove(&token);
        room.evicted.remove(&token);
        room.newcomers.retain(|(one, _)| *one != token);
        room.effects.has_changed = true;
        if has_left && seat.participant.has_tone {
            room.effects.tone = Some(false);
        }
        if room.seats.is_empty() {
            let is_last = has_left && now >= room.moving_until;
            room.emptied_by = is_last.then_some((seat.call, seat.participant.number));
            self.expiries.push_back((now + KEPT_FOR, key));
        }
        Some(())
    }

    /// Ends a conference, also for its participants that arrive later.
    pub fn end(&mut self, name: (&str, &str), id: u64, now: u64) {
        let open = self.find(name, |room| room.is_open() && room.ids.contains(&id));
        let known = open.or_else(|| self.find(name, |room| room.ids.contains(&id)));
        let key = known.unwrap_or_else(|| {
            let key = self.create(name, id, now);
            self.expiries.push_back((now + KEPT_FOR, key.clone()));
            key
        });
        let room = self.rooms.entry(key).or_default();
        (
            room.is_closed,
            room.effects.signals,
            room.effects.has_changed,
        ) = (true, true, true);
    }

    /// Returns the token of a participant that is about to leave.
    #[must_use]
    pub fn token_of(&self, call: CallId, exit: &Exit) -> Option<u64> {
        let matches = |one: &Seat| (one.call, one.participant.number) == (call, exit.number);
        let key = self.find((&exit.app, &exit.room), |room| room.find(matches).is_some())?;
        self.rooms[&key].find(matches)
    }

    /// Returns the room's IDs if it has ended with this exit, and none if it has not. Returns
    /// `None` if this host cannot tell.
    #[must_use]
    pub fn outcome(&self, call: CallId, exit: &Exit) -> Option<Vec<u64>> {
        let name = (&*exit.app, &*exit.room);
        if let Some(key) = self.find(name, |room| room.emptied_by == Some((call, exit.number))) {
            return Some(self.rooms[&key].ids.clone());
        }
        let has_outlasted = |room: &Room| !room.seats.is_empty() || room.emptied_by.is_some();
        let found = self.find(name, |room| {
            room.ids.contains(&exit.state.id) && has_outlasted(room)
        });
        found.map(|_| Vec::new())
    }
}
