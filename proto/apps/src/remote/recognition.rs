//! Runs the speech part of a `collect`: starts its listener, and acts on what its host reports
//! (SIP.md S12.1).
//!
//! The *listener* is a listen-only stream of the leg's audio. Its host runs the recogniser. If the
//! caller speaks during the prompt, the prompt stops (barge-in). If that speech turns out to be
//! blank, or audio was lost, the prompt is repeated so that the caller speaks again.
//!
//! Each report of the host has a [`SpeechStage`], from which the call derives the [`Progress`] of
//! its `collect`. A transcript counts only once the stream is reported as closed. The host does not
//! report it as closed if another stream has taken the leg's audio, because the transcript may then
//! be incomplete.

use super::commands::Collect;
use super::events::truncate;
use super::inbox::InboxEntry;
use super::legs::Legs;
use super::party::PartyId;
use super::setup::LegSetup;
use super::speech_input::{Progress, RepeatablePrompts, SpeechInput, SpeechListener};
use super::stream_end_cause::NO_ENGINE;
use crate::common::Ms;
use crate::media::commands::StreamPhase;
use crate::media::speech::{NO_RECOGNISER, SpeechStage};

/// The echo of a prompt may arrive for this long after its end.
const ECHO_DELAY_MAX: Ms = 1_000;

/// Adds speech to the `collect` that the party has just started.
pub(super) fn start(
    setup: &mut LegSetup<'_>,
    party_id: PartyId,
    command: &Collect,
    has_recogniser: bool,
) {
    let legs = &mut setup.legs;
    let party = &mut legs.parties[party_id];
    // Prompts that ended more than a few seconds ago do not belong to this `collect`. They are
    // forgotten, so that they are not repeated.
    if !party.has_prompt() {
        party
            .last_prompts
            .take_if(|prompts| !prompts.has_just_ended(legs.now));
    }

    let number = legs.numbers.next();
    let mut input = SpeechInput::new(command, number);
    let prompt_end = party.last_prompts.as_ref().and_then(|last| last.ended_at);
    input.options.follows_prompt = prompt_end.is_some_and(|end| legs.now < end + ECHO_DELAY_MAX);
    party.speech_input = Some(Box::new(input));

    // The listener of an earlier `collect` is reused.
    let listener = party.speech_listener.get_or_insert_with(|| {
        let id = setup.engine.new_line();
        Box::new(SpeechListener::new(&party.cdr.leg, number, id))
    });
    listener.idle_until = None;

    let reason = if !legs.settings.media {
        NO_ENGINE
    } else if !has_recogniser {
        NO_RECOGNISER
    } else {
        return;
    };
    legs.warn(reason, "cannot collect speech");
    legs.parties[party_id].continue_without_speech(reason);
}

/// Handles the status of the party's listener, for the `collect` with this number.
pub(super) fn on_status(
    legs: &mut Legs<'_>,
    party_id: PartyId,
    number: u32,
    phase: &StreamPhase,
    stage: SpeechStage,
) {
    let party = &mut legs.parties[party_id];
    let is_current = party
        .active_speech_input()
        .is_some_and(|input| input.options.number == number && !input.is_finished());
    if !is_current {
        return;
    }

    let is_prompted = party.has_prompt();
    let Some(input) = &mut party.speech_input else {
        return;
    };
    let previous = input.progress.clone();

    input.progress = if let StreamPhase::Failed(error) = phase {
        Progress::Failed(truncate(error).to_owned())
    } else {
        match stage {
            SpeechStage::Waiting => Progress::Waiting,
            SpeechStage::Settling => Progress::Settling,
            SpeechStage::Speaking => {
                let stops_prompt = is_prompted && input.may_barge_in;
                if stops_prompt || previous == Progress::BargedIn {
                    Progress::BargedIn
                } else {
                    Progress::Speaking
                }
            }
            SpeechStage::Done(_) if *phase != StreamPhase::Closed => Progress::Replaced,
            // This stream had lost the leg's audio to another stream, so its result may be
            // incomplete. A new listener starts again.
            SpeechStage::Done(_) if previous == Progress::Replaced => {
                return party.renew_listener(legs.numbers);
            }
            SpeechStage::Done(transcript) => Progress::Recognised(transcript),
        }
    };

    if input.suspends_timeout()
        && let Some(collector) = &mut party.collecting
    {
        collector.stop_timer();
    }
    if input.is_finished() {
        legs.events
            .inbox
            .push(InboxEntry::CollectEnded(party.number));
    }
    if input.is_finished() || input.progress == Progress::BargedIn {
        party.playing.take_if(|playback| playback.is_prompt());
    }

    // The barge-in had no words, or audio was lost, so the caller is prompted again.
    let was_interrupted = matches!(previous, Progress::BargedIn | Progress::Settling);
    if input.progress == Progress::Waiting && was_interrupted && !is_prompted {
        if previous == Progress::BargedIn {
            // The noise or the echo that has stopped the prompt would do so again.
            input.may_barge_in = false;
        }
        let prompts = RepeatablePrompts::repetition(party.last_prompts.as_ref());
        legs.ivr().play(party_id, prompts);
    }
}
