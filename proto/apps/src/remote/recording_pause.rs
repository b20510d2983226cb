//! Pauses, resumes and stops the recordings of a call and of its rooms.
//!
//! The call's own recordings change at once. A room's recording belongs to the member that hosts
//! the room, so a change is queued at a party in that room. It is sent in the party's next media
//! step, which updates the party's stream at that host.

use super::legs::Legs;
use super::party::{Party, PartyId};
use super::party_stream::Membership;
use crate::media::conference::{RecordingChange, RoomChange};
use crate::media::ivr::Recording;

/// What a `pause_recording` or `resume_recording` command requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PauseAction {
    Pause,
    Resume,
}

/// Pauses or resumes the recordings with this name. Without a name, it applies to all recordings of
/// the call, and to the recording of the room that the party `target` is in.
pub(super) fn set_paused(
    legs: &mut Legs<'_>,
    target: Option<PartyId>,
    name: Option<&str>,
    action: PauseAction,
) {
    let mut has_match = false;
    for recording in legs.recordings.iter_mut() {
        if name.is_none_or(|name| name == recording.name) {
            recording.set_paused(action == PauseAction::Pause, legs.now);
            has_match = true;
        }
    }

    let own_room = || legs.parties[target?].room().cloned();
    if let Some(room) = name.map(str::to_owned).or_else(own_room) {
        let change = match action {
            PauseAction::Pause => RecordingChange::Pause,
            PauseAction::Resume => RecordingChange::Resume,
        };
        // This also goes to a room that seems unrecorded: the call may not know of a start yet.
        change_room_recording(legs, &room, change);

        has_match |= legs
            .parties
            .iter()
            .filter_map(Party::membership)
            .map(|membership| &membership.participant)
            .any(|participant| participant.room == room && participant.state.is_recorded);
    }

    if !has_match {
        let reason = match name {
            Some(name) => format!("neither the call nor its rooms have a recording {name:?}"),
            None => "neither the call nor the leg's room is being recorded".to_owned(),
        };
        legs.warn(&reason, "cannot pause or resume a recording");
    }
}

/// Stops the call's recording with this name.
pub(super) fn stop(legs: &mut Legs<'_>, name: &str) {
    let matches = |recording: &Recording| recording.name == name;
    if legs.recordings.iter().any(matches) {
        return legs.ivr().end_any_recordings("stopped", matches);
    }

    let reason = format!(
        "the call has no recording {name:?}; `conference` with `\"record\": false` stops a room's"
    );
    legs.warn(&reason, "cannot stop a recording");
}

/// Requests a change of a room's recording, after the changes that the call has requested before.
///
/// The steps of different parties reach the room in no particular order, so all changes go through
/// one party that has entered. If none has entered, each party that waits to enter gets the change.
pub(super) fn change_room_recording(legs: &mut Legs<'_>, room: &str, change: RecordingChange) {
    let parties = &mut *legs.parties;
    let is_member = |party_id: &PartyId| parties[*party_id].room().is_some_and(|own| own == room);
    let members = parties.ids().filter(is_member);
    let (entered, mut waiting): (Vec<_>, Vec<_>) =
        members.partition(|party_id| parties[*party_id].has_entered_room());

    // A party that still has unconfirmed changes is preferred, so that the new change arrives after
    // them.
    let has_changes = |party_id: &&PartyId| parties[**party_id].first_room_change().is_some();
    let sender = entered
        .iter()
        .find(has_changes)
        .or(entered.first())
        .copied();

    // A party that will change the recording at its entry must repeat this change afterwards.
    // Otherwise its earlier change would undo this one.
    if sender.is_some() {
        waiting.retain(|party_id| {
            let membership = parties[*party_id].membership();
            membership.is_some_and(Membership::changes_recording)
        });
    }

    for party_id in sender.into_iter().chain(waiting) {
        if let Some(membership) = parties[party_id].membership_mut() {
            membership.request(legs.numbers.next(), RoomChange::Recording(change));
        }
    }
}
