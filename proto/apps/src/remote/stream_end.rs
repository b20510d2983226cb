//! Ends the streams of a party, and queues the events that report it.

use callring_app::Command;

use super::events::{AppEvent, truncate};
use super::legs::Legs;
use super::parting::Parting;
use super::party_stream::{Membership, Slot, Stream};
use super::task_payloads::CONNECT_TASK;
use crate::media::conference::{Exit, ROOM_FULL};

impl Legs<'_> {
    /// Ends the stream in one of the party's slots.
    pub(super) fn end_slot(&mut self, at: usize, slot: Slot, why: &str, error: Option<&str>) {
        match slot {
            Slot::Main => self.end_stream(at, why, error),
            Slot::RoomBot => _ = self.end_bot(at, why, error),
            Slot::Listener(index) => {
                let listener = self.parties[at].ext.listeners.remove(index);
                self.report_end(at, &listener, why, error);
            }
            Slot::Speech => self.parties[at].continue_without_speech(error.unwrap_or(why)),
            Slot::Ringing if why == "ended" => {
                self.end_stream(at, why, None);
                self.hang_up(at);
            }
            // The party can still enter the room when it answers.
            Slot::Ringing => {
                if let Some(member) = self.parties[at].membership_mut() {
                    member.ringing = None;
                }
            }
        }
    }

    /// Ends the party's listener with this name, or all of them. Returns whether it had any.
    pub(super) fn end_listeners(&mut self, at: usize, name: Option<&str>, why: &str) -> bool {
        let matches = |listener: &mut Stream| name.is_none() || listener.name.as_deref() == name;
        let ended = Vec::from_iter(self.parties[at].ext.listeners.extract_if(.., matches));
        for listener in &ended {
            self.report_end(at, listener, why, None);
        }
        !ended.is_empty()
    }

    /// Ends the party's main stream, if it has one, and with it the party's bot in a room.
    pub(super) fn end_stream(&mut self, at: usize, why: &str, error: Option<&str>) {
        self.end_bot(at, "stopped", None);
        let Some(stream) = self.parties[at].ext.stream.take() else {
            return;
        };
        if stream.is_connecting {
            self.call.cancel_task(CONNECT_TASK);
        }
        self.report_end(at, &stream, why, error);
        if !matches!(why, "ended" | "full" | "failed") {
            self.partings.extend(Parting::of(&stream));
        }

        if let Some(member) = stream.room {
            self.parties[at].is_held = false;
            if stream.began.is_some() && why != "full" {
                self.leave_room(*member);
            }
        }
    }

    /// Removes the party's bot from its room, if it has one, and queues the `streamed` event.
    pub(super) fn end_bot(&mut self, at: usize, why: &str, error: Option<&str>) -> Option<()> {
        let following = self.parties[at].ext.room_bot.take();
        let member = self.parties[at].membership_mut()?;
        let ms = match following {
            Some(bot) => bot.duration(self.now),
            None => {
                member.participant.bot.take()?;
                self.now.saturating_sub(member.bot_began)
            }
        };
        member.has_changed = true;

        let event = AppEvent::Streamed {
            name: None,
            ms,
            why,
            error: error.map(truncate),
        };
        self.report(at, &event);
        Some(())
    }

    /// Queues `streamed` or `conference_left`, and adds the cause to `callring why`.
    fn report_end(&mut self, at: usize, stream: &Stream, why: &str, error: Option<&str>) {
        let (ms, error) = (stream.duration(self.now), error.map(truncate));
        let event = match &stream.room {
            Some(member) => AppEvent::ConferenceLeft {
                room: &member.participant.room,
                ms,
                why,
                error,
            },
            None => AppEvent::Streamed {
                name: stream.name.as_deref(),
                ms,
                why,
                error,
            },
        };
        self.report(at, &event);

        let cause = match why {
            "ended" => "the room has ended",
            "full" => ROOM_FULL,
            "removed" => "the leg was removed from the room",
            "closed" => "the bot has closed it",
            "joined" => "the leg was bridged",
            "left" => "the leg has ended",
            _ => error.unwrap_or("the application has stopped it"),
        };
        let text = format!("ended {}: {cause}", stream.label(self.parties[at].name()));
        self.call.push_command(Command::StreamChanged(text));
    }

    /// Queues the exit of a party that a host may have seated.
    fn leave_room(&mut self, member: Membership) {
        let participant = member.participant;
        let exit = Exit {
            app: self.settings.name.to_owned(),
            room: participant.room,
            number: participant.number,
            state: participant.state,
            ends: member.ends && participant.state.id != 0,
        };
        self.exits.push(&exit);
    }
}
