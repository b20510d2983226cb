//! Ends the streams of a party, and queues the events that report it.
//!
//! A stream is only removed from its party here. `open_streams` then finds that no party wants it,
//! and closes it at its host. Leaving a conference room also queues an exit for that room's host.

use callring_app::Command;

use super::events::AppEvent;
use super::final_update::FinalUpdate;
use super::legs::Legs;
use super::machine_detection;
use super::party::PartyId;
use super::party_stream::{Membership, Slot, Stream};
use super::stream_end_cause::StreamEnd;
use super::task_payloads::CONNECT_TASK;
use crate::media::conference::Exit;

impl Legs<'_> {
    /// Ends the stream in one of the party's slots.
    pub(super) fn end_slot(&mut self, party_id: PartyId, slot: Slot, end: StreamEnd<'_>) {
        match slot {
            Slot::Main => {
                let membership = self.parties[party_id].membership();
                let is_link = membership.is_some_and(|room| room.participant.is_link);
                self.end_main_stream(party_id, end);
                if is_link && end == StreamEnd::RoomEnded {
                    self.hang_up(party_id);
                }
            }
            Slot::RoomBot => {
                self.end_room_bot(party_id, end);
            }
            Slot::Listener(position) => {
                let listener = self.parties[party_id].listeners.remove(position);
                self.report_end(party_id, &listener, end);
            }
            Slot::Speech => {
                let reason = end.error().unwrap_or(end.as_str());
                self.parties[party_id].continue_without_speech(reason);
            }
            Slot::Detector => {
                machine_detection::fail(self, party_id, end.error().unwrap_or(end.as_str()));
            }
            Slot::Ringing if end == StreamEnd::RoomEnded => {
                self.end_main_stream(party_id, end);
                self.hang_up(party_id);
            }
            // Only the stream for the time of ringing ends. The party can still enter the room when
            // it answers.
            Slot::Ringing => {
                if let Some(membership) = self.parties[party_id].membership_mut() {
                    membership.ringing = None;
                }
            }
        }
    }

    /// Ends the party's listener with this name, or all of them. Returns whether it had any.
    pub(super) fn end_listeners(
        &mut self,
        party_id: PartyId,
        name: Option<&str>,
        end: StreamEnd<'_>,
    ) -> bool {
        let matches = |listener: &mut Stream| name.is_none() || listener.name.as_deref() == name;
        let ended = Vec::from_iter(self.parties[party_id].listeners.extract_if(.., matches));

        for listener in &ended {
            self.report_end(party_id, listener, end);
        }
        !ended.is_empty()
    }

    /// Ends the party's main stream, if it has one, and with it the party's bot in a room.
    pub(super) fn end_main_stream(&mut self, party_id: PartyId, end: StreamEnd<'_>) {
        self.end_room_bot(party_id, StreamEnd::Stopped);
        let Some(stream) = self.parties[party_id].main_stream.take() else {
            return;
        };

        if stream.is_connecting {
            self.call.cancel_task(CONNECT_TASK);
        }

        self.report_end(party_id, &stream, end);
        // A room that has ended, rejected the party or failed takes no further changes from it.
        if !matches!(
            end,
            StreamEnd::RoomEnded | StreamEnd::RoomFull | StreamEnd::Failed(_)
        ) {
            self.final_updates.extend(FinalUpdate::of(&stream));
        }

        if let Some(membership) = stream.room {
            self.parties[party_id].is_held = false;
            if stream.began.is_some() && end != StreamEnd::RoomFull {
                self.leave_room(*membership);
            }
        }
    }

    /// Removes the party's bot from its room, and queues the `streamed` event. Returns false if the
    /// party has no such bot.
    pub(super) fn end_room_bot(&mut self, party_id: PartyId, end: StreamEnd<'_>) -> bool {
        let following = self.parties[party_id].room_bot.take();
        let Some(membership) = self.parties[party_id].membership_mut() else {
            return false;
        };

        let ms = if let Some(bot) = following {
            bot.duration(self.now)
        } else if membership.participant.bot.take().is_some() {
            self.now.saturating_sub(membership.bot_began)
        } else {
            return false;
        };
        membership.has_changed = true;

        let event = AppEvent::Streamed {
            name: None,
            ms,
            reason: end.as_str(),
            error: end.error(),
            handoff: None,
        };
        self.queue_event(party_id, &event);
        true
    }

    /// Queues `streamed` or `conference_left`, and adds the cause to `callring why`.
    fn report_end(&mut self, party_id: PartyId, stream: &Stream, end: StreamEnd<'_>) {
        let ms = stream.duration(self.now);
        let reason = end.as_str();
        let error = end.error();
        let event = match &stream.room {
            Some(membership) => AppEvent::ConferenceLeft {
                room: &membership.participant.room,
                ms,
                reason,
                error,
            },
            None => AppEvent::Streamed {
                name: stream.name.as_deref(),
                ms,
                reason,
                error,
                handoff: (stream.conversation.as_ref())
                    .and_then(|options| options.progress.handoff.as_deref()),
            },
        };
        self.queue_event(party_id, &event);

        let label = stream.label(self.parties[party_id].name());
        let text = format!("ended {label}: {}", end.description());
        self.call.push_command(Command::StreamChanged(text));
    }

    /// Queues the `Exit` that notifies the room's host, which may have admitted the party.
    fn leave_room(&mut self, membership: Membership) {
        let participant = membership.participant;
        let exit = Exit {
            app: self.settings.name.to_owned(),
            room: participant.room,
            number: participant.number,
            state: participant.state,
            ends: membership.ends_on_exit && participant.state.id != 0,
        };
        self.exits.push(&exit);
    }
}
