//! Executes `pause_recording` and `resume_recording`, for the recordings of a call and of its
//! rooms.

use super::legs::Legs;
use crate::media::conference::{RecordingChange, RoomChange};

/// Pauses or resumes the recordings with this name. Without a name, those are all recordings of the
/// call, and that of the room of the party `target`.
pub(super) fn set_paused(
    legs: &mut Legs<'_>,
    target: Option<usize>,
    name: Option<&str>,
    is_paused: bool,
) {
    let mut has_match = false;
    for recording in legs.recordings.iter_mut() {
        if name.is_none_or(|name| name == recording.name) {
            recording.set_paused(is_paused, legs.now);
            has_match = true;
        }
    }

    if let Some(at) = member_of_room(legs, target, name)
        && let Some(member) = legs.parties[at].membership_mut()
    {
        let change = match is_paused {
            true => RecordingChange::Pause,
            false => RecordingChange::Resume,
        };
        member.request(legs.numbers.next(), RoomChange::Recording(change));
        // The host may know of a recording that this call has yet to learn of.
        has_match |= member.participant.state.is_recorded;
    }

    if !has_match {
        let reason = match name {
            Some(name) => format!("neither the call nor its rooms have a recording {name:?}"),
            None => "neither the call nor the leg's room is being recorded".to_owned(),
        };
        legs.warn(&reason, "cannot pause or resume a recording");
    }
}

/// Returns a party in the room with this name, or else in that of `target`. It prefers one that has
/// entered, because another reaches the host only later.
fn member_of_room(legs: &Legs<'_>, target: Option<usize>, name: Option<&str>) -> Option<usize> {
    let parties = &*legs.parties;
    let room = name.or_else(|| Some(parties[target?].room()?.as_str()))?;
    let members = parties.indexes();
    let members = members.filter(|at| parties[*at].room().is_some_and(|own| own == room));
    members.min_by_key(|at| !parties[*at].has_entered_room())
}
