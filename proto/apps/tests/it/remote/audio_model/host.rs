//! The host of all streams and rooms of a call, with the product's [`Rooms`].

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::conference::{Exit, JoinError, RoomKey, RoomReport, Rooms, Seat};
use callring_apps::media_commands::{LineId, StreamPhase, StreamSpec, StreamStatus};
use callring_proto::base::ids::CallId;
use callring_testkit::StreamHosts;

use super::audio::spec_id;

pub(super) const APP: &str = "menu";

#[derive(Default)]
pub(super) struct Host {
    pub(super) rooms: Rooms,
    /// The room of each seat, by token.
    pub(super) seats: BTreeMap<u64, RoomKey>,
    /// The streams to bots, by token.
    pub(super) streams: BTreeMap<u64, StreamSpec>,
    /// How many connections each [`spec_id`] has had.
    pub(super) connections: BTreeMap<String, usize>,
    /// The streams and seats whose audio the call has interrupted.
    pub(super) paused: BTreeSet<u64>,
    /// What a room has reported in the current step.
    pub(super) report: Option<RoomReport>,
    /// The rooms that have been given a prompt since this was last taken, each with the prompt.
    pub(super) room_prompts: Vec<(String, String)>,
    /// The call's ID for each token.
    ids: BTreeMap<u64, LineId>,
    /// The streams that their bots have closed, and the numbers of the rooms' bots that have.
    closed: BTreeSet<u64>,
    closed_bots: BTreeSet<u32>,
    signals: BTreeSet<u64>,
}

impl Host {
    fn new_token(&mut self, id: LineId) -> u64 {
        let token = self.ids.len() as u64 + 1;
        self.ids.insert(token, id);
        token
    }

    fn collect_prompts(&mut self, token: u64) {
        let key = &self.seats[&token];
        let (_, name, _) = key;
        for (_, prompts) in self.rooms.get(key).unwrap().effects.prompts.drain(..) {
            let named = prompts.into_iter().map(|prompt| (name.clone(), prompt));
            self.room_prompts.extend(named);
        }
    }

    pub(super) fn seat(&self, token: u64) -> Option<&Seat> {
        self.rooms.room_of(token)?.seats.get(&token)
    }

    /// Lets the bot with this [`spec_id`] close its connection. Returns false if it has none.
    pub(super) fn close_bot(&mut self, id: &str) -> bool {
        let mut streams = self.streams.iter();
        if let Some((&token, _)) = streams.find(|(_, spec)| spec_id(spec) == id) {
            self.signals.insert(token);
            return self.closed.insert(token);
        }

        let hosted = self.seats.keys().find_map(|&token| {
            let bot = self.seat(token)?.participant.bot.as_ref()?;
            (spec_id(&bot.spec) == id).then_some((token, bot.number))
        });
        self.signals.extend(hosted.map(|(token, _)| token));
        hosted.is_some_and(|(_, number)| self.closed_bots.insert(number))
    }

    /// Returns the ID and the token of each stream or seat whose call must be signalled.
    pub(super) fn take_signals(&mut self) -> Vec<(LineId, u64)> {
        for key in self.seats.values() {
            let room = self.rooms.get(key).unwrap();
            if std::mem::take(&mut room.effects.signals) {
                self.signals.extend(room.seats.keys());
            }
        }
        let tokens = std::mem::take(&mut self.signals).into_iter();
        tokens.map(|token| (self.ids[&token], token)).collect()
    }

    /// Executes an exit, and returns the room's IDs if it has ended with that.
    pub(super) fn leave(&mut self, call: CallId, exit: &Exit, epoch: u32) -> Vec<u64> {
        if exit.ends {
            self.rooms.end((APP, &exit.room), exit.state.id, 0);
        }
        if let Some(token) = self.rooms.note_exit(call, exit, epoch, 0) {
            self.close(token);
        }
        self.rooms.outcome(call, exit).unwrap_or_default()
    }
}

impl StreamHosts for Host {
    fn open(&mut self, id: LineId, spec: &StreamSpec) -> u64 {
        let token = self.new_token(id);
        *self.connections.entry(spec_id(spec)).or_default() += 1;
        self.streams.insert(token, spec.clone());
        token
    }

    fn has(&self, token: u64) -> bool {
        self.streams.contains_key(&token)
    }

    fn update(&mut self, token: u64) -> Option<StreamStatus> {
        let phase_of = |is_closed| match is_closed {
            true => StreamPhase::Closed,
            false => StreamPhase::Connected,
        };
        let phase = match self.rooms.status(token) {
            Some((phase, mut report)) => {
                let number = self
                    .seat(token)?
                    .participant
                    .bot
                    .as_ref()
                    .map(|bot| bot.number);
                report.bot =
                    number.map(|number| (number, phase_of(self.closed_bots.contains(&number))));
                self.report = Some(report);
                phase
            }
            None => phase_of(self.closed.contains(&token)),
        };
        Some(StreamStatus {
            token,
            phase,
            ..StreamStatus::default()
        })
    }

    fn close(&mut self, token: u64) {
        self.rooms.remove(token, true, 0);
        self.seats.remove(&token);
        self.streams.remove(&token);
    }

    fn join(&mut self, seat: Seat, kept: Option<u64>) -> Result<u64, &'static str> {
        if let Some(token) = kept
            && (self.rooms.update(token, seat.version, &seat.participant)).is_some()
        {
            self.collect_prompts(token);
            return Ok(token);
        }

        // The token is also a unique ID for a new room.
        let token = self.new_token(seat.line);
        let key = self
            .rooms
            .join(APP, token, seat, token, true, 0)
            .map_err(JoinError::as_str)?;
        self.seats.insert(token, key);
        self.collect_prompts(token);
        Ok(token)
    }

    fn release(&mut self, token: u64) {
        self.rooms.remove(token, false, 0);
        self.seats.remove(&token);
    }
}
