//! Runs the speech part of a `collect`: starts its listener, and acts on what its host reports
//! (SIP.md S12.1).
//!
//! The *listener* is a listen-only stream whose host runs the recogniser. If the caller speaks
//! during the prompt, the prompt stops (barge-in). If that speech turns out to be blank, or audio
//! was lost, the prompt is repeated so that the caller speaks again.

use super::commands::Collect;
use super::events::truncate;
use super::inbox::InboxEntry;
use super::legs::Legs;
use super::setup::LegSetup;
use super::speech_input::{Progress, RepeatablePrompts, SpeechInput, SpeechListener};
use super::streams::NO_ENGINE;
use crate::media::commands::StreamPhase;
use crate::media::speech::{NO_RECOGNISER, SpeechStage};

/// Adds speech to the `collect` that the party has just started.
pub(super) fn start(
    setup: &mut LegSetup<'_>,
    index: usize,
    command: &Collect,
    has_recogniser: bool,
) {
    let legs = &mut setup.legs;
    let party = &mut legs.parties[index];
    if !party.is_prompted() {
        party
            .last_prompts
            .take_if(|prompts| !prompts.has_just_ended(legs.now));
    }

    let number = legs.numbers.next();
    party.speech_input = Some(Box::new(SpeechInput::new(command, number)));
    let new_listener = || {
        Box::new(SpeechListener::new(
            &party.cdr.leg,
            number,
            setup.engine.new_line(),
        ))
    };
    party
        .speech_listener
        .get_or_insert_with(new_listener)
        .idle_until = None;

    let reason = if !legs.settings.media {
        NO_ENGINE
    } else if !has_recogniser {
        NO_RECOGNISER
    } else {
        return;
    };
    legs.warn(reason, "cannot collect speech");
    legs.parties[index].continue_without_speech(reason);
}

/// Handles the status of the party's listener, for the `collect` with this number.
pub(super) fn on_status(
    legs: &mut Legs<'_>,
    index: usize,
    number: u32,
    phase: &StreamPhase,
    stage: SpeechStage,
) {
    let party = &mut legs.parties[index];
    let is_current = party
        .speech()
        .is_some_and(|input| input.options.number == number && !input.is_finished());
    if !is_current {
        return;
    }

    let is_prompted = party.is_prompted();
    let Some(input) = &mut party.speech_input else {
        return;
    };
    let previous = input.progress.clone();

    input.progress = match (stage, phase) {
        (_, StreamPhase::Failed(error)) => Progress::Failed(truncate(error).to_owned()),
        // A result that was reported while the stream was still open may be incomplete, so listen
        // again.
        (SpeechStage::Done(_), StreamPhase::Closed) if previous == Progress::Replaced => {
            party.renew_listener(legs.numbers);
            return;
        }
        (SpeechStage::Done(transcript), StreamPhase::Closed) => Progress::Recognised(transcript),
        (SpeechStage::Done(_), _) => Progress::Replaced,
        (SpeechStage::Speaking, _) if is_prompted && input.may_barge_in => Progress::BargedIn,
        (SpeechStage::Speaking, _) if previous == Progress::BargedIn => Progress::BargedIn,
        (SpeechStage::Speaking, _) => Progress::Speaking,
        (SpeechStage::Settling, _) => Progress::Settling,
        (SpeechStage::Waiting, _) => Progress::Waiting,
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

    let was_interrupted = matches!(previous, Progress::BargedIn | Progress::Settling);
    if input.progress == Progress::Waiting && was_interrupted && !is_prompted {
        // The noise or the echo that has stopped the prompt would do so again.
        input.may_barge_in &= previous != Progress::BargedIn;
        let prompts = RepeatablePrompts::repetition(party.last_prompts.as_ref());
        legs.ivr().play(index, prompts);
    }
}
